//! What is added to a set or a queue stays until somebody removes it, and what was removed stays away (invariant 13).
//!
//! A client adds nothing but a member that names its operation, so each is added once. What a read must know follows from levels that
//! overlap, as for all other kinds of key (`held.rs`).
//!
//! Only its answer says which member a pop has taken. One without an answer may have taken any, or none: so no more may be missing than
//! there are such pops.

use std::collections::{BTreeMap, BTreeSet};

use gyre_cluster::level::Consistency;
use gyre_collections::Answer;
use gyre_storage::{Kind, Place, Record};

use super::journal::last_word;
use super::{Promised, Verdict, ensure};
use crate::history::{Action, End, Operation};

/// How many members are added to a key.
const MEMBERS_MAX: usize = 300;

/// Where members are, by the operations that added them.
type Places = BTreeMap<u64, Place>;

/// What a read must know.
#[derive(Clone, Debug, Default)]
pub(crate) struct ElementFloor {
    added: BTreeSet<u64>,
    removed: BTreeSet<u64>,
}

impl ElementFloor {
    /// Keeps what at least `count` of `records` know.
    fn retain(&mut self, records: &[&Record], count: usize, places: &Places) {
        let is_left =
            |knows: &dyn Fn(&Record) -> bool| records.iter().filter(|record| knows(record)).count() >= count;
        let shows = |record: &Record, member| {
            let elements = record.elements();
            elements.zip(places.get(&member)).is_some_and(|(elements, place)| elements.get(*place).is_some())
        };
        self.added.retain(|member| is_left(&|record| knows(record, *member, places)));
        self.removed
            .retain(|member| is_left(&|record| knows(record, *member, places) && !shows(record, *member)));
    }
}

/// What has been seen of one set or queue.
#[derive(Debug)]
pub(crate) struct ElementWatch {
    /// Members that somebody was asked to add.
    asked: BTreeSet<u64>,
    /// Members that somebody was asked to remove, or has popped.
    condemned: BTreeSet<u64>,
    /// Pops of which nobody knows what they took, if anything.
    unanswered: BTreeSet<u64>,
    /// Members that were popped at levels which give each away once.
    given: BTreeSet<u64>,
    /// At `h - 1`: what at least h replicas know.
    by_holders: Vec<ElementFloor>,
    /// What was acknowledged in whatever way: the end must know it.
    acknowledged: ElementFloor,
    /// What two nodes at least had stored when it was acknowledged.
    durable: ElementFloor,
    /// The same, but for what one of the two has lost since.
    held_twice: ElementFloor,
}

impl ElementWatch {
    pub(crate) fn new(replicas: usize) -> ElementWatch {
        ElementWatch {
            asked: BTreeSet::new(),
            condemned: BTreeSet::new(),
            unanswered: BTreeSet::new(),
            given: BTreeSet::new(),
            by_holders: vec![ElementFloor::default(); replicas],
            acknowledged: ElementFloor::default(),
            durable: ElementFloor::default(),
            held_twice: ElementFloor::default(),
        }
    }

    /// Whether enough was added.
    pub(crate) fn is_full(&self) -> bool {
        self.asked.len() >= MEMBERS_MAX
    }

    /// A node takes an operation.
    pub(crate) fn begin(&mut self, operation: &Operation) {
        match operation.action {
            Action::AddMember | Action::Push { .. } => drop(self.asked.insert(operation.tag.0)),
            Action::RemoveMember { of } => drop(self.condemned.insert(of.0)),
            Action::Pop { .. } => drop(self.unanswered.insert(operation.tag.0)),
            _ => {}
        }
    }

    /// An operation has ended.
    pub(crate) fn end(&mut self, operation: &Operation) {
        if operation.end != End::TimedOut {
            self.unanswered.remove(&operation.tag.0);
        }
    }

    /// What a read that asks `needed` replicas must know.
    pub(crate) fn floor(&self, needed: usize) -> ElementFloor {
        let holders = self.by_holders.len().checked_sub(needed);
        holders.and_then(|at| self.by_holders.get(at)).cloned().unwrap_or_default()
    }

    /// A read has ended: could it show `record`? `holders` replicas then hold what it shows, if that is a promise.
    pub(crate) fn read(&mut self, operation: &Operation, record: &Record, holders: Option<usize>) -> Verdict {
        let shown = self.members(record).map_err(|what| format!("{what}\n{operation}"))?;
        self.check_seen(operation, &shown)?;
        for floor in self.by_holders.iter_mut().take(holders.unwrap_or_default()) {
            floor.added.extend(&shown);
        }
        Ok(())
    }

    /// A change was acknowledged with `answer`: `holders` replicas know it.
    pub(crate) fn acknowledge(&mut self, operation: &Operation, answer: &Answer, holders: usize) -> Verdict {
        let (member, is_added) = match (operation.action, answer) {
            (Action::AddMember, Answer::Integer(1)) | (Action::Push { .. }, Answer::Integer(1..)) => {
                (operation.tag.0, true)
            }
            (Action::RemoveMember { of }, Answer::Integer(1)) => (of.0, false),
            (Action::RemoveMember { .. }, Answer::Integer(0)) => return Ok(()),
            (Action::Pop { .. }, Answer::Bytes(value)) => (self.popped(operation, value)?, false),
            (Action::Pop { .. }, Answer::Nil) => return self.check_seen(operation, &BTreeSet::new()),
            _ => return Err(format!("it cannot answer {answer:?}\n{operation}")),
        };
        ensure!(self.asked.contains(&member), "what nobody added was removed\n{operation}");
        if operation.is_tainted {
            return Ok(());
        }
        let learn = |floor: &mut ElementFloor| {
            if is_added {
                floor.added.insert(member)
            } else {
                floor.removed.insert(member)
            };
        };
        if operation.is_binding {
            self.by_holders.iter_mut().take(holders).for_each(learn);
        }
        learn(&mut self.acknowledged);
        if holders >= 2 {
            learn(&mut self.durable);
            learn(&mut self.held_twice);
        }
        Ok(())
    }

    /// A pop has taken `value`: which member that is.
    fn popped(&mut self, operation: &Operation, value: &[u8]) -> Result<u64, String> {
        let member = last_word(value).ok_or_else(|| format!("it took {value:?}\n{operation}"))?;
        self.condemned.insert(member);
        let is_back = operation.elements.as_ref().is_some_and(|floor| floor.removed.contains(&member));
        ensure!(!is_back, "it took member #{member}, which was removed before it began\n{operation}");
        let levels = operation.levels;
        let is_serial = operation.is_promise() && levels.read.min(levels.write) >= Consistency::Quorum;
        ensure!(!is_serial || self.given.insert(member), "member #{member} was popped twice\n{operation}");
        Ok(member)
    }

    /// The end: `record` is what a read at ALL shows.
    pub(crate) fn check_end(&self, record: &Record) -> Verdict {
        self.check(&self.members(record)?, &self.acknowledged)
    }

    /// A replica has lost rows: replicas now hold what `records` say, all nodes what `anywhere` does.
    pub(crate) fn rows_lost(
        &mut self,
        records: &[Record],
        anywhere: &[&Record],
        promised: Promised,
        places: &Places,
    ) -> Verdict {
        self.given.clear();
        for holders in 1..=self.by_holders.len() {
            self.by_holders[holders - 1].retain(&records.iter().collect::<Vec<&Record>>(), holders, places);
        }
        let promised = match promised {
            Promised::HeldTwice => Some(&self.held_twice),
            Promised::Durable => Some(&self.durable),
            Promised::Nothing => None,
        };
        if let Some(floor) = promised {
            // What has been removed is purged one day.
            let is_there = |member: &u64| anywhere.iter().any(|record| knows(record, *member, places));
            self.check_lost(floor, is_there).map_err(|what| {
                format!("one node has lost rows, and with them what two had acknowledged: {what}")
            })?;
        }
        self.acknowledged.retain(anywhere, 1, places);
        self.durable.retain(anywhere, 1, places);
        self.held_twice.retain(anywhere, 2, places);
        Ok(())
    }

    /// The members that `record` shows.
    fn members(&self, record: &Record) -> Result<BTreeSet<u64>, String> {
        let (mut members, kinds) = (BTreeSet::new(), [Kind::Set, Kind::List]);
        let elements = record.elements().into_iter();
        for element in elements.flat_map(|elements| kinds.into_iter().flat_map(|kind| elements.iter(kind, 0)))
        {
            let member = last_word(element.name()).or_else(|| last_word(element.value()));
            let Some(member) = member.filter(|member| self.asked.contains(member)) else {
                return Err(format!("a member that nobody added: {element:?}"));
            };
            ensure!(members.insert(member), "member #{member} is there twice");
        }
        Ok(members)
    }

    /// Whether an operation that began with its floor could see `shown` and nothing else.
    fn check_seen(&self, operation: &Operation, shown: &BTreeSet<u64>) -> Verdict {
        let floor = operation.elements.as_deref();
        floor.map_or(Ok(()), |floor| self.check(shown, floor)).map_err(|what| format!("{what}\n{operation}"))
    }

    fn check(&self, shown: &BTreeSet<u64>, floor: &ElementFloor) -> Verdict {
        self.check_lost(floor, |member| shown.contains(member))?;
        let back = floor.removed.iter().find(|member| shown.contains(member));
        ensure!(back.is_none(), "member #{back:?} has come back: {shown:?}");
        Ok(())
    }

    /// Nothing is missing but what somebody has removed, or may have.
    fn check_lost(&self, floor: &ElementFloor, is_there: impl Fn(&u64) -> bool) -> Verdict {
        let lost = floor.added.iter().filter(|member| !self.condemned.contains(member) && !is_there(member));
        let lost: Vec<&u64> = lost.collect();
        let in_doubt = self.unanswered.len();
        ensure!(
            lost.len() <= in_doubt,
            "members {lost:?} are lost: nobody has removed them, and {in_doubt} pops have no answer"
        );
        Ok(())
    }
}

/// Whether `record` comes of a state that knew `member`.
fn knows(record: &Record, member: u64, places: &Places) -> bool {
    let elements = record.elements().zip(places.get(&member));
    elements.is_some_and(|(elements, place)| {
        elements.version_of(*place).is_some() || elements.is_below_watermark(*place)
    })
}
