//! Hinted handoff (Dynamo, section 4.6): schedules and rate-limits the delivery of missed writes.
//!
//! A hint's *target* is the node that missed the write, and to *replay* a hint is to send the key's record to
//! the target. The store keeps hints as a set of keys per target ([`gyre_storage::Hint`]). Each node runs one
//! [`HintedHandoff`], which pages through the hinted keys of every live target and has the coordinator send
//! each key's newest record ([`replay`](crate::coordinator::Coordinator::replay)). A hint is deleted only
//! after the target has acknowledged the record, and only if the target has not missed a newer row in the
//! meantime. If this node was only a fallback for the key, its copy of the rows is then deleted too.
//!
//! If a replica has not acknowledged a write by the timeout, the write's coordinator asks a node that has the
//! row to store a hint for that replica. If that node is a fallback, it must still have the row when this
//! request arrives, or it would have no row to deliver for the new hint. A fallback therefore deletes a hint
//! only after the hint has *settled*, that is, has existed for so long that no such request can still arrive.
//! A hint that is replayed before then is retained, and is replayed once more when it has settled.
//! A hint's age is not derived from its timestamp. Instead, the store numbers hints in sequence, and this
//! node periodically notes which sequence number the store has reached, and when. All hints below a noted
//! number are at least as old as that note.
//!
//! Hints are replayed to all targets concurrently, with a bounded number of records in flight to each. A
//! token bucket limits the combined rate, so that the load on this node, the targets and the network is
//! predictable, however large the backlog is. Since all members may hold hints for the same target, this node
//! sends to each target at no more than the configured rate divided by the number of other members (Cassandra
//! divides its throttle in the same way). Records that are sent but not acknowledged cause exponential
//! backoff. No replay state is persisted: a restarted node pages through the remaining hints.
//!
//! This is a state machine. The shell calls [`step`](HintedHandoff::step) periodically (see
//! [`next_step_delay`](HintedHandoff::next_step_delay)) and whenever an effect has completed, and performs
//! the effects that `step` produces. If an effect has a result, the effect's documentation names the method
//! to which the shell must pass that result.

mod target;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use gyre_storage::{Hint, HintExpiryPass, HintStats, Hlc, Record, is_same_process};

use crate::actor::has_own_cell;
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome};
use crate::ring::Ring;
use crate::time::{MonoMicros, Now, millis};
use target::Target;

/// Default limit on the replay rate, in keys per second. It limits both the total that one node sends to all targets
/// and the total that one target receives from all nodes.
pub const REPLAY_RATE_DEFAULT: u32 = 1_000_000;
/// The replay rate while clients are slow. In a benchmark with five nodes on two cores, replaying 8,000 keys per
/// second to one of them reduced client throughput by a quarter, so this rate should reduce it by about 6%.
pub const REPLAY_RATE_MIN: u32 = 2_000;
/// Default hint window: how long a node may be down before hints are no longer stored for it.
pub const HINT_WINDOW_DEFAULT: Duration = Duration::from_secs(3 * 3600);
/// Hints read per page.
const PAGE_HINTS: usize = 16_384;
/// Hints deleted per batch.
const DELETE_BATCH_HINTS: usize = 256;
/// The token bucket's capacity is `rate / BURST_DIVISOR` keys, which limits the burst after a pause.
const BURST_DIVISOR: u64 = 10;
/// Hints examined per step of an *expiry pass*, a scan that deletes obsolete hints
/// ([`ReplayEffect::ExpireHints`]).
const EXPIRY_STEP_HINTS: usize = 1_000;
/// Default delay before a node deletes the rows that it holds as a fallback: twice the default request
/// timeout.
pub const FALLBACK_DELAY_DEFAULT: Duration = Duration::from_secs(10);
/// How many times the store's hint sequence number is sampled during one [`ReplayConfig::fallback_delay`].
const SAMPLES_PER_FALLBACK_DELAY: u32 = 8;
/// Minimum pause between expiry passes.
const EXPIRY_PAUSE: Duration = Duration::from_secs(30);
/// The interval between steps while there are hints to replay or an expiry pass is running.
const STEP_INTERVAL_BUSY: Duration = Duration::from_millis(20);
/// The interval between steps at all other times.
const STEP_INTERVAL_IDLE: Duration = Duration::from_millis(500);
/// The number of tokens that replaying one key takes from the token bucket. With this value, a rate of `n`
/// keys per second adds exactly `n` tokens per microsecond.
const TOKENS_PER_KEY: u64 = 1_000_000;

/// The settings of hinted handoff.
#[derive(Clone, Copy, Debug)]
pub struct ReplayConfig {
    /// This node.
    pub node: NodeId,
    /// The actor ID under which this process writes counter and sibling cells.
    pub actor: u64,
    /// Maximum number of keys replayed per second, at least 1. It limits both the total that this node sends
    /// to all targets and the total that one target receives from all nodes.
    pub rate: u32,
    /// How long a node may be down before hints are no longer stored for it. Hints that are older than this
    /// are also deleted.
    pub hint_window: Duration,
    /// Delay before this node deletes the rows that it holds as a fallback. It must be at least the time that
    /// a coordinator waits for an unresponsive replica, plus the transit time of the coordinator's request to
    /// store a hint for that replica.
    pub fallback_delay: Duration,
}

impl ReplayConfig {
    /// The minimum rate and the default settings, for the node with the ID `node` and the actor ID `actor`.
    #[must_use]
    pub fn new(node: NodeId, actor: u64) -> ReplayConfig {
        let (rate, hint_window) = (REPLAY_RATE_MIN, HINT_WINDOW_DEFAULT);
        ReplayConfig { node, actor, rate, hint_window, fallback_delay: FALLBACK_DELAY_DEFAULT }
    }
}

/// A hint whose target has acknowledged the record.
#[derive(Clone, Debug, PartialEq)]
pub struct DeliveredHint {
    /// The hint.
    pub hint: Hint,
    /// Rows to delete from this node once the hint is deleted, because this node is not a replica of the key.
    pub record_to_delete: Option<Record>,
}

/// An action for the shell to perform.
#[derive(Clone, Debug, PartialEq)]
pub enum ReplayEffect {
    /// Read a page of `target`'s hints ([`Store::hints_page`](gyre_storage::Store::hints_page)). Pass the
    /// result to [`HintedHandoff::on_page`].
    ReadPage {
        /// The node that the hints are for.
        target: NodeId,
        /// Resume after this hint; `None` starts at the first.
        after: Option<Hint>,
        /// Maximum number of hints.
        limit: usize,
    },
    /// Send the record of the hinted key to `target`. Pass the result to [`HintedHandoff::on_response`].
    Replay {
        /// The recipient.
        target: NodeId,
        /// The hint, which names the key.
        hint: Hint,
    },
    /// Delete these hints ([`Store::remove_delivered_hints`](gyre_storage::Store::remove_delivered_hints)),
    /// then any records in [`DeliveredHint::record_to_delete`]
    /// ([`Store::delete_fallback_rows`](gyre_storage::Store::delete_fallback_rows)). Call
    /// [`HintedHandoff::on_hints_deleted`] afterward.
    DeleteHints {
        /// The node that the hints are for.
        target: NodeId,
        /// The acknowledged hints.
        delivered: Vec<DeliveredHint>,
    },
    /// Stop storing hints for a node that has been down for longer than the hint window
    /// ([`Store::set_hints_disabled`](gyre_storage::Store::set_hints_disabled)).
    StopStoringHints {
        /// The node.
        target: NodeId,
    },
    /// Resume storing hints for a node.
    ResumeStoringHints {
        /// The node.
        target: NodeId,
    },
    /// Run one step of an expiry pass. The pass deletes the hints that are too old, and those whose target
    /// has left the ring ([`Store::expire_hints`](gyre_storage::Store::expire_hints)). Pass the result to
    /// [`HintedHandoff::on_expiry_step`].
    ExpireHints {
        /// How far the pass has progressed.
        pass: HintExpiryPass,
        /// Hints older than this are deleted.
        cutoff: Hlc,
        /// Maximum number of hints to examine.
        limit: usize,
    },
}

/// The replay status of one target, as shown by `gyre hints`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct HintTargetStatus {
    /// The node that missed the rows.
    pub target: NodeId,
    /// Whether this node considers the target up.
    pub is_up: bool,
    /// Number of hinted keys.
    pub keys: u64,
    /// Approximate size of the hints, in bytes.
    pub bytes: u64,
    /// The age of the oldest hint, in milliseconds.
    pub oldest_age_ms: u64,
    /// The replay rate over about the last second, in keys per second.
    pub rate: u64,
    /// Keys replayed since this node started.
    pub replayed_keys: u64,
    /// Keys sent and not yet acknowledged.
    pub in_flight: usize,
    /// Number of consecutive failures.
    pub consecutive_failures: u32,
}

/// Replays the hints of one node. See the [module documentation](self).
#[derive(Debug)]
pub struct HintedHandoff {
    config: ReplayConfig,
    ring: Arc<Ring>,
    targets: BTreeMap<NodeId, Target>,
    /// The target to which the last key was sent. The round-robin over the targets continues after it.
    last_served: NodeId,
    /// The number of tokens in the bucket that all targets share; one key costs [`TOKENS_PER_KEY`].
    tokens: u64,
    refilled_at: MonoMicros,
    started_at: MonoMicros,
    /// Samples of the next hint sequence number, with their times, oldest first.
    sequence_samples: VecDeque<(MonoMicros, u64)>,
    /// All hints with a sequence number below this value have settled: they are at least
    /// [`ReplayConfig::fallback_delay`] old.
    settled_below: u64,
    expiry: ExpiryState,
}

/// State of the hint expiry pass.
#[derive(Debug)]
enum ExpiryState {
    /// No pass starts before this time.
    Idle(MonoMicros),
    /// The next step is due.
    Due(HintExpiryPass),
    /// A step is running.
    Running,
}

impl HintedHandoff {
    /// Creates the state machine. Every peer counts as down from `now` until
    /// [`peer_up`](HintedHandoff::peer_up) is called for it.
    #[must_use]
    pub fn new(config: ReplayConfig, ring: Arc<Ring>, now: MonoMicros) -> HintedHandoff {
        HintedHandoff {
            config,
            ring,
            targets: BTreeMap::new(),
            last_served: NodeId(0),
            tokens: 0,
            refilled_at: now,
            started_at: now,
            sequence_samples: VecDeque::new(),
            settled_below: 0,
            expiry: ExpiryState::Idle(now),
        }
    }

    /// Sets the ring, which determines the rows that this node may delete after replay.
    pub fn set_ring(&mut self, ring: Arc<Ring>) {
        self.ring = ring;
    }

    /// Sets the rate, in keys per second, and the hint window.
    pub fn set_limits(&mut self, rate: u32, hint_window: Duration) {
        self.config.rate = rate;
        self.config.hint_window = hint_window;
    }

    /// Marks `peer` as up: connected, and not suspected by the failure detector. Idempotent.
    pub fn peer_up(&mut self, peer: NodeId) {
        if peer != self.config.node {
            self.target(peer).mark_up();
        }
    }

    /// Marks `peer` as down. Idempotent.
    pub fn peer_down(&mut self, now: MonoMicros, peer: NodeId) {
        if peer != self.config.node {
            self.target(peer).mark_down(now);
        }
    }

    fn target(&mut self, node: NodeId) -> &mut Target {
        let started_at = self.started_at;
        self.targets.entry(node).or_insert_with(|| Target::new(started_at))
    }

    /// Appends the effects that are due, as far as the rate limit allows. Work that depends on the result of
    /// an earlier effect is left for a later step. `stats` comes from
    /// [`Store::hint_stats`](gyre_storage::Store::hint_stats).
    pub fn step(&mut self, now: Now, stats: &[HintStats], effects: &mut Vec<ReplayEffect>) {
        self.refill_tokens(now.mono);
        self.sample_sequence(now.mono, stats);
        for target_stats in stats {
            self.target(NodeId(target_stats.target));
        }
        for (node, target) in &mut self.targets {
            let keys = stats
                .iter()
                .find(|target_stats| target_stats.target == node.0)
                .map_or(0, |target_stats| target_stats.keys);
            target.release_hints_below(self.settled_below);
            target.update_stats(now.mono, keys);
            target.enforce_hint_window(now.mono, self.config.hint_window, *node, effects);
        }
        self.replay_round_robin(now.mono, effects);
        self.expire(now, stats, effects);
    }

    /// The maximum delay before the next [`step`](HintedHandoff::step). Calling `step` earlier is harmless.
    #[must_use]
    pub fn next_step_delay(&self) -> Duration {
        let is_busy =
            self.targets.values().any(Target::is_busy) || !matches!(self.expiry, ExpiryState::Idle(_));
        if is_busy { STEP_INTERVAL_BUSY } else { STEP_INTERVAL_IDLE }
    }

    /// Handles the result of [`ReplayEffect::ReadPage`]. `hints` is `None` if the read failed.
    pub fn on_page(&mut self, now: MonoMicros, target: NodeId, hints: Option<Vec<Hint>>) {
        self.target(target).on_page(now, hints, PAGE_HINTS);
    }

    /// Handles the `outcome` of [`Coordinator::replay`](crate::coordinator::Coordinator::replay).
    pub fn on_response(&mut self, now: MonoMicros, target: NodeId, hint: Hint, outcome: Outcome) {
        let record = match outcome {
            Outcome::Replayed(record) => Some(record),
            Outcome::Failed(Failure::Unavailable { .. }) => return self.target(target).on_unreachable(now),
            _ => None,
        };
        record.iter().for_each(|record| self.target(target).resize_window(record.bytes()));
        let is_replica = self.ring.is_replica(self.config.node, hint.key().slot());
        if record.is_some() && !is_replica && hint.sequence >= self.settled_below {
            return self.target(target).retain_hint(&hint);
        }
        let delivered = record.map(|record| {
            let record_to_delete = self.may_delete(&hint, &record).then_some(record);
            DeliveredHint { hint, record_to_delete }
        });
        self.target(target).on_response(now, delivered);
    }

    /// Handles the completion of [`ReplayEffect::DeleteHints`]. If the deletion failed, the hints are
    /// replayed again.
    pub fn on_hints_deleted(&mut self, target: NodeId) {
        self.target(target).on_hints_deleted();
    }

    /// Handles the result of a step of the expiry pass. `pass` is the position from which the pass continues,
    /// or `None` if the pass is complete or the store failed.
    pub fn on_expiry_step(&mut self, now: MonoMicros, pass: Option<HintExpiryPass>) {
        self.expiry = match pass {
            Some(pass) => ExpiryState::Due(pass),
            None => ExpiryState::Idle(now + EXPIRY_PAUSE),
        };
    }

    /// The backlog and replay rate of each target.
    #[must_use]
    pub fn status(&self, now: Now, stats: &[HintStats]) -> Vec<HintTargetStatus> {
        let unknown_target = Target::new(self.started_at);
        let target = |id| self.targets.get(&NodeId(id)).unwrap_or(&unknown_target);
        stats.iter().map(|stats| target(stats.target).status(now, stats)).collect()
    }

    /// Whether this node may delete its copy of `record`. It may if it was only a fallback for the key, and
    /// has written no counter or sibling cell of the record. If it has written such a cell, it must keep the
    /// record, because it computes its next write to that cell from the local copy.
    fn may_delete(&self, hint: &Hint, record: &Record) -> bool {
        let (node, actor) = (self.config.node, self.config.actor);
        let is_fallback = !self.ring.members().is_empty() && !self.ring.is_replica(node, hint.key().slot());
        is_fallback
            && !record.is_absent()
            && !has_own_cell(record, |other_actor| is_same_process(actor, other_actor))
    }

    /// Samples the hint sequence number periodically, and advances `settled_below` to the newest sample that
    /// is at least `fallback_delay` old.
    fn sample_sequence(&mut self, now: MonoMicros, stats: &[HintStats]) {
        let Some(sequence) = stats.iter().map(|target_stats| target_stats.next_sequence).max() else {
            return;
        };
        let sample_interval = self.config.fallback_delay / SAMPLES_PER_FALLBACK_DELAY;
        if self.sequence_samples.back().is_none_or(|(at, _)| now.since(*at) >= sample_interval) {
            self.sequence_samples.push_back((now, sequence));
        }
        while let Some(&(at, sequence)) = self.sequence_samples.front()
            && now.since(at) >= self.config.fallback_delay
        {
            self.settled_below = sequence;
            self.sequence_samples.pop_front();
        }
    }

    fn refill_tokens(&mut self, now: MonoMicros) {
        let rate = u64::from(self.config.rate.max(1));
        let capacity = (rate / BURST_DIVISOR).max(1) * TOKENS_PER_KEY;
        let gained_tokens = now.micros_since(self.refilled_at).saturating_mul(rate);
        self.tokens = self.tokens.saturating_add(gained_tokens).min(capacity);
        self.refilled_at = self.refilled_at.max(now);
        let other_member_count = (self.ring.members().len() as u64).saturating_sub(1).max(1);
        for target in self.targets.values_mut() {
            target.refill_tokens(
                gained_tokens / other_member_count,
                (capacity / other_member_count).max(TOKENS_PER_KEY),
            );
        }
    }

    /// Replays one key to each target in turn, until the token bucket is empty or no target can take another
    /// key.
    fn replay_round_robin(&mut self, now: MonoMicros, effects: &mut Vec<ReplayEffect>) {
        for (&node, target) in &mut self.targets {
            target.request_next_page(now, node, PAGE_HINTS, effects);
        }
        let last_served = self.last_served;
        let mut waiting_targets: Vec<NodeId> = self
            .targets
            .iter()
            .filter(|(_, target)| target.has_queued_hints())
            .map(|(node, _)| *node)
            .collect();
        // Start with the targets whose IDs follow that of the target that was served last.
        waiting_targets.sort_by_key(|node| *node <= last_served);
        while self.tokens >= TOKENS_PER_KEY && !waiting_targets.is_empty() {
            waiting_targets.retain(|&node| {
                if self.tokens < TOKENS_PER_KEY {
                    return true;
                }
                let next_hint = self.targets.get_mut(&node).and_then(|target| target.next_hint(now));
                let Some(hint) = next_hint else { return false };
                self.tokens -= TOKENS_PER_KEY;
                self.last_served = node;
                effects.push(ReplayEffect::Replay { target: node, hint });
                true
            });
        }
        for (&node, target) in &mut self.targets {
            target.request_deletion(node, DELETE_BATCH_HINTS, effects);
        }
    }

    /// Deletes hints that are too old, or whose target no longer owns any slot. Anti-entropy then delivers
    /// the missed rows to the current replicas.
    fn expire(&mut self, now: Now, stats: &[HintStats], effects: &mut Vec<ReplayEffect>) {
        let has_left = |target_stats: &&HintStats| {
            !self.ring.members().is_empty() && !self.ring.contains(NodeId(target_stats.target))
        };
        let departed_targets: BTreeSet<u64> =
            stats.iter().filter(has_left).map(|target_stats| target_stats.target).collect();
        let window_ms = millis(self.config.hint_window);
        let cutoff = Hlc::from_millis(now.wall.0.saturating_sub(window_ms));
        let pass = match std::mem::replace(&mut self.expiry, ExpiryState::Running) {
            ExpiryState::Idle(at)
                if now.mono >= at
                    && (!departed_targets.is_empty()
                        || stats.iter().any(|target_stats| target_stats.oldest_missed_hlc < cutoff)) =>
            {
                HintExpiryPass::with_departed(departed_targets)
            }
            ExpiryState::Due(pass) => pass,
            unchanged_state => {
                self.expiry = unchanged_state;
                return;
            }
        };
        effects.push(ReplayEffect::ExpireHints { pass, cutoff, limit: EXPIRY_STEP_HINTS });
    }
}
