//! The `gyre` program.

use std::process::ExitCode;

/// The Rust code allocates from the same jemalloc as RocksDB does, so that the process has only one
/// allocator.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    gyre::main()
}
