//! Loads the configuration by merging flags, environment variables, the config file and defaults.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use toml_edit::{DocumentMut, Item, Value};

use super::Config;
use super::error::{ConfigError, SettingSource};
use super::memory;
use super::redis_conf::{self, RedisConf};
use super::rules;
use super::table::{SETTINGS, Setting, find};
use super::value::SecretString;

/// Prefix of the environment variables that hold settings.
pub const VARIABLE_PREFIX: &str = "GYRE_";

/// The name of the option that specifies the path of the config file: `--config` as a flag, and `GYRE_CONFIG`
/// as an environment variable.
const CONFIG_FILE_OPTION: &str = "config";

/// The options that name a file with the value of a secret setting. That setting has the same name without `-file`.
pub const SECRET_FILE_OPTIONS: [&str; 3] =
    ["requirepass-file", "cluster-secret-file", "cluster-secret-secondary-file"];

/// Explicitly set values and their sources, by setting name.
type ExplicitValues = BTreeMap<&'static str, (SettingSource, String)>;

impl Config {
    /// Loads the configuration from, in order of precedence: `flags` (names without leading dashes), the
    /// environment `variables` that start with `GYRE_`, the file named by `--config` or `GYRE_CONFIG`, and
    /// the defaults.
    pub fn load(
        flags: impl IntoIterator<Item = (String, String)>,
        variables: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Config, ConfigError> {
        let from_environment = variables.into_iter().filter_map(|(variable, value)| {
            let name = variable.strip_prefix(VARIABLE_PREFIX)?.to_ascii_lowercase().replace('_', "-");
            Some((name, SettingSource::EnvironmentVariable(variable), value))
        });
        let from_flags =
            flags.into_iter().map(|(name, value)| (name.clone(), SettingSource::Flag(name), value));
        let (mut file, mut overrides) = (None, ExplicitValues::new());
        for (name, origin, value) in from_environment.chain(from_flags) {
            if name == CONFIG_FILE_OPTION {
                file = Some(PathBuf::from(value));
            } else {
                insert(&mut overrides, &name, origin, value)?;
            }
        }
        let (mut explicit_values, redis_conf) =
            file.as_deref().map(read_file).transpose()?.unwrap_or_default();
        explicit_values.extend(overrides);

        let mut config = Config { file, redis_conf, ..Config::default() };
        config.set_memory(memory::default_bytes_per_node(1));
        // Apply the values in the order of `SETTINGS`, not in the order in which they were given: the
        // defaults of some settings depend on earlier settings. For example, `peer-port` depends on `port`.
        for setting in SETTINGS {
            if let Some((origin, value)) = explicit_values.remove(setting.name) {
                apply(&mut config, setting, &value, origin)?;
            }
        }
        if config.workers == 0 {
            config.workers = default_worker_count();
        }
        rules::check(&config)?;
        Ok(config)
    }
}

/// The default worker count leaves one CPU core free for RocksDB's background work. If a worker had to share
/// its core with a memtable flush, all of the worker's clients would be delayed whenever the OS scheduler ran
/// the flush instead of the worker.
pub(super) fn default_worker_count() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| (cores.get() - 1).max(1))
}

/// Parses `value` and stores it in `config`.
pub(super) fn apply(
    config: &mut Config,
    setting: &Setting,
    value: &str,
    origin: SettingSource,
) -> Result<(), ConfigError> {
    (setting.write)(config, value).ok_or_else(|| ConfigError::BadValue {
        origin,
        value: if setting.is_secret() { "<hidden>".into() } else { value.into() },
        expected: setting.expected,
    })
}

/// The setting name most similar to `name`, if any is close enough.
pub(super) fn closest_setting_name(name: &str) -> Option<&'static str> {
    let scored_names =
        SETTINGS.iter().map(|setting| (strsim::jaro_winkler(setting.name, name), setting.name));
    scored_names
        .filter(|(similarity, _)| *similarity > 0.85)
        .max_by(|a, b| a.0.total_cmp(&b.0))
        .map(|(_, name)| name)
}

/// The setting that the option `name` sets, either directly or from a file.
fn find_option(name: &str) -> Option<&'static Setting> {
    let name = name.strip_suffix("-file").filter(|_| SECRET_FILE_OPTIONS.contains(&name)).unwrap_or(name);
    find(name).filter(|setting| setting.name == name)
}

fn unknown_option(name: &str, origin: SettingSource) -> ConfigError {
    match redis_conf::alternative(name) {
        Some(alternative) => ConfigError::RedisSetting { origin, alternative },
        None => ConfigError::UnknownSetting { closest: closest_setting_name(name), origin },
    }
}

/// Adds the option `name` to `values`.
fn insert(
    values: &mut ExplicitValues,
    name: &str,
    origin: SettingSource,
    value: String,
) -> Result<(), ConfigError> {
    let Some(setting) = find_option(name) else { return Err(unknown_option(name, origin)) };
    let value = if setting.name == name { value } else { read_secret(Path::new(&value))? };
    values.insert(setting.name, (origin, value));
    Ok(())
}

/// The contents of the file at `path`, without the final line break. An empty file is an error, because it would
/// turn authentication off.
pub fn read_secret(path: &Path) -> Result<String, ConfigError> {
    let secret = std::fs::read_to_string(path).and_then(|text| match text.trim_end_matches(['\r', '\n']) {
        "" => Err(std::io::Error::other("the file is empty")),
        secret => Ok(secret.to_string()),
    });
    secret.map_err(|source| ConfigError::FileAccess { path: path.to_path_buf(), source })
}

/// Reads a TOML file. A file that is neither valid TOML nor named `*.toml` is read as a `redis.conf`.
fn read_file(path: &Path) -> Result<(ExplicitValues, Option<RedisConf>), ConfigError> {
    let mut values = ExplicitValues::new();
    let document = match read_document(path) {
        Err(_) if path.extension().is_none_or(|extension| extension != "toml") => {
            return read_redis_conf(path, &mut values).map(|conf| (values, Some(conf)));
        }
        document => document?,
    };
    for (key, item) in document.iter() {
        let origin = SettingSource::file(path, key);
        let Some(setting) = find_option(key) else { return Err(unknown_option(key, origin)) };
        let value = item_text(item).ok_or_else(|| ConfigError::BadValue {
            origin: origin.clone(),
            value: if setting.is_secret() { "<hidden>".into() } else { item.to_string().trim().into() },
            expected: setting.expected,
        })?;
        insert(&mut values, key, origin, value)?;
    }
    Ok((values, None))
}

fn read_redis_conf(path: &Path, values: &mut ExplicitValues) -> Result<RedisConf, ConfigError> {
    let (mut conf, mut users) = (RedisConf::default(), String::new());
    for (name, origin, value) in redis_conf::read(path, 0)? {
        match (name.as_str(), values.get_mut(name.as_str())) {
            ("user", _) => users += &format!("user {value}\n"),
            // Redis has one line for each class of clients.
            ("client-output-buffer-limit", Some((_, limits))) => *limits += &format!(" {value}"),
            // A misspelled setting, such as a password, must not be ignored.
            _ if find_option(&name).is_some()
                || SETTINGS.iter().any(|setting| strsim::osa_distance(setting.name, &name) == 1) =>
            {
                insert(values, &name, origin, value)?;
            }
            _ => _ = conf.ignored_directives.insert(name),
        }
    }
    Ok(RedisConf { users: SecretString::new(&users), ..conf })
}

/// Reads and parses the TOML file at `path`.
pub(super) fn read_document(path: &Path) -> Result<DocumentMut, ConfigError> {
    let text = std::fs::read_to_string(path)
        .map_err(|source| ConfigError::FileAccess { path: path.to_path_buf(), source })?;
    text.parse().map_err(|error: toml_edit::TomlError| ConfigError::InvalidToml {
        path: path.to_path_buf(),
        reason: error.to_string().trim().to_string(),
    })
}

/// Converts a TOML item to the text form that the settings table parses.
pub(super) fn item_text(item: &Item) -> Option<String> {
    item.as_value().and_then(value_text)
}

fn value_text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.value().clone()),
        Value::Integer(number) => Some(number.value().to_string()),
        Value::Boolean(flag) => Some(if *flag.value() { "yes" } else { "no" }.into()),
        Value::Array(values) => {
            let items: Option<Vec<String>> =
                values.iter().map(|value| value.as_str().map(str::to_string)).collect();
            Some(items?.join(","))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use gyre_cluster::level::Consistency;

    use super::*;

    fn load(flags: &[(&str, &str)], variables: &[(&str, &str)]) -> Result<Config, ConfigError> {
        let to_owned = |pairs: &[(&str, &str)]| -> Vec<(String, String)> {
            pairs.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect()
        };
        Config::load(to_owned(flags), to_owned(variables))
    }

    fn file(text: &str) -> tempfile::NamedTempFile {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(text.as_bytes()).unwrap();
        file
    }

    #[test]
    fn flags_override_environment_variables_which_override_the_file_and_the_defaults() {
        let file = file("port = 1\nmaxclients = 1\ndatabases = 1\n");
        let path = file.path().to_str().unwrap();
        let config = load(
            &[("config", path), ("port", "3")],
            &[("GYRE_PORT", "2"), ("GYRE_MAXCLIENTS", "2"), ("HOME", "/"), ("GYRENE", "x")],
        )
        .unwrap();
        assert_eq!((config.port, config.maxclients, config.databases, config.vnodes), (3, 2, 1, 150));
        assert_eq!(config.file.as_deref(), Some(file.path()));
        assert_eq!(load(&[], &[("GYRE_CONFIG", path)]).unwrap().maxclients, 1);
    }

    #[test]
    fn the_file_accepts_native_toml_types() {
        let file = file(concat!(
            "# a comment\nseeds = [\"a:1\", \"b:2\"]\nprotected-mode = false\nmemtable-size = \"32mb\"\n",
            "read-consistency = \"ONE\"\nslowlog-log-slower-than = -1\ncluster-secret = 's'\n"
        ));
        let config = load(&[("config", file.path().to_str().unwrap())], &[]).unwrap();
        assert_eq!(config.seeds.len(), 2);
        assert!(!config.protected_mode);
        assert_eq!(config.memtable_size, 32 << 20);
        assert_eq!(config.read_consistency, Consistency::One);
        assert_eq!(config.slowlog_log_slower_than_micros, -1);
    }

    fn load_error(flags: &[(&str, &str)], variables: &[(&str, &str)]) -> String {
        load(flags, variables).unwrap_err().to_string()
    }

    #[test]
    fn the_error_for_an_unknown_setting_names_its_source() {
        assert_eq!(
            load_error(&[("prt", "1")], &[]),
            "unknown setting: --prt on the command line (did you mean port?)"
        );
        let text = load_error(&[], &[("GYRE_MAX_CLIENTS", "1")]);
        assert_eq!(text, "unknown setting: GYRE_MAX_CLIENTS in the environment (did you mean maxclients?)");
        let file = file("colour = 1\n");
        let path = file.path().to_str().unwrap();
        assert_eq!(load_error(&[("config", path)], &[]), format!("unknown setting: colour in {path}"));
    }

    #[test]
    fn the_error_for_a_bad_value_names_its_source_and_the_expected_format() {
        let text = load_error(&[("port", "many")], &[]);
        assert_eq!(text, "bad value for --port on the command line: 'many'; it must be a port, 0 to 65535");
        let text = load_error(&[], &[("GYRE_APPENDFSYNC", "hourly")]);
        assert!(text.contains("GYRE_APPENDFSYNC in the environment: 'hourly'"), "{text}");
        for (line, expected) in [
            ("port = 1.5", "port in"),
            ("[port]\nx = 1", "port in"),
            ("seeds = [1]", "seeds in"),
            ("port = \"\"", "port in"),
        ] {
            let file = file(line);
            let text = load_error(&[("config", file.path().to_str().unwrap())], &[]);
            assert!(text.starts_with(&format!("bad value for {expected}")), "{text}");
        }
        let file = file("requirepass = 1.5");
        let text = load_error(&[("config", file.path().to_str().unwrap())], &[]);
        assert!(text.contains("<hidden>") && !text.contains("1.5"), "{text}");
    }

    #[test]
    fn the_error_names_the_path_of_a_missing_file_or_the_line_of_a_syntax_error() {
        assert!(load_error(&[("config", "/nonexistent/g.toml")], &[]).contains("/nonexistent/g.toml"));
        let file = file("port = \n");
        let text = load_error(&[("config", file.path().to_str().unwrap())], &[]);
        assert!(text.contains("neither valid TOML") && text.contains("line 1"), "{text}");
    }

    #[test]
    fn the_memory_setting_determines_all_cache_sizes_that_are_not_set_explicitly() {
        let sizes = |flags: &[(&str, &str)]| {
            let config = load(flags, &[]).unwrap();
            (config.memtable_size, config.block_cache_size, config.row_cache_size)
        };
        let (memtable, block_cache, row_cache) = sizes(&[("memory", "512mb")]);
        let doubled_sizes = sizes(&[("memory", "1gb")]);
        assert_eq!(doubled_sizes.0, 2 * memtable);
        assert!(
            doubled_sizes.1.abs_diff(2 * block_cache) + doubled_sizes.2.abs_diff(2 * row_cache) < 1 << 10
        );
        // An explicit size overrides the derived one, regardless of the order of the flags.
        let sizes_with_override = sizes(&[("row-cache-size", "7mb"), ("memory", "512mb")]);
        assert_eq!(sizes_with_override, (memtable, block_cache, 7 << 20));
        assert_eq!(load(&[], &[]).unwrap().memory, memory::default_bytes_per_node(1));
    }

    #[test]
    fn the_worker_count_defaults_to_at_least_one() {
        assert!(load(&[], &[]).unwrap().workers >= 1);
        assert_eq!(load(&[("workers", "3")], &[]).unwrap().workers, 3);
    }
}
