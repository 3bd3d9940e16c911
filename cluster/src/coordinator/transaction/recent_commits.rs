//! Detects write-write conflicts between the transactions of one node, on keys whose quorum needs fallbacks.
//!
//! List element IDs, stream entry IDs and counter cells merge without loss only if each node computes a write
//! from a record that includes its own earlier writes. Validation normally ensures that, but replicas do not
//! validate a *sloppy write*, whose quorum needs fallbacks. If the coordinator does not store the key, it has no
//! record to compare with either. It therefore remembers when it last committed a sloppy write of the key, and aborts
//! a transaction that began to read before then.
//!
//! This is the first-committer-wins check of Omid (Gómez Ferro et al., 2014), including its low watermark, which
//! bounds the memory: a transaction that is older than the oldest remembered commit is assumed to conflict.

use std::sync::atomic::{AtomicU64, Ordering};

use hashbrown::HashMap;
use parking_lot::Mutex;

use crate::coordinator::Coordinator;
use crate::coordinator::context::CoordinatorState;

/// A generation that has reached this many keys accepts no further commit.
const GENERATION_KEYS_MAX: usize = 50_000;

/// The state of a node before a transaction's first read. See [`Coordinator::read_point`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadPoint {
    commit_count: u64,
    liveness_change_count: u64,
}

/// The latest sloppy writes that a node has coordinated. Commits are numbered from 1.
#[derive(Debug, Default)]
pub(super) struct RecentCommits {
    /// The number of the latest commit. It changes only while `generations` is locked.
    commit_count: AtomicU64,
    generations: Mutex<Generations>,
}

/// For each key hash, the number of the key's latest commit.
#[derive(Debug, Default)]
struct Generations {
    current: HashMap<u64, u64>,
    previous: HashMap<u64, u64>,
    /// The number of the latest commit in `previous`.
    previous_commit_max: u64,
    /// The commits up to this number have been forgotten.
    low_watermark: u64,
}

impl RecentCommits {
    /// Records a commit that writes the keys with `key_hashes`. The keys must be locked.
    pub(super) fn record(&self, key_hashes: impl Iterator<Item = u64>) {
        let mut key_hashes = key_hashes.peekable();
        if key_hashes.peek().is_none() {
            return;
        }
        let generations = &mut *self.generations.lock();
        let latest = self.commit_count.fetch_add(1, Ordering::SeqCst);
        if generations.current.len() >= GENERATION_KEYS_MAX {
            generations.previous = std::mem::take(&mut generations.current);
            generations.low_watermark = std::mem::replace(&mut generations.previous_commit_max, latest);
        }
        generations.current.extend(key_hashes.map(|hash| (hash, latest + 1)));
    }

    /// Whether a commit after the first `commit_count` may have written the key with `key_hash`.
    fn may_have_written(&self, key_hash: u64, commit_count: u64) -> bool {
        let Generations { current, previous, low_watermark, .. } = &*self.generations.lock();
        *current.get(&key_hash).or_else(|| previous.get(&key_hash)).unwrap_or(low_watermark) > commit_count
    }
}

impl Coordinator {
    /// The [`CommitRequest::read_point`](super::CommitRequest::read_point) of a transaction that starts to read now.
    pub fn read_point(&self) -> ReadPoint {
        let config = &self.env.config;
        ReadPoint {
            commit_count: config.transactions.recent_commits.commit_count.load(Ordering::SeqCst),
            liveness_change_count: config.liveness_change_count.load(Ordering::Relaxed),
        }
    }
}

impl CoordinatorState {
    /// Whether this node may have committed a sloppy write of the locked key with `key_hash` since `read_point`.
    pub(super) fn may_have_written_since(&self, key_hash: u64, read_point: ReadPoint) -> bool {
        self.config.transactions.recent_commits.may_have_written(key_hash, read_point.commit_count)
    }

    /// Whether a peer has failed or returned since `read_point`. The [writer IDs](Self::writer_id) may then have
    /// changed. A write under an old ID could reach other nodes than the earlier and later writes under that ID.
    pub(super) fn has_liveness_changed_since(&self, read_point: ReadPoint) -> bool {
        self.config.liveness_change_count.load(Ordering::Relaxed) != read_point.liveness_change_count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_commit_of_the_same_key_is_a_conflict() {
        let commits = RecentCommits::default();
        commits.record([1, 2].into_iter());
        commits.record([2].into_iter());
        let conflicts = |commit_count| [1, 2, 3].map(|key| commits.may_have_written(key, commit_count));
        assert_eq!([0, 1, 2].map(conflicts), [[true, true, false], [false, true, false], [false; 3]]);
    }

    #[test]
    fn memory_is_bounded_and_a_forgotten_commit_still_conflicts() {
        let (commits, count) = (RecentCommits::default(), 5 * GENERATION_KEYS_MAX as u64);
        (1..=count).for_each(|key| commits.record([key].into_iter()));
        assert!((1..=count).all(|key| commits.may_have_written(key, key - 1)));
        assert!(!commits.may_have_written(1, count - GENERATION_KEYS_MAX as u64));
        let generations = commits.generations.lock();
        assert!(generations.current.len() + generations.previous.len() <= 2 * GENERATION_KEYS_MAX);
    }
}
