//! Simulated `FLUSHDB` commands, called *flushes* in this file: from time to time, a random node deletes all
//! keys of a database.

use gyre_cluster::coordinator::Tag;
use gyre_cluster::level::Level;
use gyre_cluster::outcome::Outcome;
use gyre_cluster::topology::DatabaseRange;
use gyre_storage::Version;

use crate::checkers::FLUSH_LEVEL;
use crate::environment::Env;
use crate::event::Event;
use crate::network::WORKERS;
use crate::node::Node;
use crate::plan::FLUSHED_DATABASE;
use crate::world::World;

/// Every operation has a unique number, its *tag*. This bit is set in the tag of a flush, to distinguish
/// flushes from operations on keys.
const FLUSH_TAG_BIT: u64 = 1 << 62;

/// The index of each key, with the newest version that was known to be on a quorum of its replicas when a
/// flush started. The flush must delete that version.
pub(crate) type KnownVersions = Vec<(usize, Version)>;

impl World {
    /// Starts a flush and schedules the next one.
    pub(crate) fn start_flush(&mut self) {
        let Some(interval) = self.plan.flushdb_interval.clone() else { return };
        let delay = self.env.random.within(interval);
        self.env.queue.after(delay, Event::FlushDb);
        let node = self.env.random.index(self.plan.node_count);
        let worker = self.env.random.index(WORKERS);
        if self.are_clients_stopped || !self.nodes[node].is_running() {
            return;
        }
        let tag = Tag(FLUSH_TAG_BIT | self.report.flushes_started);
        self.report.flushes_started += 1;
        self.pending_flushes.insert(tag.0, self.checkers.known_versions(&self.plan.keys, FLUSHED_DATABASE));
        let (databases, level) = (DatabaseRange::single(FLUSHED_DATABASE), Level::strict(FLUSH_LEVEL));
        self.nodes[node].step(&mut self.env, worker, |core, shell, now| {
            core.flush(shell, now, tag, databases, level);
        });
    }

    /// Handles the outcome of a flush.
    pub(crate) fn finish_flush(&mut self, tag: Tag, outcome: &Outcome) {
        let known_versions = self.pending_flushes.remove(&tag.0).unwrap_or_default();
        match outcome {
            Outcome::Written(_) => {
                self.report.flushes_acknowledged += 1;
                self.checkers.record_flushdb(known_versions);
            }
            Outcome::Failed(_) => {}
            other => self.record_if_violation(Err(format!("a flush has the unexpected outcome {other:?}"))),
        }
    }
}

impl Node {
    /// Records in the node's topology that `FLUSHDB` has deleted all rows of `databases` up to `version`.
    /// Returns whether the changed topology was persisted.
    pub(crate) fn raise_flush_versions(
        &mut self,
        env: &mut Env,
        databases: DatabaseRange,
        version: Version,
    ) -> bool {
        let Some(process) = &self.process else { return false };
        let mut topology = process.topology.clone();
        topology.raise_flush_versions(databases, version);
        self.install_topology(env, topology)
    }
}
