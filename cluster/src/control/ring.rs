//! Ring transitions: drives [`Transition`], and has the owners agree on each step by [Paxos](crate::decide).

use std::collections::BTreeMap;
use std::time::Duration;

use super::agenda::Part;
use super::job::META_VOTE;
use super::{Control, Effect, Here, Job, NEVER, News, or_news, send, stored};
use crate::decide::{self, Decide, DecideMessage, Voter};
use crate::message::Message;
use crate::node::NodeId;
use crate::time::MonoMicros;
use crate::topology::{Plan, Topology};
use crate::transition::{self, Around, Known};
use crate::wire::Malformed;

/// Interval between checks of whether the ring has its desired layout.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Timeout of a proposal, after which another node may propose.
const PROPOSAL_TIME_MAX: Duration = Duration::from_secs(5);
/// Minimum interval between log messages about failed proposals.
const SAY_EVERY: Duration = Duration::from_secs(60);

impl Control {
    /// Advances the ring transition.
    pub(super) fn change_ring(&mut self, here: &Here, effects: &mut Vec<Effect>) -> MonoMicros {
        let (now, clock) = (here.now.mono, self.clock.mark(here.now.wall));
        let others = self.known();
        let Some(topology) = &self.topology else { return NEVER };
        let wanted = self.transition.step(&Around {
            now,
            clock,
            node: self.options.node,
            topology,
            keepers: &self.ring,
            verified: self.repair.verified(),
            received: self.repair.received(),
            hints: self.store.hint_stats().iter().map(|stats| stats.keys).sum(),
            replace_after: here.settings.replace_after,
            others: &others,
        });
        for effect in wanted {
            match effect {
                transition::Effect::Fence { epoch, is_forced } => {
                    effects.push(Effect::Fence { epoch, is_forced });
                }
                transition::Effect::Compare(slots) => {
                    self.with_repair(here, effects, |repair, _, _, _| repair.request(&slots));
                }
                transition::Effect::Propose(plan) => {
                    self.with_decide(here, effects, |decide, _, wanted| {
                        if decide.standing().is_none() {
                            // A plan that is too long to propose would not fit in a message either.
                            let _ = decide.propose(clock, now + PROPOSAL_TIME_MAX, plan.encode(), wanted);
                        }
                    });
                }
            }
        }
        self.with_decide(here, effects, |decide, _, wanted| decide.tick(now, wanted));
        now + LOOK_EVERY
    }

    /// Records that every coordinator now rejects requests from epochs before `epoch`.
    pub(super) fn fenced(&mut self, here: &Here, epoch: u64) {
        self.transition.fenced(epoch, self.clock.mark(here.now.wall));
        self.agenda.soon(Part::Ring, here.now.mono);
    }

    /// Enters the Paxos instance that chooses the successor of the current plan.
    pub(super) fn enter_epoch(&mut self, effects: &mut Vec<Effect>) {
        let Some(topology) = &self.topology else { return };
        let (node, plan) = (self.options.node, &topology.plan);
        let disk = topology.members.get(&node).map_or(0, |member| member.disk);
        let (epoch, voters) = (plan.epoch + 1, plan.voters().into_iter().collect());
        match &mut self.decide {
            Some((me, decide)) if me.disk == disk => decide.enter(epoch, voters),
            _ => {
                let me = Voter { node, disk };
                let decide = stored(&self.store, META_VOTE, |saved| Decide::start(me, epoch, voters, saved));
                // A node that cannot read its persisted vote must not take part in Paxos.
                let decide = or_news(decide, "read this node's Paxos vote", effects);
                self.decide = decide.map(|decide| (me, decide));
            }
        }
    }

    /// Handles a Paxos message.
    pub(super) fn hear_decide(
        &mut self,
        here: &Here,
        from: NodeId,
        bytes: &[u8],
        effects: &mut Vec<Effect>,
    ) -> Result<(), Malformed> {
        let message = DecideMessage::decode(bytes)?;
        let others = self.known();
        self.with_decide(here, effects, |decide, topology, wanted| {
            decide.receive(from, message, &|value| judge(value, topology, &others), wanted);
        });
        Ok(())
    }

    /// Handles the result of persisting this node's vote.
    pub(super) fn voted(&mut self, here: &Here, is_durable: bool, effects: &mut Vec<Effect>) {
        self.with_decide(here, effects, |decide, _, wanted| decide.saved(is_durable, wanted));
    }

    fn with_decide(
        &mut self,
        here: &Here,
        effects: &mut Vec<Effect>,
        call: impl FnOnce(&mut Decide, &Topology, &mut Vec<decide::Effect>),
    ) {
        let (Some((_, decide)), Some(topology)) = (&mut self.decide, &self.topology) else { return };
        let mut wanted = Vec::new();
        call(decide, topology, &mut wanted);
        for effect in wanted {
            match effect {
                decide::Effect::Save(document) => effects.push(Effect::Job(Job::SaveVote(document))),
                decide::Effect::Send { to, message } => {
                    let mut bytes = Vec::new();
                    message.encode(&mut bytes);
                    effects.push(send(to, &Message::Decide { bytes: &bytes }));
                }
                decide::Effect::Tell(node) => {
                    effects.push(send(node, &Message::Topology { bytes: &topology.encode() }));
                }
                decide::Effect::Decided { value, .. } => match Plan::decode(&value) {
                    Ok(plan) => effects.push(Effect::Decided(Box::new(plan))),
                    // Not expected: acceptors reject a plan that does not decode.
                    Err(_) => {
                        let peer = self.options.node;
                        effects.push(Effect::News(News::Refused { peer, what: "ring plan" }));
                    }
                },
                decide::Effect::Failed(standing) if here.now.mono >= self.undecided_until => {
                    self.undecided_until = here.now.mono + SAY_EVERY;
                    effects.push(Effect::News(News::Undecided(standing)));
                }
                decide::Effect::Failed(_) => {}
            }
        }
    }

    /// The observed state of the other members.
    fn known(&self) -> BTreeMap<NodeId, Known> {
        let members = self.topology.iter().flat_map(|topology| topology.present());
        let others = members.map(|member| member.id).filter(|&id| id != self.options.node);
        let known = |id| {
            let about = self.view(id).and_then(|view| view.about.as_ref());
            let progress = about.map(|about| about.progress).unwrap_or_default();
            let away = self.absences.away(id).unwrap_or_default();
            Known { is_up: self.is_seen(id), away, progress }
        };
        others.map(|id| (id, known(id))).collect()
    }
}

/// Validates a proposed plan against this node's view. The error is the reason for rejecting it.
fn judge(value: &[u8], topology: &Topology, others: &BTreeMap<NodeId, Known>) -> Result<(), String> {
    let plan = Plan::decode(value).map_err(|error| error.to_string())?;
    if plan.epoch != topology.plan.epoch + 1 {
        return Err(format!("epoch {} does not follow {}", plan.epoch, topology.plan.epoch));
    }
    let mut given_up = plan.change.iter().flat_map(|change| &change.given_up);
    let alive = |id: &&NodeId| others.get(id).is_some_and(|other| other.is_up);
    match given_up.find(alive) {
        Some(id) => Err(format!("the plan removes node {id} as dead, but it is up")),
        None => Ok(()),
    }
}
