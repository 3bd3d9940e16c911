//! The client connections of a node, across its workers: what CLIENT LIST shows and CLIENT KILL ends.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use gyre_cluster::time::MonoMicros;
use gyre_cluster::tracking::TrackingClientId;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::client::settings::SessionSettings;
use crate::worker::clients::ClientPermits;
use crate::worker::mailbox::Mailbox;

/// One client connection as its node's other workers see it.
pub struct ClientEntry {
    /// `CLIENT ID`.
    pub id: u64,
    pub address: SocketAddr,
    pub local_address: SocketAddr,
    /// The file descriptor number, for CLIENT LIST.
    pub descriptor: i32,
    pub connected_at: MonoMicros,
    /// See [`ClientEntry::last_active`].
    last_active_us: AtomicU64,
    pub commands: AtomicU64,
    /// A copy of its settings, refreshed when a command changes them.
    pub settings: Mutex<SessionSettings>,
    /// The [index](crate::client::table::Command::index) of its last command.
    pub last_command: AtomicUsize,
    /// As its worker saw them last. It looks once a second, so that no command pays for this.
    pub buffers: Mutex<BufferSizes>,
    mailbox: Mailbox,
    /// Where its worker has it.
    handle: OnceLock<TrackingClientId>,
    killed: AtomicBool,
    /// Ends the waiting of a command that has asked to wait.
    unblock: Mutex<Option<oneshot::Sender<UnblockReason>>>,
}

/// What a connection holds.
#[derive(Clone, Copy, Debug, Default)]
pub struct BufferSizes {
    /// Read and not yet taken, and the room behind that.
    pub input_bytes: usize,
    pub input_free_bytes: usize,
    /// The size of the buffer of replies.
    pub output_bytes: usize,
    /// Replies that the socket has not taken, within that buffer or behind it.
    pub unsent_bytes: usize,
    /// All of these, each once.
    pub total_bytes: usize,
}

/// What a client is told whose waiting another one ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnblockReason {
    /// As if its time was over.
    Timeout,
    Error,
}

impl ClientEntry {
    /// The entry of a connection that [`ClientRegistry::insert`] lists, or a placeholder for a command that
    /// has no connection on this node.
    pub fn new(settings: SessionSettings, accepted: AcceptedConnection) -> ClientEntry {
        let AcceptedConnection { address, local_address, descriptor, mailbox, now } = accepted;
        ClientEntry {
            id: settings.id,
            address,
            local_address,
            descriptor,
            connected_at: now,
            last_active_us: AtomicU64::new(now.0),
            commands: AtomicU64::new(0),
            settings: Mutex::new(settings),
            last_command: AtomicUsize::new(0),
            buffers: Mutex::default(),
            mailbox,
            handle: OnceLock::new(),
            killed: AtomicBool::new(false),
            unblock: Mutex::new(None),
        }
    }

    /// Its command waits until it is told otherwise, or does not listen any more.
    pub fn block(&self) -> oneshot::Receiver<UnblockReason> {
        let (unblock, unblocked) = oneshot::channel();
        *self.unblock.lock() = Some(unblock);
        unblocked
    }

    /// Ends the waiting of its command. Answers whether it was waiting.
    pub fn unblock(&self, reason: UnblockReason) -> bool {
        self.unblock.lock().take().is_some_and(|unblock| unblock.send(reason).is_ok())
    }

    /// Whether its command waits since it was asked to.
    pub fn is_blocked(&self) -> bool {
        self.unblock.lock().as_ref().is_some_and(|unblock| !unblock.is_closed())
    }

    /// When its last command began, or it last took a part of a long reply.
    pub fn last_active(&self) -> MonoMicros {
        MonoMicros(self.last_active_us.load(Ordering::Relaxed))
    }

    pub fn mark_active(&self, now: MonoMicros) {
        self.last_active_us.store(now.0, Ordering::Relaxed);
    }

    /// Its worker has it as `handle`.
    pub fn set_handle(&self, handle: TrackingClientId) {
        // It is told once.
        let _ = self.handle.set(handle);
    }

    /// As what its worker has it.
    pub fn handle(&self) -> Option<TrackingClientId> {
        self.handle.get().copied()
    }

    /// Asks the connection's worker to close it.
    pub fn kill(&self) {
        if !self.killed.swap(true, Ordering::AcqRel) {
            let id = self.id;
            // A worker that is gone has closed its connections.
            let _ = self.mailbox.send(Box::new(move |worker| worker.clients().kill(id)));
        }
    }

    /// Whether [`ClientEntry::kill`] was called.
    #[cfg(test)]
    pub fn is_killed(&self) -> bool {
        self.killed.load(Ordering::Acquire)
    }

    /// Refreshes the copy of the settings that other workers see.
    pub fn publish_settings(&self, settings: &SessionSettings) {
        self.settings.lock().clone_from(settings);
    }
}

/// What is known of a connection when it is accepted.
pub struct AcceptedConnection {
    pub address: SocketAddr,
    pub local_address: SocketAddr,
    /// The file descriptor number.
    pub descriptor: i32,
    /// The mailbox of the worker that serves it.
    pub mailbox: Mailbox,
    pub now: MonoMicros,
}

/// All client connections of a node.
#[derive(Default)]
pub struct ClientRegistry {
    /// The connections that count toward `maxclients`.
    pub permits: ClientPermits,
    next_id: AtomicU64,
    clients: Mutex<BTreeMap<u64, Arc<ClientEntry>>>,
    /// Connections accepted since the node started.
    pub accepted: AtomicU64,
    /// Connections refused because of `maxclients`.
    pub rejected: AtomicU64,
    /// Connections closed since their clients had left too much unread.
    pub overflowed: AtomicU64,
}

impl ClientRegistry {
    /// A new connection id: 1, 2, 3, …
    pub fn next_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Lists a connection until [`ClientRegistry::remove`].
    pub fn insert(&self, settings: SessionSettings, accepted: AcceptedConnection) -> Arc<ClientEntry> {
        let entry = Arc::new(ClientEntry::new(settings, accepted));
        self.accepted.fetch_add(1, Ordering::Relaxed);
        self.clients.lock().insert(entry.id, Arc::clone(&entry));
        entry
    }

    /// Takes a closed connection off the list.
    pub fn remove(&self, id: u64) {
        self.clients.lock().remove(&id);
    }

    /// The connection of that id.
    pub fn get(&self, id: u64) -> Option<Arc<ClientEntry>> {
        self.clients.lock().get(&id).cloned()
    }

    /// How many connections there are.
    pub fn len(&self) -> usize {
        self.clients.lock().len()
    }

    /// All connections, by ascending id.
    pub fn all(&self) -> Vec<Arc<ClientEntry>> {
        self.clients.lock().values().cloned().collect()
    }
}
