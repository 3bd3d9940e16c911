//! Checks that a member of a set or queue (a list that clients push to and pop from) stays in the collection
//! until a client removes it, and is never resurrected afterward (invariant 13 of `docs/simulation.md`).
//!
//! Each member contains the *tag* (the unique number) of the operation that adds it, so no member is added
//! twice. The checker identifies a member by that tag. What a read must observe depends on which earlier
//! operations had a quorum that overlaps the read's quorum. The same rule applies to all other kinds of keys
//! (see `quorum.rs`).
//!
//! The checker learns which member a pop has removed only from the pop's reply. A pop without a reply may
//! have removed any member or none, so the number of missing members must not exceed the number of such pops.

use std::collections::{BTreeMap, BTreeSet};

use gyre_cluster::level::Consistency;
use gyre_protocol::Reply;
use gyre_storage::{ElementId, ElementKind, Record, Version};

use super::journal::last_marker_tag;
use super::{SurvivalGuarantee, Verdict, ensure};
use crate::history::{Action, Operation, OperationStatus};

/// The maximum number of members that clients may add to one key.
const MEMBERS_MAX: usize = 300;

/// The element ID and version of each member, by the tag of the operation that added it.
type ElementIds = BTreeMap<u64, (ElementId, Version)>;

/// The additions and removals that a read must observe.
#[derive(Clone, Debug, Default)]
pub(crate) struct ElementLowerBound {
    added: BTreeSet<u64>,
    removed: BTreeSet<u64>,
}

impl ElementLowerBound {
    /// Keeps only the additions and removals that at least `count` of `records` reflect.
    fn retain_replicated(&mut self, records: &[&Record], count: usize, element_ids: &ElementIds) {
        let is_replicated = |is_reflected_in: &dyn Fn(&Record) -> bool| {
            records.iter().filter(|record| is_reflected_in(record)).count() >= count
        };
        let contains = |record: &Record, member| {
            let elements = record.elements();
            elements
                .zip(element_ids.get(&member))
                .is_some_and(|(elements, (element_id, _))| elements.get(*element_id).is_some())
        };
        self.added.retain(|member| is_replicated(&|record| reflects_addition(record, *member, element_ids)));
        self.removed.retain(|member| {
            is_replicated(&|record| {
                reflects_addition(record, *member, element_ids) && !contains(record, *member)
            })
        });
    }
}

/// The checker state of one set or queue.
#[derive(Debug)]
pub(crate) struct ElementChecker {
    /// Members whose addition was requested.
    addition_requested: BTreeSet<u64>,
    /// Members whose removal was requested, or that were popped.
    removal_requested: BTreeSet<u64>,
    /// The tags of the pops that are in progress or have an unknown outcome.
    unresolved_pops: BTreeSet<u64>,
    /// Members that were popped at consistency levels that guarantee at-most-once delivery.
    delivered_members: BTreeSet<u64>,
    /// The entry at index `h - 1` holds the additions and removals that at least `h` replicas have applied.
    by_holder_count: Vec<ElementLowerBound>,
    /// Operations acknowledged at any level. The final state must reflect them.
    acknowledged: ElementLowerBound,
    /// Operations that were stored on at least two nodes at the time of their acknowledgment.
    acked_on_two_nodes: ElementLowerBound,
    /// The operations of `acked_on_two_nodes` that at least two nodes still hold, despite any data loss since
    /// then.
    still_on_two_nodes: ElementLowerBound,
}

impl ElementChecker {
    pub(crate) fn new(replicas: usize) -> ElementChecker {
        ElementChecker {
            addition_requested: BTreeSet::new(),
            removal_requested: BTreeSet::new(),
            unresolved_pops: BTreeSet::new(),
            delivered_members: BTreeSet::new(),
            by_holder_count: vec![ElementLowerBound::default(); replicas],
            acknowledged: ElementLowerBound::default(),
            acked_on_two_nodes: ElementLowerBound::default(),
            still_on_two_nodes: ElementLowerBound::default(),
        }
    }

    /// Whether clients have requested the addition of [`MEMBERS_MAX`] members, so that they must add no more.
    pub(crate) fn has_reached_limit(&self) -> bool {
        self.addition_requested.len() >= MEMBERS_MAX
    }

    /// Records that a node has started an operation.
    pub(crate) fn begin(&mut self, operation: &Operation) {
        match operation.action {
            Action::AddMember | Action::Push { .. } => drop(self.addition_requested.insert(operation.tag.0)),
            Action::RemoveMember { added_by } => drop(self.removal_requested.insert(added_by.0)),
            Action::Pop { .. } => drop(self.unresolved_pops.insert(operation.tag.0)),
            _ => {}
        }
    }

    /// Records that an operation has ended.
    pub(crate) fn end(&mut self, operation: &Operation) {
        if operation.status != OperationStatus::TimedOut {
            self.unresolved_pops.remove(&operation.tag.0);
        }
    }

    /// The additions and removals that a read must observe if it queries `replicas_needed` replicas.
    pub(crate) fn lower_bound(&self, replicas_needed: usize) -> ElementLowerBound {
        let index = self.by_holder_count.len().checked_sub(replicas_needed);
        index.and_then(|entry_index| self.by_holder_count.get(entry_index)).cloned().unwrap_or_default()
    }

    /// Checks that a completed read may return `record`. `holder_count` is the number of replicas that are
    /// now known to hold the read's result, or `None` if later operations need not observe that result.
    pub(crate) fn check_read(
        &mut self,
        operation: &Operation,
        record: &Record,
        holder_count: Option<usize>,
    ) -> Verdict {
        let visible_members = self.members(record).map_err(|message| format!("{message}\n{operation}"))?;
        self.check_visible_members(operation, &visible_members)?;
        for lower_bound in self.by_holder_count.iter_mut().take(holder_count.unwrap_or_default()) {
            lower_bound.added.extend(&visible_members);
        }
        Ok(())
    }

    /// Records that a read-modify-write was acknowledged with `reply`, and that `holder_count` replicas have
    /// applied it.
    pub(crate) fn record_acknowledgment(
        &mut self,
        operation: &Operation,
        reply: &Reply,
        holder_count: usize,
    ) -> Verdict {
        let (member, is_added) = match (operation.action, reply) {
            (Action::AddMember, Reply::Integer(1)) | (Action::Push { .. }, Reply::Integer(1..)) => {
                (operation.tag.0, true)
            }
            (Action::RemoveMember { added_by }, Reply::Integer(1)) => (added_by.0, false),
            (Action::RemoveMember { .. }, Reply::Integer(0)) => return Ok(()),
            (Action::Pop { .. }, Reply::Bulk(value)) => (self.check_pop(operation, value)?, false),
            (Action::Pop { .. }, Reply::Null) => {
                return self.check_visible_members(operation, &BTreeSet::new());
            }
            _ => return Err(format!("unexpected reply {reply:?}\n{operation}")),
        };
        ensure!(
            self.addition_requested.contains(&member),
            "the operation removed a member that was never added\n{operation}"
        );
        if operation.is_affected_by_data_loss {
            return Ok(());
        }
        let record_in = |lower_bound: &mut ElementLowerBound| {
            if is_added {
                lower_bound.added.insert(member)
            } else {
                lower_bound.removed.insert(member)
            };
        };
        if operation.has_strict_quorum {
            self.by_holder_count.iter_mut().take(holder_count).for_each(record_in);
        }
        record_in(&mut self.acknowledged);
        if holder_count >= 2 {
            record_in(&mut self.acked_on_two_nodes);
            record_in(&mut self.still_on_two_nodes);
        }
        Ok(())
    }

    /// Checks a pop that returned `value`, and returns the popped member.
    fn check_pop(&mut self, operation: &Operation, value: &[u8]) -> Result<u64, String> {
        let member = last_marker_tag(value)
            .ok_or_else(|| format!("the pop returned the unknown value {value:?}\n{operation}"))?;
        self.removal_requested.insert(member);
        let is_resurrected =
            operation.element_bound.as_ref().is_some_and(|lower_bound| lower_bound.removed.contains(&member));
        ensure!(
            !is_resurrected,
            "the pop returned member #{member}, which was removed before the pop started\n{operation}"
        );
        let levels = operation.levels;
        let is_at_most_once =
            operation.constrains_later_operations() && levels.read.min(levels.write) >= Consistency::Quorum;
        ensure!(
            !is_at_most_once || self.delivered_members.insert(member),
            "member #{member} was popped twice\n{operation}"
        );
        Ok(member)
    }

    /// Checks the final state. `record` is the result of a read at ALL.
    pub(crate) fn check_final_state(&self, record: &Record) -> Verdict {
        self.check_against_bound(&self.members(record)?, &self.acknowledged)
    }

    /// Handles data loss on a replica. `replica_records` holds the key's record on each of its replicas after
    /// the loss. `node_records` holds the key's record on every node of the cluster, including fallbacks.
    pub(crate) fn handle_data_loss(
        &mut self,
        replica_records: &[Record],
        node_records: &[&Record],
        guarantee: SurvivalGuarantee,
        element_ids: &ElementIds,
    ) -> Verdict {
        self.delivered_members.clear();
        for holder_count in 1..=self.by_holder_count.len() {
            self.by_holder_count[holder_count - 1].retain_replicated(
                &replica_records.iter().collect::<Vec<&Record>>(),
                holder_count,
                element_ids,
            );
        }
        let guarantee = match guarantee {
            SurvivalGuarantee::StillOnTwoNodes => Some(&self.still_on_two_nodes),
            SurvivalGuarantee::AckedOnTwoNodes => Some(&self.acked_on_two_nodes),
            SurvivalGuarantee::Nothing => None,
        };
        if let Some(lower_bound) = guarantee {
            // Only additions are checked. A removal may leave no trace, because tombstone GC eventually
            // removes the member's tombstone.
            let is_present = |member: &u64| {
                node_records.iter().any(|record| reflects_addition(record, *member, element_ids))
            };
            self.check_no_member_lost(lower_bound, is_present).map_err(|message| {
                format!("writes that two nodes had acknowledged are gone after a node lost data: {message}")
            })?;
        }
        self.acknowledged.retain_replicated(node_records, 1, element_ids);
        self.acked_on_two_nodes.retain_replicated(node_records, 1, element_ids);
        self.still_on_two_nodes.retain_replicated(node_records, 2, element_ids);
        Ok(())
    }

    /// The live members of `record`. Fails if a member was never added, or occurs twice.
    fn members(&self, record: &Record) -> Result<BTreeSet<u64>, String> {
        let (mut members, kinds) =
            (BTreeSet::new(), [ElementKind::Set, ElementKind::List, ElementKind::Hash]);
        let elements = record.elements().into_iter();
        for element in elements.flat_map(|elements| kinds.into_iter().flat_map(|kind| elements.iter(kind, 0)))
        {
            // This short-lived field is no member.
            if element.id.kind == ElementKind::Hash && element.name().is_empty() {
                continue;
            }
            let member = last_marker_tag(element.name()).or_else(|| last_marker_tag(element.value()));
            let Some(member) = member.filter(|member| self.addition_requested.contains(member)) else {
                return Err(format!("found a member that was never added: {element:?}"));
            };
            ensure!(members.insert(member), "member #{member} occurs twice");
        }
        Ok(members)
    }

    /// Checks that `visible_members`, the set of members that the operation observed, reflects every addition
    /// and removal in the operation's lower bound.
    fn check_visible_members(&self, operation: &Operation, visible_members: &BTreeSet<u64>) -> Verdict {
        let lower_bound = operation.element_bound.as_deref();
        lower_bound
            .map_or(Ok(()), |lower_bound| self.check_against_bound(visible_members, lower_bound))
            .map_err(|message| format!("{message}\n{operation}"))
    }

    /// Checks that no member that `lower_bound` lists as added is lost, and that none that it lists as
    /// removed has reappeared.
    fn check_against_bound(
        &self,
        visible_members: &BTreeSet<u64>,
        lower_bound: &ElementLowerBound,
    ) -> Verdict {
        self.check_no_member_lost(lower_bound, |member| visible_members.contains(member))?;
        let resurrected_member = lower_bound.removed.iter().find(|member| visible_members.contains(member));
        ensure!(
            resurrected_member.is_none(),
            "member #{resurrected_member:?} was resurrected: {visible_members:?}"
        );
        Ok(())
    }

    /// Checks that every missing member was removed by a client, or may have been.
    fn check_no_member_lost(
        &self,
        lower_bound: &ElementLowerBound,
        is_present: impl Fn(&u64) -> bool,
    ) -> Verdict {
        let lost_members = lower_bound
            .added
            .iter()
            .filter(|member| !self.removal_requested.contains(member) && !is_present(member));
        let lost_members: Vec<&u64> = lost_members.collect();
        let unresolved_pop_count = self.unresolved_pops.len();
        ensure!(
            lost_members.len() <= unresolved_pop_count,
            "members {lost_members:?} are lost: no client removed them, and only {unresolved_pop_count} pops have no reply"
        );
        Ok(())
    }
}

/// Whether `record` reflects the addition of `member`: it contains the member, the member's tombstone, or a
/// trim watermark that supersedes the member.
fn reflects_addition(record: &Record, member: u64, element_ids: &ElementIds) -> bool {
    let elements = record.elements().zip(element_ids.get(&member));
    elements.is_some_and(|(elements, &(id, version))| {
        // A position can be reused below an older watermark, which then does not remove the member.
        let is_superseded = || !elements.clone().put(id, version, Some(&[0]));
        elements.version_of(id).is_some() || elements.is_below_watermark(id) && is_superseded()
    })
}

#[cfg(test)]
mod tests {
    use gyre_storage::{Body, Cell, Hlc, KeyRef, LIST_MIDDLE, Row};

    use super::*;

    #[test]
    fn a_trim_watermark_is_evidence_only_of_members_that_are_older() {
        let version = |hlc| Version { hlc: Hlc(hlc), node: 1 };
        let record = Record::from_row(&Row {
            key: KeyRef::new(0, b"queue"),
            // The watermark of actor 0 for the right side of the list.
            cell: Cell::Element { id: ElementId { kind: ElementKind::Metadata, raw: 2 << 64 } },
            version: version(5),
            expiry: None,
            body: Body::Value(&u64::MAX.to_be_bytes()),
        });
        let id = ElementId { kind: ElementKind::List, raw: u128::from(LIST_MIDDLE) << 64 };
        let element_ids = ElementIds::from([(1, (id, version(4))), (2, (id, version(6)))]);
        assert!(reflects_addition(&record, 1, &element_ids));
        assert!(!reflects_addition(&record, 2, &element_ids));
    }
}
