//! The errors with which `gyre server` exits.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use gyre_storage::StorageError;

use crate::config::ConfigError;
use crate::tls::TlsError;

/// An error that prevents a node from starting, or stops a running node.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The TLS certificates cannot be loaded.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The data directory cannot be created, read or modified.
    #[error("cannot use the data directory {dir}: {source} (check the `dir` setting)", dir = dir.display())]
    Directory { dir: PathBuf, source: io::Error },
    /// The data directory is itself a RocksDB database, probably the store inside the intended data directory.
    #[error("{dir} contains a RocksDB database; if it is the store of a Gyre node, set `dir` to its parent directory", dir = dir.display())]
    DirectoryIsStore { dir: PathBuf },
    /// The Unix socket cannot be bound.
    #[error("cannot listen on {path}: {source} (check the `unixsocket` setting)", path = path.display())]
    UnixSocket { path: PathBuf, source: io::Error },
    /// The configured ACL users cannot be read.
    #[error("{reason}")]
    AclFile { reason: String },
    /// A port cannot be bound.
    #[error("cannot listen on {address}: {source} (check the `{setting}` setting)")]
    Listen {
        address: SocketAddr,
        /// The setting that specifies the port.
        setting: &'static str,
        source: io::Error,
    },
    /// The store is so badly corrupted that the node cannot start. A salvage, which copies the readable data
    /// into a new store, is not possible, because only a running node can perform one.
    #[error(
        "{reason}\nIf other nodes have replicas of this node's data, move {dir} away and start this node \
         with the same settings. If its address has changed, give its previous ID as `--node-id` (`gyre status \
         --json` on another node shows the ID). The node then restores its data from the other replicas. If there are no other \
         replicas, restore the directory from a copy.",
        dir = dir.display()
    )]
    Corrupt {
        dir: PathBuf,
        /// The error that describes the corruption and its location.
        reason: StorageError,
    },
    /// The store cannot be opened or read.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The stored identity or cluster metadata is corrupt, or contradicts the settings.
    #[error("{reason}")]
    Identity {
        /// A message that describes the problem and how to fix it.
        reason: String,
    },
    /// The node stopped itself after a fatal error.
    #[error("this node has stopped: {reason}")]
    Fatal {
        /// The problem that the operator must fix.
        reason: String,
    },
    /// The OS failed to provide a thread, a signal handler or a similar resource.
    #[error("cannot start: {0}")]
    System(#[from] io::Error),
}
