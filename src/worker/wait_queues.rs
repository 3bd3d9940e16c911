//! Wait queues for blocking commands such as `BLPOP`. A key's primary keeps the FIFO queue of the *waiters*:
//! the clients that are blocked on that key.
//!
//! A waiter is either a *consumer* or a *stream reader*. A consumer, such as a client in `BLPOP`, removes the
//! data that it finds. A stream reader, such as a client in `XREAD`, leaves the data in place. All stream
//! readers are woken together, but consumers are woken one at a time. Stream readers are also woken if their
//! stream is deleted or overwritten, because that ends an `XREADGROUP` with an error.
//!
//! A woken consumer keeps its queue position while it retries its command. The next consumer is woken when
//! the key changes (for example, by the first consumer's pop) or when the first consumer leaves the queue. If
//! both happen, only one more consumer is woken, because two consumers that retry concurrently could be
//! served out of order. If another client takes the data before the woken consumer does, the consumer waits
//! again at its old position.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use gyre_storage::{ElementKind, Hlc, KeyRef, Record, Store, UnixMillis, with_page_reads};
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// The condition that a blocked client waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WaitCondition {
    /// The key must be a collection of this kind.
    pub kind: ElementKind,
    /// For a stream reader, the last entry that it has seen, as identified by [`newest_entry`]. The condition
    /// is met once the stream's newest entry is a different one. `None` for a consumer.
    pub last_seen_entry: Option<u64>,
}

impl WaitCondition {
    /// Whether `record` satisfies the condition.
    fn is_met_by(self, record: &Record, now: UnixMillis) -> bool {
        record.collection_kind(now) == Some(self.kind)
            && self.last_seen_entry.is_none_or(|last_seen_entry| last_seen_entry != newest_entry(record))
    }

    /// Whether this is the condition of a stream reader, and `record` is not a stream.
    fn has_lost_stream(self, record: &Record, now: UnixMillis) -> bool {
        self.last_seen_entry.is_some() && record.collection_kind(now) != Some(self.kind)
    }
}

/// Identifies a stream's newest entry by the timestamp in its version. Returns 0 if the stream is empty, or if the
/// entry cannot be read.
pub fn newest_entry(record: &Record) -> u64 {
    let newest = record.elements().and_then(|elements| {
        let rank = elements.len(ElementKind::StreamEntry).checked_sub(1)?;
        with_page_reads(|| elements.nth(ElementKind::StreamEntry, rank)).ok()?
    });
    newest.map_or(0, |entry| entry.version.hlc.0)
}

/// A queue position: the time at which the client began to wait, and a unique sequence number.
type QueuePosition = (Hlc, u64);

struct Waiter {
    db: u8,
    key: Vec<u8>,
    condition: WaitCondition,
    /// The channel that wakes the waiter. `None` once the waiter has been woken.
    wake_sender: Option<oneshot::Sender<()>>,
}

/// The wait queue of one key.
#[derive(Default)]
struct WaitQueue {
    waiters: BTreeMap<QueuePosition, Waiter>,
    /// The position of the consumer that was woken last, if it is still queued, and the digest of the record
    /// for which it was woken. The digest is `None` if the record was not in memory.
    woken_consumer: Option<(QueuePosition, Option<u64>)>,
}

/// All waiters on this node, by key hash.
#[derive(Default)]
pub struct WaitQueues {
    by_key_hash: Mutex<HashMap<u64, WaitQueue>>,
    /// The number of waiters in all queues.
    waiter_count: AtomicUsize,
    /// The sequence number for the next waiter's [`QueuePosition`].
    next_sequence: AtomicU64,
    /// Remote waiters (clients of other nodes), by ID. Dropping a sender cancels the waiter, which then
    /// leaves its queue.
    remote_waiters: Mutex<HashMap<u64, oneshot::Sender<()>>>,
}

/// The keys that an upcoming commit writes and on which clients are waiting.
pub struct KeysWithWaiters {
    hashes: BTreeSet<u64>,
    /// The sequence number that the next waiter would have received when `hashes` was computed. A waiter with
    /// this number or a higher one joined later, so `hashes` may lack its key. If such a waiter checked its
    /// key before the commit, it would miss the new data. So [`WaitQueues::wake_after_commit`] also checks
    /// the queues of all such waiters.
    next_sequence: u64,
}

impl WaitQueues {
    /// Joins the queue of `key` to wait for `condition`, behind all waiters that began to wait before the
    /// time `waiting_since`.
    pub fn join<'a>(
        &'a self,
        store: &'a Store,
        now: UnixMillis,
        key: KeyRef<'_>,
        condition: WaitCondition,
        waiting_since: Hlc,
    ) -> WaitQueueEntry<'a> {
        let (sender, wakeup) = oneshot::channel();
        let (hash, position) =
            (key.hash64(), (waiting_since, self.next_sequence.fetch_add(1, Ordering::SeqCst)));
        let waiter = Waiter { db: key.db, key: key.key.to_vec(), condition, wake_sender: Some(sender) };
        self.waiter_count.fetch_add(1, Ordering::SeqCst);
        let mut queues = self.by_key_hash.lock();
        let queue = queues.entry(hash).or_default();
        queue.waiters.insert(position, waiter);
        // The data may have arrived since the client last tried its command. If the record is not in memory,
        // do not wake the waiter: the record may never be cached, so the waiter would be woken each time it
        // rejoined, and would retry forever.
        if store
            .try_read(key)
            .is_ok_and(|record| record.is_some_and(|record| condition.is_met_by(&record, now)))
        {
            queue.wake(store, now);
        }
        WaitQueueEntry { queues: self, hash, position, store, now, wakeup }
    }

    /// Registers the remote waiter with the unique ID `waiter_id`. The returned receiver completes when the
    /// waiter is [canceled](WaitQueues::cancel_remote).
    pub fn register_remote(&self, waiter_id: u64) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        self.remote_waiters.lock().insert(waiter_id, sender);
        receiver
    }

    /// Cancels a remote waiter.
    pub fn cancel_remote(&self, waiter_id: u64) {
        self.remote_waiters.lock().remove(&waiter_id);
    }

    /// Given the `hashes` of the keys that a commit will write, returns those keys that have waiters. Call
    /// this before the commit, and pass the result to [`WaitQueues::wake_after_commit`] afterward.
    pub fn keys_with_waiters(&self, hashes: impl Iterator<Item = u64>) -> KeysWithWaiters {
        let next_sequence = self.next_sequence.load(Ordering::SeqCst);
        if self.waiter_count.load(Ordering::SeqCst) == 0 {
            return KeysWithWaiters { hashes: BTreeSet::new(), next_sequence };
        }
        let queues = self.by_key_hash.lock();
        // Deduplicate: several rows of one key must wake only one waiter.
        let hashes: BTreeSet<u64> = hashes.filter(|hash| queues.contains_key(hash)).collect();
        KeysWithWaiters { hashes, next_sequence }
    }

    /// Called after a commit, to wake the waiters that it may have unblocked.
    pub fn wake_after_commit(
        &self,
        store: &Store,
        now: UnixMillis,
        KeysWithWaiters { hashes, next_sequence }: KeysWithWaiters,
    ) {
        if hashes.is_empty() && next_sequence == self.next_sequence.load(Ordering::SeqCst) {
            return;
        }
        let mut queues = self.by_key_hash.lock();
        for hash in hashes {
            if let Some(queue) = queues.get_mut(&hash) {
                queue.wake(store, now);
            }
        }
        let has_new_waiter =
            |queue: &WaitQueue| queue.waiters.keys().any(|(_, sequence)| *sequence >= next_sequence);
        queues.values_mut().filter(|queue| has_new_waiter(queue)).for_each(|queue| queue.wake(store, now));
    }
}

impl WaitQueue {
    /// Wakes the waiters whose condition is met, in queue order, and stops after the first consumer. Does
    /// nothing if a consumer was already woken for the same state of the record.
    fn wake(&mut self, store: &Store, now: UnixMillis) {
        let Some(first_waiter) = self.waiters.values().next() else { return };
        // If the record is not in memory, the conditions cannot be checked here. They are then assumed to be
        // met, and each woken waiter checks the key by retrying its command.
        let record = store.try_read(KeyRef::new(first_waiter.db, &first_waiter.key)).ok().flatten();
        let digest = record.as_ref().map(Record::digest);
        let is_empty = record.as_ref().is_some_and(|record| record.collection_kind(now).is_none());
        if is_empty && first_waiter.condition.last_seen_entry.is_none()
            || self.woken_consumer.is_some_and(|(_, previous_digest)| previous_digest == digest)
        {
            return;
        }
        for (position, Waiter { condition, wake_sender, .. }) in &mut self.waiters {
            if record.as_ref().is_none_or(|record| {
                condition.is_met_by(record, now) || condition.has_lost_stream(record, now)
            }) && let Some(wake_sender) = wake_sender.take()
            {
                let _ = wake_sender.send(());
                if condition.last_seen_entry.is_none() {
                    self.woken_consumer = Some((*position, digest));
                    return;
                }
            }
        }
    }
}

/// A waiter's position in a wait queue. Dropping the entry removes the waiter from the queue.
pub struct WaitQueueEntry<'a> {
    queues: &'a WaitQueues,
    hash: u64,
    position: QueuePosition,
    store: &'a Store,
    now: UnixMillis,
    /// Completes when the waiter should retry its command.
    pub wakeup: oneshot::Receiver<()>,
}

impl Drop for WaitQueueEntry<'_> {
    fn drop(&mut self) {
        let mut queues = self.queues.by_key_hash.lock();
        if let Some(queue) = queues.get_mut(&self.hash) {
            queue.waiters.remove(&self.position);
            if queue.woken_consumer.take_if(|(woken_consumer, _)| *woken_consumer == self.position).is_some()
            {
                queue.wake(self.store, self.now);
            }
            if queue.waiters.is_empty() {
                queues.remove(&self.hash);
            }
        }
        self.queues.waiter_count.fetch_sub(1, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use gyre_storage::{Body, Cell, ElementId, MemoryDisk, Patch, Row, StoreOptions, Version};

    use super::*;

    const NOW: UnixMillis = UnixMillis(1_000);
    const LIST: WaitCondition = WaitCondition { kind: ElementKind::List, last_seen_entry: None };

    fn push(queues: &WaitQueues, store: &Store, hlc: u64, key: &[u8], kind: ElementKind) {
        let mut patch = Patch::default();
        patch.put(ElementId { kind, raw: hlc.into() }, b"", b"x");
        let (key, patch) = (KeyRef::new(0, key), patch.into_bytes());
        let version = Version { hlc: Hlc(hlc), node: 1 };
        commit(
            queues,
            store,
            &Row { key, cell: Cell::Patch, version, expiry: None, body: Body::Value(&patch) },
        );
    }

    fn commit(queues: &WaitQueues, store: &Store, row: &Row<'_>) {
        let mut batch = store.batch();
        batch.push(row);
        let keys_with_waiters = queues.keys_with_waiters(batch.key_hashes());
        store.commit(&mut batch).unwrap();
        queues.wake_after_commit(store, NOW, keys_with_waiters);
    }

    fn is_woken(waiter: &WaitQueueEntry<'_>) -> bool {
        !waiter.wakeup.is_empty()
    }

    #[test]
    fn a_stream_reader_is_woken_when_its_stream_is_deleted() {
        let (queues, store, key) = (WaitQueues::default(), Store::in_memory(), KeyRef::new(0, b"k"));
        push(&queues, &store, 1, key.key, ElementKind::Stream);
        let condition = WaitCondition { kind: ElementKind::Stream, last_seen_entry: Some(0) };
        let reader = queues.join(&store, NOW, key, condition, Hlc(1));
        assert!(!is_woken(&reader));
        let version = Version { hlc: Hlc(2), node: 1 };
        commit(
            &queues,
            &store,
            &Row { key, cell: Cell::Register, version, expiry: None, body: Body::Tombstone },
        );
        assert!(is_woken(&reader));
        drop(reader);
        assert!(!is_woken(&queues.join(&store, NOW, key, condition, Hlc(1))), "a retry must be able to wait");
    }

    #[test]
    fn the_longest_waiting_client_is_woken_first() {
        let (queues, store) = (WaitQueues::default(), Store::in_memory());
        let join = |condition, since| queues.join(&store, NOW, KeyRef::new(0, b"k"), condition, Hlc(since));
        let (late_waiter, early_waiter) = (join(LIST, 9), join(LIST, 3));
        let sorted_set_waiter =
            join(WaitCondition { kind: ElementKind::SortedSet, last_seen_entry: None }, 1);
        push(&queues, &store, 1, b"elsewhere", ElementKind::List);
        assert!(!is_woken(&late_waiter) && !is_woken(&early_waiter) && !is_woken(&sorted_set_waiter));
        push(&queues, &store, 2, b"k", ElementKind::List);
        assert!(!is_woken(&late_waiter) && is_woken(&early_waiter) && !is_woken(&sorted_set_waiter));
        drop((early_waiter, late_waiter));
        // The list is not empty, so a new waiter is woken at once.
        assert!(is_woken(&join(LIST, 10)));
        drop(sorted_set_waiter);
        assert!(queues.by_key_hash.lock().is_empty() && queues.waiter_count.load(Ordering::SeqCst) == 0);
    }

    #[test]
    fn only_one_more_consumer_is_woken_if_the_key_changes_and_the_woken_consumer_leaves() {
        let (queues, store) = (WaitQueues::default(), Store::in_memory());
        let join = |since| queues.join(&store, NOW, KeyRef::new(0, b"k"), LIST, Hlc(since));
        let (first, second) = (join(1), join(2));
        // A duplicate row is not a change.
        push(&queues, &store, 1, b"k", ElementKind::List);
        push(&queues, &store, 1, b"k", ElementKind::List);
        let third = join(3);
        assert!(is_woken(&first) && !is_woken(&second) && !is_woken(&third));
        push(&queues, &store, 2, b"k", ElementKind::List);
        assert!(is_woken(&second));
        drop(first);
        assert!(!is_woken(&third));
        drop(second);
        assert!(is_woken(&third));
    }

    #[test]
    fn a_new_waiter_is_not_woken_for_an_uncached_record() {
        let queues = WaitQueues::default();
        let store = Store::open_memory(
            &MemoryDisk::new(),
            &StoreOptions { row_cache_bytes: 0, large_collection_threshold: 0, ..StoreOptions::new("") },
        )
        .unwrap();
        push(&queues, &store, 1, b"k", ElementKind::Set);
        assert_eq!(store.try_read(KeyRef::new(0, b"k")).unwrap(), None);
        assert!(!is_woken(&queues.join(&store, NOW, KeyRef::new(0, b"k"), LIST, Hlc(1))));
    }

    #[test]
    fn all_stream_readers_are_woken_by_the_next_entry() {
        let (queues, store, key) = (WaitQueues::default(), Store::in_memory(), KeyRef::new(0, b"k"));
        push(&queues, &store, 1, b"k", ElementKind::Stream);
        push(&queues, &store, 1, b"k", ElementKind::StreamEntry);
        let last_entry = newest_entry(&store.read(key).unwrap());
        let condition = WaitCondition { kind: ElementKind::Stream, last_seen_entry: Some(last_entry) };
        let readers = [1, 2].map(|since| queues.join(&store, NOW, key, condition, Hlc(since)));
        assert!(readers.iter().all(|reader| !is_woken(reader)));
        // An element of the kind `Stream` holds metadata, such as consumer groups. It does not wake readers.
        push(&queues, &store, 2, b"k", ElementKind::Stream);
        assert!(readers.iter().all(|reader| !is_woken(reader)));
        push(&queues, &store, 3, b"k", ElementKind::StreamEntry);
        assert!(readers.iter().all(is_woken));
    }
}
