//! Convergence checks, run after faults have stopped and the cluster is quiescent (invariant 6, and the final
//! checks of 1 and 7).

use gyre_storage::{Body, Cell, KeyRef, Place, Record, UnixMillis};

use super::held::count;
use super::{Checkers, Verdict, ensure};
use crate::history::{Key, Kind};
use crate::node::Node;
use crate::surroundings::Env;

/// The result of comparing the replicas of all keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Agreement {
    /// Keys on which all replicas agree cell for cell.
    pub equal: usize,
    /// Keys on which they do not.
    pub different: usize,
}

impl Checkers {
    /// Checks the final state of `key`. `record` is the result of a read at ALL.
    pub(crate) fn check_end(&self, key: usize, record: &Record, wall: UnixMillis, env: &Env) -> Verdict {
        let watch = self.key(key);
        if watch.kind == Kind::Siblings {
            watch.siblings.check_end(record, wall)?;
        }
        if watch.has_elements() {
            watch.elements.check_end(record)?;
        }
        ensure!(
            watch.holds(record, watch.acknowledged.version, env),
            "key {key} ended with {:?}, but {:?} was acknowledged",
            record.base(),
            watch.acknowledged.version
        );
        if watch.kind == Kind::Counter {
            let value = count(record).unwrap_or(i64::MIN);
            ensure!(
                (watch.acknowledged.count..=watch.asked).contains(&value),
                "counter {key} ended as {value}; {} was acknowledged, {} was requested",
                watch.acknowledged.count,
                watch.asked
            );
        }
        Ok(())
    }

    /// Compares the replicas of every key.
    pub(crate) fn agreement(&self, keys: &[Key], nodes: &[Node], env: &Env) -> Agreement {
        let mut agreement = Agreement::default();
        for (index, key) in keys.iter().enumerate() {
            match self.check_equal(index, key, nodes, env) {
                Ok(()) => agreement.equal += 1,
                Err(_) => agreement.different += 1,
            }
        }
        agreement
    }

    /// Checks that all replicas of `key` hold equivalent records.
    pub(crate) fn check_equal(&self, index: usize, key: &Key, nodes: &[Node], env: &Env) -> Verdict {
        let hidden = env.hidden(key.key_ref().slot());
        let mut first: Option<(usize, Record)> = None;
        for &node in &self.key(index).replicas {
            // Replicas advance their GC watermarks at different times.
            let record = nodes[node].holds(key.key_ref()).without_dead(hidden);
            match &first {
                None => first = Some((node, record)),
                Some((other, expected)) => ensure!(
                    meaning(expected, key.key_ref()) == meaning(&record, key.key_ref()),
                    "key {} differs: node {other} has {expected:?}, node {node} has {record:?}",
                    String::from_utf8_lossy(&key.name)
                ),
            }
        }
        Ok(())
    }
}

/// Normalizes a record by dropping the cells that its register has permanently superseded. A replica need not
/// have them.
pub(crate) fn meaning(record: &Record, key: KeyRef<'_>) -> Record {
    let base = record.base();
    let void: Vec<u64> = record.counters().filter(|cell| cell.base < base).map(|cell| cell.actor).collect();
    // Nor does a replica need element tombstones, or the expiry of a collection without live elements.
    let elements = record.elements().filter(|elements| elements.kind().is_some());
    let mut builder = gyre_storage::RecordBuilder::default();
    for row in record.rows(key) {
        let is_void = match row.cell {
            Cell::Register => false,
            Cell::Counter { actor } => void.contains(&actor),
            Cell::Siblings { actor } => record.sibling_cells().all(|cell| cell.actor != actor),
            Cell::Element { place: Place::DEADLINE } => elements.is_none(),
            Cell::Element { place } => place.kind == gyre_storage::Kind::Head || row.body == Body::Tombstone,
            Cell::Patch => false,
        };
        if !is_void {
            builder.add(&row);
        }
    }
    builder.build()
}
