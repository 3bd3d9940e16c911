//! The request to commit a transaction, and how it starts a [`CommitOp`].

use std::time::Duration;

use super::CommitOp;
use crate::coordinator::Coordinator;
use crate::coordinator::operation::{AnyOperation, Origin};
use crate::coordinator::rmw_buf::NO_KEY;
use crate::coordinator::shell::{Shell, Tag};
use crate::coordinator::statistics::OperationClass;
use crate::coordinator::transaction::key_locks::KeyLocks;
use crate::coordinator::transaction::recent_commits::ReadPoint;
use crate::level::Consistency;
use crate::message::{Levels, RequestId};
use crate::time::Now;
use crate::transaction::{ExpiryAccess, TransactionPart};

/// The input of [`Coordinator::commit`].
#[derive(Debug)]
pub struct CommitRequest {
    /// For each key, the digest of the record that was read, and the rows to write.
    pub parts: Vec<TransactionPart>,
    pub levels: Levels,
    /// Whether all keys were read at the client's read level, rather than from a single replica.
    pub has_fresh_reads: bool,
    /// Taken before the first read. `None` if the rows were not computed from this node's reads.
    pub read_point: Option<ReadPoint>,
    /// The size of the records that were not in this node's cache when they were read. The replicas probably have to
    /// validate them on disk, so the commit gets more time.
    pub uncached_bytes: usize,
    /// For a retry, the ID from the previous attempt's [`Aborted`](crate::outcome::Outcome::Aborted).
    pub retry_id: Option<RequestId>,
    /// Whether the transaction had a conflict that `retry_id` does not record, for example on another node. It then
    /// claims priority at its next conflict.
    pub has_conflicted: bool,
    /// If the keys cannot be locked on this node within this time, the attempt is aborted, and the transaction
    /// loses its priority.
    pub lock_timeout: Option<Duration>,
}

impl CommitRequest {
    /// A first attempt, without fresh reads or a lock timeout.
    pub fn new(parts: Vec<TransactionPart>, levels: impl Into<Levels>) -> CommitRequest {
        CommitRequest {
            parts,
            levels: levels.into(),
            has_fresh_reads: false,
            read_point: None,
            uncached_bytes: 0,
            retry_id: None,
            has_conflicted: false,
            lock_timeout: None,
        }
    }
}

impl Coordinator {
    /// Commits a transaction atomically, if no key has changed since the transaction read it.
    ///
    /// The outcome is [`Committed`](crate::outcome::Outcome::Committed) or, if a key has changed,
    /// [`Aborted`](crate::outcome::Outcome::Aborted), in which case nothing was written.
    pub fn commit(&mut self, shell: &mut dyn Shell, now: Now, tag: Tag, request: CommitRequest) {
        let CommitRequest {
            mut parts,
            mut levels,
            has_fresh_reads,
            read_point,
            uncached_bytes,
            retry_id,
            has_conflicted,
            lock_timeout,
        } = request;
        let is_read_only = !parts.iter().any(TransactionPart::is_write);
        if parts.iter().any(|part| part.bulk.is_some()) {
            parts.iter_mut().flat_map(|part| &mut part.bulk).fold(0, |index, bulk| bulk.number_chunks(index));
            // Only an intent makes a bulk write atomic.
            [levels.read, levels.write] =
                [levels.read, levels.write].map(|level| level.max(Consistency::LocalQuorum));
        }
        let clock = self.env.expiry_clock(now);
        for part in &mut parts {
            part.expiry
                .take_if(|access| matches!(access, ExpiryAccess::Observed(at) if !clock.needs_fence(*at)));
        }
        let (mut locks, retry) = retry_id.map(|retry_id| self.take_retry_state(retry_id)).unwrap_or_default();
        if parts.is_empty() || !locks.are_held_for(&parts) || self.overload_error().is_some() {
            locks.release(shell);
            // The first attempt of a read-only transaction takes no locks: see `Intent::needs_locks`.
            let locks_all = !is_read_only || retry_id.is_some();
            locks = KeyLocks::of(parts.iter().filter(|part| locks_all || part.has_observed_expiry()));
        }
        let mut commit = CommitOp::new(parts, levels, has_fresh_reads, locks, retry);
        (commit.read_point, commit.uncached_bytes) = (read_point, uncached_bytes);
        commit.retry.has_conflicted |= has_conflicted;
        commit.lock_deadline = lock_timeout.map(|timeout| now.mono + timeout);
        let class = if is_read_only { OperationClass::Read } else { OperationClass::Rmw };
        let origin = if commit.is_shipped() {
            Origin::Gateway
        } else {
            Origin::Client { tag, class, level: levels.write }
        };
        self.start_operation(shell, now, origin, NO_KEY, AnyOperation::Commit(Box::new(commit)));
    }
}
