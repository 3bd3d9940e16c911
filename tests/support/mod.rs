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

/// How long to wait for a polled condition to become true. This timeout is long enough even for a busy
/// machine.
pub(crate) const POLL_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Polls a closure until it returns `Ok`, and returns that value. After [`POLL_TIMEOUT`], panics with the
/// description of the condition and the last error.
pub(crate) fn eventually<T, E: Debug>(condition: &str, poll: impl FnMut() -> Result<T, E>) -> T {
    eventually_within(POLL_TIMEOUT, condition, poll)
}

/// Like [`eventually`], with a custom timeout.
pub(crate) fn eventually_within<T, E: Debug>(
    timeout: Duration,
    condition: &str,
    mut poll: impl FnMut() -> Result<T, E>,
) -> T {
    let deadline = Instant::now() + timeout;
    loop {
        match poll() {
            Ok(value) => return value,
            Err(reason) if Instant::now() > deadline => {
                panic!("timed out waiting until {condition}: {reason:?}")
            }
            Err(_) => thread::sleep(POLL_INTERVAL),
        }
    }
}

/// Polls a closure until it returns `expected`.
pub(crate) fn eventually_equals<T: Debug + PartialEq>(
    condition: &str,
    expected: &T,
    mut poll: impl FnMut() -> T,
) {
    eventually(condition, || {
        let actual = poll();
        if actual == *expected { Ok(()) } else { Err(actual) }
    });
}
