//! Serves client connections: parses requests, executes their commands and sends the replies.
//!
//! A [`connection`] reads its socket and drives its [`session`], which parses requests and looks up each
//! command in the command [`table`]. [`handlers`] runs the command, unless a [`fast_path`] starts it without
//! spawning a task. There are fast paths for writes to a collection ([`batch`], which combines pipelined
//! writes to the same key) and for reads of a collection ([`collection_read`]). The [`pipeline`] keeps the
//! replies in order until the connection sends them at the end of the event-loop iteration. [`http`] serves
//! HTTP clients.

pub mod channels;
pub mod connection;
pub mod connections;
pub mod session;

mod access;
pub mod acl;

pub mod handlers;
pub mod tracking;

pub mod batch;
pub mod collection_read;
pub mod fast_path;

mod http;
mod transaction_request;
mod watch;

pub mod commands;

#[expect(dead_code, reason = "the dispatcher for `Handler::Key` will use the support for string commands")]
pub mod pipeline;
#[expect(dead_code, reason = "the dispatcher for `Handler::Key` will use the support for string commands")]
pub mod render;

mod acknowledgments;
mod connection_table;
mod forwarding;
pub mod health;
pub mod metrics;
pub mod monitoring;
mod notifications;
mod pending_messages;
pub mod registry;
mod rpc;
pub mod scripts;
pub mod settings;
pub mod shared;
pub mod slowlog;
mod timeouts;
mod transaction;

pub use gyre_commands::{footprint, table};
