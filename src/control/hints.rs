//! The I/O of hinted handoff: *replays* hints by sending the records of their keys to the node that missed a write.

use std::rc::Rc;
use std::sync::Arc;

use gyre_cluster::control::ControlInput;
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::Outcome;
use gyre_storage::{Hint, Hlc, Record, Store};

use crate::worker::Worker;
use crate::worker::disk::blocking;

/// Replays `hints` to `target`, and reports the outcomes to the control plane.
pub(super) async fn replay(worker: Rc<Worker>, target: NodeId, hints: Vec<Hint>) {
    let with_role = |hint: Hint| (worker.inspect(|core| core.is_replica_of(hint.key())), hint);
    let (hints, store) = (Vec::from_iter(hints.into_iter().map(with_role)), Arc::clone(&worker.node().store));
    let prepared: Vec<_> = blocking(move || {
        store.read_ahead(hints.iter().map(|(_, hint)| hint.key()));
        let prepare = |(is_replica, hint)| (prepare_replay(&store, target, &hint, is_replica), hint);
        hints.into_iter().map(prepare).collect()
    })
    .await;
    let start = |(missed_since, hint): (Option<Hlc>, Hint)| {
        let send = |since| {
            worker.execute(|core, shell, now, tag| core.replay(shell, now, tag, (target, since), hint.key()))
        };
        (missed_since.map(send), hint)
    };
    let mut outcomes = Vec::with_capacity(prepared.len());
    for (pending_outcome, hint) in Vec::from_iter(prepared.into_iter().map(start)) {
        let outcome = match pending_outcome {
            Some(pending_outcome) => pending_outcome.await,
            // Anti-entropy will deliver the key, so the hint is no longer needed.
            None => Outcome::Replayed(Record::ABSENT),
        };
        outcomes.push((hint, outcome));
    }
    worker.node().notify_control(ControlInput::HintsReplayed { target, outcomes });
}

/// Reads the key of `hint` into the row cache, and returns the timestamp of the first write that `target` missed.
///
/// If the key is a collection with too many rows to send, marks its slot for repair and returns `None`. Anti-entropy
/// then sends the differences page by page.
fn prepare_replay(store: &Store, target: NodeId, hint: &Hint, is_replica: bool) -> Option<Hlc> {
    let key = hint.key();
    let missed_since = store.first_missed(target.0, key);
    // A fallback sends all its rows.
    let sent_since = if is_replica { missed_since } else { Hlc::ZERO };
    let is_left_to_repair = store.is_too_large_to_send(key, sent_since) == Ok(true)
        && store.mark_for_repair(&[(key.slot(), hint.missed_hlc)]).is_ok();
    (!is_left_to_repair).then_some(missed_since)
}
