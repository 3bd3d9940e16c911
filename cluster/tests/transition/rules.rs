//! The rules of the model of a ring transition: which events can happen in each state, and which state each
//! event leads to. The model has one key and one write to it, whose result is called *the row* (see
//! `main.rs`).

use crate::state::{Event, NodeSet, PlantedBug, Read, State, Step, Write};
use gyre_cluster::level::{Consistency, Quorum};

/// The model of one ring transition.
pub(crate) struct Model {
    /// The key's owners before the transition.
    old: NodeSet,
    /// The key's owners after the transition.
    new: NodeSet,
    /// Old owners that were declared dead. They are neither fenced nor used for anti-entropy. They may in
    /// fact still be running, so they reply to coordinators that reach them.
    dead_owners: NodeSet,
    bug: Option<PlantedBug>,
    old_quorum: Quorum,
    new_quorum: Quorum,
    /// The quorum of old owners (*sources*) with which a new owner must finish anti-entropy before the
    /// transition can complete.
    source_quorum: Quorum,
}

impl Model {
    pub(crate) fn new(old: &str, new: &str, dead_owners: &str, bug: Option<PlantedBug>) -> Model {
        let [old, new, dead_owners] = [old, new, dead_owners].map(NodeSet::from_letters);
        let majority = |owners: NodeSet| Consistency::Quorum.needed(owners.count());
        // Any set of `sources_needed` old owners intersects every majority of the old owners.
        let sources_needed = old.count() - majority(old) + 1;
        // The sources must also include every old owner that is not a new owner, unless it was declared dead.
        let leaving_owners = old.without(new | dead_owners);
        let source_quorum = if bug == Some(PlantedBug::OneSourceFewer) {
            Quorum::of(u16::from(old.0), sources_needed - 1)
        } else {
            Quorum::of(u16::from(old.0), sources_needed)
                .joint_with(Quorum::of(u16::from(leaving_owners.0), leaving_owners.count()))
        };
        let [old_quorum, new_quorum] =
            [old, new].map(|owners| Quorum::of(u16::from(owners.0), majority(owners)));
        Model { old, new, dead_owners, bug, old_quorum, new_quorum, source_quorum }
    }

    fn has_bug(&self, bug: PlantedBug) -> bool {
        self.bug == Some(bug)
    }

    /// Appends every event that can happen in `state`, with the state that the event leads to, to
    /// `successors`.
    pub(crate) fn push_events(&self, state: &State, successors: &mut Vec<(Event, State)>) {
        self.push_decision_events(state, successors);
        self.push_anti_entropy_events(state, successors);
        self.push_deletion_events(state, successors);
        self.push_write_events(state, successors);
        self.push_read_events(state, successors);
    }

    /// Appends the events in which the next step of the transition is decided.
    fn push_decision_events(&self, state: &State, successors: &mut Vec<(Event, State)>) {
        let steps: &[Step] = match state.step {
            Step::Streaming => &[Step::Joint, Step::Canceled],
            Step::Joint if self.is_anti_entropy_complete(state) => &[Step::Completed, Step::Canceled],
            Step::Joint => &[Step::Canceled],
            Step::Completed | Step::Canceled => &[],
        };
        successors.extend(steps.iter().map(|step| (Event::Decide(*step), State { step: *step, ..*state })));
    }

    /// Whether every new owner has completed anti-entropy with enough old owners. A node that is both an old
    /// and a new owner needs anti-entropy only if a majority of the new owners is smaller than a majority of
    /// the old owners. Once such a node is fenced, it counts itself as one of the required old owners.
    fn is_anti_entropy_complete(&self, state: &State) -> bool {
        let majority_shrinks = self.new_quorum.needed() < self.old_quorum.needed();
        self.new.iter().all(|node| {
            let needs_anti_entropy = if self.old.contains(node) {
                majority_shrinks && !self.has_bug(PlantedBug::RemainingOwnersSkipRepair)
            } else {
                !self.has_bug(PlantedBug::NewOwnersSkipRepair)
            };
            let self_as_source = if state.fenced_owners.contains(node) { node } else { NodeSet(0) };
            !needs_anti_entropy
                || self
                    .source_quorum
                    .is_met_with(u16::from((state.synced_with[node.index()] | self_as_source).0))
        })
    }

    /// Appends the events in which an old owner sets its fence, or a new owner runs anti-entropy with a
    /// fenced old owner. Real anti-entropy copies rows in both directions. The model copies the row only to
    /// the new owner, because additional copies would make reads more likely to find the row, and so could
    /// hide a bug in the protocol.
    fn push_anti_entropy_events(&self, state: &State, successors: &mut Vec<(Event, State)>) {
        if state.step != Step::Joint {
            return;
        }
        let live_old_owners = self.old.without(self.dead_owners);
        let available_sources =
            if self.has_bug(PlantedBug::NoFences) { live_old_owners } else { state.fenced_owners };
        for node in live_old_owners.without(available_sources).iter() {
            successors
                .push((Event::Fence(node), State { fenced_owners: state.fenced_owners | node, ..*state }));
        }
        for node in self.new.iter() {
            for source in available_sources.without(node).iter() {
                let mut successor = *state;
                successor.synced_with[node.index()] = state.synced_with[node.index()] | source;
                if state.holders.contains(source) {
                    successor.holders = state.holders | node;
                }
                successors.push((Event::AntiEntropy { node, source }, successor));
            }
        }
    }

    /// Appends the events in which a node deletes the key, because the transition has ended and the node is
    /// not an owner of the key.
    fn push_deletion_events(&self, state: &State, successors: &mut Vec<(Event, State)>) {
        // Until the step `Completed`, every request needs a quorum of the old owners, and that alone ensures
        // that reads find the write. After a cancellation, the nodes that would have become owners can
        // therefore delete the key and still reply to later requests. After a completed transition, in
        // contrast, a former owner that has deleted the key must reject requests from coordinators that have
        // not learned of the step `Completed`.
        let (former_owners, rejects_requests) = match state.step {
            Step::Streaming | Step::Joint => return,
            Step::Completed => (self.old.without(self.new), true),
            Step::Canceled => (self.new.without(self.old), false),
        };
        for node in former_owners.iter() {
            let owners_that_deleted_key = if rejects_requests {
                state.owners_that_deleted_key | node
            } else {
                state.owners_that_deleted_key
            };
            successors.push((
                Event::DeleteKey(node),
                State { owners_that_deleted_key, holders: state.holders.without(node), ..*state },
            ));
        }
    }

    /// The steps that can be a coordinator's *view*, which is the latest step that it knows of. These are the
    /// current step and all earlier ones. `Completed` sorts before `Canceled` in `Step`, but a canceled
    /// transition never went through `Completed`, so that step is excluded after a cancellation.
    fn possible_views(state: &State) -> impl Iterator<Item = Step> {
        let latest_step = state.step;
        [Step::Streaming, Step::Joint, Step::Completed, Step::Canceled].into_iter().filter(move |step| {
            *step <= latest_step && (*step != Step::Completed || latest_step == Step::Completed)
        })
    }

    /// Whether `node` replies to a coordinator whose latest known step is `view`.
    fn responds(&self, state: &State, node: NodeSet, view: Step) -> bool {
        let has_deleted_key =
            state.owners_that_deleted_key.contains(node) && !self.has_bug(PlantedBug::RespondsAfterDeletion);
        !(state.fenced_owners.contains(node) && view < Step::Joint
            || has_deleted_key && view < Step::Completed)
    }

    /// The quorum for a request from a coordinator whose latest known step is `view`. If `old_owners_suffice`
    /// is `true` (a deliberate bug, see `PlantedBug`), a request in the step `Joint` needs only a quorum of
    /// the old owners.
    fn quorum_for(&self, view: Step, old_owners_suffice: bool) -> Quorum {
        match view {
            Step::Joint if !old_owners_suffice => self.old_quorum.joint_with(self.new_quorum),
            Step::Streaming | Step::Joint | Step::Canceled => self.old_quorum,
            Step::Completed => self.new_quorum,
        }
    }

    /// Appends the events that start or advance the write.
    fn push_write_events(&self, state: &State, successors: &mut Vec<(Event, State)>) {
        let (view, acked) = match state.write {
            Write::Visible => return,
            Write::Unsent => {
                successors.extend(Model::possible_views(state).map(|view| {
                    let write = Write::Running { view, acked: NodeSet(0) };
                    (Event::BeginWrite { view }, State { write, ..*state })
                }));
                return;
            }
            Write::Running { view, acked } => (view, acked),
        };
        let targets = match view {
            // In the step `Streaming`, the real server does not send writes to the new owners, but streaming
            // may copy the row to them at any time. The model covers that by including the new owners among
            // the targets.
            Step::Streaming | Step::Joint => self.old | self.new,
            Step::Completed => self.new,
            Step::Canceled => self.old,
        };
        for node in targets.without(acked).iter().filter(|node| self.responds(state, *node, view)) {
            let write = Write::Running { view, acked: acked | node };
            successors.push((Event::Store(node), State { write, holders: state.holders | node, ..*state }));
        }
        if self
            .quorum_for(view, self.has_bug(PlantedBug::JointWritesNeedOnlyOldQuorum))
            .is_met_with(u16::from(acked.0))
        {
            successors
                .push((Event::Acknowledge, State { write: Write::Visible, read: Read::Unsent, ..*state }));
        }
    }

    /// Appends the events that start or advance the current read.
    fn push_read_events(&self, state: &State, successors: &mut Vec<(Event, State)>) {
        let (view, responded, holders, repaired) = match state.read {
            Read::Ended | Read::Missed => return,
            Read::Unsent => {
                successors.extend(Model::possible_views(state).map(|view| {
                    let [responded, holders, repaired] = [NodeSet(0); 3];
                    let read = Read::Running { view, responded, holders, repaired };
                    (Event::BeginRead { view }, State { read, ..*state })
                }));
                return;
            }
            Read::Running { view, responded, holders, repaired } => (view, responded, holders, repaired),
        };
        let queries_only_old_owners = self.has_bug(PlantedBug::JointReadsQueryOnlyOldOwners);
        let quorum = self.quorum_for(
            view,
            queries_only_old_owners || self.has_bug(PlantedBug::JointReadsNeedOnlyOldQuorum),
        );
        if !quorum.is_met_with(u16::from(responded.0)) {
            let targets = match view {
                Step::Joint if !queries_only_old_owners => self.old | self.new,
                Step::Streaming | Step::Joint | Step::Canceled => self.old,
                Step::Completed => self.new,
            };
            for node in targets.without(responded).iter().filter(|node| self.responds(state, *node, view)) {
                let holders = if state.holders.contains(node) { holders | node } else { holders };
                let read = Read::Running { view, responded: responded | node, holders, repaired };
                successors.push((Event::Query(node), State { read, ..*state }));
            }
        } else if holders == NodeSet(0) {
            let read = if state.write == Write::Visible { Read::Missed } else { Read::Ended };
            successors.push((Event::ReturnNothing, State { read, ..*state }));
        } else {
            // Read repair: the read returns the row only once a quorum holds it, so that a later read cannot
            // miss a row that this read has returned.
            let nodes_without_row = responded.without(holders | repaired);
            for node in nodes_without_row.iter().filter(|node| self.responds(state, *node, view)) {
                let read = Read::Running { view, responded, holders, repaired: repaired | node };
                successors
                    .push((Event::Repair(node), State { read, holders: state.holders | node, ..*state }));
            }
            if quorum.is_met_with(u16::from((holders | repaired).0)) {
                let read = if state.write == Write::Visible { Read::Ended } else { Read::Unsent };
                successors.push((Event::ReturnRow, State { write: Write::Visible, read, ..*state }));
            }
        }
    }
}
