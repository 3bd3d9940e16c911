//! Writes of rows with large values.
//!
//! Each is committed in its own batch on a blocking thread, so that the event loop keeps serving other
//! requests and answering pings. The writes are serialized: they occupy only one disk thread, and small
//! writes do not have to wait for memtable flushes. A requester that waits for such a row receives progress
//! notifications. Rows commute, so their order does not matter.

use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use gyre_cluster::coordinator::{Shell as _, Ticket};
use gyre_cluster::message::Message;
use gyre_cluster::node::NodeId;
use gyre_storage::{
    Batch, Body, Cell, KeyRef, REPEATED_NAME_BYTES_MAX, Row, StorageError, Store, UnixMillis, Version,
};

use crate::peer::link::time_to_store;
use crate::peer::operands::Operands;
use crate::worker::turn::{blocking, reason};
use crate::worker::{Worker, storekeeping};

/// Size from which a value counts as large. One event-loop iteration commits hundreds of smaller ones in a
/// few milliseconds.
pub const LONG_BYTES: usize = 128 << 10;

/// A row with a [large](LONG_BYTES) body: a string, one element, or a patch of very many elements.
pub struct LongRow {
    ticket: Ticket,
    db: u8,
    key: Vec<u8>,
    cell: Cell,
    version: Version,
    expiry: Option<UnixMillis>,
    value: Bytes,
    /// The nodes for which to store a hint with the row.
    hints: Vec<NodeId>,
}

impl LongRow {
    /// Converts `row` if it is large, or else returns `None`.
    pub fn of(ticket: Ticket, row: &Row<'_>, operands: &mut Operands) -> Option<LongRow> {
        let Body::Value(value) = row.body else { return None };
        (value.len() + row.repeated_name_bytes() >= LONG_BYTES).then(|| LongRow {
            ticket,
            db: row.key.db,
            key: row.key.key.to_vec(),
            cell: row.cell,
            version: row.version,
            expiry: row.expiry,
            value: operands.share(value),
            hints: Vec::new(),
        })
    }

    /// Adds a hint for `target` to be stored with the row. Returns `false` if `key` and `missed` refer to
    /// another row.
    pub fn hint(&mut self, target: NodeId, key: KeyRef<'_>, missed: Version) -> bool {
        let is_own = (key.db, key.key, missed) == (self.db, &self.key[..], self.version);
        if is_own {
            self.hints.push(target);
        }
        is_own
    }

    /// Commits the row.
    fn commit(&self, store: &Store) -> Result<(), StorageError> {
        let key = KeyRef::new(self.db, &self.key);
        let LongRow { cell, version, expiry, .. } = *self;
        let mut batch = store.batch();
        let row = Row { key, cell, version, expiry, body: Body::Value(&self.value) };
        if row.repeated_name_bytes() > REPEATED_NAME_BYTES_MAX {
            // Only a repair is this large: a client's write, which must be atomic, is rejected at this limit.
            store.push_in_parts(&mut batch, row.patched_rows())?;
        } else {
            batch.push_shared(&row, Arc::new(self.value.clone()));
        }
        for target in &self.hints {
            store.hint(&mut batch, target.0, key, version);
        }
        store.commit_patiently(&mut batch)
    }
}

/// Interval between progress notifications to a waiting requester.
const TOLD_EVERY: Duration = Duration::from_millis(250);

/// Awaits the given future. While `has_progress` reports progress, periodically notifies the requester of `ticket`, which
/// restarts its timeout.
pub async fn moving<T>(
    worker: &Rc<Worker>,
    ticket: Ticket,
    mut is_moving: impl FnMut() -> bool,
    what: impl Future<Output = T>,
) -> T {
    let mut what = pin!(what);
    loop {
        if let Ok(result) = tokio::time::timeout(TOLD_EVERY, &mut what).await {
            return result;
        }
        if is_moving() {
            worker.step(|turn| match ticket {
                Ticket::Op(request) | Ticket::Versions(request) => turn.core.moved(request, turn.now.mono),
                Ticket::Peer { link, request, .. } | Ticket::Accepted { link, request, .. } => {
                    turn.shell.respond(link, &Message::Underway { request });
                }
                Ticket::Transaction(_) | Ticket::LogDeletion(_) | Ticket::Nobody => {}
            });
        }
    }
}

/// Stores `row` after the large rows queued before it, and reports the result to the coordinator.
pub async fn store(worker: Rc<Worker>, row: LongRow) {
    let store = Arc::clone(&worker.node().store);
    let (ticket, hash, clock) = (row.ticket, KeyRef::new(row.db, &row.key).hash64(), row.version.hlc);
    let (node, mut before) = (Arc::clone(worker.node()), 0);
    let mut takes_writes = || std::mem::replace(&mut before, node.store.commits()) != before;
    takes_writes();
    let turn = moving(&worker, ticket, &mut takes_writes, worker.node().long_rows.lock()).await;
    if let Ticket::Op(request) = ticket {
        let time = time_to_store(row.value.len());
        worker.step(|turn| turn.core.moved(request, turn.now.mono + time));
    }
    let touched = node.waits.touched(std::iter::once(hash));
    let result = moving(&worker, ticket, takes_writes, blocking(move || row.commit(&store))).await;
    node.waits.committed(&node.store, worker.now().wall, touched);
    drop(turn);
    if let Err(error) = &result {
        storekeeping::log(error, "commit");
        storekeeping::look(worker.node());
    }
    worker.step(|turn| match result {
        Ok(()) if turn.node.store.is_behind_change(hash, clock) => {
            turn.core.applied_behind_change(turn.shell, turn.now, ticket);
        }
        result => {
            let stored = result.map_err(|error| reason(&error));
            turn.core.applied(turn.shell, turn.now, ticket, stored);
        }
    });
}

/// Commits `batch`, a large transaction log entry, serialized with the large rows, and reports the result to
/// the coordinator.
pub async fn log(worker: Rc<Worker>, ticket: Ticket, mut batch: Batch) {
    let store = Arc::clone(&worker.node().store);
    let turn = worker.node().long_rows.lock().await;
    let result = blocking(move || store.commit_patiently(&mut batch)).await;
    drop(turn);
    if let Err(error) = &result {
        storekeeping::log(error, "commit");
        storekeeping::look(worker.node());
    }
    worker
        .step(|turn| turn.core.applied(turn.shell, turn.now, ticket, result.map_err(|error| reason(&error))));
}

#[cfg(test)]
mod tests {
    use gyre_storage::{Hlc, Kind, Patch, Place};

    use super::*;

    #[test]
    fn a_long_row_stays_in_its_cell() {
        let store = Store::in_memory();
        let mut patch = Patch::default();
        for number in 0..9_u8 {
            patch.put(Place::named(Kind::Set, &[number]), &[number; LONG_BYTES / 8], b"");
        }
        let version = Version { hlc: Hlc(5), node: 1 };
        let (key, body) = (KeyRef::new(0, b"set"), Body::Value(&patch.into_bytes()));
        let row = Row { key, cell: Cell::Patch, version, expiry: None, body };
        let long = LongRow::of(Ticket::Nobody, &row, &mut Operands::default()).unwrap();
        long.commit(&store).unwrap();
        let record = store.read(key).unwrap();
        assert_eq!(record.elements().map(|elements| elements.len(Kind::Set)), Some(9));
    }
}
