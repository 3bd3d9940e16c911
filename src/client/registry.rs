//! The registry of a node's client connections on all workers, for commands such as CLIENT LIST and CLIENT
//! KILL.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use gyre_cluster::time::MonoMicros;
use gyre_cluster::tracking::ClientId;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::client::settings::SessionSettings;
use crate::worker::clients::ClientPermits;
use crate::worker::mailbox::Mailbox;

/// The state of one client connection that is visible to other workers.
pub struct ClientEntry {
    /// The ID that `CLIENT ID` returns.
    pub id: u64,
    pub address: SocketAddr,
    pub local_address: SocketAddr,
    /// The file descriptor number, for CLIENT LIST.
    pub file_descriptor: i32,
    pub connected_at: MonoMicros,
    /// The time that [`ClientEntry::last_active`] returns, in monotonic microseconds.
    last_active_us: AtomicU64,
    /// The number of commands that the client has run.
    pub command_count: AtomicU64,
    /// A copy of the connection's settings, refreshed when a command changes them.
    pub settings: Mutex<SessionSettings>,
    /// The [index](gyre_commands::CommandSpec::index) of the client's last command in the command table.
    pub last_command_index: AtomicUsize,
    /// The sizes of the connection's buffers. The connection's worker updates them once a second rather than
    /// after each command, because an update after each command would reduce throughput.
    pub buffer_sizes: Mutex<BufferSizes>,
    mailbox: Mailbox,
    /// The value by which other workers locate the connection on this node. It combines the index of the
    /// worker, the connection's index in that worker's table, and `id`.
    handle: OnceLock<ClientId>,
    killed: AtomicBool,
    /// The channel through which `CLIENT UNBLOCK` interrupts the connection's blocking command, if there is
    /// one.
    unblock: Mutex<Option<oneshot::Sender<UnblockReason>>>,
}

/// The buffer sizes of a connection, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct BufferSizes {
    /// The bytes in the input buffer: those that have been received but not processed yet.
    pub input_bytes: usize,
    /// The unused capacity of the input buffer.
    pub input_free_bytes: usize,
    /// The capacity of the output buffer.
    pub output_capacity_bytes: usize,
    /// Reply bytes that have not been sent, in the output buffer or queued after it.
    pub unsent_bytes: usize,
    /// The total memory of the input buffer, the output buffer and the replies that are queued after the
    /// output buffer.
    pub total_bytes: usize,
}

/// How a blocking command ends when it is interrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnblockReason {
    /// As if it had timed out.
    Timeout,
    /// With an `UNBLOCKED` error.
    Error,
    /// By closing the connection, because the client has disconnected.
    Disconnected,
}

impl ClientEntry {
    pub fn is_on_unix_socket(&self) -> bool {
        self.local_address.port() == 0 && self.local_address.ip().is_loopback()
    }

    /// Creates an entry. [`ClientRegistry::insert`] calls this for each accepted connection. A command that
    /// runs without a RESP connection on this node, such as one that was forwarded from another node, gets a
    /// placeholder entry, which is not added to the registry.
    pub fn new(settings: SessionSettings, connection: AcceptedConnection) -> ClientEntry {
        let AcceptedConnection { address, local_address, file_descriptor, mailbox, now } = connection;
        ClientEntry {
            id: settings.id,
            address,
            local_address,
            file_descriptor,
            connected_at: now,
            last_active_us: AtomicU64::new(now.0),
            command_count: AtomicU64::new(0),
            settings: Mutex::new(settings),
            last_command_index: AtomicUsize::new(0),
            buffer_sizes: Mutex::default(),
            mailbox,
            handle: OnceLock::new(),
            killed: AtomicBool::new(false),
            unblock: Mutex::new(None),
        }
    }

    /// Marks the client as blocked until [`ClientEntry::unblock`] is called or the returned receiver is
    /// dropped.
    pub fn mark_blocked(&self) -> oneshot::Receiver<UnblockReason> {
        let (sender, receiver) = oneshot::channel();
        *self.unblock.lock() = Some(sender);
        receiver
    }

    /// Interrupts the client's blocking command. Returns whether the client was blocked.
    pub fn unblock(&self, reason: UnblockReason) -> bool {
        self.unblock.lock().take().is_some_and(|sender| sender.send(reason).is_ok())
    }

    /// Whether the client is waiting in a blocking command.
    pub fn is_blocked(&self) -> bool {
        self.unblock.lock().as_ref().is_some_and(|sender| !sender.is_closed())
    }

    /// When the client last started a command, or made progress on a long request or reply.
    pub fn last_active(&self) -> MonoMicros {
        MonoMicros(self.last_active_us.load(Ordering::Relaxed))
    }

    pub fn mark_active(&self, now: MonoMicros) {
        self.last_active_us.store(now.0, Ordering::Relaxed);
    }

    pub fn set_handle(&self, handle: ClientId) {
        // The handle is set only once, when the connection is accepted.
        let _ = self.handle.set(handle);
    }

    /// The connection's handle; `None` for a placeholder entry.
    pub fn handle(&self) -> Option<ClientId> {
        self.handle.get().copied()
    }

    /// Asks the connection's worker to close the connection.
    pub fn kill(&self) {
        if !self.killed.swap(true, Ordering::AcqRel) {
            let id = self.id;
            // A worker that has stopped has already closed its connections.
            let _ = self.mailbox.send(Box::new(move |worker| worker.clients().kill(id)));
        }
    }

    /// Whether [`ClientEntry::kill`] was called.
    pub fn is_killed(&self) -> bool {
        self.killed.load(Ordering::Acquire)
    }

    /// Refreshes the copy of the settings that other workers see.
    pub fn publish_settings(&self, settings: &SessionSettings) {
        self.settings.lock().clone_from(settings);
    }
}

/// The details of a newly accepted connection.
pub struct AcceptedConnection {
    pub address: SocketAddr,
    pub local_address: SocketAddr,
    /// The file descriptor number.
    pub file_descriptor: i32,
    /// The channel through which other threads send work to the worker that serves the connection.
    pub mailbox: Mailbox,
    pub now: MonoMicros,
}

/// All client connections of a node.
#[derive(Default)]
pub struct ClientRegistry {
    /// Enforces `maxclients`: each connection holds one of these permits.
    pub permits: ClientPermits,
    next_id: AtomicU64,
    clients: Mutex<BTreeMap<u64, Arc<ClientEntry>>>,
    /// The number of connections accepted since the node started.
    pub accepted_count: AtomicU64,
    /// The number of connections rejected because of `maxclients`.
    pub rejected_count: AtomicU64,
    /// The number of connections closed because their unread output exceeded a limit.
    pub output_overflow_count: AtomicU64,
}

impl ClientRegistry {
    /// Allocates a client ID. The first ID is 1.
    pub fn next_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Registers a connection until [`ClientRegistry::remove`] is called.
    pub fn insert(&self, settings: SessionSettings, connection: AcceptedConnection) -> Arc<ClientEntry> {
        let entry = Arc::new(ClientEntry::new(settings, connection));
        self.accepted_count.fetch_add(1, Ordering::Relaxed);
        self.clients.lock().insert(entry.id, Arc::clone(&entry));
        entry
    }

    /// Unregisters a closed connection.
    pub fn remove(&self, id: u64) {
        self.clients.lock().remove(&id);
    }

    /// The connection with this client ID.
    pub fn get(&self, id: u64) -> Option<Arc<ClientEntry>> {
        self.clients.lock().get(&id).cloned()
    }

    /// The number of connections.
    pub fn len(&self) -> usize {
        self.clients.lock().len()
    }

    /// All connections, by ascending client ID.
    pub fn all(&self) -> Vec<Arc<ClientEntry>> {
        self.clients.lock().values().cloned().collect()
    }
}
