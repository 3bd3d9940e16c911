//! `FLUSHDB` and `FLUSHALL`. The coordinator stores a *flush version* on every member. All rows up to that
//! version count as deleted, so the keys need no individual tombstones.
//!
//! 1. The coordinator reads the clock of every live member and advances its own past them, so that the flush
//!    version is later than every write acknowledged before the command.
//! 2. It sends the flush version to every live member. Suppose that the consistency level requires R of a
//!    slot's N replicas. The flush succeeds once no more than N - R members lack the flush version, because
//!    every slot then has at least R replicas that have stored it. The coordinator also waits for its own
//!    store, because this node serves the client's next command, which must not see the deleted keys.
//!
//! Step 2 is skipped, and the flush fails, if the clocks of more than N - R members could not be read. This
//! guarantees that every write that was acknowledged at the flush's consistency level is stored on at least
//! one replica whose clock was read. Members that are down learn the flush version later, when nodes exchange
//! the topology.
//!
//! A transaction runs the steps separately ([`FlushSteps`]): step 1 when it executes the command, so that its
//! later writes are newer than the flush version, and step 2 only once it has committed.

use gyre_storage::Version;

use super::Coordinator;
use super::context::Context;
use super::operation::{Action, AnyOperation, Operation, Origin, Response, ResponseBody};
use super::rmw_buf::NO_KEY;
use super::shell::{CompletionTag, Shell, Tag};
use crate::level::{Consistency, Level, Scope};
use crate::message::Message;
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome};
use crate::time::Now;
use crate::topology::DatabaseRange;

/// Selects which of the two steps of a flush an operation runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlushSteps {
    /// Chooses a flush version and stores it.
    All,
    /// Chooses a flush version without storing it, so nothing is deleted yet.
    ChooseVersion,
    /// Stores a flush version that an earlier operation has chosen.
    Store(Version),
}

impl Coordinator {
    /// Deletes every key of `databases` by storing a flush version. Fallbacks do not count toward `level`. On
    /// success, the outcome is [`Outcome::Written`].
    pub fn flush(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        tag: Tag,
        databases: DatabaseRange,
        level: impl Into<Level>,
    ) {
        self.run_flush_steps(shell, now, tag, databases, level.into().consistency, FlushSteps::All);
    }

    /// Like [`Coordinator::flush`], but runs only `steps`. [`Outcome::Written`] contains the flush version.
    pub fn run_flush_steps(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        tag: Tag,
        databases: DatabaseRange,
        level: Consistency,
        steps: FlushSteps,
    ) {
        let flush = FlushOp {
            steps,
            databases,
            level,
            phase: PHASE_READ_CLOCKS,
            members_needed: 0,
            members: Vec::new(),
            flush_version: Version::ZERO,
            replicas_per_slot: 0,
            has_replied: false,
        };
        self.start_operation(
            shell,
            now,
            Origin::admin_operation(tag, level),
            NO_KEY,
            AnyOperation::Flush(Box::new(flush)),
        );
    }
}

/// The state of the request that a member was sent in the current phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MemberProgress {
    Pending,
    Done,
    Failed,
}

/// The first phase of a flush (step 1 in the module documentation), which reads the members' clocks. Each
/// request ID contains the number of its phase, so that late replies to an earlier phase can be recognized.
const PHASE_READ_CLOCKS: u8 = 1;
/// The second phase, which stores the flush version.
const PHASE_STORE_VERSION: u8 = 2;

#[derive(Debug)]
pub(crate) struct FlushOp {
    steps: FlushSteps,
    databases: DatabaseRange,
    level: Consistency,
    /// The current phase: `PHASE_READ_CLOCKS` or `PHASE_STORE_VERSION`.
    phase: u8,
    /// How many members must complete each phase.
    members_needed: usize,
    members: Vec<(NodeId, MemberProgress)>,
    flush_version: Version,
    /// How many replicas each slot has.
    replicas_per_slot: usize,
    /// Whether the client has its reply. After that, the remaining acknowledgments are counted for `WAIT`.
    has_replied: bool,
}

impl FlushOp {
    /// How many replicas of every slot have the flush version, assuming the worst case, in which all members
    /// that lack it are replicas of the same slot. `None` before the flush version is sent.
    pub(crate) fn acknowledged(&self) -> Option<usize> {
        let members_without_version = self.members.len() - self.count_members(MemberProgress::Done);
        (self.phase == PHASE_STORE_VERSION)
            .then(|| self.replicas_per_slot.saturating_sub(members_without_version))
    }

    /// Advances the flush as far as the replies received so far allow.
    fn advance(&mut self, cx: &mut Context<'_>) -> Action {
        if self.phase == PHASE_READ_CLOCKS {
            if self.count_members(MemberProgress::Pending) > 0 {
                return Action::Wait;
            }
            let clocks_read = self.count_members(MemberProgress::Done);
            if clocks_read < self.members_needed {
                // A node whose clock was not read may have assigned the version of a write. That write may
                // have reached a quorum and be later than the flush version, so it would survive the flush.
                return Action::fail(Failure::Unavailable {
                    needed: self.members_needed,
                    alive: clocks_read,
                });
            }
            self.flush_version = match self.steps {
                FlushSteps::All => cx.env.new_version(cx.now),
                FlushSteps::ChooseVersion => {
                    return Action::Finish(Outcome::Written(cx.env.new_version(cx.now)));
                }
                FlushSteps::Store(version) => version,
            };
            self.send_flush_version(cx);
        }
        let (done_count, pending_count) =
            (self.count_members(MemberProgress::Done), self.count_members(MemberProgress::Pending));
        let is_local_pending = |(node, progress): &(NodeId, MemberProgress)| {
            cx.is_self(*node) && *progress == MemberProgress::Pending
        };
        if self.has_replied {
            self.advance_background(cx)
        } else if done_count >= self.members_needed && !self.members.iter().any(is_local_pending) {
            self.has_replied = true;
            Action::Background(Some(Outcome::Written(self.flush_version)))
        } else if done_count + pending_count < self.members_needed {
            Action::time_out(self.members_needed, done_count)
        } else {
            Action::Wait
        }
    }

    fn send_flush_version(&mut self, cx: &mut Context<'_>) {
        self.phase = PHASE_STORE_VERSION;
        // Storing a flush version may be slow, so this phase uses the timeout of scans, which is longer.
        cx.deadline = cx.env.timers.scans.start(cx.now.mono, cx.op);
        let (databases, version, request) =
            (self.databases, self.flush_version, cx.op.request(PHASE_STORE_VERSION));
        // A local level does not wait for other datacenters. Gossip informs the nodes that miss this message.
        for &node in cx
            .env
            .peers
            .live
            .iter()
            .filter(|node| self.level.scope() == Scope::Local && cx.env.is_remote(**node))
        {
            cx.shell.send(node, &Message::Flush { request, databases, version });
        }
        for (node, progress) in &mut self.members {
            let is_sent = if cx.is_self(*node) {
                cx.shell.set_flush_version(CompletionTag::Op(request), databases, version);
                true
            } else {
                cx.send(*node, &Message::Flush { request, databases, version })
            };
            *progress = if is_sent { MemberProgress::Pending } else { MemberProgress::Failed };
        }
    }

    fn count_members(&self, progress: MemberProgress) -> usize {
        self.members.iter().filter(|(_, member_progress)| *member_progress == progress).count()
    }
}

impl Operation for FlushOp {
    /// Asks every member for the time on its clock. Fails immediately if too few members are alive.
    fn start(&mut self, cx: &mut Context<'_>) -> Action {
        if !cx.env.clock.is_trusted() {
            return Action::fail(Failure::ClockUnverified);
        }
        let ring = cx.env.ring_for(self.level.scope()).clone();
        let replicas_per_slot = ring.replicas_per_slot();
        self.replicas_per_slot = replicas_per_slot;
        let spare_replicas = |count: usize| count.saturating_sub(self.level.needed(count));
        let local_rings = ring.datacenters().iter().filter(|_| self.level == Consistency::EachQuorum);
        let tolerated_failures = local_rings
            .map(|local| spare_replicas(local.ring.replicas_per_slot()))
            .fold(spare_replicas(replicas_per_slot), usize::min);
        self.members_needed = ring.members().len().saturating_sub(tolerated_failures).max(1);
        let live_members = ring.members().iter().filter(|&&member| cx.env.is_alive(member)).count();
        if live_members < self.members_needed {
            return Action::fail(Failure::Unavailable { needed: self.members_needed, alive: live_members });
        }
        cx.deadline = cx.env.timers.requests.start(cx.now.mono, cx.op);
        let request = cx.op.request(PHASE_READ_CLOCKS);
        for &member in ring.members() {
            let progress = match cx.is_self(member) {
                true => MemberProgress::Done,
                false if cx.send(member, &Message::ClockRead { request }) => MemberProgress::Pending,
                false => MemberProgress::Failed,
            };
            self.members.push((member, progress));
        }
        self.advance(cx)
    }

    fn on_response(&mut self, cx: &mut Context<'_>, response: Response) -> Action {
        let member = self.members.iter_mut().find(|(member, _)| *member == response.from);
        if let Some((_, progress @ MemberProgress::Pending)) =
            member.filter(|_| response.applies_to(self.phase))
        {
            let is_done = matches!(response.body, ResponseBody::ClockObserved | ResponseBody::Applied);
            *progress = if is_done { MemberProgress::Done } else { MemberProgress::Failed };
        }
        self.advance(cx)
    }

    fn advance_background(&mut self, _: &mut Context<'_>) -> Action {
        if self.count_members(MemberProgress::Pending) == 0 { Action::Remove } else { Action::Wait }
    }

    /// Handles the timeout of a phase. If the clocks of enough members were read, the flush proceeds without
    /// waiting for the remaining members. Those members are unresponsive, and any writes that they have
    /// coordinated meanwhile count as concurrent with the flush, so such writes may or may not be deleted.
    fn on_deadline(&mut self, cx: &mut Context<'_>) -> Action {
        if self.has_replied {
            return Action::Remove;
        }
        if self.phase == PHASE_STORE_VERSION {
            return Action::time_out(self.members_needed, self.count_members(MemberProgress::Done));
        }
        for (_, progress) in
            self.members.iter_mut().filter(|(_, progress)| *progress == MemberProgress::Pending)
        {
            *progress = MemberProgress::Failed;
        }
        self.advance(cx)
    }
}
