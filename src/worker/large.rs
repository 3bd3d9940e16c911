//! Writes of rows with large values.
//!
//! Each such row is committed in its own batch on a disk thread (a thread that may block), so that the event
//! loop keeps serving other requests and answering pings. A node writes only one large row at a time. Large
//! rows therefore occupy only one disk thread, and cannot fill RocksDB's memtables so fast that small writes
//! would have to wait for a flush.
//!
//! While a large row is waiting or being written, the coordinator that requested the write is notified of
//! progress, so that the request does not time out. Smaller rows may overtake a large one. That is harmless,
//! because storing the same rows in any order gives the same result. However, the rows that one transaction
//! writes to a key must become visible together, so they all count as one large row.

use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use gyre_cluster::coordinator::{CompletionTag, Shell as _};
use gyre_cluster::message::{Message, Reason};
use gyre_cluster::node::NodeId;
use gyre_storage::{
    Batch, Body, Cell, KeyRef, REPEATED_NAME_BYTES_MAX, Record, Row, StorageError, Store, UnixMillis,
    Version, repeated_name_bytes,
};

use crate::peer::link::time_to_store;
use crate::peer::shared_buffers::SharedBuffers;
use crate::worker::disk::{blocking, failure_reason};
use crate::worker::{Worker, maintenance};

/// A value of at least this size counts as large. Smaller values are committed on the event loop, which can
/// commit hundreds of them in a few milliseconds.
pub const LARGE_VALUE_BYTES: usize = 128 << 10;

/// A row with a [large](LARGE_VALUE_BYTES) body: a string, one element of a collection, or a *patch* (an
/// atomic update of several elements) with very many elements.
pub struct LargeRow {
    completion: CompletionTag,
    db: u8,
    key: Vec<u8>,
    /// The highest version in `content`.
    version: Version,
    content: Content,
    /// The nodes for which to store a hint with the row.
    hint_targets: Vec<NodeId>,
}

enum Content {
    Row {
        cell: Cell,
        expiry: Option<UnixMillis>,
        value: Bytes,
    },
    /// Several rows of the key.
    Record(Record),
    /// The rows of the staged chunk that has this key in the transaction log.
    StagedChunk(Vec<u8>),
}

impl LargeRow {
    /// Converts `row` to a `LargeRow` if it is large, or else returns `None`. The store writes a copy of the
    /// key name with each element of a patch, and these copies count toward the size of the patch.
    /// `completion` identifies the write when its result is reported to the coordinator.
    pub fn of(completion: CompletionTag, row: &Row<'_>, buffers: &mut SharedBuffers) -> Option<LargeRow> {
        let Body::Value(value) = row.body else { return None };
        (value.len() + row.repeated_name_bytes() >= LARGE_VALUE_BYTES).then(|| {
            let content = Content::Row { cell: row.cell, expiry: row.expiry, value: buffers.share(value) };
            LargeRow::new(completion, row.key, row.version, content)
        })
    }

    /// Like [`LargeRow::of`], for all `rows` of `key`. Returns `None` for a single register row.
    pub fn of_record(completion: CompletionTag, key: KeyRef<'_>, rows: &Record) -> Option<LargeRow> {
        (!rows.is_register_only() && rows.bytes() + name_bytes(key, rows) >= LARGE_VALUE_BYTES)
            .then(|| LargeRow::new(completion, key, rows.newest_version(), Content::Record(rows.clone())))
    }

    /// The rows of the [staged chunk](Store::push_staged_chunk) `entry_key`.
    pub fn of_staged_chunk(completion: CompletionTag, key: KeyRef<'_>, entry_key: &[u8]) -> LargeRow {
        LargeRow::new(completion, key, Version::ZERO, Content::StagedChunk(entry_key.to_vec()))
    }

    fn new(completion: CompletionTag, key: KeyRef<'_>, version: Version, content: Content) -> LargeRow {
        LargeRow { completion, db: key.db, key: key.key.to_vec(), version, content, hint_targets: Vec::new() }
    }

    fn bytes(&self) -> usize {
        match &self.content {
            Content::Row { value, .. } => value.len(),
            Content::Record(rows) => rows.bytes(),
            Content::StagedChunk(_) => LARGE_VALUE_BYTES,
        }
    }

    /// Adds a hint for `target` to be stored with the row. The hint says that `target` has missed the write
    /// of `key` at `missed_version`. If this row belongs to a different write, adds nothing and returns
    /// `false`.
    pub fn try_add_hint(&mut self, target: NodeId, key: KeyRef<'_>, missed_version: Version) -> bool {
        let is_same_row = (key.db, key.key, missed_version) == (self.db, &self.key[..], self.version);
        if is_same_row {
            self.hint_targets.push(target);
        }
        is_same_row
    }

    /// Commits the row.
    fn commit(&self, store: &Store) -> Result<(), StorageError> {
        let (key, version, mut batch) = (KeyRef::new(self.db, &self.key), self.version, store.batch());
        match &self.content {
            Content::Row { cell, expiry, value } => {
                let row = Row { key, cell: *cell, version, expiry: *expiry, body: Body::Value(value) };
                // As below. Only a faulty peer can send such a patch.
                if row.repeated_name_bytes() > REPEATED_NAME_BYTES_MAX {
                    store.push_in_batches(&mut batch, row.element_rows())?;
                } else {
                    batch.push_shared(&row, Arc::new(value.clone()));
                }
            }
            // The key name is stored with every element, and together these copies are too large for one
            // batch. Rows that are split over several batches are not written atomically. That is acceptable
            // because only a repair can reach this branch: a client's write, which must be atomic, is rejected
            // if it exceeds this limit.
            Content::Record(rows) if name_bytes(key, rows) > REPEATED_NAME_BYTES_MAX => {
                store.push_in_batches(&mut batch, rows.rows(key))?;
            }
            Content::Record(rows) => rows.for_each_row(key, |row| batch.push(row)),
            Content::StagedChunk(entry_key) => store.push_staged_chunk(&mut batch, key, entry_key)?,
        }
        for target in &self.hint_targets {
            store.add_hint(&mut batch, target.0, key, version);
        }
        store.commit_with_backpressure(&mut batch)
    }
}

/// The bytes that the elements in `rows` take on disk because each of them repeats the name of `key`.
fn name_bytes(key: KeyRef<'_>, rows: &Record) -> usize {
    // Short names do not count, so the elements of most keys need not be counted.
    let elements = rows.elements().filter(|_| repeated_name_bytes(key.key, 1) > 0);
    elements.map_or(0, |elements| repeated_name_bytes(key.key, elements.rows().count()))
}

/// Interval between progress notifications to the coordinator that is waiting for a request.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// Awaits `future`, and meanwhile calls `has_progress` every [`PROGRESS_INTERVAL`]. Each time that
/// `has_progress` returns `true`, this function notifies the local or remote coordinator that is waiting for
/// the request tagged `completion`. That coordinator then restarts the request's timeout.
pub async fn with_progress_reports<T>(
    worker: &Rc<Worker>,
    completion: CompletionTag,
    mut has_progress: impl FnMut() -> bool,
    future: impl Future<Output = T>,
) -> T {
    let mut future = pin!(future);
    loop {
        if let Ok(result) = tokio::time::timeout(PROGRESS_INTERVAL, &mut future).await {
            return result;
        }
        if has_progress() {
            worker.step(|tick| match completion {
                CompletionTag::Op(request)
                | CompletionTag::Versions(request)
                | CompletionTag::OwnCells(request) => {
                    tick.core.extend_deadline(request, tick.now.mono);
                }
                CompletionTag::Peer { link, request, .. }
                | CompletionTag::CasAccepted { link, request, .. } => {
                    tick.shell.respond(link, &Message::InProgress { request });
                }
                CompletionTag::Transaction(_) | CompletionTag::LogDeletion(_) | CompletionTag::Ignored => {}
            });
        }
    }
}

/// Awaits `future`, and reports progress for `tag` whenever the store has committed anything. Any commit
/// counts as progress, because it shows that the store is still working.
async fn with_commit_progress<F: Future>(worker: &Rc<Worker>, tag: CompletionTag, future: F) -> F::Output {
    let store = &worker.node().store;
    let mut previous_commits = store.commits();
    let has_progress = || std::mem::replace(&mut previous_commits, store.commits()) != previous_commits;
    with_progress_reports(worker, tag, has_progress, future).await
}

/// Logs a failed commit, announces the store's new state, and returns the reason for the coordinator.
fn report_failure(worker: &Worker, error: &StorageError) -> Reason {
    maintenance::log_error(error, "commit");
    maintenance::announce_state(worker.node());
    failure_reason(error)
}

/// Stores `row` after the large rows queued before it, and reports the result to the coordinator.
pub async fn store_row(worker: Rc<Worker>, row: LargeRow) {
    let store = Arc::clone(&worker.node().store);
    let (completion, hash, timestamp) =
        (row.completion, KeyRef::new(row.db, &row.key).hash64(), row.version.hlc);
    let node = worker.node();
    let guard = with_commit_progress(&worker, completion, node.large_row_lock.lock()).await;
    if let CompletionTag::Op(request) = completion {
        let store_time = time_to_store(row.bytes());
        worker.step(|tick| tick.core.extend_deadline(request, tick.now.mono + store_time));
    }
    let keys_with_waiters = node.wait_queues.keys_with_waiters(std::iter::once(hash));
    let result = with_commit_progress(&worker, completion, blocking(move || row.commit(&store))).await;
    node.wait_queues.wake_after_commit(&node.store, worker.now().wall, keys_with_waiters);
    drop(guard);
    let result = result.map_err(|error| report_failure(&worker, &error));
    worker.step(|tick| match result {
        Ok(()) if tick.node.store.may_have_newer_rmw(hash, timestamp) => {
            tick.core.on_applied_superseded(tick.shell, tick.now, completion);
        }
        result => tick.core.on_applied(tick.shell, tick.now, completion, result),
    });
}

/// Commits `batch`, which holds a large entry of the transaction log (the stored intents and votes of
/// transactions), and reports the result to the coordinator. The commit takes the same lock as the writes of
/// large rows, so only one large write of either kind runs at a time.
pub async fn commit_transaction_log_entry(worker: Rc<Worker>, completion: CompletionTag, mut batch: Batch) {
    let store = Arc::clone(&worker.node().store);
    let commit = async {
        let _guard = worker.node().large_row_lock.lock().await;
        blocking(move || store.commit_log_entries(&mut batch)).await
    };
    let result = with_commit_progress(&worker, completion, commit).await;
    let result = result.map_err(|error| report_failure(&worker, &error));
    worker.step(|tick| tick.core.on_applied(tick.shell, tick.now, completion, result));
}

#[cfg(test)]
mod tests {
    use gyre_storage::{ElementId, ElementKind, Hlc, Patch};

    use super::*;

    #[test]
    fn a_large_patch_is_committed_as_the_elements_of_a_collection() {
        let store = Store::in_memory();
        let mut patch = Patch::default();
        for number in 0..9_u8 {
            patch.put(
                ElementId::from_name(ElementKind::Set, &[number]),
                &[number; LARGE_VALUE_BYTES / 8],
                b"",
            );
        }
        let version = Version { hlc: Hlc(5), node: 1 };
        let (key, body) = (KeyRef::new(0, b"set"), Body::Value(&patch.into_bytes()));
        let row = Row { key, cell: Cell::Patch, version, expiry: None, body };
        let large_row = LargeRow::of(CompletionTag::Ignored, &row, &mut SharedBuffers::default()).unwrap();
        large_row.commit(&store).unwrap();
        let record = store.read(key).unwrap();
        assert_eq!(record.elements().map(|elements| elements.len(ElementKind::Set)), Some(9));
    }
}
