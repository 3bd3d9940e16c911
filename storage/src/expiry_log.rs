//! Lets a node publish one `expired` keyspace notification for each expiry, even if the key is overwritten
//! immediately afterward.
//!
//! The node polls the store's index of expiry times, which finds only the expired keys that have not been
//! written since. A commit that overwrites an expired key adds it to this in-memory log, provided that the
//! key is in the row cache. An expiry can be found both ways, so it must be [claimed](ExpiryLog::claim)
//! before it is reported.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::key::KeyRef;
use crate::record::EffectiveExpiry;
use crate::version::{UnixMillis, Version};

/// The memory limit for overwritten keys that have not been taken from the log. Further keys are dropped.
const OVERWRITTEN_BYTES_MAX: usize = 32 << 20;
/// The watermark of a disabled log, which no expiry time exceeds.
const DISABLED: u64 = u64::MAX;

/// A key, and the time at which it expired.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ExpiredKey {
    pub expiry: UnixMillis,
    pub db: u8,
    pub key: Vec<u8>,
}

/// The expiries that are later than the *watermark*: the time up to which all expiries have been reported.
/// The log is disabled until it is given a watermark.
#[derive(Debug)]
pub struct ExpiryLog {
    /// Expiries up to this time count as reported.
    watermark_ms: AtomicU64,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    overwritten: Vec<ExpiredKey>,
    overwritten_bytes: usize,
    /// The time, database and key hash of each claimed expiry above the watermark.
    claimed: BTreeSet<(u64, u8, u64)>,
}

impl ExpiryLog {
    pub(crate) fn disabled() -> ExpiryLog {
        ExpiryLog { watermark_ms: AtomicU64::new(DISABLED), state: Mutex::default() }
    }

    /// Declares that all expiries up to `watermark` have been reported. `None` disables the log.
    pub fn set_watermark(&self, watermark: Option<UnixMillis>) {
        let (mut state, watermark_ms) = (self.state.lock(), watermark.map_or(DISABLED, |time| time.0));
        self.watermark_ms.store(watermark_ms, Ordering::Relaxed);
        state.claimed = state.claimed.split_off(&(watermark_ms, 0, 0));
    }

    /// Whether the caller should report `expired`. Returns `true` at most once for each expiry.
    pub fn claim(&self, expired: &ExpiredKey) -> bool {
        let id = (expired.expiry.0, expired.db, KeyRef::new(expired.db, &expired.key).hash64());
        let mut state = self.state.lock();
        expired.expiry.0 > self.watermark_ms.load(Ordering::Relaxed) && state.claimed.insert(id)
    }

    /// Removes and returns the keys that were written after they had expired.
    pub fn take_overwritten(&self) -> Vec<ExpiredKey> {
        let mut state = self.state.lock();
        state.overwritten_bytes = 0;
        std::mem::take(&mut state.overwritten)
    }

    /// Logs `key` if its `previous` expiry had passed when it was written with `version`. Takes no lock
    /// otherwise.
    pub(crate) fn record_write(&self, key: KeyRef<'_>, version: Version, previous: EffectiveExpiry) {
        if let Some(expiry_ms) = previous.expires_at()
            && expiry_ms <= version.hlc.millis()
            && expiry_ms > self.watermark_ms.load(Ordering::Relaxed)
        {
            let mut state = self.state.lock();
            if state.overwritten_bytes < OVERWRITTEN_BYTES_MAX {
                let (db, key) = (key.db, key.key.to_vec());
                state.overwritten_bytes += size_of::<ExpiredKey>() + key.len();
                state.overwritten.push(ExpiredKey { expiry: UnixMillis(expiry_ms), db, key });
            }
        }
    }
}
