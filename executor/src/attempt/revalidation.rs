//! Detects *doomed* attempts before their commit.
//!
//! An attempt reads its keys one at a time, so it may see a state that has never existed: it lacks *opacity*
//! (Guerraoui and Kapalka, 2008). The commit would reject such reads, but a script may loop forever on them and
//! never reach the commit. Like software transactional memories that validate periodically (Harris et al., 2005),
//! a long-running attempt therefore reads its keys again.

use futures_util::stream::{self, StreamExt};
use gyre_cluster::key::KeyBuf;
use gyre_cluster::outcome::{Failure, Outcome};
use gyre_storage::KeyRef;

use super::{
    Attempt, AttemptHost, Interruption, READS_IN_FLIGHT_MAX, ReadSource, fetch_record_summary,
    with_read_projection,
};

impl<S: Default> Attempt<S> {
    /// Interrupts the attempt if a key has changed since the attempt read it. Does nothing if the reads are already
    /// known to be consistent, even if they have become outdated since: the script then behaves as it would have in
    /// some serial order. The host must also call this before it stops a transaction that has timed out.
    pub async fn revalidate(&self, host: &impl AttemptHost<AttemptState = S>) {
        let key_count = self.write_set.borrow().read_digests().len();
        // A single read at the client's level is consistent by itself.
        let is_single_fresh_read = key_count == 1 && self.read_source != ReadSource::OneReplica;
        if self.is_interrupted() || is_single_fresh_read || key_count == self.consistent_key_count.get() {
            return;
        }
        let reads: Vec<(KeyBuf, u64)> =
            self.write_set.borrow().read_digests().map(|(key, digest)| (key.clone(), digest)).collect();
        let is_unchanged =
            async |(key, digest): (KeyBuf, u64)| Some(self.fetch_digest(host, key.key()).await? == digest);
        let mut results = stream::iter(reads).map(is_unchanged).buffer_unordered(READS_IN_FLIGHT_MAX);
        while let Some(result) = results.next().await {
            match result {
                Some(true) => {}
                // This retry claims no priority, so a runaway script does not block the writers of its only key.
                Some(false) if key_count == 1 => return self.retry(),
                Some(false) => return self.interrupt(Interruption::KeyChanged),
                None => return,
            }
        }
        self.consistent_key_count.set(key_count);
    }

    /// The digest of `key` at the client's consistency level, or `None` if the read fails.
    async fn fetch_digest(&self, host: &impl AttemptHost<AttemptState = S>, key: KeyRef<'_>) -> Option<u64> {
        let is_local = host.inspect(|core| core.reads_locally(key));
        let record = match host.read_replicas(with_read_projection(key, is_local), self.read_level).await {
            Outcome::Record(record) => record,
            Outcome::Failed(Failure::LargeCollection) => {
                fetch_record_summary(host, key, self.read_level).await?
            }
            _ => return None,
        };
        Some(record.digest())
    }
}
