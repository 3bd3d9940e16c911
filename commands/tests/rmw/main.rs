//! Property tests of read-modify-writes (RMWs) across all types of value.
#![cfg(test)]

mod chain;
mod commands;
mod tombstone_gc;
