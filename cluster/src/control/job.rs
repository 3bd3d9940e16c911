//! Storage operations of the control plane that may block on disk I/O.

use std::sync::Arc;

use gyre_storage::{
    ExpiryPass, Hint, Hlc, PurgeHorizon, PurgeStep, Slot, SlotSet, StorageError, Store, SweepStep,
    UnixMillis, Weigh, Weighed,
};

use crate::coordinator::TransactionTable;
use crate::hints::Replayed;
use crate::node::NodeId;
use crate::purge::kept::{self, Keeper};
use crate::repair::{Answer, Entry, Work, WorkId};
use crate::ring::Ring;
use crate::sweep::Sweep;

/// Metadata record of the verified times of anti-entropy.
pub(super) const META_VERIFIED: &str = "verified";
/// Metadata record of this node's Paxos vote.
pub(super) const META_VOTE: &str = "vote";
/// Metadata record of how long members have been down.
pub(super) const META_ABSENCES: &str = "absences";

/// A storage operation. The shell runs it on a thread that may block, and passes the result of [`Job::run`]
/// back as an input.
#[derive(Debug)]
pub enum Job {
    /// A step of the expiry sweeper.
    Sweep(Sweep),
    /// A step of eviction.
    Weigh(Weigh),
    ReadHints {
        target: NodeId,
        /// Resume after this hint; `None` starts at the first.
        after: Option<Hint>,
        limit: usize,
    },
    /// Delete hints that the target has acknowledged, then the rows that this node held only as a fallback.
    DropHints {
        target: NodeId,
        /// The acknowledged hints.
        replayed: Vec<Replayed>,
    },
    /// A step of a pass that deletes expired hints.
    ExpireHints {
        pass: ExpiryPass,
        /// Hints older than this are deleted.
        before: Hlc,
        /// Maximum number of hints to examine.
        limit: usize,
    },
    /// A step of anti-entropy.
    Repair {
        /// Identifies the result.
        ticket: WorkId,
        work: Work,
    },
    /// Read the slots that are marked for repair.
    ReadMarks,
    /// Clear these repair marks.
    ClearMarks(Vec<(Slot, Hlc)>),
    /// Delete records that were held for other nodes.
    Forget(Vec<Entry>),
    /// Persist the verified times of anti-entropy, together with every row committed earlier.
    SaveVerified(Vec<u8>),
    /// Persist this node's Paxos vote durably.
    SaveVote(Vec<u8>),
    RaiseHorizons(Vec<(Slot, PurgeHorizon)>),
    /// A step of tombstone GC.
    Purge {
        /// The slots, each with the position prefix at which to resume.
        slots: Vec<(Slot, Option<u64>)>,
        /// Maximum number of keys to examine across all slots.
        keys: usize,
    },
    /// Compute the retention floor ([`kept::floor`]).
    LookForKept {
        /// The replicas of each slot.
        ring: Arc<Ring>,
        /// This node.
        keeper: Keeper,
        /// This node's hybrid logical clock.
        clock: Hlc,
        /// Orphaned rows older than this are deleted.
        forget_before: Hlc,
    },
    /// Persist how long members have been down.
    SaveAbsences(Vec<u8>),
    /// Recount a batch of keys.
    Count {
        now: UnixMillis,
        /// Maximum number of keys to examine.
        keys: usize,
    },
    /// Salvage corrupt files: replace them with their readable contents.
    Mend {
        /// Whether other replicas hold the same data.
        has_replicas: bool,
    },
    /// Compact all files to reclaim the space of deleted data.
    Compact,
}

/// The result of a [`Job`].
#[derive(Debug)]
pub enum Done {
    /// Result of [`Job::Sweep`].
    Swept(Result<SweepStep, StorageError>),
    /// Result of [`Job::Weigh`].
    Weighed(Result<Weighed, StorageError>),
    /// Result of [`Job::ReadHints`].
    HintsRead(NodeId, Result<Vec<Hint>, StorageError>),
    /// Result of [`Job::DropHints`].
    HintsDropped(NodeId, Result<(), StorageError>),
    /// Result of [`Job::ExpireHints`]: where the pass resumes, or `None` if it is complete.
    HintsExpired(Result<Option<ExpiryPass>, StorageError>),
    /// Result of [`Job::Repair`].
    Repaired(WorkId, Result<Answer, StorageError>),
    /// Result of [`Job::ReadMarks`].
    Marks(Result<Vec<(Slot, Hlc)>, StorageError>),
    /// Result of [`Job::SaveVerified`].
    VerifiedSaved(Result<(), StorageError>),
    /// Result of [`Job::SaveVote`].
    Voted(Result<(), StorageError>),
    /// Result of [`Job::RaiseHorizons`].
    HorizonsRaised(Result<(), StorageError>),
    /// Result of [`Job::Purge`]: one entry for each slot that the step reached, in order.
    Purged(Result<Vec<PurgeStep>, StorageError>),
    /// Result of [`Job::LookForKept`]: the retention floor.
    Kept(Result<Hlc, StorageError>),
    /// Result of [`Job::Count`]: whether any key counts were stale.
    Counted(Result<bool, StorageError>),
    /// Result of [`Job::Mend`]: the slots that may have lost rows.
    Mended(Result<SlotSet, StorageError>),
    /// Result of [`Job::Compact`].
    Compacted(Result<(), StorageError>),
    /// Result of a job that needs no follow-up, with its description for the log.
    Other(&'static str, Result<(), StorageError>),
}

impl Job {
    /// Runs the job. May block on disk I/O.
    pub fn run(self, store: &Store) -> Done {
        match self {
            Job::Sweep(Sweep { pass, until, limit }) => Done::Swept(store.sweep(pass, until, limit)),
            Job::Weigh(page) => Done::Weighed(store.weigh(&page)),
            Job::ReadHints { target, after, limit } => {
                Done::HintsRead(target, store.hints_page(target.0, after.as_ref(), limit))
            }
            Job::DropHints { target, replayed } => {
                Done::HintsDropped(target, drop_hints(store, target, &replayed))
            }
            Job::ExpireHints { pass, before, limit } => {
                Done::HintsExpired(store.expire_hints(pass, before, limit))
            }
            Job::Repair { ticket, work } => Done::Repaired(ticket, work.run(store)),
            Job::ReadMarks => Done::Marks(store.marked_slots()),
            Job::ClearMarks(marks) => Done::Other("clear repair marks", store.clear_marks(&marks)),
            Job::Forget(entries) => {
                let forget = |entry: &Entry| store.forget(entry.key(), &entry.record).map(drop);
                Done::Other("delete handed-off rows", entries.iter().try_for_each(forget))
            }
            Job::SaveVerified(bytes) => Done::VerifiedSaved(store.meta_put(META_VERIFIED, &bytes)),
            Job::SaveVote(bytes) => Done::Voted(store.meta_put_durably(META_VOTE, &bytes)),
            Job::RaiseHorizons(raised) => Done::HorizonsRaised(store.raise_purge_horizons(&raised)),
            Job::Purge { slots, keys } => Done::Purged(store.purge_slots(&slots, keys)),
            Job::LookForKept { ring, keeper, clock, forget_before } => {
                // Read intents before hints: an intent that is applied in between may leave a hint.
                let floor =
                    |intents: Hlc| kept::floor(store, &ring, &keeper, clock.min(intents), forget_before);
                Done::Kept(TransactionTable::oldest_logged_row(store).and_then(floor))
            }
            Job::Count { now, keys } => Done::Counted(store.settle_counts(now, keys)),
            Job::Mend { has_replicas } => Done::Mended(store.mend(has_replicas)),
            Job::Compact => Done::Compacted(store.compact()),
            Job::SaveAbsences(bytes) => {
                Done::Other("persist member downtimes", store.meta_put(META_ABSENCES, &bytes))
            }
        }
    }
}

fn drop_hints(store: &Store, target: NodeId, replayed: &[Replayed]) -> Result<(), StorageError> {
    let hints: Vec<Hint> = replayed.iter().map(|replayed| replayed.hint.clone()).collect();
    store.drop_hints(target.0, &hints)?;
    for Replayed { hint, forget } in replayed {
        if let Some(record) = forget {
            store.forget(hint.key(), record)?;
        }
    }
    Ok(())
}
