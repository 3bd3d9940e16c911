//! The types of the model: nodes, steps, and the state between two events.

use std::fmt;
use std::ops::BitOr;

/// A set of nodes, as the bit mask that `Quorum` takes. A single node is a set of one.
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

    pub(crate) fn without(self, others: NodeSet) -> NodeSet {
        NodeSet(self.0 & !others.0)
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

/// The last decided step of the transition, ordered by epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Step {
    /// The old owners serve requests, as if there were no transition, while data streams to the new owners.
    Streaming,
    /// Requests need a quorum of both the old and the new owners, while a final anti-entropy pass runs.
    Bridge,
    /// The new owners serve requests.
    Closed,
    /// The old owners serve requests, as before. This step and `Closed` are final.
    Canceled,
}

/// The single write. A coordinator that times out needs no state of its own: it just takes no further action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Write {
    Unsent,
    /// `view` is the latest step its coordinator knows.
    Running {
        view: Step,
        acked: NodeSet,
    },
    /// Acknowledged, or returned by a read. Every later read must find the write.
    Known,
}

/// The current read: the first until the write is `Known`, the second afterward.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Read {
    Unsent,
    /// Of the nodes in `responded`, those in `holding` had the row, and those in `repaired` received it from
    /// this read.
    Running {
        view: Step,
        responded: NodeSet,
        holding: NodeSet,
        repaired: NodeSet,
    },
    Ended,
    /// The second read ended without the row, which violates the invariant.
    Missed,
}

/// The complete state between two events.
#[derive(Clone, Copy, Debug)]
pub(crate) struct State {
    pub(crate) step: Step,
    /// The nodes that hold the written row.
    pub(crate) holding: NodeSet,
    pub(crate) fenced: NodeSet,
    /// Old owners that have deleted the key after losing ownership of it.
    pub(crate) deleted: NodeSet,
    /// For each node, the owners with which it has completed anti-entropy since they were fenced.
    pub(crate) synced_with: [NodeSet; NODES_MAX],
    pub(crate) write: Write,
    pub(crate) read: Read,
}

pub(crate) const START: State = State {
    step: Step::Streaming,
    holding: NodeSet(0),
    fenced: NodeSet(0),
    deleted: NodeSet(0),
    synced_with: [NodeSet(0); NODES_MAX],
    write: Write::Unsent,
    read: Read::Unsent,
};

impl State {
    /// Packs the state injectively into 16 bytes, since millions are kept.
    pub(crate) fn packed(&self) -> u128 {
        let [a, b, c, d, e] = self.synced_with.map(|nodes| nodes.0);
        let [write, acked] = match self.write {
            Write::Unsent => [0; 2],
            Write::Known => [1, 0],
            Write::Running { view, acked } => [2 + view as u8, acked.0],
        };
        let [read, responded, holding, repaired] = match self.read {
            Read::Unsent => [0; 4],
            Read::Ended => [1, 0, 0, 0],
            Read::Missed => [2, 0, 0, 0],
            Read::Running { view, responded, holding, repaired } => {
                [3 + view as u8, responded.0, holding.0, repaired.0]
            }
        };
        let [step, holders, fenced, deleted] =
            [self.step as u8, self.holding.0, self.fenced.0, self.deleted.0];
        u128::from_le_bytes([
            step, holders, fenced, deleted, a, b, c, d, e, write, acked, read, responded, holding, repaired,
            0,
        ])
    }
}

/// An event of the model.
#[allow(dead_code, reason = "the fields are only printed, in a counterexample")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    Decide(Step),
    Fence(NodeSet),
    AntiEntropy { node: NodeSet, source: NodeSet },
    DeleteKey(NodeSet),
    BeginWrite { view: Step },
    Store(NodeSet),
    Acknowledge,
    BeginRead { view: Step },
    Query(NodeSet),
    Repair(NodeSet),
    ReturnRow,
    ReturnNothing,
}

/// A planted bug: one rule of the protocol is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PlantedBug {
    /// Owners run anti-entropy before the old owners are fenced.
    NoFences,
    /// In Bridge, a read is sent to all owners but counts only the old ones.
    BridgeReadsCountOld,
    /// In Bridge, a write is sent to all owners but counts only the old ones.
    BridgeWritesCountOld,
    /// The common approach: write to both sets, read from the old owners, run anti-entropy once, then switch.
    BridgeReadsQueryOld,
    /// Anti-entropy needs one old owner fewer, and need not include all that leave.
    OneSourceFewer,
    /// New owners skip anti-entropy.
    NewOwnersSkipRepair,
    /// Owners that stay skip anti-entropy even though the majority shrinks.
    RemainingOwnersSkipRepair,
    /// Owners that have deleted the key keep replying to coordinators with an outdated step.
    RespondsAfterDeletion,
}
