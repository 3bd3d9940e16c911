//! The events of the discrete-event simulation, and the node that each one targets. The *owner* of a link is
//! the worker that opened it.

use futures_channel::oneshot;
use gyre_cluster::control::StorageJob;
use gyre_cluster::coordinator::{CompletionTag, OpId, Tag};
use gyre_cluster::key::KeyBuf;
use gyre_cluster::message::ScanRange;
use gyre_cluster::topology::DatabaseRange;
use gyre_storage::{SlotSet, Version};

use crate::fault::FaultEvent;
use crate::network::{LinkIndex, Packet, WorkerAddress};
use crate::queue::{Micros, Queue};

/// A scheduled event.
#[derive(Debug)]
pub(crate) enum Event {
    /// A message arrives.
    Packet(Packet),
    /// A link's timeout expires. If the link's messages still cannot be delivered, the owner closes the link.
    LinkTimeout { link: LinkIndex, connection: u32 },
    /// The owner of a link detects that the link is down.
    LinkBroken { link: LinkIndex, connection: u32 },
    /// The owner of a disconnected link tries to reconnect.
    Dial { link: LinkIndex },
    /// An event for the worker that `address` identifies. `generation` is the number of times that the node
    /// had started or stopped when the event was scheduled. If that number has changed since then, the event
    /// belongs to a process that has stopped, and is ignored.
    Worker { address: WorkerAddress, generation: u32, payload: WorkerEvent },
    /// An event for a whole node. Like an event for a worker, it is ignored if the node's `generation` has
    /// changed.
    Node { node: usize, generation: u32, payload: NodeEvent },
    /// A client's operation reaches its node.
    Invoke { node: usize, tag: Tag },
    /// A client sends its next operation, or several at once.
    ClientStep { client: usize },
    /// A client's timeout for an operation expires.
    ClientTimeout { tag: Tag },
    /// A fault starts or ends.
    Fault(FaultEvent),
    /// A `FLUSHDB` starts.
    FlushDb,
}

/// An event that a worker waits for.
#[derive(Debug)]
pub(crate) enum WorkerEvent {
    /// The worker's batch has reached the disk.
    Commit,
    /// The operations that wait for the batch are notified before it has reached the disk. Only a planted bug
    /// (a deliberate defect that tests the checkers) causes this event.
    EarlyAcknowledgment,
    /// A timer of the worker's coordinator fires. It was set for the time `at`.
    Tick { at: u64 },
    /// The timer of a sleeping task fires.
    Timer(oneshot::Sender<()>),
    /// A record was read from the disk.
    RecordRead { completion: CompletionTag, key: KeyBuf, applied_chunk_count: u32 },
    /// A request to the store has failed before it was added to a batch.
    StoreFailed { completion: CompletionTag },
    /// A page of keys was scanned.
    PageScanned { completion: CompletionTag, range: ScanRange },
    /// The keys of some slots were counted.
    KeysCounted { completion: CompletionTag, slots: SlotSet },
    /// A flush version (the version up to which `FLUSHDB` deletes all rows) was persisted.
    FlushVersionStored { completion: CompletionTag, databases: DatabaseRange, version: Version },
    /// An operation has acquired the lock that it waited for.
    Locked { op: OpId, key_hash: u64 },
}

/// A background event of a node.
#[derive(Debug)]
pub(crate) enum NodeEvent {
    /// Syncs all data to stable storage.
    Sync,
    /// Drops superseded rows.
    Compact,
    /// A timer of the control plane fires. It was set for the time `at`.
    Control { at: u64 },
    /// The fence for `epoch` has taken effect: the workers reject requests that were routed according to the
    /// ring of an earlier epoch, and all rows that they accepted before the fence are on disk.
    Fenced { epoch: u64 },
    /// A background job of the control plane has completed, after the given duration.
    Job { job: Box<StorageJob>, duration: Micros },
}

impl Event {
    /// The node that must be running to handle this event, if any. `nodes` is the size of the cluster. A
    /// paused node receives the event when it resumes.
    pub(crate) fn node(&self, nodes: usize) -> Option<usize> {
        match self {
            Event::Packet(packet) => Some(packet.receiver(nodes)),
            Event::LinkTimeout { link, .. } | Event::LinkBroken { link, .. } | Event::Dial { link } => {
                Some(link.owner(nodes).node)
            }
            Event::Worker { address, .. } => Some(address.node),
            Event::Node { node, .. } | Event::Invoke { node, .. } => Some(*node),
            Event::ClientStep { .. } | Event::ClientTimeout { .. } | Event::Fault(_) | Event::FlushDb => None,
        }
    }

    /// Adds this event to the *trace hash*, a hash of all events so far. Comparing trace hashes shows whether
    /// two runs of one seed were identical.
    pub(crate) fn add_to_trace_hash<E>(&self, queue: &mut Queue<E>) {
        let (kind, detail) = match self {
            Event::Packet(packet) => {
                queue.hash_bytes(&packet.bytes);
                queue.hash_word(packet.clock.0);
                (1, u64::from(packet.link.0))
            }
            Event::LinkTimeout { link, .. } => (2, u64::from(link.0)),
            Event::LinkBroken { link, .. } => (3, u64::from(link.0)),
            Event::Dial { link } => (4, u64::from(link.0)),
            Event::Worker { address, payload, .. } => {
                (5, (address.node * 64 + address.worker * 32 + payload.trace_code()) as u64)
            }
            Event::Node { node, .. } => (6, *node as u64),
            Event::Invoke { tag, .. } => (7, tag.0),
            Event::ClientStep { client } => (8, *client as u64),
            Event::ClientTimeout { tag } => (9, tag.0),
            Event::Fault(_) => (10, 0),
            Event::FlushDb => (11, 0),
        };
        queue.hash_word(kind << 56 | detail);
    }
}

impl WorkerEvent {
    /// The number that represents this kind of event in the trace hash.
    fn trace_code(&self) -> usize {
        match self {
            WorkerEvent::Commit | WorkerEvent::StoreFailed { .. } => 1,
            WorkerEvent::Tick { .. } => 2,
            WorkerEvent::RecordRead { .. } => 3,
            WorkerEvent::PageScanned { .. } => 4,
            WorkerEvent::KeysCounted { .. } => 5,
            WorkerEvent::FlushVersionStored { .. } => 6,
            WorkerEvent::Locked { .. } => 7,
            WorkerEvent::EarlyAcknowledgment => 8,
            WorkerEvent::Timer(_) => 9,
        }
    }
}
