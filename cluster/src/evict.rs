//! Eviction: keeps a node's data below a configured size.
//!
//! A *round* starts when the bytes written since the last round may have exceeded the limit. It first
//! measures the size of all keys. If they exceed 90% of the limit, a cursor advances around the ring and
//! evicts the lowest-ranked fifth of each page of keys. Keys are stored in hash order, so this is Redis's
//! sampling (`evict.c`, `maxmemory-samples 5`) with a larger pool.
//!
//! A node evicts only keys for which it is the primary, and only its share of the excess; the other replicas
//! do the same. An eviction is a deletion on all replicas. Unlike in Redis, writes never wait for eviction.
//!
//! This is a state machine. The shell calls [`step`](Evictor::step), passes each step's result to
//! [`weighed`](Evictor::weighed), and reports the deleted victims to [`evicted`](Evictor::evicted).

use std::time::Duration;

use gyre_storage::{PREFIX_END, Sample, SlotSet, Weigh, Weighed};

use crate::time::{MonoMicros, Now};

/// One in this many sampled keys is evicted, or more if the excess is large.
const SAMPLES: u64 = 5;
/// A round evicts until the limit divided by this is free.
const SLACK_PART: u64 = 10;
/// Writes trigger a round only after the limit divided by this has been written, however close the data is to
/// the limit.
const WRITTEN_PART_MIN: u64 = 32;
/// Keys per step: a few milliseconds of work.
const STEP_KEYS: usize = 4_096;
/// Without writes, the next round starts after this multiple of the last round's duration; sooner if that
/// round found the limit exceeded.
const REST: u32 = 200;
const REST_ABOVE_LIMIT: u32 = 5;
const REST_MIN: Duration = Duration::from_secs(1);

/// The order in which keys are evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Least recently used first.
    Lru,
    /// Least frequently used first, by recent reads.
    Lfu,
    Random,
    /// Nearest expiry first.
    Ttl,
}

/// The eviction policy: Redis's `maxmemory-policy`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Policy {
    /// Evict nothing, and reject writes instead.
    #[default]
    NoEviction,
    AllKeys(Order),
    /// Evict only keys with an expiry. If there are none, reject writes.
    Volatile(Order),
}

impl Policy {
    const NAMES: [(&str, Policy); 8] = [
        ("noeviction", Policy::NoEviction),
        ("allkeys-lru", Policy::AllKeys(Order::Lru)),
        ("allkeys-lfu", Policy::AllKeys(Order::Lfu)),
        ("allkeys-random", Policy::AllKeys(Order::Random)),
        ("volatile-lru", Policy::Volatile(Order::Lru)),
        ("volatile-lfu", Policy::Volatile(Order::Lfu)),
        ("volatile-random", Policy::Volatile(Order::Random)),
        ("volatile-ttl", Policy::Volatile(Order::Ttl)),
    ];

    /// Parses the Redis name of a policy, ignoring case.
    pub fn parse(text: &str) -> Option<Policy> {
        Policy::NAMES.into_iter().find(|(name, _)| name.eq_ignore_ascii_case(text)).map(|(_, policy)| policy)
    }

    /// The policy's name in Redis.
    pub fn name(&self) -> &'static str {
        Policy::NAMES.iter().find(|(_, policy)| policy == self).map_or("", |(name, _)| name)
    }

    /// Whether the policy needs access tracking.
    pub fn goes_by_use(self) -> bool {
        matches!(self, Policy::AllKeys(Order::Lru | Order::Lfu) | Policy::Volatile(Order::Lru | Order::Lfu))
    }

    /// The eviction rank of a key: the lowest is evicted first, `None` never.
    fn worth(self, sample: &Sample) -> Option<(u16, u64)> {
        let order = match self {
            Policy::NoEviction => return None,
            Policy::AllKeys(order) => order,
            Policy::Volatile(order) => sample.expiry.and(Some(order))?,
        };
        Some(match order {
            Order::Lru => (0, sample.used_at.0),
            Order::Lfu => (sample.reads, sample.used_at.0),
            // Fibonacci hashing of the version. Hashing the key name would evict the same keys every time.
            Order::Random => (0, sample.version.hlc.0.wrapping_mul(0x9e37_79b9_7f4a_7c15)),
            Order::Ttl => (0, sample.expiry?.0),
        })
    }
}

/// The eviction settings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limit {
    /// Maximum total size of a node's keys, in bytes; 0 means no limit.
    pub bytes: u64,
    pub policy: Policy,
    /// Number of client databases. Keys in databases from this index up are internal and never evicted.
    pub databases: usize,
    /// Memory for access tracking, in bytes.
    pub usage_bytes: usize,
}

/// Eviction statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EvictionStatus {
    /// Size of this node's keys at the last measurement, in bytes; 0 without a limit.
    pub bytes: u64,
    /// Keys that this node has evicted, from all of their replicas, since it started.
    pub evicted: u64,
    /// Whether the keys that the policy cannot evict exceed the limit. If so, clients may not add data.
    pub is_overweight: bool,
}

/// Keeps one node within its limit. See the [module](self).
#[derive(Debug, Default)]
pub struct Evictor {
    limit: Limit,
    round: Option<Round>,
    /// Whether a step, or the deletion of its victims, is in progress.
    is_waiting: bool,
    /// The position prefix at which sampling resumes.
    hand: u64,
    /// Total bytes written by the store when the last round started.
    written: u64,
    /// Estimated data size after the last round, assuming that the other replicas evict their share.
    left: u64,
    /// The latest start of the next round; `None` means immediately.
    due: Option<MonoMicros>,
    status: EvictionStatus,
}

#[derive(Debug)]
struct Round {
    begun: MonoMicros,
    /// The slots for which this node is the primary.
    led: SlotSet,
    /// The prefix at which size accounting resumes; `None` once sampling has started.
    weighing: Option<u64>,
    bytes: u64,
    led_bytes: u64,
    lasting_bytes: u64,
    /// Number of prefixes that the sampling cursor has passed.
    passed: u64,
    /// Total size of this round's victims.
    freed: u64,
}

impl Evictor {
    /// Returns the next step, if one is due. `written` is [`gyre_storage::Store::bytes_written`]; `primary_slots`
    /// returns the slots for which this node is the primary.
    pub fn step(
        &mut self,
        now: Now,
        limit: Limit,
        written: u64,
        led: impl FnOnce() -> SlotSet,
    ) -> Option<Weigh> {
        if self.is_waiting {
            return None;
        }
        if limit != self.limit {
            (self.limit, self.round, self.due) = (limit, None, None);
            self.status.is_overweight &= limit.bytes > 0;
            self.status.bytes = 0;
        }
        let room = limit.bytes.saturating_sub(self.left).max(limit.bytes / WRITTEN_PART_MIN);
        let is_due = written - self.written > room || self.due.is_none_or(|due| due <= now.mono);
        if self.round.is_none() && limit.bytes > 0 && is_due {
            self.written = written;
            let (begun, led) = (now.mono, led());
            self.round = Some(Round {
                begun,
                led,
                weighing: Some(0),
                bytes: 0,
                led_bytes: 0,
                lasting_bytes: 0,
                passed: 0,
                freed: 0,
            });
        }
        let round = self.round.as_ref()?;
        self.is_waiting = true;
        Some(Weigh {
            from: round.weighing.unwrap_or(self.hand),
            keys: STEP_KEYS,
            now: now.wall,
            chosen: round.led.clone(),
            with_samples: round.weighing.is_none(),
        })
    }

    /// Handles the result of a step (`None` if it failed) and returns the keys to evict. If there are any,
    /// the evictor waits for [`evicted`](Evictor::evicted). `limit` is the current limit: if it changed
    /// during the round, nothing is evicted.
    pub fn weighed(&mut self, now: MonoMicros, limit: Limit, page: Option<Weighed>) -> Vec<Sample> {
        self.is_waiting = false;
        let (Some(mut round), Some(page), true) = (self.round.take(), page, limit == self.limit) else {
            self.due = Some(now + REST_MIN);
            return Vec::new();
        };
        if round.weighing.is_some() {
            round.weighing = page.next;
            round.bytes += page.bytes;
            round.led_bytes += page.chosen_bytes;
            round.lasting_bytes += page.lasting_bytes;
        } else {
            round.passed += page.next.unwrap_or(PREFIX_END) - self.hand;
            self.hand = page.next.unwrap_or(0);
        }
        if round.weighing.is_none() {
            self.status.bytes = round.bytes;
        }
        let victims = round.choose(limit, page.samples);
        self.is_waiting = !victims.is_empty();
        if round.weighing.is_some() || round.freed < round.share(limit) && round.passed < PREFIX_END {
            self.round = Some(round);
        } else {
            self.end(now, &round);
        }
        victims
    }

    /// Records that `keys` of the victims were deleted. The rest were written in the meantime, or have too
    /// few live replicas.
    pub fn evicted(&mut self, keys: u64) {
        self.is_waiting = false;
        self.status.evicted += keys;
    }

    /// The current statistics.
    pub fn status(&self) -> EvictionStatus {
        self.status
    }

    fn end(&mut self, now: MonoMicros, round: &Round) {
        let is_above = round.bytes > self.limit.bytes;
        self.left = round.bytes.saturating_sub(part(round.bytes, round.freed, round.led_bytes));
        self.status.is_overweight = match self.limit.policy {
            Policy::NoEviction => is_above,
            Policy::Volatile(_) => round.lasting_bytes > self.limit.bytes,
            Policy::AllKeys(_) => false,
        };
        let rest = now.since(round.begun) * if is_above { REST_ABOVE_LIMIT } else { REST };
        self.due = Some(now + rest.max(REST_MIN));
    }
}

impl Round {
    /// This node's share of the bytes to free.
    fn share(&self, limit: Limit) -> u64 {
        let excess = self.bytes.saturating_sub(limit.bytes - limit.bytes / SLACK_PART);
        if limit.policy == Policy::NoEviction { 0 } else { part(excess, self.led_bytes, self.bytes) }
    }

    /// Selects the victims among `samples`.
    fn choose(&mut self, limit: Limit, mut samples: Vec<Sample>) -> Vec<Sample> {
        let (share, sampled) = (self.share(limit), samples.iter().map(|sample| sample.bytes).sum::<u64>());
        samples.retain(|sample| {
            usize::from(sample.db) < limit.databases && limit.policy.worth(sample).is_some()
        });
        samples.sort_by_key(|sample| limit.policy.worth(sample));
        let usual = samples.iter().map(|sample| sample.bytes).sum::<u64>().div_ceil(SAMPLES);
        // Evict enough to reach the share in one pass around the ring.
        let until = share.min(self.freed + usual.max(part(share, sampled, self.led_bytes)));
        samples.retain(|sample| {
            let goes = self.freed < until;
            self.freed += if goes { sample.bytes } else { 0 };
            goes
        });
        // If a large key is evicted anyway, smaller ones can be kept.
        samples.reverse();
        samples.retain(|sample| {
            let stays = self.freed - sample.bytes >= share;
            self.freed -= if stays { sample.bytes } else { 0 };
            !stays
        });
        samples
    }
}

/// Returns `amount * some / all` without overflow.
fn part(amount: u64, some: u64, all: u64) -> u64 {
    u64::try_from(u128::from(amount) * u128::from(some) / u128::from(all.max(1))).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests;
