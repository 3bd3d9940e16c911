//! The command handlers, grouped by topic. Each entry of the [command table](crate::client::table) refers to
//! its handler.
//!
//! An *immediate* command replies without waiting for anything. Its handler takes either an
//! [`ImmediateContext`] or just the fields of that context that the handler needs. All other handlers are
//! `async` functions that take a [`CommandContext`].

pub mod acl;
pub mod args;
pub mod bitfield;
pub mod bitmap;
pub mod bits;
pub mod blocking;
pub mod client;
pub mod cluster;
pub mod cluster_keys;
pub mod collections;
pub mod config;
pub mod connection;
pub mod consistency;
pub mod context;
pub mod dump;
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
pub mod multi_key;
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

/// The result of a command: a reply, or an error that the [`error`] module converts into a RESP error.
pub type CommandResult = Result<gyre_protocol::Reply, CommandError>;

/// The Redis version that Gyre reports. Client libraries use it to decide which features to enable. Gyre's
/// commands, replies and errors follow Redis 7.2. Gyre nevertheless reports 7.4, because redis-py enables its
/// client-side cache only for 7.4 and later.
pub const REDIS_VERSION: &str = "7.4.0";
