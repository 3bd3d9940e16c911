//! The functions that run commands, by what they are about. Rows of the command table name them.
//!
//! Those that answer at once take what they need of an [`ImmediateContext`]; all others are `async` functions over a [`CommandContext`].

pub mod acl;
pub mod args;
pub mod bitfield;
pub mod bitmap;
pub mod bits;
pub mod blocking;
pub mod client;
pub mod cluster;
pub mod cluster_keys;
pub mod config;
pub mod connection;
pub mod consistency;
pub mod context;
pub mod dump;
pub mod elements;
pub mod error;
pub mod expiry;
#[cfg(test)]
pub mod fixtures;
pub mod flush;
pub mod functions;
pub mod gather;
pub mod gyre;
pub mod hyperloglog;
pub mod info;
pub mod keys;
pub mod latency;
pub mod lcs;
pub mod multi;
pub mod object;
pub mod options;
pub mod pubsub;
pub mod read_ahead;
pub mod records;
pub mod replicas;
pub mod scan;
pub mod scripting;
pub mod server;
pub mod siblings;
pub mod slowlog;
pub mod sort;
pub mod streams;
pub mod strings;
pub mod subsequence;
#[cfg(test)]
mod tests;
pub mod transaction;
pub mod value;
pub mod wait;

pub use context::{CommandContext, ImmediateContext};
pub use error::CommandError;
pub use gyre_protocol::OwnedArgs as Arguments;

/// What a command answers: a reply, or an error that [`error`] turns into RESP text.
pub type CommandResult = Result<gyre_protocol::Reply, CommandError>;

/// The version of Redis that drivers switch features on by. Commands, replies and errors are those of 7.2; redis-py has its client-side cache
/// from 7.4 on.
pub const REDIS_VERSION: &str = "7.4.0";
