//! Checks client-side caching (`CLIENT TRACKING`): under any fault, no cache entry stays stale for longer
//! than `tracking-staleness-ms`, except while the client's own node is paused.

use std::collections::BTreeMap;

use gyre_cluster::level::{Consistency, QuorumMode};
use gyre_cluster::outcome::Outcome;
use gyre_cluster::tracking::{ClientId, Invalidation};
use gyre_storage::Version;

use crate::checkers::chunks::value_version;
use crate::history::{Action, Key, KeyKind, Operation};
use crate::queue::Micros;
use crate::world::World;

/// The simulation treats all clients of a node as a single client that has enabled `CLIENT TRACKING`. This is
/// that client's ID.
const TRACKING_CLIENT: ClientId = ClientId(1);

/// The client-side cache entries, by node and key.
pub(crate) type CacheEntries = BTreeMap<(usize, usize), CacheEntry>;

/// The cache entry that the clients of one node hold for a key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CacheEntry {
    version: Version,
    /// When the entry was first found to be stale, or `None` while it is fresh. An entry is stale if every
    /// read at QUORUM STRICT would return a newer version.
    stale_since: Option<Micros>,
}

/// Whether the client caches the result of `operation`, which accesses a key of the given `kind`.
fn is_result_cached(operation: &Operation, kind: KeyKind) -> bool {
    let is_strict =
        operation.levels.quorum_mode == QuorumMode::Strict && operation.levels.read != Consistency::One;
    operation.action == Action::Get && is_strict && matches!(kind, KeyKind::Register | KeyKind::String)
}

impl World {
    /// If the client will cache the result of `operation`, makes the node start tracking the key.
    pub(crate) fn begin_cached_read(&mut self, operation: &Operation) {
        let key = &self.plan.keys[operation.key];
        if self.plan.has_client_caching
            && is_result_cached(operation, key.kind)
            && let Some(process) = &mut self.nodes[operation.node].process
        {
            let evicted = process.tracked_keys.begin_read(key.key_ref(), TRACKING_CLIENT, usize::MAX);
            assert_eq!(evicted, None, "a tracking table without a size limit evicts no key");
        }
    }

    /// Handles the end of an operation. A read may create a cache entry, and any operation may make existing
    /// entries stale.
    pub(crate) fn update_cache_entries(
        &mut self,
        operation: &Operation,
        outcome: &Outcome,
    ) -> Result<(), String> {
        let (node, key) = (operation.node, operation.key);
        if !self.plan.has_client_caching {
            return Ok(());
        }
        self.check_staleness(key)?;
        let wall = self.nodes[node].now(self.env.queue.now()).wall;
        let Key { kind, .. } = self.plan.keys[key];
        if is_result_cached(operation, kind)
            && let Some(process) = &mut self.nodes[node].process
        {
            let record = if let Outcome::Record(record) = outcome { Some(record) } else { None };
            let hash = self.plan.keys[key].key_ref().hash64();
            let is_fresh = process.tracked_keys.finish_read(hash, TRACKING_CLIENT, record, wall);
            // The client drops its old entry, whether or not the read returned a new value.
            self.cache_entries.remove(&(node, key));
            if let Some(record) = record.filter(|_| is_fresh) {
                self.cache_entries
                    .insert((node, key), CacheEntry { version: value_version(record), stale_since: None });
                self.report.cache_entries += 1;
            }
        }
        self.check_staleness(key)
    }

    /// Delivers pending invalidations to the clients.
    pub(crate) fn deliver_invalidations(&mut self) -> Result<(), String> {
        for (node, Invalidation { key, .. }) in std::mem::take(&mut self.env.invalidations) {
            let keys: Vec<usize> = match key {
                Some(name) => Key::index_of(&name).into_iter().collect(),
                None => (0..self.plan.keys.len()).collect(),
            };
            for key in keys {
                self.check_staleness(key)?;
                self.report.invalidations += u64::from(self.cache_entries.remove(&(node, key)).is_some());
            }
        }
        Ok(())
    }

    /// Checks that no cache entry for `key` has been stale for longer than `tracking-staleness-ms`.
    fn check_staleness(&mut self, key: usize) -> Result<(), String> {
        let now = self.env.queue.now();
        let staleness_max = self.env.settings.tracking_staleness.as_micros() as Micros;
        let newest_version = self.checkers.strict_read_lower_bound(key);
        for node in 0..self.plan.node_count {
            let Some(entry) = self.cache_entries.get_mut(&(node, key)) else { continue };
            if entry.version >= newest_version || self.nodes[node].is_paused {
                entry.stale_since = None;
                continue;
            }
            let stale_since = entry.stale_since.get_or_insert(now);
            *stale_since = self.resumed_at[node].max(*stale_since);
            if now - *stale_since > staleness_max {
                self.last_checked_key = key;
                return Err(format!(
                    "a client of node {node} has kept the stale version {:?} of key {key} in its cache for \
                     {} ms, while quorum reads return {newest_version:?}",
                    entry.version,
                    (now - *stale_since) / 1_000,
                ));
            }
        }
        Ok(())
    }
}
