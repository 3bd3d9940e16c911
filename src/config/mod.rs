//! The settings of a server: one struct, one table of parameters, four sources.
//!
//! A setting has one name everywhere: the flag `--max-clock-drift`, the variable `GYRE_MAX_CLOCK_DRIFT`, the TOML
//! key `max-clock-drift` and the `CONFIG` parameter `max-clock-drift`. A flag wins over a variable, a variable over
//! the file, the file over the default. [`table`] has one row for each; [`load`] merges the sources; [`view`] is
//! what CONFIG GET and SET see; [`rewrite`] is CONFIG REWRITE; [`rules`] are the checks that span settings.

pub mod addresses;
pub mod error;
mod events;
pub mod load;
pub mod memory;
#[cfg(test)]
mod reference;
pub mod rewrite;
pub mod rules;
pub mod table;
pub mod value;
pub mod view;

use std::collections::BTreeSet;
use std::path::PathBuf;

use gyre_cluster::evict::Policy;
use gyre_cluster::hints::REPLAY_RATE_DEFAULT;
use gyre_cluster::level::{Consistency, Quorums};
use gyre_cluster::message::Levels;
use gyre_cluster::node::NodeId;
use gyre_cluster::purge::GRACE_DEFAULT;
use gyre_cluster::repair::{INTERVAL_DEFAULT, RATE_DEFAULT};
use gyre_cluster::sweep::SWEEP_INTERVAL_DEFAULT;
use gyre_cluster::topology::Endpoint;
use gyre_cluster::tracking::STALENESS_DEFAULT;
use gyre_cluster::transition::{FILL_RATE_DEFAULT, REPLACE_AFTER_DEFAULT};
use gyre_storage::FsyncPolicy;

pub use addresses::Addresses;
pub use error::ConfigError;
pub use events::KeyEvents;
pub use rules::{peer_bind, protected_mode_denies};
pub use value::{ClientCertificates, ClientMode, LogFormat, LogLevel, OutputLimit, OutputLimits, Secret};

/// What is added to the client port to make the peer port when `peer-port` is not given.
pub const PEER_PORT_OFFSET: u16 = 10_000;
/// What `http-port` has over `port` unless it is given.
pub const HTTP_PORT_OFFSET: u16 = 1_000;

/// The settings of one node. Sizes are bytes; times carry their unit in the name.
#[derive(Clone, Debug)]
pub struct Config {
    /// Where the data lives. Created if missing.
    pub dir: PathBuf,
    /// The addresses clients connect to.
    pub bind: Addresses,
    /// The client port; 0 = none, and clients come by TLS only.
    pub port: u16,
    /// The port of clients that speak TLS; 0 = none.
    pub tls_port: u16,
    /// The addresses peers connect to, if asked for; [`peer_bind`] says which ones to use.
    pub peer_bind: Option<Addresses>,
    /// The peer port. Unless given, [`Config::client_port`] + 10,000.
    pub peer_port: u16,
    /// Peer addresses of nodes to find the cluster by; this node's own among them is harmless.
    pub seeds: Vec<Endpoint>,
    /// Replicas of each key when this node forms a new cluster; afterwards the topology document decides.
    pub replication_factor: usize,
    /// A fixed node id; drawn at the first start and kept in `dir` when unset.
    pub node_id: Option<NodeId>,
    /// The failure domain of this node; empty when unset.
    pub rack: String,
    /// The host that clients are told to dial (NAT, containers).
    pub announce_host: Option<String>,
    /// The client port that clients are told to dial.
    pub announce_port: Option<u16>,
    /// The same, of clients that speak TLS.
    pub announce_tls_port: Option<u16>,
    /// The host that peers are told to dial; what the peer port is bound to when unset.
    pub announce_peer_host: Option<String>,
    /// The peer port that peers are told to dial.
    pub announce_peer_port: Option<u16>,
    /// Nodes of different cluster names never join.
    pub cluster_name: String,
    /// What peers prove to each other; empty when unset.
    pub cluster_secret: Secret,
    /// What they may prove instead, while that changes; empty when unset.
    pub cluster_secret_also: Secret,
    /// The clients' password; empty when unset.
    pub requirepass: Secret,
    /// Serve loopback only while there is no password.
    pub protected_mode: bool,
    /// The certificates by which this node is known, its own first, in PEM; empty when unset, as are the next two.
    pub tls_cert_file: PathBuf,
    /// The key of the first.
    pub tls_key_file: PathBuf,
    /// Whom this node trusts.
    pub tls_ca_cert_file: PathBuf,
    /// Whether clients that speak TLS must show a certificate.
    pub tls_auth_clients: ClientCertificates,
    /// Whether links between nodes are encrypted, and both ends show a certificate.
    pub tls_cluster: bool,
    /// Whom this node trusts on these links, if not the same as for clients; empty when unset.
    pub tls_cluster_ca_cert_file: PathBuf,
    /// Client connections at most.
    pub maxclients: usize,
    /// Worker threads; at least 1 once loaded.
    pub workers: usize,
    /// Databases of SELECT, 1 to 256.
    pub databases: usize,
    /// When an acknowledged write is on the disk.
    pub appendfsync: FsyncPolicy,
    /// What caches and memtables may take together; the three below are parts of it unless given.
    pub memory: usize,
    /// RocksDB's memtable.
    pub memtable_size: usize,
    /// RocksDB's block cache.
    pub block_cache_size: usize,
    /// The cache of newest rows.
    pub row_cache_size: usize,
    /// Free bytes on the disk below which no values are written; 0 = a tenth of it, 2 GiB at most.
    pub disk_reserve: usize,
    /// What keys and values may weigh; 0 = any amount.
    pub max_data: usize,
    /// Which keys go beyond that.
    pub maxmemory_policy: Policy,
    /// The longest argument of a request, and the longest string that commands make.
    pub proto_max_bulk_len: usize,
    /// Requests that a client may send while it takes no replies.
    pub client_query_buffer_limit: usize,
    /// Replies a client may leave unread.
    pub client_output_buffer_limit: OutputLimits,
    /// Idle clients are closed after this long; 0 = never.
    pub timeout_seconds: u64,
    /// Seconds between TCP keepalive probes; 0 = none.
    pub tcp_keepalive_seconds: u64,
    /// The read level of a new connection.
    pub read_consistency: Consistency,
    /// The write level of a new connection.
    pub write_consistency: Consistency,
    /// Whether stand-ins count for a new connection.
    pub quorum_mode: Quorums,
    /// How long a node may be down before hints for it are no longer kept.
    pub hint_window_seconds: u64,
    /// Bytes that all hints of this node may take.
    pub max_hint_bytes: usize,
    /// Keys a second that this node hands over to nodes that missed them.
    pub hint_replay_rate: u32,
    /// Seconds between two passes over the keys that have expired.
    pub ttl_sweep_interval_seconds: u64,
    /// How old a copy may become that a client keeps, in milliseconds.
    pub tracking_staleness_ms: u64,
    /// How many such copies are remembered.
    pub tracking_table_max_keys: usize,
    /// Which events of keys are published.
    pub notify_keyspace_events: KeyEvents,
    /// Age in seconds at which the record of a deletion may go, once all replicas have agreed that they have it.
    pub tombstone_grace_seconds: Option<u64>,
    /// Seconds between two comparisons of what two nodes both keep; 0 = only when asked to, and of marked slots.
    pub repair_interval_seconds: u64,
    /// Records a second that this node sends and takes in for repair.
    pub repair_rate: u32,
    /// Records a second that a node sends and takes in while the ring changes.
    pub fill_rate: u32,
    /// After so many seconds the others replace a node that is down; 0: never.
    pub replace_after_seconds: u64,
    /// Above which phi a silent peer is taken for dead.
    pub phi_threshold: f64,
    /// Milliseconds between two rounds of gossip.
    pub gossip_interval_ms: u64,
    /// What HELLO and INFO say about the mode.
    pub client_mode: ClientMode,
    /// The port of the HTTP front, if it was given; 0 = off. See [`Config::http_port`].
    pub http_port: Option<u16>,
    /// The port of the HTTP front by TLS; 0 = none.
    pub tls_http_port: u16,
    pub log_level: LogLevel,
    pub log_format: LogFormat,
    /// How far a peer's clock may be ahead.
    pub max_clock_drift_ms: u64,
    /// How long replicas have to answer before the client gets `-TIMEOUT`.
    pub request_timeout_ms: u64,
    /// How long a peer whose link stands still is waited for.
    pub stall_timeout_ms: u64,
    /// How long a script may run before it is stopped; 0 for no limit.
    pub script_timeout_ms: u64,
    /// Ring tokens of this node.
    pub vnodes: usize,
    /// How long the set of fresh nodes must stay the same before they form a ring.
    pub forming_settle_ms: u64,
    /// Commands slower than this many microseconds enter SLOWLOG; 0 = all, negative = none.
    pub slowlog_log_slower_than_micros: i64,
    /// Entries of SLOWLOG.
    pub slowlog_max_len: usize,
    /// Entries of `ACL LOG`.
    pub acllog_max_len: usize,
    /// Events at least this slow enter LATENCY; 0 = none.
    pub latency_monitor_threshold_ms: u64,
    /// Client connections that the system's limit of open files leaves room for; found out at the start.
    pub clients_possible: usize,
    /// The file given by `--config`, which CONFIG REWRITE writes.
    pub file: Option<PathBuf>,
    /// Parameters that CONFIG SET changed since the start.
    pub changed: BTreeSet<&'static str>,
}

/// `memory` where nobody has asked how much there is: [`Config::load`] does.
const MEMORY_UNASKED: usize = 1 << 30;

impl Default for Config {
    fn default() -> Self {
        let mut config = Config {
            dir: PathBuf::from("gyre-data"),
            bind: Addresses::default(),
            port: 6379,
            tls_port: 0,
            peer_bind: None,
            peer_port: 6379 + PEER_PORT_OFFSET,
            seeds: Vec::new(),
            replication_factor: 3,
            node_id: None,
            rack: String::new(),
            announce_host: None,
            announce_port: None,
            announce_tls_port: None,
            announce_peer_host: None,
            announce_peer_port: None,
            cluster_name: "gyre".into(),
            cluster_secret: Secret::default(),
            cluster_secret_also: Secret::default(),
            requirepass: Secret::default(),
            protected_mode: true,
            tls_cert_file: PathBuf::new(),
            tls_key_file: PathBuf::new(),
            tls_ca_cert_file: PathBuf::new(),
            tls_auth_clients: ClientCertificates::Yes,
            tls_cluster: false,
            tls_cluster_ca_cert_file: PathBuf::new(),
            maxclients: 10_000,
            workers: 0,
            databases: 16,
            appendfsync: FsyncPolicy::EverySecond,
            memory: 0,
            memtable_size: 0,
            block_cache_size: 0,
            row_cache_size: 0,
            disk_reserve: 0,
            max_data: 0,
            maxmemory_policy: Policy::NoEviction,
            proto_max_bulk_len: 512 << 20,
            client_query_buffer_limit: 1 << 30,
            client_output_buffer_limit: OutputLimits::default(),
            timeout_seconds: 0,
            tcp_keepalive_seconds: 300,
            read_consistency: Consistency::Quorum,
            write_consistency: Consistency::Quorum,
            quorum_mode: Quorums::Sloppy,
            hint_window_seconds: 3 * 3600,
            max_hint_bytes: 256 << 20,
            hint_replay_rate: REPLAY_RATE_DEFAULT,
            repair_interval_seconds: INTERVAL_DEFAULT.as_secs(),
            repair_rate: RATE_DEFAULT,
            fill_rate: FILL_RATE_DEFAULT,
            replace_after_seconds: REPLACE_AFTER_DEFAULT.as_secs(),
            ttl_sweep_interval_seconds: SWEEP_INTERVAL_DEFAULT.as_secs(),
            tracking_staleness_ms: u64::try_from(STALENESS_DEFAULT.as_millis()).unwrap_or(u64::MAX),
            tracking_table_max_keys: 1_000_000,
            notify_keyspace_events: KeyEvents::default(),
            tombstone_grace_seconds: None,
            phi_threshold: 8.0,
            gossip_interval_ms: 1_000,
            client_mode: ClientMode::Standalone,
            http_port: None,
            tls_http_port: 0,
            log_level: LogLevel::Info,
            log_format: LogFormat::Text,
            max_clock_drift_ms: 500,
            request_timeout_ms: 5_000,
            stall_timeout_ms: 800,
            script_timeout_ms: 60_000,
            vnodes: 150,
            forming_settle_ms: 500,
            slowlog_log_slower_than_micros: 10_000,
            slowlog_max_len: 128,
            acllog_max_len: 128,
            latency_monitor_threshold_ms: 0,
            clients_possible: usize::MAX,
            file: None,
            changed: BTreeSet::new(),
        };
        config.set_memory(MEMORY_UNASKED);
        config
    }
}

impl Config {
    /// `tombstone-grace`, as it was given or follows. A cache deletes as fast as it is written, and cannot remember that for days.
    pub fn tombstone_grace_seconds(&self) -> u64 {
        const OF_A_CACHE: u64 = 3_600;
        let is_cache = self.max_data > 0 && matches!(self.maxmemory_policy, Policy::AllKeys(_));
        self.tombstone_grace_seconds.unwrap_or(if is_cache { OF_A_CACHE } else { GRACE_DEFAULT.as_secs() })
    }

    /// The port that others follow: that of clients, or the one for TLS if there is no other.
    pub fn client_port(&self) -> u16 {
        if self.port == 0 { self.tls_port } else { self.port }
    }

    /// Whether nodes have a CA of their own.
    pub fn has_cluster_ca(&self) -> bool {
        !self.tls_cluster_ca_cert_file.as_os_str().is_empty()
    }

    /// Whether a peer must prove to be a node: by the secret, or by a certificate that no client has.
    pub fn are_peers_proven(&self) -> bool {
        !self.cluster_secret.is_empty() || self.tls_cluster && self.has_cluster_ca()
    }

    /// The secret that both sides of a peer link must know. Without another proof it is `requirepass`, because a peer
    /// can read and write everything.
    pub fn peer_secret(&self) -> &Secret {
        if self.are_peers_proven() { &self.cluster_secret } else { &self.requirepass }
    }

    /// Whether anything speaks TLS.
    pub fn uses_tls(&self) -> bool {
        self.tls_port != 0 || self.tls_http_port != 0 || self.tls_cluster
    }

    /// The port of the HTTP front; `None` if it is off, or no port is left for it.
    pub fn http_port(&self) -> Option<u16> {
        let port = self.http_port.or_else(|| self.client_port().checked_add(HTTP_PORT_OFFSET));
        let others = [self.tls_port, self.peer_port, self.tls_http_port];
        port.filter(|port| *port != 0 && (self.http_port.is_some() || !others.contains(port)))
    }

    /// The levels of a new connection.
    pub fn levels(&self) -> Levels {
        Levels { read: self.read_consistency, write: self.write_consistency, quorums: self.quorum_mode }
    }
}
