//! Checks that a member of a set or queue stays until a client removes it, and is never resurrected
//! (invariant 13).
//!
//! Each member contains the tag of the operation that adds it, so it is added only once. As for all other key
//! kinds, quorum overlap determines what a read must observe (`quorum.rs`).
//!
//! Only the reply of a pop identifies the member that it removed. A pop without a reply may have removed any
//! member or none, so the number of missing members must not exceed the number of such pops.

use std::collections::{BTreeMap, BTreeSet};

use gyre_cluster::level::Consistency;
use gyre_collections::Answer;
use gyre_storage::{Kind, Place, Record};

use super::journal::last_word;
use super::{Promised, Verdict, ensure};
use crate::history::{Action, End, Operation};

/// The maximum number of members added to one key.
const MEMBERS_MAX: usize = 300;

/// The element ID of each member, by the tag of the operation that added it.
type Places = BTreeMap<u64, Place>;

/// The additions and removals that a read must observe.
#[derive(Clone, Debug, Default)]
pub(crate) struct ElementFloor {
    added: BTreeSet<u64>,
    removed: BTreeSet<u64>,
}

impl ElementFloor {
    /// Keeps only the additions and removals that at least `count` of `records` reflect.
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

/// The checker state of one set or queue.
#[derive(Debug)]
pub(crate) struct ElementWatch {
    /// Members whose addition was requested.
    asked: BTreeSet<u64>,
    /// Members whose removal was requested, or that were popped.
    condemned: BTreeSet<u64>,
    /// Pops with an unknown outcome.
    unanswered: BTreeSet<u64>,
    /// Members that were popped at consistency levels that guarantee at-most-once delivery.
    given: BTreeSet<u64>,
    /// Index `h - 1` holds the operations that at least h replicas have applied.
    by_holders: Vec<ElementFloor>,
    /// Operations acknowledged at any level. The final state must reflect them.
    acknowledged: ElementFloor,
    /// Operations that at least two nodes had stored when they were acknowledged.
    durable: ElementFloor,
    /// Like `durable`, minus the operations that one of the two nodes has since lost.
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

    /// Whether the key has reached its limit of added members.
    pub(crate) fn is_full(&self) -> bool {
        self.asked.len() >= MEMBERS_MAX
    }

    /// Records that a node has started an operation.
    pub(crate) fn begin(&mut self, operation: &Operation) {
        match operation.action {
            Action::AddMember | Action::Push { .. } => drop(self.asked.insert(operation.tag.0)),
            Action::RemoveMember { of } => drop(self.condemned.insert(of.0)),
            Action::Pop { .. } => drop(self.unanswered.insert(operation.tag.0)),
            _ => {}
        }
    }

    /// Records that an operation has ended.
    pub(crate) fn end(&mut self, operation: &Operation) {
        if operation.end != End::TimedOut {
            self.unanswered.remove(&operation.tag.0);
        }
    }

    /// The lower bound for a read of `needed` replicas.
    pub(crate) fn floor(&self, needed: usize) -> ElementFloor {
        let holders = self.by_holders.len().checked_sub(needed);
        holders.and_then(|at| self.by_holders.get(at)).cloned().unwrap_or_default()
    }

    /// Checks that a completed read may return `record`. If later operations may rely on the read, `holders` replicas now
    /// hold its result.
    pub(crate) fn read(&mut self, operation: &Operation, record: &Record, holders: Option<usize>) -> Verdict {
        let shown = self.members(record).map_err(|what| format!("{what}\n{operation}"))?;
        self.check_seen(operation, &shown)?;
        for floor in self.by_holders.iter_mut().take(holders.unwrap_or_default()) {
            floor.added.extend(&shown);
        }
        Ok(())
    }

    /// Records that an RMW was acknowledged with `reply`, and that `holders` replicas have applied it.
    pub(crate) fn acknowledge(&mut self, operation: &Operation, answer: &Answer, holders: usize) -> Verdict {
        let (member, is_added) = match (operation.action, answer) {
            (Action::AddMember, Answer::Integer(1)) | (Action::Push { .. }, Answer::Integer(1..)) => {
                (operation.tag.0, true)
            }
            (Action::RemoveMember { of }, Answer::Integer(1)) => (of.0, false),
            (Action::RemoveMember { .. }, Answer::Integer(0)) => return Ok(()),
            (Action::Pop { .. }, Answer::Bytes(value)) => (self.popped(operation, value)?, false),
            (Action::Pop { .. }, Answer::Nil) => return self.check_seen(operation, &BTreeSet::new()),
            _ => return Err(format!("unexpected reply {answer:?}\n{operation}")),
        };
        ensure!(self.asked.contains(&member), "a member that was never added was removed\n{operation}");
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

    /// Checks a pop that returned `value`, and returns the popped member.
    fn popped(&mut self, operation: &Operation, value: &[u8]) -> Result<u64, String> {
        let member = last_word(value).ok_or_else(|| format!("the pop returned the unknown value {value:?}\n{operation}"))?;
        self.condemned.insert(member);
        let is_back = operation.elements.as_ref().is_some_and(|floor| floor.removed.contains(&member));
        ensure!(!is_back, "the pop returned member #{member}, which was removed before the pop started\n{operation}");
        let levels = operation.levels;
        let is_serial = operation.is_promise() && levels.read.min(levels.write) >= Consistency::Quorum;
        ensure!(!is_serial || self.given.insert(member), "member #{member} was popped twice\n{operation}");
        Ok(member)
    }

    /// Checks the final state. `record` is the result of a read at ALL.
    pub(crate) fn check_end(&self, record: &Record) -> Verdict {
        self.check(&self.members(record)?, &self.acknowledged)
    }

    /// Handles data loss on a replica. `records` is now the state of each replica, and `node_records` that of
    /// every node.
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
            // The tombstone of a removed member is eventually purged.
            let is_there = |member: &u64| anywhere.iter().any(|record| knows(record, *member, places));
            self.check_lost(floor, is_there).map_err(|what| {
                format!("data loss on one node lost writes that two nodes had acknowledged: {what}")
            })?;
        }
        self.acknowledged.retain(anywhere, 1, places);
        self.durable.retain(anywhere, 1, places);
        self.held_twice.retain(anywhere, 2, places);
        Ok(())
    }

    /// The live members of `record`.
    fn members(&self, record: &Record) -> Result<BTreeSet<u64>, String> {
        let (mut members, kinds) = (BTreeSet::new(), [Kind::Set, Kind::List]);
        let elements = record.elements().into_iter();
        for element in elements.flat_map(|elements| kinds.into_iter().flat_map(|kind| elements.iter(kind, 0)))
        {
            let member = last_word(element.name()).or_else(|| last_word(element.value()));
            let Some(member) = member.filter(|member| self.asked.contains(member)) else {
                return Err(format!("found a member that was never added: {element:?}"));
            };
            ensure!(members.insert(member), "member #{member} occurs twice");
        }
        Ok(members)
    }

    /// Checks that `visible` is a valid result, given the operation's lower bound.
    fn check_seen(&self, operation: &Operation, shown: &BTreeSet<u64>) -> Verdict {
        let floor = operation.elements.as_deref();
        floor.map_or(Ok(()), |floor| self.check(shown, floor)).map_err(|what| format!("{what}\n{operation}"))
    }

    fn check(&self, shown: &BTreeSet<u64>, floor: &ElementFloor) -> Verdict {
        self.check_lost(floor, |member| shown.contains(member))?;
        let back = floor.removed.iter().find(|member| shown.contains(member));
        ensure!(back.is_none(), "member #{back:?} was resurrected: {shown:?}");
        Ok(())
    }

    /// Checks that every missing member was removed by a client, or may have been.
    fn check_lost(&self, floor: &ElementFloor, is_there: impl Fn(&u64) -> bool) -> Verdict {
        let lost = floor.added.iter().filter(|member| !self.condemned.contains(member) && !is_there(member));
        let lost: Vec<&u64> = lost.collect();
        let in_doubt = self.unanswered.len();
        ensure!(
            lost.len() <= in_doubt,
            "members {lost:?} are lost: no client removed them, and only {in_doubt} pops are in doubt"
        );
        Ok(())
    }
}

/// Whether `record` derives from a state that contained `member`.
fn knows(record: &Record, member: u64, places: &Places) -> bool {
    let elements = record.elements().zip(places.get(&member));
    elements.is_some_and(|(elements, place)| {
        elements.version_of(*place).is_some() || elements.is_below_watermark(*place)
    })
}
