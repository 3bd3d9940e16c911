//! The lifecycle of operations. Each operation ends exactly once.
//!
//! [`Coordinator::drive`] passes every input to its operation, and [`Coordinator::execute_action`] executes
//! the action that the operation returns.

use gyre_storage::{KeyCount, KeyRef, KeysPage, Record, with_page_reads};
use slab::Slab;

use super::Coordinator;
use super::cas_replica::CasReplicaOp;
use super::context::Context;
use super::count::CountOp;
use super::flush::FlushOp;
use super::forward::{self, ForwardOp};
use super::inspect::InspectOp;
use super::ledger::receipt_for;
use super::primary::PreviousAttempt;
use super::read::{DeltaExchangeOp, ReadRound};
use super::replay::ReplayOp;
use super::restore::RestoreOp;
use super::rmw::{CasRecoveryOp, JoinedOp, RmwOp};
use super::rpc::{RpcOp, ShipOp};
use super::scan::ScanOp;
use super::shell::{LinkId, OpId, Shell, Tag};
use super::statistics::OperationClass;
use super::transaction::{CommitOp, PrepareOp, RecoveryOp};
use super::write::WriteOp;
use crate::key::KeyBuf;
use crate::level::Consistency;
use crate::message::{Reason, RequestId};
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome};
use crate::receipt::Receipt;
use crate::rmw::{RmwError, RmwReply};
use crate::time::{MonoMicros, Now};
use crate::transaction::paxos::PaxosReply;

/// The state machine of an operation in flight. Each method handles one event and returns the next
/// [`Action`].
pub(crate) trait Operation {
    /// Performs the operation's first step. [`Coordinator::start_operation`] calls this. Reads, writes and
    /// forwarded operations do not use it: they perform their first step before they are added to
    /// [`Operations`].
    fn start(&mut self, _: &mut Context<'_>) -> Action {
        Action::Wait
    }

    /// Called after the operation has [changed its projection](Action::SetProjection). The *projection* is
    /// the part of the key's record that the operation reads.
    fn on_projection_changed(&mut self, _: &mut Context<'_>) -> Action {
        Action::Wait
    }

    fn on_response(&mut self, cx: &mut Context<'_>, response: Response) -> Action;

    /// Called when a timer other than the deadline fires: either the replicas that were contacted first are
    /// taking longer than usual to reply, or the operation has asked to [poll](Context::poll_soon) again.
    fn on_timer(&mut self, _: &mut Context<'_>) -> Action {
        Action::Wait
    }

    fn on_deadline(&mut self, cx: &mut Context<'_>) -> Action;

    /// Called when the operation has its outcome, but [continues in the background](Action::Background) to
    /// collect late replies.
    fn advance_background(&mut self, _: &mut Context<'_>) -> Action {
        Action::Wait
    }

    /// Called when the operation is removed: releases its resources, and stores hints for the nodes that
    /// missed its write.
    fn clean_up(&mut self, _: &mut Context<'_>) {}
}

/// The next step in the lifecycle of an operation.
#[derive(Debug)]
pub(crate) enum Action {
    /// Keep waiting for input.
    Wait,
    /// Remove the operation and report its outcome.
    Finish(Outcome),
    /// Report the outcome, if one is given, and continue to collect late replies in the background.
    Background(Option<Outcome>),
    /// Remove the operation without reporting an outcome.
    Remove,
    /// Change which part of a large collection the operation reads, and continue. `Some` selects the elements
    /// with these encoded IDs. `None` selects the whole key, however long it takes to load.
    SetProjection(Option<Vec<u8>>),
    /// The attempt to forward a read-modify-write (RMW) to its primary has failed: retry on another replica.
    Reroute(PreviousAttempt),
}

impl Action {
    pub(crate) fn fail(failure: Failure) -> Action {
        Action::Finish(Outcome::Failed(failure))
    }

    pub(crate) fn time_out(needed: usize, acked: usize) -> Action {
        Action::fail(Failure::Timeout { needed, acked })
    }
}

/// An input for an operation.
#[derive(Debug)]
pub(crate) struct Response {
    /// The node that replied: a peer or this node.
    pub(crate) from: NodeId,
    /// The round number that the operation put in the ID of the request (see [`OpId::request`]). It tells
    /// which step of the operation this response belongs to.
    pub(crate) round: u8,
    pub(crate) body: ResponseBody,
}

/// What a [`Response`] reports: the reply of a peer or of the local store, or a local event.
#[derive(Debug)]
pub(crate) enum ResponseBody {
    /// The request's data has been stored: a new row, the rows of a repair, or the version of a `FLUSHDB` or
    /// `FLUSHALL`.
    Applied,
    /// The row has been stored but may be superseded. If `by_rmw` is `false`, the replica may have a newer
    /// row. If it is `true`, an RMW with a newer version may have read the key without seeing this row.
    Superseded {
        by_rmw: bool,
    },
    /// A compare-and-set conflict: the replica's record does not have the expected digest.
    Conflict,
    /// The replica has prepared the row of a two-phase compare-and-set. The decision to commit or abort must
    /// name this ID.
    CasPrepared(RequestId),
    /// The primary's decision to commit or abort a row that this node has prepared. `request` is the ID to
    /// use in the reply.
    CasDecision {
        request: RequestId,
        is_commit: bool,
    },
    /// A replica has prepared a transaction and holds its intent.
    Prepared,
    /// A replica's reply in the Paxos vote on a transaction's outcome.
    Voted(PaxosReply),
    /// A replica's record of the key. If the key does not exist there, the record is empty.
    Found(Record),
    /// Like `Found`, for a read that needs only the record's versions
    /// ([`ReadMode::Versions`](super::shell::ReadMode)). The record may lack its string value.
    Versions(Record),
    /// The digest of a replica's record of the key.
    DigestReply(u64),
    /// An RMW has ended on its primary.
    RmwResult(Result<RmwReply, RmwError>, Option<Receipt>),
    Scanned(KeysPage),
    Counted(Vec<KeyCount>),
    /// The reply to an RPC to another node's shell (the I/O layer around its coordinator).
    RpcReply(Vec<u8>),
    /// A peer has replied with the time on its clock, and the local clock has been advanced to at least that
    /// time.
    ClockObserved,
    /// The operation has acquired the key's lock.
    Locked,
    Failed(Reason),
    /// No more replies will arrive from the node in [`Response::from`]. Every operation receives this input,
    /// even if it has not contacted that node.
    PeerLost,
}

impl Response {
    /// Whether this response answers a request of the given `round`. `PeerLost` applies to every request.
    pub(crate) fn applies_to(&self, round: u8) -> bool {
        self.round == round || matches!(self.body, ResponseBody::PeerLost)
    }
}

/// The requester of an operation.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Origin {
    /// This node's shell, usually on behalf of a client, but also for internal tasks such as hint replay.
    /// `tag` identifies the request to the shell. `class` and `level` select the statistics counter for the
    /// outcome.
    Client { tag: Tag, class: OperationClass, level: Consistency },
    /// A peer that forwarded an RMW to this node.
    Peer { link: LinkId, request: RequestId },
    /// Work that this node has started on its own. The outcome is not reported to anyone.
    Background,
    /// The [gateway](super::gateway), which applies the writes of other datacenters.
    Gateway,
}

impl Origin {
    /// The origin of an operation that the statistics count under [`OperationClass::Admin`] rather than as a
    /// client's read, write or RMW. Examples are a scan, a `FLUSHDB` and the replay of a hint.
    pub(crate) fn admin_operation(tag: Tag, level: Consistency) -> Origin {
        Origin::Client { tag, class: OperationClass::Admin, level }
    }
}

/// Any operation. Large variants are boxed, because every move copies as many bytes as the largest variant
/// has, and an unboxed `ReadRound` would double the size of the enum. Writes are not boxed, to avoid an
/// allocation for every `SET`.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "boxing would add an allocation to the most frequent operations"
)]
pub(crate) enum AnyOperation {
    Read(Box<ReadRound>),
    DeltaExchange(Box<DeltaExchangeOp>),
    Write(WriteOp),
    Rmw(Box<RmwOp>),
    /// An RMW that has joined another RMW in a group commit.
    Joined(JoinedOp),
    Forward(ForwardOp),
    CasReplica(Box<CasReplicaOp>),
    CasRecovery(Box<CasRecoveryOp>),
    Commit(Box<CommitOp>),
    Prepare(Box<PrepareOp>),
    Recovery(Box<RecoveryOp>),
    Scan(Box<ScanOp>),
    Count(Box<CountOp>),
    Flush(Box<FlushOp>),
    Inspect(Box<InspectOp>),
    Replay(Box<ReplayOp>),
    Restore(Box<RestoreOp>),
    Rpc(Box<RpcOp>),
    Ship(ShipOp),
}

impl AnyOperation {
    /// How many nodes have acknowledged every row of the operation; `None` if it has sent no row.
    pub(crate) fn acknowledged(&self) -> Option<usize> {
        match self {
            AnyOperation::Write(write) => Some(write.acknowledged()),
            AnyOperation::Rmw(rmw) => rmw.acknowledged(),
            AnyOperation::Commit(commit) => commit.acknowledged(),
            AnyOperation::Flush(flush) => flush.acknowledged(),
            AnyOperation::Restore(restore) => Some(restore.acknowledged()),
            _ => None,
        }
    }

    fn as_operation(&mut self) -> &mut dyn Operation {
        match self {
            AnyOperation::Read(read) => &mut **read,
            AnyOperation::DeltaExchange(exchange) => &mut **exchange,
            AnyOperation::Write(write) => write,
            AnyOperation::Rmw(rmw) => &mut **rmw,
            AnyOperation::Joined(joined) => joined,
            AnyOperation::Forward(forward) => forward,
            AnyOperation::CasReplica(cas) => &mut **cas,
            AnyOperation::CasRecovery(recovery) => &mut **recovery,
            AnyOperation::Commit(commit) => &mut **commit,
            AnyOperation::Prepare(prepare) => &mut **prepare,
            AnyOperation::Recovery(recovery) => &mut **recovery,
            AnyOperation::Scan(scan) => &mut **scan,
            AnyOperation::Count(count) => &mut **count,
            AnyOperation::Flush(flush) => &mut **flush,
            AnyOperation::Inspect(inspect) => &mut **inspect,
            AnyOperation::Replay(replay) => &mut **replay,
            AnyOperation::Restore(restore) => &mut **restore,
            AnyOperation::Rpc(rpc) => &mut **rpc,
            AnyOperation::Ship(ship) => ship,
        }
    }
}

/// An operation's state machine, together with the fields that every kind of operation has.
#[derive(Debug)]
pub(crate) struct InFlight {
    /// The operation's sequence number, which distinguishes it from earlier operations that had the same
    /// index in the table of operations.
    generation: u32,
    /// Whether the operation has reported its outcome, and now only collects late replies.
    is_in_background: bool,
    /// Whether `deadline` was extended, and no timer has been set for the new deadline yet.
    pub(crate) needs_new_timer: bool,
    pub(crate) origin: Origin,
    /// When the operation times out. A deadline timer that fires earlier was set for a previous deadline, and
    /// does not end the operation.
    pub(crate) deadline: MonoMicros,
    pub(crate) key: KeyBuf,
    pub(crate) operation: AnyOperation,
    /// The number of the operation's entry in the [ledger](super::ledger), which counts acknowledgments for
    /// `WAIT`. Set while the operation collects the remaining acknowledgments of its write in the background.
    pub(crate) ledger_entry: Option<u64>,
}

/// The table of operations in flight.
#[derive(Debug, Default)]
pub(crate) struct Operations {
    slab: Slab<InFlight>,
    /// The generation (sequence number) of the most recently started operation.
    generation: u32,
    /// How many of the operations have reported their outcome and continue in the background.
    background_count: usize,
    /// How many of the operations are RMWs that this node has forwarded to their primaries.
    forwarded_count: usize,
}

impl Operations {
    /// The number of operations that have not reported their outcome.
    pub(crate) fn unfinished_count(&self) -> usize {
        self.slab.len() - self.background_count
    }

    pub(crate) fn forwarded_count(&self) -> usize {
        self.forwarded_count
    }

    /// The generation of the most recently started operation. Generations increase until they wrap around.
    pub(crate) fn last_generation(&self) -> u32 {
        self.generation
    }

    /// Whether any operation in flight has the given `generation` or an earlier one.
    pub(crate) fn has_any_up_to_generation(&self, generation: u32) -> bool {
        self.slab.iter().any(|(_, in_flight)| generation.wrapping_sub(in_flight.generation) < u32::MAX / 2)
    }

    /// Allocates the ID of a new operation. That ID must be passed to the next call of
    /// [`insert`](Operations::insert).
    pub(crate) fn next_id(&mut self) -> OpId {
        self.generation = self.generation.checked_add(1).unwrap_or(1);
        let index = u32::try_from(self.slab.vacant_key()).unwrap_or(u32::MAX);
        assert!(index <= OpId::INDEX_MAX, "operations_max must keep every index within OpId::INDEX_MAX");
        OpId { index, generation: self.generation }
    }

    pub(crate) fn insert(
        &mut self,
        op: OpId,
        key: KeyRef<'_>,
        origin: Origin,
        deadline: MonoMicros,
        operation: AnyOperation,
    ) {
        let (generation, key) = (op.generation, KeyBuf::of(key));
        let (is_in_background, needs_new_timer) = (false, false);
        self.forwarded_count += usize::from(matches!(operation, AnyOperation::Forward(_)));
        self.slab.insert(InFlight {
            generation,
            is_in_background,
            needs_new_timer,
            origin,
            deadline,
            key,
            operation,
            ledger_entry: None,
        });
    }

    /// The operation `op`, or `None` if it has been removed.
    pub(crate) fn get(&self, op: OpId) -> Option<&InFlight> {
        self.slab.get(op.index as usize).filter(|in_flight| in_flight.generation == op.generation)
    }

    pub(crate) fn get_mut(&mut self, op: OpId) -> Option<&mut InFlight> {
        self.slab.get_mut(op.index as usize).filter(|in_flight| in_flight.generation == op.generation)
    }

    /// The state machine of `op`, or `None` if it has been removed.
    pub(crate) fn operation(&mut self, op: OpId) -> Option<&mut AnyOperation> {
        self.get_mut(op).map(|in_flight| &mut in_flight.operation)
    }

    pub(crate) fn remove(&mut self, op: OpId) -> Option<InFlight> {
        self.get(op)?;
        let in_flight = self.slab.try_remove(op.index as usize)?;
        self.forwarded_count -= usize::from(matches!(in_flight.operation, AnyOperation::Forward(_)));
        self.background_count -= usize::from(in_flight.is_in_background);
        Some(in_flight)
    }

    pub(crate) fn ids(&self) -> Vec<OpId> {
        self.slab.iter().map(id_of).collect()
    }

    /// The operation that a peer started with `request` on `link`.
    pub(crate) fn find_peer_request(&self, link: LinkId, request: RequestId) -> Option<OpId> {
        let is_match = |origin: &Origin| matches!(origin, Origin::Peer { link: origin_link, request: origin_request } if (*origin_link, *origin_request) == (link, request));
        self.slab.iter().find(|(_, in_flight)| is_match(&in_flight.origin)).map(id_of)
    }
}

fn id_of((index, in_flight): (usize, &InFlight)) -> OpId {
    OpId { index: u32::try_from(index).unwrap_or(u32::MAX), generation: in_flight.generation }
}

impl Coordinator {
    /// Starts an operation, or rejects it if too many are in flight.
    pub(super) fn start_operation(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        origin: Origin,
        key: KeyRef<'_>,
        operation: AnyOperation,
    ) {
        if let Some(failure) = self.overload_error() {
            return self.report_without_receipt(shell, origin, Outcome::Failed(failure));
        }
        let op = self.operations.next_id();
        self.operations.insert(op, key, origin, now.mono, operation);
        self.drive(shell, now, op, |operation, cx| operation.start(cx));
    }

    /// Passes an input to the operation `op`. Does nothing if the operation has been removed.
    pub(super) fn drive(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        op: OpId,
        input: impl FnOnce(&mut dyn Operation, &mut Context<'_>) -> Action,
    ) {
        let Some(in_flight) = self.operations.get_mut(op) else { return };
        let mut cx = Context::new(&mut self.env, shell, now, op, in_flight.key.key());
        cx.deadline = in_flight.deadline;
        let operation = in_flight.operation.as_operation();
        // If a page of the local record is unreadable, the operation ends as if its time had run out.
        let action =
            with_page_reads(|| input(operation, &mut cx)).unwrap_or_else(|_| operation.on_deadline(&mut cx));
        in_flight.deadline = cx.deadline;
        self.execute_action(shell, now, op, action);
    }

    /// Executes the `action` that the operation `op` has returned.
    pub(super) fn execute_action(&mut self, shell: &mut dyn Shell, now: Now, op: OpId, action: Action) {
        match action {
            Action::Wait => {}
            Action::Finish(outcome) => {
                let receipt = self.issue_receipt(op, false);
                if let Some(origin) = self.remove(shell, now, op) {
                    self.report_group_outcomes(shell, now, origin, outcome, receipt);
                }
            }
            Action::Background(outcome) => self.move_to_background(shell, now, op, outcome),
            Action::Remove => drop(self.remove(shell, now, op)),
            Action::SetProjection(element_ids) => {
                if let Some(in_flight) = self.operations.get_mut(op) {
                    in_flight.key.set_projection(element_ids);
                }
                self.drive(shell, now, op, |operation, cx| operation.on_projection_changed(cx));
            }
            Action::Reroute(previous_attempt) => self.reroute_rmw(shell, now, op, previous_attempt),
        }
    }

    fn move_to_background(&mut self, shell: &mut dyn Shell, now: Now, op: OpId, outcome: Option<Outcome>) {
        let has_capacity = self.operations.background_count < self.env.config.background_writes_max;
        let Some(in_flight) = self.operations.get_mut(op) else { return };
        assert!(!in_flight.is_in_background, "an operation reports its outcome only once");
        in_flight.is_in_background = true;
        let (operation, origin) = (in_flight.operation.as_operation(), in_flight.origin);
        let cx = &mut Context::new(&mut self.env, shell, now, op, in_flight.key.key());
        let next_action =
            if has_capacity { operation.advance_background(cx) } else { operation.on_deadline(cx) };
        self.operations.background_count += 1;
        if let Some(outcome) = outcome {
            let receipt = self.issue_receipt(op, matches!(next_action, Action::Wait));
            self.report_group_outcomes(shell, now, origin, outcome, receipt);
        }
        self.execute_action(shell, now, op, next_action);
    }

    fn remove(&mut self, shell: &mut dyn Shell, now: Now, op: OpId) -> Option<Origin> {
        let mut in_flight = self.operations.remove(op)?;
        if let Some(number) = in_flight.ledger_entry {
            self.close_ledger_entry(number, &in_flight.operation);
        }
        let mut cx = Context::new(&mut self.env, shell, now, op, in_flight.key.key());
        in_flight.operation.as_operation().clean_up(&mut cx);
        Some(in_flight.origin)
    }

    /// Reports the outcomes of an operation and of the RMWs that joined it in a group commit. All of them get
    /// the same `receipt`, by which `WAIT` can look up the acknowledgments of their shared row.
    fn report_group_outcomes(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        origin: Origin,
        outcome: Outcome,
        receipt: Option<Receipt>,
    ) {
        self.report(shell, origin, outcome, receipt);
        for (joined_op, outcome) in std::mem::take(&mut self.env.group_outcomes) {
            if let Some(origin) = self.remove(shell, now, joined_op) {
                self.report(shell, origin, outcome, receipt);
            }
        }
    }

    /// Reports the outcome of an operation that has sent no row.
    pub(super) fn report_without_receipt(&mut self, shell: &mut dyn Shell, origin: Origin, outcome: Outcome) {
        self.report(shell, origin, outcome, None);
    }

    fn report(&mut self, shell: &mut dyn Shell, origin: Origin, outcome: Outcome, receipt: Option<Receipt>) {
        let is_read = matches!(origin, Origin::Client { class: OperationClass::Read, .. });
        let receipt = receipt_for(&outcome, receipt).filter(|_| !is_read);
        match origin {
            Origin::Client { tag, class, level } => {
                self.env.statistics.count_outcome(class, level, &outcome);
                shell.finish(tag, outcome, receipt);
            }
            Origin::Peer { link, request } => {
                shell.respond(link, &forward::reply_message(request, outcome, receipt));
            }
            Origin::Background => {}
            Origin::Gateway => self.gateway.on_outcome(outcome),
        }
    }
}
