//! The `gyre` program.

use std::process::ExitCode;

/// Rust and RocksDB share one allocator.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    gyre::main()
}
