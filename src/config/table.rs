//! The settings table, which defines all flags, environment variables, TOML keys and CONFIG parameters.

use std::path::Path;

use gyre_cluster::evict::EvictionPolicy;
use gyre_cluster::gossip::{INTERVAL_MS_MAX, INTERVAL_MS_MIN};
use gyre_cluster::level::{Consistency, QuorumMode};
use gyre_cluster::rmw::STRING_BYTES_MAX;
use gyre_cluster::topology::Endpoint;
use gyre_storage::{Compression, FsyncPolicy};

use super::memory::MEMORY_BYTES_MIN;
pub use super::setting::Setting;
use super::setting::SettingScope;
use super::value::{SecretString, endpoint, size, yes_no};
use super::{Addresses, Config, NotificationFlags, PEER_PORT_OFFSET};

/// Looks up a setting by name, ignoring case.
pub fn find(name: &str) -> Option<&'static Setting> {
    SETTINGS.iter().find(|setting| setting.name.eq_ignore_ascii_case(name))
}

/// Builds a [`Setting`] from its `name`, `value_name`, `expected`, `scope`, `help`, `read` and `write`.
macro_rules! setting {
    ($name:literal $value:literal $expected:literal $scope:ident, $help:literal, $read:expr, $write:expr) => {
        Setting {
            name: $name,
            value_name: $value,
            help: $help,
            expected: $expected,
            scope: SettingScope::$scope,
            read: $read,
            write: $write,
        }
    };
}

/// Like `setting!`, for a setting that maps directly to one field of [`Config`]. Instead of `read` and
/// `write`, it takes the field, a formatter and a parser.
macro_rules! plain {
    ($name:literal $value:literal $expected:literal $scope:ident, $help:literal, $field:ident,
     $show:expr, $parse:expr) => {
        setting!($name $value $expected $scope, $help,
            |config| $show(&config.$field),
            |config, text| { config.$field = $parse(text)?; Some(()) })
    };
}

/// All settings, in the order of the help text.
pub static SETTINGS: &[Setting] = &[
    plain!("dir" "DIR" "a directory" Startup, "Data directory; created if missing",
        dir, show_path, |text: &str| parse(text).filter(|_| !text.is_empty())),
    plain!("bind" "ADDR …" "one or more IP addresses, *, ::* or localhost; prefix an address with - if it is optional"
        Startup, "Addresses to listen on for clients; without requirepass, only loopback clients are served (see protected-mode)",
        bind, show, Addresses::parse),
    setting!("port" "PORT" "a port, 0 to 65535" Startup, "Plaintext client port; 0 disables it, so that clients must use tls-port",
    |config| config.port.to_string(),
    |config, text| { let port = text.parse().ok()?; set_client_port(config, |config| config.port = port); Some(()) }),
    setting!("tls-port" "PORT" "a port, 0 to 65535" Startup, "TLS client port; 0 disables it",
    |config| config.tls_port.to_string(),
    |config, text| { let port = text.parse().ok()?; set_client_port(config, |config| config.tls_port = port); Some(()) }),
    plain!("unixsocket" "PATH" "a path" Startup,
        "Unix socket for clients, in addition to the ports",
        unixsocket, show_path, parse),
    plain!("unixsocketperm" "MODE" "an octal mode such as 770" Startup,
        "Permissions of the Unix socket; 0 leaves them to the umask",
        unixsocketperm, |mode| format!("{mode:o}"), |text| u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o777)),
    plain!("peer-port" "PORT" "a port, 1 to 65535" Startup, "Port for connections from other nodes",
        peer_port, show, port),
    plain!("peer-bind" "ADDR …" "a list of addresses in the format of bind" Startup,
        "Addresses to listen on for other nodes; defaults to the addresses in bind if cluster-secret is set, \
         and to loopback otherwise",
        peer_bind, show_optional, |text| parse_optional(text, Addresses::parse)),
    plain!("seeds" "HOST:PORT,…" "a list of host:port, separated by commas" Startup,
        "Addresses (host and peer port) of the seed nodes, which this node contacts to find its cluster; the default port is 16379",
        seeds, show_seeds, seeds),
    plain!("replication-factor" "N" "a number from 1 to 7" Startup,
        "Number of replicas of each key when a new cluster is bootstrapped; change it later with gyre topology set",
        replication_factor, show, |text| integer_in_range(text, 1, gyre_cluster::level::REPLICAS_MAX)),
    plain!("node-id" "HEX" "16 hex digits, not all zero, or the 40-digit form that gyre status shows" Startup,
        "Node ID; if unset, a random one is generated at the first start",
        node_id, show_optional, |text| parse_optional(text, parse)),
    plain!("rack" "NAME" "a name without spaces, 64 bytes at most" Startup,
        "This node's failure domain; the replicas of a key are placed in different racks", rack, show, rack_or_cluster_name),
    plain!("datacenter" "NAME" "a name without spaces, 64 bytes at most" Startup,
        "This node's datacenter; each datacenter has its own replicas of every key",
        datacenter, show, |text| rack_or_cluster_name(text).filter(|name| !name.is_empty())),
    plain!("wan-queue-size" "SIZE" "a size such as 256mb" Startup,
        "Memory for the writes that each other datacenter has yet to receive; anti-entropy delivers the excess",
        wan_queue_bytes, show, size),
    plain!("wan-compression" "yes|no" "'yes' or 'no'" Startup,
        "Compress the writes that are shipped to other datacenters with LZ4", wan_compression, show_yes_no, yes_no),
    plain!("wan-delay-ms" "MS" "an integer from 0 to 250" Startup,
        "For testing applications: delay the traffic between datacenters by this much in each direction",
        wan_delay_ms, show, |text| integer_in_range(text, 0, 250)),
    plain!("announce-host" "HOST" "a host name or an IP address" Startup,
        "Host that clients are told to connect to; defaults to an address from bind",
        announce_host, show_optional, |text| parse_optional(text, host)),
    plain!("announce-port" "PORT" "a port, 1 to 65535" Startup,
        "Port that clients are told to connect to, if it differs from the client port (as behind NAT)",
        announce_port, show_optional, |text| parse_optional(text, port)),
    plain!("announce-tls-port" "PORT" "a port, 1 to 65535" Startup,
        "TLS port that clients are told to connect to, if it differs from tls-port",
        announce_tls_port, show_optional, |text| parse_optional(text, port)),
    plain!("announce-peer-host" "HOST" "a host name or an IP address" Startup,
        "Host that other nodes are told to connect to; defaults to an address from peer-bind or bind",
        announce_peer_host, show_optional, |text| parse_optional(text, host)),
    plain!("announce-peer-port" "PORT" "a port, 1 to 65535" Startup,
        "Port that other nodes are told to connect to, if it differs from peer-port",
        announce_peer_port, show_optional, |text| parse_optional(text, port)),
    plain!("cluster-name" "NAME" "a name without spaces, 1 to 64 bytes" Startup,
        "Cluster name; nodes with different names never join the same cluster", cluster_name, show,
        |text| rack_or_cluster_name(text).filter(|name| !name.is_empty())),
    plain!("cluster-secret" "SECRET" "a string" Startup,
        "Shared secret with which nodes authenticate each other; required for nodes on different machines",
        cluster_secret, show_secret, secret),
    plain!("cluster-secret-secondary" "SECRET" "a string" Startup,
        "Additional secret that is accepted from other nodes while cluster-secret is being rotated", cluster_secret_secondary,
        show_secret, secret),
    plain!("requirepass" "PASSWORD" "a string" Node, "Password for clients", requirepass, show_secret, secret),
    plain!("aclfile" "FILE" "a file" Startup,
        "ACL users in Redis's format, which are applied to the cluster at startup if the file has changed, and by ACL LOAD",
        aclfile, show_path, parse),
    plain!("backup-location" "LOCATION" "a directory or a URL" Startup,
        "Directory or s3:// URL to which SAVE and BGSAVE back up the cluster; by default, they keep one backup in dir/backups",
        backup_location, show, parse),
    plain!("sentinel-master-names" "NAMES" "names" Startup,
        "Master names that Sentinel clients ask for, separated by spaces", sentinel_master_names, show, parse),
    plain!("protected-mode" "yes|no" "'yes' or 'no'" Node, "Accept only loopback clients while requirepass is not set",
        protected_mode, show_yes_no, yes_no),
    plain!("tls-cert-file" "FILE" "a file" Node, "This node's certificate, followed by any intermediate certificates (PEM)",
        tls_cert_file, show_path, parse),
    plain!("tls-key-file" "FILE" "a file" Node,
        "Private key of the certificate in tls-cert-file (PEM, unencrypted)", tls_key_file, show_path, parse),
    plain!("tls-ca-cert-file" "FILE" "a file" Node, "One or more trusted CA certificates (PEM)",
        tls_ca_cert_file, show_path, parse),
    plain!("tls-auth-clients" "yes|no|optional" "one of the following: 'yes', 'no', 'optional'" Node,
        "Whether TLS clients must present a certificate", tls_auth_clients,
        show, parse),
    plain!("tls-cluster" "yes|no" "'yes' or 'no'" Startup,
        "Use mutual TLS between nodes; must be the same on all nodes", tls_cluster, show_yes_no, yes_no),
    plain!("tls-cluster-ca-cert-file" "FILE" "a file" Startup,
        "Certificate of a separate CA that signs only node certificates (PEM). If it is set, nodes verify \
         each other with this CA instead of tls-ca-cert-file, and need no cluster-secret",
        tls_cluster_ca_cert_file, show_path, parse),
    plain!("maxclients" "N" "between 1 and 1000000 inclusive" Node, "Maximum number of client connections", maxclients, show,
        |text| integer_in_range(text, 1, 1_000_000)),
    plain!("workers" "N" "a number from 0 (automatic) to 1024" Startup,
        "Number of worker threads; 0 chooses the number automatically", workers, show, |text| integer_in_range(text, 0, 1024)),
    plain!("databases" "N" "a number from 1 to 254" Startup, "Number of logical databases for SELECT", databases, show,
        |text| integer_in_range(text, 1, 254)),
    plain!("appendfsync" "POLICY" "always, everysec or no" Startup,
        "When writes are synced to disk: always (before the reply), everysec (within a second) or no (left to the OS)",
        appendfsync, show_fsync, fsync),
    plain!("compression" "ALGORITHM" "lz4 or zstd" Startup,
        "Compression of the data on disk: lz4 (faster reads) or zstd (less space). Existing files are converted as they are compacted",
        compression, show_compression, compression),
    // `memory` must precede the sizes derived from it, so that explicit sizes override the derived ones.
    setting!("memory" "SIZE" "a size of at least 32mb, such as 4gb" Startup,
        "Total memory for caches and RocksDB memtables (write buffers); determines the defaults of \
         memtable-size, block-cache-size and row-cache-size",
        |config| config.memory.to_string(),
        |config, text| { config.set_memory(size_at_least(text, MEMORY_BYTES_MIN)?); Some(()) }),
    plain!("memtable-size" "SIZE" "a size of at least 1mb, such as 64mb" Startup, "Amount of data that RocksDB buffers in memtables before a flush",
        memtable_size, show, |text| size_at_least(text, 1 << 20)),
    plain!("block-cache-size" "SIZE" "a size of at least 1mb, such as 128mb" Startup, "Size of RocksDB's block cache",
        block_cache_size, show, |text| size_at_least(text, 1 << 20)),
    plain!("row-cache-size" "SIZE" "a size such as 256mb; 0 turns the cache off" Startup,
        "Size of the row cache, which keeps frequently used keys in memory. A Bloom filter of all stored \
         keys takes an additional 1/32 of this size",
        row_cache_size, show, size),
    plain!("disk-reserve" "SIZE" "a size such as 2gb; 0 means 10% of the disk, at most 2gb" Node,
        "Free disk space below which the node rejects all writes except deletes. The node warns when less \
         than twice this amount is free. 0 means 10% of the disk, but at most 2 GiB",
        disk_reserve, show, size),
    plain!("max-data" "SIZE" "a size such as 100gb; 0 means no limit" Node,
        "Maximum size of the keys and values on this node, before compression; 0 means no limit", max_data, show, size),
    plain!("maxmemory-policy" "POLICY"
        "noeviction, allkeys-lru, allkeys-lfu, allkeys-random, volatile-lru, volatile-lfu, volatile-random or volatile-ttl"
        Cluster,
        "Which keys are evicted when the data size reaches max-data; the policies are named as in Redis",
        maxmemory_policy, |policy: &EvictionPolicy| policy.name().into(), EvictionPolicy::parse),
    plain!("proto-max-bulk-len" "SIZE" "a size from 1mb to 2gb" Node,
        "Maximum length of a request argument, and of a string that a command produces", proto_max_bulk_len, show,
        |text| size_at_least(text, 1 << 20).filter(|bytes| *bytes as u64 <= STRING_BYTES_MAX)),
    plain!("client-query-buffer-limit" "SIZE" "a size of at least 1mb" Node,
        "Maximum size of the requests buffered for a client that is not reading its replies", client_query_buffer_limit, show,
        |text| size_at_least(text, 1 << 20)),
    setting!("client-output-buffer-limit" "LIMITS" "'<class> <hard size> <soft size> <soft seconds>', where the class is normal or pubsub"
        Node,
        "Limits on the size of a client's unread replies; a client that exceeds them is disconnected",
        |config| config.client_output_buffer_limit.to_string(),
    |config, text| {
        config.client_output_buffer_limit = config.client_output_buffer_limit.parse(text)?;
        Some(())
    }),
    plain!("timeout" "SECONDS" "between 0 and 2147483647 inclusive" Node,
        "Close client connections that are idle for this long; 0 disables the timeout",
        timeout_seconds, show, seconds),
    plain!("tcp-keepalive" "SECONDS" "between 0 and 2147483647 inclusive" Node,
        "TCP keepalive interval of client connections; 0 disables keepalive",
        tcp_keepalive_seconds, show, seconds),
    plain!("read-consistency" "LEVEL" "local_one, local_quorum, local_all, each_quorum, one, quorum or all" Cluster, "Default consistency level of reads; a connection can override it",
        read_consistency, show_level, parse),
    plain!("write-consistency" "LEVEL" "local_one, local_quorum, local_all, each_quorum, one, quorum or all" Cluster,
        "Default consistency level of writes; a connection can override it", write_consistency, show_level, parse),
    plain!("quorum-mode" "MODE" "sloppy or strict" Cluster,
        "Default quorum mode, which a connection can override: sloppy (other nodes replace replicas \
         that are down) or strict (only the key's own replicas count)",
        quorum_mode, |mode: &QuorumMode| mode.name().to_ascii_lowercase(), parse),
    plain!("tracking-staleness-ms" "MS" "a number of milliseconds from 100 to 60000" Node,
        "Maximum time for which a value in a client's cache (CLIENT TRACKING) may be out of date before the \
         client receives an invalidation",
        tracking_staleness_ms, show, |text| integer_in_range(text, 100, 60_000)),
    plain!("tracking-table-max-keys" "N" "a number from 1 to 1000000000" Node,
        "Maximum number of client-side cache entries that this node tracks", tracking_table_max_keys, show,
        |text| integer_in_range(text, 1, 1_000_000_000)),
    plain!("notify-keyspace-events" "CLASSES" "a combination of the letters Ag$lshzxetdnmKESTIV" Cluster,
        "Keyspace notifications to publish, given as Redis's flag letters", notify_keyspace_events, show, NotificationFlags::parse),
    plain!("hint-window" "SECONDS" "a number of seconds" Node,
        "How long a node may be down before other nodes stop storing hints (markers for writes that it \
         missed) for it; capped at half of tombstone-grace",
        hint_window_seconds, show, seconds),
    plain!("max-hint-bytes" "SIZE" "a size such as 256mb; 0 disables hints" Node,
        "Maximum total size of the hints on this node; further hints are dropped, and anti-entropy delivers \
         the missed writes instead",
        max_hint_bytes, show, size),
    plain!("hint-replay-rate" "N" "a number of keys per second from 1 to 1000000" Node,
        "Rate limit of hinted handoff, in keys per second. No node sends faster than this, and no node \
         receives faster than this from all other nodes combined. While its clients are slow, a node \
         reduces its rate, down to 2000",
        hint_replay_rate, show, |text| integer_in_range(text, 1, 1_000_000)),
    plain!("ttl-sweep-interval" "SECONDS" "a number of seconds from 1 to 86400" Node,
        "Interval between passes of the expiry sweeper, which frees the values of expired keys", ttl_sweep_interval_seconds, show,
        |text| integer_in_range(text, 1, 86_400)),
    setting!("tombstone-grace" "SECONDS" "a number of seconds from 10 to 315360000" Cluster,
        "Minimum time for which a tombstone (the record of a deletion) is kept. A node that is down for \
         longer must rejoin with an empty store. Must be the same on all nodes",
        |config| config.tombstone_grace_seconds().to_string(),
        |config, text| { config.tombstone_grace_seconds = Some(integer_in_range(text, 10, 315_360_000)?); Some(()) }),
    plain!("repair-interval" "SECONDS" "a number of seconds; 0 means never" Node,
        "Interval between anti-entropy sessions with each peer; 0 disables periodic sessions, so that \
         a session runs only on request (gyre repair) or after a hint was dropped",
        repair_interval_seconds, show, seconds),
    plain!("repair-rate" "N" "a number of records per second from 1 to 1000000" Node,
        "Maximum number of records per second that this node sends and receives for anti-entropy",
        repair_rate, show, |text| integer_in_range(text, 1, 1_000_000)),
    plain!("streaming-rate" "N" "a number of records per second from 1 to 1000000" Node,
        "Maximum number of records per second that this node sends and receives during rebalancing. While its \
         clients are slow, a node reduces its rate, down to 20000",
        streaming_rate, show, |text| integer_in_range(text, 1, 1_000_000)),
    plain!("replace-after" "SECONDS" "a number of seconds; 0 means never" Cluster,
        "How long a node may be down before it is removed from the cluster and the remaining nodes \
         re-replicate its data; 0 means never. Must be the same on all nodes",
        replace_after_seconds, show, seconds),
    plain!("phi-threshold" "PHI" "a number from 1 to 64" Node,
        "Suspicion level (phi) above which the failure detector marks a silent peer as down. A higher value \
         tolerates a longer silence: with the default gossip-interval, 8 allows about 19 seconds without a \
         heartbeat, and 16 allows twice as long",
        phi_threshold, show, |text: &str| text.parse().ok().filter(|phi| (1.0..=64.0).contains(phi))),
    plain!("gossip-interval" "MS" "a number of milliseconds from 10 to 60000" Cluster,
        "Interval between gossip rounds; must be the same on all nodes", gossip_interval_ms, show,
        |text| integer_in_range(text, INTERVAL_MS_MIN, INTERVAL_MS_MAX)),
    plain!("client-mode" "MODE" "standalone or cluster" Node,
        "Server mode that HELLO and INFO report (standalone or cluster); CLUSTER commands work in both modes",
        client_mode, show, parse),
    setting!("http-port" "PORT" "a port, 0 to 65535" Startup,
        "HTTP port for /kv, /metrics and /healthz; 0 disables HTTP. A configured port is opened on the \
         addresses in bind, whereas the default port is opened only on loopback",
        |config| config.http_port().unwrap_or(0).to_string(),
    |config, text| { config.http_port = Some(text.parse().ok()?); Some(()) }),
    plain!("tls-http-port" "PORT" "a port, 0 to 65535" Startup,
        "HTTPS port for the same endpoints as http-port, opened on the addresses in bind; 0 disables HTTPS",
        tls_http_port, show, parse),
    plain!("log-level" "LEVEL" "error, warn, info, debug or trace" Node, "Log verbosity", log_level,
        show, parse),
    plain!("log-format" "FORMAT" "text or json" Startup, "Format of log lines", log_format,
        show, parse),
    plain!("max-clock-skew" "MS" "a number of milliseconds from 1 to 3600000" Startup,
        "Maximum tolerated offset between the clocks of nodes. If a node's clock \
         differs from the median of all clocks by more than this, the node uses the median instead. \
         A node also rejects messages whose timestamps are more than this far in the future",
        max_clock_skew_ms, show, |text| integer_in_range(text, 1, 3_600_000)),
    plain!("request-timeout-ms" "MS" "a number of milliseconds from 10 to 600000" Startup,
        "How long a request's coordinator waits for the replicas before it replies with a TIMEOUT error",
        request_timeout_ms, show, |text| integer_in_range(text, 10, 600_000)),
    plain!("stall-timeout-ms" "MS" "a number of milliseconds from 100 to 600000" Startup,
        "How long a request waits for a peer whose connection has stalled (transfers nothing although a \
         response is due). New requests skip the peer sooner, after 3/8 of this time",
        stall_timeout_ms, show, |text| integer_in_range(text, 100, 600_000)),
    plain!("script-timeout-ms" "MS" "a number of milliseconds from 0 to 86400000" Node,
        "How long a script, function or EXEC may run before it is stopped and its writes are discarded; 0 means no limit",
        script_timeout_ms, show, |text| integer_in_range(text, 0, 86_400_000)),
    plain!("vnodes" "N" "a number from 1 to 4096" Startup,
        "Number of virtual nodes (ring tokens), which determines this node's share of the data", vnodes, show,
        |text| integer_in_range(text, 1, 4096)),
    plain!("bootstrap-settle-ms" "MS" "a number of milliseconds from 0 to 600000" Startup,
        "Before new nodes form a cluster, they wait until the set of nodes that they have discovered has not \
         changed for this long",
        bootstrap_settle_ms, show, |text| integer_in_range(text, 0, 600_000)),
    plain!("slowlog-log-slower-than" "MICROS" "between -1 and 9223372036854775807 inclusive" Node,
        "Commands that take at least this long are recorded in SLOWLOG", slowlog_log_slower_than_micros, show,
        |text| integer_in_range(text, -1, i64::MAX)),
    plain!("slowlog-max-len" "N" "between 0 and 1000000 inclusive" Node, "Maximum number of SLOWLOG entries", slowlog_max_len, show,
        |text| integer_in_range(text, 0, 1_000_000)),
    plain!("acllog-max-len" "N" "between 0 and 1000000 inclusive" Node, "Maximum number of ACL LOG entries", acllog_max_len, show,
        |text| integer_in_range(text, 0, 1_000_000)),
    plain!("latency-monitor-threshold" "MS" "between 0 and 9223372036854775807 inclusive" Node,
        "Events that take at least this long are recorded for the LATENCY commands; 0 disables the recording",
        latency_monitor_threshold_ms, show, |text| integer_in_range(text, 0, i64::MAX.unsigned_abs())),
];

/// Calls `change`, which sets `port` or `tls-port`. If the peer port had its default value (the client port
/// plus [`PEER_PORT_OFFSET`]), derives the peer port again from the new client port.
fn set_client_port(config: &mut Config, change: impl FnOnce(&mut Config)) {
    // 0 means that the derived port is out of range; `rules::check` then requires an explicit `peer-port`.
    let derived_port = |config: &Config| config.client_port().checked_add(PEER_PORT_OFFSET).unwrap_or(0);
    let is_derived = config.peer_port == derived_port(config);
    change(config);
    if is_derived {
        config.peer_port = derived_port(config);
    }
}

fn show<T: ToString>(value: &T) -> String {
    value.to_string()
}

fn parse<T: std::str::FromStr>(text: &str) -> Option<T> {
    text.parse().ok()
}

fn show_yes_no(value: &bool) -> String {
    if *value { "yes" } else { "no" }.to_string()
}

fn show_path(path: &Path) -> String {
    path.display().to_string()
}

fn show_seeds(seeds: &[Endpoint]) -> String {
    seeds.iter().map(Endpoint::to_string).collect::<Vec<_>>().join(",")
}

fn show_secret(secret: &SecretString) -> String {
    secret.expose().to_string()
}

fn show_level(level: &Consistency) -> String {
    level.name().to_ascii_lowercase()
}

/// The `appendfsync` name of a policy.
pub fn show_fsync(policy: &FsyncPolicy) -> String {
    match policy {
        FsyncPolicy::Always => "always",
        FsyncPolicy::EverySecond => "everysec",
        FsyncPolicy::No => "no",
    }
    .to_string()
}

/// Formats an optional setting. An unset one becomes the empty string.
fn show_optional<T: ToString>(value: &Option<T>) -> String {
    value.as_ref().map(T::to_string).unwrap_or_default()
}

/// Parses an optional setting. Returns `Some(None)` for an empty string, which unsets the setting, and `None`
/// for an invalid value.
fn parse_optional<T>(text: &str, parse: impl Fn(&str) -> Option<T>) -> Option<Option<T>> {
    if text.is_empty() { Some(None) } else { parse(text).map(Some) }
}

fn integer_in_range<T: std::str::FromStr + PartialOrd>(text: &str, min: T, max: T) -> Option<T> {
    text.parse().ok().filter(|value| (min..=max).contains(value))
}

fn seconds(text: &str) -> Option<u64> {
    integer_in_range(text, 0, u64::from(i32::MAX.unsigned_abs()))
}

fn size_at_least(text: &str, min: usize) -> Option<usize> {
    size(text).filter(|bytes| *bytes >= min)
}

fn port(text: &str) -> Option<u16> {
    integer_in_range(text, 1, u16::MAX)
}

fn secret(text: &str) -> Option<SecretString> {
    Some(SecretString::new(text))
}

/// Parses a rack name or a cluster name: up to 64 printable ASCII characters, without spaces.
pub fn rack_or_cluster_name(text: &str) -> Option<String> {
    let is_valid = text.len() <= 64 && text.bytes().all(|byte| byte.is_ascii_graphic());
    is_valid.then(|| text.to_string())
}

fn host(text: &str) -> Option<String> {
    if text.parse::<std::net::IpAddr>().is_ok() {
        return Some(text.to_string());
    }
    let with_port = endpoint(text, 1)?;
    (with_port.host == text).then(|| text.to_string())
}

fn seeds(text: &str) -> Option<Vec<Endpoint>> {
    let entries = text.split(',').map(str::trim).filter(|entry| !entry.is_empty());
    entries.map(|entry| endpoint(entry, Config::default().peer_port)).collect()
}

fn show_compression(compression: &Compression) -> String {
    match compression {
        Compression::Lz4 => "lz4",
        Compression::Zstd => "zstd",
    }
    .to_string()
}

fn compression(text: &str) -> Option<Compression> {
    [Compression::Lz4, Compression::Zstd]
        .into_iter()
        .find(|value| show_compression(value).eq_ignore_ascii_case(text))
}

fn fsync(text: &str) -> Option<FsyncPolicy> {
    match text.to_ascii_lowercase().as_str() {
        "always" => Some(FsyncPolicy::Always),
        "everysec" => Some(FsyncPolicy::EverySecond),
        "no" => Some(FsyncPolicy::No),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// One valid and two invalid values for each setting. Secrets and the `*-file` settings have no invalid
    /// values, so their entries have empty strings as placeholders, which the test skips.
    const EXAMPLES: &[(&str, &str, [&str; 2])] = &[
        ("dir", "/var/lib/gyre", ["", ""]),
        ("bind", "10.0.0.1", ["host", "10.0.0"]),
        ("port", "7000", ["x", "65536"]),
        ("tls-port", "7001", ["x", "65536"]),
        ("unixsocket", "/run/gyre.sock", ["", ""]),
        ("unixsocketperm", "770", ["8", "1000"]),
        ("peer-port", "17000", ["0", "x"]),
        ("peer-bind", "10.0.0.1", ["host", "1"]),
        ("seeds", "a:1,b:16379,[::1]:2", ["a:0", "a:1,,b:x"]),
        ("replication-factor", "5", ["0", "16"]),
        ("node-id", "000000000000001f", ["0000000000000000", "xyz"]),
        ("rack", "rack-1", ["a b", "\n"]),
        ("datacenter", "west", ["a b", "\n"]),
        ("wan-queue-size", "1048576", ["-1", "x"]),
        ("wan-compression", "yes", ["maybe", ""]),
        ("wan-delay-ms", "40", ["251", "x"]),
        ("announce-host", "db.example.org", ["a b", "a:1"]),
        ("announce-port", "1", ["0", "-1"]),
        ("announce-tls-port", "1", ["0", "-1"]),
        ("announce-peer-host", "10.0.0.1", ["a b", "a:1"]),
        ("announce-peer-port", "1", ["0", "-1"]),
        ("cluster-name", "production", ["", "a b"]),
        ("cluster-secret", "s3cret", ["", ""]),
        ("cluster-secret-secondary", "0ther", ["", ""]),
        ("requirepass", "hunter2", ["", ""]),
        ("aclfile", "users.acl", ["", ""]),
        ("backup-location", "s3://backups", ["", ""]),
        ("sentinel-master-names", "a b", ["", ""]),
        ("protected-mode", "no", ["maybe", ""]),
        ("tls-cert-file", "/etc/gyre/node.crt", ["", ""]),
        ("tls-key-file", "/etc/gyre/node.key", ["", ""]),
        ("tls-ca-cert-file", "/etc/gyre/ca.crt", ["", ""]),
        ("tls-auth-clients", "optional", ["maybe", ""]),
        ("tls-cluster", "yes", ["maybe", ""]),
        ("tls-cluster-ca-cert-file", "/etc/gyre/nodes.crt", ["", ""]),
        ("maxclients", "100", ["0", "x"]),
        ("workers", "4", ["-1", "1025"]),
        ("databases", "1", ["0", "255"]),
        ("appendfsync", "always", ["sometimes", ""]),
        ("compression", "zstd", ["gzip", ""]),
        ("memory", "33554432", ["31mb", "x"]),
        ("memtable-size", "1048576", ["1kb", "1tb"]),
        ("block-cache-size", "1048576", ["0", "x"]),
        ("row-cache-size", "0", ["-1", "x"]),
        ("disk-reserve", "1048576", ["-1", "x"]),
        ("max-data", "1048576", ["-1", "x"]),
        ("maxmemory-policy", "volatile-ttl", ["allkeys-ttl", ""]),
        ("proto-max-bulk-len", "1048576", ["1kb", "3gb"]),
        ("client-query-buffer-limit", "1048576", ["1kb", "x"]),
        ("client-output-buffer-limit", "normal 1 2 3 slave 0 0 0 pubsub 4 5 6", ["normal", ""]),
        ("timeout", "30", ["-1", "x"]),
        ("tcp-keepalive", "0", ["-1", "x"]),
        ("read-consistency", "one", ["two", ""]),
        ("write-consistency", "all", ["two", ""]),
        ("quorum-mode", "strict", ["loose", ""]),
        ("tracking-staleness-ms", "100", ["99", "60001"]),
        ("tracking-table-max-keys", "5", ["0", "x"]),
        ("notify-keyspace-events", "AKEm", ["q", "K E"]),
        ("hint-window", "60", ["-1", "x"]),
        ("max-hint-bytes", "1048576", ["-1", "x"]),
        ("hint-replay-rate", "10", ["0", "1000001"]),
        ("ttl-sweep-interval", "1", ["0", "86401"]),
        ("tombstone-grace", "3600", ["9", "315360001"]),
        ("repair-interval", "0", ["-1", "x"]),
        ("repair-rate", "10", ["0", "1000001"]),
        ("streaming-rate", "10", ["0", "1000001"]),
        ("replace-after", "0", ["-1", "long"]),
        ("phi-threshold", "12.5", ["0.5", "NaN"]),
        ("gossip-interval", "500", ["9", "60001"]),
        ("client-mode", "cluster", ["sentinel", ""]),
        ("http-port", "9121", ["65536", "x"]),
        ("tls-http-port", "9122", ["65536", "x"]),
        ("log-level", "debug", ["loud", ""]),
        ("log-format", "json", ["xml", ""]),
        ("max-clock-skew", "1000", ["0", "3600001"]),
        ("request-timeout-ms", "10", ["9", "600001"]),
        ("stall-timeout-ms", "100", ["99", "600001"]),
        ("script-timeout-ms", "0", ["-1", "86400001"]),
        ("vnodes", "1", ["0", "4097"]),
        ("bootstrap-settle-ms", "0", ["-1", "600001"]),
        ("slowlog-log-slower-than", "-1", ["x", "-2"]),
        ("slowlog-max-len", "0", ["-1", "1000001"]),
        ("acllog-max-len", "0", ["-1", "1000001"]),
        ("latency-monitor-threshold", "100", ["-1", "x"]),
    ];

    #[test]
    fn every_setting_accepts_valid_values_and_rejects_invalid_ones() {
        let names: Vec<&str> = SETTINGS.iter().map(|setting| setting.name).collect();
        let examples: Vec<&str> = EXAMPLES.iter().map(|example| example.0).collect();
        assert_eq!(names, examples, "one example for each setting");
        for (setting, (name, valid_text, invalid_texts)) in SETTINGS.iter().zip(EXAMPLES) {
            let mut config = Config::default();
            assert_eq!((setting.write)(&mut config, valid_text), Some(()), "{name} {valid_text}");
            let formatted = (setting.read)(&config);
            // A node ID may be given as 16 hex digits, but is displayed with 40, as in Redis Cluster.
            assert!(
                formatted == *valid_text || (*name == "node-id" && formatted.starts_with(valid_text)),
                "{name} is formatted as {formatted}"
            );
            let accepts_empty = setting.is_secret()
                || ["file", "socket", "-location", "-names"].iter().any(|end| name.ends_with(end));
            let texts_to_reject = invalid_texts.iter().filter(|text| !(text.is_empty() && accepts_empty));
            for text in texts_to_reject {
                assert_eq!((setting.write)(&mut config, text), None, "{name} '{text}'");
                assert_eq!((setting.read)(&config), formatted, "a rejected value changes nothing");
            }
        }
    }

    #[test]
    fn every_default_value_round_trips() {
        for setting in SETTINGS {
            let mut config = Config::default();
            let text = (setting.read)(&config);
            assert_eq!((setting.write)(&mut config, &text), Some(()), "{} '{text}'", setting.name);
            assert_eq!((setting.read)(&config), text, "{}", setting.name);
        }
    }

    #[test]
    fn setting_names_are_unique_and_in_kebab_case() {
        let names: BTreeSet<&str> = SETTINGS.iter().map(|setting| setting.name).collect();
        assert_eq!(names.len(), SETTINGS.len());
        assert!(names.iter().all(|name| name.bytes().all(|b| b.is_ascii_lowercase() || b == b'-')));
        assert!(find("MAXCLIENTS").is_some() && find("maxclient").is_none());
    }

    #[test]
    fn the_peer_port_is_derived_from_the_client_port_unless_it_is_set() {
        let set = |config: &mut Config, name: &str, text: &str| (find(name).unwrap().write)(config, text);
        let mut config = Config::default();
        set(&mut config, "port", "7001");
        assert_eq!(config.peer_port, 17001);
        set(&mut config, "peer-port", "9000");
        set(&mut config, "port", "7002");
        assert_eq!(config.peer_port, 9000);
        let mut config = Config::default();
        set(&mut config, "port", "0");
        set(&mut config, "tls-port", "7003");
        assert_eq!((config.peer_port, config.http_port()), (17003, Some(8003)));
    }

    #[test]
    fn config_set_cannot_make_nodes_disagree_on_a_setting_that_must_be_equal() {
        for setting in SETTINGS.iter().filter(|setting| setting.help.contains("same on all nodes")) {
            assert!(setting.scope != SettingScope::Node, "{}", setting.name);
        }
    }
}
