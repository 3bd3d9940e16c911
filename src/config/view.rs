//! `CONFIG GET` and `CONFIG SET`. Their *parameters* are Gyre's settings, plus the Redis parameters that
//! clients and tools expect to exist.

use std::collections::BTreeSet;

use gyre_collections::glob;

use super::Config;
use super::error::{ConfigError, SettingSource};
use super::load::{apply, closest};
use super::rules;
use super::table::{SETTINGS, Setting, find};
use super::value::{ClientMode, LogLevel};

/// Redis parameters that have a fixed value in Gyre. Setting one to that value succeeds; any other value
/// fails. Accepting and ignoring other values would mislead clients. For example, a client that sets `save`
/// to request a snapshot every minute would believe that Gyre takes those snapshots.
const FIXED: &[(&str, &str)] = &[
    ("active-expire-effort", "1"),
    ("activedefrag", "no"),
    ("activerehashing", "yes"),
    ("appendfilename", "appendonly.aof"),
    ("appendonly", "yes"),
    ("auto-aof-rewrite-percentage", "0"),
    ("cluster-allow-reads-when-down", "no"),
    ("cluster-node-timeout", "15000"),
    ("cluster-require-full-coverage", "no"),
    ("daemonize", "no"),
    ("dbfilename", ""),
    ("hash-max-listpack-entries", "128"),
    ("hash-max-listpack-value", "64"),
    ("hash-max-ziplist-entries", "128"),
    ("hash-max-ziplist-value", "64"),
    ("hll-sparse-max-bytes", "3000"),
    ("hz", "10"),
    ("latency-tracking", "yes"),
    ("lazyfree-lazy-user-del", "yes"),
    ("lazyfree-lazy-user-flush", "yes"),
    ("lfu-decay-time", "1"),
    ("lfu-log-factor", "10"),
    ("list-compress-depth", "0"),
    ("list-max-listpack-size", "-2"),
    ("list-max-ziplist-size", "-2"),
    ("logfile", ""),
    ("lua-time-limit", "5000"),
    ("maxmemory", "0"),
    ("maxmemory-clients", "0"),
    ("maxmemory-samples", "5"),
    ("min-replicas-to-write", "0"),
    ("pidfile", ""),
    ("proto-inline-max-size", "65536"),
    ("rdbchecksum", "yes"),
    ("rdbcompression", "yes"),
    ("repl-backlog-size", "0"),
    ("replica-read-only", "yes"),
    ("replica-serve-stale-data", "yes"),
    ("replicaof", ""),
    ("save", ""),
    ("set-max-intset-entries", "512"),
    ("set-max-listpack-entries", "128"),
    ("set-max-listpack-value", "64"),
    ("slave-read-only", "yes"),
    ("slaveof", ""),
    ("stop-writes-on-bgsave-error", "no"),
    ("stream-node-max-bytes", "4096"),
    ("stream-node-max-entries", "100"),
    ("supervised", "no"),
    ("unixsocket", ""),
    ("zset-max-listpack-entries", "128"),
    ("zset-max-listpack-value", "64"),
    ("zset-max-ziplist-entries", "128"),
    ("zset-max-ziplist-value", "64"),
];

impl Config {
    /// Implements CONFIG GET for one glob pattern. Returns the lowercase names of the matching parameters
    /// with their values, sorted by name. Never returns the cluster secrets.
    pub fn get(&self, pattern: &str) -> Vec<(&'static str, String)> {
        let pattern = pattern.to_ascii_lowercase();
        let mut found = self.parameters();
        found.retain(|(name, _)| glob::matches(pattern.as_bytes(), name.as_bytes()));
        found.sort_unstable();
        found
    }

    /// Implements CONFIG SET for one parameter. If it returns an error, the configuration is unchanged.
    pub fn set(&mut self, name: &str, value: &str) -> Result<(), ConfigError> {
        let setting = match self.parameter(name)? {
            Parameter::Fixed(_, fixed_value) if value == fixed_value => return Ok(()),
            Parameter::Fixed("maxmemory", _) => return Err(ConfigError::MaxMemory),
            Parameter::Fixed(name, value) => return Err(ConfigError::Fixed { name, value }),
            Parameter::Setting(setting) => setting,
        };
        let value = if name.eq_ignore_ascii_case("loglevel") { from_redis_log_level(value) } else { value };
        apply(self, setting, value, SettingSource::Command(name.to_ascii_lowercase()))?;
        self.changed.insert(setting.name);
        Ok(())
    }

    /// Implements CONFIG SET for several parameters, which are applied atomically. Returns a changed copy of
    /// the configuration, which the caller must then make the node's current one. As in Redis, all names are
    /// validated before any value.
    pub fn with_parameters(&self, pairs: &[(&str, &str)]) -> Result<Config, ConfigError> {
        let mut names = BTreeSet::new();
        for (name, _) in pairs {
            self.parameter(name)?;
            if !names.insert(name.to_ascii_lowercase()) {
                return Err(ConfigError::Duplicate { name: name.to_string() });
            }
        }
        let mut changed = self.clone();
        for (name, value) in pairs {
            changed.set(name, value)?;
        }
        rules::check(&changed)?;
        Ok(changed)
    }

    /// Resolves a CONFIG SET parameter name.
    fn parameter(&self, name: &str) -> Result<Parameter, ConfigError> {
        let lower = name.to_ascii_lowercase();
        if let Some((name, value)) = self.fixed().into_iter().find(|(fixed, _)| *fixed == lower) {
            return Ok(Parameter::Fixed(name, value));
        }
        match find(if lower == "loglevel" { "log-level" } else { &lower }) {
            Some(setting) if setting.runtime => Ok(Parameter::Setting(setting)),
            Some(_) => Err(ConfigError::Immutable { name: name.into() }),
            None => {
                // Redis prints the name as a C string, which ends at the first NUL byte. Truncate the name in
                // the same way.
                let origin = SettingSource::Command(name.split('\0').next().unwrap_or_default().into());
                Err(ConfigError::Unknown { closest: closest(&lower), origin })
            }
        }
    }

    fn parameters(&self) -> Vec<(&'static str, String)> {
        let settings = SETTINGS.iter().filter(|setting| !setting.name.starts_with("cluster-secret"));
        let mut all: Vec<(&'static str, String)> =
            settings.map(|setting| (setting.name, (setting.read)(self))).collect();
        all.extend(self.fixed());
        all.push(("loglevel", to_redis_log_level(self.log_level).to_string()));
        all
    }

    /// [`FIXED`], plus the read-only Redis parameters that are derived from a setting.
    fn fixed(&self) -> Vec<(&'static str, String)> {
        let cluster = if self.client_mode == ClientMode::Cluster { "yes" } else { "no" };
        let mut all: Vec<(&'static str, String)> =
            FIXED.iter().map(|(name, value)| (*name, value.to_string())).collect();
        all.push(("cluster-enabled", cluster.to_string()));
        all.push(("cluster-announce-ip", self.announce_host.clone().unwrap_or_default()));
        all.push(("cluster-announce-port", self.announce_port.unwrap_or(0).to_string()));
        all.push(("cluster-announce-tls-port", self.announce_tls_port.unwrap_or(0).to_string()));
        all.push(("cluster-port", self.peer_port.to_string()));
        all.push(("io-threads", self.workers.to_string()));
        all
    }
}

/// What a parameter name in `CONFIG SET` refers to.
enum Parameter {
    /// A Redis parameter and its only allowed value.
    Fixed(&'static str, String),
    /// A setting that can be changed at runtime.
    Setting(&'static Setting),
}

/// Maps Redis's `loglevel` names to Gyre's, and passes other values through.
fn from_redis_log_level(value: &str) -> &str {
    match value.to_ascii_lowercase().as_str() {
        "notice" => "info",
        "verbose" => "debug",
        "warning" => "warn",
        "nothing" => "error",
        _ => value,
    }
}

fn to_redis_log_level(level: LogLevel) -> &'static str {
    match level {
        LogLevel::Error | LogLevel::Warn => "warning",
        LogLevel::Info => "notice",
        LogLevel::Debug => "verbose",
        LogLevel::Trace => "debug",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::SecretString;

    fn value(config: &Config, name: &str) -> String {
        let found = config.get(name);
        assert_eq!(found.len(), 1, "{name}");
        found[0].1.clone()
    }

    #[test]
    fn config_get_returns_the_parameters_that_tools_query() {
        let config = Config::default();
        for (name, expected) in [
            ("save", ""),
            ("appendonly", "yes"),
            ("appendfsync", "everysec"),
            ("maxmemory", "0"),
            ("databases", "16"),
            ("proto-max-bulk-len", "536870912"),
            ("TIMEOUT", "0"),
            ("replica-read-only", "yes"),
            ("cluster-enabled", "no"),
            ("loglevel", "notice"),
            ("requirepass", ""),
            ("bind", "* -::*"),
        ] {
            assert_eq!(value(&config, name), expected, "{name}");
        }
        assert!(config.get("nonesuch").is_empty());
        let names: Vec<&str> = config.get("maxmemory*").into_iter().map(|(name, _)| name).collect();
        assert_eq!(names, ["maxmemory", "maxmemory-clients", "maxmemory-policy", "maxmemory-samples"]);
    }

    #[test]
    fn config_get_lists_each_parameter_once_and_omits_the_cluster_secrets() {
        let (cluster_secret, cluster_secret_secondary) =
            (SecretString::new("s3cret"), SecretString::new("s3cret"));
        let config = Config { cluster_secret, cluster_secret_secondary, ..Config::default() };
        let all = config.get("*");
        let names: BTreeSet<&str> = all.iter().map(|(name, _)| *name).collect();
        assert_eq!(names.len(), all.len());
        assert!(all.iter().all(|(name, value)| *name != "cluster-secret" && value != "s3cret"));
        assert!(all.len() > SETTINGS.len());
    }

    #[test]
    fn config_set_changes_runtime_settings_and_records_which_ones_it_changed() {
        let mut config = Config::default();
        config.set("MaxClients", "7").unwrap();
        config.set("loglevel", "verbose").unwrap();
        config.set("requirepass", "p").unwrap();
        assert_eq!((config.maxclients, config.log_level), (7, LogLevel::Debug));
        assert_eq!(config.requirepass.expose(), "p");
        assert_eq!(
            config.changed.iter().copied().collect::<Vec<_>>(),
            ["log-level", "maxclients", "requirepass"]
        );
    }

    #[test]
    fn config_set_errors_have_the_same_text_as_in_redis() {
        let mut config = Config::default();
        let mut error_of = |name: &str, value: &str| config.set(name, value).unwrap_err().reply_text();
        assert_eq!(
            error_of("nonesuch", "1"),
            "ERR Unknown option or number of arguments for CONFIG SET - 'nonesuch'"
        );
        assert_eq!(
            error_of("port", "1"),
            "ERR CONFIG SET failed (possibly related to argument 'port') - can't set immutable config"
        );
        assert_eq!(
            error_of("maxclients", "x"),
            "ERR CONFIG SET failed (possibly related to argument 'maxclients') - argument couldn't be parsed into an integer"
        );
        assert!(error_of("maxmemory-samples", "10").ends_with("maxmemory-samples is fixed at '5' in Gyre"));
    }

    #[test]
    fn setting_a_fixed_parameter_to_its_current_value_succeeds() {
        let mut config = Config::default();
        config.set("save", "").unwrap();
        config.set("appendonly", "yes").unwrap();
        assert!(config.changed.is_empty());
    }

    #[test]
    fn config_set_of_several_parameters_is_atomic() {
        let config = Config::default();
        let changed = config.with_parameters(&[("maxclients", "5"), ("timeout", "9")]).unwrap();
        assert_eq!((changed.maxclients, changed.timeout_seconds), (5, 9));
        assert!(config.with_parameters(&[("maxclients", "5"), ("timeout", "soon")]).is_err());
    }
}
