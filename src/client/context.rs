//! The contexts in which commands run. A [`CommandContext`] lets an asynchronous command read, write and scan
//! keys through the worker's coordinator. An [`SyncCommandContext`] serves commands that reply without waiting.
//! In this file, *caching* and *tracking* refer to client-side caching (`CLIENT TRACKING`).

mod keyspace;
mod reads;
mod receipts;

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use gyre_cluster::coordinator::HotKey;
use gyre_cluster::message::Levels;
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::{Failure, Outcome, ReplicaState};
use gyre_cluster::pubsub::SubscriptionKind;
use gyre_cluster::rmw::{Rmw, RmwReply, SetCondition};
use gyre_cluster::time::Now;
use gyre_cluster::tracking::{ClientId, Invalidation, TrackingTable, UNKNOWN_VERSION};
use gyre_commands::{CommandError, CommandSpec, table};
use gyre_executor::{ClientOptions, Request};
use gyre_protocol::{Args, OwnedArgs, Reply};
use gyre_storage::{KeyRef, UnixMillis, Version};

use crate::client::acl::{CommandOrigin, Denial, User, UserId, authorize};
use crate::client::databases::is_client_db;
use crate::client::registry::{AcceptedConnection, ClientEntry};
use crate::client::settings::{AuthState, SessionSettings};
use crate::client::shared::SharedState;
use crate::client::state::{
    Attempt, AttemptState, CommandContext, Connection, Connections, PendingMessage, ReplyPosition, Session,
};
use crate::client::{client_info, tracking};
use crate::worker::Worker;
use crate::worker::node::Node;

/// The context of an immediate command, which replies without waiting for anything.
pub struct SyncCommandContext<'a> {
    /// The state of the connection that sent the command.
    pub settings: &'a mut SessionSettings,
    pub node: &'a Node,
    pub shared: &'a SharedState,
    /// The connection's entry in the client registry, which other workers can read.
    pub client: &'a ClientEntry,
    pub now: Now,
}

impl CommandContext {
    /// The context of a command from `session`. `is_result_cached` says whether the client caches what the
    /// command reads.
    pub fn new(worker: &Rc<Worker>, session: &Session, is_result_cached: bool) -> CommandContext {
        let (connection_index, settings) = (session.index, &session.settings);
        let SessionSettings { id: client_id, db, levels, .. } = *settings;
        let redirects_invalidations =
            settings.tracking.as_ref().is_some_and(|tracking| tracking.redirect.is_some());
        let base = CommandContext::without_connection(
            Rc::clone(worker),
            Rc::clone(&session.connections),
            db,
            levels,
        );
        CommandContext { connection_index, client_id, is_result_cached, redirects_invalidations, ..base }
            .with_user(Some(settings.user.id))
    }

    /// The context of a request that has no RESP connection on this worker.
    pub fn without_connection(
        worker: Rc<Worker>,
        connections: Rc<Connections>,
        db: u8,
        levels: Levels,
    ) -> CommandContext {
        CommandContext {
            worker,
            connections,
            // No connection has this index.
            connection_index: u32::MAX,
            client_id: 0,
            db: Cell::new(db),
            levels,
            is_result_cached: false,
            redirects_invalidations: false,
            effects: Rc::default(),
            transaction: None,
            is_in_multi: false,
            forwarded_by: None,
            is_from_script: false,
            user: Cell::new(None),
            request_id: 0,
            needs_changed_keys: false,
            accepts_deferred_reply: false,
            reply_position: None,
        }
    }

    /// Sets the user that runs the command. `None` means that the command needs no authorization.
    pub fn with_user(self, user: Option<UserId>) -> CommandContext {
        CommandContext { user: Cell::new(user), ..self }
    }

    /// Lets the command with the number `sequence` of `session` send a long reply in pieces.
    pub fn replying_to(self, session: &Session, sequence: u32) -> CommandContext {
        CommandContext {
            reply_position: Some(ReplyPosition { connection_index: session.index, sequence }),
            ..self
        }
    }

    /// A copy of this context with different consistency levels.
    pub fn with_levels(&self, levels: Levels) -> CommandContext {
        CommandContext { levels, ..self.clone() }
    }

    /// A copy of this context for a command that runs in `attempt`, as part of `request`.
    pub fn within_transaction(
        &self,
        attempt: Rc<Attempt>,
        request: &Request,
        is_in_multi: bool,
    ) -> CommandContext {
        CommandContext {
            transaction: Some(attempt),
            reply_position: None,
            is_in_multi,
            forwarded_by: request.forwarded_by.map(|forwarded_by| forwarded_by.node),
            request_id: request.id,
            needs_changed_keys: request.options.needs_changed_keys,
            accepts_deferred_reply: request.options.accepts_deferred_reply,
            ..self.clone()
        }
    }

    /// The ID of the transaction request that the command is part of, or 0 outside a transaction.
    pub fn request_id(&self) -> u64 {
        self.request_id
    }

    /// A copy of this context for commands that a script calls. Such commands cannot change the connection's
    /// state.
    pub fn for_script(&self) -> CommandContext {
        CommandContext { is_from_script: true, accepts_deferred_reply: false, ..self.clone() }
    }

    /// A copy of this context in which the client is assumed to cache what it reads. The copy is for a
    /// transaction that contains a `CLIENT` command, which may turn caching on for the commands after it.
    pub fn with_caching(&self) -> CommandContext {
        CommandContext { is_result_cached: true, ..self.clone() }
    }

    /// Whether a script called the command.
    pub fn is_from_script(&self) -> bool {
        self.is_from_script
    }

    /// A copy of this context that is not part of any transaction, and whose reads are not tracked.
    pub fn outside_transaction(&self) -> CommandContext {
        CommandContext { transaction: None, is_result_cached: false, ..self.clone() }
    }

    /// The options of a transaction that the command starts.
    pub fn client_options(&self) -> ClientOptions {
        let node = self.node();
        let options = match self.connection() {
            Some(connection) => connection.session.borrow().settings.client_options(node),
            None => SessionSettings::new(0, &node.config.load()).client_options(node),
        };
        ClientOptions {
            db: self.db(),
            levels: self.levels,
            user: self.user().map(|user| user.0),
            accepts_deferred_reply: self.accepts_deferred_reply,
            ..options
        }
    }

    /// The user that runs the command; `None` if the command needs no authorization.
    pub fn user(&self) -> Option<UserId> {
        self.user.get()
    }

    /// The user that runs the command, with its current ACL rules; `None` if no ACL rule limits the command.
    pub fn restricted_user(&self) -> Option<Arc<User>> {
        self.shared().users.user_if_restricted(self.user()?)
    }

    /// Checks the request `args` against the current rules of the user, as [`authorize`] does.
    pub fn authorize(&self, origin: CommandOrigin, args: Args<'_>) -> Result<(), Denial> {
        let Some(user) = self.restricted_user() else { return Ok(()) };
        // An unknown command passes this check, because the caller rejects it anyway.
        let Ok(command) = table::resolve(args) else { return Ok(()) };
        let client_info = || {
            self.connection().map_or_else(Vec::new, |connection| {
                let session = connection.session.borrow();
                client_info::render(&session.entry, &session.settings, command.name, self.worker.now().mono)
            })
        };
        authorize(self.node(), &self.shared().users.log, &user, (command, args), origin, client_info)
    }

    /// The transaction that the command is part of, if any.
    pub fn transaction(&self) -> Option<&Rc<Attempt>> {
        self.transaction.as_ref()
    }

    /// The connection's database number.
    pub fn db(&self) -> u8 {
        self.db.get()
    }

    /// The connections of the worker.
    pub fn connections(&self) -> &Rc<Connections> {
        &self.connections
    }

    /// Whether the client caches what the command reads.
    pub fn is_result_cached(&self) -> bool {
        self.is_result_cached
    }

    /// The connection's consistency levels.
    pub fn levels(&self) -> Levels {
        self.levels
    }

    /// The node this command runs on.
    pub fn node(&self) -> &Arc<Node> {
        self.worker.node()
    }

    /// The state that all connections of the node share.
    pub fn shared(&self) -> &Arc<SharedState> {
        &self.connections.shared
    }

    /// The worker this command runs on.
    pub fn worker(&self) -> &Rc<Worker> {
        &self.worker
    }

    /// The wall clock time. It does not advance within a transaction, or once the command has begun to read.
    ///
    /// A read fences only an expiry that has passed when the replicas respond. If the command evaluated the record at
    /// a later time, it could report a key as expired that a concurrent write then renews.
    pub fn now(&self) -> UnixMillis {
        match &self.transaction {
            Some(transaction) => transaction.started_at().wall,
            None => self.effects.first_read_at.get().unwrap_or_else(|| self.worker.now().wall),
        }
    }

    /// Lets [`CommandContext::now`] advance until the next read. Call it once the records of all earlier reads have
    /// been evaluated, and the context is used again.
    pub fn resume_clock(&self) {
        self.effects.first_read_at.set(None);
    }

    /// Performs a blind write at the connection's write level. `value` is a string, or `None` for a
    /// tombstone. Returns the version of the write, or [`UNKNOWN_VERSION`] within a transaction.
    pub async fn write(
        &self,
        db: u8,
        key: &[u8],
        value: Option<&[u8]>,
        expiry: Option<UnixMillis>,
    ) -> Result<Version, CommandError> {
        if self.transaction.is_some() {
            let set = |value| Rmw::set(value, SetCondition::Always, expiry);
            self.rmw(db, key, &value.map_or(Rmw::Delete, set)).await?;
            return Ok(UNKNOWN_VERSION);
        }
        self.worker.wait_for_send_capacity(value.map_or(0, <[u8]>::len)).await;
        let outcome = self.worker.execute(|core, shell, now, tag| {
            core.write(shell, now, tag, KeyRef::new(db, key), value, expiry, self.levels.write_level());
        });
        match self.await_write(outcome).await {
            Outcome::Written(version) => {
                self.invalidate_key(KeyRef::new(db, key), version).await;
                Ok(version)
            }
            other => Err(outcome_error(other)),
        }
    }

    /// Runs a read-modify-write on the key's primary, at the connection's consistency levels. Within a
    /// transaction, buffers the write until the commit instead.
    pub async fn rmw(&self, db: u8, key: &[u8], rmw: &Rmw<'_>) -> Result<RmwReply, CommandError> {
        let key = KeyRef::new(db, key);
        let reply = self.run_on_primary(key, rmw).await?;
        self.invalidate_key(key, UNKNOWN_VERSION).await;
        Ok(reply)
    }

    /// As [`CommandContext::rmw`], but sends no invalidations. This is suitable for operations that only read
    /// the key.
    pub async fn run_on_primary(&self, key: KeyRef<'_>, rmw: &Rmw<'_>) -> Result<RmwReply, CommandError> {
        let outcome = match &self.transaction {
            Some(transaction) => transaction.rmw(self, key, rmw).await,
            None => {
                let outcome = self.worker.execute(|core, shell, now, tag| {
                    core.read_modify_write(shell, now, tag, key, rmw, self.levels);
                });
                self.await_write(outcome).await
            }
        };
        match outcome {
            Outcome::RmwDone(reply) => {
                if rmw.returns_old_value() {
                    self.connections.metrics.count_lookup(reply != RmwReply::Nil);
                }
                Ok(reply)
            }
            other => Err(outcome_error(other)),
        }
    }

    /// Whether the client caches what the command reads from `key`.
    fn caches_key(&self, key: KeyRef<'_>) -> bool {
        let tracks_key = |connection: Rc<Connection>| {
            connection
                .session
                .borrow()
                .settings
                .tracking
                .as_ref()
                .is_some_and(|tracking| tracking.matches_prefixes(key.key))
        };
        self.is_result_cached && is_client_db(key.db) && self.connection().is_some_and(tracks_key)
    }

    /// Registers in the tracking table that the client is about to read and cache `key`.
    fn begin_tracking(&self, key: KeyRef<'_>) -> ClientId {
        let handle = self.client_handle();
        let entries_max = self.node().config.load().tracking_table_max_keys;
        // If the table is full, `begin_read` evicts another entry, which must be invalidated.
        tracking::invalidate(&self.worker, self.shared(), None, |tracking_table| {
            Vec::from_iter(tracking_table.begin_read(key, handle, entries_max))
        });
        handle
    }

    /// Reports that the command has changed `key`. Clients of this node that cache the key receive an
    /// invalidation before this command's reply is sent.
    pub async fn invalidate_key(&self, key: KeyRef<'_>, version: Version) {
        match &self.transaction {
            _ if !is_client_db(key.db) => {}
            // Invalidations are sent only after the commit.
            Some(_) if self.needs_changed_keys => {
                self.effects.changed_keys.borrow_mut().insert((key.db, key.key.to_vec()));
            }
            Some(_) => {}
            None => {
                self.invalidate(|tracking_table| tracking_table.on_writes([(key, version)].into_iter()))
                    .await;
            }
        }
    }

    /// Calls `find` to collect invalidations from the tracking table, sends them to the affected clients of
    /// this node, and waits until they have been sent.
    pub async fn invalidate(&self, find: impl FnOnce(&mut TrackingTable) -> Vec<Invalidation>) {
        if self.node().are_keys_tracked() {
            tracking::invalidate(&self.worker, self.shared(), Some(self.client_id), find)
                .wait_until_sent()
                .await;
        }
    }

    /// The state of `key` in database `db` on each of the key's replicas, starting with the primary.
    pub async fn replica_states(
        &self,
        db: u8,
        key: &[u8],
    ) -> Result<Vec<(NodeId, ReplicaState)>, CommandError> {
        let outcome = self
            .worker
            .execute(|core, shell, now, tag| core.inspect_replicas(shell, now, tag, KeyRef::new(db, key)));
        match outcome.await {
            Outcome::Replicas(states) => Ok(states),
            other => Err(outcome_error(other)),
        }
    }

    /// The keys that this node's clients access most often. Each worker reports a separate list, so a key may
    /// appear more than once.
    pub async fn hot_keys(&self) -> Vec<HotKey> {
        let keys = self.node().query_workers(|worker| worker.step(|tick| tick.core.hot_keys(tick.now.mono)));
        keys.await.into_iter().flatten().collect()
    }

    /// Calls `work` with an [`SyncCommandContext`] for this command. If the command has no connection or was
    /// called by a script, the `SyncCommandContext` describes a temporary placeholder connection. Returns
    /// `None` if the node is stopping.
    pub fn with_immediate_context<R>(
        &self,
        work: impl FnOnce(&mut SyncCommandContext<'_>) -> R,
    ) -> Option<R> {
        let (node, shared, now) = (self.node(), self.shared(), Now { wall: self.now(), ..self.worker.now() });
        if let Some(connection) = self.connection().filter(|_| !self.is_from_script) {
            let session = &mut *connection.session.borrow_mut();
            let (settings, client) = (&mut session.settings, &*session.entry);
            let result = work(&mut SyncCommandContext { settings, node, shared, client, now });
            self.db.set(session.settings.db);
            // Update the user, because an `AUTH` within `MULTI` applies to the commands that follow it.
            self.user.set(Some(session.settings.user.id));
            return Some(result);
        }
        let settings = SessionSettings::new(0, &node.config.load());
        let settings =
            &mut SessionSettings { db: self.db(), auth_state: AuthState::Unrestricted, ..settings };
        let (no_address, mailbox) = (([0; 4], 0).into(), node.mailboxes.get(self.worker.index).cloned()?);
        let placeholder_connection = AcceptedConnection {
            address: no_address,
            local_address: no_address,
            file_descriptor: -1,
            mailbox,
            now: now.mono,
        };
        let client = &ClientEntry::new(settings.clone(), placeholder_connection);
        let result = work(&mut SyncCommandContext { settings, node, shared, client, now });
        self.db.set(settings.db);
        Some(result)
    }

    /// The ID of the connection in the node's tracking and subscription tables.
    pub fn client_handle(&self) -> ClientId {
        tracking::client_handle(self.worker.index, self.connection_index, self.client_id)
    }

    /// The command's connection; `None` if it has closed or is not on this worker.
    pub fn connection(&self) -> Option<Rc<Connection>> {
        let connection = self.connections.get(self.connection_index)?;
        // The index may have been reused for a newer connection.
        let is_same_client = connection.session.borrow().settings.id == self.client_id;
        is_same_client.then_some(connection)
    }

    /// Syncs this node's write-ahead log, and returns whether that succeeded.
    pub async fn sync_wal(&self) -> bool {
        let store = Arc::clone(&self.node().store);
        matches!(tokio::task::spawn_blocking(move || store.sync()).await, Ok(Ok(())))
    }
}

/// Converts the outcome of a failed coordinator operation into the command's error.
pub fn outcome_error(outcome: Outcome) -> CommandError {
    match outcome {
        Outcome::Failed(failure) => CommandError::Cluster(failure),
        Outcome::Rejected(error) => CommandError::Rmw(error),
        other => {
            debug_assert!(false, "the coordinator returned an unexpected outcome: {other:?}");
            CommandError::Cluster(Failure::Overloaded)
        }
    }
}

impl AttemptState {
    /// Queues `message` to be published after the commit. Aborts the transaction of `cx` if the message does
    /// not fit in the memory budget.
    pub fn queue_message(&self, cx: &CommandContext, kind: SubscriptionKind, channel: &[u8], message: &[u8]) {
        if self.footprint.add_value(cx, size_of::<PendingMessage>() + channel.len() + message.len()).is_ok() {
            let (request_id, channel, message) = (cx.request_id(), channel.to_vec(), message.to_vec());
            self.messages.borrow_mut().push(PendingMessage { request_id, kind, channel, message });
        }
    }
}

/// Lets a handler run other commands, as scripts do, without depending on the table of all handlers.
pub trait RunCommand {
    /// Runs one command, and publishes its keyspace events.
    fn run_command(&self, command: &CommandSpec, arguments: &OwnedArgs) -> impl Future<Output = Reply>;
}
