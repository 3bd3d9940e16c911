//! The event queue, which drives virtual time. It also keeps a hash of the *event trace* (the sequence of all
//! events so far), which is used to check that two runs with the same seed are identical.

use std::cmp::Ordering;
use std::collections::BinaryHeap;

use crate::random::mix;

/// Microseconds since the start of the simulation.
pub(crate) type Micros = u64;

/// One millisecond.
pub(crate) const MS: Micros = 1_000;
pub(crate) const SECOND: Micros = 1_000 * MS;
pub(crate) const MINUTE: Micros = 60 * SECOND;
pub(crate) const HOUR: Micros = 60 * MINUTE;

/// Events ordered by time. Simultaneous events keep their scheduling order.
pub(crate) struct Queue<E> {
    now: Micros,
    sequence: u64,
    heap: BinaryHeap<Scheduled<E>>,
    hash: u64,
}

struct Scheduled<E> {
    at: Micros,
    sequence: u64,
    /// Boxed, because the heap moves its entries and events are large.
    event: Box<E>,
}

impl<E> Queue<E> {
    pub(crate) fn new() -> Queue<E> {
        Queue { now: 0, sequence: 0, heap: BinaryHeap::new(), hash: 0 }
    }

    /// The current virtual time. Only [`Queue::next_until`] advances it.
    pub(crate) fn now(&self) -> Micros {
        self.now
    }

    /// Schedules `event` after `delay`.
    pub(crate) fn after(&mut self, delay: Micros, event: E) {
        self.at(self.now.saturating_add(delay), event);
    }

    /// Schedules `event` for the time `at`, or for the current time if `at` has already passed.
    pub(crate) fn at(&mut self, at: Micros, event: E) {
        self.sequence += 1;
        self.heap.push(Scheduled { at: at.max(self.now), sequence: self.sequence, event: Box::new(event) });
    }

    /// Dequeues the next event. If there is none up to `end`, advances the time to `end` and returns `None`.
    pub(crate) fn next_until(&mut self, end: Micros) -> Option<E> {
        if self.heap.peek().is_none_or(|next| next.at > end) {
            self.now = self.now.max(end);
            return None;
        }
        let Scheduled { at, sequence, event } = self.heap.pop()?;
        self.now = at;
        self.hash_word(at);
        self.hash_word(sequence);
        Some(*event)
    }

    /// Adds `word` to the trace hash.
    pub(crate) fn hash_word(&mut self, word: u64) {
        self.hash = mix(self.hash.rotate_left(7) ^ word);
    }

    /// Adds `bytes` to the trace hash.
    pub(crate) fn hash_bytes(&mut self, bytes: &[u8]) {
        let (words, rest) = bytes.as_chunks();
        words.iter().for_each(|word| self.hash_word(u64::from_le_bytes(*word)));
        if !rest.is_empty() {
            self.hash_word(rest.iter().rev().fold(0, |word, &byte| word << 8 | u64::from(byte)));
        }
        self.hash_word(bytes.len() as u64);
    }

    /// The hash of the event trace, which is identical for two runs with the same seed.
    pub(crate) fn hash(&self) -> u64 {
        self.hash
    }
}

impl<E> PartialEq for Scheduled<E> {
    fn eq(&self, other: &Self) -> bool {
        self.sequence == other.sequence
    }
}

impl<E> Eq for Scheduled<E> {}

impl<E> PartialOrd for Scheduled<E> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<E> Ord for Scheduled<E> {
    /// Earlier events compare greater, because `BinaryHeap` is a max-heap.
    fn cmp(&self, other: &Self) -> Ordering {
        let sort_key = |event: &Self| u128::from(event.at) << 64 | u128::from(event.sequence);
        sort_key(other).cmp(&sort_key(self))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_ordered_by_time_then_by_scheduling_order() {
        let mut queue = Queue::new();
        for (at, name) in [(30, 'c'), (10, 'a'), (30, 'd'), (20, 'b')] {
            queue.at(at, name);
        }
        let order: String = std::iter::from_fn(|| queue.next_until(25)).collect();
        assert_eq!((order.as_str(), queue.now()), ("ab", 25));
        queue.at(1, 'x');
        let order: String = std::iter::from_fn(|| queue.next_until(100)).collect();
        assert_eq!((order.as_str(), queue.now()), ("xcd", 100));
    }

    #[test]
    fn different_traces_have_different_hashes() {
        let run = |times: [u64; 2], bytes: &[u8]| {
            let mut queue = Queue::new();
            times.iter().for_each(|&at| queue.at(at, ()));
            while queue.next_until(100).is_some() {}
            queue.hash_bytes(bytes);
            queue.hash()
        };
        assert_eq!(run([1, 2], b"abcdefghi"), run([1, 2], b"abcdefghi"));
        assert_ne!(run([1, 2], b"abcdefghi"), run([1, 3], b"abcdefghi"));
        assert_ne!(run([1, 2], b"abcdefghi"), run([1, 2], b"abcdefgh"));
    }
}
