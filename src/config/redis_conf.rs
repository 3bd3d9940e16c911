//! Reads a `redis.conf`, and translates its directives to Gyre's settings.

use std::collections::BTreeSet;
use std::path::Path;

use gyre_protocol::split_line;

use super::error::{ConfigError, SettingSource};
use super::value::{SecretString, from_redis_log_level};

/// The maximum nesting of `include`, which also stops a cycle.
const INCLUDE_DEPTH_MAX: usize = 8;

/// Redis directives that an operator is likely to rely on, each with what to use instead.
#[rustfmt::skip]
pub const ALTERNATIVES: &[(&str, &str)] = &[
    ("appendonly", "Gyre always persists writes; appendfsync controls when they are synced"),
    ("cluster-announce-ip", "use announce-host"),
    ("cluster-config-file", "the membership is stored in dir"),
    ("cluster-enabled", "use seeds to form a cluster, and client-mode cluster for cluster clients"),
    ("cluster-node-timeout", "use phi-threshold and stall-timeout-ms"),
    ("daemonize", "Gyre stays in the foreground; run it under a service manager"),
    ("dbfilename", "load an RDB file with gyre import, and write one with gyre export"),
    ("io-threads", "use workers"),
    ("loadmodule", "Gyre cannot load modules"),
    ("logfile", "Gyre logs to the console; see log-format"),
    ("loglevel", "use log-level"),
    ("masterauth", "nodes authenticate each other with cluster-secret"),
    ("maxmemory", "Gyre stores keys on disk: use max-data to limit the data size, and memory to size the caches"),
    ("maxmemory-clients", "requests share a budget that is derived from memory"),
    ("maxmemory-samples", "use max-data and maxmemory-policy"),
    ("min-replicas-to-write", "use write-consistency"),
    ("rename-command", "restrict commands with ACL rules"),
    ("replicaof", "use seeds to join a cluster, or gyre import --follow to migrate from Redis"),
    ("save", "Gyre always persists writes; use gyre backup for snapshots"),
    ("slaveof", "use seeds to join a cluster, or gyre import --follow to migrate from Redis"),
    ("tls-replication", "use tls-cluster"),
];

/// What to use instead of the Redis directive `name`.
pub fn alternative(name: &str) -> Option<&'static str> {
    ALTERNATIVES.iter().find(|(directive, _)| *directive == name).map(|(_, advice)| *advice)
}

/// What a `redis.conf` contains besides settings.
#[derive(Clone, Debug, Default)]
pub struct RedisConf {
    /// The directives that have no meaning in Gyre.
    pub ignored_directives: BTreeSet<String>,
    /// The `user` directives, in the format of an ACL file.
    pub users: SecretString,
}

impl RedisConf {
    /// Names each ignored directive once.
    pub fn log_ignored(&self) {
        let (important, other): (Vec<_>, Vec<_>) =
            self.ignored_directives.iter().cloned().partition(|name| alternative(name).is_some());
        for name in important {
            tracing::warn!("ignored the Redis directive {name}: {}", alternative(&name).unwrap_or_default());
        }
        if !other.is_empty() {
            tracing::warn!("ignored Redis directives that have no meaning in Gyre: {}", other.join(", "));
        }
    }
}

/// The name, origin and value of each directive in the file at `path`, in order. A directive that Gyre knows under
/// another name is renamed.
pub(super) fn read(
    path: &Path,
    include_depth: usize,
) -> Result<Vec<(String, SettingSource, String)>, ConfigError> {
    let bytes =
        std::fs::read(path).map_err(|source| ConfigError::FileAccess { path: path.to_path_buf(), source })?;
    let mut directives = Vec::new();
    for (line, number) in bytes.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii).zip(1..) {
        if line.is_empty() || line.starts_with(b"#") {
            continue;
        }
        let error = |reason| ConfigError::InvalidLine { path: path.to_path_buf(), number, reason };
        let args = split_line(line).ok_or_else(|| error("unbalanced quotes"))?;
        let name = String::from_utf8_lossy(args.get(0)).to_ascii_lowercase();
        let value = String::from_utf8(Vec::from_iter(args.from(1)).join(&b' '))
            .map_err(|_| error("invalid UTF-8"))?;
        let (setting, value) = match name.as_str() {
            _ if args.len() < 2 || args.get(1) == b"=" || name.contains('=') => {
                return Err(error("neither valid TOML nor a directive with a value"));
            }
            "include" if include_depth == INCLUDE_DEPTH_MAX => {
                return Err(error("includes are nested too deeply"));
            }
            "include" => {
                for path in expand_wildcards(Path::new(&value)) {
                    directives.extend(read(&path, include_depth + 1)?);
                }
                continue;
            }
            "loglevel" => ("log-level", from_redis_log_level(&value)),
            "cluster-enabled" => {
                ("client-mode", if value.eq_ignore_ascii_case("yes") { "cluster" } else { "standalone" })
            }
            "cluster-announce-ip" => ("announce-host", value.as_str()),
            "cluster-announce-port" if value != "0" => ("announce-port", value.as_str()),
            "cluster-announce-tls-port" if value != "0" => ("announce-tls-port", value.as_str()),
            name => (name, value.as_str()),
        };
        directives.push((setting.into(), SettingSource::file(path, &name), value.into()));
    }
    Ok(directives)
}

/// The files that match the wildcards in the last component of `path`, in alphabetical order.
fn expand_wildcards(path: &Path) -> BTreeSet<std::path::PathBuf> {
    let pattern = path.file_name().unwrap_or_default().as_encoded_bytes();
    match std::fs::read_dir(path.with_file_name(".")) {
        Ok(entries) if pattern.iter().any(|byte| b"*?[".contains(byte)) => entries
            .flatten()
            .filter(|entry| gyre_commands::glob::matches(pattern, entry.file_name().as_encoded_bytes()))
            .map(|entry| entry.path())
            .collect(),
        _ => [path.into()].into(),
    }
}
