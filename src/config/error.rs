//! Configuration errors. The error for a bad value names the setting, where the value came from, and what was
//! expected.

use std::fmt;
use std::path::{Path, PathBuf};

use thiserror::Error;

/// The source of a setting's value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SettingSource {
    /// A command-line flag. The string is the flag's name without the leading `--`.
    Flag(String),
    /// An environment variable. The string is the variable's full name, such as `GYRE_PORT`.
    EnvironmentVariable(String),
    /// A key of the TOML file.
    File {
        path: PathBuf,
        /// The key as written in the file.
        key: String,
    },
    /// A `CONFIG SET` command. The string is the parameter's name.
    ConfigSet(String),
}

impl SettingSource {
    pub fn file(path: &Path, key: &str) -> SettingSource {
        SettingSource::File { path: path.to_path_buf(), key: key.into() }
    }
}

impl fmt::Display for SettingSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SettingSource::Flag(name) => write!(f, "--{name} on the command line"),
            SettingSource::EnvironmentVariable(name) => write!(f, "{name} in the environment"),
            SettingSource::File { path, key } => write!(f, "{key} in {}", path.display()),
            SettingSource::ConfigSet(name) => write!(f, "{name} in CONFIG SET"),
        }
    }
}

/// An error in loading, changing or rewriting the configuration.
#[derive(Debug, Error)]
pub enum ConfigError {
    /// No setting has this name.
    #[error("unknown setting: {origin}{}", suggestion(.closest))]
    UnknownSetting {
        origin: SettingSource,
        /// The most similar setting name, offered as a suggestion.
        closest: Option<&'static str>,
    },
    /// The value is invalid for the setting.
    #[error("bad value for {origin}: '{value}'; it must be {expected}")]
    BadValue {
        origin: SettingSource,
        /// The rejected value, or `<hidden>` for secrets.
        value: String,
        /// A description of the valid values.
        expected: &'static str,
    },
    /// The setting cannot be changed at runtime.
    #[error("{name} can't be changed while the node runs")]
    Immutable {
        /// The setting's name as passed to CONFIG SET.
        name: String,
    },
    /// CONFIG SET names a parameter twice.
    #[error("{name} is given twice")]
    Duplicate {
        /// The parameter's name as spelled in its second occurrence.
        name: String,
    },
    /// The parameter exists only for Redis compatibility and has a fixed value.
    #[error("{name} is fixed at '{value}' in Gyre")]
    FixedParameter { name: &'static str, value: String },
    /// `maxmemory` cannot be set: Gyre has two settings in its place, `max-data` and `memory`.
    #[error("Gyre stores keys on disk: use max-data to limit the data size, and memory to size the caches")]
    MaxMemoryUnsupported,
    /// `maxclients` exceeds what the open file limit allows.
    #[error(
        "The operating system is not able to handle the specified number of clients, try with {possible}"
    )]
    TooManyClients {
        /// The largest possible `maxclients`.
        possible: usize,
    },
    /// The combination of settings is invalid. The string explains why.
    #[error("{0}")]
    InvalidCombination(String),
    /// A line of a `redis.conf` is malformed.
    #[error("{path}, line {number}: {reason}", path = .path.display())]
    InvalidLine { path: PathBuf, number: usize, reason: &'static str },
    /// The setting exists only in Redis.
    #[error("{origin} is a Redis setting: {alternative}")]
    RedisSetting { origin: SettingSource, alternative: &'static str },
    /// CONFIG REWRITE would make the file unusable for Redis.
    #[error("Gyre does not rewrite a redis.conf: edit the file, or use a TOML file")]
    RedisConfRewrite,
    /// The file is not valid TOML.
    #[error("{path} is not valid TOML: {reason}", path = .path.display())]
    InvalidToml {
        path: PathBuf,
        /// The TOML parser's message, including the line number.
        reason: String,
    },
    /// The file could not be read or written.
    #[error("cannot access {path}: {source}", path = .path.display())]
    FileAccess { path: PathBuf, source: std::io::Error },
    /// CONFIG REWRITE was sent to a node that was started without a config file.
    #[error("The server is running without a config file")]
    NoFile,
}

impl ConfigError {
    /// The RESP error reply for `CONFIG SET` or `CONFIG REWRITE`, including the error code. Uses Redis's
    /// wording where Redis has an equivalent error.
    pub fn reply_text(&self) -> String {
        match self {
            ConfigError::UnknownSetting { origin: SettingSource::ConfigSet(name), .. } => {
                format!("ERR Unknown option or number of arguments for CONFIG SET - '{name}'")
            }
            ConfigError::BadValue { origin: SettingSource::ConfigSet(name), value, expected } => {
                config_set_error(name, &reason(value, expected))
            }
            ConfigError::Immutable { name } => config_set_error(name, "can't set immutable config"),
            ConfigError::Duplicate { name } => config_set_error(name, "duplicate parameter"),
            ConfigError::FixedParameter { name, .. } => config_set_error(name, &self.to_string()),
            ConfigError::MaxMemoryUnsupported => config_set_error("maxmemory", &self.to_string()),
            ConfigError::TooManyClients { .. } => config_set_error("maxclients", &self.to_string()),
            ConfigError::FileAccess { source, .. } => format!("ERR Rewriting config file: {source}"),
            other => format!("ERR {other}"),
        }
    }
}

fn config_set_error(name: &str, message: &str) -> String {
    format!("ERR CONFIG SET failed (possibly related to argument '{name}') - {message}")
}

/// Explains why `value` is invalid, using Redis's wording for integers and enums. `expected` describes the
/// valid values. It starts with "between" for an integer range, and with "one" for a choice of values.
fn reason(value: &str, expected: &str) -> String {
    match expected.split(' ').next() {
        Some("between") if value.parse::<i64>().is_err() => {
            "argument couldn't be parsed into an integer".into()
        }
        Some("one") => format!("argument(s) must be {expected}"),
        _ => format!("argument must be {expected}"),
    }
}

fn suggestion(closest: &Option<&'static str>) -> String {
    closest.map(|name| format!(" (did you mean {name}?)")).unwrap_or_default()
}
