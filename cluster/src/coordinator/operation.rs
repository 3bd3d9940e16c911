//! Operations: what may happen to one between its start and its end. Each ends exactly once.
//!
//! Whatever comes reaches an operation by [`Coordinator::drive`]. What it answers [`Coordinator::conclude`] carries out.

use gyre_storage::{KeyCount, KeyRef, KeysPage, Record};
use slab::Slab;

use super::Coordinator;
use super::accept::AcceptOp;
use super::ask::AskOp;
use super::context::Context;
use super::count::CountOp;
use super::flush::FlushOp;
use super::forward::{self, ForwardOp};
use super::inspect::InspectOp;
use super::lead::Former;
use super::ledger::receipt_for;
use super::modify::{JoinedOp, ModifyOp};
use super::read::ReadRound;
use super::replay::ReplayOp;
use super::restore::RestoreOp;
use super::scan::ScanOp;
use super::shell::{LinkId, OpId, Shell, Tag};
use super::statistics::OperationClass;
use super::transaction::{CommitOp, PrepareOp, RecoveryOp};
use super::write::WriteOp;
use crate::key::KeyBuf;
use crate::level::Consistency;
use crate::message::{Reason, RequestId};
use crate::modify::{ModifyError, ModifyReply};
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome};
use crate::receipt::Receipt;
use crate::time::{MonoMicros, Now};
use crate::transaction::paxos::PaxosReply;

/// An operation under way. It is told what has happened, does what follows, and answers what is to become of it.
pub(crate) trait Operation {
    /// Does the first step, for [`Coordinator::begin`]. (Reads, writes and what is forwarded have done theirs before.)
    fn start(&mut self, _: &mut Context<'_>) -> Action {
        Action::Wait
    }

    /// It has asked for [another part](Action::Narrow) of its key.
    fn narrowed(&mut self, _: &mut Context<'_>) -> Action {
        Action::Wait
    }

    fn on_response(&mut self, cx: &mut Context<'_>, response: Response) -> Action;

    /// The replicas that were asked first take longer than usual.
    fn on_slow(&mut self, _: &mut Context<'_>) -> Action {
        Action::Wait
    }

    fn on_deadline(&mut self, cx: &mut Context<'_>) -> Action;

    /// Whoever waits is being told, and the operation [lingers](Action::Linger) from now on.
    fn linger(&mut self, _: &mut Context<'_>) -> Action {
        Action::Wait
    }

    /// The operation is over: gives back what it holds, and leaves hints for nodes that miss what it wrote.
    fn clean_up(&mut self, _: &mut Context<'_>) {}
}

/// What is to become of an operation.
#[derive(Debug)]
pub(crate) enum Action {
    /// It goes on.
    Wait,
    /// It is over, and whoever waits is told.
    Finish(Outcome),
    /// Whoever waits is told (unless another node has done so), and late answers are still taken in.
    Linger(Option<Outcome>),
    /// It is over, and nobody waits.
    Forget,
    /// All of its key is not at hand: it goes on with what is at these places, or waits for all.
    Narrow(Option<Vec<u8>>),
    /// It was forwarded to this node in vain: another replica is to lead it.
    Lead(Former),
}

impl Action {
    pub(crate) fn fail(failure: Failure) -> Action {
        Action::Finish(Outcome::Failed(failure))
    }

    pub(crate) fn time_out(needed: usize, acked: usize) -> Action {
        Action::fail(Failure::Timeout { needed, acked })
    }
}

/// What has come for an operation.
#[derive(Debug)]
pub(crate) struct Response {
    /// Who has answered: a peer, or this node itself.
    pub(crate) from: NodeId,
    /// Which of the operation's rounds of messages it answers.
    pub(crate) round: u8,
    pub(crate) content: Content,
}

#[derive(Debug)]
pub(crate) enum Content {
    /// A row, a repair or a horizon is stored.
    Applied,
    /// The same, of a row; but the replica may hold a newer one, or one is on its way that has not seen it.
    Overtaken {
        by_change: bool,
    },
    /// The replica holds something else than what the row was made from.
    Apart,
    /// The replica keeps the row until it is told what becomes of it by this name.
    Held(RequestId),
    /// What has been decided of a row that is kept here, and by which request the answer is wanted.
    Settled {
        request: RequestId,
        is_decided: bool,
    },
    /// A participant holds the intent of a transaction.
    Prepared,
    Voted(PaxosReply),
    Found(Record),
    /// The same, of a read of [`Wanted::Versions`](super::shell::Wanted).
    Versions(Record),
    Digested(u64),
    /// A read-modify-write has ended on its primary.
    Modified(Result<ModifyReply, ModifyError>, Option<Receipt>),
    Scanned(KeysPage),
    Counted(Vec<KeyCount>),
    /// What was asked of the shell of another node.
    Told(Vec<u8>),
    Clock,
    /// The lock of the key is this operation's.
    Locked,
    Refused(Reason),
    /// The node will answer nothing any more. Comes to every operation, whether it has asked that node or not.
    Lost,
}

impl Response {
    /// Whether it concerns `round`.
    pub(crate) fn is_of(&self, round: u8) -> bool {
        self.round == round || matches!(self.content, Content::Lost)
    }
}

/// Who waits for an operation.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Origin {
    /// A client of this node. The outcome is counted as one of this class and level.
    Client { tag: Tag, class: OperationClass, level: Consistency },
    /// A peer that forwarded a read-modify-write here.
    Peer { link: LinkId, request: RequestId },
    /// Background work.
    Nobody,
}

impl Origin {
    pub(crate) fn admin(tag: Tag, level: Consistency) -> Origin {
        Origin::Client { tag, class: OperationClass::Admin, level }
    }
}

/// The larger ones are boxed: an operation is moved in and out with room for the largest, which reads would double. A
/// write is not: that would be an allocation for every SET.
#[derive(Debug)]
pub(crate) enum AnyOperation {
    Read(Box<ReadRound>),
    Write(WriteOp),
    Modify(Box<ModifyOp>),
    Joined(JoinedOp),
    Forward(ForwardOp),
    Accept(Box<AcceptOp>),
    Commit(Box<CommitOp>),
    Prepare(Box<PrepareOp>),
    Recovery(Box<RecoveryOp>),
    Scan(Box<ScanOp>),
    Count(Box<CountOp>),
    Flush(Box<FlushOp>),
    Inspect(Box<InspectOp>),
    Replay(Box<ReplayOp>),
    Restore(Box<RestoreOp>),
    Ask(Box<AskOp>),
}

impl AnyOperation {
    /// How many nodes have acknowledged every row that it wrote; `None` if it has sent no row.
    pub(crate) fn acknowledged(&self) -> Option<usize> {
        match self {
            AnyOperation::Write(write) => Some(write.acknowledged()),
            AnyOperation::Modify(modify) => modify.acknowledged(),
            AnyOperation::Commit(commit) => commit.acknowledged(),
            AnyOperation::Flush(flush) => flush.acknowledged(),
            AnyOperation::Restore(restore) => Some(restore.acknowledged()),
            _ => None,
        }
    }

    fn get(&mut self) -> &mut dyn Operation {
        match self {
            AnyOperation::Read(read) => &mut **read,
            AnyOperation::Write(write) => write,
            AnyOperation::Modify(modify) => &mut **modify,
            AnyOperation::Joined(joined) => joined,
            AnyOperation::Forward(forward) => forward,
            AnyOperation::Accept(accept) => &mut **accept,
            AnyOperation::Commit(commit) => &mut **commit,
            AnyOperation::Prepare(prepare) => &mut **prepare,
            AnyOperation::Recovery(recovery) => &mut **recovery,
            AnyOperation::Scan(scan) => &mut **scan,
            AnyOperation::Count(count) => &mut **count,
            AnyOperation::Flush(flush) => &mut **flush,
            AnyOperation::Inspect(inspect) => &mut **inspect,
            AnyOperation::Replay(replay) => &mut **replay,
            AnyOperation::Restore(restore) => &mut **restore,
            AnyOperation::Ask(ask) => &mut **ask,
        }
    }
}

/// An operation with what is common to all.
#[derive(Debug)]
pub(crate) struct InFlight {
    generation: u32,
    is_lingering: bool,
    /// The deadline was moved, and no alarm is set for it.
    pub(crate) is_put_off: bool,
    pub(crate) origin: Origin,
    /// Alarms for an earlier time are out of date.
    pub(crate) deadline: MonoMicros,
    pub(crate) key: KeyBuf,
    pub(crate) operation: AnyOperation,
    /// Its entry in the [ledger](super::ledger), if it lingers after a write.
    pub(crate) ledger_entry: Option<u64>,
}

#[derive(Debug, Default)]
pub(crate) struct Operations {
    slab: Slab<InFlight>,
    generation: u32,
    lingering: usize,
}

impl Operations {
    /// How many have not ended for whoever waits.
    pub(crate) fn unfinished(&self) -> usize {
        self.slab.len() - self.lingering
    }

    /// The number of the last operation that began. Later ones have greater numbers, until these begin anew.
    pub(crate) fn last_number(&self) -> u32 {
        self.generation
    }

    /// Whether an operation is left that began no later than the one of this number.
    pub(crate) fn is_any_as_old_as(&self, number: u32) -> bool {
        self.slab.iter().any(|(_, in_flight)| number.wrapping_sub(in_flight.generation) < u32::MAX / 2)
    }

    /// The id that the next [`insert`](Operations::insert) must be given.
    pub(crate) fn next_id(&mut self) -> OpId {
        self.generation = self.generation.checked_add(1).unwrap_or(1);
        let index = u32::try_from(self.slab.vacant_key()).unwrap_or(u32::MAX);
        assert!(index <= OpId::INDEX_MAX, "operations are bounded far below what an id can tell apart");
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
        let (is_lingering, is_put_off) = (false, false);
        self.slab.insert(InFlight {
            generation,
            is_lingering,
            is_put_off,
            origin,
            deadline,
            key,
            operation,
            ledger_entry: None,
        });
    }

    /// Operation `op`, unless it is over.
    pub(crate) fn get(&self, op: OpId) -> Option<&InFlight> {
        self.slab.get(op.index as usize).filter(|in_flight| in_flight.generation == op.generation)
    }

    pub(crate) fn get_mut(&mut self, op: OpId) -> Option<&mut InFlight> {
        self.slab.get_mut(op.index as usize).filter(|in_flight| in_flight.generation == op.generation)
    }

    /// What operation `op` is, unless it is over.
    pub(crate) fn operation(&mut self, op: OpId) -> Option<&mut AnyOperation> {
        self.get_mut(op).map(|in_flight| &mut in_flight.operation)
    }

    pub(crate) fn remove(&mut self, op: OpId) -> Option<InFlight> {
        self.get(op)?;
        let in_flight = self.slab.try_remove(op.index as usize)?;
        self.lingering -= usize::from(in_flight.is_lingering);
        Some(in_flight)
    }

    pub(crate) fn ids(&self) -> Vec<OpId> {
        self.slab.iter().map(id_of).collect()
    }

    /// The operation that another node has asked for by `link` with this `request`.
    pub(crate) fn asked_for(&self, link: LinkId, request: RequestId) -> Option<OpId> {
        let is_it = |origin: &Origin| matches!(origin, Origin::Peer { link: by, request: asked } if (*by, *asked) == (link, request));
        self.slab.iter().find(|(_, in_flight)| is_it(&in_flight.origin)).map(id_of)
    }
}

fn id_of((index, in_flight): (usize, &InFlight)) -> OpId {
    OpId { index: u32::try_from(index).unwrap_or(u32::MAX), generation: in_flight.generation }
}

impl Coordinator {
    /// Begins an operation with its first step, unless there are too many.
    pub(super) fn begin(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        origin: Origin,
        key: KeyRef<'_>,
        operation: AnyOperation,
    ) {
        if let Some(failure) = self.overload() {
            return self.end(shell, origin, Outcome::Failed(failure));
        }
        let op = self.operations.next_id();
        self.operations.insert(op, key, origin, now.mono, operation);
        self.drive(shell, now, op, |operation, cx| operation.start(cx));
    }

    /// Has operation `op` take something in. Nothing happens if it is over.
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
        let action = input(in_flight.operation.get(), &mut cx);
        in_flight.deadline = cx.deadline;
        self.conclude(shell, now, op, action);
    }

    /// Does with operation `op` what it has answered.
    pub(super) fn conclude(&mut self, shell: &mut dyn Shell, now: Now, op: OpId, action: Action) {
        match action {
            Action::Wait => {}
            Action::Finish(outcome) => {
                let receipt = self.issue_receipt(op, false);
                if let Some(origin) = self.remove(shell, now, op) {
                    self.end_group(shell, now, origin, outcome, receipt);
                }
            }
            Action::Linger(outcome) => self.linger(shell, now, op, outcome),
            Action::Forget => drop(self.remove(shell, now, op)),
            Action::Narrow(places) => {
                if let Some(in_flight) = self.operations.get_mut(op) {
                    in_flight.key.narrow(places);
                }
                self.drive(shell, now, op, |operation, cx| operation.narrowed(cx));
            }
            Action::Lead(former) => self.lead_elsewhere(shell, now, op, former),
        }
    }

    fn linger(&mut self, shell: &mut dyn Shell, now: Now, op: OpId, outcome: Option<Outcome>) {
        let has_room = self.operations.lingering < self.env.config.lingering_max;
        let Some(in_flight) = self.operations.get_mut(op) else { return };
        assert!(!in_flight.is_lingering, "an operation ends once");
        in_flight.is_lingering = true;
        let (operation, origin) = (in_flight.operation.get(), in_flight.origin);
        let cx = &mut Context::new(&mut self.env, shell, now, op, in_flight.key.key());
        let next = if has_room { operation.linger(cx) } else { operation.on_deadline(cx) };
        self.operations.lingering += 1;
        if let Some(outcome) = outcome {
            let receipt = self.issue_receipt(op, matches!(next, Action::Wait));
            self.end_group(shell, now, origin, outcome, receipt);
        }
        self.conclude(shell, now, op, next);
    }

    fn remove(&mut self, shell: &mut dyn Shell, now: Now, op: OpId) -> Option<Origin> {
        let mut in_flight = self.operations.remove(op)?;
        if let Some(number) = in_flight.ledger_entry {
            self.close_ledger_entry(number, &in_flight.operation);
        }
        let mut cx = Context::new(&mut self.env, shell, now, op, in_flight.key.key());
        in_flight.operation.get().clean_up(&mut cx);
        Some(in_flight.origin)
    }

    /// Reports the outcome of an operation, and of those that have joined it. They share its `receipt`.
    fn end_group(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        origin: Origin,
        outcome: Outcome,
        receipt: Option<Receipt>,
    ) {
        self.report(shell, origin, outcome, receipt);
        for (joined, outcome) in std::mem::take(&mut self.env.ended) {
            if let Some(origin) = self.remove(shell, now, joined) {
                self.report(shell, origin, outcome, receipt);
            }
        }
    }

    /// Reports the outcome of an operation that has sent no row.
    pub(super) fn end(&mut self, shell: &mut dyn Shell, origin: Origin, outcome: Outcome) {
        self.report(shell, origin, outcome, None);
    }

    fn report(&mut self, shell: &mut dyn Shell, origin: Origin, outcome: Outcome, receipt: Option<Receipt>) {
        let is_read = matches!(origin, Origin::Client { class: OperationClass::Read, .. });
        let receipt = receipt_for(&outcome, receipt).filter(|_| !is_read);
        match origin {
            Origin::Client { tag, class, level } => {
                self.env.statistics.count(class, level, &outcome);
                shell.finish(tag, outcome, receipt);
            }
            Origin::Peer { link, request } => {
                shell.respond(link, &forward::answer(request, outcome, receipt));
            }
            Origin::Nobody => {}
        }
    }
}
