//! The I/O of hinted handoff: *replays* hints by sending the records of their keys to the node that missed a write.
//!
//! A collection with too many rows for one message is sent as a [delta](DeltaCursor), one batch at a time. Its hint
//! remains until the target has stored the last batch, because reads and health checks rely on hints to know that
//! the target is stale.

use std::rc::Rc;
use std::sync::Arc;

use gyre_cluster::control::ControlInput;
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::Outcome;
use gyre_storage::{DeltaCursor, Hint, Hlc, Projection, Record, Store};
use tokio::sync::Semaphore;

use crate::worker::Worker;
use crate::worker::disk::blocking;

/// The number of collections that a node sends in batches at the same time. Each has one batch in flight.
pub(super) const BATCHED_REPLAYS_MAX: usize = 2;

/// How the rows of a hinted key reach the target.
#[derive(Clone, Copy)]
enum Delivery {
    /// In one message. `missed_since` is the timestamp of the first write that the target missed.
    Record { missed_since: Hlc },
    /// In batches. A fallback also has to delete its rows afterward.
    Batches { first_batch: DeltaCursor, is_fallback: bool },
    /// By anti-entropy, for which the key's slot has been marked. A HyperLogLog has no deltas.
    AntiEntropy,
}

/// Replays `hints` to `target`, and reports the outcomes to the control plane. `batch_permits` enforces
/// [`BATCHED_REPLAYS_MAX`].
pub(super) async fn replay(
    worker: Rc<Worker>,
    target: NodeId,
    hints: Vec<Hint>,
    batch_permits: Arc<Semaphore>,
) {
    let with_role = |hint: Hint| (worker.inspect(|core| core.is_replica_of(hint.key())), hint);
    let (hints, store) = (Vec::from_iter(hints.into_iter().map(with_role)), Arc::clone(&worker.node().store));
    let planned: Vec<_> = blocking(move || {
        store.read_ahead(hints.iter().map(|(_, hint)| hint.key()));
        let plan = |(is_replica, hint)| (plan_delivery(&store, target, &hint, is_replica), hint);
        hints.into_iter().map(plan).collect()
    })
    .await;
    let (mut outcomes, mut in_flight, mut batched) =
        (Vec::with_capacity(planned.len()), Vec::new(), Vec::new());
    for (delivery, hint) in planned {
        match delivery {
            Delivery::Record { missed_since } => {
                let outcome = worker.execute(|core, shell, now, tag| {
                    core.replay(shell, now, tag, (target, missed_since), hint.key());
                });
                in_flight.push((hint, outcome));
            }
            Delivery::Batches { first_batch, is_fallback } => batched.push((hint, first_batch, is_fallback)),
            Delivery::AntiEntropy => outcomes.push((hint, Outcome::Replayed(Record::ABSENT))),
        }
    }
    for (hint, outcome) in in_flight {
        outcomes.push((hint, outcome.await));
    }
    let report = |outcomes| worker.node().notify_control(ControlInput::HintsReplayed { target, outcomes });
    report(outcomes);
    for (hint, first_batch, is_fallback) in batched {
        let _permit = batch_permits.acquire().await.expect("the semaphore is never closed");
        let outcome = send_batches(&worker, target, &hint, first_batch).await;
        if is_fallback && matches!(outcome, Outcome::Replayed(_)) {
            mark_orphaned_rows(&worker, &hint).await;
        }
        report(vec![(hint, outcome)]);
    }
}

/// Reads the key of `hint` into the row cache, and decides how to deliver it. May block.
fn plan_delivery(store: &Store, target: NodeId, hint: &Hint, is_replica: bool) -> Delivery {
    let key = hint.key();
    let missed_since = store.first_missed(target.0, key);
    // A fallback sends all its rows.
    let sent_since = if is_replica { missed_since } else { Hlc::ZERO };
    if store.is_too_large_to_send(key, sent_since) != Ok(true) {
        Delivery::Record { missed_since }
    } else if store.load(key).is_ok_and(|record| record.is_repaired_by_deltas()) {
        Delivery::Batches { first_batch: DeltaCursor::since(sent_since), is_fallback: !is_replica }
    } else if store.mark_for_repair(&[(key.slot(), hint.missed_hlc)]).is_ok() {
        Delivery::AntiEntropy
    } else {
        Delivery::Record { missed_since }
    }
}

/// Sends the batches of the hinted collection, from `first_batch` on. Returns the first failure, if any.
async fn send_batches(worker: &Rc<Worker>, target: NodeId, hint: &Hint, first_batch: DeltaCursor) -> Outcome {
    let mut next_batch = Some(first_batch);
    while let Some(cursor) = next_batch {
        let encoded_cursor = cursor.encode();
        let key = hint.key().with_projection(Projection::Delta(&encoded_cursor));
        // The cursor has selected the rows already, so the coordinator must not omit any of them.
        let send =
            worker.execute(|core, shell, now, tag| core.replay(shell, now, tag, (target, Hlc::ZERO), key));
        match send.await {
            Outcome::Replayed(batch) => next_batch = batch.elements().and_then(|batch| cursor.after(batch)),
            failure => return failure,
        }
    }
    Outcome::Replayed(Record::ABSENT)
}

/// Marks the slot of a collection that this fallback has delivered in batches, so that the handoff of orphaned
/// rows deletes the local copy.
async fn mark_orphaned_rows(worker: &Rc<Worker>, hint: &Hint) {
    let (store, mark) = (Arc::clone(&worker.node().store), (hint.key().slot(), hint.missed_hlc));
    if let Err(error) = blocking(move || store.mark_for_repair(&[mark])).await {
        tracing::warn!(%error, slot = mark.0, "cannot mark a slot for repair: its delivered rows stay on this node");
    }
}
