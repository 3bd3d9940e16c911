//! `gyre status`, `gyre ring` and `gyre hints`: print a node's reply to `GYRE STATUS`, `GYRE RING` and
//! `GYRE HINTS` as tables or JSON. The submodules implement the other CLI commands that query a running node,
//! such as `gyre repair`. Each command takes a parameter `target`, which is the [`NodeClient`] for the node
//! to query.

use std::error::Error;
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use comfy_table::presets::NOTHING;
use comfy_table::{ContentArrangement, Table};
use gyre_commands::error::ErrorCode;
use indicatif::{ProgressBar, ProgressStyle};
use redis::{
    ClientTlsConfig, ConnectionAddr, ConnectionInfo, IntoConnectionInfo, ProtocolVersion,
    RedisConnectionInfo, TlsCertificates, Value,
};
use serde_json::{Map, Value as Json};
use tokio_rustls::rustls::{self, AlertDescription, CertificateError, InvalidMessage};

pub mod compact;
pub mod hot;
mod nodes;
pub mod repair;
pub mod top;
pub mod topology;

/// Timeout for connecting and for each reply.
const TIMEOUT: Duration = Duration::from_secs(5);

/// A client for one node: its address, and the credentials to use.
#[derive(Clone, Debug)]
pub struct NodeClient {
    pub host: String,
    pub port: u16,
    /// The ACL user, if not `default`.
    pub user: Option<String>,
    /// The user's password, if any.
    pub password: Option<String>,
    /// The TLS options, if the connection uses TLS.
    pub tls: Option<ClientTlsOptions>,
}

/// The TLS options of a client. The files are in the PEM format, as for `redis-cli`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientTlsOptions {
    /// The file of trusted CA certificates. By default, the operating system's CA certificates are used.
    pub cacert: Option<PathBuf>,
    /// The client's certificate, for a node that requires one.
    pub cert: Option<PathBuf>,
    /// The private key of `cert`.
    pub key: Option<PathBuf>,
    /// Whether to skip verification of the node's certificate.
    pub is_insecure: bool,
}

impl ClientTlsOptions {
    /// A client for the server of `info`, which uses these certificates if its address selects TLS.
    pub fn client(&self, info: ConnectionInfo) -> redis::RedisResult<redis::Client> {
        match info.addr() {
            ConnectionAddr::TcpTls { .. } => redis::Client::build_with_tls(info, self.certificates()?),
            _ => redis::Client::open(info),
        }
    }

    fn certificates(&self) -> io::Result<TlsCertificates> {
        let read = |path: &Option<PathBuf>| {
            let read = |path: &PathBuf| {
                std::fs::read(path)
                    .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
            };
            path.as_ref().map(read).transpose()
        };
        let client_tls = read(&self.cert)?
            .zip(read(&self.key)?)
            .map(|(client_cert, client_key)| ClientTlsConfig { client_cert, client_key });
        Ok(TlsCertificates { client_tls, root_cert: read(&self.cacert)? })
    }
}

/// An error of a CLI command that queries a node.
#[derive(Debug, thiserror::Error)]
pub enum CliError {
    /// The node is unreachable or returned an error.
    #[error("{host}:{port}: {reason}")]
    Node { host: String, port: u16, code: ErrorCode, reason: String },
    /// Some keys cannot be read or written.
    #[error("the health state is {state}")]
    Unhealthy { state: String },
    /// If one more node stopped, some keys could become unavailable for reads or writes.
    #[error("it is not safe to stop a node now: {reason}")]
    CannotStop { reason: String },
    /// Anti-entropy is incomplete because some replicas are down.
    #[error("the repair is incomplete, because these replicas are down: {down}")]
    RepairIncomplete { down: String },
    /// A ring transition has been requested, but needs an operator before it can start.
    #[error("the ring transition cannot start: {reason}")]
    TransitionBlocked { reason: String },
    /// The join or the departure of the node at `address` was canceled. `state` is the node's state afterward.
    #[error("the ring transition was canceled: the state of {address} is {state}")]
    TransitionCanceled { address: String, state: String },
    /// A node did not complete `GYRE COMPACT`.
    #[error("{host}:{port}: the compaction has failed: {reason}")]
    CompactionFailed { host: String, port: u16, reason: String },
    /// The arguments of `gyre topology set` are malformed.
    #[error(
        "use `gyre topology set replication-factor=N`, or `gyre topology set NODE` with vnodes=N, rack=NAME or both"
    )]
    TopologySetUsage,
    /// Writing to standard output failed.
    #[error("cannot write to standard output: {0}")]
    Output(#[from] io::Error),
}

impl NodeClient {
    /// The node's address, in the form that the `redis` crate uses.
    pub fn address(&self) -> ConnectionAddr {
        let (host, port) = (self.host.clone(), self.port);
        match &self.tls {
            None => ConnectionAddr::Tcp(host, port),
            Some(tls) => ConnectionAddr::TcpTls { host, port, insecure: tls.is_insecure, tls_params: None },
        }
    }

    /// Opens a RESP3 connection to the node.
    pub fn connect(&self) -> Result<redis::Connection, CliError> {
        let mut settings =
            RedisConnectionInfo::default().set_protocol(ProtocolVersion::RESP3).set_skip_set_lib_name();
        if let Some(user) = &self.user {
            settings = settings.set_username(user.as_str());
        }
        if let Some(password) = &self.password {
            settings = settings.set_password(password.as_str());
        }
        let connect = || {
            let info = self.address().into_connection_info()?.set_redis_settings(settings);
            let client = self.tls.clone().unwrap_or_default().client(info)?;
            let connection = client.get_connection_with_timeout(TIMEOUT)?;
            connection.set_read_timeout(Some(TIMEOUT))?;
            connection.set_write_timeout(Some(TIMEOUT))?;
            Ok(connection)
        };
        connect().map_err(|error| self.error(&error))
    }

    /// Asks this client's node which nodes are up, and returns a client for each of them. The new clients
    /// have the same credentials and TLS options as this one.
    pub fn live_nodes(&self) -> Result<Vec<NodeClient>, CliError> {
        let status = self.query_json(&["GYRE", "STATUS"])?;
        let live_nodes = list_field(&status, "nodes").iter().filter(|node| node["up"] == true);
        Ok(live_nodes.filter_map(|node| self.for_node(node)).collect())
    }

    /// A client for `node`, which is one entry in the node list of a `GYRE STATUS` reply.
    fn for_node(&self, node: &Json) -> Option<NodeClient> {
        let address = field(node, "address");
        let (host, port) = address.rsplit_once(':')?;
        let host = host.trim_start_matches('[').trim_end_matches(']').to_string();
        let tls_port = node.get("tls-port").and_then(Json::as_u64).filter(|_| self.tls.is_some());
        let port = tls_port.map_or_else(|| port.parse().ok(), |port| u16::try_from(port).ok())?;
        Some(NodeClient { host, port, ..self.clone() })
    }

    /// Sends one command on a new connection and returns the reply.
    pub fn query(&self, args: &[&str]) -> Result<Value, CliError> {
        redis::Cmd::new().arg(args).query(&mut self.connect()?).map_err(|error| self.error(&error))
    }

    /// Like [`NodeClient::query`], but converts the reply to JSON.
    pub fn query_json(&self, args: &[&str]) -> Result<Json, CliError> {
        self.query(args).map(|reply| json(&reply))
    }

    /// Converts `error` to a [`CliError`] that includes the node's address.
    pub fn error(&self, error: &redis::RedisError) -> CliError {
        let reason = explain_error(error);
        CliError::Node { host: self.host.clone(), port: self.port, code: error_code(error), reason }
    }
}

/// Decodes the error code of a server's reply.
pub fn error_code(error: &redis::RedisError) -> ErrorCode {
    ErrorCode::from_parts(error.code(), error.detail())
}

/// The message of `error`. An error reply is shown as the server sent it, without the generic code `ERR`.
pub fn error_text(error: &redis::RedisError) -> String {
    match (error.code(), error.detail()) {
        (Some("ERR"), Some(detail)) => detail.to_string(),
        (Some(code), Some(detail)) => format!("{code} {detail}"),
        _ => error.to_string(),
    }
}

/// Formats a number of keys, such as "1 key" or "1,000 keys".
pub fn key_count_text(count: u64) -> String {
    format!("{} {}", indicatif::HumanCount(count), if count == 1 { "key" } else { "keys" })
}

/// Replaces a well-known error with a message that names its cause or remedy.
fn explain_error(error: &redis::RedisError) -> String {
    // The `redis` crate wraps an I/O error in an `Arc`, and the I/O error may in turn wrap a TLS error.
    let source = error.source().and_then(|source| source.downcast_ref::<Arc<dyn Error + Send + Sync>>());
    let io_error = source.and_then(|source| source.downcast_ref::<io::Error>());
    let tls_error = io_error.and_then(|error| error.get_ref()?.downcast_ref::<rustls::Error>());
    let explanation = match error_code(error) {
        ErrorCode::NoAuth => "the node requires a password: use --password or set REDISCLI_AUTH",
        ErrorCode::WrongPass => "the password is wrong, or the user is disabled",
        ErrorCode::UnknownCommand => "this server is not a Gyre node",
        _ if error.is_timeout() => "the node did not reply in time",
        _ if tls_error == Some(&InvalidMessage::InvalidContentType.into()) => "that port does not use TLS",
        _ if tls_error == Some(&CertificateError::UnknownIssuer.into()) => {
            "the node's certificate has an unknown issuer: give the certificate of its CA with --cacert"
        }
        _ if tls_error == Some(&rustls::Error::AlertReceived(AlertDescription::CertificateRequired)) => {
            "the node requires a client certificate: use --cert and --key"
        }
        _ if matches!(
            tls_error,
            Some(rustls::Error::AlertReceived(
                AlertDescription::UnknownCA | AlertDescription::CertificateUnknown
            ))
        ) =>
        {
            "the node has rejected the client certificate: check that the node's CA has issued --cert"
        }
        // A TLS port replies with an alert record, which is not valid RESP.
        _ if error.kind() == redis::ErrorKind::Parse => {
            "the reply is not RESP: check that this is the client port; if it requires TLS, use --tls"
        }
        _ if io_error.is_some_and(|error| error.kind() == io::ErrorKind::UnexpectedEof) => {
            "the connection was closed: either the node has stopped, or that port is its peer port rather \
             than its client port"
        }
        _ => return error_text(error),
    };
    explanation.to_string()
}

/// Prints the nodes of the cluster. Fails unless every slot has a quorum.
pub fn status(target: &NodeClient, as_json: bool) -> Result<(), CliError> {
    let mut status = target.query_json(&["GYRE", "STATUS"])?;
    // The status is useful without the sizes, which need another permission.
    let sizes = target.query_json(&["GYRE", "SIZES"]).unwrap_or_default();
    for node in status.get_mut("nodes").and_then(Json::as_array_mut).into_iter().flatten() {
        let size = sizes.get(field(node, "id")).cloned().unwrap_or_default();
        if let Json::Object(fields) = node {
            fields.insert("data-bytes".into(), size);
        }
    }
    print(&status, as_json, nodes::status_text)?;
    match field(&status, "state").as_str() {
        "ok" | "degraded" => Ok(()),
        state => Err(CliError::Unhealthy { state: state.into() }),
    }
}

/// Succeeds if the node `target` reports that any single node of the cluster can safely be stopped now.
pub fn can_stop(target: &NodeClient) -> Result<(), CliError> {
    let status = target.query_json(&["GYRE", "STATUS"])?;
    if status.get("can-stop") == Some(&Json::Bool(true)) {
        return Ok(());
    }
    Err(CliError::CannotStop { reason: field(&status, "cannot-stop-reason") })
}

/// Prints the replicas of each slot range.
pub fn ring(target: &NodeClient, as_json: bool) -> Result<(), CliError> {
    print(&target.query_json(&["GYRE", "RING"])?, as_json, ring_text)
}

/// Prints the hints that a node holds for other nodes.
pub fn hints(target: &NodeClient, as_json: bool) -> Result<(), CliError> {
    print(&target.query_json(&["GYRE", "HINTS"])?, as_json, hints_text)
}

/// Prints `reply` as JSON if `as_json` is set, or else as formatted by `text`.
fn print(reply: &Json, as_json: bool, text: fn(&Json) -> String) -> Result<(), CliError> {
    let text = if as_json { format!("{reply:#}\n") } else { text(reply) };
    match io::stdout().lock().write_all(text.as_bytes()) {
        // The program that reads the output has closed the pipe, as in `gyre ring | head`.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        result => Ok(result?),
    }
}

/// Converts a reply to JSON: maps become objects, and bulk strings become strings.
pub fn json(value: &Value) -> Json {
    match value {
        Value::Int(number) => Json::from(*number),
        Value::Double(number) => Json::from(*number),
        Value::Boolean(flag) => Json::from(*flag),
        Value::BulkString(bytes) => Json::from(String::from_utf8_lossy(bytes).into_owned()),
        Value::SimpleString(text) => Json::from(text.as_str()),
        Value::Okay => Json::from("OK"),
        Value::Array(items) | Value::Set(items) => items.iter().map(json).collect(),
        Value::Map(pairs) => {
            let pairs = pairs.iter().map(|(key, value)| (plain_text(&json(key)), json(value)));
            Json::Object(pairs.collect::<Map<String, Json>>())
        }
        _ => Json::Null,
    }
}

/// Formats a JSON value without quotes, for use as a table cell or as the key of a JSON object.
fn plain_text(value: &Json) -> String {
    match value {
        Json::String(text) => text.clone(),
        Json::Null => "-".into(),
        Json::Array(items) => items.iter().map(plain_text).collect::<Vec<_>>().join(" "),
        other => other.to_string(),
    }
}

/// The field `name` of `object` as plain text, or `-` if the field is missing or empty.
pub fn field(object: &Json, name: &str) -> String {
    object.get(name).map(plain_text).filter(|text| !text.is_empty()).unwrap_or_else(|| "-".into())
}

/// The array `name` of `object`; empty if there is no such array.
pub fn list_field<'a>(object: &'a Json, name: &str) -> &'a [Json] {
    object.get(name).and_then(Json::as_array).map_or(&[], Vec::as_slice)
}

fn ring_text(ring: &Json) -> String {
    let ranges = list_field(ring, "ranges");
    let rows = ranges.iter().map(|range| {
        let replicas = list_field(range, "replicas");
        let addresses: Vec<String> = replicas.iter().map(|replica| field(replica, "address")).collect();
        let (first, last) = (field(range, "first-slot"), field(range, "last-slot"));
        [
            first,
            last,
            addresses.first().cloned().unwrap_or_default(),
            addresses.get(1..).unwrap_or_default().join(" "),
        ]
    });
    let factor = field(ring, "replication-factor");
    let mut text = format!("Epoch {}, replication factor {factor}, ", field(ring, "epoch"));
    text += &format!("{} slot ranges\n\n", ranges.len());
    text += &table(&["FIRST SLOT", "LAST SLOT", "PRIMARY", "OTHER REPLICAS"], rows);
    text
}

fn hints_text(hints: &Json) -> String {
    let (node, bytes, max_bytes) = (field(hints, "node"), field(hints, "bytes"), field(hints, "max-bytes"));
    let mut text =
        format!("Node     {node}\nSize     {bytes} bytes of hints, out of at most {max_bytes} bytes\n");
    let count = |name| field(hints, name);
    text += &format!(
        "Totals   hints since startup: {} stored, {} replayed, {} dropped, {} expired\n\
         Cleanup  keys held for other nodes and deleted after handoff: {}\n\n",
        count("stored"),
        count("replayed"),
        count("dropped"),
        count("expired"),
        count("fallback-keys-deleted")
    );
    let targets = list_field(hints, "targets");
    if targets.is_empty() {
        return text + "This node holds no hints.\n";
    }
    let header = ["", "ADDRESS", "KEYS", "BYTES", "OLDEST s", "KEYS/s", "REPLAYED", "FAILURES", "NODE"];
    let rows = targets.iter().map(|hint_target| {
        let is_up = hint_target["up"] == true;
        let names =
            ["address", "keys", "bytes", "oldest-seconds", "keys-per-second", "replayed", "failures", "id"];
        let [address, keys, bytes, oldest, rate, replayed, failures, id] =
            names.map(|name| field(hint_target, name));
        let code = if is_up { "U" } else { "D" }.to_string();
        [code, address, keys, bytes, oldest, rate, replayed, failures, id]
    });
    text + &table(&header, rows) + HINTS_LEGEND
}

/// Explains the table in the output of `gyre hints`.
const HINTS_LEGEND: &str = "
Each row is a node that has missed writes. U = up (its hints are being replayed), D = down.
KEYS, BYTES: the number and the size of the hints held for the node.
OLDEST s: the age of the oldest of these hints, in seconds.
KEYS/s: the current replay rate. REPLAYED: the keys delivered to the node since startup.
FAILURES: the number of consecutive failed deliveries.
";

/// Renders a table whose columns are as wide as their widest cell.
fn table<const N: usize>(header: &[&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    table_within(header, rows, usize::MAX)
}

/// Like [`table`], but wraps the cells if the table would be wider than `columns_max`.
fn table_within<const N: usize>(
    header: &[&str; N],
    rows: impl Iterator<Item = [String; N]>,
    columns_max: usize,
) -> String {
    let mut table = Table::new();
    if let Ok(width) = columns_max.try_into() {
        table.set_content_arrangement(ContentArrangement::Dynamic).set_width(width);
    }
    table.load_style(NOTHING).set_header(header).add_rows(rows);
    table.column_iter_mut().for_each(|column| {
        column.set_padding((0, 2));
    });
    table.trim_fmt() + "\n"
}

/// Creates a progress bar from `template`. The bar is drawn only on a terminal.
pub fn progress_bar(length: u64, template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template);
    ProgressBar::new(length).with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
}

#[cfg(test)]
mod tests {
    use super::nodes::status_text;
    use super::*;

    fn bulk(text: &str) -> Value {
        Value::BulkString(text.into())
    }

    fn map(pairs: &[(&str, Value)]) -> Value {
        Value::Map(pairs.iter().map(|(key, value)| (bulk(key), value.clone())).collect())
    }

    #[test]
    fn well_known_errors_are_explained_with_a_remedy() {
        let explain_reply = |reply: &[u8]| {
            explain_error(&redis::parse_redis_value(reply).and_then(Value::extract_error).unwrap_err())
        };
        assert!(explain_reply(b"-NOAUTH HELLO must be called\r\n").contains("--password"));
        assert_eq!(explain_reply(b"-ERR no node is named NOAUTH\r\n"), "no node is named NOAUTH");
        assert_eq!(explain_reply(b"-MISCONF the disk is full\r\n"), "MISCONF the disk is full");
        assert!(explain_reply(b"").contains("peer port"));
        // These bytes start a TLS alert record.
        assert!(explain_reply(&[21, 3, 3]).contains("--tls"));
        let explain = |error: io::Error| explain_error(&error.into());
        assert!(explain(io::ErrorKind::WouldBlock.into()).contains("in time"));
        assert!(
            explain(io::Error::other(rustls::Error::from(InvalidMessage::InvalidContentType)))
                .contains("TLS")
        );
        assert_eq!(explain(io::Error::other("Connection refused")), "Connection refused");
    }

    fn node(address: &str, up: bool, state: &str) -> Value {
        map(&[
            ("id", bulk("00ab")),
            ("address", bulk(address)),
            ("up", Value::Boolean(up)),
            ("state", bulk(state)),
            ("rack", Value::Nil),
            ("replica-share", Value::Double(0.3333)),
        ])
    }

    #[test]
    fn the_status_output_has_a_line_for_each_node() {
        let nodes = Value::Array(vec![
            node("127.0.0.1:6379", true, "active"),
            node("127.0.0.1:6380", false, "active"),
            node("127.0.0.1:6381", true, "joining"),
        ]);
        let warnings = Value::Array(vec![bulk("the wall clock is wrong")]);
        let blocked_by = Value::Array(vec![bulk("127.0.0.1:6380")]);
        let status = map(&[
            ("cluster-name", bulk("gyre")),
            ("warnings", warnings),
            ("transition", bulk("streaming: 25 %, 2 MiB copied")),
            ("nodes", nodes),
            ("gc-watermark-age-seconds", Value::Int(400_000)),
            ("gc-blocked-by", blocked_by),
            ("tombstone-grace-seconds", Value::Int(259_200)),
        ]);
        let text = status_text(&json(&status));
        let line = "Tombstone GC: currently purges tombstones older than about 5 days (tombstones are kept for at \
                    least 3 days); blocked by 127.0.0.1:6380";
        assert!(text.replace("\n         ", " ").lines().any(|actual| actual == line), "{text}");
        assert!(text.contains("\nRing transition: streaming: 25 %, 2 MiB copied\n"), "{text}");
        assert!(text.contains("\nWARNING  the wall clock is wrong\n"), "{text}");
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[0].starts_with("Cluster  gyre"), "{text}");
        assert!(
            lines.iter().any(|line| line.starts_with("UN  127.0.0.1:6379") && line.contains("33.3%")),
            "{text}"
        );
        assert!(lines.iter().any(|line| line.starts_with("DN  127.0.0.1:6380")), "{text}");
        assert!(lines.iter().any(|line| line.starts_with("UJ  127.0.0.1:6381")), "{text}");
    }

    #[test]
    fn the_ring_output_has_a_line_for_each_slot_range() {
        let replica = |address: &str| map(&[("address", bulk(address))]);
        let range = map(&[
            ("first-slot", Value::Int(0)),
            ("last-slot", Value::Int(99)),
            ("replicas", Value::Array(vec![replica("a:1"), replica("b:2"), replica("c:3")])),
        ]);
        let text = ring_text(&json(&map(&[("epoch", Value::Int(1)), ("ranges", Value::Array(vec![range]))])));
        assert!(text.lines().any(|line| line == "0           99         a:1      b:2 c:3"), "{text}");
    }

    #[test]
    fn the_hints_output_has_a_line_for_each_node_that_has_missed_writes() {
        let target = map(&[
            ("id", bulk("00ab")),
            ("address", bulk("a:1")),
            ("up", Value::Boolean(true)),
            ("keys", Value::Int(12)),
            ("bytes", Value::Int(900)),
            ("oldest-seconds", Value::Int(61)),
            ("keys-per-second", Value::Int(2_000)),
            ("replayed", Value::Int(77)),
            ("failures", Value::Int(0)),
        ]);
        let reply_with_hints = map(&[("bytes", Value::Int(900)), ("targets", Value::Array(vec![target]))]);
        let text = hints_text(&json(&reply_with_hints));
        let cells: Vec<&str> =
            text.lines().find(|line| line.starts_with('U')).unwrap().split_whitespace().collect();
        assert_eq!(cells, ["U", "a:1", "12", "900", "61", "2000", "77", "0", "00ab"]);
        let text_without_hints = hints_text(&json(&map(&[("targets", Value::Array(Vec::new()))])));
        assert!(text_without_hints.contains("holds no hints"), "{text_without_hints}");
    }

    #[test]
    fn replies_become_json_of_the_same_shape() {
        let value = map(&[("n", Value::Int(1)), ("list", Value::Array(vec![bulk("x"), Value::Nil]))]);
        assert_eq!(json(&value).to_string(), r#"{"n":1,"list":["x",null]}"#);
    }

    #[test]
    fn a_connection_error_includes_the_address() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        drop(listener);
        let target = NodeClient { host: "127.0.0.1".into(), port, user: None, password: None, tls: None };
        let error = target.query(&["GYRE", "STATUS"]).unwrap_err().to_string();
        assert!(error.starts_with(&format!("127.0.0.1:{port}: ")), "{error}");
    }
}
