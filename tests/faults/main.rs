//! Fault injection tests: real `gyre server` processes under load, while processes crash or freeze and the
//! network fails.
//!
//! Each scenario runs clients against the cluster ([`load`]), injects its faults, waits for the cluster to
//! recover, and then checks that every replica has every acknowledged write ([`verify`]). Finally, it prints
//! a table to standard error that lists the acknowledged operations, the failures by cause, and the periods
//! of unavailability.
//!
//! The scenarios in [`history`] instead record every operation, and check the history for isolation
//! anomalies.
//!
//! Scenarios with process faults ([`processes`]) run on the loopback interface. Scenarios with network faults
//! run in network namespaces ([`network`]), which require root and Linux. If no namespace can be created,
//! these scenarios print a warning and are skipped. Long scenarios are marked `#[ignore]`; `make faults` runs
//! all scenarios, including the long ones.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::cast_possible_truncation,
    reason = "a panic fails the test"
)]

mod bit_rot;
mod cart;
mod clocks;
mod datacenters;
mod disk;
mod drift;
mod frozen;
mod history;
mod ledger;
mod links;
mod load;
mod network;
mod processes;
mod report;
mod rng;
mod single_key;
mod sloppy;
mod storm;
#[path = "../support/mod.rs"]
mod support;
mod switch;
mod topology;
mod tracking;
mod verify;
