//! Checks client-side caching (`CLIENT TRACKING`): under any fault, no cache entry stays stale for longer
//! than the bound, except while the client's own node is paused.

use std::collections::BTreeMap;

use gyre_cluster::level::{Consistency, Quorums};
use gyre_cluster::outcome::Outcome;
use gyre_cluster::tracking::{Outdated, Reader};
use gyre_storage::Version;

use crate::history::{Action, Key, Kind, Operation};
use crate::queue::Micros;
use crate::world::World;

/// All clients of a node are modeled as one reader.
const READER: Reader = Reader(1);

/// The client-side cache entries, by node and key.
pub(crate) type Copies = BTreeMap<(usize, usize), Copy>;

/// The cache entry that the clients of one node hold for a key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Copy {
    version: Version,
    /// The time since which any read at STRICT QUORUM would have returned a newer version.
    old_since: Option<Micros>,
}

/// Whether the client caches the result of `operation`.
fn is_kept(operation: &Operation, kind: Kind) -> bool {
    let is_strict = operation.levels.quorums == Quorums::Strict && operation.levels.read != Consistency::One;
    operation.action == Action::Get && is_strict && matches!(kind, Kind::Register | Kind::String)
}

impl World {
    /// Starts tracking a read whose result the client will cache.
    pub(crate) fn begin_copy(&mut self, operation: &Operation) {
        let key = &self.plan.keys[operation.key];
        if self.plan.is_tracking
            && is_kept(operation, key.kind)
            && let Some(process) = &mut self.nodes[operation.node].process
        {
            let surplus = process.copies.begin(key.key_ref(), READER, usize::MAX);
            assert_eq!(surplus, None);
        }
    }

    /// Handles the end of any operation, which may create a cache entry or make other entries stale.
    pub(crate) fn end_copy(&mut self, operation: &Operation, outcome: &Outcome) -> Result<(), String> {
        let (node, key) = (operation.node, operation.key);
        if !self.plan.is_tracking {
            return Ok(());
        }
        self.judge_copies(key)?;
        let wall = self.nodes[node].now(self.env.queue.now()).wall;
        let Key { kind, .. } = self.plan.keys[key];
        if is_kept(operation, kind)
            && let Some(process) = &mut self.nodes[node].process
        {
            let record = if let Outcome::Record(record) = outcome { Some(record) } else { None };
            let hash = self.plan.keys[key].key_ref().hash64();
            let is_fresh = process.copies.read(hash, READER, record, wall);
            // The client drops its old entry, whether or not the read returned a new value.
            self.copies.remove(&(node, key));
            if let Some(record) = record.filter(|_| is_fresh) {
                self.copies.insert((node, key), Copy { version: record.base(), old_since: None });
                self.report.copies += 1;
            }
        }
        self.judge_copies(key)
    }

    /// Delivers pending invalidations to the clients.
    pub(crate) fn drop_copies(&mut self) -> Result<(), String> {
        for (node, Outdated { key, .. }) in std::mem::take(&mut self.env.outdated) {
            let keys: Vec<usize> = match key {
                Some(name) => Key::index_of(&name).into_iter().collect(),
                None => (0..self.plan.keys.len()).collect(),
            };
            for key in keys {
                self.judge_copies(key)?;
                self.report.copies_dropped += u64::from(self.copies.remove(&(node, key)).is_some());
            }
        }
        Ok(())
    }

    /// Checks the staleness of all cache entries for `key`.
    fn judge_copies(&mut self, key: usize) -> Result<(), String> {
        let now = self.env.queue.now();
        let bound = self.env.settings.staleness.as_micros() as Micros;
        let newest = self.checkers.strictly_seen(key);
        for node in 0..self.plan.nodes {
            let Some(copy) = self.copies.get_mut(&(node, key)) else { continue };
            if copy.version >= newest || self.nodes[node].is_paused {
                copy.old_since = None;
                continue;
            }
            let old_since = copy.old_since.get_or_insert(now);
            *old_since = self.resumed_at[node].max(*old_since);
            if now - *old_since > bound {
                self.judged = key;
                return Err(format!(
                    "a client of node {node} has cached the stale {:?} of key {key} for {} ms, while quorum reads return {newest:?}",
                    copy.version,
                    (now - *old_since) / 1_000,
                ));
            }
        }
        Ok(())
    }
}
