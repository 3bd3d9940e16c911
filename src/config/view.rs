//! `CONFIG GET` and `CONFIG SET`. Their *parameters* are Gyre's settings, plus the Redis parameters that
//! clients and tools expect to exist.

use std::collections::BTreeSet;

use gyre_cluster::topology::ClusterSettings;
use gyre_commands::glob;

use super::Config;
use super::error::{ConfigError, SettingSource};
use super::load::{apply, closest_setting_name};
use super::rules;
use super::setting::SettingScope;
use super::table::{SETTINGS, Setting, find};
use super::value::{ClientMode, LogLevel, from_redis_log_level};

/// Redis parameters that have a fixed value in Gyre. Setting one to that value succeeds; any other value
/// fails. Accepting and ignoring other values would mislead clients. For example, a client that sets `save`
/// to request a snapshot every minute would believe that Gyre takes those snapshots.
const FIXED_PARAMETERS: &[(&str, &str)] = &[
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
    ("hash-max-listpack-entries", "512"),
    ("hash-max-listpack-value", "64"),
    ("hash-max-ziplist-entries", "512"),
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
    ("zset-max-listpack-entries", "128"),
    ("zset-max-listpack-value", "64"),
    ("zset-max-ziplist-entries", "128"),
    ("zset-max-ziplist-value", "64"),
];

/// The parameters of Redis's encodings accept any integer, because test suites and tools set them.
const ENCODING_PREFIXES: [&str; 6] = ["hash-", "hll-", "list-", "set-", "stream-", "zset-"];

impl Config {
    /// The thresholds for `OBJECT ENCODING`.
    pub fn encoding_limits(&self) -> [i64; 8] {
        gyre_commands::environment::ENCODING_LIMITS
            .map(|(name, default)| self.encoding_parameters.get(name).copied().unwrap_or(default))
    }

    /// Implements CONFIG GET for one glob pattern. Returns the lowercase names of the matching parameters
    /// with their values, sorted by name. Never returns the cluster secrets.
    pub fn get(&self, pattern: &str) -> Vec<(&'static str, String)> {
        let pattern = pattern.to_ascii_lowercase();
        let mut matches = self.all_parameters();
        matches.retain(|(name, _)| glob::matches(pattern.as_bytes(), name.as_bytes()));
        matches.sort_unstable();
        matches
    }

    /// Implements CONFIG SET for one parameter. If it returns an error, the configuration is unchanged.
    pub fn set(&mut self, name: &str, value: &str) -> Result<(), ConfigError> {
        let setting = match self.resolve_parameter(name)? {
            Parameter::Fixed(_, fixed_value) if value == fixed_value => return Ok(()),
            Parameter::Fixed(name, _)
                if ENCODING_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
                    && let Ok(number) = value.parse() =>
            {
                self.encoding_parameters.insert(name.replace("ziplist", "listpack"), number);
                return Ok(());
            }
            Parameter::Fixed("maxmemory", _) => return Err(ConfigError::MaxMemoryUnsupported),
            Parameter::Fixed(name, value) => return Err(ConfigError::FixedParameter { name, value }),
            Parameter::Setting(setting) => setting,
        };
        let value = if name.eq_ignore_ascii_case("loglevel") { from_redis_log_level(value) } else { value };
        apply(self, setting, value, SettingSource::ConfigSet(name.to_ascii_lowercase()))?;
        self.changed_settings.insert(setting.name);
        Ok(())
    }

    /// Implements CONFIG SET for several parameters, which are applied atomically. Returns a changed copy of
    /// the configuration, which the caller must then make the node's current one. As in Redis, all names are
    /// validated before any value.
    pub fn with_parameters(&self, pairs: &[(&str, &str)]) -> Result<Config, ConfigError> {
        let mut names = BTreeSet::new();
        for (name, _) in pairs {
            self.resolve_parameter(name)?;
            if !names.insert(name.to_ascii_lowercase()) {
                return Err(ConfigError::Duplicate { name: name.to_string() });
            }
        }
        let mut new_config = self.clone();
        for (name, value) in pairs {
            new_config.set(name, value)?;
        }
        rules::check(&new_config)?;
        Ok(new_config)
    }

    /// The canonical name and current value of the setting `name`, or `None` if it is not cluster-wide.
    pub fn cluster_setting(&self, name: &str) -> Option<(&'static str, String)> {
        find_cluster_setting(name).map(|setting| (setting.name, (setting.read)(self)))
    }

    /// Returns a copy of the configuration in which `settings` override this node's own values. A name or
    /// value that this version of Gyre does not know, because it was set on a node with a newer version, is
    /// logged and ignored.
    #[must_use]
    pub fn with_cluster_settings(&self, settings: &ClusterSettings) -> Config {
        let mut config = self.clone();
        for (name, value) in settings.iter() {
            if find_cluster_setting(name).and_then(|setting| (setting.write)(&mut config, value)).is_none() {
                tracing::warn!(name, value, "ignored an unsupported cluster-wide setting: upgrade this node");
            } else if config.cluster_setting(name) != self.cluster_setting(name) {
                tracing::info!(name, value, "applied a cluster-wide setting; use CONFIG SET to change it");
            }
        }
        config
    }

    /// Resolves a CONFIG SET parameter name.
    fn resolve_parameter(&self, name: &str) -> Result<Parameter, ConfigError> {
        let lowercase_name = name.to_ascii_lowercase();
        if let Some((name, value)) =
            self.fixed_parameters().into_iter().find(|(fixed_name, _)| *fixed_name == lowercase_name)
        {
            return Ok(Parameter::Fixed(name, value));
        }
        match find(if lowercase_name == "loglevel" { "log-level" } else { &lowercase_name }) {
            Some(setting) if setting.scope != SettingScope::Startup => Ok(Parameter::Setting(setting)),
            Some(_) => Err(ConfigError::Immutable { name: name.into() }),
            None => {
                // Redis prints the name as a C string, which ends at the first NUL byte. Truncate the name in
                // the same way.
                let origin = SettingSource::ConfigSet(name.split('\0').next().unwrap_or_default().into());
                Err(ConfigError::UnknownSetting { closest: closest_setting_name(&lowercase_name), origin })
            }
        }
    }

    fn all_parameters(&self) -> Vec<(&'static str, String)> {
        let settings = SETTINGS.iter().filter(|setting| !setting.name.starts_with("cluster-secret"));
        let mut parameters: Vec<(&'static str, String)> =
            settings.map(|setting| (setting.name, (setting.read)(self))).collect();
        parameters.extend(self.fixed_parameters());
        parameters.push(("loglevel", to_redis_log_level(self.log_level).to_string()));
        parameters
    }

    /// [`FIXED_PARAMETERS`], plus the read-only Redis parameters that are derived from a setting.
    fn fixed_parameters(&self) -> Vec<(&'static str, String)> {
        let cluster_enabled = if self.client_mode == ClientMode::Cluster { "yes" } else { "no" };
        let mut parameters: Vec<(&'static str, String)> = FIXED_PARAMETERS
            .iter()
            .map(|(name, value)| {
                (
                    *name,
                    self.encoding_parameters
                        .get(&name.replace("ziplist", "listpack"))
                        .map_or(value.to_string(), i64::to_string),
                )
            })
            .collect();
        parameters.push(("cluster-enabled", cluster_enabled.to_string()));
        parameters.push(("cluster-announce-ip", self.announce_host.clone().unwrap_or_default()));
        parameters.push(("cluster-announce-port", self.announce_port.unwrap_or(0).to_string()));
        parameters.push(("cluster-announce-tls-port", self.announce_tls_port.unwrap_or(0).to_string()));
        parameters.push(("cluster-port", self.peer_port.to_string()));
        parameters.push(("io-threads", self.workers.to_string()));
        parameters
    }
}

/// What a parameter name in `CONFIG SET` refers to.
enum Parameter {
    /// A Redis parameter and its only allowed value.
    Fixed(&'static str, String),
    /// A setting that can be changed at runtime.
    Setting(&'static Setting),
}

fn to_redis_log_level(level: LogLevel) -> &'static str {
    match level {
        LogLevel::Error | LogLevel::Warn => "warning",
        LogLevel::Info => "notice",
        LogLevel::Debug => "verbose",
        LogLevel::Trace => "debug",
    }
}

fn find_cluster_setting(name: &str) -> Option<&'static Setting> {
    find(name).filter(|setting| setting.scope == SettingScope::Cluster)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::SecretString;

    fn value(config: &Config, name: &str) -> String {
        let matches = config.get(name);
        assert_eq!(matches.len(), 1, "{name}");
        matches[0].1.clone()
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
        let parameters = config.get("*");
        let names: BTreeSet<&str> = parameters.iter().map(|(name, _)| *name).collect();
        assert_eq!(names.len(), parameters.len());
        assert!(parameters.iter().all(|(name, value)| *name != "cluster-secret" && value != "s3cret"));
        assert!(parameters.len() > SETTINGS.len());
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
            config.changed_settings.iter().copied().collect::<Vec<_>>(),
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
        assert!(config.changed_settings.is_empty());
    }

    #[test]
    fn config_set_of_several_parameters_is_atomic() {
        let config = Config::default();
        let new_config = config.with_parameters(&[("maxclients", "5"), ("timeout", "9")]).unwrap();
        assert_eq!((new_config.maxclients, new_config.timeout_seconds), (5, 9));
        assert!(config.with_parameters(&[("maxclients", "5"), ("timeout", "soon")]).is_err());
    }
}
