//! Convergence checks, run after faults have stopped and the cluster is quiescent (invariant 6 of
//! `docs/simulation.md`). Also the end-of-run checks of acknowledged writes and counter values (invariants 1
//! and 7).

use gyre_storage::{Body, Cell, ElementId, KeyRef, Record, UnixMillis, Version};

use super::chunks::has_obsolete_value;
use super::quorum::counter_value;
use super::{Checkers, Verdict, ensure};
use crate::environment::Env;
use crate::history::{Key, KeyKind};
use crate::node::Node;

/// The result of comparing the replicas of all keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConvergenceCounts {
    /// The number of keys whose replicas all agree in every cell.
    pub converged: usize,
    /// The number of keys whose replicas differ.
    pub diverged: usize,
}

impl Checkers {
    /// Checks the final state of the key with index `key_index`. `record` is the result of a read at ALL, and
    /// `read_time` is the wall-clock time of that read.
    pub(crate) fn check_final_state(
        &self,
        key_index: usize,
        record: &Record,
        read_time: UnixMillis,
        env: &Env,
    ) -> Verdict {
        let checker = self.key(key_index);
        if checker.kind == KeyKind::Siblings {
            checker.siblings.check_final_state(record, read_time)?;
        }
        if checker.has_elements() {
            checker.elements.check_final_state(record)?;
        }
        ensure!(
            checker.contains_version(record, checker.acknowledged.version, env),
            "key {key_index} ended with {:?}, but {:?} was acknowledged",
            record.base(),
            checker.acknowledged.version
        );
        if checker.kind == KeyKind::Counter {
            let value = counter_value(record).unwrap_or(i64::MIN);
            ensure!(
                (checker.acknowledged.counter_value..=checker.requested_increment_sum).contains(&value),
                "counter {key_index} ended as {value}, outside the range from {} (acknowledged) to {} (requested)",
                checker.acknowledged.counter_value,
                checker.requested_increment_sum
            );
        }
        Ok(())
    }

    /// Counts the keys whose replicas agree, and the keys whose replicas differ. The expiry sweeper runs at a
    /// different time on each replica, so an expired value and its swept tombstone count as equal.
    pub(crate) fn count_converged_keys(&self, keys: &[Key], nodes: &[Node], env: &Env) -> ConvergenceCounts {
        let mut counts = ConvergenceCounts::default();
        for (index, key) in keys.iter().enumerate() {
            match self.check_replicas_equal(index, key, nodes, env) {
                Ok(()) => counts.converged += 1,
                Err(_) if self.differs_only_by_sweeping(index, key, nodes) => counts.converged += 1,
                Err(_) => counts.diverged += 1,
            }
        }
        counts
    }

    /// Whether all replicas of `key` have the same expiring row, and some of them have swept it.
    fn differs_only_by_sweeping(&self, index: usize, key: &Key, nodes: &[Node]) -> bool {
        let replicas = self.key(index).replicas.iter();
        let records = Vec::from_iter(replicas.map(|&node| nodes[node].stored_record(key.key_ref())));
        let digest = |record: &Record| record.state_digest(Version::ZERO);
        records.iter().all(|record| record.is_register_only() && digest(record) == digest(&records[0]))
            && records.iter().any(|record| record.register().is_some_and(|register| register.is_swept()))
    }

    /// Checks that all replicas of `key` hold equivalent records.
    pub(crate) fn check_replicas_equal(&self, index: usize, key: &Key, nodes: &[Node], env: &Env) -> Verdict {
        let gc_watermark = env.gc_watermark(key.key_ref().slot());
        let mut first: Option<(usize, Record)> = None;
        for &node in &self.key(index).replicas {
            // Replicas advance their GC watermarks at different times, so one may still hold rows that
            // another has already removed. Apply the same watermark to all records before comparing them.
            let record = nodes[node].stored_record(key.key_ref()).apply_gc_watermark(gc_watermark);
            match &first {
                None => first = Some((node, record)),
                Some((first_node, expected)) => ensure!(
                    normalize(expected, key.key_ref()) == normalize(&record, key.key_ref()),
                    "key {} differs: node {first_node} has {expected:?}, node {node} has {record:?}",
                    String::from_utf8_lossy(&key.name)
                ),
            }
        }
        Ok(())
    }
}

/// Prepares a record for comparison by dropping the cells that are permanently superseded by the key's
/// register (the cell that holds its string value or tombstone). A replica need not have such cells, so they
/// must not count as a difference.
pub(crate) fn normalize(record: &Record, key: KeyRef<'_>) -> Record {
    let base = record.base();
    let superseded_actors: Vec<u64> =
        record.counters().filter(|cell| cell.base < base).map(|cell| cell.actor).collect();
    // Replicas may also legitimately differ in the tombstones of elements, in a collection's metadata row,
    // and in the expiry of a collection that has no live elements, so those rows are dropped too.
    let live_collection = record.elements().filter(|elements| elements.kind().is_some());
    let is_string =
        record.register().is_some_and(|register| register.value.is_some() || register.expiry.is_some())
            || record.counters().any(|cell| cell.base >= base);
    let mut builder = gyre_storage::RecordBuilder::default();
    for mut row in record.rows(key) {
        if has_obsolete_value(&row, record) {
            row.body = Body::Value(&[]);
        }
        let is_redundant = match row.cell {
            Cell::Register => false,
            Cell::Counter { actor } => superseded_actors.contains(&actor),
            Cell::Siblings { actor } => record.sibling_cells().all(|cell| cell.actor != actor),
            Cell::Element { id: ElementId::EXPIRY } => live_collection.is_none() && !is_string,
            Cell::Element { id: element_id } => {
                element_id.kind == gyre_storage::ElementKind::Metadata || row.body == Body::Tombstone
            }
            Cell::Patch => false,
        };
        if !is_redundant {
            builder.add(&row);
        }
    }
    builder.build()
}
