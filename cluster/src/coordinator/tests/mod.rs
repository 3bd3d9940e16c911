//! Unit tests of the coordinator. Each test runs a coordinator with a mock shell (I/O layer) and plays the
//! part of the other nodes. It checks which messages the coordinator sends, and when the coordinator reports
//! an outcome.
//!
//! The coordinator under test runs on node 1, which the tests call "this node".

mod collisions;
mod counters;
mod counts;
mod deltas;
mod expiry;
mod failover;
mod fence;
mod gateway;
mod groups;
mod hint_holders;
mod priority;
mod reads;
mod receipts;
mod recovery;
mod rmw;
mod rpc;
mod scans;
mod serving;
mod siblings;
mod sloppy;
mod store_states;
mod transactions;
mod unresponsive;
mod votes;
mod writes;

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use gyre_storage::{Body, Cell, Hlc, KeyRef, Record, Row, Slot, SlotSet, UnixMillis, Version};

use super::forward::ForwardOp;
use super::hint_holders::HintHolders;
use super::primary::PreviousAttempt;
use super::{
    CompletionTag, Coordinator, CoordinatorConfig, LinkId, LockRequest, LockResult, LockedKey, OpId,
    ReadMode, Shell, Tag,
};
use crate::clock::HybridClock;
use crate::level::{Consistency, Level};
use crate::message::{Levels, Message, Reason, RequestId, ScanRange};
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome};
use crate::receipt::Receipt;
use crate::ring::{Ring, RingMember};
use crate::rmw::{Rmw, SiblingAlert};
use crate::time::{MonoMicros, Now};
use crate::topology::DatabaseRange;

const QUORUM: Consistency = Consistency::Quorum;
const ONE: Consistency = Consistency::One;
const ALL: Consistency = Consistency::All;
/// The link on which all messages from peers arrive.
const LINK: LinkId = LinkId(77);
/// The request ID that the tests use for requests from peers.
const PEER_REQUEST_ID: RequestId = RequestId(5);
/// The time at which a peer requested the read-modify-write (RMW) that it forwards to this node.
const REQUESTED_AT: Hlc = Hlc(1_000_000 << 16);
const WALL_CLOCK: UnixMillis = UnixMillis(1_000_000);

/// A message that this node has sent to a peer.
#[derive(Debug)]
struct SentMessage {
    to: NodeId,
    bytes: Vec<u8>,
    is_answered: bool,
}

/// A shell that records the coordinator's calls, and returns the results that the test has set up.
#[derive(Default)]
struct MockShell {
    sent: Vec<SentMessage>,
    /// The encoded replies that this node has sent to the requests of peers.
    responses: Vec<Vec<u8>>,
    /// The rows in the current batch, which is not committed yet.
    row_batch: Vec<(CompletionTag, Record)>,
    /// The current batch's updates to the transaction log, which holds intents and Paxos votes.
    log_batch: Vec<(CompletionTag, Vec<u8>, Option<Vec<u8>>)>,
    /// The transaction log on disk.
    log: BTreeMap<Vec<u8>, Vec<u8>>,
    /// Whether this node may be missing rows in every slot, as after the loss of a disk.
    has_lost_rows: bool,
    /// The hints stored on this node, each as the replica that has missed a write and the version of that
    /// write.
    hints: Vec<(NodeId, Version)>,
    dropped_hints: usize,
    /// This field and the next two record the calls of `set_flush_version` (for `FLUSHDB` and `FLUSHALL`),
    /// `scan` and `count`. The test must deliver their results.
    flushes: Vec<(CompletionTag, DatabaseRange, Version)>,
    scans: Vec<(CompletionTag, ScanRange)>,
    counts: Vec<(CompletionTag, SlotSet)>,
    /// The local record, which is returned for every key. If this field is `None`, reads are added to
    /// `disk_reads`, and the test must deliver their results.
    record: Option<Record>,
    /// An upper bound on the timestamp of any local string value.
    newest_value_hlc: Hlc,
    /// The timestamp of the newest RMW that has started on this node, on any key.
    newest_rmw_hlc: Hlc,
    /// The timestamp of the newest RMW whose outcome is unknown, on any key.
    newest_in_doubt_hlc: Hlc,
    /// The time of the failover fence: RMWs that were requested up to this time have failed over to a new
    /// primary, so this node rejects them if they come from the former primary.
    fenced_until: Hlc,
    /// If set, the record that is returned to reads that need only versions. It stands for the record of a
    /// large string whose value has not been loaded.
    record_without_value: Option<Record>,
    disk_reads: Vec<CompletionTag>,
    /// Peers to which no message can be sent, because their send queues are full.
    full_queues: HashSet<NodeId>,
    /// Peers whose links have stalled, each with the time at which the stall began.
    stalled: HashMap<NodeId, MonoMicros>,
    has_store_failed: bool,
    locks: HashMap<u64, LockedKey<OpId>>,
    /// Locks that have been granted to waiting operations. These operations have not been notified yet.
    granted_locks: Vec<(OpId, u64)>,
    /// The outcomes that the coordinator has reported.
    finished: Vec<(Tag, Outcome)>,
    receipts: HashMap<Tag, Receipt>,
    sibling_alerts: Vec<SiblingAlert>,
}

impl Shell for MockShell {
    fn send(&mut self, to: NodeId, message: &Message<'_>) -> bool {
        if self.full_queues.contains(&to) {
            return false;
        }
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        // A `Priority` message needs no reply, so it counts as answered from the start.
        self.sent.push(SentMessage { to, bytes, is_answered: matches!(message, Message::Priority { .. }) });
        true
    }

    fn stalled_since(&mut self, peer: NodeId, _: MonoMicros) -> Option<MonoMicros> {
        self.stalled.get(&peer).copied()
    }

    fn respond(&mut self, link: LinkId, message: &Message<'_>) {
        assert_eq!(link, LINK);
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        self.responses.push(bytes);
    }

    fn may_have_newer_row(&self, row: &Row<'_>) -> bool {
        self.newest_value_hlc >= row.version.hlc
    }

    fn begin_rmw(&mut self, _: KeyRef<'_>, version: Version) -> bool {
        self.newest_rmw_hlc = self.newest_rmw_hlc.max(version.hlc);
        self.newest_in_doubt_hlc < version.hlc
    }

    fn record_unknown_outcome(&mut self, _: KeyRef<'_>, version: Version) {
        self.newest_in_doubt_hlc = self.newest_in_doubt_hlc.max(version.hlc);
    }

    fn record_failover(&mut self, _: u64, requested_at: Hlc) {
        self.fenced_until = self.fenced_until.max(requested_at);
    }

    fn is_fenced_by_failover(&self, _: u64, requested_at: Hlc) -> bool {
        self.fenced_until >= requested_at
    }

    fn has_recorded_failover(&self, key_hash: u64, requested_at: Hlc) -> bool {
        self.is_fenced_by_failover(key_hash, requested_at)
    }

    fn apply(&mut self, completion: CompletionTag, row: &Row<'_>) {
        self.row_batch.push((completion, Record::from_row(row)));
    }

    fn set_log_entry(&mut self, completion: CompletionTag, key: &[u8], value: Option<&[u8]>) {
        self.log_batch.push((completion, key.to_vec(), value.map(<[u8]>::to_vec)));
    }

    fn apply_staged_chunk(&mut self, completion: CompletionTag, _: KeyRef<'_>, entry_key: &[u8]) {
        self.set_log_entry(completion, entry_key, None);
    }

    fn is_complete(&self, _: Slot) -> bool {
        !self.has_lost_rows
    }

    fn store_hint(&mut self, target: NodeId, _key: KeyRef<'_>, missed: Version) {
        self.hints.push((target, missed));
    }

    fn record_dropped_hint(&mut self, _key: KeyRef<'_>, _missed: Version) {
        self.dropped_hints += 1;
    }

    fn can_store_own_cells(&self) -> bool {
        !self.has_store_failed
    }

    fn read(&mut self, completion: CompletionTag, _key: KeyRef<'_>) -> Option<Record> {
        if let (CompletionTag::Versions(_), Some(record_without_value)) =
            (completion, &self.record_without_value)
        {
            return Some(record_without_value.clone());
        }
        let is_readable = !self.has_lost_rows || matches!(completion, CompletionTag::OwnCells(_));
        let record = self.record.clone().filter(|_| is_readable);
        if record.is_none() {
            self.disk_reads.push(completion);
        }
        record
    }

    fn scan(&mut self, completion: CompletionTag, range: &ScanRange) {
        self.scans.push((completion, *range));
    }

    fn count(&mut self, completion: CompletionTag, slots: &SlotSet) {
        self.counts.push((completion, slots.clone()));
    }

    fn set_flush_version(&mut self, completion: CompletionTag, databases: DatabaseRange, version: Version) {
        self.flushes.push((completion, databases, version));
    }

    fn lock(&mut self, key_hash: u64, op: OpId, lock_request: LockRequest) -> LockResult {
        match self.locks.entry(key_hash) {
            Entry::Occupied(mut key) => key.get_mut().try_enqueue(lock_request, op),
            Entry::Vacant(vacant) => {
                vacant.insert(LockedKey::new(lock_request));
                LockResult::Acquired
            }
        }
    }

    fn unlock(&mut self, key_hash: u64) {
        match self.locks.get_mut(&key_hash).expect("only a held lock is released").release() {
            Some(op) => self.granted_locks.push((op, key_hash)),
            None => drop(self.locks.remove(&key_hash)),
        }
    }

    fn finish(&mut self, tag: Tag, outcome: Outcome, receipt: Option<Receipt>) {
        self.receipts.extend(receipt.map(|receipt| (tag, receipt)));
        self.finished.push((tag, outcome));
    }

    fn report_siblings(&mut self, _key: KeyRef<'_>, sibling_count_alert: SiblingAlert) {
        self.sibling_alerts.push(sibling_count_alert);
    }
}

/// A coordinator on node 1 of a cluster with three replicas per key. Initially, all peers are alive.
struct Harness {
    /// The coordinator under test.
    core: Coordinator,
    shell: MockShell,
    now: Now,
    clock: Arc<HybridClock>,
    /// The key that the tests read and write.
    key: String,
    /// The preference list of `key`.
    replicas: Vec<NodeId>,
    last_tag: u64,
    /// Whether the test commits the primary's votes itself. Otherwise they are committed after each input.
    delays_votes: bool,
}

impl Harness {
    /// Creates a cluster of three nodes, and chooses a key whose first replica is node 1.
    fn new() -> Harness {
        Harness::with_nodes(3, |replicas| replicas[0] == NodeId(1))
    }

    /// Creates a cluster with `node_count` nodes, and chooses a key whose preference list satisfies
    /// `is_suitable`.
    fn with_nodes(node_count: u64, is_suitable: impl Fn(&[NodeId]) -> bool) -> Harness {
        let member = |id| RingMember::new(NodeId(id), 16);
        let ring = Arc::new(Ring::build(&(1..=node_count).map(member).collect::<Vec<_>>(), 3));
        let clock = Arc::new(HybridClock::default());
        let mut config = CoordinatorConfig::new(NodeId(1), 11);
        config.operations_max = 8;
        let mut core = Coordinator::new(config, Arc::clone(&clock), Arc::clone(&ring));
        let replicas_of = |key: &String| ring.replicas(KeyRef::new(0, key.as_bytes()).slot()).to_vec();
        let key = (0..10_000).map(|n| format!("key-{n}")).find(|key| is_suitable(&replicas_of(key)));
        let key = key.expect("some key has a suitable preference list");
        let replicas = replicas_of(&key);
        let mut shell = MockShell { record: Some(Record::ABSENT), ..MockShell::default() };
        let now = Now { mono: MonoMicros(1_000_000), wall: WALL_CLOCK };
        (2..=node_count).for_each(|peer| core.peer_up(&mut shell, NodeId(peer)));
        // Pretend that the peers connected long ago, so that none of them is assumed to still lack writes
        // that hinted handoff must deliver. Also pretend that this node started long ago, so that it treats a
        // peer as down as soon as the peer disconnects.
        core.env.peers.hint_holders = HintHolders::default();
        core.env.peers.liveness_known_at = Some(MonoMicros(0));
        Harness { core, shell, now, clock, key, replicas, last_tag: 0, delays_votes: false }
    }

    /// Returns a new tag. A tag identifies an operation when its outcome is reported.
    fn tag(&mut self) -> Tag {
        self.last_tag += 1;
        Tag(self.last_tag)
    }

    fn read(&mut self, level: Consistency) -> Tag {
        let tag = self.tag();
        let key = KeyRef::new(0, self.key.as_bytes());
        self.core.read(&mut self.shell, self.now, tag, key, ReadMode::Record, level);
        tag
    }

    fn set(&mut self, value: &[u8], level: impl Into<Level>) -> Tag {
        let tag = self.tag();
        let key = KeyRef::new(0, self.key.as_bytes());
        self.core.write(&mut self.shell, self.now, tag, key, Some(value), None, level);
        tag
    }

    fn rmw(&mut self, rmw: &Rmw<'_>, levels: impl Into<Levels>) -> Tag {
        let tag = self.tag();
        let key = KeyRef::new(0, self.key.as_bytes());
        self.core.read_modify_write(&mut self.shell, self.now, tag, key, rmw, levels);
        self.commit_votes();
        tag
    }

    /// Delivers an RMW that the peer `node` forwards to this node, with the request ID [`PEER_REQUEST_ID`].
    fn receive_forwarded_rmw(&mut self, node: u64, rmw: Rmw<'_>, levels: impl Into<Levels>) {
        self.receive_rmw(node, rmw, levels, false);
    }

    /// Like `receive_forwarded_rmw`. If `is_failover` is set, the RMW was first sent to node 3 at
    /// [`REQUESTED_AT`], and has failed over to this node because node 3 became unresponsive.
    fn receive_rmw(&mut self, node: u64, rmw: Rmw<'_>, levels: impl Into<Levels>, is_failover: bool) {
        let (key, deadline) = (KeyRef::new(0, self.key.as_bytes()), self.now.wall);
        let (request, requested_at, levels) = (PEER_REQUEST_ID, REQUESTED_AT, levels.into());
        let former_primary = is_failover.then_some(NodeId(3));
        let (replicas, _) = self.core.env.rmw_replicas(key, &rmw, levels);
        let forward =
            ForwardOp::new(NodeId(1), 2, requested_at, (&rmw, levels, &replicas), PreviousAttempt::None);
        let may_fail_over = forward.may_fail_over && !is_failover;
        let message =
            Message::Rmw { request, key, deadline, requested_at, former_primary, may_fail_over, levels, rmw };
        self.core.receive(&mut self.shell, self.now, NodeId(node), LINK, message);
        self.commit_votes();
    }

    /// The unanswered requests to `node`, oldest first, each with its index in `sent`.
    fn pending_requests(&self, node: u64) -> Vec<(usize, Message<'_>)> {
        let is_unanswered = |sent: &&SentMessage| sent.to == NodeId(node) && !sent.is_answered;
        let sent = self.shell.sent.iter().enumerate().filter(|(_, sent)| is_unanswered(sent));
        sent.map(|(at, sent)| (at, Message::decode(&sent.bytes).unwrap())).collect()
    }

    /// Answers the oldest unanswered request to `node`. The closure `reply` builds the answer from that
    /// request and its ID.
    fn reply(&mut self, node: u64, reply: impl FnOnce(&Message<'_>, RequestId) -> Message<'static>) {
        let pending_requests = self.pending_requests(node);
        let (at, message) = pending_requests.first().expect("the node has an unanswered request");
        let at = *at;
        let request = match message {
            Message::Apply { request, .. }
            | Message::MergeRows { request, .. }
            | Message::Read { request, .. }
            | Message::Digest { request, .. }
            | Message::Rmw { request, .. }
            | Message::Scan { request, .. }
            | Message::Count { request, .. }
            | Message::ClockRead { request }
            | Message::Rpc { request, .. }
            | Message::Cas { request, .. }
            | Message::Prepare { request, .. }
            | Message::Paxos { request, .. }
            | Message::CancelCas { request, .. }
            | Message::CasDecision { request, .. }
            | Message::Flush { request, .. } => *request,
            other => panic!("not a request: {other:?}"),
        };
        let message = reply(message, request);
        self.shell.sent[at].is_answered = true;
        self.core.receive(&mut self.shell, self.now, NodeId(node), LINK, message);
        self.commit_votes();
    }

    /// Answers the oldest unanswered request to `node` as a replica that holds `record` would.
    fn reply_as_replica(&mut self, node: u64, record: &Record) {
        let record = record.clone();
        self.reply(node, |message, request| match message {
            Message::Read { .. } => Message::Found { request, record },
            Message::Digest { scope, .. } => Message::DigestReply { request, digest: scope.digest(&record) },
            Message::Apply { .. } | Message::MergeRows { .. } | Message::CancelCas { .. } => {
                Message::Applied { request }
            }
            Message::Cas { expected_digest, .. } if *expected_digest == record.digest() => {
                Message::Applied { request }
            }
            Message::Cas { .. } => Message::Conflict { request },
            other => panic!("unexpected request: {other:?}"),
        });
    }

    /// Answers the oldest unanswered request to `node` with a storage error.
    fn reply_with_storage_error(&mut self, node: u64) {
        self.reply(node, |_, request| Message::Failed { request, reason: Reason::Storage });
    }

    /// Commits this node's current batch of rows and transaction log updates to the mock store.
    fn commit_batch(&mut self) {
        self.finish_batch(true);
        self.commit_votes();
    }

    /// Fails the commit of this node's current batch with a storage error.
    fn fail_batch(&mut self) {
        self.finish_batch(false);
    }

    /// Commits the updates of the transaction log, if an RMW is waiting for one of them.
    fn commit_votes(&mut self) {
        let is_vote = |(completion, ..): &(CompletionTag, _, _)| matches!(completion, CompletionTag::Op(_));
        while !self.delays_votes && self.shell.log_batch.iter().any(is_vote) {
            self.finish_log_batch(true);
        }
    }

    fn finish_log_batch(&mut self, succeeds: bool) {
        for (completion, key, value) in std::mem::take(&mut self.shell.log_batch) {
            match value {
                Some(value) if succeeds => drop(self.shell.log.insert(key, value)),
                None if succeeds => drop(self.shell.log.remove(&key)),
                _ => {}
            }
            self.core.on_applied(
                &mut self.shell,
                self.now,
                completion,
                succeeds.then_some(()).ok_or(Reason::Storage),
            );
        }
    }

    fn finish_batch(&mut self, succeeds: bool) {
        let row_batch = std::mem::take(&mut self.shell.row_batch);
        self.finish_log_batch(succeeds);
        for (completion, rows) in row_batch {
            if let Some(record) = self.shell.record.as_mut().filter(|_| succeeds) {
                *record = record.merge(&rows);
            }
            let is_superseded =
                rows.register().is_some_and(|string| string.version.hlc <= self.shell.newest_rmw_hlc);
            if succeeds && is_superseded {
                self.core.on_applied_superseded(&mut self.shell, self.now, completion);
                continue;
            }
            self.core.on_applied(
                &mut self.shell,
                self.now,
                completion,
                succeeds.then_some(()).ok_or(Reason::Storage),
            );
        }
    }

    fn advance_ms(&mut self, ms: u64) {
        self.now.mono = self.now.mono + Duration::from_millis(ms);
        self.now.wall = UnixMillis(self.now.wall.0 + ms);
        self.core.tick(&mut self.shell, self.now);
        self.commit_votes();
    }

    fn disconnect(&mut self, node: u64) {
        self.core.peer_down(&mut self.shell, self.now, NodeId(node));
        self.commit_votes();
    }

    /// The outcome of the operation `tag`, which must have been reported exactly once.
    fn outcome(&self, tag: Tag) -> Outcome {
        let mut outcomes = self.shell.finished.iter().filter(|(finished, _)| *finished == tag);
        let (_, outcome) = outcomes.next().unwrap_or_else(|| panic!("{tag:?} has not ended"));
        assert!(outcomes.next().is_none(), "{tag:?} ended twice");
        outcome.clone()
    }

    fn is_pending(&self, tag: Tag) -> bool {
        self.shell.finished.iter().all(|(finished, _)| *finished != tag)
    }

    fn responses(&self) -> Vec<Message<'_>> {
        self.shell.responses.iter().map(|bytes| Message::decode(bytes).unwrap()).collect()
    }
}

fn timeout(needed: usize, acked: usize) -> Outcome {
    Outcome::Failed(Failure::Timeout { needed, acked })
}

fn unavailable(needed: usize, alive: usize) -> Outcome {
    Outcome::Failed(Failure::Unavailable { needed, alive })
}

/// A version that another node has assigned at `hlc`. Most tests pass a small number, which makes the version
/// much older than any that this node assigns.
fn version(hlc: u64) -> Version {
    Version { hlc: Hlc(hlc), node: 9 }
}

/// The record of a string `value` that was written at `hlc`.
fn value(hlc: u64, value: &[u8]) -> Record {
    Record::from_register(version(hlc), None, Some(value))
}

/// The record of one counter cell, written at `hlc`: `actor` has added a total of `sum` to the string value
/// that has the version `base`.
fn counter(actor: u64, hlc: u64, base: Version, sum: i64) -> Record {
    Record::from_row(&Row {
        key: KeyRef::new(0, b""),
        cell: Cell::Counter { actor },
        version: version(hlc),
        expiry: None,
        body: Body::Counter { base, sum },
    })
}
