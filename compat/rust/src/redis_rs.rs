//! Adapters for the four clients of redis-rs: the blocking and async standalone clients, and the blocking and
//! async cluster clients.

use std::time::Duration;

use redis::aio::{ConnectionManager, ConnectionManagerConfig};
use redis::cluster::{ClusterClient, ClusterConnection, cluster_pipe};
use redis::cluster_async::ClusterConnection as AsyncClusterConnection;
use redis::cluster_routing::{RoutingInfo, SingleNodeRoutingInfo};
use redis::{AsyncCommands, Client, Cmd, Commands, Connection, ConnectionLike, ExistenceCheck, Pipeline};
use redis::{RedisError, RedisResult, SetExpiry, Value, pipe};

use crate::adapter::{Adapter, Condition, Expiry, Reply, ReplyResult, SetOptions};
use crate::collections;
use crate::job::{Job, split_address};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Implements the `Adapter` methods that are the same for all four clients.
///
/// `$collections` names the function in `crate::collections` that runs the `collections` test case. `$wait`
/// is `.await` for an async connection, and empty for a blocking one.
macro_rules! shared_commands {
    ($collections:ident; $($wait:tt)*) => {
        async fn set(&mut self, key: &[u8], value: &[u8], options: SetOptions) -> ReplyResult {
            let reply: RedisResult<Value> =
                self.connection.set_options(key, value, to_native(options)) $($wait)*;
            convert_result(reply)
        }

        async fn get(&mut self, key: &[u8]) -> ReplyResult {
            let reply: RedisResult<Value> = self.connection.get(key) $($wait)*;
            convert_result(reply)
        }

        async fn mset(&mut self, pairs: &[(String, String)]) -> ReplyResult {
            let reply: RedisResult<Value> = self.connection.mset(pairs) $($wait)*;
            convert_result(reply)
        }

        async fn mget(&mut self, keys: &[String]) -> ReplyResult {
            let reply: RedisResult<Value> = self.connection.mget(keys) $($wait)*;
            convert_result(reply)
        }

        async fn del(&mut self, keys: &[String]) -> ReplyResult {
            let reply: RedisResult<i64> = self.connection.del(keys) $($wait)*;
            convert_result(reply.map(Value::Int))
        }

        async fn exists(&mut self, keys: &[String]) -> ReplyResult {
            let reply: RedisResult<i64> = self.connection.exists(keys) $($wait)*;
            convert_result(reply.map(Value::Int))
        }

        async fn incr(&mut self, key: &str) -> ReplyResult {
            let reply: RedisResult<i64> = self.connection.incr(key, 1) $($wait)*;
            convert_result(reply.map(Value::Int))
        }

        async fn collections(&mut self, job: &Job) -> Result<(), String> {
            collections::$collections(&mut self.connection, job).await
        }
    };
}

/// The blocking standalone client.
pub struct Blocking {
    client: Client,
    connection: Connection,
}

impl Adapter for Blocking {
    const IS_CLUSTER_CLIENT: bool = false;

    shared_commands!(blocking;);

    async fn open(_: &Job, address: &str, db: u8) -> Result<Self, String> {
        let client = Client::open(format!("redis://{address}/{db}")).map_err(error_message)?;
        let connection = connect(&client)?;
        Ok(Blocking { client, connection })
    }

    async fn call(&mut self, args: &[&[u8]]) -> ReplyResult {
        if !self.connection.is_open() {
            // A blocking connection does not reconnect by itself, so replace it, as a connection pool would.
            self.connection = connect(&self.client)?;
        }
        convert_result(command(args).query(&mut self.connection))
    }

    async fn pipeline(&mut self, commands: Vec<Vec<String>>) -> Result<Vec<ReplyResult>, String> {
        let replies: Vec<RedisResult<Value>> =
            build_pipeline(&commands).query(&mut self.connection).map_err(error_message)?;
        Ok(replies.into_iter().map(convert_result).collect())
    }

    async fn scan(&mut self, pattern: &str) -> Result<Vec<String>, String> {
        let options = redis::ScanOptions::default().with_pattern(pattern).with_count(1000);
        let keys = self.connection.scan_options(options).map_err(error_message)?;
        keys.collect::<RedisResult<Vec<String>>>().map_err(error_message)
    }

    async fn call_entry_node(&mut self, args: &[&str]) -> ReplyResult {
        self.call(&to_byte_slices(args)).await
    }
}

fn connect(client: &Client) -> Result<Connection, String> {
    let connection = client.get_connection_with_timeout(TIMEOUT).map_err(error_message)?;
    connection.set_read_timeout(Some(TIMEOUT)).map_err(error_message)?;
    Ok(connection)
}

/// The async standalone client. Its `ConnectionManager` reconnects automatically.
pub struct Async {
    connection: ConnectionManager,
}

impl Adapter for Async {
    const IS_CLUSTER_CLIENT: bool = false;

    shared_commands!(asynchronous; .await);

    async fn open(_: &Job, address: &str, db: u8) -> Result<Self, String> {
        let client = Client::open(format!("redis://{address}/{db}")).map_err(error_message)?;
        let config = ConnectionManagerConfig::new()
            .set_number_of_retries(10)
            .set_connection_timeout(Some(TIMEOUT))
            .set_response_timeout(Some(TIMEOUT));
        let connection = client.get_connection_manager_with_config(config).await.map_err(error_message)?;
        Ok(Async { connection })
    }

    async fn call(&mut self, args: &[&[u8]]) -> ReplyResult {
        convert_result(command(args).query_async(&mut self.connection).await)
    }

    async fn pipeline(&mut self, commands: Vec<Vec<String>>) -> Result<Vec<ReplyResult>, String> {
        let pipeline = build_pipeline(&commands);
        let replies: Vec<RedisResult<Value>> =
            pipeline.query_async(&mut self.connection).await.map_err(error_message)?;
        Ok(replies.into_iter().map(convert_result).collect())
    }

    async fn scan(&mut self, pattern: &str) -> Result<Vec<String>, String> {
        let options = redis::ScanOptions::default().with_pattern(pattern).with_count(1000);
        let mut keys = self.connection.scan_options::<String>(options).await.map_err(error_message)?;
        let mut found_keys = Vec::new();
        while let Some(key) = keys.next_item().await {
            found_keys.push(key.map_err(error_message)?);
        }
        Ok(found_keys)
    }

    async fn call_entry_node(&mut self, args: &[&str]) -> ReplyResult {
        self.call(&to_byte_slices(args)).await
    }
}

/// The blocking cluster client.
pub struct Cluster {
    nodes: Vec<String>,
    entry_address: String,
    connection: ClusterConnection,
}

impl Adapter for Cluster {
    const IS_CLUSTER_CLIENT: bool = true;
    const PIPELINE_REPORTS_EACH_ERROR: bool = false;

    shared_commands!(blocking;);

    async fn open(job: &Job, address: &str, _: u8) -> Result<Self, String> {
        let connection = cluster_client(address)?.get_connection().map_err(error_message)?;
        connection.set_read_timeout(Some(TIMEOUT)).map_err(error_message)?;
        Ok(Cluster { nodes: job.nodes.clone(), entry_address: job.entry.clone(), connection })
    }

    async fn call(&mut self, args: &[&[u8]]) -> ReplyResult {
        convert_result(command(args).query(&mut self.connection))
    }

    async fn pipeline(&mut self, commands: Vec<Vec<String>>) -> Result<Vec<ReplyResult>, String> {
        let mut pipeline = cluster_pipe();
        for args in &commands {
            pipeline.cmd(&args[0]).arg(&args[1..]);
        }
        let replies: Vec<Value> = pipeline.query(&mut self.connection).map_err(error_message)?;
        Ok(replies.into_iter().map(to_reply).collect())
    }

    async fn scan(&mut self, pattern: &str) -> Result<Vec<String>, String> {
        let mut found_keys = Vec::new();
        for node in self.nodes.clone() {
            let mut cursor = "0".to_owned();
            loop {
                let page = self.connection.route_command(&scan_command(&cursor, pattern), route_to(&node));
                cursor = append_scan_page(convert_result(page)?, &mut found_keys)?;
                if cursor == "0" {
                    break;
                }
            }
        }
        Ok(found_keys)
    }

    async fn call_entry_node(&mut self, args: &[&str]) -> ReplyResult {
        convert_result(
            self.connection.route_command(&command(&to_byte_slices(args)), route_to(&self.entry_address)),
        )
    }
}

/// The async cluster client.
pub struct ClusterAsync {
    nodes: Vec<String>,
    entry_address: String,
    connection: AsyncClusterConnection,
}

impl Adapter for ClusterAsync {
    const IS_CLUSTER_CLIENT: bool = true;
    const PIPELINE_NEEDS_ONE_SLOT: bool = true;

    shared_commands!(asynchronous; .await);

    async fn open(job: &Job, address: &str, _: u8) -> Result<Self, String> {
        let connection = cluster_client(address)?.get_async_connection().await.map_err(error_message)?;
        Ok(ClusterAsync { nodes: job.nodes.clone(), entry_address: job.entry.clone(), connection })
    }

    async fn call(&mut self, args: &[&[u8]]) -> ReplyResult {
        convert_result(command(args).query_async(&mut self.connection).await)
    }

    async fn pipeline(&mut self, commands: Vec<Vec<String>>) -> Result<Vec<ReplyResult>, String> {
        let pipeline = build_pipeline(&commands);
        let replies: Vec<RedisResult<Value>> =
            pipeline.query_async(&mut self.connection).await.map_err(error_message)?;
        Ok(replies.into_iter().map(convert_result).collect())
    }

    async fn scan(&mut self, pattern: &str) -> Result<Vec<String>, String> {
        let mut found_keys = Vec::new();
        for node in self.nodes.clone() {
            let mut cursor = "0".to_owned();
            loop {
                let page =
                    self.connection.route_command(scan_command(&cursor, pattern), route_to(&node)).await;
                cursor = append_scan_page(convert_result(page)?, &mut found_keys)?;
                if cursor == "0" {
                    break;
                }
            }
        }
        Ok(found_keys)
    }

    async fn call_entry_node(&mut self, args: &[&str]) -> ReplyResult {
        convert_result(
            self.connection
                .route_command(command(&to_byte_slices(args)), route_to(&self.entry_address))
                .await,
        )
    }
}

fn cluster_client(address: &str) -> Result<ClusterClient, String> {
    let builder = ClusterClient::builder([format!("redis://{address}")]);
    builder.connection_timeout(TIMEOUT).response_timeout(TIMEOUT).build().map_err(error_message)
}

/// Returns the routing instruction that makes a cluster client send a command to the node at `address`.
fn route_to(address: &str) -> RoutingInfo {
    let (host, port) = split_address(address);
    RoutingInfo::SingleNode(SingleNodeRoutingInfo::ByAddress { host: host.to_owned(), port })
}

/// Builds the SCAN command that requests the page of keys at `cursor`.
fn scan_command(cursor: &str, pattern: &str) -> Cmd {
    command(&to_byte_slices(&["SCAN", cursor, "MATCH", pattern, "COUNT", "1000"]))
}

/// Adds the keys of a SCAN reply to `found_keys` and returns the next cursor.
fn append_scan_page(reply: Reply, found_keys: &mut Vec<String>) -> Result<String, String> {
    let Reply::Array(parts) = reply else { return Err(format!("not a SCAN reply: {reply:?}")) };
    let [Reply::Text(cursor), Reply::Array(keys)] = parts.as_slice() else {
        return Err(format!("not a SCAN reply: {parts:?}"));
    };
    for key in keys {
        let Reply::Text(key) = key else { return Err(format!("not a key: {key:?}")) };
        found_keys.push(String::from_utf8_lossy(key).into_owned());
    }
    Ok(String::from_utf8_lossy(cursor).into_owned())
}

/// Builds a raw command from its name and arguments.
fn command(args: &[&[u8]]) -> Cmd {
    let mut command = Cmd::new();
    for arg in args {
        command.arg(arg);
    }
    command
}

/// Builds a pipeline that returns a result for each of `commands`, even if some of them fail.
fn build_pipeline(commands: &[Vec<String>]) -> Pipeline {
    let mut pipeline = pipe();
    for args in commands {
        pipeline.cmd(&args[0]).arg(&args[1..]);
    }
    pipeline.ignore_errors();
    pipeline
}

fn to_byte_slices<'a>(args: &[&'a str]) -> Vec<&'a [u8]> {
    args.iter().map(|arg| arg.as_bytes()).collect()
}

/// Converts `options` to the type that redis-rs uses for the options of SET.
fn to_native(options: SetOptions) -> redis::SetOptions {
    let mut native = redis::SetOptions::default().get(options.return_previous);
    if let Some(condition) = options.condition {
        native = native.conditional_set(match condition {
            Condition::Nx => ExistenceCheck::NX,
            Condition::Xx => ExistenceCheck::XX,
        });
    }
    if let Some(expiry) = options.expiry {
        native = native.with_expiration(match expiry {
            Expiry::Ex(n) => SetExpiry::EX(n),
            Expiry::Px(n) => SetExpiry::PX(n),
            Expiry::ExAt(n) => SetExpiry::EXAT(n),
            Expiry::PxAt(n) => SetExpiry::PXAT(n),
            Expiry::KeepTtl => SetExpiry::KEEPTTL,
        });
    }
    native
}

fn convert_result(reply: RedisResult<Value>) -> ReplyResult {
    reply.map_err(error_message).and_then(to_reply)
}

fn to_reply(value: Value) -> ReplyResult {
    Ok(match value {
        Value::Nil => Reply::Nil,
        Value::Int(n) => Reply::Int(n),
        Value::Boolean(value) => Reply::Int(i64::from(value)),
        Value::Okay => Reply::ok(),
        Value::BulkString(bytes) => Reply::Text(bytes),
        Value::SimpleString(text) | Value::VerbatimString { text, .. } => Reply::text(text),
        Value::Array(values) | Value::Set(values) => {
            Reply::Array(values.into_iter().map(to_reply).collect::<Result<_, _>>()?)
        }
        Value::ServerError(error) => return Err(error_message(error.into())),
        other => return Err(format!("an unexpected kind of reply: {other:?}")),
    })
}

/// Converts an error to its message.
fn error_message(error: RedisError) -> String {
    error.to_string()
}
