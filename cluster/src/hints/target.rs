//! The state of hint replay for one *target*, a node that has missed writes. The hints for the target are
//! read from the store one page at a time. For each hint, the key's record is sent to the target
//! (*replayed*), and the hint is deleted once the target has acknowledged the record.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use gyre_storage::{Hint, HintStats};

use super::{DeliveredHint, HintTargetStatus, ReplayEffect, TOKENS_PER_KEY};
use crate::node::NodeId;
use crate::time::{MonoMicros, Now};

/// The *window* is the maximum number of records in flight to a target. It starts at the minimum, and grows with each
/// acknowledgment, up to the maximum or until records of the acknowledged size would fill [`WINDOW_BYTES`].
const WINDOW_MIN: usize = 32;
const WINDOW_MAX: usize = 2_048;
const WINDOW_BYTES: usize = 1 << 20;
/// Backoff after a target's first failure; it doubles with each further failure.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// Delay before retrying hints that were skipped, either because they have been delivered but must not be
/// deleted yet, or because the target was unreachable.
const SKIPPED_RETRY_DELAY: Duration = Duration::from_millis(200);
/// The period over which the replay rate is measured.
const RATE_WINDOW: Duration = Duration::from_secs(1);

/// The state of one target.
#[derive(Debug, Default)]
pub(super) struct Target {
    is_up: bool,
    down_since: MonoMicros,
    /// Whether the target has been down for longer than the *hint window*, the configured time after which no
    /// new hints are stored for a node that is down.
    is_past_hint_window: bool,
    /// Number of keys for which the store has a hint for this target.
    hinted_key_count: u64,
    /// The hints of the current page that have not been replayed yet.
    queue: VecDeque<Hint>,
    /// The hint after which the current page starts; `None` for the first page.
    page_cursor: Option<Hint>,
    /// The hint after which the next page starts.
    next_page_cursor: Option<Hint>,
    /// Whether a page is being read.
    is_reading: bool,
    in_flight: usize,
    window: usize,
    /// The number of tokens in the token bucket that limits the replay rate to this target.
    tokens: u64,
    /// Acknowledged hints that have yet to be deleted.
    acknowledged_hints: Vec<DeliveredHint>,
    /// The sequence numbers of the acknowledged hints that must not be deleted yet, because this node holds
    /// them as a fallback and they are younger than [`fallback_delay`](super::ReplayConfig::fallback_delay).
    /// The size of this set is at most the replay rate multiplied by that delay.
    retained_hints: BTreeSet<u64>,
    /// Whether a batch of acknowledged hints is being deleted.
    is_deleting: bool,
    /// No page is read and no hint is replayed before this time.
    paused_until: MonoMicros,
    consecutive_failures: u32,
    /// Number of keys replayed to this target since this node started.
    replayed_keys: u64,
    rate_measured_at: MonoMicros,
    replayed_at_last_measurement: u64,
    rate: u64,
}

impl Target {
    pub(super) fn new(started_at: MonoMicros) -> Target {
        Target {
            window: WINDOW_MIN,
            down_since: started_at,
            paused_until: started_at,
            rate_measured_at: started_at,
            ..Target::default()
        }
    }

    pub(super) fn has_queued_hints(&self) -> bool {
        !self.queue.is_empty()
    }

    /// The state of the replay to this target, together with `stats`, the store's statistics of its hints.
    pub(super) fn status(&self, now: Now, stats: &HintStats) -> HintTargetStatus {
        HintTargetStatus {
            target: NodeId(stats.target),
            is_up: self.is_up,
            keys: stats.keys,
            bytes: stats.bytes,
            oldest_age_ms: now.wall.0.saturating_sub(stats.oldest_missed_hlc.millis()),
            rate: self.rate(now.mono),
            replayed_keys: self.replayed_keys,
            in_flight: self.in_flight,
            consecutive_failures: self.consecutive_failures,
        }
    }

    /// The recent replay rate, in keys per second.
    fn rate(&self, now: MonoMicros) -> u64 {
        if now.since(self.rate_measured_at) > RATE_WINDOW * 2 { 0 } else { self.rate }
    }

    /// Whether work for this target is pending or in progress.
    pub(super) fn is_busy(&self) -> bool {
        self.in_flight > 0 || self.is_reading || self.is_deleting || (self.is_up && self.hinted_key_count > 0)
    }

    /// Marks the target up. This does not reset the backoff, so the backoff keeps growing if the target's
    /// link comes up and fails again repeatedly.
    pub(super) fn mark_up(&mut self) {
        self.is_up = true;
    }

    pub(super) fn mark_down(&mut self, now: MonoMicros) {
        if self.is_up {
            self.is_up = false;
            self.down_since = now;
            self.rewind_page();
        }
    }

    /// Records the number of keys for which the store has a hint for this target, and updates the measured
    /// replay rate.
    pub(super) fn update_stats(&mut self, now: MonoMicros, hinted_key_count: u64) {
        self.hinted_key_count = hinted_key_count;
        let elapsed_us = now.micros_since(self.rate_measured_at);
        if now.since(self.rate_measured_at) >= RATE_WINDOW {
            self.rate = (self.replayed_keys - self.replayed_at_last_measurement).saturating_mul(1_000_000)
                / elapsed_us.max(1);
            (self.rate_measured_at, self.replayed_at_last_measurement) = (now, self.replayed_keys);
        }
    }

    /// Stops storing hints once the target has been down for `window` (the hint window), and resumes when the
    /// target is up again.
    pub(super) fn enforce_hint_window(
        &mut self,
        now: MonoMicros,
        window: Duration,
        node: NodeId,
        effects: &mut Vec<ReplayEffect>,
    ) {
        let is_past_window = !self.is_up && now.since(self.down_since) >= window;
        if is_past_window != self.is_past_hint_window {
            self.is_past_hint_window = is_past_window;
            effects.push(if is_past_window {
                ReplayEffect::StopStoringHints { target: node }
            } else {
                ReplayEffect::ResumeStoringHints { target: node }
            });
        }
    }

    /// Adds `gained_tokens` to the bucket, which holds at most `capacity` tokens.
    pub(super) fn refill_tokens(&mut self, gained_tokens: u64, capacity: u64) {
        self.tokens = self.tokens.saturating_add(gained_tokens).min(capacity);
    }

    fn is_ready(&self, now: MonoMicros) -> bool {
        self.is_up && now >= self.paused_until
    }

    /// Requests the next page once all hints of the current page have been processed, and the acknowledged
    /// ones have been deleted.
    pub(super) fn request_next_page(
        &mut self,
        now: MonoMicros,
        node: NodeId,
        limit: usize,
        effects: &mut Vec<ReplayEffect>,
    ) {
        let is_page_done = self.queue.is_empty() && self.in_flight == 0 && self.acknowledged_hints.is_empty();
        if self.hinted_key_count == 0
            || !self.is_ready(now)
            || !is_page_done
            || self.is_reading
            || self.is_deleting
        {
            return;
        }
        self.is_reading = true;
        self.page_cursor = self.next_page_cursor.clone();
        effects.push(ReplayEffect::ReadPage { target: node, after: self.page_cursor.clone(), limit });
    }

    pub(super) fn on_page(&mut self, now: MonoMicros, hints: Option<Vec<Hint>>, limit: usize) {
        self.is_reading = false;
        let Some(hints) = hints else { return self.back_off(now) };
        // A page that is not full is the last one. After it, a new pass starts at the first page, and finds
        // any hints that have since been inserted into pages that were already read.
        self.next_page_cursor = hints.last().filter(|_| hints.len() >= limit).cloned();
        if hints.is_empty() && self.page_cursor.is_none() {
            self.paused_until = now + BACKOFF_MIN;
        }
        if self.is_up {
            self.queue = hints.into();
        } else {
            self.next_page_cursor = self.page_cursor.clone();
        }
    }

    /// Returns the next hint to replay. Hints in `retained_hints` are skipped until a later pass.
    pub(super) fn next_hint(&mut self, now: MonoMicros) -> Option<Hint> {
        if !self.is_ready(now) || self.in_flight >= self.window || self.tokens < TOKENS_PER_KEY {
            return None;
        }
        while let Some(hint) = self.queue.pop_front() {
            if !self.retained_hints.contains(&hint.sequence) {
                self.tokens -= TOKENS_PER_KEY;
                self.in_flight += 1;
                return Some(hint);
            }
            if self.queue.is_empty() && self.in_flight == 0 {
                self.paused_until = now + SKIPPED_RETRY_DELAY;
            }
        }
        None
    }

    /// Lets the retained hints with a sequence number below `sequence` be replayed again, and then deleted.
    pub(super) fn release_hints_below(&mut self, sequence: u64) {
        while self.retained_hints.first().is_some_and(|first| *first < sequence) {
            self.retained_hints.pop_first();
        }
    }

    /// Adjusts the window after the target has acknowledged a record of `record_bytes`.
    pub(super) fn resize_window(&mut self, record_bytes: usize) {
        self.window = (self.window + 1).min(WINDOW_BYTES / record_bytes.max(1)).clamp(WINDOW_MIN, WINDOW_MAX);
    }

    /// Handles the acknowledgment of a hint that must not be deleted yet.
    pub(super) fn retain_hint(&mut self, hint: &Hint) {
        self.in_flight = self.in_flight.saturating_sub(1);
        self.consecutive_failures = 0;
        self.retained_hints.insert(hint.sequence);
    }

    /// Handles a replay that the coordinator has not sent, because the target is unresponsive. The coordinator
    /// notices a network partition seconds before the failure detector marks the target down. Backing off
    /// during that time would save no load, and would delay the handoff after the partition has healed.
    pub(super) fn on_unreachable(&mut self, now: MonoMicros) {
        self.in_flight = self.in_flight.saturating_sub(1);
        self.paused_until = self.paused_until.max(now + SKIPPED_RETRY_DELAY);
        self.rewind_page();
    }

    pub(super) fn on_response(&mut self, now: MonoMicros, delivered: Option<DeliveredHint>) {
        self.in_flight = self.in_flight.saturating_sub(1);
        match delivered {
            Some(delivered) => {
                self.consecutive_failures = 0;
                self.replayed_keys += 1;
                self.acknowledged_hints.push(delivered);
            }
            None => self.back_off(now),
        }
    }

    /// Requests deletion of the acknowledged hints once `batch_size` of them have accumulated, or at the end
    /// of a page.
    pub(super) fn request_deletion(
        &mut self,
        node: NodeId,
        batch_size: usize,
        effects: &mut Vec<ReplayEffect>,
    ) {
        let is_page_done = self.queue.is_empty() && self.in_flight == 0;
        if self.is_deleting
            || self.acknowledged_hints.is_empty()
            || (self.acknowledged_hints.len() < batch_size && !is_page_done)
        {
            return;
        }
        self.is_deleting = true;
        effects.push(ReplayEffect::DeleteHints {
            target: node,
            delivered: std::mem::take(&mut self.acknowledged_hints),
        });
    }

    pub(super) fn on_hints_deleted(&mut self) {
        self.is_deleting = false;
    }

    /// Backs off after a failure. The current page is then read again. The hints that were acknowledged are
    /// deleted first, so they are not replayed twice.
    fn back_off(&mut self, now: MonoMicros) {
        let backoff = BACKOFF_MIN.saturating_mul(1 << self.consecutive_failures.min(10)).min(BACKOFF_MAX);
        // Requests that were in flight together often fail together. Count only the first of those failures.
        if now >= self.paused_until {
            self.consecutive_failures = self.consecutive_failures.saturating_add(1);
            self.paused_until = now + backoff;
        }
        self.window = WINDOW_MIN;
        self.rewind_page();
    }

    /// Discards the queued hints, so that the current page is read again.
    fn rewind_page(&mut self) {
        self.queue.clear();
        self.next_page_cursor = self.page_cursor.clone();
    }
}
