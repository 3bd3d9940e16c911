//! The harness for tests with real processes: nodes, clients and polling. Shared by `tests/blackbox` and
//! `tests/faults`.
#![allow(dead_code, reason = "each test binary uses only part of the harness")]

pub(crate) mod cart;
pub(crate) mod certificates;
pub(crate) mod client;
pub(crate) mod cluster;
pub(crate) mod node;
pub(crate) mod ports;

use std::fmt::Debug;
use std::thread;
use std::time::{Duration, Instant};

pub(crate) use client::{Client, Reply};
pub(crate) use cluster::Cluster;
pub(crate) use node::Node;

/// The timeout for a polled condition, sufficient for a busy machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// Polls a closure until it returns `Ok`, and returns that value. After [`PATIENCE`], panics with the
/// description of the condition and the last error.
pub(crate) fn eventually<T, E: Debug>(what: &str, look: impl FnMut() -> Result<T, E>) -> T {
    eventually_within(PATIENCE, what, look)
}

/// Like [`eventually`], with a custom timeout.
pub(crate) fn eventually_within<T, E: Debug>(
    patience: Duration,
    what: &str,
    mut look: impl FnMut() -> Result<T, E>,
) -> T {
    let deadline = Instant::now() + patience;
    loop {
        match look() {
            Ok(value) => return value,
            Err(reason) if Instant::now() > deadline => panic!("timed out waiting until {what}: {reason:?}"),
            Err(_) => thread::sleep(LOOK_EVERY),
        }
    }
}

/// Polls a closure until it returns `expected`.
pub(crate) fn eventually_equals<T: Debug + PartialEq>(what: &str, expected: &T, mut look: impl FnMut() -> T) {
    eventually(what, || {
        let seen = look();
        if seen == *expected { Ok(()) } else { Err(seen) }
    });
}
