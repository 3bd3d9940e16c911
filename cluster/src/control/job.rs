//! What the control plane has done with the store, where that may wait for the disk.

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

/// The times of repair, as a document of the store.
pub(super) const META_VERIFIED: &str = "verified";
/// What this node has voted for.
pub(super) const META_VOTE: &str = "vote";
/// The account of who has been away.
pub(super) const META_ABSENCES: &str = "absences";

/// Something to do. The shell has a thread for it that may wait, and gives back what [`Job::run`] answers.
#[derive(Debug)]
pub enum Job {
    /// A step of sweeping expired rows.
    Sweep(Sweep),
    /// A step of eviction.
    Weigh(Weigh),
    ReadHints {
        target: NodeId,
        /// Behind which one; `None` from the first on.
        after: Option<Hint>,
        limit: usize,
    },
    /// Remove hints whose target has the rows, then the rows that were only kept for others.
    DropHints {
        target: NodeId,
        /// What it has acknowledged.
        replayed: Vec<Replayed>,
    },
    /// A step of a pass that removes hints that are too old.
    ExpireHints {
        pass: ExpiryPass,
        /// Older hints go.
        before: Hlc,
        /// How many hints to look at.
        limit: usize,
    },
    /// A step of repair.
    Repair {
        /// Names the result.
        ticket: WorkId,
        work: Work,
    },
    /// Read which slots are marked.
    ReadMarks,
    /// Remove marks of slots.
    ClearMarks(Vec<(Slot, Hlc)>),
    /// Forget records that were kept for others.
    Forget(Vec<Entry>),
    /// Save the times of repair, on stable storage together with every row committed before.
    SaveVerified(Vec<u8>),
    /// Save what this node has voted for, durably.
    SaveVote(Vec<u8>),
    RaiseHorizons(Vec<(Slot, PurgeHorizon)>),
    /// A step of purging.
    Purge {
        /// Which slots, each from which prefix on.
        slots: Vec<(Slot, Option<u64>)>,
        /// How many keys to look at, in all of them.
        keys: usize,
    },
    /// Look what this node keeps for others ([`kept::floor`]).
    LookForKept {
        /// Who keeps what.
        ring: Arc<Ring>,
        /// This node.
        keeper: Keeper,
        /// Its hybrid clock.
        clock: Hlc,
        /// Leftovers of before that go.
        forget_before: Hlc,
    },
    /// Save the account of who has been away.
    SaveAbsences(Vec<u8>),
    /// Count some keys anew.
    Count {
        now: UnixMillis,
        /// How many keys to look at.
        keys: usize,
    },
    /// Put what can be read in place of damaged files.
    Mend {
        /// Whether other nodes keep the same.
        has_replicas: bool,
    },
    /// Merge all files, which frees what was deleted.
    Compact,
}

/// What came of a [`Job`].
#[derive(Debug)]
pub enum Done {
    /// Of [`Job::Sweep`].
    Swept(Result<SweepStep, StorageError>),
    /// Of [`Job::Weigh`].
    Weighed(Result<Weighed, StorageError>),
    /// Of [`Job::ReadHints`].
    HintsRead(NodeId, Result<Vec<Hint>, StorageError>),
    /// Of [`Job::DropHints`].
    HintsDropped(NodeId, Result<(), StorageError>),
    /// Of [`Job::ExpireHints`]: where the pass goes on, unless it is complete.
    HintsExpired(Result<Option<ExpiryPass>, StorageError>),
    /// Of [`Job::Repair`].
    Repaired(WorkId, Result<Answer, StorageError>),
    /// Of [`Job::ReadMarks`].
    Marks(Result<Vec<(Slot, Hlc)>, StorageError>),
    /// Of [`Job::SaveVerified`].
    VerifiedSaved(Result<(), StorageError>),
    /// Of [`Job::SaveVote`].
    Voted(Result<(), StorageError>),
    /// Of [`Job::RaiseHorizons`].
    HorizonsRaised(Result<(), StorageError>),
    /// Of [`Job::Purge`]: a result for each slot that it came to, in order.
    Purged(Result<Vec<PurgeStep>, StorageError>),
    /// Of [`Job::LookForKept`]: before when nothing is kept.
    Kept(Result<Hlc, StorageError>),
    /// Of [`Job::Count`]: whether any were in doubt.
    Counted(Result<bool, StorageError>),
    /// Of [`Job::Mend`]: of which slots rows may be lost.
    Mended(Result<SlotSet, StorageError>),
    /// Of [`Job::Compact`].
    Compacted(Result<(), StorageError>),
    /// Of all others, from which nothing follows: what, and whether it was done.
    Other(&'static str, Result<(), StorageError>),
}

impl Job {
    /// Does it. May wait for the disk.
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
            Job::ClearMarks(marks) => Done::Other("remove marks of slots", store.clear_marks(&marks)),
            Job::Forget(entries) => {
                let forget = |entry: &Entry| store.forget(entry.key(), &entry.record).map(drop);
                Done::Other("forget what was kept for others", entries.iter().try_for_each(forget))
            }
            Job::SaveVerified(bytes) => Done::VerifiedSaved(store.meta_put(META_VERIFIED, &bytes)),
            Job::SaveVote(bytes) => Done::Voted(store.meta_put_durably(META_VOTE, &bytes)),
            Job::RaiseHorizons(raised) => Done::HorizonsRaised(store.raise_purge_horizons(&raised)),
            Job::Purge { slots, keys } => Done::Purged(store.purge_slots(&slots, keys)),
            Job::LookForKept { ring, keeper, clock, forget_before } => {
                // Intents are read first: one that is applied meanwhile may leave a hint.
                let floor =
                    |intents: Hlc| kept::floor(store, &ring, &keeper, clock.min(intents), forget_before);
                Done::Kept(TransactionTable::oldest_logged_row(store).and_then(floor))
            }
            Job::Count { now, keys } => Done::Counted(store.settle_counts(now, keys)),
            Job::Mend { has_replicas } => Done::Mended(store.mend(has_replicas)),
            Job::Compact => Done::Compacted(store.compact()),
            Job::SaveAbsences(bytes) => {
                Done::Other("save who has been away for how long", store.meta_put(META_ABSENCES, &bytes))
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
