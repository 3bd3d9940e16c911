//! Drives replica synchronization: hinted handoff and anti-entropy.

use std::time::Duration;

use gyre_storage::{HintStats, Hlc, SlotSet};

use super::agenda::Part;
use super::{Control, Done, Effect, Here, Job, NEVER, News, or_news, send};
use crate::gossip::KeptFor;
use crate::hints;
use crate::message::Message;
use crate::node::NodeId;
use crate::repair::{self, Repair};
use crate::time::MonoMicros;
use crate::wire::Malformed;

/// If an anti-entropy step takes at least `REST_AFTER`, its result is delayed by this multiple of its
/// duration, so that large sessions leave CPU time for clients. Rehashing the keys written since the last
/// session is the only step that can be slow, and [`Repair`] cannot rate-limit it.
const REST_TIMES: u32 = 4;
const REST_AFTER: Duration = Duration::from_millis(2);
/// Hints block tombstone GC, so the hint window is capped at the grace period divided by this.
const WINDOW_PARTS: u32 = 2;

impl Control {
    /// Advances hint replay.
    pub(super) fn replay_hints(&mut self, here: &Here, effects: &mut Vec<Effect>) -> MonoMicros {
        let settings = &here.settings;
        let window = settings.hint_window.min(settings.grace / WINDOW_PARTS);
        self.hints.set_limits(settings.hint_rate, window);
        let mut wanted = Vec::new();
        let stats = self.store.hint_stats();
        self.tell_kept(here, &stats, effects);
        self.hints.step(here.now, &stats, &mut wanted);
        for effect in wanted {
            effects.push(match effect {
                hints::Effect::ReadPage { target, after, limit } => {
                    Effect::Job(Job::ReadHints { target, after, limit })
                }
                hints::Effect::Replay { target, hint } => Effect::Replay { target, hint },
                hints::Effect::Drop { target, replayed } => Effect::Job(Job::DropHints { target, replayed }),
                hints::Effect::Expire { pass, before, limit } => {
                    Effect::Job(Job::ExpireHints { pass, before, limit })
                }
                hints::Effect::Open { target } => {
                    self.store.close_hints(target.0, false);
                    continue;
                }
                hints::Effect::Close { target } => {
                    self.store.close_hints(target.0, true);
                    Effect::News(News::HintsClosed(target))
                }
            });
        }
        here.now.mono + self.hints.wait()
    }

    /// Notifies the coordinators and peers immediately when the set of hint targets changes, because reads
    /// depend on it.
    fn tell_kept(&mut self, here: &Here, stats: &[HintStats], effects: &mut Vec<Effect>) {
        let kept_for = KeptFor::of(stats.iter().map(|stats| NodeId(stats.target)));
        if kept_for != self.kept_for {
            self.kept_for.clone_from(&kept_for);
            effects.push(Effect::Kept { keeper: self.options.node, kept_for });
            self.announce(here, effects);
        }
    }

    /// Handles a completed hint job.
    pub(super) fn hints_done(&mut self, here: &Here, done: Done, effects: &mut Vec<Effect>) {
        let now = here.now.mono;
        match done {
            Done::HintsRead(target, hints) => {
                self.hints.page(now, target, or_news(hints, "read hints", effects));
            }
            Done::HintsDropped(target, result) => {
                or_news(result, "remove hints", effects);
                self.hints.dropped(target);
            }
            Done::HintsExpired(pass) => {
                let pass = or_news(pass, "remove expired hints", effects);
                self.hints.expired(now, pass.flatten());
            }
            _ => {}
        }
        self.agenda.soon(Part::Hints, now);
    }

    /// Advances anti-entropy.
    pub(super) fn compare(&mut self, here: &Here, effects: &mut Vec<Effect>) -> MonoMicros {
        let settings = here.settings;
        let is_changing = self.topology.as_ref().is_some_and(|topology| topology.plan.change.is_some());
        let rate = if is_changing { settings.fill_rate } else { settings.repair_rate };
        self.with_repair(here, effects, |repair, now, clock, wanted| {
            repair.set_limits(now, settings.repair_interval, rate);
            repair.step(now, clock, wanted);
        });
        here.now.mono + self.repair.wait()
    }

    /// Handles an operator's repair request: for `slots` on all of their replicas or, if `None`, for all of
    /// this node's slots.
    pub(super) fn request_repair(&mut self, here: &Here, slots: Option<&SlotSet>, effects: &mut Vec<Effect>) {
        self.with_repair(here, effects, |repair, _, _, wanted| match slots {
            Some(slots) => repair.request_everywhere(slots, wanted),
            None => repair.request(&SlotSet::all()),
        });
        self.agenda.at(Part::Repair, here.now.mono);
    }

    /// Handles an anti-entropy message.
    pub(super) fn hear_repair(
        &mut self,
        here: &Here,
        from: NodeId,
        bytes: &[u8],
        effects: &mut Vec<Effect>,
    ) -> Result<(), Malformed> {
        self.with_repair(here, effects, |repair, now, clock, wanted| {
            repair.receive(now, clock, from, bytes, wanted)
        })
    }

    /// Handles a completed anti-entropy job.
    pub(super) fn repair_done(&mut self, here: &Here, done: Done, took: Duration, effects: &mut Vec<Effect>) {
        let now = here.now.mono;
        if matches!(done, Done::Repaired(..)) && took >= REST_AFTER {
            let until = now + took * REST_TIMES;
            self.resting.push((until, done));
            return self.agenda.at(Part::Resting, until);
        }
        match done {
            Done::Repaired(ticket, answer) => {
                let answer = or_news(answer, "run an anti-entropy step", effects);
                self.with_repair(here, effects, |repair, now, clock, wanted| {
                    repair.worked(now, clock, ticket, answer, wanted);
                });
            }
            Done::Marks(marks) => {
                let marks = or_news(marks, "read repair marks", effects);
                self.with_repair(here, effects, |repair, now, clock, wanted| {
                    repair.marked(now, clock, marks, wanted);
                });
            }
            Done::VerifiedSaved(result) => {
                self.repair.saved(or_news(result, "persist the anti-entropy state", effects).is_some());
            }
            _ => {}
        }
        self.agenda.soon(Part::Repair, now);
    }

    /// Processes the delayed results that are now due.
    pub(super) fn go_on_rested(&mut self, here: &Here, effects: &mut Vec<Effect>) -> MonoMicros {
        let now = here.now.mono;
        let (due, resting) =
            std::mem::take(&mut self.resting).into_iter().partition(|(until, _)| *until <= now);
        self.resting = resting;
        let due: Vec<(MonoMicros, Done)> = due;
        due.into_iter().for_each(|(_, done)| self.repair_done(here, done, Duration::ZERO, effects));
        self.resting.iter().map(|(until, _)| *until).min().unwrap_or(NEVER)
    }

    /// Calls the anti-entropy core with the monotonic time and the hybrid logical clock, and translates its
    /// effects.
    pub(super) fn with_repair<R>(
        &mut self,
        here: &Here,
        effects: &mut Vec<Effect>,
        call: impl FnOnce(&mut Repair, MonoMicros, Hlc, &mut Vec<repair::Effect>) -> R,
    ) -> R {
        let mut wanted = Vec::new();
        let clock = self.clock.mark(here.now.wall);
        let result = call(&mut self.repair, here.now.mono, clock, &mut wanted);
        effects.extend(wanted.into_iter().map(|effect| match effect {
            repair::Effect::Send { to, bytes } => send(to, &Message::Exchange { bytes: &bytes }),
            repair::Effect::Work { ticket, work } => Effect::Job(Job::Repair { ticket, work }),
            repair::Effect::ReadMarks => Effect::Job(Job::ReadMarks),
            repair::Effect::ClearMarks(marks) => Effect::Job(Job::ClearMarks(marks)),
            repair::Effect::Forget(entries) => Effect::Job(Job::Forget(entries)),
            repair::Effect::Save(bytes) => Effect::Job(Job::SaveVerified(bytes)),
            repair::Effect::Ended { peer, moved, trouble } => {
                Effect::News(News::Exchanged { peer, moved, trouble })
            }
        }));
        result
    }
}
