//! The handlers of the commands that need the connection or the node, grouped by topic.
//! [`handlers`](crate::client::handlers) maps each command to its handler.
//!
//! An *immediate* command replies without waiting for anything. Its handler takes either an
//! [`ImmediateContext`] or just the fields of that context that the handler needs. All other handlers are
//! `async` functions that take a [`CommandContext`].

pub mod acl;
pub mod args;
pub mod blocking;
pub mod client;
pub mod cluster;
pub mod cluster_keys;
pub mod config;
pub mod connection;
pub mod consistency;
pub mod context;
#[cfg(test)]
pub mod fixtures;
pub mod flush;
pub mod functions;
pub mod gyre;
pub mod info;
mod keyspace;
pub mod latency;
pub mod pubsub;
pub mod read_ahead;
pub mod replicas;
pub mod scan;
pub mod scripting;
pub mod server;
pub mod slowlog;
#[cfg(test)]
mod tests;
pub mod transaction;
pub mod wait;

pub use context::{CommandContext, ImmediateContext};
pub use gyre_commands::{CommandError, CommandResult, gather, options, siblings, value};
pub use gyre_protocol::OwnedArgs as Arguments;

/// The Redis version that Gyre reports. Client libraries use it to decide which features to enable. Gyre's
/// commands, replies and errors follow Redis 7.2. Gyre nevertheless reports 7.4, because redis-py enables its
/// client-side cache only for 7.4 and later.
pub const REDIS_VERSION: &str = "7.4.0";
