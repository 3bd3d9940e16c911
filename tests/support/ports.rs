//! Allocates free ports below the OS's ephemeral port range.

use std::net::TcpListener;
use std::sync::atomic::{AtomicU32, Ordering};

const FIRST_PORT: u32 = 12_000;
const PORT_COUNT: u32 = 8_000;
static NEXT_OFFSET: AtomicU32 = AtomicU32::new(0);

/// Returns a loopback port that has no listener. Each call returns a different port, so the tests in this
/// process do not collide.
pub(crate) fn find_free() -> u16 {
    reserve(1, is_free)
}

/// Finds `count` consecutive free ports for clients, and returns the first. The corresponding default peer
/// ports (each client port plus 10000) are also free.
pub(crate) fn find_free_range(count: u16) -> u16 {
    reserve(count, |port| is_free(port) && is_free(port + 10_000))
}

fn is_free(port: u16) -> bool {
    TcpListener::bind(("127.0.0.1", port)).is_ok()
}

/// Returns the first of `count` consecutive ports that satisfy `is_usable`. The ports are reserved before they
/// are checked, so that no other test receives one of them in the meantime.
fn reserve(count: u16, is_usable: impl Fn(u16) -> bool) -> u16 {
    // Derive the starting offset from the process ID, so that concurrent test processes try different ports.
    let start = std::process::id().wrapping_mul(67);
    for _ in 0..PORT_COUNT {
        let offset = NEXT_OFFSET.fetch_add(count.into(), Ordering::Relaxed);
        let first = u16::try_from(FIRST_PORT + start.wrapping_add(offset) % PORT_COUNT).unwrap();
        if (first..first + count).all(&is_usable) {
            return first;
        }
    }
    panic!("no free port");
}
