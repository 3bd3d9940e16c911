//! Why not everything came over.

use std::io;
use std::path::{Path, PathBuf};

use redis::RedisError;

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
    #[error("{}: --keep is for whole keys, and this file has commands", file.display())]
    KeepsCommands { file: PathBuf },
    #[error("{}: it has SWAPDB, which Gyre has not; import it after BGREWRITEAOF, or a dump.rdb", file.display())]
    Swaps { file: PathBuf },
    /// Neither a URL nor a file.
    #[error("{name}: No such file or directory. A server is named redis://HOST:PORT")]
    NoSource { name: String },
    /// A command was not run, nor those behind it.
    #[error(
        "{reason}. The commands behind this one were not run: begin again with empty databases (FLUSHALL)"
    )]
    Replay { reason: String },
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

    pub(super) fn file(file: &Path, error: impl Into<gyre_rdb::Error>) -> ImportError {
        ImportError::File { file: file.to_path_buf(), error: error.into() }
    }

    pub(super) fn io(file: &Path) -> impl Fn(io::Error) -> ImportError {
        move |error| ImportError::file(file, error)
    }
}
