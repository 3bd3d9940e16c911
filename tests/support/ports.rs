//! Allocates free ports below the OS's ephemeral port range.

use std::net::TcpListener;
use std::sync::atomic::{AtomicU32, Ordering};

const FIRST_PORT: u32 = 12_000;
const PORT_COUNT: u32 = 8_000;
static NEXT_OFFSET: AtomicU32 = AtomicU32::new(0);

/// Returns a loopback port that has no listener. Each call returns a different port, so the tests in this
/// process do not collide.
pub(crate) fn find_free() -> u16 {
    // Derive the starting offset from the process ID, so that concurrent test processes try different ports.
    let start = std::process::id().wrapping_mul(67);
    for _ in 0..PORT_COUNT {
        let offset = NEXT_OFFSET.fetch_add(1, Ordering::Relaxed);
        let port = u16::try_from(FIRST_PORT + start.wrapping_add(offset) % PORT_COUNT).unwrap();
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return port;
        }
    }
    panic!("no free port");
}

/// Finds `count` consecutive free ports for clients, and returns the first. The corresponding default peer
/// ports (each client port plus 10000) are also free.
pub(crate) fn find_free_range(count: u16) -> u16 {
    let is_free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    for _ in 0..PORT_COUNT {
        let first = find_free();
        if (first..first + count).all(|port| is_free(port) && is_free(port + 10_000)) {
            NEXT_OFFSET.fetch_add(u32::from(count), Ordering::Relaxed);
            return first;
        }
    }
    panic!("no free range of ports");
}
