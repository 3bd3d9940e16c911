//! The records that a replica has built for the [remote keys](super::remote) of running transactions.
//!
//! This is soft state: a transaction whose record is missing sends its rows again.

use std::collections::VecDeque;

use gyre_storage::{KeyRef, Record, Version};

use crate::key::KeyBuf;

/// The maximum number of cached records.
const RECORDS_MAX: usize = 64;
/// The maximum total size of the cached records, unless there is only one. They normally share almost all of their
/// memory with the row cache.
const BYTES_MAX: usize = 256 << 20;

/// Identifies the state of a key within a transaction: the newest version and the digest of its record. The
/// transaction has assigned that version, so no other transaction has the same state.
pub(super) type StateId = (Version, u64);

/// An LRU cache of records that include the uncommitted rows of a transaction.
#[derive(Debug, Default)]
pub struct EvaluationCache {
    /// The least recently used entry is first.
    entries: VecDeque<CacheEntry>,
}

#[derive(Debug)]
struct CacheEntry {
    key: KeyBuf,
    record: Record,
    /// Whether the entry was inserted after the last call of [`EvaluationCache::evict_unused`].
    is_recent: bool,
}

/// The ID of the state that `record`, or its summary, represents.
pub(super) fn state_id(record: &Record) -> StateId {
    (record.newest_version(), record.digest())
}

impl EvaluationCache {
    /// Whether the cache holds no record.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Evicts the records that have not been used since the previous call. The cache does not learn when a
    /// transaction ends, so its owner must call this periodically.
    pub fn evict_unused(&mut self) {
        self.entries.retain_mut(|entry| std::mem::take(&mut entry.is_recent));
    }

    pub(super) fn insert(&mut self, key: KeyRef<'_>, record: Record) {
        let bytes =
            |cache: &Self| cache.entries.iter().map(|entry| entry.record.unpaged_bytes()).sum::<usize>();
        while !self.is_empty()
            && (self.entries.len() >= RECORDS_MAX || bytes(self) + record.unpaged_bytes() > BYTES_MAX)
        {
            self.entries.pop_front();
        }
        self.entries.push_back(CacheEntry { key: KeyBuf::of(key), record, is_recent: true });
    }

    pub(super) fn remove(&mut self, key: KeyRef<'_>, id: StateId) -> Option<Record> {
        let matches = |entry: &CacheEntry| entry.key.key() == key && state_id(&entry.record) == id;
        self.entries.remove(self.entries.iter().position(matches)?).map(|entry| entry.record)
    }
}

#[cfg(test)]
mod tests {
    use gyre_storage::Hlc;

    use super::*;

    fn record(hlc: usize) -> Record {
        Record::from_register(Version { hlc: Hlc(hlc as u64 + 1), node: 1 }, None, Some(b"v"))
    }

    #[test]
    fn a_record_is_found_only_by_its_key_and_state_and_the_oldest_is_evicted_first() {
        let (mut cache, key) = (EvaluationCache::default(), KeyRef::new(0, b"k"));
        (0..=RECORDS_MAX).for_each(|hlc| cache.insert(key, record(hlc)));
        assert_eq!(cache.remove(key, state_id(&record(0))), None);
        assert_eq!(cache.remove(KeyRef::new(1, b"k"), state_id(&record(1))), None);
        assert_eq!(cache.remove(key, state_id(&record(1))), Some(record(1)));
    }

    #[test]
    fn an_unused_record_survives_one_eviction_but_not_two() {
        let mut cache = EvaluationCache::default();
        cache.insert(KeyRef::new(0, b"k"), record(0));
        cache.evict_unused();
        assert!(!cache.is_empty());
        cache.evict_unused();
        assert!(cache.is_empty());
    }
}
