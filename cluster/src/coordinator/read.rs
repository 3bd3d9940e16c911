//! Quorum reads with digest requests and blocking read repair, as in Cassandra.
//!
//! 1. The coordinator requests the full record from one replica: from itself if it is a replica, and
//!    otherwise from any live replica. It requests digests from as many other replicas as the consistency
//!    level needs.
//! 2. If a quorum has the same digest as that record, the record is the result.
//! 3. Otherwise the coordinator fetches and merges the differing records. The copies of a large, frequently
//!    written record almost always differ, but each difference lasts only briefly, so the coordinator
//!    compares the digests a few more times before it fetches such a record. For a counter or a collection,
//!    the replicas that replied earliest may have to be [read a second time](recheck). A paged collection is
//!    not fetched, but [repaired by deltas](delta).
//! 4. The coordinator sends each replica the rows that the replica lacks, and replies once a quorum has the
//!    merged record.
//! 5. If the key has just [expired], the coordinator fences the writes that would renew it, and reads it again.
//!
//! A read therefore returns a record that a quorum is known to hold, or to have replaced with a newer one.
//! Any later read whose quorum overlaps with that quorum returns the same record or a newer one, so such
//! reads are monotonic. If a replica fails or is slow, the coordinator contacts another. A fallback may not
//! have the key, so it is contacted only if too few replicas remain.
//!
//! [`ReadRound`] implements these steps, both for a client's read and for the read within a
//! read-modify-write.

mod delta;
mod digest_retry;
mod expired;
mod fallbacks;
mod fenced;
mod hedge;
mod recheck;
mod repair;
mod reply;

use gyre_storage::{KeyRef, Projection, Record};
use smallvec::SmallVec;

pub(crate) use self::delta::{DeltaExchangeOp, DeltaRepair};
use self::digest_retry::DigestRetries;
pub(crate) use self::digest_retry::LargeFetch;
use self::expired::{ExpiryFence, recent_expiry};
pub(super) use self::repair::{apply_rows, send_repair};
use self::reply::ReplicaReply;
use super::Coordinator;
use super::context::Context;
use super::operation::{Action, AnyOperation, Operation, Origin, Response, ResponseBody};
use super::replicas::Replicas;
use super::shell::{ReadMode, Shell, Tag};
use super::statistics::OperationClass;
use crate::level::{Consistency, Level, Quorum};
use crate::message::{Message, Reason};
use crate::outcome::{Failure, Outcome};
use crate::ring::bit;
use crate::time::{MonoMicros, Now};

/// Nodes spread their reads by starting at one of this many positions of a preference list.
const START_POSITIONS: u64 = 8;

impl Coordinator {
    /// Reads the newest record of `key`, or the part of it that `mode` selects. On success, the outcome is
    /// [`Outcome::Record`].
    pub fn read(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        tag: Tag,
        key: KeyRef<'_>,
        mode: ReadMode,
        level: impl Into<Level>,
    ) {
        self.start_read(shell, now, tag, key, (mode, level.into()), Replicas::quorum);
    }

    fn start_read(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        tag: Tag,
        key: KeyRef<'_>,
        (mode, level): (ReadMode, Level),
        choose_quorum: impl FnOnce(&Replicas, Consistency) -> Quorum,
    ) {
        self.hot_keys.sample(now.mono, key, false);
        let Level { consistency, quorum_mode } = level;
        let origin = Origin::Client { tag, class: OperationClass::Read, level: consistency };
        let replicas = self.env.replicas(key, consistency.scope(), quorum_mode);
        let quorum = choose_quorum(&replicas, consistency);
        let mut replicas = replicas.for_read_or_delete(quorum);
        if let Some(failure) = self.admission_error(&replicas, quorum) {
            return self.report_without_receipt(shell, origin, Outcome::Failed(failure));
        }
        self.env.add_hint_holders(&mut replicas, key, quorum_mode);
        let op = self.operations.next_id();
        let cx = &mut Context::new(&mut self.env, shell, now, op, key);
        // Fast path: if one reply is enough for the consistency level and this node is a replica, read only
        // the local record.
        let local_index = replicas.owner_index_of(cx.env.config.node);
        let is_local_enough =
            local_index.is_some_and(|index| quorum.is_met_with(replicas.countable_replies(bit(index), 0)));
        let local_record = match is_local_enough.then(|| cx.read_local(0, mode, level)).flatten() {
            Some(record) if recent_expiry(cx, &record).is_none() => {
                return self.report_without_receipt(shell, origin, Outcome::Record(record));
            }
            other => other,
        };
        let mut read = ReadRound::new(cx, replicas, (level, quorum), 0, mode);
        read.fences_expiry = true;
        match local_index.zip(local_record) {
            Some((index, record)) => read.set_reply(index, ReplicaReply::Record(record)),
            None if is_local_enough => read.schedule_hedge(cx),
            None => read.send_initial_requests(cx),
        }
        if let Some(result) = read.advance(cx) {
            return self.report_without_receipt(shell, origin, to_outcome(result));
        }
        let deadline = self.env.timers.requests.start(now.mono, op);
        self.operations.insert(op, key, origin, deadline, AnyOperation::Read(Box::new(read)));
    }
}

/// A `ReadRound` is an operation in its own right when it serves a client's read.
impl Operation for ReadRound {
    fn on_response(&mut self, cx: &mut Context<'_>, response: Response) -> Action {
        self.receive(cx, response);
        self.advance(cx).map_or(Action::Wait, |result| Action::Finish(to_outcome(result)))
    }

    fn on_timer(&mut self, cx: &mut Context<'_>) -> Action {
        self.hedge(cx);
        self.advance(cx).map_or(Action::Wait, |result| Action::Finish(to_outcome(result)))
    }

    fn on_deadline(&mut self, _: &mut Context<'_>) -> Action {
        Action::fail(self.failure())
    }
}

fn to_outcome(result: Result<Record, Failure>) -> Outcome {
    result.map_or_else(Outcome::Failed, Outcome::Record)
}

/// The phase of a read.
#[derive(Debug)]
enum ReadPhase {
    /// Waiting for a quorum of replies, either digests or records.
    GatherReplies,
    /// The replicas disagree: waiting for a quorum of full records.
    FetchRecords,
    /// Waiting for log shipping to deliver the newest rows.
    AwaitShipping { merged: Record, until: MonoMicros },
    /// Waiting until a quorum holds the merged record.
    Repair { merged: Record },
    /// Waiting until a majority rejects the renewals of an [expired] key.
    FenceExpiry(ExpiryFence),
}

/// The state of one read of a key at a given consistency level.
#[derive(Debug)]
pub(crate) struct ReadRound {
    replicas: Replicas,
    replies: SmallVec<ReplicaReply, 3>,
    phase: ReadPhase,
    level: Level,
    /// The quorum that must reply. During read repair, this field also tracks the replicas that hold the
    /// merged record.
    quorum: Quorum,
    /// A sequence number that is part of the IDs of the current requests. It changes when requests are
    /// repeated, so that late replies to the earlier ones are ignored.
    pub(crate) round: u8,
    /// Whether the local read may omit the value of a large string. Records from peers always include the
    /// value.
    mode: ReadMode,
    pub(crate) started_at: MonoMicros,
    /// The bit mask of the replicas that were contacted after the initial requests, because other replicas
    /// were slow or had failed.
    contacted_late: u16,
    /// For a [read after a failover](fenced), the bit mask of the replicas that may have missed the fence.
    unfenced_mask: Option<u16>,
    digest_retries: DigestRetries,
    /// Whether [digest retries](digest_retry) have failed, so that the records must be fetched.
    pub(crate) has_found_divergence: bool,
    /// Whether the caller can repeat the read for just the elements that it needs. If so, and the copies of a
    /// large collection differ, the read fails at once instead of retrying: the difference is probably in
    /// elements that the caller does not need, and may last until anti-entropy repairs it.
    pub(crate) can_narrow: bool,
    /// A bit mask with the one replica that was asked for its record after all other records had arrived, or
    /// 0 if there is no such replica. Because it was read last, that replica needs no [second read](recheck).
    last_read_mask: u16,
    /// The result of merging the records of the first read, kept while some replicas are [read
    /// again](recheck).
    first_merge: Option<Record>,
    /// Whether a replica declined the read because the key is a [large collection](Reason::LargeCollection)
    /// that is not in memory or is too large to send.
    is_collection_too_large: bool,
    /// Whether a peer has declined to send the key because it is [repaired by deltas](delta).
    is_paged_on_peer: bool,
    /// Whether deltas have failed to make the digests match.
    must_fetch_whole: bool,
    /// Whether a replica failed the read because a transaction on the key is in doubt.
    is_transaction_in_doubt: bool,
    /// Whether the read fences a key that has just [expired]. If so, the operation must not hold the key's lock.
    pub(crate) fences_expiry: bool,
    /// The fence after which the read has started over.
    last_fence: Option<ExpiryFence>,
}

impl ReadRound {
    /// Creates a read at `level` that needs replies from a `quorum` of `replicas`. Sends no request yet.
    pub(crate) fn new(
        cx: &Context<'_>,
        replicas: Replicas,
        (level, quorum): (Level, Quorum),
        round: u8,
        mode: ReadMode,
    ) -> ReadRound {
        let mut replies = SmallVec::from_iter((0..replicas.len()).map(|_| ReplicaReply::NotContacted));
        let local_index = replicas.owner_index_of(cx.env.config.node);
        if let Some(local_reply) = local_index.and_then(|index| replies.get_mut(index)) {
            *local_reply = ReplicaReply::RecordRequested;
        }
        ReadRound {
            replicas,
            replies,
            phase: ReadPhase::GatherReplies,
            level,
            quorum,
            round,
            mode,
            started_at: cx.now.mono,
            contacted_late: 0,
            unfenced_mask: None,
            digest_retries: DigestRetries::default(),
            has_found_divergence: false,
            can_narrow: false,
            last_read_mask: 0,
            first_merge: None,
            is_collection_too_large: false,
            is_paged_on_peer: false,
            must_fetch_whole: false,
            is_transaction_in_doubt: false,
            fences_expiry: false,
            last_fence: None,
        }
    }

    /// Sends the initial requests. The requests to peers are sent before the local read starts, because peers
    /// take longer to reply than the local store.
    pub(crate) fn send_initial_requests(&mut self, cx: &mut Context<'_>) {
        let (replicas, local_index) = (self.replicas, self.replicas.owner_index_of(cx.env.config.node));
        // A coordinator that is not a replica uses its actor ID to choose which replica to contact first.
        // Different coordinators thus choose different replicas, which spreads the reads of a hot key over
        // all replicas.
        let default_start =
            usize::try_from(cx.env.config.actor.current() % START_POSITIONS).unwrap_or_default();
        // A fallback that may act as primary includes its own store in the read. It validates transactions
        // against its own record, so read repair must reach that record.
        let start = match local_index {
            Some(index) => index + 1,
            None => replicas.eligible_primary_index_of(cx.env.config.node).unwrap_or(default_start),
        };
        let order = (0..replicas.len()).map(|step| (start + step) % replicas.len());
        for index in replicas.contact_order(order) {
            if self.is_quorum_met_by(|reply| reply.is_pending() || reply.has_arrived()) {
                break;
            }
            self.request_from(cx, index);
        }
        if let Some(index) = local_index {
            self.request_record(cx, index);
        }
        self.schedule_hedge(cx);
    }

    /// Contacts the first live replica that has not been contacted yet. Returns `false` if there is none.
    fn contact_another(&mut self, cx: &mut Context<'_>, may_use_fallback: bool) -> bool {
        let replicas = self.replicas;
        let mut indexes = replicas.contact_order(0..replicas.len());
        indexes
            .any(|index| (may_use_fallback || !replicas.is_fallback(index)) && self.request_from(cx, index))
    }

    /// Sends a request to replica `index`. Returns `false` if it was already contacted or the request cannot
    /// be sent.
    fn request_from(&mut self, cx: &mut Context<'_>, index: usize) -> bool {
        if !matches!(self.replies.get(index), Some(ReplicaReply::NotContacted)) {
            return false;
        }
        let (node, is_initial) = (self.replicas.contact(index), cx.now.mono == self.started_at);
        self.contacted_late |= if is_initial { 0 } else { bit(index) };
        // Request a digest if another replica is supplying the full record. Request the record itself if that
        // other replica is slow to reply, or if the records must be merged anyway.
        let has_record_source = self.replies.iter().enumerate().any(|(at, reply)| match reply {
            ReplicaReply::Record(_) => true,
            ReplicaReply::RecordRequested => is_initial || cx.is_self(self.replicas.contact(at)),
            _ => false,
        });
        if !has_record_source || cx.is_self(node) || matches!(self.phase, ReadPhase::FetchRecords) {
            self.request_record(cx, index);
        } else {
            let (request, level, scope) = (cx.op.request(self.round), self.level, self.digest_scope());
            let is_sent =
                self.send_request(cx, index, &Message::Digest { request, level, scope, key: cx.key });
            self.set_reply(index, if is_sent { ReplicaReply::DigestRequested } else { ReplicaReply::Failed });
        }
        !matches!(self.replies.get(index), Some(ReplicaReply::Failed))
    }

    fn request_record(&mut self, cx: &mut Context<'_>, index: usize) {
        let (node, request) = (self.replicas.contact(index), cx.op.request(self.round));
        let reply = if cx.is_self(node) {
            cx.read_local(self.round, self.mode, self.level)
                .map_or(ReplicaReply::RecordRequested, ReplicaReply::Record)
        } else if self.send_request(
            cx,
            index,
            &Message::Read { request, level: self.level, key: self.key_to_fetch(cx, index) },
        ) {
            ReplicaReply::RecordRequested
        } else {
            ReplicaReply::Failed
        };
        self.set_reply(index, reply);
    }

    /// Processes the response of a replica. The caller then calls `advance`.
    pub(crate) fn receive(&mut self, cx: &mut Context<'_>, response: Response) {
        let Some(index) = self.replicas.index_of(response.from).filter(|_| response.applies_to(self.round))
        else {
            return;
        };
        if let (Some(mask), ResponseBody::PeerLost) = (&mut self.unfenced_mask, &response.body) {
            *mask |= bit(index);
        }
        let Some(current_reply) = self.replies.get(index) else { return };
        match (&mut self.phase, response.body) {
            (ReadPhase::FenceExpiry(fence), body) => {
                fence.on_reply(index, matches!(body, ResponseBody::Applied));
            }
            (ReadPhase::Repair { .. }, ResponseBody::Applied | ResponseBody::Superseded { .. }) => {
                self.quorum.ack(index);
            }
            (ReadPhase::Repair { .. }, ResponseBody::Failed(_) | ResponseBody::PeerLost) => {
                self.quorum.fail(index);
            }
            (ReadPhase::AwaitShipping { .. } | ReadPhase::Repair { .. }, _) => {}
            (_, ResponseBody::Found(record)) if current_reply.is_pending() => {
                self.save_reply(cx, index, ReplicaReply::Record(record));
            }
            // A record that may lack its value (`Versions`) is ignored if the read has since switched to full
            // records.
            (_, ResponseBody::Versions(record))
                if current_reply.is_pending() && self.mode == ReadMode::Versions =>
            {
                self.save_reply(cx, index, ReplicaReply::Record(record));
            }
            // A duplicate digest must not replace the record that has since been requested.
            (_, ResponseBody::DigestReply(digest))
                if matches!(current_reply, ReplicaReply::DigestRequested) =>
            {
                self.save_reply(cx, index, ReplicaReply::Digest(digest));
            }
            (_, ResponseBody::Failed(Reason::LargeCollection)) if cx.key.projection == Projection::Whole => {
                self.restart_with_digests(cx);
            }
            (_, ResponseBody::Failed(Reason::LargeCollection)) => {
                self.is_collection_too_large = true;
                self.set_reply(index, ReplicaReply::Failed);
            }
            // A reply remains valid even if its replica fails afterwards.
            (_, body @ (ResponseBody::Failed(_) | ResponseBody::PeerLost))
                if !current_reply.has_arrived() =>
            {
                self.is_transaction_in_doubt |= matches!(body, ResponseBody::Failed(Reason::BlockedByIntent));
                self.set_reply(index, ReplicaReply::Failed);
            }
            _ => {}
        }
    }

    /// Saves a reply. If it answers one of the initial requests, also records its latency. Latency is
    /// measured from the start of the read, so for a later request it would include the delay before the
    /// hedged read. That delay is itself computed from the recorded latencies, so it would keep growing for
    /// as long as a replica is unresponsive.
    fn save_reply(&mut self, cx: &mut Context<'_>, index: usize, reply: ReplicaReply) {
        let is_initial =
            self.contacted_late & bit(index) == 0 && matches!(self.phase, ReadPhase::GatherReplies);
        if is_initial && !cx.is_self(self.replicas.contact(index)) {
            cx.env.latency.record(cx.now.mono.micros_since(self.started_at));
        }
        self.set_reply(index, reply);
    }

    /// Advances the read as far as the replies received so far allow. Returns `Some` when the read has ended.
    pub(crate) fn advance(&mut self, cx: &mut Context<'_>) -> Option<Result<Record, Failure>> {
        self.advance_expiry_fence(cx);
        let result = self.advance_phases(cx)?;
        cx.env.large_fetches.retain(|fetch| fetch.op != cx.op);
        if self.has_found_divergence && result.is_ok() {
            delta::end_delta_repair(cx);
        }
        if result.as_ref().is_ok_and(|record| self.begin_expiry_fence(cx, record)) {
            return self.advance(cx);
        }
        Some(if self.has_fencing_failed() { Err(self.final_failure()) } else { result })
    }

    fn advance_phases(&mut self, cx: &mut Context<'_>) -> Option<Result<Record, Failure>> {
        if self.is_collection_too_large && self.replicas.owner_index_of(cx.env.config.node).is_none() {
            // This node has no copy of the large collection, and the remaining replicas would decline to send
            // theirs too.
            return Some(Err(Failure::LargeCollection));
        }
        if matches!(self.phase, ReadPhase::GatherReplies) {
            if let Some(record) = self.agreed_record(cx.key) {
                return Some(Ok(record.clone()));
            }
            if !self.poll_quorum(cx, ReplicaReply::has_arrived)? {
                return Some(Err(self.failure()));
            }
            if self.needs_deltas(cx) && self.local_record(cx).is_none() {
                // The peers would not send their records, so wait for the local one.
                return None;
            }
            if let Some(index) = self.replica_with_agreed_digest() {
                // The local record is still being read from disk and no peer was asked for its record. Fetch
                // the record from just one of the agreeing replicas.
                self.request_record(cx, index);
                return self.advance(cx);
            }
            if self.can_narrow && self.has_large_collection(cx) {
                return Some(Err(Failure::LargeCollection));
            }
            if let Some(failure) = self.oversized_repair_error(cx) {
                return Some(Err(failure));
            }
            if self.retry_digests(cx) {
                return None;
            }
            if cx.key.projection == Projection::WholeIfReady && self.needs_deltas(cx) {
                return Some(Err(Failure::LargeCollection));
            }
            if !self.begin_fetching_records(cx) {
                return Some(Err(self.failure()));
            }
        }
        if matches!(self.phase, ReadPhase::FetchRecords) {
            if !self.poll_quorum(cx, |reply| reply.record().is_some())? {
                return Some(Err(self.failure()));
            }
            if self.replicas_differ_outside_projection() {
                return Some(Err(Failure::LargeCollection));
            }
            let Some(merged) = self.merge(cx) else { return self.advance(cx) };
            self.schedule_repair(cx, merged);
        }
        self.advance_repair(cx)
    }

    /// Checks whether the replies that satisfy `is_usable` form a quorum, and contacts further replicas to
    /// replace those that have failed. Returns `Some(true)` if there is such a quorum, `None` while
    /// outstanding replies can still complete it, and `Some(false)` once they cannot.
    fn poll_quorum(
        &mut self,
        cx: &mut Context<'_>,
        is_usable: impl Fn(&ReplicaReply) -> bool,
    ) -> Option<bool> {
        // Any contact can complete the quorum at once: the local store may reply immediately, and a hint holder
        // that cannot be reached is no longer needed.
        let mut has_spare_replica = true;
        while !self.is_quorum_met_by(&is_usable) {
            if self.is_quorum_met_by(|reply| is_usable(reply) || reply.is_pending()) {
                return None;
            }
            if !has_spare_replica {
                return Some(false);
            }
            has_spare_replica = self.contact_another(cx, true);
        }
        Some(true)
    }

    /// The record whose digest a quorum of the replies agrees on, if any.
    fn agreed_record(&self, key: KeyRef<'_>) -> Option<&Record> {
        self.replies.iter().filter_map(ReplicaReply::record).find(|record| {
            let digest = self.digest_scope().digest(record);
            let has_digest = |reply: &ReplicaReply| match reply {
                ReplicaReply::Digest(other) => *other == digest,
                ReplicaReply::Record(other) => self.digest_scope().digest(other) == digest,
                _ => false,
            };
            self.is_confirmed(record, self.mask(has_digest), key)
        })
    }

    /// If a quorum has returned the same digest but no replica has returned a record yet, returns the index
    /// of one of the replicas in that quorum.
    fn replica_with_agreed_digest(&self) -> Option<usize> {
        let digest = |reply: &ReplicaReply| {
            if let ReplicaReply::Digest(digest) = reply { Some(*digest) } else { None }
        };
        let has_record = self.replies.iter().any(|reply| reply.record().is_some());
        let is_agreed = |reply| {
            digest(reply)
                .is_some_and(|candidate| self.is_quorum_met_by(|other| digest(other) == Some(candidate)))
        };
        if has_record { None } else { self.replies.iter().position(is_agreed) }
    }

    /// Fetches the records of the replicas whose digests differ. Returns `false` if no record is available.
    fn begin_fetching_records(&mut self, cx: &mut Context<'_>) -> bool {
        if std::mem::replace(&mut self.mode, ReadMode::Record) == ReadMode::Versions
            && let Some(local_index) = self.replicas.index_of(cx.env.config.node)
            && self.replies.get(local_index).is_some_and(|reply| reply.has_arrived() || reply.is_pending())
        {
            // Merging and read repair need the full record.
            self.request_record(cx, local_index);
        }
        let first_record = self.replies.iter().find_map(ReplicaReply::record).cloned();
        cx.env.statistics.digest_mismatches += u64::from(first_record.is_some());
        self.phase = ReadPhase::FetchRecords;
        let requested_before = self.mask(|reply| matches!(reply, ReplicaReply::RecordRequested));
        for index in 0..self.replicas.len() {
            let Some(&ReplicaReply::Digest(digest)) = self.replies.get(index) else { continue };
            // The digest of a collection omits element tombstones, which the merge needs.
            match first_record
                .as_ref()
                .filter(|first_record| first_record.digest() == digest && first_record.elements().is_none())
            {
                Some(first_record) => self.set_reply(index, ReplicaReply::Record(first_record.clone())),
                // The node at `index` is not a replica, and was asked only because it may hold hints. Its
                // digest shows that it lacks the key, so there is nothing to fetch or to repair.
                None if self.replicas.is_extra_hint_holder(index) && digest == Record::ABSENT.digest() => {
                    self.set_reply(index, ReplicaReply::Record(Record::ABSENT));
                }
                None => self.request_record(cx, index),
            }
        }
        let requested = self.mask(|reply| matches!(reply, ReplicaReply::RecordRequested));
        if requested_before == 0 && requested.is_power_of_two() {
            self.last_read_mask = requested;
        }
        self.mask(|reply| reply.record().is_some() || reply.is_pending()) != 0
    }

    /// The error to report for a read that has timed out or can no longer reach its quorum.
    pub(crate) fn failure(&self) -> Failure {
        if self.is_collection_too_large { Failure::LargeCollection } else { self.final_failure() }
    }

    /// Like [`ReadRound::failure`], for a caller that has no time left to retry with another projection.
    pub(crate) fn final_failure(&self) -> Failure {
        if self.is_transaction_in_doubt {
            return Failure::BlockedByIntent;
        }
        let acked = match &self.phase {
            ReadPhase::Repair { .. } => self.quorum.acked(),
            _ => {
                let replies = self.replies.iter().enumerate();
                replies
                    .filter(|(index, reply)| {
                        reply.has_arrived() && !self.replicas.is_extra_hint_holder(*index)
                    })
                    .count()
            }
        };
        Failure::Timeout { needed: self.quorum.needed(), acked }
    }

    fn set_reply(&mut self, index: usize, reply: ReplicaReply) {
        if let Some(entry) = self.replies.get_mut(index) {
            *entry = reply;
        }
    }

    /// Treats the replicas in `mask` as if they had not been contacted.
    fn discard_replies(&mut self, mask: u16) {
        for index in (0..self.replicas.len()).filter(|&index| mask & bit(index) != 0) {
            self.set_reply(index, ReplicaReply::NotContacted);
        }
    }

    /// Whether the replicas whose replies satisfy `predicate` form a quorum.
    fn is_quorum_met_by(&self, predicate: impl Fn(&ReplicaReply) -> bool) -> bool {
        let mut mask = self.mask(predicate);
        if self.replicas.has_stale_or_fallbacks() {
            mask = self.replicas.countable_replies(mask, self.mask(ReplicaReply::has_no_rows));
        }
        self.quorum.is_met_with(mask)
    }

    /// The mask of the replicas whose replies satisfy `predicate`.
    fn mask(&self, predicate: impl Fn(&ReplicaReply) -> bool) -> u16 {
        let replies = self.replies.iter().enumerate();
        replies.filter(|(_, reply)| predicate(reply)).fold(0, |mask, (index, _)| mask | bit(index))
    }
}
