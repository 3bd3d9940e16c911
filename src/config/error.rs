//! Why a setting was refused: which one, where it stood, what it should be.

use std::fmt;
use std::path::{Path, PathBuf};

use thiserror::Error;

/// Where a setting stood.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// `--name` on the command line.
    Flag(String),
    /// `GYRE_NAME` in the environment.
    Variable(String),
    /// A key of the TOML file.
    File {
        path: PathBuf,
        /// The key as written there.
        key: String,
    },
    /// `CONFIG SET`.
    Command(String),
}

impl Origin {
    pub fn file(path: &Path, key: &str) -> Origin {
        Origin::File { path: path.to_path_buf(), key: key.into() }
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Flag(name) => write!(f, "--{name} on the command line"),
            Origin::Variable(name) => write!(f, "{name} in the environment"),
            Origin::File { path, key } => write!(f, "{key} in {}", path.display()),
            Origin::Command(name) => write!(f, "{name} in CONFIG SET"),
        }
    }
}

/// Why settings were refused.
#[derive(Debug, Error)]
pub enum ConfigError {
    /// There is no setting of that name.
    #[error("unknown setting: {origin}{}", suggestion(.closest))]
    Unknown {
        origin: Origin,
        /// The setting that was perhaps meant.
        closest: Option<&'static str>,
    },
    /// The value is not of the setting's kind.
    #[error("bad value for {origin}: '{value}'; it must be {expected}")]
    BadValue {
        origin: Origin,
        /// The refused value; `<hidden>` for passwords.
        value: String,
        /// What the value should be.
        expected: &'static str,
    },
    /// The setting cannot change while the node runs.
    #[error("{name} can't be changed while the node runs")]
    Immutable {
        /// The setting, as CONFIG SET named it.
        name: String,
    },
    /// CONFIG SET names a parameter twice.
    #[error("{name} is given twice")]
    Duplicate {
        /// The parameter, as it was named the second time.
        name: String,
    },
    /// The parameter exists for Redis's clients only and has one value.
    #[error("Gyre keeps {name} at '{value}'")]
    Fixed { name: &'static str, value: String },
    /// Redis's one limit is two here.
    #[error("keys are on disk: max-data limits them, and memory the caches")]
    MaxMemory,
    /// More clients than the system has files for.
    #[error(
        "The operating system is not able to handle the specified number of clients, try with {possible}"
    )]
    TooManyClients {
        /// How many there may be.
        possible: usize,
    },
    /// Two settings contradict each other.
    #[error("{0}")]
    Contradiction(String),
    /// The file is not TOML.
    #[error("{path} is not valid TOML: {reason}", path = .path.display())]
    Syntax {
        path: PathBuf,
        /// What the TOML parser says, with the line.
        reason: String,
    },
    /// The file could not be read or written.
    #[error("cannot access {path}: {source}", path = .path.display())]
    Access { path: PathBuf, source: std::io::Error },
    /// CONFIG REWRITE without `--config`.
    #[error("The server is running without a config file")]
    NoFile,
}

impl ConfigError {
    /// The error of `CONFIG SET` or `CONFIG REWRITE` in RESP, code included, in Redis's words where it has some.
    pub fn reply_text(&self) -> String {
        match self {
            ConfigError::Unknown { origin: Origin::Command(name), .. } => {
                format!("ERR Unknown option or number of arguments for CONFIG SET - '{name}'")
            }
            ConfigError::BadValue { origin: Origin::Command(name), value, expected } => {
                failed(name, &reason(value, expected))
            }
            ConfigError::Immutable { name } => failed(name, "can't set immutable config"),
            ConfigError::Duplicate { name } => failed(name, "duplicate parameter"),
            ConfigError::Fixed { name, .. } => failed(name, &self.to_string()),
            ConfigError::MaxMemory => failed("maxmemory", &self.to_string()),
            ConfigError::TooManyClients { .. } => failed("maxclients", &self.to_string()),
            ConfigError::Access { source, .. } => format!("ERR Rewriting config file: {source}"),
            other => format!("ERR {other}"),
        }
    }
}

fn failed(name: &str, why: &str) -> String {
    format!("ERR CONFIG SET failed (possibly related to argument '{name}') - {why}")
}

/// Why `value` is not what is `expected`, in Redis's words for a number and for a choice.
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
