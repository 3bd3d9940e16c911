//! The input of the executor. A `Transaction` is an `EXEC`, a script, or another command that needs an atomic
//! commit. A `Request` holds the consecutive transactions that one connection has pipelined. Requests that
//! run and commit together form a *batch*.

use std::rc::Rc;

use gyre_cluster::message::Levels;
use gyre_commands::{CommandSpec, Flags, Handler, KeyFlags, Traits};
use gyre_protocol::{OwnedArgs, Resp};
use gyre_storage::KeyRef;
use smallvec::SmallVec;

use crate::forwarding::ForwardedBy;
use crate::watch::WatchedKey;

/// The memory overhead of an argument, summed over all copies that a transaction makes of it.
const ARGUMENT_OVERHEAD_BYTES: usize = 64;
/// The maximum length of [`Request::undeclared_key_hashes`].
pub(crate) const UNDECLARED_KEYS_MAX: usize = 256;

/// Commands that run atomically, and have one reply.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Transaction {
    commands: SmallVec<(&'static CommandSpec, OwnedArgs), 2>,
    keys: SmallVec<DeclaredKey, 2>,
    /// The total memory that the arguments take.
    argument_bytes: usize,
    pub flags: TransactionFlags,
    /// Whether the transaction is an `EXEC`, whose reply is an array.
    pub is_exec: bool,
    /// The keys that must not have changed since `WATCH`.
    pub watched: Vec<WatchedKey>,
}

bitflags::bitflags! {
    /// What a transaction needs, beyond reading its *declared keys*: the keys that its arguments name.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct TransactionFlags: u8 {
        /// It may write.
        const WRITE = 1;
        /// It must not be reordered with the connection's other transactions, because it can access
        /// undeclared keys or wake another client.
        const ORDER = 1 << 1;
        /// It uses the client's connection, and therefore runs on that connection's worker.
        const CONNECTION = 1 << 2;
    }
}

impl TransactionFlags {
    fn of(command: &CommandSpec) -> TransactionFlags {
        let is_per_key =
            matches!(command.handler, Handler::Key(_) | Handler::EachKey(_) | Handler::Collection(_));
        let mut flags = TransactionFlags::empty();
        flags.set(TransactionFlags::WRITE, !command.flags.contains(Flags::READONLY));
        flags.set(TransactionFlags::ORDER, !is_per_key || command.has(Traits::SIGNALS));
        flags
            .set(TransactionFlags::CONNECTION, !command.is_data_command() && !command.has(Traits::PUBLISHES));
        flags
    }
}

/// An argument that names a key.
#[derive(Clone, Copy, Debug, PartialEq)]
struct DeclaredKey {
    command_index: usize,
    argument_index: usize,
    ring_position: u64,
}

impl Transaction {
    /// A transaction that consists of one command.
    pub fn of(command: &'static CommandSpec, arguments: OwnedArgs) -> Transaction {
        let mut transaction = Transaction::default();
        transaction.push(command, arguments);
        transaction
    }

    /// Appends `command`, whose `arguments` must satisfy its arity.
    pub fn push(&mut self, command: &'static CommandSpec, arguments: OwnedArgs) {
        let (command_index, mut destination_index) = (self.commands.len(), None);
        for (argument_index, key_flags) in command.keys(arguments.args()) {
            if command_index == 0 && !key_flags.contains(KeyFlags::RO) {
                destination_index.get_or_insert(self.keys.len());
            }
            if !self.keys.spilled() && self.keys.len() == self.keys.capacity() {
                self.keys.reserve(arguments.len() - argument_index);
            }
            let name = arguments.get(argument_index);
            // The commands of a short transaction usually all name the same key, so skip consecutive repeats.
            let previous = self.keys.last().filter(|previous| previous.command_index < command_index);
            if previous.is_none_or(|previous| self.name_of(previous) != name) {
                // The ring position does not depend on the database number.
                let ring_position = KeyRef::new(0, name).position;
                self.keys.push(DeclaredKey { command_index, argument_index, ring_position });
            }
        }
        // The first key determines where the transaction runs, and the writers of a key should share a queue.
        if let Some(index) = destination_index {
            self.keys.swap(0, index);
        }
        self.flags |= TransactionFlags::of(command);
        if arguments.spilled_prefix.is_some() {
            self.flags |= TransactionFlags::CONNECTION;
        }
        self.argument_bytes += arguments.args().bytes() + ARGUMENT_OVERHEAD_BYTES * arguments.len();
        self.commands.push((command, arguments));
    }

    /// The commands and their arguments, in order.
    pub fn commands(&self) -> &[(&'static CommandSpec, OwnedArgs)] {
        &self.commands
    }

    /// The keys that the commands name, in database `db`. A key may occur more than once. If the first command
    /// names a source before its destination, as `COPY` does, the destination is the first key.
    pub fn keys(&self, db: u8) -> impl ExactSizeIterator<Item = KeyRef<'_>> {
        self.keys.iter().map(move |key| KeyRef::at_position(db, self.name_of(key), key.ring_position))
    }

    fn name_of(&self, key: &DeclaredKey) -> &[u8] {
        self.commands.get(key.command_index).expect("a key belongs to a command").1.get(key.argument_index)
    }

    /// An estimate of the memory that the arguments and watched keys take, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.watched
            .iter()
            .fold(self.argument_bytes, |bytes, watched| bytes + watched.key.len() + ARGUMENT_OVERHEAD_BYTES)
    }
}

/// The settings of the connection that sent a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientOptions {
    pub db: u8,
    pub levels: Levels,
    /// The RESP version in which the replies are encoded.
    pub resp: Resp,
    /// The ID of the ACL user that runs the commands; `None` if they need no authorization.
    pub user: Option<u64>,
    /// Whether `user` must have the permission to select `db`.
    pub needs_select_permission: bool,
    /// Whether the client's node must be told which keys have changed, to invalidate client-side caches.
    pub needs_changed_keys: bool,
    /// Whether the reply to a transaction may be a [`Reply::Deferred`](gyre_protocol::Reply::Deferred).
    pub accepts_deferred_reply: bool,
}

/// Determines which requests may share a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Batching {
    /// Requests whose first keys have the same replicas.
    ByReplicas,
    /// Only requests with the same first key. Used if a request is large or needs its connection, or if its
    /// previous batch was slow, conflicted or failed.
    ByKey,
    /// All requests that have conflicted. A node runs one such batch at a time for each combination of
    /// consistency levels, unless a batch is [slow](crate::contention).
    Contended,
}

/// Consecutive transactions of one client.
#[derive(Clone, Debug, PartialEq)]
pub struct Request {
    /// A random ID that identifies the request on whichever node it runs.
    pub id: u64,
    /// Identifies one part of a request. The executor may split a request's transactions into several parts,
    /// for example to run them on different nodes. Each part is a `Request` with the same `id`.
    pub(crate) part_id: u64,
    pub options: ClientOptions,
    pub transactions: SmallVec<Rc<Transaction>, 1>,
    /// The client's node, and when it forwarded the request. `None` as long as the request has not left the
    /// client's node.
    pub forwarded_by: Option<ForwardedBy>,
    pub(crate) batching: Batching,
    /// Whether the request has been moved to the primary of a large collection that it accesses, or another
    /// node has declined it. It then stays on the current node.
    pub(crate) is_pinned: bool,
    /// How many times the request has waited for another batch, or moved to the worker that runs that batch.
    pub(crate) deferral_count: u8,
    /// For a contended request, the keys that its conflicting batch tried to write without declaring them, as
    /// scripts can.
    pub(crate) undeclared_key_hashes: Vec<u64>,
}

impl Request {
    /// A request that a client of this node has sent.
    pub fn new(
        id: u64,
        options: ClientOptions,
        transactions: impl IntoIterator<Item = Rc<Transaction>>,
    ) -> Request {
        Request {
            id,
            part_id: id,
            options,
            transactions: transactions.into_iter().collect(),
            forwarded_by: None,
            batching: Batching::ByReplicas,
            is_pinned: false,
            deferral_count: 0,
            undeclared_key_hashes: Vec::new(),
        }
    }

    /// Whether any transaction has any of `flags`.
    pub(crate) fn requires(&self, flags: TransactionFlags) -> bool {
        self.transactions.iter().any(|transaction| transaction.flags.intersects(flags))
    }

    /// Whether no transaction writes.
    pub fn is_read_only(&self) -> bool {
        !self.requires(TransactionFlags::WRITE)
    }

    /// Whether the request may continue on another node.
    pub(crate) fn may_move(&self) -> bool {
        !self.is_pinned && !self.requires(TransactionFlags::CONNECTION)
    }

    /// The consistency levels at which the request commits. The client's write level does not affect a
    /// read-only request.
    pub(crate) fn levels(&self) -> Levels {
        let levels = self.options.levels;
        if self.is_read_only() { Levels { write: levels.read, ..levels } } else { levels }
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = KeyRef<'_>> {
        self.transactions.iter().flat_map(|transaction| transaction.keys(self.options.db))
    }

    /// The hashes of the keys that the request is expected to access, including undeclared ones.
    pub(crate) fn expected_key_hashes(&self) -> impl Iterator<Item = u64> {
        self.undeclared_key_hashes.iter().copied().chain(self.keys().map(|key| key.hash64()))
    }

    pub(crate) fn key_count(&self) -> usize {
        self.transactions.iter().map(|transaction| transaction.keys.len()).sum()
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.transactions.iter().map(|transaction| transaction.memory_bytes()).sum()
    }
}
