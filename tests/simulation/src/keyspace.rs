//! Checks SCAN and DBSIZE at the end of a run, when the clients have stopped and the replicas have converged:
//! each live key must be returned once and counted once.

use std::collections::BTreeSet;

use gyre_cluster::coordinator::{Coordinator, PREFIX_END, Tag};
use gyre_cluster::level::Consistency;
use gyre_cluster::outcome::Outcome;
use gyre_cluster::time::Now;
use gyre_storage::{SlotSet, UnixMillis};

use crate::checkers::ensure;
use crate::clock::true_time_ms;
use crate::history::Key;
use crate::network::WORKERS;
use crate::shell::SimShell;
use crate::world::World;

/// The tag (the operation number) that all scans and counts use. No operation on a key has this tag. One tag
/// is enough, because only one scan or count is in flight at a time.
pub(crate) const KEYSPACE_TAG: Tag = Tag(1 << 61);
/// If a key's expiry time is within this margin of the current time, a scan or a count may either include or
/// omit the key, because the nodes' clocks differ slightly.
const EXPIRY_MARGIN_MS: u64 = 2_000;

impl World {
    /// Scans and counts the keys of every database.
    pub(crate) fn check_keyspace(&mut self) -> Result<(), String> {
        if self.env.tombstone_grace.is_some() {
            // Skip the check in runs with tombstone GC. Replicas advance their GC watermarks at different
            // times, so they need not agree on a key's record.
            return Ok(());
        }
        let databases: BTreeSet<u8> = self.plan.keys.iter().map(|key| key.db).collect();
        for db in databases {
            let possibly_live = self.live_key_names(db, |now| now.saturating_sub(EXPIRY_MARGIN_MS));
            let scanned_names = self.scan(db)?;
            let key_count = self.count_keys(db)?;
            let certainly_live = self.live_key_names(db, |now| now + EXPIRY_MARGIN_MS);
            let distinct_names: BTreeSet<String> = scanned_names.iter().cloned().collect();
            ensure!(
                distinct_names.len() == scanned_names.len()
                    && certainly_live.is_subset(&distinct_names)
                    && distinct_names.is_subset(&possibly_live),
                "database {db} has the live keys {certainly_live:?}, but a scan found {scanned_names:?}"
            );
            ensure!(
                (certainly_live.len()..=possibly_live.len()).contains(&key_count),
                "database {db} has the live keys {certainly_live:?}, but its key count is {key_count}"
            );
        }
        Ok(())
    }

    /// The names of the keys in database `db` that are live at a certain time. `adjust_time` computes that
    /// time from the current one, both in Unix milliseconds.
    fn live_key_names(&self, db: u8, adjust_time: impl Fn(u64) -> u64) -> BTreeSet<String> {
        let at = UnixMillis(adjust_time(true_time_ms(self.env.queue.now())));
        let is_live = |&(index, key): &(usize, &Key)| {
            let replica = self.checkers.key(index).replicas[0];
            key.db == db && self.nodes[replica].stored_record(key.key_ref()).view(at).is_some()
        };
        self.plan.keys.iter().enumerate().filter(is_live).map(|(_, key)| name_to_string(&key.name)).collect()
    }

    /// Scans database `db` in small pages, and returns the key names. Each page is requested from a random
    /// node at a random consistency level. The choice of node and level must not affect the result, because
    /// the replicas have converged.
    fn scan(&mut self, db: u8) -> Result<Vec<String>, String> {
        let (mut scanned_names, mut from) = (Vec::new(), 0);
        loop {
            let level = self.env.random.pick(&[Consistency::One, Consistency::Quorum, Consistency::All]);
            let keys_max = self.env.random.within(1..10) as usize;
            let outcome = self.run_on_random_worker(|core, shell, now| {
                core.scan(shell, now, KEYSPACE_TAG, db, from, PREFIX_END, keys_max, level);
            })?;
            let Outcome::Scanned { keys, next, .. } = outcome else {
                return Err(format!("a scan has the unexpected outcome {outcome:?}"));
            };
            scanned_names.extend(keys.iter().map(|key| name_to_string(&key.name)));
            match next {
                None => return Ok(scanned_names),
                Some(next) if next > from => from = next,
                Some(next) => {
                    return Err(format!("the scan cursor did not advance: {from} is followed by {next}"));
                }
            }
        }
    }

    fn count_keys(&mut self, db: u8) -> Result<usize, String> {
        let outcome = self
            .run_on_random_worker(|core, shell, now| core.count(shell, now, KEYSPACE_TAG, &SlotSet::all()))?;
        let Outcome::Counted(counts) = outcome else {
            return Err(format!("a count has the unexpected outcome {outcome:?}"));
        };
        Ok(counts.get(usize::from(db)).map_or(0, |count| count.keys as usize))
    }

    /// Runs `call`, which must use the tag [`KEYSPACE_TAG`], on a random worker of a random node, and returns
    /// the outcome.
    fn run_on_random_worker(
        &mut self,
        call: impl FnOnce(&mut Coordinator, &mut SimShell<'_>, Now),
    ) -> Result<Outcome, String> {
        if let Some(outcome) = self.internal_outcomes.remove(&KEYSPACE_TAG.0) {
            return Err(format!("a scan or a count ended a second time, with {outcome:?}"));
        }
        let (node, worker) = (self.env.random.index(self.plan.node_count), self.env.random.index(WORKERS));
        self.nodes[node].step(&mut self.env, worker, call);
        self.deliver_outcomes();
        self.wait_for_outcome(KEYSPACE_TAG)
    }
}

fn name_to_string(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}
