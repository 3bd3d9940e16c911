//! Checks hinted handoff: once all hints are delivered, every replica must have each acknowledged row,
//! without the help of read repair. This is the part of invariant 6 (convergence) in `docs/simulation.md`
//! that holds even without anti-entropy.
//!
//! Only the newest row of each key is checked. A row is exempt from the check if its hint may have been lost
//! in one of the following ways, because only anti-entropy can then deliver the row:
//!
//! - The row's coordinator stopped before it could detect which replicas had not responded.
//! - A request that asked another node to store the hint was lost.
//! - The hint expired, there was no space for it, or the hint holder's store failed.
//! - A machine lost unsynced data.

use std::collections::BTreeSet;

use gyre_cluster::actor::has_own_cell;
use gyre_cluster::ring::Ring;
use gyre_storage::{KeyRef, PREFIX_END, Version, is_same_process};

use super::chunks::value_version;
use super::{Checkers, Verdict, ensure};
use crate::history::{History, Key, OperationStatus};
use crate::node::{Node, Process, node_id};
use crate::plan::RunPlan;
use crate::queue::{Micros, SECOND};

/// The longest time that a coordinator may take to create the hints for a row, counted from the start of the
/// write.
const HINT_CREATION_TIME_MAX: Micros = 10 * SECOND;

/// A hint that is not stored yet, because it is still in a message or in an uncommitted batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PendingHint {
    pub(crate) key: usize,
    pub(crate) version: Version,
    /// The ID of the replica that has missed the row.
    pub(crate) target: u64,
}

/// Tracks the events in which hints may have been lost. The rows that those hints were for are exempt from
/// the check.
#[derive(Default)]
pub(crate) struct HandoffChecker {
    /// Hints that were requested but are not yet stored.
    pending_hints: BTreeSet<PendingHint>,
    /// The key index and the version of each row for which a hint was not stored.
    exempt_rows: BTreeSet<(usize, Version)>,
    /// Every stop of a process, as the index of the node and the time of the stop.
    process_stops: Vec<(usize, Micros)>,
    /// The most recent time at which a machine lost rows or a hint expired.
    last_loss_at: Option<Micros>,
    /// Whether a disk failure may have left orphaned rows on a fallback. This happens if the fallback deletes
    /// a hint, but then fails to delete the rows that it held for that hint.
    has_orphaned_rows: bool,
}

impl HandoffChecker {
    /// Records that a node has asked another node to store a hint.
    pub(crate) fn record_hint_request(&mut self, hint: PendingHint) {
        self.pending_hints.insert(hint);
    }

    /// Records that a hint was stored.
    pub(crate) fn record_stored_hint(&mut self, hint: PendingHint) {
        self.pending_hints.remove(&hint);
    }

    /// Exempts a row from the check, because a hint for it will not be stored.
    pub(crate) fn exempt_row(&mut self, key: usize, version: Version) {
        self.exempt_rows.insert((key, version));
    }

    /// Records that the process of `node` has stopped.
    pub(crate) fn record_stop(&mut self, node: usize, now: Micros) {
        self.process_stops.push((node, now));
    }

    /// Records that a machine lost unsynced data or that hints expired. Replicas may then lack any write that
    /// started before `now`.
    pub(crate) fn record_hint_loss(&mut self, now: Micros) {
        self.last_loss_at = Some(now);
    }

    /// Records that a store failed while it was deleting hints and their rows.
    pub(crate) fn record_failed_hint_deletion(&mut self) {
        self.has_orphaned_rows = true;
    }

    /// Whether a hint for the row was requested but never stored.
    fn is_hint_missing(&self, key: usize, version: Version) -> bool {
        let first_possible_hint = PendingHint { key, version, target: 0 };
        let is_pending = self
            .pending_hints
            .range(first_possible_hint..)
            .next()
            .is_some_and(|hint| (hint.key, hint.version) == (key, version));
        is_pending || self.exempt_rows.contains(&(key, version))
    }

    /// Whether a replica is allowed to lack the row of `version`, whose write started at `started_at`.
    fn is_exempt(&self, key: usize, version: Version, started_at: Micros) -> bool {
        let is_coordinator_stop = |&(node, at): &(usize, Micros)| {
            node_id(node).0 == version.node && (started_at..started_at + HINT_CREATION_TIME_MAX).contains(&at)
        };
        self.is_hint_missing(key, version)
            || self.process_stops.iter().any(is_coordinator_stop)
            || self.last_loss_at.is_some_and(|at| at >= started_at)
    }

    /// Checks that every fallback, when it deleted a hint, also deleted the rows that it held for that hint.
    /// A fallback may keep a record in which it has written a counter or sibling cell of its own, because it
    /// computes its next write to the key from that cell. The check is skipped once a process has stopped, a
    /// hint has expired or a disk has rejected a write: in those cases, a fallback may be left with orphaned
    /// rows, which tombstone GC finds later.
    pub(crate) fn check_fallback_rows_deleted(&self, nodes: &[Node], ring: &Ring) -> Verdict {
        if !self.process_stops.is_empty() || self.last_loss_at.is_some() || self.has_orphaned_rows {
            return Ok(());
        }
        for node in nodes {
            let Some(Process { store, actor, .. }) = &node.process else { continue };
            let node = node_id(node.index);
            let page = store.scan(None, 0, PREFIX_END, usize::MAX, usize::MAX, false);
            for (db, name, record) in page.map_err(|error| error.to_string())?.entries {
                let is_hint_missing = Key::index_of(&name)
                    .is_some_and(|key| self.is_hint_missing(key, record.newest_version()));
                ensure!(
                    ring.is_replica(node, KeyRef::new(db, &name).slot())
                        || has_own_cell(&record, |cell_actor| is_same_process(actor.current(), cell_actor))
                        || is_hint_missing,
                    "{} still stores {record:?} of {} as a fallback, although its hints were delivered",
                    node,
                    String::from_utf8_lossy(&name)
                );
            }
        }
        Ok(())
    }
}

impl Checkers {
    /// Checks that every replica has the newest row of each key, unless that row is exempt or its write was
    /// not acknowledged. Returns the number of keys checked.
    pub(crate) fn check_hinted_handoff(
        &self,
        plan: &RunPlan,
        nodes: &[Node],
        history: &History,
        handoff: &HandoffChecker,
    ) -> Result<usize, String> {
        let mut checked_keys = 0;
        for (index, key) in plan.keys.iter().enumerate() {
            let replicas = &self.key(index).replicas;
            let versions: Vec<Version> = replicas
                .iter()
                .map(|&node| value_version(&nodes[node].stored_record(key.key_ref())))
                .collect();
            let newest_version = versions.iter().copied().max().unwrap_or_default();
            let writer =
                history.writer(index, newest_version).filter(|writer| writer.status == OperationStatus::Done);
            let Some(started_at) = writer.and_then(|writer| writer.started_at) else { continue };
            if handoff.is_exempt(index, newest_version, started_at) {
                continue;
            }
            checked_keys += 1;
            check_replicas_have_version(index, &versions, newest_version, replicas)?;
        }
        Ok(checked_keys)
    }
}

fn check_replicas_have_version(
    key: usize,
    versions: &[Version],
    newest_version: Version,
    replicas: &[usize],
) -> Verdict {
    for (version, node) in versions.iter().zip(replicas) {
        ensure!(
            *version == newest_version,
            "hinted handoff has not delivered {newest_version:?} of key {key} to node {node}, which has {version:?}"
        );
    }
    Ok(())
}
