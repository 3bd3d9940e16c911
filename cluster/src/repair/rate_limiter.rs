//! The anti-entropy rate limiter: one token bucket for all anti-entropy work of a node, both in the sessions
//! that the node initiates and in those that its peers initiate.

use crate::time::MonoMicros;

/// Cost of sending or storing a record, in tokens. The bucket gains `records_per_second * RECORD_COST` tokens
/// per second. A record costs several tokens so that the two cheaper operations below can cost a fraction of
/// a record.
const RECORD_COST: i64 = 64;
/// Cost of including a key in the list of keys that two replicas compare, which requires reading the key from
/// the store.
const KEY_COST: i64 = 8;
/// Cost of comparing one subrange of the ring, which requires reading a few Merkle digests.
const SUBRANGE_COST: i64 = 1;
/// The bucket holds at most the tokens for `records_per_second / BURST_DIVISOR` records, which limits the
/// burst after an idle period.
const BURST_DIVISOR: i64 = 10;
const MICROS_PER_SECOND: i64 = 1_000_000;

/// A token bucket whose balance can become negative. A step (one operation of a session) may start whenever
/// the balance is positive, and is then charged in full. Even a step that costs more than the bucket's
/// capacity can therefore run. The next step then waits until the balance is positive again.
#[derive(Debug)]
pub(super) struct RateLimiter {
    /// The configured rate limit.
    records_per_second: i64,
    /// The balance, in millionths of a token.
    balance: i64,
    refilled_at: MonoMicros,
}

impl RateLimiter {
    pub(super) fn new(records_per_second: u32, now: MonoMicros) -> RateLimiter {
        RateLimiter { records_per_second: i64::from(records_per_second.max(1)), balance: 0, refilled_at: now }
    }

    pub(super) fn set_rate(&mut self, records_per_second: u32) {
        self.records_per_second = i64::from(records_per_second.max(1));
    }

    /// Refills the bucket and returns whether a step may start.
    pub(super) fn has_tokens(&mut self, now: MonoMicros) -> bool {
        let elapsed_us = i64::try_from(now.micros_since(self.refilled_at)).unwrap_or(i64::MAX);
        self.refilled_at = self.refilled_at.max(now);
        let tokens_per_second = self.records_per_second.saturating_mul(RECORD_COST);
        let capacity = tokens_per_second.saturating_mul(MICROS_PER_SECOND) / BURST_DIVISOR;
        self.balance =
            self.balance.saturating_add(elapsed_us.saturating_mul(tokens_per_second)).min(capacity);
        self.balance > 0
    }

    pub(super) fn charge_records(&mut self, count: usize) {
        self.charge(count, RECORD_COST);
    }

    pub(super) fn charge_keys(&mut self, count: usize) {
        self.charge(count, KEY_COST);
    }

    pub(super) fn charge_subranges(&mut self, count: usize) {
        self.charge(count, SUBRANGE_COST);
    }

    fn charge(&mut self, count: usize, unit_cost: i64) {
        let cost = i64::try_from(count)
            .unwrap_or(i64::MAX)
            .saturating_mul(unit_cost)
            .saturating_mul(MICROS_PER_SECOND);
        self.balance = self.balance.saturating_sub(cost);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_average_rate_matches_the_limit_even_if_each_step_exceeds_the_bucket_capacity() {
        let mut rate_limiter = RateLimiter::new(1_000, MonoMicros(0));
        let mut records_sent = 0;
        for ms in 1..=10_000u64 {
            if rate_limiter.has_tokens(MonoMicros(ms * 1_000)) {
                rate_limiter.charge_records(256);
                records_sent += 256;
            }
        }
        assert!(
            (9_700..=10_400).contains(&records_sent),
            "{records_sent} records were sent in ten seconds at 1,000/s"
        );
    }

    #[test]
    fn the_burst_after_an_idle_period_is_limited() {
        let mut rate_limiter = RateLimiter::new(1_000, MonoMicros(0));
        let one_hour_later = MonoMicros(3_600_000_000);
        let mut records_sent = 0;
        while rate_limiter.has_tokens(one_hour_later) {
            rate_limiter.charge_records(10);
            records_sent += 10;
        }
        assert_eq!(records_sent, 100, "the burst is limited to the tokens that accumulate in 100 ms");
    }
}
