//! Black-box tests: they start real `gyre server` processes on the loopback interface, and access them as an
//! ordinary client would.
//!
//! Every node has a temporary data directory, listens on free ports, and is killed when its test ends.
//! Instead of sleeping, a test polls until the state that it needs has been reached or a timeout has elapsed
//! ([`support::eventually`]).
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::cast_possible_truncation,
    reason = "a panic fails the test"
)]

mod amplification;
mod atomicity;
mod authentication;
mod backup;
mod batching;
mod bootstrap;
mod clones;
mod collections;
mod compaction;
mod concurrency;
mod consumers;
mod datacenters;
mod disks;
mod durability;
mod eviction;
mod expiry;
mod health;
mod http;
mod import;
mod large;
mod large_transactions;
mod locality;
mod long_strings;
mod memory;
mod monitoring;
mod opacity;
mod operator;
mod outages;
mod paged;
mod paged_payloads;
mod paged_streams;
mod pipelines;
mod pubsub;
mod redis_8;
mod redis_conf;
mod repair;
mod scripts;
mod security;
mod siblings;
mod subscription_order;
#[path = "../support/mod.rs"]
mod support;
mod tls;
mod tombstone_gc;
mod tracking;
mod transactions;
mod users;
mod wait;
mod whole_keyspace;
mod wire;
