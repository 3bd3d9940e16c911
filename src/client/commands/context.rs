//! What an asynchronous command may do: read, write, modify and scan keys through the worker's coordinator.

mod receipts;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use gyre_cluster::coordinator::{HotKey, Wanted};
use gyre_cluster::level::Level;
use gyre_cluster::modify::{ExpiryChange, Modify, ModifyReply, SetCondition};
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::{Failure, Outcome, ReplicaState};
use gyre_cluster::time::Now;
use gyre_cluster::topology::Databases;
use gyre_cluster::tracking::{Copies, Outdated, Reader, UNKNOWN};
use gyre_protocol::{Args, Reply};
use gyre_storage::{
    Extent, KeyCount, KeyRef, KeysPage, LiveKey, Place, Record, SlotSet, UnixMillis, Version,
};

use crate::client::access::Standing;
use crate::client::acknowledgements::Acknowledgements;
use crate::client::acl::{Denial, Origin, User, UserId, authorize};
use crate::client::commands::client::line;
use crate::client::commands::gather::gather;
use crate::client::commands::words::number;
use crate::client::commands::{Answer, Arguments, CommandError};
use crate::client::connection::Connection;
use crate::client::connections::Connections;
use crate::client::registry::{Accepted, ClientEntry};
use crate::client::scripts::is_of_clients;
use crate::client::settings::{Levels, SessionSettings};
use crate::client::shared::Shared;
use crate::client::table;
use crate::client::tracking;
use crate::client::transaction::Transaction;
use crate::worker::Worker;
use crate::worker::node::Node;

/// What a command sees that answers at once.
pub struct Immediate<'a> {
    /// The connection's own state.
    pub settings: &'a mut SessionSettings,
    pub node: &'a Node,
    pub shared: &'a Shared,
    /// The connection as other workers see it.
    pub client: &'a ClientEntry,
    pub now: Now,
}

/// What a command accumulates, shared by all copies of its context.
#[derive(Default)]
struct Effects {
    /// What the client must not cache, because it may have changed since it was read.
    outdated: RefCell<Vec<Outdated>>,
    /// The receipts of its writes, if it has no connection on this worker.
    acknowledgements: RefCell<Acknowledgements>,
}

/// The context of one executing command.
pub struct Context {
    worker: Rc<Worker>,
    connections: Rc<Connections>,
    /// The place of the client's connection.
    place: u32,
    /// The id of the client, since another may have its place by now.
    client: u64,
    db: Cell<u8>,
    levels: Levels,
    /// Whether the client keeps what the command reads.
    is_kept: bool,
    /// Another connection is told what it must not keep.
    is_redirected: bool,
    effects: Rc<Effects>,
    /// What it is a part of, if it is.
    transaction: Option<Rc<Transaction>>,
    /// Whether a script has called it.
    is_scripted: bool,
    /// The user that runs the command, or `None` for the node itself. Its rules are looked up at each check.
    user: Cell<Option<UserId>>,
    /// The id of the [`Job`](crate::client::jobs::Job) that the command is part of, or 0.
    job: u64,
}

impl Context {
    /// The context of a command from the connection with the given index and `settings`. The flag says
    /// whether the client caches what the command reads.
    pub fn new(
        worker: Rc<Worker>,
        connections: Rc<Connections>,
        place: u32,
        settings: &SessionSettings,
        is_kept: bool,
    ) -> Context {
        let SessionSettings { id: client, db, levels, .. } = *settings;
        let is_redirected = settings.tracking.as_ref().is_some_and(|tracking| tracking.redirect.is_some());
        let alone = Context::alone(worker, connections, db, levels);
        Context { place, client, is_kept, is_redirected, ..alone }.of_user(Some(settings.user.id))
    }

    /// The context of a request that has no RESP connection on this worker.
    pub fn alone(worker: Rc<Worker>, connections: Rc<Connections>, db: u8, levels: Levels) -> Context {
        Context {
            worker,
            connections,
            place: u32::MAX,
            client: 0,
            db: Cell::new(db),
            levels,
            is_kept: false,
            is_redirected: false,
            effects: Rc::default(),
            transaction: None,
            is_scripted: false,
            user: Cell::new(None),
            job: 0,
        }
    }

    /// The same for a request of `user`; with `None`, for one that needs no authorization.
    pub fn of_user(self, user: Option<UserId>) -> Context {
        Context { user: Cell::new(user), ..self }
    }

    /// The same at other levels.
    pub fn at(&self, levels: Levels) -> Context {
        Context { levels, ..self.copy() }
    }

    /// The same for a command that is a part of the job `job`, which runs in `transaction`.
    pub fn within(&self, transaction: Rc<Transaction>, job: u64) -> Context {
        Context { transaction: Some(transaction), job, ..self.copy() }
    }

    /// The id of the job that the command is part of, or 0.
    pub fn job(&self) -> u64 {
        self.job
    }

    /// The same for what a script calls: it changes nothing of the connection.
    pub fn scripted(&self) -> Context {
        Context { is_scripted: true, ..self.copy() }
    }

    /// The same for a client that may begin to keep what it reads.
    pub fn keeping(&self) -> Context {
        Context { is_kept: true, ..self.copy() }
    }

    /// Whether a script has called it.
    pub fn is_scripted(&self) -> bool {
        self.is_scripted
    }

    /// The same outside of any transaction.
    pub fn outside(&self) -> Context {
        Context { transaction: None, is_kept: false, ..self.copy() }
    }

    /// A copy of this context.
    pub fn copy(&self) -> Context {
        Context {
            worker: Rc::clone(&self.worker),
            connections: Rc::clone(&self.connections),
            db: self.db.clone(),
            effects: Rc::clone(&self.effects),
            transaction: self.transaction.clone(),
            user: self.user.clone(),
            ..*self
        }
    }

    /// The user that runs the command; `None` if it needs no authorization.
    pub fn user(&self) -> Option<UserId> {
        self.user.get()
    }

    /// The current rules of that user; `None` if everything is permitted.
    pub fn restrictions(&self) -> Option<Arc<User>> {
        self.shared().users.restrictions(self.user()?)
    }

    /// Checks the request `args` against the current rules of the user, as [`authorize`] does.
    pub fn authorize(&self, origin: Origin, args: Args<'_>) -> Result<(), Denial> {
        let Some(user) = self.restrictions() else { return Ok(()) };
        // The caller rejects an unknown command.
        let Ok(command) = table::resolve(args) else { return Ok(()) };
        let client = || {
            self.connection().map_or_else(Vec::new, |connection| {
                let session = connection.session.borrow();
                line::of(&session.entry, &session.settings, command.name, self.worker.now().mono)
            })
        };
        authorize(self.node(), &self.shared().users.log, &user, (command, args), origin, client)
    }

    /// What the command is a part of.
    pub fn transaction(&self) -> Option<&Rc<Transaction>> {
        self.transaction.as_ref()
    }

    /// Hands in the reply of the command, whose number is `sequence`.
    pub fn complete(&self, sequence: u32, reply: &Reply, arguments: &Arguments) {
        let (place, mut outdated) = ((self.place, sequence), self.effects.outdated.take());
        if self.is_redirected && !outdated.is_empty() {
            tracking::tell(&self.worker, self.shared(), None, |_| std::mem::take(&mut outdated));
        }
        self.connections.complete_reply(&self.worker, place, reply, &outdated, arguments);
    }

    /// The connection's database number.
    pub fn db(&self) -> u8 {
        self.db.get()
    }

    /// The connections of the worker.
    pub fn connections(&self) -> &Rc<Connections> {
        &self.connections
    }

    /// Whether the client keeps what the command reads.
    pub fn is_kept(&self) -> bool {
        self.is_kept
    }

    /// The connection's consistency levels.
    pub fn levels(&self) -> Levels {
        self.levels
    }

    /// The node this command runs on.
    pub fn node(&self) -> &Arc<Node> {
        self.worker.node()
    }

    /// What all connections of the node share.
    pub fn shared(&self) -> &Arc<Shared> {
        &self.connections.shared
    }

    /// The worker this command runs on.
    pub fn worker(&self) -> &Rc<Worker> {
        &self.worker
    }

    /// The wall clock. It stands still within a transaction.
    pub fn now(&self) -> UnixMillis {
        self.transaction.as_ref().map_or_else(|| self.worker.now().wall, |transaction| transaction.now)
    }

    /// How long a string may become.
    pub fn string_bytes_max(&self) -> u64 {
        self.node().config.load().proto_max_bulk_len as u64
    }

    /// The newest record of `key` in database `db`, at the connection's read level.
    pub async fn read(&self, db: u8, key: &[u8]) -> Result<Record, CommandError> {
        self.read_at(KeyRef::new(db, key), Wanted::Record, self.levels.reading()).await
    }

    /// As [`Context::read`], but may omit a long string's value. Sufficient for comparing digests.
    pub async fn read_whole(&self, db: u8, key: &[u8]) -> Result<Record, CommandError> {
        self.read_at(KeyRef::new(db, key), Wanted::Versions, self.levels.reading()).await
    }

    /// As [`Context::read`], but only sufficient for the key's existence, type and expiry.
    pub async fn read_versions(&self, db: u8, key: &[u8]) -> Result<Record, CommandError> {
        self.read_elements(db, key, Wanted::Versions, || Some(Vec::new())).await
    }

    /// As [`Context::read`]. If the key has a large collection that is not at hand, it is read at the `places`, which are all that is looked at.
    /// Without any it is [`Failure::Large`].
    pub async fn read_elements(
        &self,
        db: u8,
        key: &[u8],
        wanted: Wanted,
        places: impl FnOnce() -> Option<Vec<Place>>,
    ) -> Result<Record, CommandError> {
        self.read_in_part(KeyRef::new(db, key), (wanted, self.levels.reading()), places).await
    }

    async fn read_in_part(
        &self,
        key: KeyRef<'_>,
        (wanted, level): (Wanted, Level),
        places: impl FnOnce() -> Option<Vec<Place>>,
    ) -> Result<Record, CommandError> {
        if self.is_kept {
            // A client that caches the result must be notified of every change, so the whole record is read.
            return self.read_at(key, wanted, level).await;
        }
        let read = self.read_at(key.to(Extent::Ready), wanted, level).await;
        let Err(CommandError::Cluster(Failure::Large)) = read else { return read };
        let Some(places) = places() else { return read };
        let mut bytes = Vec::new();
        places.into_iter().for_each(|place| place.put(&mut bytes));
        match self.read_at(key.to(Extent::Places(&bytes)), wanted, level).await {
            Err(CommandError::Cluster(Failure::Large)) => self.read_at(key, wanted, level).await,
            read => read,
        }
    }

    async fn read_at(&self, key: KeyRef<'_>, wanted: Wanted, level: Level) -> Result<Record, CommandError> {
        let copy = self.keeps(key).then(|| self.begin_copy(key));
        let outcome = self.fetch(key, wanted, level).await;
        if let Some(reader) = copy {
            let record = if let Outcome::Record(record) = &outcome { Some(record) } else { None };
            if !self.shared().copies.lock().read(key.hash64(), reader, record, self.now()) {
                self.effects.outdated.borrow_mut().push(Outdated::key(reader, key.key.to_vec()));
            }
        }
        match outcome {
            Outcome::Record(record) => {
                self.connections.metrics.count_lookup(record.is_live(self.now()));
                Ok(record)
            }
            other => Err(unexpected(other)),
        }
    }

    /// The versions of `key` in database `db`, read without affecting statistics or tracking. `None` if the
    /// read fails.
    pub async fn look(&self, db: u8, key: &[u8]) -> Option<Record> {
        let outcome = self.fetch(KeyRef::new(db, key), Wanted::Versions, self.levels.reading()).await;
        if let Outcome::Record(record) = outcome { Some(record) } else { None }
    }

    async fn fetch(&self, key: KeyRef<'_>, wanted: Wanted, level: Level) -> Outcome {
        match &self.transaction {
            Some(transaction) => transaction.read(self, key).await,
            None => {
                self.worker.ask(|core, shell, now, tag| core.read(shell, now, tag, key, wanted, level)).await
            }
        }
    }

    /// A blind write at the connection's write level: a string value, or `None` for a tombstone. Answers its version.
    pub async fn write(
        &self,
        db: u8,
        key: &[u8],
        value: Option<&[u8]>,
        expiry: Option<UnixMillis>,
    ) -> Result<Version, CommandError> {
        if self.transaction.is_some() {
            let expiry = expiry.map_or(ExpiryChange::Clear, ExpiryChange::At);
            let set = |value| Modify::Set {
                value,
                form: None,
                condition: SetCondition::Always,
                expiry,
                get: false,
            };
            self.modify(db, key, &value.map_or(Modify::Delete, set)).await?;
            return Ok(UNKNOWN);
        }
        self.worker.room_for(value.map_or(0, <[u8]>::len)).await;
        let outcome = self.worker.ask(|core, shell, now, tag| {
            core.write(shell, now, tag, KeyRef::new(db, key), value, expiry, self.levels.writing());
        });
        match self.record(outcome).await {
            Outcome::Written(version) => {
                self.changed(KeyRef::new(db, key), version).await;
                Ok(version)
            }
            other => Err(unexpected(other)),
        }
    }

    /// A read-modify-write, serialised on the key's first live replica, at the connection's levels.
    pub async fn modify(&self, db: u8, key: &[u8], modify: &Modify<'_>) -> Result<ModifyReply, CommandError> {
        let key = KeyRef::new(db, key);
        let reply = self.ask_leader(key, modify).await?;
        self.changed(key, UNKNOWN).await;
        Ok(reply)
    }

    /// The same of what changes nothing.
    pub async fn ask_leader(
        &self,
        key: KeyRef<'_>,
        modify: &Modify<'_>,
    ) -> Result<ModifyReply, CommandError> {
        let outcome = match &self.transaction {
            Some(transaction) => transaction.modify(self, key, modify).await,
            None => {
                let outcome = self
                    .worker
                    .ask(|core, shell, now, tag| core.modify(shell, now, tag, key, modify, self.levels));
                self.record(outcome).await
            }
        };
        match outcome {
            Outcome::Modified(reply) => {
                if modify.gets() {
                    self.connections.metrics.count_lookup(reply != ModifyReply::Nil);
                }
                Ok(reply)
            }
            other => Err(unexpected(other)),
        }
    }

    /// Whether the client keeps what the command reads of `key`.
    fn keeps(&self, key: KeyRef<'_>) -> bool {
        let covers = |own: Rc<Connection>| {
            own.session.borrow().settings.tracking.as_ref().is_some_and(|it| it.covers(key.key))
        };
        self.is_kept && is_of_clients(key.db) && self.connection().is_some_and(covers)
    }

    /// The client is going to keep what is read of `key`.
    fn begin_copy(&self, key: KeyRef<'_>) -> Reader {
        let reader = self.reader();
        let copies_max = self.node().config.load().tracking_table_max_keys;
        tracking::tell(&self.worker, self.shared(), None, |copies| {
            Vec::from_iter(copies.begin(key, reader, copies_max))
        });
        reader
    }

    /// The command has changed `key`: clients of this node that keep it hear of it before this one has its reply.
    pub async fn changed(&self, key: KeyRef<'_>, version: Version) {
        match &self.transaction {
            _ if !is_of_clients(key.db) => {}
            // Invalidations are sent only after the commit.
            Some(transaction) => transaction.note_changed(key),
            None => self.tell(|copies| copies.changed(key, version)).await,
        }
    }

    /// Tells clients of this node of the copies that `find` says this command has made old.
    pub async fn tell(&self, find: impl FnOnce(&mut Copies) -> Vec<Outdated>) {
        if self.node().are_keys_tracked() {
            tracking::tell(&self.worker, self.shared(), Some(self.client), find).sent().await;
        }
    }

    /// One page of the keys of database `db` from ring position prefix `from` (0 to 2^32) on, at the read level,
    /// at most about `keys_max` of them: a page ends between two positions, never within one. A page may be empty
    /// and yet not be the last.
    pub async fn scan(&self, db: u8, from: u64, end: u64, keys_max: usize) -> Result<KeysPage, CommandError> {
        let outcome = self.worker.ask(|core, shell, now, tag| {
            core.scan(shell, now, tag, db, from, end, keys_max, self.levels.reading());
        });
        match outcome.await {
            Outcome::Scanned { mut keys, doubtful, next } => {
                if !doubtful.is_empty() {
                    keys.extend(
                        gather(doubtful, |name| self.live_key(db, name)).await?.into_iter().flatten(),
                    );
                    keys.sort_by_cached_key(|key| KeyRef::new(db, &key.name).prefix());
                }
                let mut page = KeysPage { keys, next };
                if let Some(transaction) = &self.transaction {
                    transaction.draft.borrow().amend(db, from..end, &mut page, self.now());
                }
                Ok(page)
            }
            other => Err(unexpected(other)),
        }
    }

    /// The scan entry of a key, if it exists. Like a scan, this never reads from fallback replicas.
    async fn live_key(&self, db: u8, name: Vec<u8>) -> Result<Option<LiveKey>, CommandError> {
        let level = Level::strict(self.levels.read);
        let (record, now) = (
            self.read_in_part(KeyRef::new(db, &name), (Wanted::Record, level), || Some(Vec::new())).await?,
            self.now(),
        );
        Ok(record.is_live(now).then(|| LiveKey {
            name,
            digest: record.digest(),
            expiry: record.expiry(now),
            kind: record.kind(now),
        }))
    }

    /// What each replica of `key` in database `db` holds, the primary first.
    pub async fn replicas(&self, db: u8, key: &[u8]) -> Result<Vec<(NodeId, ReplicaState)>, CommandError> {
        let outcome =
            self.worker.ask(|core, shell, now, tag| core.replicas(shell, now, tag, KeyRef::new(db, key)));
        match outcome.await {
            Outcome::Replicas(states) => Ok(states),
            other => Err(unexpected(other)),
        }
    }

    /// The keys that clients of this node ask for most, as each of its workers sees them.
    pub async fn hot_keys(&self) -> Vec<HotKey> {
        let (sender, mut keys) = tokio::sync::mpsc::unbounded_channel();
        self.node().on_every_worker(move |worker| {
            // The requester may have disconnected.
            let _ = sender.send(worker.step(|turn| turn.core.hot_keys(turn.now.mono)));
        });
        let mut all = Vec::new();
        while let Some(keys) = keys.recv().await {
            all.extend(keys);
        }
        all
    }

    /// How many live keys `slots` have, by database number, asking one replica of each. Further databases have none.
    pub async fn count(&self, slots: &SlotSet) -> Result<Vec<KeyCount>, CommandError> {
        match self.worker.ask(|core, shell, now, tag| core.count(shell, now, tag, slots)).await {
            Outcome::Counted(counts) => Ok(counts),
            other => Err(unexpected(other)),
        }
    }

    /// How many live keys the connection's database has in `slots`.
    pub async fn count_own(&self, slots: &SlotSet) -> Answer {
        let counts = self.count(slots).await?;
        let keys = counts.get(usize::from(self.db())).map_or(0, |count| count.keys);
        let growth = self
            .transaction
            .as_ref()
            .map_or(0, |transaction| transaction.draft.borrow().growth(self.db(), slots, self.now()));
        Ok(number(keys.saturating_add_signed(growth)))
    }

    /// Calls `work` with what commands see that are answered at once; `None` if the node is stopping.
    pub fn at_once<R>(&self, work: impl FnOnce(&mut Immediate<'_>) -> R) -> Option<R> {
        let (node, shared, now) = (self.node(), self.shared(), Now { wall: self.now(), ..self.worker.now() });
        if let Some(connection) = self.connection().filter(|_| !self.is_scripted) {
            let session = &mut *connection.session.borrow_mut();
            let (settings, client) = (&mut session.settings, &*session.entry);
            let result = work(&mut Immediate { settings, node, shared, client, now });
            self.db.set(session.settings.db);
            // AUTH within MULTI applies to the commands that follow it.
            self.user.set(Some(session.settings.user.id));
            return Some(result);
        }
        let settings = SessionSettings::new(0, &node.config.load());
        let settings = &mut SessionSettings { db: self.db(), standing: Standing::Unrestricted, ..settings };
        let (nowhere, mailbox) = (([0; 4], 0).into(), node.mailboxes.get(self.worker.index).cloned()?);
        let accepted =
            Accepted { address: nowhere, local_address: nowhere, descriptor: -1, mailbox, now: now.mono };
        let client = &ClientEntry::new(settings.clone(), accepted);
        let result = work(&mut Immediate { settings, node, shared, client, now });
        self.db.set(settings.db);
        Some(result)
    }

    /// The connection, by the number under which others know it.
    pub fn reader(&self) -> Reader {
        tracking::reader_of(self.worker.index, self.place, self.client)
    }

    /// The connection, unless it is gone.
    pub fn connection(&self) -> Option<Rc<Connection>> {
        let present = self.connections.get(self.place)?;
        let is_own = present.session.borrow().settings.id == self.client;
        is_own.then_some(present)
    }

    /// Syncs this node's write-ahead log. Answers whether the disk took it.
    pub async fn sync(&self) -> bool {
        let store = Arc::clone(&self.node().store);
        matches!(tokio::task::spawn_blocking(move || store.sync()).await, Ok(Ok(())))
    }

    /// Deletes every key of `databases` by writing a flush version.
    pub async fn flush(&self, databases: Databases) -> Result<(), CommandError> {
        let outcome = self.worker.ask(|core, shell, now, tag| {
            core.flush(shell, now, tag, databases, self.levels.writing());
        });
        match self.record(outcome).await {
            Outcome::Written(_) => {
                if let Some(transaction) = &self.transaction {
                    transaction.draft.borrow_mut().flush(databases);
                }
                self.tell(Copies::outdate_all).await;
                Ok(())
            }
            other => Err(unexpected(other)),
        }
    }
}

pub fn unexpected(outcome: Outcome) -> CommandError {
    match outcome {
        Outcome::Failed(failure) => CommandError::Cluster(failure),
        Outcome::Refused(error) => CommandError::Modify(error),
        other => {
            debug_assert!(false, "the coordinator returned an unexpected outcome: {other:?}");
            CommandError::Cluster(Failure::Overloaded)
        }
    }
}
