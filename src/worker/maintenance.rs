//! Store maintenance: syncs the write-ahead log to disk and checks disk space once per second. When the store
//! fails, becomes full or becomes writable again, that change is *announced* once: it is logged, and the
//! workers and the peers are notified.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use gyre_cluster::control::ControlInput;
use gyre_cluster::gossip::StoreHealth;
use gyre_storage::{DiskStats, FsyncPolicy, StorageError};

use crate::process;
use crate::worker::node::Node;

/// Interval of the disk space check, and of write-ahead log syncs under `appendfsync everysec`.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);

const PAGING_INTERVAL: Duration = Duration::from_millis(100);

/// Interval at which the size of the row cache is adjusted.
const MEMORY_INTERVAL: Duration = Duration::from_millis(50);

/// Runs the maintenance loop of `node`'s store until `should_stop` is set.
pub fn run(node: &Node, should_stop: &AtomicBool) {
    while !should_stop.load(Ordering::Acquire) {
        thread::park_timeout(MAINTENANCE_INTERVAL);
        let config = node.config.load();
        node.store.maintain(config.disk_reserve as u64);
        if config.appendfsync == FsyncPolicy::EverySecond {
            // A failure changes the store's state, which is announced below.
            let _ = node.store.sync();
        }
        announce_state(node);
        let disk = node.store.disk_stats();
        if node.announced_store_state.is_disk_space_low.swap(disk.is_low(), Ordering::AcqRel) != disk.is_low()
            && !disk.is_full
        {
            match disk_space_warning(node) {
                Some(warning) => tracing::warn!("{warning}"),
                None => tracing::info!(free = disk.free_bytes, "the disk has enough free space again"),
            }
        }
    }
}

/// Limits the resident memory of the process until `should_stop` is set: first releases the allocator's free pages,
/// and then shrinks the row cache. This needs its own thread, because the other loops wait for the disk just when
/// buffers grow.
pub fn run_memory_control(node: &Node, should_stop: &AtomicBool) {
    let pressure_percent = || {
        let resident_bytes = usize::try_from(process::resident_bytes()).unwrap_or(usize::MAX);
        node.config.load().memory_pressure_percent(resident_bytes)
    };
    while !should_stop.load(Ordering::Acquire) {
        let mut percent = pressure_percent();
        if percent > 0 {
            process::release_free_memory();
            percent = pressure_percent();
        }
        node.store.balance_memory(percent);
        thread::park_timeout(MEMORY_INTERVAL);
    }
}

/// Maintains the paged collections and the change index of `node`'s store until `should_stop` is set.
pub fn run_paging(node: &Node, should_stop: &AtomicBool) {
    while !should_stop.load(Ordering::Acquire) {
        if let Err(error) = node.store.maintain_change_index() {
            log_error(&error, "maintain the change index");
        }
        match node.store.maintain_pages() {
            Ok(true) => {}
            Ok(false) => thread::park_timeout(PAGING_INTERVAL),
            Err(error) => {
                log_error(&error, "maintain the pages of large collections");
                thread::park_timeout(MAINTENANCE_INTERVAL);
            }
        }
    }
}

/// Announces the store's state if it has changed since the last announcement. If it has not changed, the call
/// is cheap.
pub fn announce_state(node: &Node) {
    let health = StoreHealth::of(&node.store);
    let announced_health = &node.announced_store_state.health;
    if announced_health.load(Ordering::Acquire) == health as u8
        || announced_health.swap(health as u8, Ordering::AcqRel) == health as u8
    {
        return;
    }
    match (health, node.store.poison_error()) {
        (StoreHealth::Healthy, _) => {
            tracing::info!("the disk has free space again: this node accepts writes");
        }
        (_, Some(error)) => {
            tracing::error!(%error, "the store has failed: this node acknowledges no writes until it is restarted");
        }
        _ => tracing::error!("{}", disk_space_warning(node).unwrap_or_default()),
    }
    node.on_every_worker(|worker| {
        worker.step(|tick| tick.core.set_store_health(StoreHealth::of(&tick.node.store)));
    });
    node.notify_control(ControlInput::Tick);
}

/// A warning for the operator if the disk is full or nearly full.
pub fn disk_space_warning(node: &Node) -> Option<String> {
    let disk = node.store.disk_stats();
    let DiskStats { free_bytes, reserve_bytes, is_full, .. } = disk;
    let dir = node.config.load().dir.display().to_string();
    let message = match (is_full, disk.is_low()) {
        (true, _) => "the disk is full: this node rejects all writes except deletes until space is freed",
        (false, true) => {
            "the disk will soon be full: this node will reject writes once free space is below disk-reserve"
        }
        (false, false) => return None,
    };
    Some(format!(
        "{message} ({dir}: {} MiB free, disk-reserve {} MiB)",
        free_bytes >> 20,
        reserve_bytes >> 20
    ))
}

/// Logs a failed store operation. Two kinds of error are logged only at debug level. The first kind means
/// that the store has failed or is full, which [`announce_state`] already logs once. The second kind is the
/// rejected read of an [incomplete](StorageError::Incomplete) slot (one for which this node may have lost
/// data). That error is harmless, because other replicas serve the read.
pub fn log_error(error: &StorageError, operation: &str) {
    match error {
        StorageError::Poisoned { .. } | StorageError::Full { .. } | StorageError::Incomplete => {
            tracing::debug!(%error, "cannot {operation}");
        }
        error => tracing::error!(%error, "cannot {operation}"),
    }
}

/// Returns the value of `result`, or logs its error and returns `None`.
pub fn ok_or_log<T>(result: Result<T, StorageError>, operation: &'static str) -> Option<T> {
    result.inspect_err(|error| log_error(error, operation)).ok()
}
