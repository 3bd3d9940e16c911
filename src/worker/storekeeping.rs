//! Keeping the store: once a second it is synced and tended. And what becomes of it: that it has failed, that its disk is full
//! or has room again is told once, to the workers, to peers and in the log.

use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::thread;
use std::time::Duration;

use gyre_cluster::control::Input;
use gyre_cluster::gossip::StoreState;
use gyre_storage::{DiskStats, FsyncPolicy, StorageError};

use crate::worker::node::Node;

/// How often the write-ahead log is synced under `appendfsync everysec`, and the disk looked at.
const EVERY: Duration = Duration::from_secs(1);

/// What was told of the store.
#[derive(Default)]
pub struct Announced {
    /// A [`StoreState`].
    state: AtomicU8,
    /// The disk will soon be full.
    is_low: AtomicBool,
}

/// Keeps the store of `node` until it is to `stop`.
pub fn run(node: &Node, stop: &AtomicBool) {
    while !stop.load(Ordering::Acquire) {
        thread::park_timeout(EVERY);
        let config = node.config.load();
        node.store.maintain(config.disk_reserve as u64);
        if config.appendfsync == FsyncPolicy::EverySecond {
            // What a failure means is told below.
            let _ = node.store.sync();
        }
        look(node);
        let disk = node.store.disk();
        if node.store_announced.is_low.swap(disk.is_low(), Ordering::AcqRel) != disk.is_low() && !disk.is_full
        {
            match warning(node) {
                Some(warning) => tracing::warn!("{warning}"),
                None => tracing::info!(free = disk.free, "the disk has enough room again"),
            }
        }
    }
}

/// Sees to it that everybody knows how it is with the store. Cheap if they do.
pub fn look(node: &Node) {
    let state = StoreState::of(&node.store);
    let told = &node.store_announced.state;
    if told.load(Ordering::Acquire) == state as u8 || told.swap(state as u8, Ordering::AcqRel) == state as u8
    {
        return;
    }
    match (state, node.store.poisoned()) {
        (StoreState::Well, _) => tracing::info!("the disk has room again: this node takes writes"),
        (_, Some(error)) => {
            tracing::error!(%error, "the store has failed: this node acknowledges no writes until it is started again");
        }
        _ => tracing::error!("{}", warning(node).unwrap_or_default()),
    }
    node.on_every_worker(|worker| {
        worker.step(|turn| turn.core.set_store(StoreState::of(&turn.node.store)));
    });
    node.tell_control(Input::Tick);
}

/// What an operator should know of the room on the disk.
pub fn warning(node: &Node) -> Option<String> {
    let disk = node.store.disk();
    let DiskStats { free, reserve, is_full, .. } = disk;
    let dir = node.config.load().dir.display().to_string();
    let what = match (is_full, disk.is_low()) {
        (true, _) => "the disk is full: this node takes no writes but deletions until there is more room",
        (false, true) => "the disk will soon be full: below disk-reserve this node takes no writes",
        (false, false) => return None,
    };
    Some(format!("{what} ({dir}: {} MiB free, disk-reserve {} MiB)", free >> 20, reserve >> 20))
}

/// Logs what could not be done with the store. That it has failed or is full was said once; what fails for that is no news. For
/// what is [incomplete](StorageError::Incomplete) others answer.
pub fn log(error: &StorageError, what: &str) {
    match error {
        StorageError::Poisoned { .. } | StorageError::Full { .. } | StorageError::Incomplete => {
            tracing::debug!(%error, "cannot {what}");
        }
        error => tracing::error!(%error, "cannot {what}"),
    }
}
