//! A running Redis server or Redis Cluster to import from.

use std::collections::BTreeMap;

use gyre_commands::error::ErrorCode;
use gyre_storage::{SLOTS, SlotRange, SlotSet};
use redis::{
    Connection, ConnectionAddr, ConnectionInfo, FromRedisValue, IntoConnectionInfo, RedisError, Value,
};

use super::ImportError;
use super::dump_connection::DumpConnection;
use super::socket::{CONNECT_TIMEOUT, IO_TIMEOUT};
use crate::operator::status::{ClientTlsOptions, error_code};

/// A standalone server, or one master of a Redis Cluster.
#[derive(Clone)]
pub(super) struct Shard {
    pub(super) info: ConnectionInfo,
    /// Applies only if the URL selects TLS.
    pub(super) tls: ClientTlsOptions,
    pub(super) slots: SlotSet,
    /// The only database to import, if the URL names one.
    pub(super) only_db: Option<u64>,
}

impl Shard {
    /// The shards of the server at `url`. There is at least one.
    pub(super) fn discover(url: &str, tls: &ClientTlsOptions) -> Result<Vec<Shard>, ImportError> {
        let (mut info, mut tls) = (url.into_connection_info().map_err(|_| ImportError::BadUrl)?, tls.clone());
        let mut address = info.addr().clone();
        if let ConnectionAddr::TcpTls { insecure, .. } = &mut address {
            *insecure |= tls.is_insecure;
            tls.is_insecure = *insecure;
            info = info.set_addr(address);
        } else if tls != ClientTlsOptions::default() {
            return Err(ImportError::SourceWithoutTls);
        }
        let server = Shard { info, tls, slots: SlotSet::all(), only_db: database_in_url(url) };
        server.all(&mut server.connect()?).map_err(server.error())
    }

    /// All shards of the cluster that this one belongs to, according to `connection`.
    pub(super) fn all(&self, connection: &mut Connection) -> Result<Vec<Shard>, RedisError> {
        let info: String = redis::cmd("INFO").arg("cluster").query(connection)?;
        if !info.contains("cluster_enabled:1") {
            return Ok(vec![self.clone()]);
        }
        let mut shards = BTreeMap::new();
        // Each entry has the first slot, the last slot, and then the nodes, master first.
        for range in redis::cmd("CLUSTER").arg("SLOTS").query::<Vec<Vec<Value>>>(connection)? {
            let [first, last, Value::Array(master), ..] = &range[..] else { continue };
            let [host, port, ..] = &master[..] else { continue };
            let host = String::from_redis_value_ref(host).ok().filter(|host| !host.is_empty());
            let address =
                with_host_and_port(self.info.addr().clone(), host, u16::from_redis_value_ref(port)?);
            let shard = shards.entry(address.to_string()).or_insert_with(|| Shard {
                info: self.info.clone().set_addr(address),
                tls: self.tls.clone(),
                slots: SlotSet::default(),
                only_db: self.only_db,
            });
            let slots = SlotRange {
                first: u16::from_redis_value_ref(first)?,
                last: u16::from_redis_value_ref(last)?.min(SLOTS - 1),
            };
            slots.iter().for_each(|slot| shard.slots.insert(slot));
        }
        Ok(if shards.is_empty() { vec![self.clone()] } else { shards.into_values().collect() })
    }

    pub(super) fn name(&self) -> String {
        self.info.addr().to_string()
    }

    pub(super) fn includes_db(&self, db: u64) -> bool {
        self.only_db.is_none_or(|only_db| only_db == db)
    }

    pub(super) fn connect(&self) -> Result<Connection, ImportError> {
        self.tls.client(self.info.clone()).and_then(|client| connect(&client)).map_err(self.error())
    }

    /// A connection for reading keys.
    pub(super) fn connect_for_dumps(&self) -> Result<DumpConnection, ImportError> {
        let settings = self.info.redis_settings();
        DumpConnection::open(self.info.addr(), &self.tls, settings.username(), settings.password())
            .map_err(self.error())
    }

    /// A connection on which every step fails after `timeout`.
    pub(super) fn connect_within(&self, timeout: std::time::Duration) -> Result<Connection, RedisError> {
        let connection = self.tls.client(self.info.clone())?.get_connection_with_timeout(timeout)?;
        connection.set_read_timeout(Some(timeout)).map(|()| connection)
    }

    /// A function for `map_err` that names this shard in an error.
    pub(super) fn error(&self) -> impl Fn(RedisError) -> ImportError {
        |error| ImportError::server(&self.name(), &error)
    }
}

fn with_host_and_port(
    mut address: ConnectionAddr,
    new_host: Option<String>,
    new_port: u16,
) -> ConnectionAddr {
    let (ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. }) = &mut address else {
        return ConnectionAddr::Tcp(new_host.unwrap_or_else(|| "127.0.0.1".into()), new_port);
    };
    (*host, *port) = (new_host.unwrap_or_else(|| host.clone()), new_port);
    address
}

fn connect(client: &redis::Client) -> Result<Connection, RedisError> {
    let mut connection = client.get_connection_with_timeout(CONNECT_TIMEOUT)?;
    // Without these timeouts, a source that vanishes without closing the connection would stall the import
    // forever.
    connection.set_read_timeout(Some(IO_TIMEOUT))?;
    connection.set_write_timeout(Some(IO_TIMEOUT))?;
    // Detect a missing password before anything is imported. An ACL rule that forbids `PING` is harmless.
    match redis::cmd("PING").exec(&mut connection) {
        Err(error) if error.code().is_none() || error_code(&error) == ErrorCode::NoAuth => Err(error),
        _ => Ok(connection),
    }
}

/// The database number in `url`, if it has one: 3 for `redis://host:6379/3`.
pub(super) fn database_in_url(url: &str) -> Option<u64> {
    url.split_once("://")?.1.split_once('/')?.1.split(['?', '#']).next()?.parse().ok()
}
