//! How a read-modify-write (RMW) takes and releases the lock of its key.
//!
//! A client may have several increments of one key in flight, and they must take effect in order. An
//! operation releases the key's lock before it retries, so that lock alone would let a later increment
//! overtake an earlier one. Increments therefore first wait in a queue. The queue is implemented as a second
//! lock: the increment that holds this lock is at the front of the queue, and stays there until it has
//! finished, including any retries.

use std::time::Duration;

use gyre_storage::{Hlc, Version};

use super::{RmwOp, RmwPhase};
use crate::coordinator::context::Context;
use crate::coordinator::locks::{LockRequest, LockResult, WaitPolicy};
use crate::coordinator::operation::Action;
use crate::coordinator::rmw_buf::RmwBuf;

/// An RMW waits for operations that have claimed priority on its key only until the RMW is this old.
const YIELD_TIME_MAX: Duration = Duration::from_millis(200);
/// The same for an operation on the global ring, whose retry takes several WAN round trips.
const GLOBAL_YIELD_TIME_MAX: Duration = Duration::from_millis(1_200);
/// Older priority claims take precedence, so an RMW's claim is backdated by this much to outrank all
/// transactions in progress. The RMW could otherwise time out behind a series of older transactions. It
/// delays them only briefly, because it needs few round trips.
const CLAIM_BACKDATING_MS: u64 = 3_600_000;
/// See [`RmwOp::retry_after_read`].
const IMMEDIATE_READS_MAX: u8 = 4;

/// The ID of the second lock, which serves as the queue of increments for the keys that hash to `key_hash`.
const fn increment_queue_lock_id(key_hash: u64) -> u64 {
    key_hash ^ 1
}

impl RmwOp {
    /// Acquires the key's lock, then continues with the RMW. Other RMWs may
    /// [join](super::group) this one in a group commit while it waits. An increment opens its group to new
    /// members only when it enters the queue of increments. It does not reopen the group when it reaches the
    /// front, because an increment that joined then would overtake the increments that are still queued.
    pub(super) fn lock(&mut self, cx: &mut Context<'_>) -> Action {
        assert!(!self.is_locked, "the operation already holds the key's lock");
        let lock_request =
            LockRequest::for_rmw(cx.env.config.node, self.primary_index, WaitPolicy::BehindAny);
        let key_hash = cx.key.hash64();
        if self.is_queue_head {
            self.phase = RmwPhase::Locking;
            let is_acquired = cx.shell.lock(key_hash, cx.op, lock_request) == LockResult::Acquired;
            return if is_acquired { self.on_locked(cx) } else { Action::Wait };
        }
        let is_increment = matches!(self.rmw, RmwBuf::Add(_));
        self.phase = if is_increment { RmwPhase::InIncrementQueue } else { RmwPhase::Locking };
        let lock_id = if is_increment { increment_queue_lock_id(key_hash) } else { key_hash };
        if cx.shell.lock_deferred(lock_id, cx.op, lock_request) == LockResult::Acquired {
            return if is_increment { self.on_queue_head_reached(cx) } else { self.on_locked(cx) };
        }
        let group = cx.env.joinable_groups.entry(key_hash, |(hash, _)| *hash == key_hash, |(hash, _)| *hash);
        group.insert((key_hash, cx.op));
        Action::Wait
    }

    /// Continues once all earlier increments have ended.
    pub(super) fn on_queue_head_reached(&mut self, cx: &mut Context<'_>) -> Action {
        self.is_queue_head = true;
        self.lock(cx)
    }

    /// Prevents further RMWs from joining this operation's group commit.
    pub(super) fn close_group(&self, cx: &mut Context<'_>) {
        let key_hash = cx.key.hash64();
        if let Ok(entry) =
            cx.env.joinable_groups.find_entry(key_hash, |open_group| *open_group == (key_hash, cx.op))
        {
            entry.remove();
        }
    }

    /// Whether the RMW must wait for an operation that has claimed priority. The RMW does not wait if it has
    /// already lost a conflict itself. Nor does it wait after a failover, because any newer write would then
    /// make its outcome unknown.
    pub(super) fn must_yield(&self, cx: &Context<'_>) -> bool {
        let (now, key_hash) = (cx.now.mono, cx.key.hash64());
        let may_wait = |time_max| {
            self.failover.is_none() && now + cx.env.config.request_timeout < cx.deadline + time_max
        };
        let is_first_attempt = self.priority.failure_count == 0;
        cx.env.is_claimed(now, key_hash, self.version) && is_first_attempt && may_wait(YIELD_TIME_MAX)
            || cx.env.is_claimed_globally(now, key_hash, self.version)
                && (is_first_attempt || !self.replicas.is_global())
                && may_wait(GLOBAL_YIELD_TIME_MAX)
    }

    /// [Claims priority](crate::coordinator::priority) on the key's replicas. These include this node, or its
    /// transactions would hold the key's lock for a round trip, only to be rejected by the other replicas.
    pub(super) fn claim_priority(&mut self, cx: &mut Context<'_>) {
        let key_hash = cx.key.hash64();
        let hlc = Hlc(self.version.hlc.0.saturating_sub(Hlc::from_millis(CLAIM_BACKDATING_MS).0));
        self.priority.begin_attempt(Version { hlc, ..self.version });
        self.priority.failure_count += 1;
        self.priority.claim(cx, self.replicas.live_owner_nodes().map(|node| (node, key_hash)));
    }

    /// Releases the key's lock, if it is held.
    pub(super) fn unlock(&mut self, cx: &mut Context<'_>) {
        if std::mem::take(&mut self.is_locked) {
            cx.shell.unlock(cx.key.hash64());
        }
    }

    /// Starts another attempt after a quorum read. The read's round trip normally paces the attempts. If this node is
    /// a quorum by itself, a timer must do so, or the attempts would recurse without bound while the key is blocked.
    pub(super) fn retry_after_read(&mut self, cx: &mut Context<'_>) -> Action {
        let is_immediate = self.read_started_at == cx.now.mono;
        self.immediate_read_count =
            if is_immediate { self.immediate_read_count.saturating_add(1) } else { 0 };
        if self.immediate_read_count > IMMEDIATE_READS_MAX { self.retry_soon(cx) } else { self.lock(cx) }
    }

    /// Releases the key's lock, and starts another attempt after a short pause.
    pub(super) fn retry_soon(&mut self, cx: &mut Context<'_>) -> Action {
        self.unlock(cx);
        if cx.env.has_datacenters() && !self.replicas.is_global() {
            // The claim would keep out the shipped writes for which a global operation waits.
            self.priority.release(cx);
        }
        self.phase = RmwPhase::Yielding;
        cx.poll_soon();
        Action::Wait
    }

    /// Releases the key's lock, and the operation's place at the front of the queue of increments.
    pub(super) fn release(&mut self, cx: &mut Context<'_>) {
        self.unlock(cx);
        if std::mem::take(&mut self.is_queue_head) {
            cx.shell.unlock(increment_queue_lock_id(cx.key.hash64()));
        }
    }
}
