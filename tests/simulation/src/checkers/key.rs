//! Per-key checker: validates each operation against the earlier observations of its key.

use gyre_cluster::level::Consistency;
use gyre_cluster::outcome::Outcome;
use gyre_cluster::rmw::RmwReply;
use gyre_protocol::Reply;
use gyre_storage::{ElementId, Record, Slot, UnixMillis, ValueView, Version};

use super::chunks::value_version;
use super::elements::ElementChecker;
use super::linearizability::LinearizabilityChecker;
use super::order::OrderChecker;
use super::quorum::{LowerBound, QuorumBounds, counter_value};
use super::rmw::{LockChecker, LogChecker, SequenceChecker};
use super::siblings::SiblingChecker;
use super::{Verdict, ensure};
use crate::clock::true_time_ms;
use crate::environment::Env;
use crate::history::{Action, KeyKind, Operation};

/// How long after its expiry a value may still be read, provided that most clocks are correct. The delay is
/// measured in *true time*, the simulation's own error-free clock. The limit equals the largest amount by
/// which the time that a node uses may differ from true time.
const EXPIRY_LAG_MS_MAX: u64 = 1_200;

/// The checker state of one key.
pub(crate) struct KeyChecker {
    pub(crate) kind: KeyKind,
    pub(super) index: usize,
    pub(crate) slot: Slot,
    /// The nodes in the key's preference list.
    pub(crate) replicas: Vec<usize>,
    /// For each number of replicas, the state that at least that many replicas are known to hold. From these
    /// bounds, the checker derives what a read must observe.
    pub(super) bounds: QuorumBounds,
    /// The greatest acknowledged version and the sum of the acknowledged increments, at any consistency
    /// level. The key's final version and counter value must be at least as high.
    pub(super) acknowledged: LowerBound,
    /// The greatest version that an acknowledged `FLUSHDB` is known to have deleted. That command has also
    /// deleted all older versions.
    pub(super) flush_version: Version,
    /// The greatest version among the writes that at least two nodes had stored at the time of their
    /// acknowledgment.
    pub(super) acked_on_two_nodes: Version,
    /// The same as `acked_on_two_nodes`, except that data loss lowers it to a version that at least two nodes
    /// still hold.
    pub(super) still_on_two_nodes: Version,
    /// The versions of acknowledged writes.
    pub(super) acknowledged_versions: Vec<Version>,
    /// The sum of all increments ever requested.
    pub(super) requested_increment_sum: i64,
    /// Whether all writes so far were at STRICT QUORUM or above, and no replica has lost rows. While this is
    /// true, read-modify-writes must be serial (take effect one at a time), whatever faults occur.
    pub(super) has_strict_guarantees: bool,
    pub(super) log: LogChecker,
    pub(super) lock: LockChecker,
    pub(super) sequence: SequenceChecker,
    pub(super) order: OrderChecker,
    pub(super) linearizability: LinearizabilityChecker,
    pub(super) siblings: SiblingChecker,
    pub(super) elements: ElementChecker,
}

impl KeyChecker {
    /// Whether the key is a collection.
    pub(super) fn has_elements(&self) -> bool {
        matches!(self.kind, KeyKind::Set | KeyKind::Queue)
    }

    pub(super) fn replicas_needed(&self, level: Consistency) -> usize {
        level.needed(self.replicas.len())
    }

    /// Records the end of a write, successful or not, for the [`OrderChecker`]. Ignores reads.
    pub(super) fn record_end(&mut self, operation: &Operation) {
        if let (false, Some(at), Some(version)) =
            (operation.action.is_read(), operation.ended_at, operation.version)
        {
            self.order.record_end(at, version);
        }
    }

    /// Checks a read against invariants 1 to 5 and 7 of `docs/simulation.md`: durability, read your writes,
    /// monotonic reads, no resurrection, expiry, and the bounds on counters.
    pub(super) fn check_read(
        &mut self,
        operation: &mut Operation,
        record: &Record,
        env: &Env,
        wall: UnixMillis,
        clocks_are_close: bool,
    ) -> Verdict {
        operation.version = Some(value_version(record));
        let lower_bound = operation.lower_bound;
        ensure!(
            self.contains_version(record, lower_bound.version, env),
            "a read saw {:?}, but {:?} was acknowledged or read before it began\n{operation}",
            record.base(),
            lower_bound.version
        );
        ensure!(
            operation.flush_version == Version::ZERO || record.base() > operation.flush_version,
            "a read saw {:?}, but an earlier FLUSHDB had deleted everything up to {:?}\n{operation}",
            record.base(),
            operation.flush_version
        );
        self.check_not_resurrected(record, env, operation)?;
        if record.view(wall).is_some() && !record.has_siblings() {
            // A string that is modified in place is stored in chunks, which are elements like those of a
            // collection. The string's expiry is then a separate element, which can change independently of
            // the register row.
            let elements_with_expiry =
                record.elements().filter(|collection| collection.version_of(ElementId::EXPIRY).is_some());
            let expiry_ms = match elements_with_expiry {
                Some(elements) => elements.expiry().map(|at| at.0),
                None => env.journal.expiry_ms(operation.key, record.base()),
            };
            ensure!(
                expiry_ms.is_none_or(|at| at > wall.0),
                "a value that expired at {expiry_ms:?} was read at {wall:?}\n{operation}"
            );
            let true_time_ms = true_time_ms(env.queue.now());
            ensure!(
                expiry_ms.is_none_or(|at| at + EXPIRY_LAG_MS_MAX > true_time_ms) || !env.is_time_correct(),
                "a value that expired at {expiry_ms:?} was read at true time {true_time_ms}\n{operation}"
            );
        }
        let expired_sibling =
            record.siblings(wall).into_iter().find(|sibling| sibling.expiry.is_some_and(|at| at <= wall));
        ensure!(
            expired_sibling.is_none(),
            "an expired sibling was read at {wall:?}: {expired_sibling:?}\n{operation}"
        );
        let register_swept_early = record
            .register()
            .filter(|register| register.is_swept() && register.expiry.is_some_and(|at| at > wall));
        ensure!(
            register_swept_early.is_none() || !clocks_are_close,
            "the expiry sweeper removed a value too early, at {wall:?}: {register_swept_early:?}\n{operation}"
        );
        let mut observed_state = LowerBound { version: value_version(record), counter_value: 0 };
        if self.kind == KeyKind::Counter {
            let value = counter_value(record)
                .ok_or_else(|| format!("a counter is not a number: {record:?}\n{operation}"))?;
            self.check_counter_value(value, lower_bound.counter_value, operation)?;
            operation.counter_value = Some(value);
            observed_state.counter_value = value;
        }
        if self.kind == KeyKind::Siblings {
            let holder_count =
                operation.constrains_later_operations().then(|| self.replicas_needed(operation.levels.read));
            self.siblings.check_read(operation, record, wall, holder_count)?;
        }
        if self.has_elements() {
            let holder_count =
                operation.constrains_later_operations().then(|| self.replicas_needed(operation.levels.read));
            self.elements.check_read(operation, record, holder_count)?;
        }
        if let (KeyKind::Log, Some(ValueView::Bytes(value))) = (self.kind, record.view(wall)) {
            self.log.check_read(value, operation)?;
        }
        if operation.constrains_later_operations() {
            let holder_count = self.replicas_needed(operation.levels.read);
            self.bounds.raise(holder_count, observed_state);
        }
        Ok(())
    }

    /// Whether `record` contains the row of `version` or a newer one, or is empty because the key was deleted
    /// and tombstone GC may have removed the key's rows.
    pub(crate) fn contains_version(&self, record: &Record, version: Version, env: &Env) -> bool {
        let is_purged = || env.journal.is_purgeable(self.index, version, env.gc_watermark(self.slot));
        value_version(record) >= version || record.base() == Version::ZERO && is_purged()
    }

    /// Checks for resurrection (invariant 4): every read, at any level, must observe the acknowledged writes
    /// at or below the GC watermark, because all replicas are known to have those writes.
    fn check_not_resurrected(&self, record: &Record, env: &Env, operation: &Operation) -> Verdict {
        let gc_watermark = env.gc_watermark(self.slot);
        let fully_replicated_version =
            self.acknowledged_versions.iter().filter(|version| version.hlc <= gc_watermark).max();
        let returned_register = record.register().filter(|register| register.value.is_some());
        ensure!(
            fully_replicated_version.is_none_or(|fully_replicated_version| returned_register.is_none()
                || value_version(record) >= *fully_replicated_version),
            "a read saw {returned_register:?}, but all replicas have {fully_replicated_version:?} or later\n{operation}"
        );
        Ok(())
    }

    fn check_counter_value(&self, value: i64, minimum: i64, operation: &Operation) -> Verdict {
        ensure!(
            value >= minimum,
            "a counter was {value}, but earlier operations prove that it was at least {minimum}\n{operation}"
        );
        ensure!(
            value <= self.requested_increment_sum,
            "a counter was {value}, but all requested increments sum to only {}\n{operation}",
            self.requested_increment_sum
        );
        Ok(())
    }

    /// Checks the expiry and the version of an acknowledged blind write, and records the acknowledgment.
    pub(super) fn check_write(&mut self, operation: &mut Operation, env: &Env) -> Verdict {
        let Some(version) = operation.version else {
            return Err(format!("a write was acknowledged but never sent\n{operation}"));
        };
        let expiry_ms = env.journal.expiry_ms(operation.key, version);
        ensure!(
            expiry_ms == operation.expiry_ms,
            "a row expires at {expiry_ms:?}, not at {:?}\n{operation}",
            operation.expiry_ms
        );
        ensure!(
            version > operation.version_to_supersede || !operation.constrains_later_operations(),
            "the write's version {version:?} does not supersede {:?}, which was acknowledged before it began\n{operation}",
            operation.version_to_supersede
        );
        self.record_acknowledgment(operation, version);
        Ok(())
    }

    /// Records that the row of `version` is stored on as many replicas as the operation's write level
    /// requires.
    fn record_acknowledgment(&mut self, operation: &Operation, version: Version) {
        if operation.is_affected_by_data_loss {
            return;
        }
        let holder_count = self.replicas_needed(operation.levels.write);
        if operation.has_strict_quorum {
            self.bounds.raise(holder_count, LowerBound { version, counter_value: 0 });
        }
        self.acknowledged.version = self.acknowledged.version.max(version);
        self.acknowledged_versions.push(version);
        if holder_count >= 2 {
            self.acked_on_two_nodes = self.acked_on_two_nodes.max(version);
            self.still_on_two_nodes = self.still_on_two_nodes.max(version);
        }
    }

    /// Checks the reply to a read-modify-write, and records the acknowledgment.
    pub(super) fn check_rmw(&mut self, operation: &mut Operation, reply: &RmwReply, env: &Env) -> Verdict {
        match (operation.action, reply) {
            (Action::Increment { delta }, RmwReply::Integer(value)) if self.kind == KeyKind::Counter => {
                operation.counter_value = Some(*value);
                self.check_counter_value(*value, operation.lower_bound.counter_value + delta, operation)?;
                if operation.constrains_later_operations() {
                    let (read, write) = (operation.levels.read, operation.levels.write);
                    self.bounds.add_increment(self.replicas_needed(write), delta);
                    let observed_state = LowerBound { version: Version::ZERO, counter_value: *value };
                    // The reply combines the value that was read with this increment. The read level
                    // determines how many replicas are known to hold that value, and the write level how many
                    // hold the increment. So use the lower of the two levels.
                    self.bounds.raise(self.replicas_needed(read.min(write)), observed_state);
                }
                if !operation.is_affected_by_data_loss {
                    self.acknowledged.counter_value += delta;
                }
            }
            (Action::SetSibling { .. }, _) if self.kind == KeyKind::Siblings => {
                let holder_count = self.replicas_needed(operation.levels.write);
                self.siblings.record_acknowledgment(operation, holder_count);
            }
            (Action::DeleteSiblings { .. }, _) if self.kind == KeyKind::Siblings => {
                // A delete that found nothing to remove need not have written a row. In that case, only the
                // replicas that it read are known to reflect the delete, so use the lower of the read level
                // and the write level.
                let (read, write) = (operation.levels.read, operation.levels.write);
                let holder_count = self.replicas_needed(read).min(self.replicas_needed(write));
                self.siblings.record_acknowledgment(operation, holder_count);
            }
            (_, RmwReply::Replies(replies)) => {
                let holder_count = self.replicas_needed(operation.levels.write);
                let first_reply = replies.first().and_then(|first_reply| first_reply.as_ref().ok());
                ensure!(first_reply.is_some(), "the command failed: {replies:?}\n{operation}");
                self.elements.record_acknowledgment(
                    operation,
                    first_reply.unwrap_or(&Reply::Null),
                    holder_count,
                )?;
            }
            (Action::Append | Action::Acquire, RmwReply::Integer(_) | RmwReply::Done) => {
                let version = env.journal.version_of(operation.key, operation.tag.0);
                ensure!(
                    version.is_some(),
                    "the operation was acknowledged, but no row was written\n{operation}"
                );
                operation.version = version;
                self.record_acknowledgment(operation, version.unwrap_or_default());
            }
            _ => {}
        }
        Ok(())
    }

    /// Runs the additional checks that apply while read-modify-writes are serial, that is, while they take
    /// effect one at a time.
    pub(super) fn check_serial_execution(&mut self, operation: &Operation, outcome: &Outcome) -> Verdict {
        match (self.kind, operation.action, outcome) {
            (KeyKind::Log, Action::Append, Outcome::RmwDone(_)) => self.log.appended(operation),
            (KeyKind::Log, Action::Get, Outcome::Record(record)) => {
                self.log.check_no_append_missing(record, operation)?;
            }
            (KeyKind::Counter, Action::Increment { delta }, Outcome::RmwDone(RmwReply::Integer(reply)))
                if self.has_strict_guarantees =>
            {
                self.sequence.check_increment(operation, delta, *reply)?;
            }
            (KeyKind::Lock, Action::Acquire, Outcome::RmwDone(RmwReply::Done)) => {
                self.lock.check_acquisition(operation)?;
            }
            _ => {}
        }
        Ok(())
    }
}
