//! Storage operations of the control plane that may block on disk I/O.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use gyre_storage::{
    GcWatermark, Hint, HintExpiryPass, Hlc, MeasureRequest, MeasuredPage, PurgeStep, Slot, SlotSet,
    StorageError, Store, SweepStep, UnixMillis,
};

use crate::coordinator::TransactionTable;
use crate::hints::DeliveredHint;
use crate::node::NodeId;
use crate::repair::{KeyRecord, RepairWork, WorkId, WorkOutput};
use crate::ring::Ring;
use crate::sweep::SweepRequest;
use crate::tombstone_gc::retention::{self, NodeAndActor};

/// Name of the metadata record that holds the *verified times* of anti-entropy: when each slot was last known
/// to be in sync with its other replicas.
pub(super) const META_VERIFIED_TIMES: &str = "verified";
/// Name of the metadata record that holds this node's Paxos vote on a ring transition.
pub(super) const META_VOTE: &str = "vote";
/// Name of the metadata record that says how long members have been down.
pub(super) const META_DOWNTIMES: &str = "absences";

/// A storage operation. The shell runs it on a thread that may block, and passes the result of
/// [`StorageJob::run`] back as an input.
#[derive(Debug)]
pub enum StorageJob {
    /// A step of the expiry sweeper.
    Sweep(SweepRequest),
    /// A step of eviction: measure the sizes of a page of keys, and sample candidates for eviction from that
    /// page.
    Measure(MeasureRequest),
    /// Read up to `limit` of the hints that this node holds for the node `target`.
    ReadHints {
        target: NodeId,
        /// Resume after this hint; `None` starts at the first.
        after: Option<Hint>,
        limit: usize,
    },
    /// Delete hints after the node `target` has acknowledged the records of their keys. If this node stored
    /// such a record only because it was a fallback, delete the record's rows as well.
    DeleteHints {
        target: NodeId,
        /// The hints whose records have been delivered.
        replayed: Vec<DeliveredHint>,
    },
    /// Delete expired hints. One *pass* over all hints takes several of these jobs, and `pass` says where
    /// this job continues.
    ExpireHints {
        pass: HintExpiryPass,
        /// Hints older than this are deleted.
        older_than: Hlc,
        /// Maximum number of hints to examine.
        limit: usize,
    },
    /// A step of anti-entropy.
    Repair {
        /// Returned with the result, so that the result can be matched to this step.
        work_id: WorkId,
        work: RepairWork,
    },
    /// Read the *repair marks*: the slots in which another replica may have missed rows, each with the
    /// timestamp of the newest such row.
    LoadRepairMarks,
    /// Clear these repair marks (see `LoadRepairMarks`).
    ClearMarks(Vec<(Slot, Hlc)>),
    /// Delete records that this node held only for other nodes, now that it has sent them to the replicas of
    /// their keys.
    DeleteRecords(Vec<KeyRecord>),
    /// Persist the verified times of anti-entropy. This also syncs all previously committed rows to disk.
    SaveVerifiedTimes {
        /// The encoded times.
        verified_times: Vec<u8>,
        /// See [`Store::persist_comparisons`].
        oldest_needed: Hlc,
    },
    /// Persist this node's Paxos vote on a ring transition.
    SaveVote(Vec<u8>),
    /// Raise the GC watermarks of these slots.
    RaiseWatermarks(Vec<(Slot, GcWatermark)>),
    /// A step of tombstone GC: remove (*purge*) the tombstones that are older than their slot's GC watermark.
    Purge {
        /// The slots, each with the position in the slot at which to resume, or `None` to start at the
        /// beginning.
        slots: Vec<(Slot, Option<u64>)>,
        /// Maximum number of keys to examine across all slots.
        keys_max: usize,
    },
    /// Compute the *retention floor*: the timestamp of the oldest data that this node holds for other nodes
    /// ([`retention::compute_floor`]).
    ComputeRetentionFloor {
        /// The replicas of each slot.
        ring: Arc<Ring>,
        /// This node, and the actor ID under which it currently writes counters and siblings.
        holder: NodeAndActor,
        /// The value of this node's hybrid logical clock when the job was created.
        hlc: Hlc,
        /// Orphaned rows older than this are deleted. A row is *orphaned* if this node is not a replica of
        /// its key and has no hint for that key.
        delete_before: Hlc,
        /// Set when `ring` becomes outdated.
        is_canceled: Arc<AtomicBool>,
    },
    /// Persist how long members have been down.
    SaveDowntimes(Vec<u8>),
    /// Scan a batch of keys to update the per-slot key counts that are out of date.
    CountKeys {
        now: UnixMillis,
        /// Maximum number of keys to examine.
        keys_max: usize,
    },
    /// Salvage corrupt files: replace them with their readable contents.
    Salvage {
        /// Whether other nodes have replicas of this node's data.
        has_replicas: bool,
    },
    /// Compact the whole store to reclaim the space of deleted data.
    Compact,
}

/// The result of a [`StorageJob`].
#[derive(Debug)]
pub enum JobResult {
    /// Result of [`StorageJob::Sweep`].
    Swept(Result<SweepStep, StorageError>),
    /// Result of [`StorageJob::Measure`].
    DataSizeMeasured(Result<MeasuredPage, StorageError>),
    /// Result of [`StorageJob::ReadHints`].
    HintsRead(NodeId, Result<Vec<Hint>, StorageError>),
    /// Result of [`StorageJob::DeleteHints`].
    HintsDeleted(NodeId, Result<(), StorageError>),
    /// Result of [`StorageJob::ExpireHints`]: where the pass resumes, or `None` if it is complete.
    HintsExpired(Result<Option<HintExpiryPass>, StorageError>),
    /// Result of [`StorageJob::Repair`].
    RepairStepDone(WorkId, Result<WorkOutput, StorageError>),
    /// Result of [`StorageJob::LoadRepairMarks`].
    RepairMarksLoaded(Result<Vec<(Slot, Hlc)>, StorageError>),
    /// Result of [`StorageJob::SaveVerifiedTimes`].
    VerifiedTimesSaved(Result<(), StorageError>),
    /// Result of [`StorageJob::SaveVote`].
    VoteSaved(Result<(), StorageError>),
    /// Result of [`StorageJob::RaiseWatermarks`].
    WatermarksRaised(Result<(), StorageError>),
    /// Result of [`StorageJob::Purge`]: one entry for each slot that the step examined, in the order of the
    /// request. The step may end before it has examined all requested slots.
    Purged(Result<Vec<PurgeStep>, StorageError>),
    /// Result of [`StorageJob::ComputeRetentionFloor`]: the retention floor.
    RetentionFloor(Result<Hlc, StorageError>),
    /// Result of [`StorageJob::CountKeys`]: whether more keys remain to be counted.
    KeysCounted(Result<bool, StorageError>),
    /// Result of [`StorageJob::Salvage`]: the slots that may have lost rows.
    Salvaged(Result<SlotSet, StorageError>),
    /// Result of [`StorageJob::Compact`].
    Compacted(Result<(), StorageError>),
    /// Result of a job that no task waits for. The string describes the job, and is logged if the job has
    /// failed.
    NoFollowUp(&'static str, Result<(), StorageError>),
}

impl StorageJob {
    /// Runs the job. May block on disk I/O.
    pub fn run(self, store: &Store) -> JobResult {
        match self {
            StorageJob::Sweep(SweepRequest { pass, expired_by, entries_max }) => {
                JobResult::Swept(store.sweep(pass, expired_by, entries_max))
            }
            StorageJob::Measure(request) => JobResult::DataSizeMeasured(store.measure(&request)),
            StorageJob::ReadHints { target, after, limit: entries_max } => {
                JobResult::HintsRead(target, store.hints_page(target.0, after.as_ref(), entries_max))
            }
            StorageJob::DeleteHints { target, replayed } => {
                JobResult::HintsDeleted(target, drop_hints(store, target, &replayed))
            }
            StorageJob::ExpireHints { pass, older_than, limit: entries_max } => {
                JobResult::HintsExpired(store.expire_hints(pass, older_than, entries_max))
            }
            StorageJob::Repair { work_id, work } => JobResult::RepairStepDone(work_id, work.run(store)),
            StorageJob::LoadRepairMarks => JobResult::RepairMarksLoaded(store.repair_marks()),
            StorageJob::ClearMarks(marks) => {
                JobResult::NoFollowUp("clear repair marks", store.clear_repair_marks(&marks))
            }
            StorageJob::DeleteRecords(records) => {
                let delete =
                    |entry: &KeyRecord| store.delete_fallback_rows(entry.key(), &entry.record).map(drop);
                JobResult::NoFollowUp("delete handed-off rows", records.iter().try_for_each(delete))
            }
            StorageJob::SaveVerifiedTimes { verified_times, oldest_needed } => {
                let save = |()| store.meta_put(META_VERIFIED_TIMES, &verified_times);
                JobResult::VerifiedTimesSaved(store.persist_comparisons(oldest_needed).and_then(save))
            }
            StorageJob::SaveVote(bytes) => JobResult::VoteSaved(store.meta_put_or_fail(META_VOTE, &bytes)),
            StorageJob::RaiseWatermarks(watermarks) => {
                JobResult::WatermarksRaised(store.raise_gc_watermarks(&watermarks))
            }
            StorageJob::Purge { slots, keys_max } => JobResult::Purged(store.purge_slots(&slots, keys_max)),
            StorageJob::ComputeRetentionFloor { ring, holder, hlc, delete_before, is_canceled } => {
                // `oldest_logged_timestamp` reads the transaction intents, and must run before
                // `compute_floor` reads the hints. Applying an intent removes the intent and may create a
                // hint. If the hints were read first and an intent were applied between the two reads,
                // neither read would see that transaction's rows.
                let retention_floor = |oldest_intent: Hlc| {
                    retention::compute_floor(
                        store,
                        &ring,
                        &holder,
                        hlc.min(oldest_intent),
                        delete_before,
                        &is_canceled,
                    )
                };
                JobResult::RetentionFloor(
                    TransactionTable::oldest_logged_timestamp(store).and_then(retention_floor),
                )
            }
            StorageJob::CountKeys { now, keys_max } => {
                JobResult::KeysCounted(store.recount_step(now, keys_max))
            }
            StorageJob::Salvage { has_replicas } => JobResult::Salvaged(store.salvage(has_replicas)),
            StorageJob::Compact => JobResult::Compacted(store.compact()),
            StorageJob::SaveDowntimes(bytes) => {
                JobResult::NoFollowUp("persist member downtimes", store.meta_put(META_DOWNTIMES, &bytes))
            }
        }
    }
}

fn drop_hints(store: &Store, target: NodeId, replayed: &[DeliveredHint]) -> Result<(), StorageError> {
    let hints: Vec<Hint> = replayed.iter().map(|replayed| replayed.hint.clone()).collect();
    store.remove_delivered_hints(target.0, &hints)?;
    for DeliveredHint { hint, record_to_delete } in replayed {
        if let Some(record) = record_to_delete {
            store.delete_fallback_rows(hint.key(), record)?;
        }
    }
    Ok(())
}
