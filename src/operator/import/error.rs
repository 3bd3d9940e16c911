//! Why not everything came over.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

use redis::RedisError;

use super::UNFINISHED;
use crate::operator::status::StatusError;

/// Why not everything came over.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The cluster cannot be reached, or takes nothing.
    #[error("{0}. What was written stays; the command may run again")]
    Cluster(#[from] StatusError),
    /// The server that has the keys cannot be reached, or refuses.
    #[error("{name}: {reason}")]
    Server { name: String, reason: String },
    #[error("{}: {error}", file.display())]
    File { file: PathBuf, error: gyre_rdb::Error },
    /// A directory that is none of an append-only file.
    #[error("{}: there is no file there that ends in .manifest; name a dump.rdb or an appendonlydir", directory.display())]
    NoManifest { directory: PathBuf },
    /// A manifest that lists no file, or has a line that names none.
    #[error("{}: this manifest is empty or damaged; nothing was imported", file.display())]
    BadManifest { file: PathBuf },
    #[error("{}: it has SWAPDB, which Gyre has not; import it after BGREWRITEAOF, or a dump.rdb", file.display())]
    Swaps { file: PathBuf },
    /// Neither a URL nor a file.
    #[error("{name}: No such file or directory. A server is named redis://HOST:PORT")]
    NoSource { name: String },
    /// The staging node failed before anything was copied from it.
    #[error(
        "cannot replay the file on a temporary node in {}: {reason}. Nothing was written to the cluster. If that directory is missing or \
         full, set TMPDIR to another one",
        std::env::temp_dir().display()
    )]
    Staging { reason: String },
    /// The import stopped after it may have written some keys.
    #[error("{reason}. {UNFINISHED}")]
    Unfinished { reason: String },
    /// The handlers for SIGINT and SIGTERM cannot be installed.
    #[error("cannot handle signals: {0}")]
    Signals(io::Error),
    /// All else came over.
    #[error("{count} could not be brought over:\n  {examples}")]
    Incomplete { count: u64, examples: String },
}

impl ImportError {
    pub(super) fn server(name: &str, error: &RedisError) -> ImportError {
        let late = "it does not answer in time; with rediss://, does that port speak TLS?";
        let reason = if error.is_timeout() { late.to_string() } else { error.to_string() };
        ImportError::Server { name: name.to_string(), reason }
    }

    pub(super) fn staging(error: impl Display) -> ImportError {
        ImportError::Staging { reason: error.to_string() }
    }

    /// The same error with what it means for the cluster.
    pub(super) fn unfinished(self) -> ImportError {
        ImportError::Unfinished { reason: self.into_reason() }
    }

    /// The same error, if it came from writing to the staging node instead of the cluster.
    pub(super) fn while_staging(self) -> ImportError {
        if let ImportError::Cluster(error) = self { ImportError::staging(error) } else { self }
    }

    /// The cause, without a statement on the state of the cluster.
    fn into_reason(self) -> String {
        match self {
            ImportError::Cluster(error) => error.to_string(),
            ImportError::Staging { reason } => format!("the staging node: {reason}"),
            other => other.to_string(),
        }
    }

    pub(super) fn file(file: &Path, error: impl Into<gyre_rdb::Error>) -> ImportError {
        ImportError::File { file: file.to_path_buf(), error: error.into() }
    }

    pub(super) fn io(file: &Path) -> impl Fn(io::Error) -> ImportError {
        move |error| ImportError::file(file, error)
    }
}
