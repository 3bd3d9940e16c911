//! In-memory upper bounds on three timestamps of each key, which are available without reading the key:
//!
//! - the key's latest write of a string, a tombstone or collection elements (a later write needs a higher
//!   timestamp);
//! - its latest read-modify-write (RMW), which may not be stored yet;
//! - its latest RMW with an unknown outcome (rare), whose row other replicas may or may not have.

use std::sync::atomic::{AtomicU64, Ordering, fence};

use crate::version::Hlc;

/// Log2 of the number of buckets into which keys are hashed. The buckets take 1 MiB in total. A write can
/// wrongly appear outdated if a newer write to another key in the same bucket arrives first, which typically
/// requires the two writes to be within about a millisecond of each other. With this many buckets, that
/// happens to only about 2 in 100,000 writes.
const BUCKET_INDEX_BITS: u32 = 16;

/// Number of buckets for unknown outcomes: few enough to stay in the CPU cache. A collision costs one retry.
const UNKNOWN_OUTCOME_BUCKETS: usize = 1 << u8::BITS;

/// The highest timestamp of any recorded write and of any RMW, per bucket of keys. A bound is never too low
/// for a key. It can be too high if another key in the bucket has a higher timestamp. It can also be too high
/// after a restart, when only the store-wide maximum is known.
#[derive(Debug)]
pub(crate) struct TimestampBounds {
    /// The store-wide upper bound on timestamps at startup. No bound is lower than this.
    pub(crate) initial_bound: Hlc,
    buckets: Box<[Bucket]>,
    unknown_outcomes: [AtomicU64; UNKNOWN_OUTCOME_BUCKETS],
}

#[derive(Debug, Default)]
struct Bucket {
    latest_write: AtomicU64,
    latest_rmw: AtomicU64,
}

impl TimestampBounds {
    /// Creates the bounds for a store that has no row newer than `initial_bound`.
    pub(crate) fn new(initial_bound: Hlc) -> TimestampBounds {
        TimestampBounds {
            initial_bound,
            buckets: std::iter::repeat_with(Bucket::default).take(1 << BUCKET_INDEX_BITS).collect(),
            unknown_outcomes: [const { AtomicU64::new(0) }; UNKNOWN_OUTCOME_BUCKETS],
        }
    }

    /// Loads the bounds of `hashes` into the CPU cache, with overlapping memory accesses.
    pub(crate) fn prefetch(&self, hashes: impl Iterator<Item = u64>) {
        std::hint::black_box(hashes.fold(0, |sum, hash| sum ^ self.latest_write(hash).0));
    }

    /// Records a row with timestamp `hlc` for the key with `hash`.
    pub(crate) fn record_write(&self, hash: u64, hlc: Hlc) {
        if let Some(bucket) = self.bucket(hash)
            && bucket.latest_write.load(Ordering::Relaxed) < hlc.0
        {
            bucket.latest_write.fetch_max(hlc.0, Ordering::AcqRel);
        }
    }

    /// Upper bound on the timestamps of the recorded writes to the key with `hash`.
    pub(crate) fn latest_write(&self, hash: u64) -> Hlc {
        self.read_bound(hash, |bucket| &bucket.latest_write)
    }

    /// Records that an RMW with timestamp `hlc` begins on the key with `hash`. If a row of the key is
    /// committed concurrently, either the RMW's read sees that row, or the commit sees the RMW through
    /// [`TimestampBounds::latest_rmw`]. This holds because both the RMW and the commit execute a full memory
    /// fence between their write and their read.
    pub(crate) fn begin_rmw(&self, hash: u64, hlc: Hlc) {
        if let Some(bucket) = self.bucket(hash) {
            bucket.latest_rmw.fetch_max(hlc.0, Ordering::SeqCst);
        }
        fence(Ordering::SeqCst);
    }

    /// Upper bound on the timestamps of RMWs of the key with `hash`.
    pub(crate) fn latest_rmw(&self, hash: u64) -> Hlc {
        self.read_bound(hash, |bucket| &bucket.latest_rmw)
    }

    /// Records an RMW with an unknown outcome: its row has the timestamp `hlc`, and other replicas may have
    /// stored that row or may still receive it.
    pub(crate) fn record_unknown_outcome(&self, hash: u64, hlc: Hlc) {
        self.unknown_outcome_bucket(hash).fetch_max(hlc.0, Ordering::SeqCst);
    }

    /// Upper bound on the timestamps of the key's RMWs with an unknown outcome.
    pub(crate) fn unknown_outcomes(&self, hash: u64) -> Hlc {
        self.initial_bound.max(Hlc(self.unknown_outcome_bucket(hash).load(Ordering::Acquire)))
    }

    fn unknown_outcome_bucket(&self, hash: u64) -> &AtomicU64 {
        let [bucket, ..] = hash.to_le_bytes();
        self.unknown_outcomes.get(usize::from(bucket)).expect("there is a bucket for each value of a byte")
    }

    fn read_bound(&self, hash: u64, field: impl Fn(&Bucket) -> &AtomicU64) -> Hlc {
        let bound = self.bucket(hash).map_or(Hlc::ZERO, |bucket| Hlc(field(bucket).load(Ordering::Acquire)));
        self.initial_bound.max(bound)
    }

    fn bucket(&self, hash: u64) -> Option<&Bucket> {
        self.buckets.get(usize::try_from(hash >> (u64::BITS - BUCKET_INDEX_BITS)).ok()?)
    }
}
