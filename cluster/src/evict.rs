//! Eviction: keeping a node's keys below a stated size.
//!
//! A *round* begins when what was written since the last one may have passed the limit. It weighs all keys. If they weigh more than nine tenths of
//! the limit, a *hand* goes on around the ring, and of each page of keys it evicts the fifth that is least worth keeping. Keys stand in the order of
//! their hashes, so that is the sampling of Redis (`evict.c`, `maxmemory-samples 5`) with a larger pool.
//!
//! Each node evicts only keys that it leads, and only its share: the other replicas do the same. An eviction is a deletion, for all replicas.
//! Deviation from Redis: no write waits for it.
//!
//! It is a state machine: the shell calls [`step`](Evictor::step), answers each step by [`weighed`](Evictor::weighed), and victims by
//! [`evicted`](Evictor::evicted).

use std::time::Duration;

use gyre_storage::{PREFIX_END, Sample, SlotSet, Weigh, Weighed};

use crate::time::{MonoMicros, Now};

/// Of so many keys one is evicted, unless there are far too many.
const SAMPLES: u64 = 5;
/// A round frees this part of the limit.
const SLACK_PART: u64 = 10;
/// However near the limit is, no round begins for writes before this part of it was written.
const WRITTEN_PART_MIN: u64 = 32;
/// Keys of a step: a few milliseconds of work.
const STEP_KEYS: usize = 4_096;
/// Without writes a round begins after so many times what the last one took; sooner if that has left too much.
const REST: u32 = 200;
const REST_ABOVE_LIMIT: u32 = 5;
const REST_MIN: Duration = Duration::from_secs(1);

/// Which keys go first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Those that were used longest ago.
    Lru,
    /// Those that were read least often of late.
    Lfu,
    Random,
    /// Those that expire next.
    Ttl,
}

/// Which keys may go: the `maxmemory-policy` of Redis.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Policy {
    /// None: writes are refused instead.
    #[default]
    NoEviction,
    AllKeys(Order),
    /// Those that expire. If there are none, writes are refused.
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

    /// By its name in Redis, in any case.
    pub fn parse(text: &str) -> Option<Policy> {
        Policy::NAMES.into_iter().find(|(name, _)| name.eq_ignore_ascii_case(text)).map(|(_, policy)| policy)
    }

    /// Its name in Redis.
    pub fn name(&self) -> &'static str {
        Policy::NAMES.iter().find(|(_, policy)| policy == self).map_or("", |(name, _)| name)
    }

    /// Whether it must be known which keys are read.
    pub fn goes_by_use(self) -> bool {
        matches!(self, Policy::AllKeys(Order::Lru | Order::Lfu) | Policy::Volatile(Order::Lru | Order::Lfu))
    }

    /// The least goes first; `None` never.
    fn worth(self, sample: &Sample) -> Option<(u16, u64)> {
        let order = match self {
            Policy::NoEviction => return None,
            Policy::AllKeys(order) => order,
            Policy::Volatile(order) => sample.expiry.and(Some(order))?,
        };
        Some(match order {
            Order::Lru => (0, sample.used_at.0),
            Order::Lfu => (sample.reads, sample.used_at.0),
            // Fibonacci hashing. Not by the name: the same keys would go every time.
            Order::Random => (0, sample.version.hlc.0.wrapping_mul(0x9e37_79b9_7f4a_7c15)),
            Order::Ttl => (0, sample.expiry?.0),
        })
    }
}

/// What an operator has stated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limit {
    /// What the keys of a node may weigh; 0 is any amount.
    pub bytes: u64,
    pub policy: Policy,
    /// Keys of databases from this one on are never evicted: they are not those of clients.
    pub databases: usize,
    /// Memory for knowing which keys are read.
    pub usage_bytes: usize,
}

/// How it stands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EvictionStatus {
    /// What this node's keys weighed when they were weighed last; 0 without a limit.
    pub bytes: u64,
    /// Keys that this node has evicted since it started, each for all of its replicas.
    pub evicted: u64,
    /// What the policy does not let go weighs too much: clients are to add nothing.
    pub is_overweight: bool,
}

/// Keeps one node within its limit. See the [module](self).
#[derive(Debug, Default)]
pub struct Evictor {
    limit: Limit,
    round: Option<Round>,
    /// A step is under way, or its victims are.
    is_waiting: bool,
    /// The position prefix at which sampling goes on.
    hand: u64,
    /// How many bytes the store had written when the last round began.
    written: u64,
    /// What that has left, if the other replicas do their share.
    left: u64,
    /// When the next one begins at the latest; at once, if `None`.
    due: Option<MonoMicros>,
    status: EvictionStatus,
}

#[derive(Debug)]
struct Round {
    begun: MonoMicros,
    /// The slots that this node leads.
    led: SlotSet,
    /// Where weighing goes on; `None` once the hand moves.
    weighing: Option<u64>,
    bytes: u64,
    led_bytes: u64,
    lasting_bytes: u64,
    /// How many prefixes the hand has passed.
    passed: u64,
    /// What its victims weigh.
    freed: u64,
}

impl Evictor {
    /// The step to take now, if there is one. `written` is as [`gyre_storage::Store::bytes_written`]; `led` answers which slots this node leads.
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

    /// The step has come to `page` (`None`: it failed). Answers the keys to evict; if there are any, nothing goes on before they are
    /// [`evicted`](Evictor::evicted). `limit` is as it is now: nothing is evicted for one that no longer holds.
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

    /// So many of the victims are gone. The others were written meanwhile, or too few of their replicas are up.
    pub fn evicted(&mut self, keys: u64) {
        self.is_waiting = false;
        self.status.evicted += keys;
    }

    /// How it stands.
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
    /// How many bytes this node is to free.
    fn share(&self, limit: Limit) -> u64 {
        let excess = self.bytes.saturating_sub(limit.bytes - limit.bytes / SLACK_PART);
        if limit.policy == Policy::NoEviction { 0 } else { part(excess, self.led_bytes, self.bytes) }
    }

    /// Those of `samples` that are to go.
    fn choose(&mut self, limit: Limit, mut samples: Vec<Sample>) -> Vec<Sample> {
        let (share, sampled) = (self.share(limit), samples.iter().map(|sample| sample.bytes).sum::<u64>());
        samples.retain(|sample| {
            usize::from(sample.db) < limit.databases && limit.policy.worth(sample).is_some()
        });
        samples.sort_by_key(|sample| limit.policy.worth(sample));
        let usual = samples.iter().map(|sample| sample.bytes).sum::<u64>().div_ceil(SAMPLES);
        // Once around the ring must be enough.
        let until = share.min(self.freed + usual.max(part(share, sampled, self.led_bytes)));
        samples.retain(|sample| {
            let goes = self.freed < until;
            self.freed += if goes { sample.bytes } else { 0 };
            goes
        });
        // If a large one must go anyway, small ones may stay.
        samples.reverse();
        samples.retain(|sample| {
            let stays = self.freed - sample.bytes >= share;
            self.freed -= if stays { sample.bytes } else { 0 };
            !stays
        });
        samples
    }
}

/// The part of `amount` that `some` are of `all`.
fn part(amount: u64, some: u64, all: u64) -> u64 {
    u64::try_from(u128::from(amount) * u128::from(some) / u128::from(all.max(1))).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests;
