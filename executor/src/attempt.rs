//! One attempt to run a batch of transactions.
//!
//! Commands run optimistically, and buffer their writes in the attempt's *write set*, where later commands
//! see them. If the commit finds that a key has changed since it was read, the commands run again in a new
//! attempt, so they must have no visible effect before the commit.
//!
//! The *read set* holds the records that the attempt has read. An attempt is *interrupted* once it is known
//! that it must not commit. The *host* is the worker or simulation that performs the attempt's I/O.

mod bulk;
mod expiry;
mod remote;
mod revalidation;
mod spill;

use std::cell::{Cell, RefCell};
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use gyre_cluster::coordinator::Coordinator;
use gyre_cluster::key::KeyBuf;
use gyre_cluster::level::{Consistency, Level};
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::{Failure, Outcome};
use gyre_cluster::rmw::Rmw;
use gyre_cluster::time::{MonoMicros, Now};
use gyre_cluster::transaction::{TransactionPart, WriteSet, WriteSetEnv};
use gyre_commands::{CommandResult, QueryReply};
use gyre_protocol::Reply;
use gyre_storage::{KeyRef, PREFETCH_KEYS_MAX, Projection, Record, Store, UnixMillis, with_page_reads};
use hashbrown::HashSet;

use crate::watch::WatchedKey;
use expiry::ValidityInterval;
use spill::SpillState;

pub(crate) use remote::serve_remote_key;
pub use remote::{REMOTE_KEY_MARKER, fetch_record_summary};

/// An attempt yields to the event loop at this interval.
const TIME_SLICE: Duration = Duration::from_millis(5);
/// Within a command, an attempt checks whether its time slice has ended once per this many key accesses.
const ACCESSES_PER_CLOCK_CHECK: usize = 16;
/// An attempt has one read in flight for this many bytes of the spill buffer, within the following limits. Each read may
/// return a collection, which stays in memory until it is spilled.
const BUFFER_BYTES_PER_READ: usize = 32 << 10;
const READS_IN_FLIGHT_MIN: usize = 32;
const READS_IN_FLIGHT_MAX: usize = 128;
/// The read set reserves space for at most this many keys before they are charged to the memory budget.
const RESERVED_KEYS_MAX: usize = 1_024;
/// The failure that reads and writes return once their attempt has been interrupted. No client receives it.
const INTERRUPTED: Failure = Failure::TransactionAborted;

/// What an [`Attempt`] needs from its worker.
pub trait AttemptHost {
    /// The host's own state for one attempt, which is dropped with the attempt.
    type AttemptState: Default;

    /// The current time.
    fn time(&self) -> Now;

    /// Runs a read-only query on the worker's coordinator.
    fn inspect<R>(&self, query: impl FnOnce(&Coordinator) -> R) -> R;

    /// The node's store, which the executor reads only without blocking.
    fn store(&self) -> &Store;

    /// Runs [`Coordinator::read`].
    fn read_replicas(&self, key: KeyRef<'_>, level: Level) -> impl Future<Output = Outcome>;

    /// Runs [`Coordinator::repair_replicas`].
    fn repair_replicas(&self, key: KeyRef<'_>) -> impl Future<Output = Outcome>;

    /// Sends `request` to `node`, which passes it to [`Executor::serve_remote_key`](crate::Executor::serve_remote_key).
    /// Returns `None` if there is no response.
    fn call(&self, node: NodeId, request: Vec<u8>) -> impl Future<Output = Option<Vec<u8>>>;

    /// Lets the worker serve other clients.
    fn yield_now(&self) -> impl Future<Output = ()>;

    /// Runs `work`, which may block, to its end.
    fn run_on_disk_thread(&self, work: Box<dyn FnOnce() + Send>) -> impl Future<Output = ()>;

    /// Defers `reply`, or builds it if the client cannot receive it in pieces.
    fn finish_reply(&self, reply: QueryReply) -> impl Future<Output = CommandResult> {
        async { Ok(with_page_reads(|| reply.into_reply())?) }
    }

    /// Charges `record`, which stays in the read set, to the node's memory budget for requests. On failure,
    /// returns the error reply for the client.
    fn charge_read(&self, state: &Self::AttemptState, key: KeyRef<'_>, record: &Record) -> Result<(), Reply>;

    /// Like [`AttemptHost::charge_read`], for a buffer that has changed its size from `old_bytes` to
    /// `new_bytes`.
    fn charge_resize(
        &self,
        state: &Self::AttemptState,
        old_bytes: usize,
        new_bytes: usize,
    ) -> Result<(), Reply>;
}

/// Where an attempt reads its keys from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadSource {
    /// From one replica, preferably the local one. The other replicas validate the reads at the commit.
    OneReplica,
    /// At the client's consistency level.
    ClientLevel,
    /// Like `ClientLevel`, after a read that repairs every live replica. A replica that is behind on one
    /// key rejects the whole commit, and a quorum read might never repair it.
    AllReplicas,
}

/// Why an attempt must not commit.
#[derive(Clone, Debug)]
pub(crate) enum Interruption {
    /// A read has failed. The transaction that caused the failure receives this error.
    Failed(Reply),
    /// Like `Failed`, for a transaction that has exceeded a limit. A script may have done so only because its
    /// reads were inconsistent, so they must be validated first.
    LimitExceeded(Reply),
    /// The running transaction has timed out, or its script was killed. It receives this error, and does
    /// not run again.
    Stopped(Reply),
    /// The attempt must run again, and read at the client's consistency level.
    StaleRead,
    /// The attempt needs this large collection, which this node does not store.
    RemoteCollection(KeyBuf),
    /// A key has changed since the attempt read it, so the commit would fail.
    KeyChanged,
    /// A transaction has [missed an expiry](expiry), and must run again at a later time.
    MissedExpiry,
}

/// The state of one attempt. `S` is the host's [`AttemptHost::AttemptState`].
pub struct Attempt<S> {
    /// The buffered writes, together with the *read set*: the records that the attempt has read.
    pub write_set: RefCell<WriteSet>,
    pub state: S,
    /// When the running transaction started. Its commands all see this time.
    started_at: Cell<Now>,
    /// When the attempt started. None of its transactions sees an earlier time.
    created_at: UnixMillis,
    validity: Cell<ValidityInterval>,
    read_level: Level,
    read_source: ReadSource,
    /// Whether a large collection that this node does not store interrupts the attempt, so that the request
    /// can move to the collection's primary. Otherwise the attempt accesses the collection by RPC.
    may_move: bool,
    pub(crate) interruption: RefCell<Option<Interruption>>,
    /// When the attempt started, or last yielded to the event loop.
    slice_started_at: Cell<MonoMicros>,
    access_count: Cell<usize>,
    /// The size of the read set when it was last found to be consistent.
    consistent_key_count: Cell<usize>,
    /// Whether the attempt has taken a step whose cost follows the size of a large collection.
    pub(crate) is_large: Cell<bool>,
    /// See [`CommitRequest::uncached_bytes`](gyre_cluster::coordinator::CommitRequest::uncached_bytes).
    pub(crate) uncached_bytes: Cell<usize>,
    long_steps: RefCell<Vec<Duration>>,
    spill_state: SpillState,
}

impl<S: Default> Attempt<S> {
    pub(crate) fn new(now: Now, read_level: Level, read_source: ReadSource, may_move: bool) -> Attempt<S> {
        Attempt {
            write_set: RefCell::default(),
            state: S::default(),
            started_at: Cell::new(now),
            created_at: now.wall,
            validity: Cell::new(ValidityInterval::UNBOUNDED),
            read_level,
            read_source,
            may_move,
            interruption: RefCell::default(),
            slice_started_at: Cell::new(now.mono),
            access_count: Cell::new(0),
            consistent_key_count: Cell::new(0),
            is_large: Cell::new(false),
            uncached_bytes: Cell::new(0),
            long_steps: RefCell::default(),
            spill_state: SpillState::default(),
        }
    }

    /// Sets the time that the next transaction's commands see. The wall time never goes backward within an
    /// attempt.
    pub(crate) fn begin_transaction(&self, now: Now) {
        self.started_at.set(Now { wall: now.wall.max(self.started_at().wall), ..now });
        self.validity.update(ValidityInterval::for_next_transaction);
        self.spill_state.retained_write_bytes.set(self.write_set.borrow().memory_bytes());
    }

    /// Interrupts the attempt if the running transaction has [missed an expiry](expiry).
    pub(crate) fn check_expiries(&self) {
        if self.validity.get().is_empty(self.started_at().wall) {
            self.interrupt(Interruption::MissedExpiry);
        }
    }

    /// When the running transaction started.
    pub fn started_at(&self) -> Now {
        self.started_at.get()
    }

    /// Empties the write set, and returns the input of the commit.
    pub(crate) fn take_parts(&self) -> Vec<TransactionPart> {
        self.write_set.borrow_mut().take_parts(&(self.created_at..=self.started_at().wall))
    }

    /// Lets the worker serve other clients, if the attempt has used up its time slice at `now`.
    pub async fn yield_if_due(&self, host: &impl AttemptHost, now: MonoMicros) {
        if now.since(self.slice_started_at.get()) >= TIME_SLICE {
            host.yield_now().await;
            self.slice_started_at.set(host.time().mono);
        }
    }

    /// Reads `key`, including the attempt's own writes. The outcome is a record or a failure.
    ///
    /// For a large collection on another node, the result depends on `key.projection`, the requested part of
    /// the record: [`Projection::NO_ELEMENTS`] returns a [summary](Record::encode_summary) without the
    /// elements, [`Projection::Whole`] fetches the record, and any other projection fails with
    /// [`Failure::LargeCollection`]. The caller can then run its query through [`Attempt::rmw`].
    pub async fn read(&self, host: &impl AttemptHost<AttemptState = S>, key: KeyRef<'_>) -> Outcome {
        if !self.is_ready(host, key) && !Box::pin(self.load(host, key)).await {
            return Outcome::Failed(INTERRUPTED);
        }
        if self.write_set.borrow().is_remote(key) && key.projection != Projection::NO_ELEMENTS {
            let kind = |record: &Record| record.collection_kind(self.started_at().wall);
            let has_elements = self.write_set.borrow().get(key).and_then(kind).is_some();
            if has_elements && key.projection != Projection::Whole {
                return Outcome::Failed(Failure::LargeCollection);
            }
            if has_elements && !Box::pin(self.fetch_whole(host, key)).await {
                return Outcome::Failed(INTERRUPTED);
            }
        }
        Outcome::Record(
            self.write_set.borrow_mut().read(key).expect("the key was read").clone().detach_from_cache(),
        )
    }

    /// Reads `keys` concurrently, and returns their records or summaries in the same order.
    ///
    /// # Errors
    /// The attempt has been interrupted.
    pub async fn read_many(
        &self,
        host: &impl AttemptHost<AttemptState = S>,
        keys: &[KeyRef<'_>],
    ) -> Result<Vec<Record>, Failure> {
        let mut records = Vec::with_capacity(keys.len());
        let get = |key: &KeyRef<'_>| {
            self.write_set.borrow_mut().read(*key).map(|record| record.clone().detach_from_cache())
        };
        records.extend(keys.iter().map_while(get));
        if let Some(unread_keys @ [_, ..]) = keys.get(records.len()..) {
            Box::pin(self.preload(host, unread_keys.iter().copied())).await;
            records.extend(unread_keys.iter().map_while(get));
        }
        if self.is_interrupted() { Err(INTERRUPTED) } else { Ok(records) }
    }

    /// Applies `rmw` to `key`, and buffers the result. The outcomes are those of
    /// [`Coordinator::read_modify_write`].
    pub async fn rmw(
        &self,
        host: &impl AttemptHost<AttemptState = S>,
        key: KeyRef<'_>,
        rmw: &Rmw<'_>,
    ) -> Outcome {
        if self.is_spill_due(host) {
            Box::pin(self.spill_writes(host)).await;
        }
        if !self.is_ready(host, key) && !Box::pin(self.load(host, key)).await {
            return Outcome::Failed(INTERRUPTED);
        }
        if !self.check_clock(host) {
            return Outcome::Failed(INTERRUPTED);
        }
        let needs_elements = !matches!(rmw, Rmw::Set { .. } | Rmw::Delete);
        let result = if needs_elements && self.write_set.borrow().is_remote(key) {
            Box::pin(self.rmw_remotely(host, key, rmw)).await
        } else {
            self.update(host, key, |write_set, env| write_set.apply_rmw(key, rmw, env))
        };
        let result = match (result, rmw) {
            (Some(Ok(reply)), Rmw::Collection { commands }) if reply.needs_offload() => {
                Box::pin(self.rmw_offloaded(host, key, commands)).await.map(Ok)
            }
            (result, _) => result,
        };
        match result {
            Some(Err(error)) if error.exceeds_key_name_limit() => {
                self.exceed_limit(Reply::error(error.to_string()));
            }
            Some(result) => return result.map_or_else(Outcome::Rejected, Outcome::RmwDone),
            None => {}
        }
        Outcome::Failed(INTERRUPTED)
    }

    /// New rows need versions, which a node assigns only after it has checked its clock against its peers. Until then,
    /// aborts the transaction and returns `false`.
    fn check_clock(&self, host: &impl AttemptHost) -> bool {
        let is_trusted = host.inspect(Coordinator::is_clock_trusted);
        if !is_trusted {
            self.abort(Reply::error(Failure::ClockUnverified.to_string()));
        }
        is_trusted
    }

    /// Calls `change`, which may add rows for `key` to the write set. If those rows exceed the memory budget,
    /// aborts the transaction and returns `None`.
    #[inline]
    fn update<R>(
        &self,
        host: &impl AttemptHost<AttemptState = S>,
        key: KeyRef<'_>,
        change: impl FnOnce(&mut WriteSet, &WriteSetEnv<'_>) -> R,
    ) -> Option<R> {
        let (write_set, now) = (&mut *self.write_set.borrow_mut(), self.started_at());
        let old_bytes = write_set.memory_bytes();
        let result = host.inspect(|core| {
            let version_after = &|previous| core.new_version_after(now, previous);
            let writer_id = core.writer_id(key, self.read_level.consistency.scope());
            change(write_set, &WriteSetEnv { now: now.wall, writer_id, version_after })
        });
        let charge = host.charge_resize(&self.state, old_bytes, write_set.memory_bytes());
        charge.map(|()| result).map_err(|error| self.exceed_limit(error)).ok()
    }

    /// Adds `keys` to the read set concurrently. If they were read one at a time, each read would wait
    /// separately for a CPU cache miss, the disk or another node. A failure interrupts the attempt.
    pub async fn preload(
        &self,
        host: &impl AttemptHost<AttemptState = S>,
        keys: impl Iterator<Item = KeyRef<'_>>,
    ) {
        let keys = {
            // `for_each` is much faster than `collect` on nested iterators.
            let (mut unread_keys, write_set) = (Vec::new(), self.write_set.borrow());
            keys.filter(|key| write_set.get(*key).is_none()).for_each(|key| unread_keys.push(key));
            unread_keys
        };
        self.write_set.borrow_mut().reserve(keys.len().min(RESERVED_KEYS_MAX));
        let mut missing_keys = Vec::new();
        for chunk in keys.chunks(PREFETCH_KEYS_MAX) {
            host.store().prefetch(chunk.iter().map(KeyRef::hash64));
            missing_keys.extend(chunk.iter().copied().filter(|key| !self.try_read_locally(host, *key)));
            self.yield_if_due(host, host.time().mono).await;
        }
        if !missing_keys.is_empty() {
            let mut distinct_keys = HashSet::new();
            missing_keys.retain(|key| distinct_keys.insert(*key));
            let window = (host.store().spill_space().buffer_bytes() / BUFFER_BYTES_PER_READ)
                .clamp(READS_IN_FLIGHT_MIN, READS_IN_FLIGHT_MAX);
            stream::iter(missing_keys).for_each_concurrent(window, |key| self.fetch(host, key)).await;
        }
    }

    /// Whether `key` can be accessed without waiting or yielding. If so, the key is now in the read set.
    fn is_ready(&self, host: &impl AttemptHost<AttemptState = S>, key: KeyRef<'_>) -> bool {
        self.access_count.update(|count| count + 1);
        let must_yield = self.access_count.get().is_multiple_of(ACCESSES_PER_CLOCK_CHECK)
            && host.time().mono.since(self.slice_started_at.get()) >= TIME_SLICE;
        !must_yield && self.try_read_locally(host, key)
    }

    /// Adds `key` to the read set. Returns `false` if the attempt has been interrupted.
    async fn load(&self, host: &impl AttemptHost<AttemptState = S>, key: KeyRef<'_>) -> bool {
        self.yield_if_due(host, host.time().mono).await;
        if self.write_set.borrow().get(key).is_none() {
            self.fetch(host, key).await;
        }
        !self.is_interrupted()
    }

    /// Tries to add `key` to the read set from this node's memory. Returns whether the key can now be
    /// accessed.
    fn try_read_locally(&self, host: &impl AttemptHost<AttemptState = S>, key: KeyRef<'_>) -> bool {
        if !self.is_interrupted() && self.write_set.borrow().get(key).is_none() {
            if self.read_source != ReadSource::OneReplica || !host.inspect(|core| core.reads_locally(key)) {
                return false;
            }
            let Ok(Some(record)) = host.store().try_read(key.with_projection(Projection::Whole)) else {
                return false;
            };
            self.add_to_read_set(host, key, record);
        }
        !self.is_interrupted()
    }

    fn add_to_read_set(&self, host: &impl AttemptHost<AttemptState = S>, key: KeyRef<'_>, record: Record) {
        self.narrow_validity(host, &record);
        match host.charge_read(&self.state, key, &record) {
            Ok(()) => self.write_set.borrow_mut().add_to_read_set(key, record),
            Err(error) => self.exceed_limit(error),
        }
    }

    fn narrow_validity(&self, host: &impl AttemptHost, record: &Record) {
        let swept_until =
            || UnixMillis(host.time().wall.0.saturating_sub(host.inspect(Coordinator::clock_skew_ms_max)));
        self.validity.update(|validity| validity.with(record, self.started_at().wall, swept_until));
    }

    /// Reads `key` through the coordinator, and either adds it to the read set or interrupts the attempt.
    async fn fetch(&self, host: &impl AttemptHost<AttemptState = S>, key: KeyRef<'_>) {
        if self.is_interrupted() {
            return;
        }
        let is_local = host.inspect(|core| core.reads_locally(key));
        let key = with_read_projection(key, is_local);
        if self.read_source == ReadSource::AllReplicas {
            // If the repair fails, the next attempt repeats it.
            host.repair_replicas(key).await;
        }
        let was_cached = is_local && host.store().is_cached(key);
        match host.read_replicas(key, self.level()).await {
            Outcome::Record(record) if was_cached => self.add_to_read_set(host, key, record),
            Outcome::Record(record) => {
                self.uncached_bytes.update(|bytes| bytes + record.unpaged_bytes());
                self.add_to_read_set(host, key, self.spill_state.admit(host, record).await);
            }
            Outcome::Failed(Failure::LargeCollection) if !is_local && self.may_move => {
                self.interrupt(Interruption::RemoteCollection(KeyBuf::of(key)));
            }
            Outcome::Failed(Failure::LargeCollection) if !is_local => {
                Box::pin(self.add_remote_key(host, key)).await;
            }
            Outcome::Failed(failure) => self.abort(Reply::error(failure.to_string())),
            other => unreachable!("unexpected outcome of a read: {other:?}"),
        }
    }

    /// The level at which the attempt reads.
    fn level(&self) -> Level {
        match self.read_source {
            ReadSource::OneReplica => Level { consistency: Consistency::One, ..self.read_level },
            ReadSource::ClientLevel | ReadSource::AllReplicas => self.read_level,
        }
    }

    fn interrupt(&self, interruption: Interruption) {
        self.interruption.borrow_mut().get_or_insert(interruption);
    }

    /// Whether the attempt will be discarded, so that further commands need not run.
    pub fn is_interrupted(&self) -> bool {
        self.interruption.borrow().is_some()
    }

    /// Makes the running transaction fail with `error`, without any effect.
    pub fn abort(&self, error: Reply) {
        self.interrupt(Interruption::Failed(error));
    }

    /// Like [`Attempt::abort`], for a transaction that has exceeded a limit.
    pub fn exceed_limit(&self, error: Reply) {
        self.interrupt(Interruption::LimitExceeded(error));
    }

    /// Discards the writes of the running transaction, which has timed out or whose script was killed. Its
    /// reply is `error`, and the other transactions of the batch run again.
    pub fn stop_transaction(&self, error: Reply) {
        self.interruption.replace(Some(Interruption::Stopped(error)));
    }

    /// Interrupts the attempt, so that the batch runs again with reads at the client's consistency level.
    pub fn retry(&self) {
        self.interrupt(Interruption::StaleRead);
    }

    /// Whether none of the `watched` keys has changed. If the attempt reads from only one replica, an
    /// apparent change may be a stale read, so the batch is also [retried](Attempt::retry).
    pub async fn check_watched_keys(
        &self,
        host: &impl AttemptHost<AttemptState = S>,
        watched: &[WatchedKey],
    ) -> bool {
        for key in watched {
            let key_ref = KeyRef::new(key.db, &key.key).with_projection(Projection::NO_ELEMENTS);
            let Outcome::Record(record) = self.read(host, key_ref).await else {
                return false;
            };
            if !key.is_unchanged(&record, self.started_at().wall, host.store().flush_version(key.db)) {
                if self.read_source == ReadSource::OneReplica {
                    self.retry();
                }
                return false;
            }
        }
        true
    }
}

/// Selects the whole record of `key`, unless it is a large collection that this node does not store.
fn with_read_projection(key: KeyRef<'_>, is_local: bool) -> KeyRef<'_> {
    key.with_projection(if is_local { Projection::Whole } else { Projection::WholeIfReady })
}
