//! Serves client connections: parses requests, executes their commands and sends the replies.
//!
//! [`service`] reads each socket and drives its [`session`], which parses requests, looks up each command,
//! and starts it according to its [execution plan](gyre_executor::ExecutionPlan). The [`pipeline`] keeps the
//! replies in order until the [`connection`] sends them at the end of the event-loop iteration. [`http`]
//! serves HTTP clients.
//!
//! The modules are declared in layers, lowest first. No module imports from a later layer. Where execution is
//! recursive, a lower layer calls a trait that [`transaction`] implements: a script runs commands through
//! [`context::RunCommand`], and a command starts a transaction through [`gyre_executor::Host`].

// Node-wide state, and the parts of a session.
mod acknowledgments;
pub mod acl;
mod client_info;
mod connection_table;
pub mod databases;
pub mod health;
pub mod metrics;
mod pipeline;
mod registry;
mod render;
mod script_state;
mod settings;
pub mod shared;
mod slowlog;
mod spilled_argument;

// The state of a worker's connections, and the operations on it that run no command.
mod access;
mod connection;
mod connections;
pub mod state;
mod timeouts;
mod tracking;

// The context through which a command accesses keys.
mod context;

// Services that commands use.
pub mod acl_file;
pub mod acl_refresh;
mod blocking;
mod channels;
mod environment;
mod long_replies;
mod notifications;
mod rpc;
pub mod scripts;
mod submit;

// The handlers of server commands and RPCs.
pub mod commands;
mod handlers;
pub mod monitoring;
mod rpc_server;

// The server's implementation of `gyre_executor::Host`.
mod transaction;

// Dispatch and completion of requests.
mod http;
mod session;

// The worker's entry points.
mod service;

/// The Redis version that Gyre reports. Client libraries use it to decide which features to enable. Gyre's
/// commands, replies and errors follow Redis 7.2. Gyre nevertheless reports 7.4, because redis-py enables its
/// client-side cache only for 7.4 and later.
pub const REDIS_VERSION: &str = "8.8.0";
/// The Redis modules whose commands are built in, with their versions.
pub const MODULES: [(&str, i64); 2] = [("ReJSON", 80_800), ("bf", 80_800)];
