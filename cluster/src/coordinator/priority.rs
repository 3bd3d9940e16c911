//! Starvation avoidance for transactions and read-modify-writes (RMWs).
//!
//! Both use optimistic concurrency control: they read their keys, and the replicas later reject the write if
//! a key has changed. The locks on the coordinating node do not prevent such a change, because another node
//! can write through a majority of the replicas that does not include the coordinator. An operation on a
//! frequently written key could therefore lose every conflict until it times out.
//!
//! After a conflict, an operation *claims priority* on its keys at their replicas. Until the claim is
//! released, the replicas reject younger transactions on those keys, and the keys' primaries briefly postpone
//! new RMWs. As in wait-die, an operation keeps its original timestamp, its *rank*, when it retries, so it
//! eventually becomes the oldest and succeeds. The claim of an RMW counts as older than any transaction.
//!
//! Blind writes do not go through a primary that could postpone them. An operation that keeps failing despite
//! its claim therefore applies backpressure: all nodes briefly delay their replies to the blind writes of its
//! keys.
//!
//! Those delays are too short for a large or slow transaction. As a last resort, it *pauses* the writers of
//! its keys: no node starts a client's write to them until the transaction has ended.
//!
//! Claims affect only latency, never correctness. They cannot cause a deadlock, because an operation releases
//! its key locks before it yields to a claim. A claim expires after the stall timeout unless it is renewed,
//! in case the message that releases it is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use gyre_storage::{Hlc, Version};

use super::Coordinator;
use super::context::{Context, CoordinatorState};
use crate::message::Message;
use crate::node::NodeId;
use crate::ring::Ring;
use crate::time::{MonoMicros, Now};

/// Once an operation has [failed](Priority::failure_count) this many times, its claim also delays the replies
/// to blind writes.
const FAILURES_BEFORE_BACKPRESSURE: u32 = 3;
/// The maximum number of keys in a claim. A claim of this size fits in one frame of the peer protocol.
const CLAIMED_KEYS_MAX: usize = 16_384;

/// A transaction with more keys than this pauses the writers of all keys.
const PAUSED_KEYS_MAX: usize = CLAIMED_KEYS_MAX / 4;
/// The ID that every pause claims, so that a write usually needs only one lookup.
const ANY_PAUSE_ID: u64 = 0;
/// The ID that pauses the writers of all keys.
const FULL_PAUSE_ID: u64 = 1;

/// The ID that pauses the writers of the keys that hash to `key_hash`.
const fn pause_id(key_hash: u64) -> u64 {
    key_hash ^ 2
}

/// The ID that an operation claims, as if it were a key hash, to delay the replies to blind writes of the
/// keys that hash to `key_hash`.
pub(super) const fn backpressure_id(key_hash: u64) -> u64 {
    key_hash ^ 1
}

/// The ID that an operation on the global ring claims in place of `key_hash`. Shipped writes do not yield to it, because
/// the operation cannot succeed before they have arrived.
const fn global_id(key_hash: u64) -> u64 {
    key_hash ^ 4
}

/// An operation's rank, and the nodes on which the operation has claimed priority.
#[derive(Debug, Default)]
pub(super) struct Priority {
    /// The time and node of the operation's first attempt; zero before that attempt. The lower the rank, the
    /// higher the priority.
    pub(super) rank: Version,
    /// How many failed attempts have led to a claim, not counting attempts that are known to have yielded to
    /// another operation.
    pub(super) failure_count: u32,
    claimed_on: Vec<NodeId>,
    claimed_at: MonoMicros,
    /// The IDs that are claimed on all nodes to pause writers.
    pause_ids: Vec<u64>,
}

impl Priority {
    /// Sets the rank to `version` if this is the operation's first attempt.
    pub(super) fn begin_attempt(&mut self, version: Version) {
        if self.rank == Version::ZERO {
            self.rank = version;
        }
    }

    /// Claims priority on `keys`, each given as a replica and the hash of a key. Replaces any earlier claim.
    pub(super) fn claim(&mut self, cx: &mut Context<'_>, keys: impl IntoIterator<Item = (NodeId, u64)>) {
        debug_assert_ne!(self.rank, Version::ZERO, "priority is claimed only after an attempt");
        let mut keys_by_node: BTreeMap<_, _> =
            self.claimed_on.drain(..).map(|node| (node, Vec::new())).collect();
        for (node, key_hash) in keys {
            keys_by_node.entry(node).or_default().push(key_hash);
        }
        let ids = (self.failure_count >= FAILURES_BEFORE_BACKPRESSURE)
            .then(|| BTreeSet::from_iter(keys_by_node.values().flatten().copied().map(backpressure_id)));
        let has_replicas =
            |ring: &Ring| keys_by_node.iter().all(|(node, keys)| keys.is_empty() || ring.contains(*node));
        let is_global = cx.env.has_datacenters()
            && !cx.env.global_ring.datacenters().iter().any(|local| has_replicas(&local.ring));
        if is_global {
            keys_by_node.values_mut().flatten().for_each(|id| *id = global_id(*id));
        }
        if let Some(ids) = ids {
            for &node in cx
                .env
                .peers
                .live
                .iter()
                .filter(|peer| is_global || !cx.env.is_remote(**peer))
                .chain([&cx.env.config.node])
            {
                let claimed_ids = keys_by_node.entry(node).or_default();
                claimed_ids.splice(..0, self.pause_ids.iter().copied());
                claimed_ids.extend(&ids);
            }
        }
        self.claimed_at = cx.now.mono;
        let sent_at = cx.env.new_version(cx.now).hlc;
        for (node, mut key_hashes) in keys_by_node {
            key_hashes.truncate(CLAIMED_KEYS_MAX);
            if !key_hashes.is_empty() {
                self.claimed_on.push(node);
            }
            if cx.is_self(node) {
                cx.env.record_claim(cx.now, self.rank, sent_at, key_hashes);
            } else {
                cx.send(node, &Message::Priority { started_at: self.rank.hlc, sent_at, key_hashes });
            }
        }
    }

    /// Makes the next call of [`Priority::escalate_to_pause`] take effect.
    pub(super) fn skip_to_pause(&mut self) {
        self.failure_count = self.failure_count.max(FAILURES_BEFORE_BACKPRESSURE + 1);
    }

    /// Makes later claims pause the writers of `key_hashes`, if backpressure has already failed to help.
    pub(super) fn escalate_to_pause(&mut self, key_hashes: impl ExactSizeIterator<Item = u64>) {
        if self.failure_count > FAILURES_BEFORE_BACKPRESSURE {
            self.pause_ids = if key_hashes.len() > PAUSED_KEYS_MAX {
                vec![ANY_PAUSE_ID, FULL_PAUSE_ID]
            } else {
                key_hashes.map(pause_id).chain([ANY_PAUSE_ID]).collect()
            };
        }
    }

    /// Renews the pause if it is about to expire. Returns whether there is one. The rest of the claim is
    /// dropped, because it would make the younger transactions that are already in progress fail.
    pub(super) fn renew_pause(&mut self, cx: &mut Context<'_>) -> bool {
        let is_pausing = !self.pause_ids.is_empty();
        if is_pausing && cx.now.mono.since(self.claimed_at) >= cx.env.config.stall_timeout / 2 {
            self.claim(cx, []);
        }
        is_pausing
    }

    /// Releases the claim, if there is one.
    pub(super) fn release(&mut self, cx: &mut Context<'_>) {
        self.pause_ids.clear();
        if !self.claimed_on.is_empty() {
            self.claim(cx, []);
        }
    }
}

impl Coordinator {
    /// Whether a client's write must not start yet, because a transaction has paused the writers of one of the
    /// keys whose hashes `key_hashes` returns. The caller must check again periodically.
    #[inline]
    pub fn is_write_paused(&self, now: MonoMicros, key_hashes: impl FnOnce() -> Vec<u64>) -> bool {
        let youngest = Version { hlc: Hlc(u64::MAX), node: u64::MAX };
        let is_claimed = |id| self.env.is_claimed(self.env.timers.expired_until(now), id, youngest);
        is_claimed(ANY_PAUSE_ID)
            && key_hashes().into_iter().any(|hash| is_claimed(FULL_PAUSE_ID) || is_claimed(pause_id(hash)))
    }
}

impl CoordinatorState {
    /// Replaces the claim that the operation with `rank` has on this node by the one sent at `sent_at`.
    ///
    /// The lifetime of a claim counts from `sent_at`. A node that resumes after a pause receives old claims, but not
    /// their releases, because its peers have skipped it meanwhile. The table remembers each message for a whole
    /// lifetime, so that a delayed or duplicated message cannot restore a released claim.
    pub(super) fn record_claim(&mut self, now: Now, rank: Version, sent_at: Hlc, key_hashes: Vec<u64>) {
        let lifetime = self.config.stall_timeout;
        let delay_ms = self.clock.latest().millis().max(now.wall.0).saturating_sub(sent_at.millis());
        let expires_at = now.mono + lifetime.saturating_sub(Duration::from_millis(delay_ms));
        self.config.transactions.set_claim(rank, sent_at, key_hashes, expires_at, now.mono + lifetime);
        self.schedule_recovery_check(now.mono);
    }

    /// Whether an operation with `rank` must yield, because an older operation on a live node has claimed
    /// priority on the keys that hash to `key_hash`.
    pub(super) fn must_yield(&self, now: MonoMicros, key_hash: u64, rank: Version) -> bool {
        self.is_claimed(now, key_hash, rank) || self.is_claimed_globally(now, key_hash, rank)
    }

    /// Like [`CoordinatorState::must_yield`], but only for operations on the global ring.
    pub(super) fn is_claimed_globally(&self, now: MonoMicros, key_hash: u64, rank: Version) -> bool {
        self.has_datacenters() && self.is_claimed(now, global_id(key_hash), rank)
    }

    /// Like [`CoordinatorState::must_yield`], but only for local operations.
    pub(super) fn is_claimed(&self, now: MonoMicros, key_hash: u64, rank: Version) -> bool {
        self.config.transactions.has_older_claim(key_hash, rank, now, |node| self.is_alive(node))
    }
}
