//! The data types for model checking a ring transition: sets of nodes, the steps of the transition, events,
//! and the state between two events. The model has one key and one write to it, whose result is called *the
//! row* (see `main.rs`).

use std::fmt;
use std::ops::BitOr;

/// A set of nodes, as a bitmask in the form that the server's `Quorum` type uses. A single node is
/// represented as a set with one element.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct NodeSet(pub(crate) u8);

impl NodeSet {
    /// The nodes named by these letters, from A to E.
    pub(crate) fn from_letters(letters: &str) -> NodeSet {
        NodeSet(letters.bytes().fold(0, |mask, letter| mask | 1 << (letter - b'A')))
    }

    pub(crate) fn contains(self, node: NodeSet) -> bool {
        self.0 & node.0 != 0
    }

    pub(crate) fn without(self, excluded_nodes: NodeSet) -> NodeSet {
        NodeSet(self.0 & !excluded_nodes.0)
    }

    pub(crate) fn count(self) -> usize {
        self.0.count_ones() as usize
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = NodeSet> {
        (0..NODES_MAX).map(|index| NodeSet(1 << index)).filter(move |node| self.contains(*node))
    }

    /// The array index of a single node.
    pub(crate) fn index(self) -> usize {
        self.0.trailing_zeros() as usize
    }
}

impl BitOr for NodeSet {
    type Output = NodeSet;

    fn bitor(self, other: NodeSet) -> NodeSet {
        NodeSet(self.0 | other.0)
    }
}

impl fmt::Debug for NodeSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.iter().try_for_each(|node| write!(f, "{}", ["A", "B", "C", "D", "E"][node.index()]))
    }
}

pub(crate) const NODES_MAX: usize = 5;

/// A step of the transition. The variants are declared in the order in which they can be decided.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Step {
    /// The old owners serve requests, as if there were no transition, while data streams to the new owners.
    Streaming,
    /// Requests need a quorum of both the old and the new owners, while a final anti-entropy pass runs.
    Joint,
    /// The new owners serve requests.
    Completed,
    /// The old owners serve requests, as they did before the transition. Like `Completed`, this step is
    /// final.
    Canceled,
}

/// The state of the model's only write. A timeout needs no variant: a write that has timed out stays
/// `Running`, and its coordinator takes no further action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Write {
    Unsent,
    /// `view` is the latest step that the write's coordinator knows of, and `acked` is the set of nodes that
    /// have acknowledged the write.
    Running {
        view: Step,
        acked: NodeSet,
    },
    /// The write was acknowledged to the client, or a read has returned its value. Every later read must find
    /// the write.
    Visible,
}

/// The state of the current read. The model has two reads, one after the other. The first is concurrent with
/// the write, and may or may not find the row. As soon as the write is `Visible`, the second read replaces
/// the first, and this second read must find the row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Read {
    Unsent,
    /// `view` is the latest step that the read's coordinator knows of. Of the nodes in `responded`, those in
    /// `holders` had the row, and those in `repaired` received it by read repair.
    Running {
        view: Step,
        responded: NodeSet,
        holders: NodeSet,
        repaired: NodeSet,
    },
    /// The read has ended with a result that the protocol allows.
    Ended,
    /// The second read ended without the row, which is the violation that the model checker searches for.
    Missed,
}

/// The complete state between two events.
#[derive(Clone, Copy, Debug)]
pub(crate) struct State {
    pub(crate) step: Step,
    /// The nodes that hold the written row.
    pub(crate) holders: NodeSet,
    /// Old owners that have set their fence, and so reject coordinators that have not learned of the step
    /// `Joint`.
    pub(crate) fenced_owners: NodeSet,
    /// Old owners that have deleted the key after losing ownership of it.
    pub(crate) owners_that_deleted_key: NodeSet,
    /// For each node, the old owners with which it has completed anti-entropy after those owners were fenced.
    pub(crate) synced_with: [NodeSet; NODES_MAX],
    pub(crate) write: Write,
    pub(crate) read: Read,
}

/// The state before any event.
pub(crate) const INITIAL_STATE: State = State {
    step: Step::Streaming,
    holders: NodeSet(0),
    fenced_owners: NodeSet(0),
    owners_that_deleted_key: NodeSet(0),
    synced_with: [NodeSet(0); NODES_MAX],
    write: Write::Unsent,
    read: Read::Unsent,
};

impl State {
    /// Packs the state into 16 bytes, because the model checker keeps millions of states in memory. No two
    /// states have the same packed form.
    pub(crate) fn packed(&self) -> u128 {
        let [a, b, c, d, e] = self.synced_with.map(|nodes| nodes.0);
        let [write, acked] = match self.write {
            Write::Unsent => [0; 2],
            Write::Visible => [1, 0],
            Write::Running { view, acked } => [2 + view as u8, acked.0],
        };
        let [read, responded, read_holders, repaired] = match self.read {
            Read::Unsent => [0; 4],
            Read::Ended => [1, 0, 0, 0],
            Read::Missed => [2, 0, 0, 0],
            Read::Running { view, responded, holders: read_holders, repaired } => {
                [3 + view as u8, responded.0, read_holders.0, repaired.0]
            }
        };
        let [step, holders, fenced_owners, owners_that_deleted_key] =
            [self.step as u8, self.holders.0, self.fenced_owners.0, self.owners_that_deleted_key.0];
        u128::from_le_bytes([
            step,
            holders,
            fenced_owners,
            owners_that_deleted_key,
            a,
            b,
            c,
            d,
            e,
            write,
            acked,
            read,
            responded,
            read_holders,
            repaired,
            0,
        ])
    }
}

/// An event of the model.
#[allow(dead_code, reason = "the fields are only printed, in a counterexample")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// The transition moves to this step.
    Decide(Step),
    /// This old owner sets its fence.
    Fence(NodeSet),
    /// The new owner `node` completes anti-entropy with the old owner `source`.
    AntiEntropy { node: NodeSet, source: NodeSet },
    /// This node deletes the key, which it does not own after the transition.
    DeleteKey(NodeSet),
    /// The write starts at a coordinator whose latest known step is `view`.
    BeginWrite { view: Step },
    /// This node stores the row and acknowledges it to the write's coordinator.
    Store(NodeSet),
    /// The write is acknowledged to the client.
    Acknowledge,
    /// A read starts at a coordinator whose latest known step is `view`.
    BeginRead { view: Step },
    /// This node responds to the read.
    Query(NodeSet),
    /// This node receives the row by read repair.
    Repair(NodeSet),
    /// The read returns the row.
    ReturnRow,
    /// The read ends without having found the row.
    ReturnNothing,
}

/// A deliberate bug, which the model checker must find. Each variant removes one rule of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PlantedBug {
    /// The old owners are never fenced, and the new owners run anti-entropy with them anyway.
    NoFences,
    /// In the step `Joint`, a read is sent to all owners, but needs only a quorum of the old owners.
    JointReadsNeedOnlyOldQuorum,
    /// In the step `Joint`, a write is sent to all owners, but needs only a quorum of the old owners.
    JointWritesNeedOnlyOldQuorum,
    /// In the step `Joint`, a read is sent only to the old owners. This is a common way to migrate data:
    /// write to the old and the new owners, read from the old owners, run anti-entropy once, and then switch
    /// to the new owners.
    JointReadsQueryOnlyOldOwners,
    /// A new owner runs anti-entropy with one fewer old owner than the protocol requires, and may skip old
    /// owners that are leaving.
    OneSourceFewer,
    /// New owners skip anti-entropy.
    NewOwnersSkipRepair,
    /// Owners that keep the key skip anti-entropy, even though the transition reduces the number of nodes
    /// that a quorum needs.
    RemainingOwnersSkipRepair,
    /// Former owners that have deleted the key keep replying to coordinators that have not learned that the
    /// transition is complete.
    RespondsAfterDeletion,
}
