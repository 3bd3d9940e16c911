//! Adapters for the client library fred: its standalone client with RESP2 or RESP3, and its cluster client.

use std::collections::HashMap;
use std::time::Duration;

use fred::clients::Client;
use fred::error::Error;
use fred::interfaces::{ClientLike, KeysInterface};
use fred::types::config::{Config, ReconnectPolicy, Server, ServerConfig};
use fred::types::scan::Scanner;
use fred::types::{Builder, ClusterHash, CustomCommand, Expiration, Key, RespVersion, Value};
use futures_util::{Stream, StreamExt};

use crate::adapter::{Adapter, Condition, Expiry, Reply, ReplyResult, SetOptions};
use crate::collections;
use crate::job::{Job, split_address};

const TIMEOUT: Duration = Duration::from_secs(30);
const SCAN_COUNT: u32 = 1000;

/// A connected client. The const parameters select one of three modes: [`Resp2`], [`Resp3`] or [`Cluster`].
pub struct Fred<const CLUSTER: bool, const RESP3: bool> {
    client: Client,
    /// The address of the entry node, which is the node to which the client first connected.
    entry_address: String,
}

/// The standalone client with RESP2, which is fred's default.
pub type Resp2 = Fred<false, false>;
/// The standalone client with RESP3. To switch to RESP3, fred sends `HELLO 3` as an inline command.
pub type Resp3 = Fred<false, true>;
/// The cluster client.
pub type Cluster = Fred<true, false>;

impl<const CLUSTER: bool, const RESP3: bool> Adapter for Fred<CLUSTER, RESP3> {
    const IS_CLUSTER_CLIENT: bool = CLUSTER;

    async fn open(job: &Job, address: &str, db: u8) -> Result<Self, String> {
        let (host, port) = split_address(address);
        let server = if CLUSTER {
            ServerConfig::new_clustered(vec![(host, port)])
        } else {
            ServerConfig::new_centralized(host, port)
        };
        let version = if RESP3 { RespVersion::RESP3 } else { RespVersion::RESP2 };
        let database = (!CLUSTER && db > 0).then_some(db);
        let config = Config { server, version, database, ..Config::default() };
        let client = Builder::from_config(config)
            .with_connection_config(|config| config.connection_timeout = TIMEOUT)
            .with_performance_config(|config| config.default_command_timeout = TIMEOUT)
            .set_policy(ReconnectPolicy::new_constant(20, 50))
            .build()
            .map_err(error_message)?;
        client.init().await.map_err(error_message)?;
        Ok(Fred { client, entry_address: job.entry.clone() })
    }

    async fn set(&mut self, key: &[u8], value: &[u8], options: SetOptions) -> ReplyResult {
        let expiry = options.expiry.map(to_fred_expiration);
        let condition = options.condition.map(|condition| match condition {
            Condition::Nx => fred::types::SetOptions::NX,
            Condition::Xx => fred::types::SetOptions::XX,
        });
        to_reply(self.client.set(key, value, expiry, condition, options.return_previous).await)
    }

    async fn get(&mut self, key: &[u8]) -> ReplyResult {
        to_reply(self.client.get(key).await)
    }

    async fn mset(&mut self, pairs: &[(String, String)]) -> ReplyResult {
        let map: HashMap<String, String> = pairs.iter().cloned().collect();
        self.client.mset(map).await.map(|()| Reply::ok()).map_err(error_message)
    }

    async fn mget(&mut self, keys: &[String]) -> ReplyResult {
        to_reply(self.client.mget(keys.to_vec()).await)
    }

    async fn del(&mut self, keys: &[String]) -> ReplyResult {
        to_reply(self.client.del(keys.to_vec()).await)
    }

    async fn exists(&mut self, keys: &[String]) -> ReplyResult {
        to_reply(self.client.exists(keys.to_vec()).await)
    }

    async fn incr(&mut self, key: &str) -> ReplyResult {
        to_reply(self.client.incr(key).await)
    }

    async fn collections(&mut self, job: &Job) -> Result<(), String> {
        collections::fred(&self.client, job).await
    }

    async fn call(&mut self, args: &[&[u8]]) -> ReplyResult {
        let (name, arguments) = to_custom_command(args);
        to_reply(self.client.custom(name, arguments).await)
    }

    async fn pipeline(&mut self, commands: Vec<Vec<String>>) -> Result<Vec<ReplyResult>, String> {
        let pipeline = self.client.pipeline();
        for args in &commands {
            let args: Vec<&[u8]> = args.iter().map(|arg| arg.as_bytes()).collect();
            let (name, arguments) = to_custom_command(&args);
            pipeline.custom::<Value, _>(name, arguments).await.map_err(error_message)?;
        }
        Ok(pipeline.try_all::<Value>().await.into_iter().map(to_reply).collect())
    }

    async fn scan(&mut self, pattern: &str) -> Result<Vec<String>, String> {
        if CLUSTER {
            collect_keys(self.client.scan_cluster(pattern.to_owned(), Some(SCAN_COUNT), None)).await
        } else {
            collect_keys(self.client.scan(pattern.to_owned(), Some(SCAN_COUNT), None)).await
        }
    }

    async fn call_entry_node(&mut self, args: &[&str]) -> ReplyResult {
        let args: Vec<&[u8]> = args.iter().map(|arg| arg.as_bytes()).collect();
        let (name, arguments) = to_custom_command(&args);
        if !CLUSTER {
            return to_reply(self.client.custom(name, arguments).await);
        }
        let (host, port) = split_address(&self.entry_address);
        to_reply(self.client.with_cluster_node(Server::new(host, port)).custom(name, arguments).await)
    }

    async fn close(self) {
        let _ = self.client.quit().await; // an error means that the connection is already closed
    }
}

/// Collects the keys of all SCAN pages.
async fn collect_keys<S: Scanner>(pages: impl Stream<Item = Result<S, Error>>) -> Result<Vec<String>, String>
where
    S::Page: IntoIterator<Item = Key>,
{
    let mut pages = std::pin::pin!(pages);
    let mut keys = Vec::new();
    while let Some(page) = pages.next().await {
        let mut page = page.map_err(error_message)?;
        for key in page.take_results().into_iter().flatten() {
            keys.push(key.into_string().ok_or("SCAN returned a key that is not UTF-8")?);
        }
        page.next(); // makes fred request the next page
    }
    Ok(keys)
}

/// Splits `args` into a command and its arguments, in the form required by fred's `custom` method, which
/// sends a raw command.
fn to_custom_command(args: &[&[u8]]) -> (CustomCommand, Vec<Value>) {
    let name = String::from_utf8_lossy(args[0]).into_owned();
    let arguments = args[1..].iter().map(|arg| Value::Bytes(arg.to_vec().into())).collect();
    (CustomCommand::new(name, ClusterHash::FirstKey, false), arguments)
}

/// Converts `expiry` to fred's corresponding type.
fn to_fred_expiration(expiry: Expiry) -> Expiration {
    let to_signed = |n: u64| i64::try_from(n).expect("the expiry overflows i64");
    match expiry {
        Expiry::Ex(n) => Expiration::EX(to_signed(n)),
        Expiry::Px(n) => Expiration::PX(to_signed(n)),
        Expiry::ExAt(n) => Expiration::EXAT(to_signed(n)),
        Expiry::PxAt(n) => Expiration::PXAT(to_signed(n)),
        Expiry::KeepTtl => Expiration::KEEPTTL,
    }
}

fn to_reply(value: Result<Value, Error>) -> ReplyResult {
    Ok(match value.map_err(error_message)? {
        Value::Null => Reply::Nil,
        Value::Integer(n) => Reply::Int(n),
        Value::Boolean(value) => Reply::Int(i64::from(value)),
        Value::String(text) => Reply::text(text.as_bytes()),
        Value::Bytes(bytes) => Reply::text(bytes),
        Value::Array(values) => {
            Reply::Array(values.into_iter().map(|item| to_reply(Ok(item))).collect::<Result<_, _>>()?)
        }
        other => return Err(format!("an unexpected kind of reply: {other:?}")),
    })
}

/// Converts an error to its message.
fn error_message(error: Error) -> String {
    error.to_string()
}
