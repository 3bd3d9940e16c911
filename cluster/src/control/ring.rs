//! Ring transitions: drives [`TransitionCore`](crate::transition::TransitionCore), and runs
//! [Paxos](crate::paxos). The *owners* (the members that have tokens on the ring) use Paxos to agree on each
//! step of a transition. The value that they agree on is a [`Plan`], which consists of the layout of the ring
//! and the transition in progress, if there is one.

use std::collections::BTreeMap;
use std::time::Duration;

use super::job::META_VOTE;
use super::timers::Task;
use super::{
    Control, ControlContext, ControlEffect, ControlEvent, NEVER, StorageJob, load_meta, ok_or_log, send,
};
use crate::message::Message;
use crate::node::NodeId;
use crate::paxos::{Paxos, PaxosEffect, PaxosMessage, Voter};
use crate::repair::RepairMode;
use crate::time::MonoMicros;
use crate::topology::{Plan, Topology};
use crate::transition::{MemberView, TransitionContext, TransitionEffect};
use crate::wire::Malformed;

/// How often this node checks whether a ring transition must start or advance.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long this node waits for Paxos to decide its proposal. After that, another node may make a proposal.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum interval between log messages about failed proposals.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

impl Control {
    /// Advances the ring transition, and returns the time at which to run again.
    pub(super) fn run_transition(&mut self, context: &ControlContext) -> MonoMicros {
        let (now, clock) = (context.now.mono, self.clock.mark(context.now.wall));
        let other_members = self.member_views();
        let Some(topology) = &self.topology else { return NEVER };
        let core_effects = self.transition.step(&TransitionContext {
            now,
            clock,
            node: self.options.node,
            topology,
            joint_ring: &self.ring,
            verified_times: self.repair.verified_times(),
            bytes_received: self.repair.bytes_received(),
            hinted_key_count: self.store.hint_stats().iter().map(|stats| stats.keys).sum(),
            replace_after: context.settings.replace_after,
            other_members: &other_members,
        });
        for effect in core_effects {
            match effect {
                TransitionEffect::Fence { epoch, is_forced } => {
                    self.effects.push(ControlEffect::Fence { epoch, is_forced });
                }
                TransitionEffect::Repair(slots) => {
                    self.with_repair(context, |repair, _, _, _| {
                        repair.request_repair(&slots, RepairMode::Incremental)
                    });
                }
                TransitionEffect::Propose(plan) => {
                    self.with_paxos(context, |paxos, _, core_effects| {
                        if paxos.status().is_none() {
                            // The error is ignored: it means that the plan is too long to fit in a message,
                            // so it could not be sent to the other owners anyway.
                            let _ = paxos.propose(clock, now + PROPOSAL_TIMEOUT, plan.encode(), core_effects);
                        }
                    });
                }
            }
        }
        self.with_paxos(context, |paxos, _, core_effects| paxos.tick(now, core_effects));
        now + CHECK_INTERVAL
    }

    /// Records that the fence for `epoch` is in place: every worker of this node now rejects requests whose
    /// replicas were chosen from the ring of an earlier epoch.
    pub(super) fn on_fenced(&mut self, context: &ControlContext, epoch: u64) {
        self.transition.on_fenced(epoch, self.clock.mark(context.now.wall));
        self.timers.schedule_soon(Task::RingTransition, context.now.mono);
    }

    /// Joins the Paxos instance for the next epoch, in which the owners choose the plan that follows the
    /// current one.
    pub(super) fn join_next_paxos_instance(&mut self) {
        let Some(topology) = &self.topology else { return };
        let (node, plan) = (self.options.node, &topology.plan);
        let disk_id = topology.members.get(&node).map_or(0, |member| member.disk_id);
        let (epoch, voters) = (plan.epoch + 1, plan.voters().into_iter().collect());
        match &mut self.paxos {
            Some((own_voter, paxos)) if own_voter.disk_id == disk_id => paxos.enter_epoch(epoch, voters),
            _ => {
                let own_voter = Voter { node, disk_id };
                let paxos = load_meta(&self.store, META_VOTE, |saved_vote| {
                    Paxos::start(own_voter, epoch, voters, saved_vote)
                });
                // A node that cannot read its persisted vote must not take part in Paxos.
                let paxos = ok_or_log(paxos, "read this node's Paxos vote", &mut self.effects);
                self.paxos = paxos.map(|paxos| (own_voter, paxos));
            }
        }
    }

    /// Handles a Paxos message.
    pub(super) fn on_paxos_message(
        &mut self,
        context: &ControlContext,
        from: NodeId,
        bytes: &[u8],
    ) -> Result<(), Malformed> {
        let message = PaxosMessage::decode(bytes)?;
        let other_members = self.member_views();
        self.with_paxos(context, |paxos, topology, core_effects| {
            paxos.receive(
                from,
                message,
                &|value| validate_plan(value, topology, &other_members),
                core_effects,
            );
        });
        Ok(())
    }

    /// Handles the result of persisting this node's vote.
    pub(super) fn on_vote_saved(&mut self, context: &ControlContext, is_durable: bool) {
        self.with_paxos(context, |paxos, _, core_effects| paxos.on_saved(is_durable, core_effects));
    }

    /// Runs `call` on this node's Paxos state machine, and converts the resulting effects to those of the
    /// control plane. Does nothing if this node takes no part in Paxos.
    fn with_paxos(
        &mut self,
        context: &ControlContext,
        call: impl FnOnce(&mut Paxos, &Topology, &mut Vec<PaxosEffect>),
    ) {
        let (Some((_, paxos)), Some(topology)) = (&mut self.paxos, &self.topology) else { return };
        let mut core_effects = Vec::new();
        call(paxos, topology, &mut core_effects);
        for effect in core_effects {
            match effect {
                PaxosEffect::Save(vote_bytes) => {
                    self.effects.push(ControlEffect::Job(StorageJob::SaveVote(vote_bytes)));
                }
                PaxosEffect::Send { to, message } => {
                    let mut bytes = Vec::new();
                    message.encode(&mut bytes);
                    self.effects.push(send(to, &Message::RingPaxos { bytes: &bytes }));
                }
                PaxosEffect::SendTopology(node) => {
                    self.effects.push(send(node, &Message::Topology { bytes: &topology.encode() }));
                }
                PaxosEffect::Decided { value, .. } => match Plan::decode(&value) {
                    Ok(plan) => self.effects.push(ControlEffect::PlanDecided(Box::new(plan))),
                    // This should not happen, because acceptors reject a plan that cannot be decoded.
                    Err(_) => {
                        let peer = self.options.node;
                        self.effects.push(ControlEffect::Log(ControlEvent::MalformedMessage {
                            peer,
                            description: "ring plan",
                        }));
                    }
                },
                PaxosEffect::Failed(status) if context.now.mono >= self.paxos_log_muted_until => {
                    self.paxos_log_muted_until = context.now.mono + LOG_INTERVAL;
                    self.effects.push(ControlEffect::Log(ControlEvent::PaxosFailed(status)));
                }
                PaxosEffect::Failed(_) => {}
            }
        }
    }

    /// This node's view of each other member: whether it is up, how long it has been down, and its progress
    /// in the ring transition.
    fn member_views(&self) -> BTreeMap<NodeId, MemberView> {
        let members = self.topology.iter().flat_map(|topology| topology.current_members());
        let other_members = members.map(|member| member.id).filter(|&id| id != self.options.node);
        let view_of = |id| {
            let node_state = self.peer_view(id).and_then(|view| view.node_state.as_ref());
            let progress = node_state.map(|node_state| node_state.progress).unwrap_or_default();
            let downtime = self.downtimes.downtime(id).unwrap_or_default();
            MemberView { is_up: self.is_alive(id), downtime, progress }
        };
        other_members.map(|id| (id, view_of(id))).collect()
    }
}

/// Validates a proposed plan against this node's `topology` and its view of the other members. The error is
/// the reason for rejecting the plan.
fn validate_plan(
    value: &[u8],
    topology: &Topology,
    other_members: &BTreeMap<NodeId, MemberView>,
) -> Result<(), String> {
    let plan = Plan::decode(value).map_err(|error| error.to_string())?;
    if plan.epoch != topology.plan.epoch + 1 {
        return Err(format!("epoch {} does not follow {}", plan.epoch, topology.plan.epoch));
    }
    let mut dead_owners = plan.transition.iter().flat_map(|transition| &transition.dead_owners);
    let is_up = |id: &&NodeId| other_members.get(id).is_some_and(|member| member.is_up);
    match dead_owners.find(is_up) {
        Some(id) => Err(format!("the failure detector has not confirmed that node {id} is down")),
        None => Ok(()),
    }
}
