//! Eviction: keeps a node's data below a configured size.
//!
//! Eviction runs in *rounds*. A round starts periodically, and sooner if so many bytes have been written
//! since the last round that the data may exceed the limit. The round first measures the total size of all
//! keys, including their values. If that size exceeds 90% of the limit, the round then samples keys: it
//! advances a cursor around the ring, reads one page of keys per *step*, and evicts the 20% of each page that
//! the eviction policy ranks lowest (the *victims*). Keys are stored in hash order, so a page is a random
//! sample. This is Redis's method (`evict.c`, `maxmemory-samples 5`) with larger samples.
//!
//! A node evicts only keys for which it is the primary, and an eviction deletes the key on all replicas. A
//! node therefore frees only a share of its excess data: if the keys for which it is the primary make up a
//! third of its data, it frees a third of the excess. The primaries of its other keys free the remainder.
//! Unlike in Redis, writes never wait for eviction.
//!
//! This is a state machine. The I/O shell calls [`step`](Evictor::step), reads the requested page from the
//! store, passes the result to [`on_page_read`](Evictor::on_page_read), and reports the deleted
//! victims to [`on_evicted`](Evictor::on_evicted).

use std::time::Duration;

use gyre_storage::{EvictionSample, MeasureRequest, MeasuredPage, PREFIX_END, SlotSet};

use crate::time::{MonoMicros, Now};

/// One in this many sampled keys is evicted, or more if the excess is large.
const SAMPLES_PER_VICTIM: u64 = 5;
/// A round evicts keys until the data is `limit / HEADROOM_DIVISOR` bytes below the limit.
const HEADROOM_DIVISOR: u64 = 10;
/// A round starts early once the bytes written since the start of the last round exceed the space that was
/// left below the limit. The bytes written must also exceed `limit / WRITE_TRIGGER_DIVISOR`, so that rounds
/// do not run constantly when little space is left.
const WRITE_TRIGGER_DIVISOR: u64 = 32;
/// Number of keys that one step reads. Reading that many takes a few milliseconds.
const KEYS_PER_STEP: usize = 4_096;
/// Unless writes trigger a round earlier, the pause after a round is this multiple of the round's duration.
const PAUSE_FACTOR: u32 = 200;
/// Used instead of [`PAUSE_FACTOR`] if the round found that the data exceeded the limit.
const PAUSE_FACTOR_ABOVE_LIMIT: u32 = 5;
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// The order in which keys are evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvictionOrder {
    /// Least recently used first.
    Lru,
    /// Least frequently used first, judged by the number of recent reads.
    Lfu,
    Random,
    /// Nearest expiry first.
    Ttl,
}

/// The eviction policy: Redis's `maxmemory-policy`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EvictionPolicy {
    /// Evict nothing, and reject writes instead.
    #[default]
    NoEviction,
    AllKeys(EvictionOrder),
    /// Evict only keys with an expiry. If the keys without an expiry exceed the limit, reject writes.
    Volatile(EvictionOrder),
}

impl EvictionPolicy {
    const NAMES: [(&str, EvictionPolicy); 8] = [
        ("noeviction", EvictionPolicy::NoEviction),
        ("allkeys-lru", EvictionPolicy::AllKeys(EvictionOrder::Lru)),
        ("allkeys-lfu", EvictionPolicy::AllKeys(EvictionOrder::Lfu)),
        ("allkeys-random", EvictionPolicy::AllKeys(EvictionOrder::Random)),
        ("volatile-lru", EvictionPolicy::Volatile(EvictionOrder::Lru)),
        ("volatile-lfu", EvictionPolicy::Volatile(EvictionOrder::Lfu)),
        ("volatile-random", EvictionPolicy::Volatile(EvictionOrder::Random)),
        ("volatile-ttl", EvictionPolicy::Volatile(EvictionOrder::Ttl)),
    ];

    /// Parses the Redis name of a policy, ignoring case.
    pub fn parse(text: &str) -> Option<EvictionPolicy> {
        EvictionPolicy::NAMES
            .into_iter()
            .find(|(name, _)| name.eq_ignore_ascii_case(text))
            .map(|(_, policy)| policy)
    }

    /// The policy's name in Redis.
    pub fn name(&self) -> &'static str {
        EvictionPolicy::NAMES.iter().find(|(_, policy)| policy == self).map_or("", |(name, _)| name)
    }

    /// Whether the policy needs the store to track when and how often each key is read.
    pub fn needs_access_tracking(self) -> bool {
        matches!(
            self,
            EvictionPolicy::AllKeys(EvictionOrder::Lru | EvictionOrder::Lfu)
                | EvictionPolicy::Volatile(EvictionOrder::Lru | EvictionOrder::Lfu)
        )
    }

    /// The eviction rank of a key. Keys with a lower rank are evicted first. `None` means that the policy
    /// never evicts the key.
    fn rank(self, sample: &EvictionSample) -> Option<(u16, u64)> {
        let order = match self {
            EvictionPolicy::NoEviction => return None,
            EvictionPolicy::AllKeys(order) => order,
            EvictionPolicy::Volatile(order) => sample.expiry.and(Some(order))?,
        };
        Some(match order {
            EvictionOrder::Lru => (0, sample.last_used_at.0),
            EvictionOrder::Lfu => (sample.recent_reads, sample.last_used_at.0),
            // The pseudorandom rank is a Fibonacci hash of the version. If it were a hash of the key name, a
            // key would always have the same rank, so a key that is evicted and then recreated would again be
            // among the first to be evicted.
            EvictionOrder::Random => (0, sample.version.hlc.0.wrapping_mul(0x9e37_79b9_7f4a_7c15)),
            EvictionOrder::Ttl => (0, sample.expiry?.0),
        })
    }
}

/// The limit on the size of a node's data, and the settings that determine how the limit is enforced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DataLimit {
    /// Maximum total size of a node's keys and values, in bytes; 0 means no limit.
    pub bytes: u64,
    pub policy: EvictionPolicy,
    /// Number of client databases. Databases with this index or a higher one are internal, and their keys are
    /// never evicted.
    pub client_databases: usize,
    /// Memory for tracking when and how often keys are read, in bytes.
    pub access_tracking_bytes: usize,
}

/// Eviction statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EvictionStatus {
    /// Size of this node's keys and values at the last measurement, in bytes; 0 without a limit.
    pub data_bytes: u64,
    /// Number of keys that this node has evicted since it started. Each was deleted on all of its replicas.
    pub evicted_keys: u64,
    /// Whether writes that add data must be rejected, because the total size of the keys that the policy
    /// cannot evict exceeds the limit.
    pub must_reject_new_data: bool,
}

/// Keeps the size of one node's data within the limit. See the [module documentation](self).
#[derive(Debug, Default)]
pub struct Evictor {
    limit: DataLimit,
    round: Option<Round>,
    /// Whether a step, or the deletion of its victims, is in progress.
    is_step_in_progress: bool,
    /// The position prefix (the first 32 bits of a ring position) at which sampling resumes.
    sample_cursor: u64,
    /// The total number of bytes that the store had written when the last round started.
    bytes_written_at_round_start: u64,
    /// Estimated size of this node's data after the last round, assuming that the other nodes also evict
    /// their shares.
    bytes_after_last_round: u64,
    /// When the next round starts, unless writes trigger it earlier; `None` means immediately.
    next_round_at: Option<MonoMicros>,
    status: EvictionStatus,
}

#[derive(Debug, Default)]
struct Round {
    started_at: MonoMicros,
    /// The slots for which this node is the primary.
    primary_slots: SlotSet,
    /// The position prefix at which measuring resumes; `None` once all keys are measured and sampling has
    /// started.
    measure_cursor: Option<u64>,
    /// Total size of the keys measured so far.
    total_bytes: u64,
    /// The part of `total_bytes` that belongs to keys in `primary_slots`.
    primary_bytes: u64,
    /// The part of `total_bytes` that belongs to keys without an expiry.
    persistent_bytes: u64,
    /// How far the sampling cursor has advanced in this round, counted in position prefixes. A full pass
    /// around the ring is [`PREFIX_END`] prefixes.
    prefixes_scanned: u64,
    /// Total size of this round's victims.
    freed_bytes: u64,
}

impl Evictor {
    /// If a step is due, returns the request for its page of keys. `bytes_written` is
    /// [`gyre_storage::Store::bytes_written`]; `primary_slots` returns the slots for which this node is the
    /// primary.
    pub fn step(
        &mut self,
        now: Now,
        limit: DataLimit,
        bytes_written: u64,
        primary_slots: impl FnOnce() -> SlotSet,
    ) -> Option<MeasureRequest> {
        if self.is_step_in_progress {
            return None;
        }
        if limit != self.limit {
            (self.limit, self.round, self.next_round_at) = (limit, None, None);
            self.status.must_reject_new_data &= limit.bytes > 0;
            self.status.data_bytes = 0;
        }
        let write_trigger_bytes =
            limit.bytes.saturating_sub(self.bytes_after_last_round).max(limit.bytes / WRITE_TRIGGER_DIVISOR);
        let is_due = bytes_written - self.bytes_written_at_round_start > write_trigger_bytes
            || self.next_round_at.is_none_or(|next_round_at| next_round_at <= now.mono);
        if self.round.is_none() && limit.bytes > 0 && is_due {
            self.bytes_written_at_round_start = bytes_written;
            let (started_at, primary_slots) = (now.mono, primary_slots());
            self.round =
                Some(Round { started_at, primary_slots, measure_cursor: Some(0), ..Round::default() });
        }
        let round = self.round.as_ref()?;
        self.is_step_in_progress = true;
        Some(MeasureRequest {
            from: round.measure_cursor.unwrap_or(self.sample_cursor),
            keys_max: KEYS_PER_STEP,
            now: now.wall,
            selected_slots: round.primary_slots.clone(),
            with_samples: round.measure_cursor.is_none(),
        })
    }

    /// Handles the `page` that a step has read (`None` if the read failed) and returns the keys to evict. If
    /// there are any, the evictor waits for [`on_evicted`](Evictor::on_evicted). `limit` is the current
    /// limit: if it changed during the round, nothing is evicted.
    pub fn on_page_read(
        &mut self,
        now: MonoMicros,
        limit: DataLimit,
        page: Option<MeasuredPage>,
    ) -> Vec<EvictionSample> {
        self.is_step_in_progress = false;
        let (Some(mut round), Some(page), true) = (self.round.take(), page, limit == self.limit) else {
            self.next_round_at = Some(now + PAUSE_MIN);
            return Vec::new();
        };
        if round.measure_cursor.is_some() {
            round.measure_cursor = page.next;
            round.total_bytes += page.bytes;
            round.primary_bytes += page.selected_bytes;
            round.persistent_bytes += page.persistent_bytes;
        } else {
            round.prefixes_scanned += page.next.unwrap_or(PREFIX_END) - self.sample_cursor;
            self.sample_cursor = page.next.unwrap_or(0);
        }
        if round.measure_cursor.is_none() {
            self.status.data_bytes = round.total_bytes;
        }
        let victims = round.select_victims(limit, page.samples);
        self.is_step_in_progress = !victims.is_empty();
        if round.measure_cursor.is_some()
            || round.freed_bytes < round.bytes_to_free(limit) && round.prefixes_scanned < PREFIX_END
        {
            self.round = Some(round);
        } else {
            self.finish_round(now, &round);
        }
        victims
    }

    /// Records how many of the victims were deleted. A victim is not deleted if it has been written since it
    /// was sampled, or if too few of its replicas are alive.
    pub fn on_evicted(&mut self, deleted_count: u64) {
        self.is_step_in_progress = false;
        self.status.evicted_keys += deleted_count;
    }

    /// The current statistics.
    pub fn status(&self) -> EvictionStatus {
        self.status
    }

    fn finish_round(&mut self, now: MonoMicros, round: &Round) {
        let is_above_limit = round.total_bytes > self.limit.bytes;
        self.bytes_after_last_round = round.total_bytes.saturating_sub(scale(
            round.total_bytes,
            round.freed_bytes,
            round.primary_bytes,
        ));
        self.status.must_reject_new_data = match self.limit.policy {
            EvictionPolicy::NoEviction => is_above_limit,
            EvictionPolicy::Volatile(_) => round.persistent_bytes > self.limit.bytes,
            EvictionPolicy::AllKeys(_) => false,
        };
        let pause = now.since(round.started_at)
            * if is_above_limit { PAUSE_FACTOR_ABOVE_LIMIT } else { PAUSE_FACTOR };
        self.next_round_at = Some(now + pause.max(PAUSE_MIN));
    }
}

impl Round {
    /// This node's share of the bytes to free.
    fn bytes_to_free(&self, limit: DataLimit) -> u64 {
        let excess = self.total_bytes.saturating_sub(limit.bytes - limit.bytes / HEADROOM_DIVISOR);
        if limit.policy == EvictionPolicy::NoEviction {
            0
        } else {
            scale(excess, self.primary_bytes, self.total_bytes)
        }
    }

    /// Selects the victims among `samples`.
    fn select_victims(&mut self, limit: DataLimit, mut samples: Vec<EvictionSample>) -> Vec<EvictionSample> {
        let (bytes_to_free, sampled_bytes) =
            (self.bytes_to_free(limit), samples.iter().map(|sample| sample.bytes).sum::<u64>());
        samples.retain(|sample| {
            usize::from(sample.db) < limit.client_databases && limit.policy.rank(sample).is_some()
        });
        samples.sort_by_key(|sample| limit.policy.rank(sample));
        let default_quota_bytes =
            samples.iter().map(|sample| sample.bytes).sum::<u64>().div_ceil(SAMPLES_PER_VICTIM);
        // Normally, `default_quota_bytes` are evicted from this page. Evict more if a full pass around the
        // ring at that rate would not free this node's share of the excess.
        let freed_bytes_target = bytes_to_free.min(
            self.freed_bytes
                + default_quota_bytes.max(scale(bytes_to_free, sampled_bytes, self.primary_bytes)),
        );
        samples.retain(|sample| {
            let is_evicted = self.freed_bytes < freed_bytes_target;
            self.freed_bytes += if is_evicted { sample.bytes } else { 0 };
            is_evicted
        });
        // A large victim may free more than is needed. In that case, spare each victim whose eviction is not
        // necessary to reach `bytes_to_free`.
        samples.reverse();
        samples.retain(|sample| {
            let is_spared = self.freed_bytes - sample.bytes >= bytes_to_free;
            self.freed_bytes -= if is_spared { sample.bytes } else { 0 };
            !is_spared
        });
        samples
    }
}

/// Returns `amount * numerator / denominator` without overflow.
fn scale(amount: u64, numerator: u64, denominator: u64) -> u64 {
    u64::try_from(u128::from(amount) * u128::from(numerator) / u128::from(denominator.max(1)))
        .unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests;
