//! Gyre: a leaderless, highly available, persistent key-value cluster that speaks the Redis protocol.
//!
//! This crate is the I/O shell around the pure cores of `gyre-cluster`: sockets, threads, settings and
//! commands. See ARCHITECTURE.md for an overview and the path of a request.
#![allow(
    unreachable_pub,
    reason = "this crate exports only `main`; `pub` marks the items that other modules may use"
)]

mod accept;
mod client;
mod config;
mod control;
mod error;
mod files;
mod identity;
mod logging;
mod net;
mod operator;
mod peer;
mod process;
mod server;
mod tls;
mod worker;

/// Runs the program with this process's arguments and environment.
pub fn main() -> std::process::ExitCode {
    operator::cli::run(server::serve)
}
