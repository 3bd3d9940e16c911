//! Planted bugs, each of which the checkers must detect.
//!
//! All of them are injected in the shell around the production cores. For example, the shell acknowledges a
//! row too early, reads from an old snapshot, or requests a lower consistency level than the client did. The
//! cores therefore contain no test-only switches.

use std::collections::BTreeMap;
use std::str::FromStr;

use gyre_cluster::level::Consistency;
use gyre_cluster::rmw::context::CausalContext;
use gyre_storage::siblings::Dot;
use gyre_storage::{Hlc, KeyRef, MemoryDisk, Record};

use crate::fault::FaultKind;

/// A planted bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PlantedBug {
    /// A replica acknowledges a row before its batch has reached the disk.
    AckBeforeApply,
    /// When a read finds that the replicas disagree, its coordinator returns the result without repairing the
    /// replicas on other nodes.
    NoReadRepair,
    /// A replica returns the row that arrived last instead of the one with the greatest version.
    LastArrivalWins,
    /// A node does not advance its hybrid logical clock to the timestamps of the messages that it receives.
    ClockNotMerged,
    /// A node keeps serving the first record that it read for a key, ignoring later writes.
    StaleCache,
    /// An operation succeeds with one replica fewer than its level requires.
    QuorumOffByOne,
    /// A node loses its hints when its process is killed.
    HintLostInCrash,
    /// A hint is removed when its record is sent, instead of when the target acknowledges it.
    HintDroppedEarly,
    /// A node assigns timestamps from its own wall clock, regardless of its peers' clocks.
    OwnClockTrusted,
    /// A starting process does not advance its hybrid logical clock to the *clock ceiling*: the persisted
    /// upper bound on the timestamps that the previous process has used.
    ClockCeilingForgotten,
    /// The expiry sweeper deletes expired keys by creating tombstones with new versions, instead of with the
    /// versions of the expired values.
    SweepAssignsVersions,
    /// The Merkle trees of some slots omit all keys.
    TreeMissesLeaf,
    /// The change index forgets changes after a minute, although not all replicas have compared them.
    ChangesForgotten,
    /// When its process is killed, a node loses the *dirty marks* that record which parts of its Merkle trees
    /// must be rehashed.
    DirtyMarkLost,
    /// When its process is killed, a node loses the logs of its paged collections, but not their rows.
    PageLogLost,
    /// When its process is killed, a node loses the content of the pages of its collections.
    PageContentLost,
    /// A node does not notice that it has lost its disk: it reuses an earlier actor ID for counter and sibling
    /// cells, and its slots do not become incomplete.
    ActorReused,
    /// The causal context returned to a client covers not only the writes that the client has seen, but also
    /// slightly later ones.
    ContextTooWide,
    /// A write with a causal context supersedes no sibling.
    ContextIgnored,
    /// An increment whose primary does not reply is sent again after the timeout, so that it may be applied
    /// twice.
    ForwardedTwice,
    /// A primary executes a forwarded request even after its deadline.
    DeadlineIgnored,
    /// Tombstones are purged by age alone, even if a replica lacks them.
    PurgedByAge,
    /// Tombstone GC removes only the tombstone, and leaves the older rows.
    TombstonePurgedAlone,
    /// The live replicas advance a GC watermark without the agreement of the replicas that are down.
    WatermarkNotAgreed,
    /// An expired member rejoins with its old data.
    ExpiredMemberKeepsData,
    /// A replica that receives a row may already hold a newer version of the key, but does not report that to
    /// the coordinator.
    SupersededIgnored,
    /// A replica accepts the row of a read-modify-write without the compare-and-set check.
    CasConflictIgnored,
    /// The primary of a read-modify-write stores its row before any other replica has accepted it.
    StoredBeforeAccepted,
    /// A replica does not record that a read-modify-write (RMW) of a key has begun. If a blind write with an
    /// older version arrives after the RMW has read the key, the replica reports no conflict, so the write is
    /// not resent with a new version. The RMW's result, computed from the old value, then overwrites it.
    RmwNotRegistered,
    /// After a primary failover, replicas still accept the former primary's write.
    OldPrimaryAccepted,
    /// After a primary failover, the new primary executes the read-modify-write even if it was already
    /// applied.
    FailoverRunsTwice,
    /// Locking a key always succeeds at once, even if another operation holds the lock.
    KeysUnlocked,
    /// During a ring transition, requests go only to the old owners, instead of to both the old and the new
    /// ones. (`joint` is the transition's last step, in which a request needs a quorum of each group.)
    JointQuorumIgnored,
    /// Rows that arrive through repair or hinted handoff do not invalidate client-side cache entries.
    RepairSkipsInvalidation,
    /// The primary of a read-modify-write on a collection does not wait for another replica to accept the new
    /// row.
    AcceptanceAssumed,
    /// The participants of a transaction (the replicas of its keys) prepare it without validating its reads.
    ValidationSkipped,
    /// The coordinator of a transaction ignores its own concurrent writes of a key whose quorum needs fallbacks.
    OwnCommitsIgnored,
    /// The coordinator of a transaction applies it before any participant has prepared.
    AppliedBeforePrepared,
    /// A replica that holds an intent for a key serves reads of it without waiting for the transaction's
    /// outcome.
    ReadsDoNotWait,
    /// Intents and votes do not survive a restart.
    IntentLostInCrash,
    /// The primary's vote in a compare-and-set does not survive a restart.
    CasVoteLostInCrash,
    /// A participant drops its intent when it suspects that the coordinator has failed.
    IntentDropped,
    /// A transaction's coordinator keeps waiting for a majority of the participants to prepare, although so
    /// many have rejected the transaction that no majority is possible.
    RejectionIgnored,
    /// When the coordinator of a transaction fails, the transaction's keys stay blocked for five seconds.
    RecoveryDelayed,
    /// Replicas store an increment without the compare-and-set check.
    IncrementWithoutCas,
    /// When participants validate a transaction, they do not notice that a counter was incremented after the
    /// transaction read it.
    ValidationIgnoresIncrements,
    /// `WAIT` counts a replica that was sent the row of a read-modify-write, but has not acknowledged it.
    WaitOvercounts,
    /// `WAIT` counts a participant that has not applied a transaction yet.
    WaitCountsIntents,
    /// The executor's host reports a commit that has timed out as one that had no effect.
    TimeoutReportedAsAbort,
    /// A replica deletes one staged chunk of a bulk write without applying it.
    StagedChunkSkipped,
    /// A gateway acknowledges some batches without applying them.
    ShipmentLost,
    /// Only the first key of a transaction is shipped, and the others are left to anti-entropy.
    ShipmentSplit,
}

impl PlantedBug {
    /// All planted bugs.
    pub const ALL: [PlantedBug; 52] = [
        PlantedBug::AckBeforeApply,
        PlantedBug::NoReadRepair,
        PlantedBug::LastArrivalWins,
        PlantedBug::ClockNotMerged,
        PlantedBug::StaleCache,
        PlantedBug::QuorumOffByOne,
        PlantedBug::HintLostInCrash,
        PlantedBug::HintDroppedEarly,
        PlantedBug::OwnClockTrusted,
        PlantedBug::ClockCeilingForgotten,
        PlantedBug::SweepAssignsVersions,
        PlantedBug::TreeMissesLeaf,
        PlantedBug::ChangesForgotten,
        PlantedBug::DirtyMarkLost,
        PlantedBug::PageLogLost,
        PlantedBug::PageContentLost,
        PlantedBug::ActorReused,
        PlantedBug::ContextTooWide,
        PlantedBug::ContextIgnored,
        PlantedBug::ForwardedTwice,
        PlantedBug::DeadlineIgnored,
        PlantedBug::PurgedByAge,
        PlantedBug::TombstonePurgedAlone,
        PlantedBug::WatermarkNotAgreed,
        PlantedBug::ExpiredMemberKeepsData,
        PlantedBug::SupersededIgnored,
        PlantedBug::CasConflictIgnored,
        PlantedBug::StoredBeforeAccepted,
        PlantedBug::RmwNotRegistered,
        PlantedBug::OldPrimaryAccepted,
        PlantedBug::FailoverRunsTwice,
        PlantedBug::KeysUnlocked,
        PlantedBug::JointQuorumIgnored,
        PlantedBug::RepairSkipsInvalidation,
        PlantedBug::AcceptanceAssumed,
        PlantedBug::ValidationSkipped,
        PlantedBug::OwnCommitsIgnored,
        PlantedBug::AppliedBeforePrepared,
        PlantedBug::ReadsDoNotWait,
        PlantedBug::IntentLostInCrash,
        PlantedBug::CasVoteLostInCrash,
        PlantedBug::IntentDropped,
        PlantedBug::RejectionIgnored,
        PlantedBug::RecoveryDelayed,
        PlantedBug::IncrementWithoutCas,
        PlantedBug::ValidationIgnoresIncrements,
        PlantedBug::WaitOvercounts,
        PlantedBug::WaitCountsIntents,
        PlantedBug::TimeoutReportedAsAbort,
        PlantedBug::StagedChunkSkipped,
        PlantedBug::ShipmentLost,
        PlantedBug::ShipmentSplit,
    ];

    /// The bug's name on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            PlantedBug::AckBeforeApply => "ack-before-apply",
            PlantedBug::NoReadRepair => "no-read-repair",
            PlantedBug::LastArrivalWins => "last-arrival-wins",
            PlantedBug::ClockNotMerged => "clock-not-merged",
            PlantedBug::StaleCache => "stale-cache",
            PlantedBug::QuorumOffByOne => "quorum-off-by-one",
            PlantedBug::HintLostInCrash => "hint-lost-in-crash",
            PlantedBug::HintDroppedEarly => "hint-dropped-early",
            PlantedBug::OwnClockTrusted => "own-clock-trusted",
            PlantedBug::ClockCeilingForgotten => "clock-ceiling-forgotten",
            PlantedBug::SweepAssignsVersions => "sweep-assigns-versions",
            PlantedBug::TreeMissesLeaf => "tree-misses-leaf",
            PlantedBug::ChangesForgotten => "changes-forgotten",
            PlantedBug::DirtyMarkLost => "dirty-mark-lost",
            PlantedBug::PageLogLost => "page-log-lost",
            PlantedBug::PageContentLost => "page-content-lost",
            PlantedBug::ActorReused => "actor-reused",
            PlantedBug::ContextTooWide => "context-too-wide",
            PlantedBug::ContextIgnored => "context-ignored",
            PlantedBug::ForwardedTwice => "forwarded-twice",
            PlantedBug::DeadlineIgnored => "deadline-ignored",
            PlantedBug::PurgedByAge => "purged-by-age",
            PlantedBug::TombstonePurgedAlone => "tombstone-purged-alone",
            PlantedBug::WatermarkNotAgreed => "watermark-not-agreed",
            PlantedBug::ExpiredMemberKeepsData => "expired-member-keeps-data",
            PlantedBug::SupersededIgnored => "superseded-ignored",
            PlantedBug::CasConflictIgnored => "cas-conflict-ignored",
            PlantedBug::StoredBeforeAccepted => "stored-before-accepted",
            PlantedBug::RmwNotRegistered => "rmw-not-registered",
            PlantedBug::OldPrimaryAccepted => "old-primary-accepted",
            PlantedBug::FailoverRunsTwice => "failover-runs-twice",
            PlantedBug::KeysUnlocked => "keys-unlocked",
            PlantedBug::JointQuorumIgnored => "joint-quorum-ignored",
            PlantedBug::RepairSkipsInvalidation => "repair-skips-invalidation",
            PlantedBug::AcceptanceAssumed => "acceptance-assumed",
            PlantedBug::ValidationSkipped => "validation-skipped",
            PlantedBug::OwnCommitsIgnored => "own-commits-ignored",
            PlantedBug::AppliedBeforePrepared => "applied-before-prepared",
            PlantedBug::ReadsDoNotWait => "reads-do-not-wait",
            PlantedBug::IntentLostInCrash => "intent-lost-in-crash",
            PlantedBug::CasVoteLostInCrash => "cas-vote-lost-in-crash",
            PlantedBug::IntentDropped => "intent-dropped",
            PlantedBug::RejectionIgnored => "rejection-ignored",
            PlantedBug::RecoveryDelayed => "recovery-delayed",
            PlantedBug::IncrementWithoutCas => "increment-without-cas",
            PlantedBug::ValidationIgnoresIncrements => "validation-ignores-increments",
            PlantedBug::WaitOvercounts => "wait-overcounts",
            PlantedBug::WaitCountsIntents => "wait-counts-intents",
            PlantedBug::TimeoutReportedAsAbort => "timeout-reported-as-abort",
            PlantedBug::StagedChunkSkipped => "staged-chunk-skipped",
            PlantedBug::ShipmentLost => "shipment-lost",
            PlantedBug::ShipmentSplit => "shipment-split",
        }
    }

    /// The causal context that the client receives when a read has returned `context`. It differs from
    /// `context` only if `bug` is one of the bugs that affect contexts.
    pub(crate) fn distort_context(bug: Option<PlantedBug>, context: CausalContext) -> CausalContext {
        // A `Dot` identifies one write by its actor and an event number, which is a timestamp. Adding this
        // value makes a context also cover the writes of the following 500 ms.
        const CONTEXT_WIDENING: u64 = Hlc::from_millis(500).0;
        match bug {
            Some(PlantedBug::ContextIgnored) => CausalContext::default(),
            Some(PlantedBug::ContextTooWide) => {
                let mut wider_context = context.clone();
                for dot in context.seen_writes.iter() {
                    wider_context
                        .seen_writes
                        .observe(Dot { timestamp: dot.timestamp.saturating_add(CONTEXT_WIDENING), ..dot });
                }
                wider_context
            }
            _ => context,
        }
    }

    /// The consistency level that the coordinator uses when a client asks for `level`. It is one step lower
    /// under [`PlantedBug::QuorumOffByOne`].
    pub(crate) fn distort_level(bug: Option<PlantedBug>, level: Consistency) -> Consistency {
        match (bug, level) {
            (Some(PlantedBug::QuorumOffByOne), Consistency::All) => Consistency::Quorum,
            (Some(PlantedBug::QuorumOffByOne), Consistency::Quorum) => Consistency::One,
            _ => level,
        }
    }
}

impl FromStr for PlantedBug {
    type Err = String;

    fn from_str(name: &str) -> Result<PlantedBug, String> {
        let names = || PlantedBug::ALL.map(PlantedBug::name).join(", ");
        PlantedBug::ALL
            .into_iter()
            .find(|bug| bug.name() == name)
            .ok_or_else(|| format!("unknown bug {name}; expected one of: {}", names()))
    }
}

/// The state of a bug that is planted in a node's store. Each map is indexed by key name.
pub(crate) enum StoreBug {
    /// The store works correctly.
    None,
    /// A read returns the row that arrived last for its key, whatever that row's version.
    LastArrivalWins(BTreeMap<Vec<u8>, Record>),
    /// A read returns the same record as the first read of its key did.
    StaleSnapshots(BTreeMap<Vec<u8>, Record>),
    /// Reads are unaffected, but when tombstone GC purges a key, the value that the key had before its
    /// deletion is written back to the store. The map holds those values.
    OldValuesKept(BTreeMap<Vec<u8>, Record>),
}

impl StoreBug {
    pub(crate) fn new(bug: Option<PlantedBug>) -> StoreBug {
        match bug {
            Some(PlantedBug::LastArrivalWins) => StoreBug::LastArrivalWins(BTreeMap::new()),
            Some(PlantedBug::StaleCache) => StoreBug::StaleSnapshots(BTreeMap::new()),
            Some(PlantedBug::TombstonePurgedAlone) => StoreBug::OldValuesKept(BTreeMap::new()),
            _ => StoreBug::None,
        }
    }

    /// Whether a copy of each committed row must be passed to [`StoreBug::record_committed`].
    pub(crate) fn needs_committed_rows(&self) -> bool {
        matches!(self, StoreBug::LastArrivalWins(_) | StoreBug::OldValuesKept(_))
    }

    /// Records committed rows.
    pub(crate) fn record_committed(&mut self, rows: Vec<(Vec<u8>, Record)>) {
        match self {
            StoreBug::LastArrivalWins(last_arrivals) => last_arrivals.extend(rows),
            StoreBug::OldValuesKept(old_values) => {
                let is_value = |record: &Record| {
                    record
                        .register()
                        .is_some_and(|register| register.value.is_some() && register.expiry.is_none())
                };
                old_values.extend(rows.into_iter().filter(|(_, record)| is_value(record)));
            }
            _ => {}
        }
    }

    /// The result of a read of `key` when the store holds `record`.
    pub(crate) fn read(&mut self, key: KeyRef<'_>, record: Record) -> Record {
        match self {
            StoreBug::None | StoreBug::OldValuesKept(_) => record,
            StoreBug::LastArrivalWins(last_arrivals) => last_arrivals.get(key.key).cloned().unwrap_or(record),
            StoreBug::StaleSnapshots(snapshots) => {
                snapshots.entry(key.key.to_vec()).or_insert(record).clone()
            }
        }
    }
}

impl PlantedBug {
    /// Applies the effect that this bug has on `disk` when the process is killed, if any.
    pub(crate) fn damage_in_crash(self, disk: &MemoryDisk) {
        // `storage/src/paged/layout.rs` describes the keys.
        let kind_of = |key: &[u8]| key.get(9).copied().filter(|_| key[0] == 2);
        match self {
            PlantedBug::DirtyMarkLost => disk.lose_dirty_marks(),
            PlantedBug::PageLogLost => disk.edit_page_entries(|key, _| kind_of(key) != Some(1)),
            PlantedBug::PageContentLost => disk.edit_page_entries(|key, value| {
                value.truncate(if kind_of(key) == Some(3) { 0 } else { usize::MAX });
                true
            }),
            _ => {}
        }
    }

    /// Whether the bug appears only with tombstone GC.
    pub const fn needs_tombstone_gc(self) -> bool {
        matches!(
            self,
            PlantedBug::ChangesForgotten
                | PlantedBug::PurgedByAge
                | PlantedBug::TombstonePurgedAlone
                | PlantedBug::WatermarkNotAgreed
                | PlantedBug::ExpiredMemberKeepsData
        )
    }

    /// The kind of fault that triggers this bug, if the usual mix of faults triggers the bug too rarely. A
    /// run with this bug then injects no other kind of fault. `None` if the usual mix is sufficient.
    pub(crate) fn triggering_fault(self) -> Option<FaultKind> {
        match self {
            PlantedBug::ActorReused => Some(FaultKind::DiskLosses),
            PlantedBug::OldPrimaryAccepted => Some(FaultKind::FrozenLinks),
            PlantedBug::OwnCommitsIgnored => Some(FaultKind::Partitions),
            _ => None,
        }
    }

    /// Whether the bug appears only during ring transitions.
    #[must_use]
    pub const fn needs_ring_changes(self) -> bool {
        matches!(self, PlantedBug::JointQuorumIgnored)
    }

    /// Whether the bug appears only in transactions.
    #[must_use]
    pub const fn needs_transactions(self) -> bool {
        matches!(
            self,
            PlantedBug::ValidationSkipped
                | PlantedBug::OwnCommitsIgnored
                | PlantedBug::AppliedBeforePrepared
                | PlantedBug::WaitCountsIntents
                | PlantedBug::TimeoutReportedAsAbort
                | PlantedBug::StagedChunkSkipped
                | PlantedBug::ReadsDoNotWait
                | PlantedBug::IntentLostInCrash
                | PlantedBug::IntentDropped
                | PlantedBug::RejectionIgnored
                | PlantedBug::RecoveryDelayed
                | PlantedBug::IncrementWithoutCas
                | PlantedBug::ValidationIgnoresIncrements
        )
    }

    /// Whether the bug appears only with client-side caching.
    #[must_use]
    pub const fn needs_client_caching(self) -> bool {
        matches!(self, PlantedBug::RepairSkipsInvalidation)
    }
}
