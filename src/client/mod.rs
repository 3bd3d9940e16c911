//! Serves client connections: parses requests, executes their commands and sends the replies.
//!
//! A [`connection`] reads its socket and drives its [`session`], which parses requests, looks up each command,
//! and starts it according to its [plan](gyre_executor::Plan). The [`pipeline`] keeps the replies in order until
//! the connection sends them at the end of the event-loop iteration. [`http`] serves HTTP clients.

pub mod channels;
pub mod connection;
pub mod connections;
pub mod session;

mod access;
pub mod acl;

pub mod handlers;
pub mod tracking;

mod http;

pub mod commands;

pub mod pipeline;
pub mod render;

mod acknowledgments;
mod connection_table;
pub mod health;
pub mod metrics;
pub mod monitoring;
mod notifications;
pub mod registry;
mod rpc;
pub mod scripts;
pub mod settings;
pub mod shared;
pub mod slowlog;
mod timeouts;
mod transaction;

pub use gyre_commands::{footprint, table};
