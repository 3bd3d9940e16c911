//! How a read-modify-write takes and releases the lock of its key.
//!
//! A client may have several increments of one key in flight, and they must take effect in order. An operation releases the key's lock
//! before it retries, so that lock alone would let later ones overtake it. Increments therefore first pass a queue: a second lock, which
//! they keep until they end.

use super::{ModifyOp, ModifyPhase};
use crate::coordinator::context::Context;
use crate::coordinator::kept::ModifyBuf;
use crate::coordinator::locks::{Claim, Lock, Waits};
use crate::coordinator::operation::Action;

/// The lock that queues the increments of keys that hash to `key_hash`.
const fn queue_of(key_hash: u64) -> u64 {
    key_hash ^ 1
}

impl ModifyOp {
    fn claim(&self, cx: &Context<'_>) -> Claim {
        let place = self.replicas.index_of(cx.env.config.node).unwrap_or(self.replicas.len());
        Claim::of_change(cx.env.config.node, place, Waits::All)
    }

    /// Acquires the key's lock, then continues. Other operations may [join](super::group) this one while it
    /// waits, unless they would bypass the queue of increments.
    pub(super) fn lock(&mut self, cx: &mut Context<'_>) -> Action {
        assert!(!self.is_locked, "the operation already holds the key's lock");
        let (key_hash, claim) = (cx.key.hash64(), self.claim(cx));
        if self.is_first {
            self.phase = ModifyPhase::Locking;
            let is_taken = cx.shell.lock(key_hash, cx.op, claim) == Lock::Taken;
            return if is_taken { self.locked(cx) } else { Action::Wait };
        }
        let is_increment = matches!(self.modify, ModifyBuf::Add(_));
        self.phase = if is_increment { ModifyPhase::Queueing } else { ModifyPhase::Locking };
        let lock = if is_increment { queue_of(key_hash) } else { key_hash };
        if cx.shell.lock_soon(lock, cx.op, claim) == Lock::Taken {
            return if is_increment { self.reached_front(cx) } else { self.locked(cx) };
        }
        let waiting = cx.env.waiting.entry(key_hash, |(hash, _)| *hash == key_hash, |(hash, _)| *hash);
        waiting.insert((key_hash, cx.op));
        Action::Wait
    }

    /// Continues once all earlier increments have ended.
    pub(super) fn reached_front(&mut self, cx: &mut Context<'_>) -> Action {
        self.is_first = true;
        self.lock(cx)
    }

    /// Closes the group to new members.
    pub(super) fn stop_waiting(&self, cx: &mut Context<'_>) {
        let key_hash = cx.key.hash64();
        if let Ok(own) = cx.env.waiting.find_entry(key_hash, |last| *last == (key_hash, cx.op)) {
            own.remove();
        }
    }

    /// Releases the key's lock, if it is held.
    pub(super) fn unlock(&mut self, cx: &mut Context<'_>) {
        if std::mem::take(&mut self.is_locked) {
            cx.shell.unlock(cx.key.hash64());
        }
    }

    /// Releases both locks, and the [reservation](super::resolve).
    pub(super) fn release(&mut self, cx: &mut Context<'_>) {
        if std::mem::take(&mut self.is_reserved) {
            cx.env.config.transactions.release(cx.key.hash64());
        }
        self.unlock(cx);
        if std::mem::take(&mut self.is_first) {
            cx.shell.unlock(queue_of(cx.key.hash64()));
        }
    }
}
