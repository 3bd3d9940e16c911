//! Black-box tests: real `gyre server` processes on loopback, talked to as any client would.
//!
//! Every node runs in a temporary directory, on free ports, and is killed when its test ends. Nothing waits by the
//! clock: each step waits for the state it needs ([`support::eventually`]), with a bound.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::cast_possible_truncation,
    reason = "what does not hold fails the test"
)]

mod amplification;
mod authentication;
mod backup;
mod collections;
mod concurrency;
mod copies;
mod durability;
mod eviction;
mod expiry;
mod forming;
mod health;
mod http;
mod import;
mod large;
mod memory;
mod operator;
mod outages;
mod pipelines;
mod pubsub;
mod purge;
mod repair;
mod scripts;
mod security;
mod seeing;
mod siblings;
#[path = "../support/mod.rs"]
mod support;
mod tls;
mod tracking;
mod transactions;
mod users;
mod wait;
mod whole_keyspace;
mod wire;
