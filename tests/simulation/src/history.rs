//! The complete history of client operations and their outcomes, indexed by tag (an operation's unique
//! number).

use std::collections::BTreeSet;
use std::fmt;

use gyre_cluster::coordinator::Tag;
use gyre_cluster::message::Levels;
use gyre_storage::{KeyRef, Version};

use crate::checkers::{ElementLowerBound, LowerBound, SiblingLowerBound};
use crate::queue::{Micros, SECOND};

/// Which operations clients run on a key. This determines the invariants that are checked for the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum KeyKind {
    /// Blind writes, deletions and reads.
    Register,
    /// Blind writes with an expiry, changes of the expiry, deletions and reads.
    Expiring,
    /// Increments and reads.
    Counter,
    /// Reads, and APPENDs that each add the operation's tag to the value.
    Log,
    /// SET NX, and deletion by the lock holder.
    Lock,
    /// All operations on strings without an expiry, at STRICT QUORUM.
    String,
    /// Writes and deletions with causal contexts, and reads.
    Siblings,
    /// Additions and removals of set members, and reads.
    Set,
    /// Pushes and pops on a list that stays nearly empty.
    Queue,
    /// Operations of every kind, on the same key.
    Mixed,
}

impl KeyKind {
    pub(crate) const ALL: [KeyKind; 10] = [
        KeyKind::Register,
        KeyKind::Expiring,
        KeyKind::Counter,
        KeyKind::Log,
        KeyKind::Lock,
        KeyKind::String,
        KeyKind::Siblings,
        KeyKind::Set,
        KeyKind::Queue,
        KeyKind::Mixed,
    ];
}

/// A key that the clients use. Its name consists of its kind and its index, for example `counter-7`.
#[derive(Clone, Debug)]
pub(crate) struct Key {
    pub(crate) name: Vec<u8>,
    pub(crate) kind: KeyKind,
    pub(crate) db: u8,
}

impl Key {
    pub(crate) fn new(index: usize, kind: KeyKind) -> Key {
        Key { name: format!("{kind:?}-{index}").to_lowercase().into_bytes(), kind, db: 0 }
    }

    /// Parses the key's index from the end of its name.
    pub(crate) fn index_of(name: &[u8]) -> Option<usize> {
        let dash = name.iter().position(|&byte| byte == b'-')?;
        std::str::from_utf8(&name[dash + 1..]).ok()?.parse().ok()
    }

    pub(crate) fn key_ref(&self) -> KeyRef<'_> {
        KeyRef::new(self.db, &self.name)
    }
}

/// The command that an operation runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Get,
    /// SET of a value that contains the operation's tag, with an optional TTL in milliseconds.
    Set {
        ttl_ms: Option<u64>,
    },
    /// A deletion that does not read the key first, and is therefore a blind write.
    Delete,
    /// INCRBY.
    Increment {
        delta: i64,
    },
    /// APPEND of the operation's tag.
    Append,
    /// Acquires a lock: SET NX of a value that contains the operation's tag.
    Acquire,
    /// Releases a lock: deletes the key if it still has the value that operation `holder` wrote.
    Release {
        holder: Tag,
    },
    /// GETDEL.
    GetDelete,
    /// GETEX, which sets a TTL in milliseconds or removes the expiry.
    GetExpire {
        ttl_ms: Option<u64>,
    },
    /// VC.GET.
    GetSiblings,
    /// VC.SET of a value that contains the operation's tag, with an optional TTL in milliseconds. Uses the
    /// causal context that operation `context_from` returned, or no context if that field is `None`.
    SetSibling {
        context_from: Option<Tag>,
        ttl_ms: Option<u64>,
    },
    /// VC.DEL with the causal context that operation `context_from` returned.
    DeleteSiblings {
        context_from: Tag,
    },
    /// SADD of the operation's tag.
    AddMember,
    /// SREM of the member that operation `added_by` added.
    RemoveMember {
        added_by: Tag,
    },
    /// RPUSH or LPUSH of a value that contains the operation's tag.
    Push {
        is_left: bool,
    },
    /// LPOP or RPOP.
    Pop {
        is_left: bool,
    },
}

impl Action {
    pub(crate) fn is_read(self) -> bool {
        matches!(self, Action::Get | Action::GetSiblings)
    }

    /// Whether the action is a read-modify-write.
    pub(crate) fn is_rmw(self) -> bool {
        !self.is_read() && !matches!(self, Action::Set { .. } | Action::Delete)
    }
}

/// How an operation ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OperationStatus {
    /// The operation has not ended yet.
    Pending,
    /// The operation succeeded.
    Done,
    /// A read-modify-write succeeded without writing anything, for example a SET NX of a key that exists.
    NoEffect,
    /// Too few replicas were alive; nothing was sent.
    Unavailable,
    /// Too few replicas replied; the outcome is unknown.
    TimedOut,
    /// The node was overloaded; nothing was sent.
    Overloaded,
    /// The node stopped, so the outcome will never be reported.
    Lost,
}

/// One operation of a client.
#[derive(Clone, Debug)]
pub(crate) struct Operation {
    pub(crate) tag: Tag,
    /// The index of the client. `None` for the reads that the simulation itself runs in its final checks,
    /// after all clients have stopped.
    pub(crate) client: Option<usize>,
    pub(crate) node: usize,
    pub(crate) worker: usize,
    pub(crate) key: usize,
    pub(crate) action: Action,
    pub(crate) levels: Levels,
    /// When the node started the operation.
    pub(crate) started_at: Option<Micros>,
    pub(crate) ended_at: Option<Micros>,
    pub(crate) status: OperationStatus,
    /// The expiry time that the operation sets, in Unix milliseconds.
    pub(crate) expiry_ms: Option<u64>,
    /// The version of the row that the operation wrote or read.
    pub(crate) version: Option<Version>,
    /// The counter value that the operation observed.
    pub(crate) counter_value: Option<i64>,
    /// The oldest version and the lowest counter value that the operation may observe, given the operations
    /// that had ended before it started.
    pub(crate) lower_bound: LowerBound,
    /// The version of a write that was acknowledged before the operation started. If the operation is a blind
    /// write, it must get a greater version than this one.
    pub(crate) version_to_supersede: Version,
    /// The greatest version that a `FLUSHDB` had deleted before the operation started. The operation must not
    /// observe that version or an older one.
    pub(crate) flush_version: Version,
    /// The sibling writes and deletions that the operation must observe.
    pub(crate) sibling_bound: Option<Box<SiblingLowerBound>>,
    /// The additions and removals of set or queue elements that the operation must observe.
    pub(crate) element_bound: Option<Box<ElementLowerBound>>,
    /// Whether only the key's own replicas count toward the operation's quorum, so that the quorum overlaps
    /// with those of other such operations.
    pub(crate) has_strict_quorum: bool,
    /// Whether a replica of the key lost rows while the operation ran. If so, the checkers do not require
    /// later operations to observe the operation's result.
    pub(crate) is_affected_by_data_loss: bool,
    /// Whether the client has timed out and stopped waiting for the outcome.
    pub(crate) is_abandoned: bool,
    /// Whether the operation was executed a second time after it timed out. Only the planted bug
    /// `PlantedBug::ForwardedTwice` (a deliberate defect that tests the checkers) does that.
    pub(crate) was_executed_again: bool,
}

impl Operation {
    /// Records that the operation may have used fallbacks. Its quorum then need not overlap the quorum of any
    /// other operation, so the operation need not observe earlier writes, and later operations need not
    /// observe its result.
    pub(crate) fn mark_sloppy(&mut self) {
        self.has_strict_quorum = false;
        (self.lower_bound, self.flush_version) = (LowerBound::default(), Version::ZERO);
        (self.sibling_bound, self.element_bound) = (None, None);
    }

    /// Whether the checkers may require later operations to observe what this operation read or wrote.
    pub(crate) fn constrains_later_operations(&self) -> bool {
        self.has_strict_quorum && !self.is_affected_by_data_loss
    }
}

/// All operations, by tag.
#[derive(Default)]
pub(crate) struct History {
    operations: Vec<Operation>,
    /// The tags of the operations that have not ended.
    pending: BTreeSet<u64>,
}

impl History {
    /// The tag of the next operation.
    pub(crate) fn next_tag(&self) -> Tag {
        Tag(self.operations.len() as u64)
    }

    pub(crate) fn add(&mut self, operation: Operation) {
        debug_assert_eq!(operation.tag, self.next_tag(), "a tag is an index into the history");
        self.pending.insert(operation.tag.0);
        self.operations.push(operation);
    }

    pub(crate) fn all(&self) -> &[Operation] {
        &self.operations
    }

    /// Marks an operation as ended.
    pub(crate) fn mark_ended(&mut self, tag: Tag) {
        self.pending.remove(&tag.0);
    }

    /// The operations that have not ended.
    pub(crate) fn pending(&self) -> impl Iterator<Item = &Operation> {
        self.pending.iter().map(|&tag| &self.operations[tag as usize])
    }

    /// After a replica has lost data, sets `is_affected_by_data_loss` on the pending operations that
    /// `is_affected` selects, and no longer requires them to observe any earlier write.
    pub(crate) fn mark_affected_by_data_loss(&mut self, is_affected: impl Fn(&Operation) -> bool) {
        for &tag in &self.pending {
            let operation = &mut self.operations[tag as usize];
            if is_affected(operation) {
                operation.is_affected_by_data_loss = true;
                operation.lower_bound = LowerBound::default();
                operation.flush_version = Version::ZERO;
                (operation.sibling_bound, operation.element_bound) = (None, None);
            }
        }
    }

    pub(crate) fn get(&self, tag: Tag) -> &Operation {
        &self.operations[tag.0 as usize]
    }

    pub(crate) fn get_mut(&mut self, tag: Tag) -> &mut Operation {
        &mut self.operations[tag.0 as usize]
    }

    /// The operation that wrote `version` of `key`, or `None` if no write in the history is known to have
    /// that version.
    pub(crate) fn writer(&self, key: usize, version: Version) -> Option<&Operation> {
        let is_writer = |operation: &&Operation| {
            operation.key == key && !operation.action.is_read() && operation.version == Some(version)
        };
        self.operations.iter().rev().find(is_writer)
    }

    /// Formats the last `count` operations on `key`, one per line.
    pub(crate) fn format_last_operations(&self, key: usize, count: usize) -> String {
        let mut lines: Vec<String> = self
            .operations
            .iter()
            .rev()
            .filter(|operation| operation.key == key)
            .take(count)
            .map(ToString::to_string)
            .collect();
        lines.reverse();
        lines.join("\n")
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = |at: Option<Micros>| {
            at.map_or("       -  ".into(), |at| format!("{:10.6}", at as f64 / SECOND as f64))
        };
        let Levels { read, write, quorum_mode } = self.levels;
        write!(
            f,
            "  {}..{} #{:<5} node {:<2} {:?} {}/{} {} → {:?} {:?} {}{}",
            time(self.started_at),
            time(self.ended_at),
            self.tag.0,
            self.node,
            self.action,
            read.name(),
            write.name(),
            quorum_mode.name(),
            self.status,
            self.version.unwrap_or_default(),
            self.counter_value.map_or(String::new(), |counter_value| counter_value.to_string()),
            if self.is_affected_by_data_loss { " (a replica lost rows)" } else { "" },
        )
    }
}
