//! The methods of [`CommandContext`] that concern many keys at once: scans, key counts and flushes.

use gyre_cluster::coordinator::{FlushSteps, ReadMode};
use gyre_cluster::level::Level;
use gyre_cluster::outcome::{Failure, Outcome};
use gyre_cluster::topology::DatabaseRange;
use gyre_cluster::tracking::TrackingTable;
use gyre_commands::args::number;
use gyre_commands::gather::gather;
use gyre_commands::{CommandError, CommandResult};
use gyre_storage::{KeyCount, KeyRef, KeysPage, LiveKey, SlotSet, Version};

use super::outcome_error;
use crate::client::state::CommandContext;

impl CommandContext {
    /// Reads one page of the keys of database `db` at the connection's read level, in the order of their
    /// prefixes. A key's *prefix* is the first 32 bits of its ring position. The page covers prefixes from
    /// `from` up to, but not including, `end`, which is at most 2^32.
    ///
    /// `keys_max` is an approximate limit, because keys with the same prefix are never split across pages. An
    /// empty page is not necessarily the last.
    pub async fn scan(&self, db: u8, from: u64, end: u64, keys_max: usize) -> Result<KeysPage, CommandError> {
        let _permit = self.shared().scan_permits.acquire().await.expect("the semaphore is never closed");
        let outcome = self.worker.execute(|core, shell, now, tag| {
            core.scan(shell, now, tag, db, from, end, keys_max, self.levels.read_level());
        });
        match outcome.await {
            Outcome::Scanned { mut keys, unresolved_keys, next } => {
                if !unresolved_keys.is_empty() {
                    keys.extend(
                        gather(unresolved_keys, |name| self.read_unresolved_key(db, name))
                            .await?
                            .into_iter()
                            .flatten(),
                    );
                    keys.sort_by_cached_key(|key| KeyRef::new(db, &key.name).prefix());
                }
                let mut page = KeysPage { keys, next };
                if let Some(transaction) = &self.transaction {
                    transaction.write_set.borrow().overlay_page(db, from..end, &mut page, self.now());
                }
                Ok(page)
            }
            other => Err(outcome_error(other)),
        }
    }

    /// Reads the key `name`, for which the replicas returned different results during the scan. If the key
    /// exists, returns the entry to add to the scan's page. Like the scan itself, this read uses a strict
    /// quorum, and so never asks a fallback.
    async fn read_unresolved_key(&self, db: u8, name: Vec<u8>) -> Result<Option<LiveKey>, CommandError> {
        let level = Level::strict(self.levels.read);
        let (record, now) = (
            self.read_projection(KeyRef::new(db, &name), (ReadMode::Record, level), || Some(Vec::new()))
                .await?,
            self.now(),
        );
        Ok(record.is_live(now).then(|| LiveKey {
            name,
            digest: record.digest(),
            expiry: record.expiry(now),
            kind: record.collection_kind(now),
        }))
    }

    /// Counts the live keys (those neither deleted nor expired) in `slots`, using one replica of each slot.
    /// The result is indexed by database number. A database whose number is beyond the end of the vector has
    /// no keys.
    pub async fn count_keys(&self, slots: &SlotSet) -> Result<Vec<KeyCount>, CommandError> {
        match self.worker.execute(|core, shell, now, tag| core.count(shell, now, tag, slots)).await {
            Outcome::Counted(counts) => Ok(counts),
            other => Err(outcome_error(other)),
        }
    }

    /// How many live keys the connection's database has in `slots`.
    pub async fn count_keys_in_db(&self, slots: &SlotSet) -> CommandResult {
        let counts = self.count_keys(slots).await?;
        let key_count = counts.get(usize::from(self.db())).map_or(0, |count| count.keys);
        Ok(number(self.transaction.as_ref().map_or(key_count, |transaction| {
            transaction.write_set.borrow().overlay_count(self.db(), slots, key_count, self.now())
        })))
    }

    /// Deletes every key of `databases` by writing a flush version. In a transaction, the version is stored
    /// only after the commit, by [`CommandContext::store_flushes`].
    pub async fn flush(&self, databases: DatabaseRange) -> Result<(), CommandError> {
        let Some(transaction) = &self.transaction else {
            return self.run_flush_steps(databases, FlushSteps::All).await.map(drop);
        };
        let flush_version = self.run_flush_steps(databases, FlushSteps::ChooseVersion).await?;
        transaction.write_set.borrow_mut().flush(databases, flush_version);
        Ok(())
    }

    /// Stores the flush versions of a transaction that has committed.
    ///
    /// # Errors
    /// Always [`Failure::Timeout`], because other errors would tell the client that nothing was written.
    pub async fn store_flushes(&self, flushes: &[(DatabaseRange, Version)]) -> Result<(), CommandError> {
        for &(databases, version) in flushes {
            let result = self.run_flush_steps(databases, FlushSteps::Store(version)).await;
            result.map_err(|_| CommandError::Cluster(Failure::Timeout { needed: 1, acked: 0 }))?;
        }
        Ok(())
    }

    async fn run_flush_steps(
        &self,
        databases: DatabaseRange,
        steps: FlushSteps,
    ) -> Result<Version, CommandError> {
        let outcome = self.worker.execute(|core, shell, now, tag| {
            core.run_flush_steps(shell, now, tag, databases, self.levels.write, steps);
        });
        let version = match self.await_write(outcome).await {
            Outcome::Written(version) => version,
            other => return Err(outcome_error(other)),
        };
        if steps != FlushSteps::ChooseVersion {
            self.invalidate(TrackingTable::invalidate_all).await;
        }
        Ok(version)
    }
}
