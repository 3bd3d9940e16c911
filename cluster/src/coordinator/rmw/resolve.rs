//! Resolves a compare-and-set (CAS) whose outcome is unknown, because one of the two *acceptors* (the
//! replicas other than the primary) has rejected the row and the other has not answered.
//!
//! The unresponsive acceptor may have stored the row, or may store it when it resumes. If the primary and the
//! other acceptor continued without the row, they would compute newer rows as if that write had never
//! happened, and yet the row would later be merged into their records. So, like a Paxos proposer that adopts
//! a value that may have been chosen, the primary completes this CAS before it allows another:
//!
//! 1. The primary *reserves* the key and releases the key's lock. A reservation makes this node reject all
//!    other writers of the key, whereas the lock makes them wait. Keeping the lock instead could deadlock
//!    with a transaction that has locked the key on an acceptor.
//! 2. It reads the key at QUORUM, which waits for prepared transactions on the key and repairs an acceptor
//!    that is behind.
//! 3. If the key is unchanged, it proposes the same row again. If the key has been written since, there are
//!    two possibilities: those later writes were computed from the row, or they were accepted by a majority
//!    that lacked the row. The primary cannot tell which, so the client is told that the outcome is unknown.

use gyre_storage::Record;

use super::{RmwOp, RmwPhase};
use crate::coordinator::context::Context;
use crate::coordinator::operation::Action;
use crate::coordinator::read::ReadRound;
use crate::coordinator::shell::ReadMode;
use crate::coordinator::write::WriteRound;
use crate::level::{Consistency, Level};

/// The limit on repeated proposals of a row. Without it, two primaries that have both reserved a key would
/// reject each other's proposals forever.
const RESOLVE_ATTEMPTS_MAX: u8 = 3;

impl RmwOp {
    /// Whether the primary may try to resolve a CAS whose outcome is unknown, by proposing the row again to
    /// the acceptor that has rejected it.
    pub(super) fn may_resolve(&self) -> bool {
        self.resolve_attempts < RESOLVE_ATTEMPTS_MAX && self.cas.as_ref().is_some_and(|cas| cas.may_repeat())
    }

    /// Reserves the key and starts the quorum read (steps 1 and 2 of the [module documentation](self)).
    pub(super) fn resolve(&mut self, cx: &mut Context<'_>) -> Action {
        if !std::mem::replace(&mut self.is_reserved, true) {
            cx.env.config.transactions.reserve(cx.key.hash64());
        }
        self.unlock(cx);
        self.resolve_attempts += 1;
        self.round = self.round.wrapping_add(1);
        let level = Level { consistency: Consistency::Quorum, quorum_mode: self.levels.quorum_mode };
        let quorum = self.replicas.quorum(level.consistency);
        let mut read = ReadRound::new(cx, self.replicas, (level, quorum), self.round, ReadMode::Versions);
        read.send_initial_requests(cx);
        (self.phase, self.write_round) = (RmwPhase::Resolving(Box::new(read)), None);
        self.advance(cx)
    }

    /// Continues after the read, and proposes the row again if the key is unchanged. `record` is the result
    /// of the read, or `None` if the read has failed.
    pub(super) fn propose_again(&mut self, cx: &mut Context<'_>, record: Option<&Record>) -> Action {
        let (quorum, is_abandoned) =
            (self.write_quorum(), self.has_forwarder_timed_out(cx) || self.is_fenced_by_failover(cx));
        let cas = self.cas.as_mut().expect("`cas` must be set while the RMW is resolving its CAS");
        if is_abandoned || !record.is_some_and(|record| cas.is_applicable_to(record)) {
            return Action::time_out(quorum.needed(), 0);
        }
        self.round = self.round.wrapping_add(1);
        let write = WriteRound::new(self.replicas, quorum, self.round, self.version);
        cas.repeat(cx, &write);
        (self.phase, self.write_round) = (RmwPhase::AwaitingCas, Some(write));
        self.advance(cx)
    }
}
