//! Server configuration. The struct [`Config`] holds the values of all settings. They come from four sources:
//! flags, environment variables, the config file and the defaults.
//!
//! A setting has the same name everywhere: the flag `--max-clock-skew`, the environment variable
//! `GYRE_MAX_CLOCK_SKEW`, the TOML key `max-clock-skew` and the `CONFIG` parameter `max-clock-skew`. Flags
//! override variables, variables override the file, and the file overrides the defaults.
//!
//! [`table`] declares the settings, [`load`] merges the sources, [`view`] implements CONFIG GET and SET,
//! [`rewrite`] implements CONFIG REWRITE, and [`rules`] validates combinations of settings.

pub mod addresses;
pub mod error;
pub mod load;
pub mod memory;
pub mod redis_conf;
#[cfg(test)]
mod reference;
pub mod rewrite;
pub mod rules;
mod setting;
pub mod table;
pub mod value;
pub mod view;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use gyre_cluster::evict::EvictionPolicy;
use gyre_cluster::hints::REPLAY_RATE_DEFAULT;
use gyre_cluster::level::{Consistency, QuorumMode};
use gyre_cluster::message::Levels;
use gyre_cluster::node::NodeId;
use gyre_cluster::repair::{REPAIR_INTERVAL_DEFAULT, REPAIR_RATE_DEFAULT};
use gyre_cluster::ring::VNODES_DEFAULT;
use gyre_cluster::sweep::SWEEP_INTERVAL_DEFAULT;
use gyre_cluster::time::millis;
use gyre_cluster::tombstone_gc::GRACE_DEFAULT;
use gyre_cluster::topology::Endpoint;
use gyre_cluster::tracking::STALENESS_DEFAULT;
use gyre_cluster::transition::{REPLACE_AFTER_DEFAULT, STREAMING_RATE_DEFAULT};
use gyre_storage::{Compression, FsyncPolicy};

pub use addresses::Addresses;
pub use error::ConfigError;
pub use gyre_commands::spec::NotificationFlags;
pub use rules::{peer_bind, protected_mode_denies};
pub use value::{ClientMode, LogFormat, LogLevel, OutputLimit, OutputLimits, SecretString, TlsClientAuth};

/// Offset of the default `peer-port` from the client port.
pub const PEER_PORT_OFFSET: u16 = 10_000;
/// Offset of the default `http-port` from the client port.
pub const HTTP_PORT_OFFSET: u16 = 1_000;

/// The settings of one node. Sizes are in bytes; durations have their unit in the name.
#[derive(Clone, Debug)]
pub struct Config {
    /// The data directory. Created if missing.
    pub dir: PathBuf,
    /// The addresses on which the node listens for clients.
    pub bind: Addresses,
    /// The plaintext client port; 0 = disabled, so clients must use TLS.
    pub port: u16,
    /// The TLS client port; 0 = disabled.
    pub tls_port: u16,
    /// The path of the Unix socket for clients; empty when unset.
    pub unixsocket: PathBuf,
    /// The mode of that socket; 0 leaves it to the umask.
    pub unixsocketperm: u32,
    /// The file that defines ACL users; empty when unset.
    pub aclfile: PathBuf,
    /// Where `SAVE` and `BGSAVE` write backups; empty for a subdirectory of `dir`.
    pub backup_location: String,
    /// The names that Sentinel clients ask for, separated by spaces.
    pub sentinel_master_names: String,
    /// The parameters of Redis's encodings that `CONFIG SET` has changed.
    pub encoding_parameters: std::collections::BTreeMap<String, i64>,
    /// The addresses on which the node listens for peers, if set explicitly. The function [`peer_bind`]
    /// returns the addresses that are actually used.
    pub peer_bind: Option<Addresses>,
    /// The peer port. Defaults to [`Config::client_port`] + 10,000.
    pub peer_port: u16,
    /// The addresses (host and peer port) of the seed nodes, which this node contacts to find its cluster.
    /// May include this node's own address.
    pub seeds: Vec<Endpoint>,
    /// The number of replicas of each key. It is used only when this node bootstraps a new cluster. Afterward
    /// the replication factor in the cluster's topology applies.
    pub replication_factor: usize,
    /// A fixed node ID. If unset, one is generated at the first start and persisted in `dir`.
    pub node_id: Option<NodeId>,
    /// The failure domain of this node; empty when unset.
    pub rack: String,
    /// The name of this node's datacenter.
    pub datacenter: String,
    /// The memory for writes that are waiting to be shipped, for each other datacenter.
    pub wan_queue_bytes: usize,
    /// Whether shipped writes are compressed.
    pub wan_compression: bool,
    /// An artificial one-way delay on the links to other datacenters.
    pub wan_delay_ms: u64,
    /// The host advertised to clients, for a node that clients cannot reach at its `bind` address, for
    /// example because it is behind NAT or in a container.
    pub announce_host: Option<String>,
    /// The client port advertised to clients.
    pub announce_port: Option<u16>,
    /// The TLS port advertised to clients.
    pub announce_tls_port: Option<u16>,
    /// The host advertised to peers. Defaults to an address on which the node listens for peers.
    pub announce_peer_host: Option<String>,
    /// The peer port advertised to peers.
    pub announce_peer_port: Option<u16>,
    /// Nodes with different cluster names never join the same cluster.
    pub cluster_name: String,
    /// The shared secret with which peers authenticate each other; empty when unset.
    pub cluster_secret: SecretString,
    /// A second secret that is accepted from peers during secret rotation; empty when unset.
    pub cluster_secret_secondary: SecretString,
    /// The clients' password; empty when unset.
    pub requirepass: SecretString,
    /// Whether only loopback clients are accepted while requirepass is not set.
    pub protected_mode: bool,
    /// This node's PEM certificate chain, leaf first. Empty when unset, like `tls_key_file` and
    /// `tls_ca_cert_file`.
    pub tls_cert_file: PathBuf,
    /// The private key of the leaf certificate.
    pub tls_key_file: PathBuf,
    /// The trusted CA certificates.
    pub tls_ca_cert_file: PathBuf,
    /// Whether TLS clients must present a certificate.
    pub tls_auth_clients: TlsClientAuth,
    /// Whether peer connections use mutual TLS.
    pub tls_cluster: bool,
    /// The CA certificates trusted for peer connections, if different from those for clients; empty when
    /// unset.
    pub tls_cluster_ca_cert_file: PathBuf,
    /// Maximum number of client connections.
    pub maxclients: usize,
    /// Number of worker threads; 0 = automatic, which [`Config::load`] replaces with the actual number.
    pub workers: usize,
    /// Number of logical databases for SELECT, 1 to 254.
    pub databases: usize,
    /// When acknowledged writes are synced to disk.
    pub appendfsync: FsyncPolicy,
    pub compression: Compression,
    /// Total memory for caches and memtables. `memtable_size`, `block_cache_size` and `row_cache_size` are
    /// derived from it unless set explicitly.
    pub memory: usize,
    /// The amount of data that RocksDB buffers in memtables before a flush.
    pub memtable_size: usize,
    /// Size of RocksDB's block cache.
    pub block_cache_size: usize,
    /// Size of the row cache, which holds the latest rows of keys.
    pub row_cache_size: usize,
    /// Free disk space below which all writes except deletes are rejected; 0 = a tenth of the disk, but at
    /// most 2 GiB.
    pub disk_reserve: usize,
    /// Limit on the total size of keys and values; 0 = no limit.
    pub max_data: usize,
    /// The eviction policy that applies when the data reaches `max_data`.
    pub maxmemory_policy: EvictionPolicy,
    /// Maximum length of a request argument, and of a string that a command produces.
    pub proto_max_bulk_len: usize,
    /// Limit on the request bytes buffered for a client that is not reading its replies.
    pub client_query_buffer_limit: usize,
    /// Limits on a client's unread replies.
    pub client_output_buffer_limit: OutputLimits,
    /// A client connection is closed after it has been idle for this long; 0 = never.
    pub timeout_seconds: u64,
    /// Seconds between TCP keepalive probes; 0 = disabled.
    pub tcp_keepalive_seconds: u64,
    /// The read consistency level of a new connection.
    pub read_consistency: Consistency,
    /// The write consistency level of a new connection.
    pub write_consistency: Consistency,
    /// Whether a new connection uses sloppy quorums, in which other nodes may replace replicas that are down.
    pub quorum_mode: QuorumMode,
    /// How long a node may be down before hints are no longer stored for it.
    pub hint_window_seconds: u64,
    /// Limit on the total size of the hints stored on this node.
    pub max_hint_bytes: usize,
    /// Rate limit of hinted handoff from this node, in keys per second.
    pub hint_replay_rate: u32,
    /// Seconds between passes of the expiry sweeper.
    pub ttl_sweep_interval_seconds: u64,
    /// Maximum time for which a value in a client's cache may be out of date before it is invalidated.
    pub tracking_staleness_ms: u64,
    /// Maximum number of client-side cache entries that this node tracks.
    pub tracking_table_max_keys: usize,
    /// The keyspace notifications to publish.
    pub notify_keyspace_events: NotificationFlags,
    /// Minimum time for which a tombstone is kept. Even after that time, tombstone GC removes it only once
    /// all replicas have confirmed that they have it. `None` unless set explicitly; see
    /// [`Config::tombstone_grace_seconds()`].
    pub tombstone_grace_seconds: Option<u64>,
    /// Seconds between anti-entropy sessions with each peer; 0 = sessions run only on request, or when a slot
    /// has been marked for repair.
    pub repair_interval_seconds: u64,
    /// Rate limit of anti-entropy, in records per second sent and received by this node.
    pub repair_rate: u32,
    /// Rate limit of data transfer during rebalancing, in records per second sent and received by this node.
    pub streaming_rate: u32,
    /// Seconds of downtime after which a node is removed from the cluster, and its data is re-replicated; 0 =
    /// never.
    pub replace_after_seconds: u64,
    /// The suspicion level (phi) above which the phi accrual failure detector marks a peer as down. Phi grows
    /// in proportion to the time since the peer's last heartbeat.
    pub phi_threshold: f64,
    /// Milliseconds between gossip rounds.
    pub gossip_interval_ms: u64,
    /// The server mode that HELLO and INFO report.
    pub client_mode: ClientMode,
    /// The HTTP port, if set explicitly; 0 = disabled. See [`Config::http_port`].
    pub http_port: Option<u16>,
    /// The HTTPS port; 0 = disabled.
    pub tls_http_port: u16,
    pub log_level: LogLevel,
    pub log_format: LogFormat,
    /// Maximum tolerated offset between the clocks of nodes. If this node's clock differs from the median of
    /// all clocks by more than this, the node uses the median. A peer's message is rejected if its timestamp
    /// is more than this far in the future.
    pub max_clock_skew_ms: u64,
    /// How long the coordinator waits for replicas before it replies `-TIMEOUT`.
    pub request_timeout_ms: u64,
    /// How long a request waits for a peer whose connection makes no progress.
    pub stall_timeout_ms: u64,
    /// How long a script may run before it is stopped; 0 for no limit.
    pub script_timeout_ms: u64,
    /// Number of virtual nodes (ring tokens) of this node.
    pub vnodes: usize,
    /// Before new nodes form a cluster, the set of nodes that they have discovered must stay unchanged for
    /// this long.
    pub bootstrap_settle_ms: u64,
    /// Commands that take at least this long are recorded in SLOWLOG; 0 = all commands, negative = none.
    pub slowlog_log_slower_than_micros: i64,
    /// Maximum number of SLOWLOG entries.
    pub slowlog_max_len: usize,
    /// Maximum number of `ACL LOG` entries.
    pub acllog_max_len: usize,
    /// Events that take at least this long are recorded for the LATENCY commands; 0 = disabled.
    pub latency_monitor_threshold_ms: u64,
    /// Number of client connections that the open file limit allows, determined at startup.
    pub maxclients_limit: usize,
    /// The file given by `--config`, which CONFIG REWRITE writes.
    pub file: Option<PathBuf>,
    /// Set if that file is a `redis.conf`.
    pub redis_conf: Option<redis_conf::RedisConf>,
    /// Settings changed by CONFIG SET since startup.
    pub changed_settings: BTreeSet<&'static str>,
}

/// The value of `memory` in `Config::default()`. [`Config::load`] replaces it with a value based on the
/// available memory.
const PLACEHOLDER_MEMORY: usize = 1 << 30;

impl Default for Config {
    fn default() -> Self {
        let mut config = Config {
            dir: PathBuf::from("gyre-data"),
            bind: Addresses::default(),
            port: 6379,
            tls_port: 0,
            unixsocket: PathBuf::new(),
            unixsocketperm: 0,
            aclfile: PathBuf::new(),
            backup_location: String::new(),
            sentinel_master_names: "mymaster".into(),
            encoding_parameters: Default::default(),
            peer_bind: None,
            peer_port: 6379 + PEER_PORT_OFFSET,
            seeds: Vec::new(),
            replication_factor: 3,
            node_id: None,
            rack: String::new(),
            datacenter: "dc1".into(),
            wan_queue_bytes: gyre_cluster::shipping::QUEUE_BYTES_DEFAULT,
            wan_compression: false,
            wan_delay_ms: 0,
            announce_host: None,
            announce_port: None,
            announce_tls_port: None,
            announce_peer_host: None,
            announce_peer_port: None,
            cluster_name: "gyre".into(),
            cluster_secret: SecretString::default(),
            cluster_secret_secondary: SecretString::default(),
            requirepass: SecretString::default(),
            protected_mode: true,
            tls_cert_file: PathBuf::new(),
            tls_key_file: PathBuf::new(),
            tls_ca_cert_file: PathBuf::new(),
            tls_auth_clients: TlsClientAuth::Yes,
            tls_cluster: false,
            tls_cluster_ca_cert_file: PathBuf::new(),
            maxclients: 10_000,
            workers: 0,
            databases: 16,
            appendfsync: FsyncPolicy::EverySecond,
            compression: Compression::default(),
            memory: 0,
            memtable_size: 0,
            block_cache_size: 0,
            row_cache_size: 0,
            disk_reserve: 0,
            max_data: 0,
            maxmemory_policy: EvictionPolicy::NoEviction,
            proto_max_bulk_len: 512 << 20,
            client_query_buffer_limit: 1 << 30,
            client_output_buffer_limit: OutputLimits::default(),
            timeout_seconds: 0,
            tcp_keepalive_seconds: 300,
            read_consistency: Consistency::LocalQuorum,
            write_consistency: Consistency::LocalQuorum,
            quorum_mode: QuorumMode::Sloppy,
            hint_window_seconds: 3 * 3600,
            max_hint_bytes: 256 << 20,
            hint_replay_rate: REPLAY_RATE_DEFAULT,
            repair_interval_seconds: REPAIR_INTERVAL_DEFAULT.as_secs(),
            repair_rate: REPAIR_RATE_DEFAULT,
            streaming_rate: STREAMING_RATE_DEFAULT,
            replace_after_seconds: REPLACE_AFTER_DEFAULT.as_secs(),
            ttl_sweep_interval_seconds: SWEEP_INTERVAL_DEFAULT.as_secs(),
            tracking_staleness_ms: millis(STALENESS_DEFAULT),
            tracking_table_max_keys: 1_000_000,
            notify_keyspace_events: NotificationFlags::default(),
            tombstone_grace_seconds: None,
            phi_threshold: 8.0,
            gossip_interval_ms: 1_000,
            client_mode: ClientMode::Standalone,
            http_port: None,
            tls_http_port: 0,
            log_level: LogLevel::Info,
            log_format: LogFormat::Text,
            max_clock_skew_ms: 500,
            request_timeout_ms: 5_000,
            stall_timeout_ms: 800,
            script_timeout_ms: 60_000,
            vnodes: VNODES_DEFAULT as usize,
            bootstrap_settle_ms: 500,
            slowlog_log_slower_than_micros: 10_000,
            slowlog_max_len: 128,
            acllog_max_len: 128,
            latency_monitor_threshold_ms: 0,
            maxclients_limit: usize::MAX,
            file: None,
            redis_conf: None,
            changed_settings: BTreeSet::new(),
        };
        config.set_memory(PLACEHOLDER_MEMORY);
        config
    }
}

impl Config {
    /// The effective `tombstone-grace`. The default is shorter if Gyre is used as a cache, with `max-data`
    /// and an `allkeys-*` eviction policy. A full cache evicts keys as fast as they are written, and each
    /// eviction leaves a tombstone, so keeping tombstones for several days would take too much space.
    pub fn tombstone_grace_seconds(&self) -> u64 {
        const CACHE_GRACE_SECONDS: u64 = 3_600;
        let is_cache = self.max_data > 0 && matches!(self.maxmemory_policy, EvictionPolicy::AllKeys(_));
        self.tombstone_grace_seconds.unwrap_or(if is_cache {
            CACHE_GRACE_SECONDS
        } else {
            GRACE_DEFAULT.as_secs()
        })
    }

    /// The port from which the default peer and HTTP ports derive: `port`, or `tls-port` if `port` is 0.
    pub fn client_port(&self) -> u16 {
        if self.port == 0 { self.tls_port } else { self.port }
    }

    /// The time limit of a script or transaction; [`Duration::MAX`] if there is none.
    pub fn script_timeout(&self) -> Duration {
        if self.script_timeout_ms == 0 {
            Duration::MAX
        } else {
            Duration::from_millis(self.script_timeout_ms)
        }
    }

    /// Whether node certificates are verified with a separate CA (`tls-cluster-ca-cert-file`).
    pub fn has_cluster_ca(&self) -> bool {
        !self.tls_cluster_ca_cert_file.as_os_str().is_empty()
    }

    /// Whether peers must present a credential that clients do not have: the cluster secret, or a certificate
    /// from the separate CA for nodes.
    pub fn has_peer_authentication(&self) -> bool {
        !self.cluster_secret.is_empty() || self.tls_cluster && self.has_cluster_ca()
    }

    /// The secret that both ends of a peer connection must know. Falls back to `requirepass` if peers have no
    /// other authentication, because a peer can read and write all data, and the peer port would otherwise be
    /// a way around the password.
    pub fn peer_secret(&self) -> &SecretString {
        if self.has_peer_authentication() { &self.cluster_secret } else { &self.requirepass }
    }

    /// Whether TLS is enabled on any port.
    pub fn uses_tls(&self) -> bool {
        self.tls_port != 0 || self.tls_http_port != 0 || self.tls_cluster
    }

    /// The effective HTTP port, or `None` if HTTP is disabled. If `http-port` is not set, HTTP is also
    /// disabled when the default port would exceed 65535 or is one of this node's other ports.
    pub fn http_port(&self) -> Option<u16> {
        let port = self.http_port.or_else(|| self.client_port().checked_add(HTTP_PORT_OFFSET));
        let other_ports = [self.tls_port, self.peer_port, self.tls_http_port];
        port.filter(|port| *port != 0 && (self.http_port.is_some() || !other_ports.contains(port)))
    }

    /// The consistency levels of a new connection.
    pub fn levels(&self) -> Levels {
        Levels { read: self.read_consistency, write: self.write_consistency, quorum_mode: self.quorum_mode }
    }
}
