//! The handlers of the commands that need the connection or the node, grouped by topic.
//! [`handlers`](crate::client::handlers) maps each command to its handler.
//!
//! An *immediate* command replies without waiting for anything. Its handler takes either an
//! [`SyncCommandContext`](super::context::SyncCommandContext) or just the fields of it that the handler needs.
//! All other handlers are `async` functions that take a [`CommandContext`](super::state::CommandContext).

pub mod acl;
pub mod args;
pub mod client;
pub mod cluster;
pub mod cluster_keys;
pub mod config;
pub mod connection;
pub mod consistency;
#[cfg(test)]
pub mod fixtures;
pub mod flush;
pub mod functions;
pub mod gyre;
pub mod info;
pub mod latency;
pub mod migrate;
pub mod pubsub;
pub mod replicas;
pub mod scan;
pub mod scripting;
pub mod sentinel;
pub mod server;
pub mod slowlog;
#[cfg(test)]
mod tests;
pub mod transaction;
pub mod wait;
