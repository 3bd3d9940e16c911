//! Handoff of orphaned rows: handles slots that are marked for repair on a node that does not replicate them.
//!
//! Such a mark arises when the node was a fallback for replicas that were down and had no space for hints, or
//! when it coordinated a write and no node could be asked to hold a hint. Its rows may then exist nowhere
//! else, and the replicas of the slot may differ.
//!
//! The node sends all of its records in these slots to every replica, which stores the rows that it lacks. It
//! then has every replica mark the slots, so that they run anti-entropy with each other even if this node
//! fails, and deletes its own rows and marks. The handoff starts once all replicas of a slot are up, except
//! expired members, which rejoin empty and get the rows from the others. Records with one of this node's own
//! counter or sibling cells are kept, as in hinted handoff (see [`crate::hints`]); sending them again is
//! harmless.

use std::time::Duration;

use gyre_storage::tree::PrefixRange;
use gyre_storage::{Hlc, Slot, SlotRun, is_same_process};

use super::compare::cut;
use super::message::RepairMessage;
use super::transfer::{Transfers, rest_of};
use super::work::{Answer, Entry, LISTS_MAX, Want, Work, rows_of};
use super::{Asker, Effect, Repair, WorkId};
use crate::actor::has_own_cell;
use crate::node::NodeId;
use crate::time::MonoMicros;

/// Timeout of a handoff, renewed whenever records or marks are sent; and the pause after a failure.
const STRAY_TIME_MAX: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_secs(10);

#[derive(Debug)]
enum StrayStep {
    Idle,
    /// Listing the local keys.
    List {
        ranges: Vec<PrefixRange>,
    },
    Load {
        wants: Vec<Want>,
    },
    /// Sending the records to the replica at index `to`.
    Send {
        entries: Vec<Entry>,
        to: usize,
    },
    /// Having the replica at index `to` mark the slots.
    Mark {
        to: usize,
    },
}

/// The handoff of a group of slots with the same replicas.
#[derive(Debug)]
pub(super) struct Stray {
    slots: Vec<(Slot, Hlc)>,
    replicas: Vec<NodeId>,
    /// Ranges not yet listed.
    ranges: Vec<PrefixRange>,
    wants: Transfers,
    step: StrayStep,
    id: u64,
    /// The peer whose reply is outstanding; `None` for a local step.
    asked: Option<NodeId>,
    pub(super) until: MonoMicros,
}

/// A sorted replica set and its marked slots.
type Group = (Vec<NodeId>, Vec<(Slot, Hlc)>);

impl Stray {
    pub(super) fn needs(&self, replica: NodeId) -> bool {
        self.replicas.contains(&replica)
    }

    pub(super) fn waits_for(&self, peer: NodeId, id: u64) -> bool {
        self.id == id && self.asked == Some(peer)
    }
}

impl Repair {
    /// Starts a handoff for the first group of marked slots whose replicas are all up.
    pub(super) fn begin_stray(&mut self, now: MonoMicros) {
        if self.stray.is_some() || now < self.stray_paused_until {
            return;
        }
        let foreign = self.marks.iter().filter(|(slot, _)| !self.own.contains(**slot));
        let mut group: Option<Group> = None;
        for (&slot, mark) in foreign {
            let all = self.ring.replicas(slot).iter().copied();
            let mut replicas: Vec<NodeId> = all.filter(|replica| !self.lapsed.contains(replica)).collect();
            replicas.sort_unstable();
            let is_reachable = !replicas.is_empty() && replicas.iter().all(|&replica| self.is_up(replica));
            match &mut group {
                None if is_reachable => group = Some((replicas, vec![(slot, mark.clock)])),
                Some((of, slots)) if *of == replicas && slots.len() < LISTS_MAX => {
                    slots.push((slot, mark.clock));
                }
                _ => {}
            }
        }
        let Some((replicas, slots)) = group else { return };
        let range = |&(slot, _): &(Slot, Hlc)| SlotRun { first: slot, last: slot }.prefixes();
        self.stray = Some(Stray {
            ranges: slots.iter().map(range).collect(),
            slots,
            replicas,
            wants: Transfers::default(),
            step: StrayStep::Idle,
            id: 0,
            asked: None,
            until: now + STRAY_TIME_MAX,
        });
    }

    /// Starts the next step, unless one is outstanding.
    pub(super) fn advance_stray(&mut self, now: MonoMicros, effects: &mut Vec<Effect>) {
        let Some(stray) = &mut self.stray else { return };
        if !matches!(stray.step, StrayStep::Idle) {
            return;
        }
        if !self.pace.is_free(now) {
            return self.is_slowed = true;
        }
        if let Some((wants, _)) = stray.wants.take() {
            self.pace.pay_records(wants.iter().map(|want| want.hashes.len()).sum());
            stray.step = StrayStep::Load { wants: wants.clone() };
            return self.ask_stray(None, Work::Fetch(wants), effects);
        }
        if !stray.ranges.is_empty() {
            let ranges = std::mem::take(&mut stray.ranges);
            stray.step = StrayStep::List { ranges: ranges.clone() };
            return self.ask_stray(None, Work::Keys(ranges), effects);
        }
        self.mark_next(now, 0, effects);
    }

    fn ask_stray(&mut self, peer: Option<NodeId>, work: Work, effects: &mut Vec<Effect>) {
        let id = self.next_id();
        if let Some(stray) = &mut self.stray {
            (stray.id, stray.asked) = (id, peer);
        }
        match peer {
            Some(peer) => self.send(peer, &RepairMessage::Request { id, work }, effects),
            None => effects.push(Effect::Work { ticket: WorkId(Asker::Stray { id }), work }),
        }
    }

    pub(super) fn worked_for_stray(
        &mut self,
        now: MonoMicros,
        id: u64,
        answer: Option<Answer>,
        effects: &mut Vec<Effect>,
    ) {
        if self.stray.as_ref().is_none_or(|stray| stray.id != id || stray.asked.is_some()) {
            return;
        }
        self.answered_stray(now, answer, effects);
    }

    /// Handles the result of the outstanding step; `None` if it failed or was rejected.
    pub(super) fn answered_stray(
        &mut self,
        now: MonoMicros,
        answer: Option<Answer>,
        effects: &mut Vec<Effect>,
    ) {
        let Some(stray) = &mut self.stray else { return };
        match (std::mem::replace(&mut stray.step, StrayStep::Idle), answer) {
            (StrayStep::List { ranges }, Some(Answer::Keys { lists, next })) => {
                let (covered, rest) = cut(&ranges, next);
                stray.ranges = rest;
                let want = |(range, list): (PrefixRange, Vec<super::KeyEntry>)| {
                    Want::whole(range, list.into_iter().map(|entry| entry.hash).collect())
                };
                let wants = covered.into_iter().zip(lists).map(want);
                stray.wants.add(wants.filter(|want| !want.hashes.is_empty()));
            }
            (StrayStep::Load { wants }, Some(Answer::Records { entries, next })) => {
                stray.wants.put_back(rest_of(&wants, next, &entries), false);
                if !entries.is_empty() {
                    self.send_next(now, entries, 0, effects);
                }
            }
            (StrayStep::Send { entries, to }, Some(Answer::Merged(_))) => {
                self.send_next(now, entries, to + 1, effects);
            }
            (StrayStep::Mark { to }, Some(Answer::Marked)) => self.mark_next(now, to + 1, effects),
            _ => self.end_stray(now),
        }
    }

    /// Sends `entries` to the replica at index `to`. After the last replica, deletes them locally.
    fn send_next(&mut self, now: MonoMicros, entries: Vec<Entry>, to: usize, effects: &mut Vec<Effect>) {
        let Some(stray) = &mut self.stray else { return };
        stray.until = now + STRAY_TIME_MAX;
        let Some(&replica) = stray.replicas.get(to) else {
            let is_own = |actor| is_same_process(actor, self.config.actor);
            let forgotten: Vec<Entry> =
                entries.into_iter().filter(|entry| !has_own_cell(&entry.record, is_own)).collect();
            if !forgotten.is_empty() {
                effects.push(Effect::Forget(forgotten));
            }
            return;
        };
        self.totals.rows_sent += rows_of(&entries);
        stray.step = StrayStep::Send { entries: entries.clone(), to };
        self.ask_stray(Some(replica), Work::Merge(entries), effects);
    }

    /// Has the replica at index `to` mark the slots. After the last replica, clears the local marks.
    fn mark_next(&mut self, now: MonoMicros, to: usize, effects: &mut Vec<Effect>) {
        let Some(stray) = &mut self.stray else { return };
        stray.until = now + STRAY_TIME_MAX;
        let slots = stray.slots.clone();
        let Some(&replica) = stray.replicas.get(to) else {
            self.stray = None;
            self.unmark(&slots);
            self.totals.strays += slots.len() as u64;
            return effects.push(Effect::ClearMarks(slots));
        };
        stray.step = StrayStep::Mark { to };
        self.ask_stray(Some(replica), Work::Mark(slots), effects);
    }

    /// Aborts the handoff. It restarts from the beginning after a pause.
    pub(super) fn end_stray(&mut self, now: MonoMicros) {
        self.stray = None;
        self.stray_paused_until = now + PAUSE;
    }
}
