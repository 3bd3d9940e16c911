//! Import and export errors.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

use gyre_commands::error::ErrorCode;
use redis::{ErrorKind, RedisError};

use super::UNFINISHED;
use crate::operator::status::{CliError, error_code, error_text};

/// The reason why an import or export failed or is incomplete.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The cluster is unreachable or rejects writes.
    #[error("{0}. Data already written is kept, and it is safe to run the command again")]
    Cluster(#[from] CliError),
    /// The source server is unreachable or returned an error.
    #[error("{name}: {reason}")]
    Server { name: String, reason: String },
    /// A file cannot be read or written, or its contents are invalid.
    #[error("{}: {error}", file.display())]
    File { file: PathBuf, error: gyre_rdb::Error },
    /// The source is a file of zero bytes, which usually means that copying it has failed.
    #[error("{}: the file is empty; nothing was imported", file.display())]
    EmptyFile { file: PathBuf },
    /// The source is a directory without a manifest, so it is not a Redis `appendonlydir`.
    #[error("{}: the directory has no .manifest file; specify a dump.rdb or an appendonlydir, or use `gyre restore` for a Gyre backup", directory.display())]
    NoManifest { directory: PathBuf },
    /// The manifest lists no files, or has a malformed line.
    #[error("{}: the manifest is empty or corrupt; nothing was imported", file.display())]
    BadManifest { file: PathBuf },
    /// The append-only file contains a `SWAPDB` command.
    #[error(
        "{}: the file contains SWAPDB, which Gyre does not support; run BGREWRITEAOF in Redis first, or \
         import a dump.rdb",
        file.display()
    )]
    UnsupportedSwapDb { file: PathBuf },
    /// The source is a malformed URL.
    #[error(
        "the URL must have the form redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE] (rediss:// for TLS). Percent-encode special characters in the password, such as @ as %40"
    )]
    BadUrl,
    /// The source is neither a URL nor an existing file.
    #[error("{name}: No such file or directory. To import from a server, use redis://HOST:PORT")]
    NoSource { name: String },
    /// The staging node (the temporary node on which an append-only file is replayed) failed before any of
    /// its keys were copied to the cluster.
    #[error(
        "cannot replay the file on a temporary node in {}: {reason}. Nothing was written to the cluster. If that directory is missing or \
         full, set TMPDIR to another one",
        std::env::temp_dir().display()
    )]
    Staging { reason: String },
    /// The import stopped early. Some keys may already have been written to the cluster.
    #[error("{reason}. {UNFINISHED}")]
    Unfinished { reason: String },
    /// The export failed, and its partial output was deleted.
    #[error("{reason}. The export has failed, and {} was not written", file.display())]
    ExportFailed { file: PathBuf, reason: String },
    #[error("the source and the cluster differ; differences: {count}")]
    Differences { count: u64 },
    #[error(
        "the cluster is not empty, and a replica would delete its keys. Nothing was changed; use --replace to proceed"
    )]
    NotEmpty,
    #[error("{}: the file belongs to another source or cluster; use --replace to start over", file.display())]
    ForeignState { file: PathBuf },
    #[error("the slots of the source have moved, or a master has failed over; use --replace to start over")]
    SourceChanged,
    #[error("interrupted before the snapshot was imported: the cluster is incomplete")]
    NoSnapshot,
    #[error(
        "the source is still being written, so the cluster is not up to date. Run the command again with --state or --replace, and stop the writers before the cutover"
    )]
    SourceNotIdle,
    /// TLS options were given for a source whose URL does not select TLS.
    #[error("the TLS options of the source need a URL that begins with rediss://")]
    SourceWithoutTls,
    /// The handlers for SIGINT and SIGTERM cannot be installed.
    #[error("cannot handle signals: {0}")]
    Signals(io::Error),
    /// `count` keys, commands or function libraries could not be imported. Everything else was imported.
    #[error("{count} of the keys, commands and function libraries could not be imported:\n  {examples}")]
    SomeItemsFailed { count: u64, examples: String },
}

impl ImportError {
    pub(super) fn server(name: &str, error: &RedisError) -> ImportError {
        let timeout_message = "the server timed out; if the URL is rediss://, check that the port uses TLS";
        let reason = match error.kind() {
            _ if error.is_timeout() => timeout_message.to_string(),
            ErrorKind::AuthenticationFailed => {
                "the user name or the password is wrong, or the server needs no password".to_string()
            }
            _ if error_code(error) == ErrorCode::NoAuth => {
                "the server requires a password: use the URL redis://[USER]:PASSWORD@HOST:PORT".to_string()
            }
            _ => error_text(error).trim_end_matches('.').to_string(),
        };
        ImportError::Server { name: name.to_string(), reason }
    }

    /// An error in a payload, which may be in a temporary file.
    pub(super) fn payload(error: impl Into<gyre_rdb::Error>) -> ImportError {
        ImportError::file(&std::env::temp_dir(), error)
    }

    pub(super) fn staging(error: impl Display) -> ImportError {
        ImportError::Staging { reason: error.to_string() }
    }

    /// Converts the error to [`ImportError::Unfinished`], whose message also tells the operator that the
    /// cluster has only some of the keys.
    pub(super) fn into_partial_import_error(self) -> ImportError {
        ImportError::Unfinished { reason: self.into_reason() }
    }

    /// Converts the error to [`ImportError::ExportFailed`], for an export to `file`.
    pub(super) fn into_export_error(self, file: &Path) -> ImportError {
        ImportError::ExportFailed { file: file.to_path_buf(), reason: self.into_reason() }
    }

    /// Converts an [`ImportError::Cluster`] to an [`ImportError::Staging`], and leaves other errors
    /// unchanged. Use it when the failed writes went to the staging node rather than to the cluster.
    pub(super) fn into_staging_error(self) -> ImportError {
        if let ImportError::Cluster(error) = self { ImportError::staging(error) } else { self }
    }

    /// The cause of the error, without the sentences that tell the operator what has been written to the
    /// cluster.
    fn into_reason(self) -> String {
        match self {
            ImportError::Cluster(error) => error.to_string(),
            ImportError::Staging { reason } => {
                format!("the temporary node that replays the file has failed: {reason}")
            }
            other => other.to_string(),
        }
    }

    pub(super) fn file(file: &Path, error: impl Into<gyre_rdb::Error>) -> ImportError {
        ImportError::File { file: file.to_path_buf(), error: error.into() }
    }

    /// Returns a function, for use with `map_err`, that converts an I/O error on `file` to an
    /// [`ImportError::File`].
    pub(super) fn io(file: &Path) -> impl Fn(io::Error) -> ImportError {
        move |error| ImportError::file(file, error)
    }
}
