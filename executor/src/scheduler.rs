//! Schedules the transactions of one worker. A *request* holds the pipelined transactions of one client. The
//! scheduler groups requests into *batches*, each of which shares one commit. If a batch does not commit, the
//! scheduler splits it, or moves its requests to another node.
//!
//! A running batch holds a *latch* (a node-local advisory lock) on the keys that its requests name. A later
//! request that needs a latched key is *deferred*: it waits for that batch, on that batch's worker, and then
//! shares the next batch with the other waiting requests. Many requests for one key therefore cost one commit
//! per round trip. Requests start in their order of arrival, also if they are queued again, so later requests
//! cannot starve them. Latches only avoid conflicts: the validation at the commit is what isolates transactions.
//!
//! A batch of [contended](crate::contention) requests also holds a *class latch*, for which all other contended
//! requests wait. If the batch is slow, it releases that latch, and only requests for its keys keep waiting.

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::future::{Either, join_all, select};
use gyre_cluster::key::KeyBuf;
use gyre_cluster::message::Levels;
use gyre_cluster::node::NodeId;
use gyre_cluster::transaction::EvaluationCache;
use gyre_protocol::Reply;
use hashbrown::HashMap;
use parking_lot::Mutex;

use crate::attempt::serve_remote_key;
use crate::batch::{self, BatchResult, Entry, SHARED_DURATION_MAX};
use crate::contention;
use crate::forwarding::{AwaitedTransactions, ForwardedBy};
use crate::host::{Destination, Host};
use crate::request::{Batching, Request, TransactionFlags};
use crate::routing::{self, Partition};

/// A batch accepts no further request once its requests name this many keys. The records of a larger batch
/// would be evicted from the CPU cache before they are validated.
const BATCH_KEYS_MAX: usize = 256;
/// The maximum number of keys that one request latches.
const LATCHED_KEYS_MAX: usize = 1_024;
/// A request that takes more memory than this does not share a batch with requests for other keys.
const SHARED_REQUEST_BYTES_MAX: usize = 128 << 10;
/// A request that has been deferred this often stays on its worker and, unless it is contended, waits only for
/// its first key. A request with many keys could otherwise always find one of them latched.
const DEFERRALS_MAX: u8 = 8;

/// A batch with fewer keys than this waits for the running batch of its `BatchClass`, so that more requests
/// share the next commit.
const SMALL_BATCH_KEYS: usize = 32;
/// The maximum time for which a small batch waits for the running batch of its class.
const CLASS_LATCH_DURATION: Duration = Duration::from_millis(2);
/// An unused record stays in the [`EvaluationCache`] for one to two times this long.
const EVICTION_INTERVAL: Duration = Duration::from_millis(500);

/// For the hash of each latched key, the index of the worker that runs the batch. A node's workers share it.
#[derive(Default)]
pub struct KeyLatches(Mutex<HashMap<u64, usize>>);

/// The executor of one worker.
pub struct Executor<H: Host> {
    worker_index: usize,
    latches: Arc<KeyLatches>,
    awaited: Arc<AwaitedTransactions>,
    /// The [`Entry::sequence`] of the next request.
    next_sequence: Cell<u64>,
    /// The requests for the next batches. If there are any, a task has been spawned to form those batches.
    ready: RefCell<Vec<Entry<H>>>,
    /// The requests that wait for a latch of this worker, in their order of arrival.
    waiting: RefCell<HashMap<u64, Vec<Entry<H>>>>,
    /// For each class that has just started a batch, the requests that wait for that batch.
    waiting_by_class: RefCell<HashMap<BatchClass, Vec<Entry<H>>>>,
    evaluations: RefCell<EvaluationCache>,
    /// Whether a task is evicting the unused records of `evaluations`.
    is_evicting: Cell<bool>,
}

/// The key by which requests are grouped: only requests of the same *class* may share a batch.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct BatchClass {
    levels: Levels,
    batching: Batching,
    is_read_only: bool,
    /// Identifies the replicas or the first key, depending on `batching`.
    id: u64,
}

/// The requests that continue once their batch has released its latches.
enum Continuation<H: Host> {
    /// Each request continues on the given node, or else on this one.
    Move(Vec<(Entry<H>, Option<NodeId>)>),
    /// Each independent group continues as a separate batch.
    Split(Vec<Vec<Entry<H>>>),
}

impl<H: Host> Executor<H> {
    /// Creates the executor of the worker `worker_index`. All workers of a node share `latches` and
    /// `awaited`.
    pub fn new(worker_index: usize, latches: Arc<KeyLatches>, awaited: Arc<AwaitedTransactions>) -> Rc<Self> {
        Rc::new(Executor {
            worker_index,
            latches,
            awaited,
            next_sequence: Cell::new(0),
            ready: RefCell::default(),
            waiting: RefCell::default(),
            waiting_by_class: RefCell::default(),
            evaluations: RefCell::default(),
            is_evicting: Cell::new(false),
        })
    }

    /// Runs all transactions of `request`, which a client of this worker has sent. Whenever some have
    /// finished, calls `deliver` with their indexes in `request` and their replies. Transactions that must
    /// follow them start once `deliver` has returned, which lets the caller limit the memory of unsent
    /// replies.
    pub async fn submit(
        self: &Rc<Self>,
        host: &H,
        request: &Request,
        deliver: impl AsyncFn(&[usize], Vec<Reply>),
    ) {
        let run_partition = async |partition: &Partition| {
            let (mut remaining, mut window) = (partition.as_slice(), partition.len());
            while let Some(&first_index) = remaining.first() {
                let transactions =
                    remaining.iter().take(window).filter_map(|&index| request.transactions.get(index));
                let mut part = Request::new(request.id, request.options, transactions.cloned());
                part.part_id = request.id.wrapping_add(first_index as u64);
                let node = host.inspect(|core| routing::route(core, &mut part));
                let replies = self.run_on(host, node, part).await;
                assert!(!replies.is_empty(), "a request runs at least its first transaction");
                let finished;
                (finished, remaining) = remaining.split_at(replies.len());
                // A part may run only its first few transactions. The next part would probably end as early,
                // so limit its size, to avoid sending the same transactions many times.
                window = 2 * finished.len();
                deliver(finished, replies).await;
            }
        };
        match host.inspect(|core| routing::partition(core, request)).as_slice() {
            [partition] => run_partition(partition).await,
            partitions => drop(join_all(partitions.iter().map(&run_partition)).await),
        }
    }

    async fn run_on(self: &Rc<Self>, host: &H, node: NodeId, mut request: Request) -> Vec<Reply> {
        let local_node = host.inspect(|core| core.node());
        if node == local_node {
            return self.run_here(host, request).await;
        }
        // A delayed request commits only if the client's node confirms that it is still waiting for the
        // reply.
        let forwarded_by = request.forwarded_by;
        let _awaited = forwarded_by.is_none().then(|| self.awaited.insert(request.part_id));
        request.forwarded_by.get_or_insert_with(|| ForwardedBy { node: local_node, at: host.time().wall });
        let replies = host.forward(Destination::Node(node), &request).await;
        if !replies.is_empty() {
            return replies;
        }
        // The node has declined the request.
        self.run_here(host, Request { forwarded_by, is_pinned: true, ..request }).await
    }

    /// Runs `request`, which another node or worker has forwarded. Returns the replies for a prefix of its
    /// transactions. The other transactions have had no effect.
    ///
    /// A node that has just started may *decline* the request of another node, by returning no replies. That
    /// node then runs the request itself, so that its client receives no error.
    pub async fn serve(self: &Rc<Self>, host: &H, request: Request) -> Vec<Reply> {
        let now = host.time();
        if request.forwarded_by.is_some() && host.inspect(|core| core.is_warming_up(now, request.keys())) {
            return Vec::new();
        }
        self.run_here(host, request).await
    }

    /// Serves the `request` of an [`AttemptHost::call`](crate::AttemptHost::call), and returns the response. It is
    /// empty if the request has failed.
    pub async fn serve_remote_key(self: &Rc<Self>, host: &H, request: &[u8]) -> Vec<u8> {
        let response = serve_remote_key(host, &self.evaluations, request).await;
        if !self.evaluations.borrow().is_empty() && !self.is_evicting.replace(true) {
            host.spawn(Rc::clone(self).evict_evaluations(host.clone()));
        }
        response.unwrap_or_default()
    }

    async fn evict_evaluations(self: Rc<Self>, host: H) {
        while !self.evaluations.borrow().is_empty() {
            host.sleep(EVICTION_INTERVAL).await;
            self.evaluations.borrow_mut().evict_unused();
        }
        self.is_evicting.set(false);
    }

    /// Runs `request`, which has been routed to this node. Returns the replies for a prefix of its
    /// transactions. The prefix can be empty only if another node has forwarded the request.
    async fn run_here(self: &Rc<Self>, host: &H, mut request: Request) -> Vec<Reply> {
        if request.requires(TransactionFlags::CONNECTION) || request.memory_bytes() > SHARED_REQUEST_BYTES_MAX
        {
            request.batching = request.batching.max(Batching::ByKey);
        }
        let (sender, replies) = oneshot::channel();
        let sequence = self.next_sequence.replace(self.next_sequence.get() + 1);
        self.enqueue(Entry::new(host.clone(), request, sequence, sender));
        replies.await.expect("every request is finished before it is dropped")
    }

    fn enqueue(self: &Rc<Self>, entry: Entry<H>) {
        if self.ready.borrow().is_empty() {
            let executor = Rc::clone(self);
            entry.host.spawn(async move { executor.start_batches() });
        }
        self.ready.borrow_mut().push(entry);
    }

    /// Starts the ready requests whose keys are not latched, and defers the others.
    fn start_batches(self: &Rc<Self>) {
        let (mut classes, mut index_by_class) = (Vec::<(BatchClass, Vec<Entry<H>>)>::new(), HashMap::new());
        // Start with the oldest requests. Otherwise later ones could keep latching the keys for which a request has
        // been waiting, or keep filling its batch before it has run.
        self.ready.borrow_mut().sort_unstable_by_key(|entry| entry.sequence);
        for entry in self.ready.take() {
            let class = class_of(&entry);
            let index = *index_by_class.entry(class).or_insert(classes.len());
            match classes.get_mut(index) {
                Some((_, entries)) => entries.push(entry),
                None => classes.push((class, vec![entry])),
            }
        }
        let latches = &mut *self.latches.0.lock();
        for (class, mut entries) in classes {
            if let Some(waiting) = self.waiting_by_class.borrow_mut().get_mut(&class) {
                waiting.append(&mut entries);
                if waiting.iter().map(|entry| entry.request.key_count()).sum::<usize>() < SMALL_BATCH_KEYS {
                    continue;
                }
                entries = std::mem::take(waiting);
            }
            let (mut batch, mut key_count) = (Vec::with_capacity(entries.len()), 0);
            for entry in entries {
                if let Some((latch, owner)) = self.blocking_latch(latches, &entry.request) {
                    self.defer(latches, entry, latch, owner);
                    continue;
                }
                key_count += entry.request.key_count();
                batch.push(entry);
                if key_count >= BATCH_KEYS_MAX {
                    self.start_batch(latches, Some(class), std::mem::take(&mut batch));
                    key_count = 0;
                }
            }
            self.start_batch(latches, Some(class), batch);
        }
    }

    /// A latch for which `request` must wait, and the worker that holds it.
    fn blocking_latch(&self, latches: &HashMap<u64, usize>, request: &Request) -> Option<(u64, usize)> {
        let may_defer = request.deferral_count < DEFERRALS_MAX;
        let (class_latch, key_count) = match request.batching {
            Batching::Contended => (Some(class_latch_of(request.levels())), 0),
            Batching::ByReplicas if may_defer => (None, usize::MAX),
            Batching::ByReplicas | Batching::ByKey => (None, 1),
        };
        let needed = class_latch
            .into_iter()
            .chain(contended_latches_of(request))
            .chain(latches_of(request).take(key_count));
        let may_change_worker = may_defer && !request.requires(TransactionFlags::CONNECTION);
        let mut held = needed.filter_map(|latch| Some((latch, *latches.get(&latch)?)));
        held.find(|&(_, owner)| owner == self.worker_index || may_change_worker)
    }

    /// Queues `entry` until `latch` is released, or forwards it to `owner` if that is another worker.
    fn defer(&self, latches: &mut HashMap<u64, usize>, mut entry: Entry<H>, latch: u64, owner: usize) {
        entry.request.deferral_count = entry.request.deferral_count.saturating_add(1);
        if owner != self.worker_index {
            return entry.host.clone().spawn(async move {
                entry.replies = entry.host.forward(Destination::Worker(owner), &entry.request).await;
                entry.finish();
            });
        }
        if entry.queued_memory.is_none() {
            let memory = entry.queued_memory.insert(Box::default());
            if let Err(error) = entry.host.charge_resize(memory, 0, entry.request.memory_bytes()) {
                return entry.fail(error);
            }
        }
        if latch != class_latch_of(entry.request.levels()) {
            // Otherwise slow batches on different keys could alternate, and starve a request that needs all those keys.
            entry.reserved_latches = self.acquire_free(latches, contended_latches_of(&entry.request));
        }
        self.waiting.borrow_mut().entry(latch).or_default().push(entry);
    }

    /// Acquires and returns those of the `wanted` latches that are free.
    fn acquire_free(&self, latches: &mut HashMap<u64, usize>, wanted: impl Iterator<Item = u64>) -> Vec<u64> {
        let mut acquired = Vec::new();
        wanted
            .filter(|latch| latches.try_insert(*latch, self.worker_index).is_ok())
            .for_each(|latch| acquired.push(latch));
        acquired
    }

    /// Takes those latches of `entries` that are free, and spawns a task that runs the batch and then
    /// releases them. Further requests of `class` may have to wait for the batch, for a limited time.
    fn start_batch(
        self: &Rc<Self>,
        latches: &mut HashMap<u64, usize>,
        class: Option<BatchClass>,
        entries: Vec<Entry<H>>,
    ) {
        let Some(host) = entries.first().map(|first| first.host.clone()) else { return };
        let wanted = entries
            .iter()
            .flat_map(|entry| contended_latches_of(&entry.request).chain(latches_of(&entry.request)));
        let (own_latches, executor) = (self.acquire_free(latches, wanted), Rc::clone(self));
        let held_class = class.filter(|&class| match class.batching {
            Batching::ByReplicas => {
                !class.is_read_only
                    && self.waiting_by_class.borrow_mut().try_insert(class, Vec::new()).is_ok()
            }
            Batching::ByKey => false,
            Batching::Contended => {
                latches.try_insert(class_latch_of(class.levels), self.worker_index).is_ok()
            }
        });
        host.clone().spawn(async move {
            let batch = pin!(executor.run_batch(entries));
            let continuation = match held_class {
                Some(class) => executor.hold_class(&host, class, batch).await,
                None => batch.await,
            };
            executor.release(&own_latches);
            match continuation {
                Continuation::Move(moves) => {
                    join_all(moves.into_iter().map(|(entry, node)| executor.move_to(entry, node))).await;
                }
                Continuation::Split(groups) => {
                    let latches = &mut *executor.latches.0.lock();
                    for group in groups {
                        executor.start_batch(latches, None, group);
                    }
                }
            }
        });
    }

    /// Waits for `batch`, and requeues the waiting requests of its `class` once the batch has ended or has
    /// run for too long.
    async fn hold_class<T>(
        self: &Rc<Self>,
        host: &H,
        class: BatchClass,
        batch: impl Future<Output = T> + Unpin,
    ) -> T {
        let is_contended = class.batching == Batching::Contended;
        let timeout = pin!(host.sleep(if is_contended { SHARED_DURATION_MAX } else { CLASS_LATCH_DURATION }));
        let first = select(batch, timeout).await;
        if is_contended {
            self.release(&[class_latch_of(class.levels)]);
        } else {
            let waiting = self.waiting_by_class.borrow_mut().remove(&class);
            waiting.into_iter().flatten().for_each(|entry| self.enqueue(entry));
        }
        match first {
            Either::Left((result, _)) => result,
            Either::Right(((), batch)) => batch.await,
        }
    }

    /// Releases `own_latches`, and requeues the requests that wait for them. These release their reserved latches in
    /// turn.
    fn release(self: &Rc<Self>, own_latches: &[u64]) {
        let mut released = Cow::Borrowed(own_latches);
        while !released.is_empty() {
            let mut latches = self.latches.0.lock();
            released.iter().for_each(|latch| assert_eq!(latches.remove(latch), Some(self.worker_index)));
            drop(latches);
            let (waiting, mut reserved) = (&mut *self.waiting.borrow_mut(), Vec::new());
            if waiting.is_empty() {
                return;
            }
            for mut entry in released.iter().filter_map(|latch| waiting.remove(latch)).flatten() {
                reserved.append(&mut entry.reserved_latches);
                self.enqueue(entry);
            }
            released = Cow::Owned(reserved);
        }
    }

    /// Runs a batch. Each of its requests is finished, queued again, or returned.
    async fn run_batch(self: &Rc<Self>, mut entries: Vec<Entry<H>>) -> Continuation<H> {
        let result = batch::run(&mut entries).await;
        if matches!(result, BatchResult::TooSlow | BatchResult::Failed(_) | BatchResult::RemoteCollection(_))
            && entries.first().is_some_and(|first| first.request.batching == Batching::Contended)
            && batch::is_shared(&entries)
        {
            return Continuation::Split(batch::split_into_groups(entries));
        }
        Continuation::Move(self.handle_result(entries, result).await)
    }

    /// Finishes or requeues each request of a batch, or returns it with the node to move it to.
    async fn handle_result(
        self: &Rc<Self>,
        entries: Vec<Entry<H>>,
        result: BatchResult,
    ) -> Vec<(Entry<H>, Option<NodeId>)> {
        let undeclared_key_hashes = match &result {
            BatchResult::Conflict(written_keys) => {
                contention::undeclared_key_hashes(entries.iter().map(|entry| &entry.request), written_keys)
            }
            _ => Vec::new(),
        };
        let (is_single, mut moves) = (batch::transaction_count(&entries) == 1, Vec::new());
        let should_split = match result {
            BatchResult::Done | BatchResult::Stopped { .. } => false,
            BatchResult::TooSlow | BatchResult::Failed(_) => !is_single,
            // Requests with the same first key would only form the same batch again.
            BatchResult::Conflict(_) | BatchResult::RemoteCollection(_) => {
                entries.array_windows().any(|[a, b]| a.request.keys().next() != b.request.keys().next())
            }
        };
        for (index, mut entry) in entries.into_iter().enumerate() {
            let request = &mut entry.request;
            let quorum_mode = request.options.levels.quorum_mode;
            match &result {
                BatchResult::Done if entry.replies.is_empty() => self.enqueue(entry),
                BatchResult::Done => entry.finish(),
                BatchResult::Stopped { entry_index, reply } if *entry_index == index => {
                    entry.host.clone().spawn(Rc::clone(self).finish_stopped(entry, reply.clone()));
                }
                BatchResult::Stopped { .. } => self.enqueue(entry),
                BatchResult::Failed(error) if is_single => entry.fail(error.clone()),
                BatchResult::RemoteCollection(key) if is_single => {
                    request.is_pinned = true;
                    if request.batching == Batching::ByKey {
                        request.batching = Batching::ByReplicas;
                    }
                    let node = entry.host.inspect(|core| core.primary_of(key.key(), quorum_mode));
                    moves.push((entry, node));
                }
                // Separate the requests, so that those that are not the cause can commit.
                _ if should_split && request.batching == Batching::ByReplicas => {
                    request.batching = Batching::ByKey;
                    self.enqueue(entry);
                }
                BatchResult::Conflict(written_keys) => {
                    (request.batching, request.deferral_count) = (Batching::Contended, 0);
                    request.undeclared_key_hashes.clone_from(&undeclared_key_hashes);
                    // Move to the node with the lowest ID among the keys' primaries. Requests that conflict
                    // with each other are likely to choose the same node, where they can share a batch.
                    let keys = written_keys
                        .iter()
                        .map(KeyBuf::key)
                        .chain(request.keys())
                        .filter(|_| request.may_move());
                    let node = entry
                        .host
                        .inspect(|core| keys.filter_map(|key| core.primary_of(key, quorum_mode)).min());
                    moves.push((entry, node));
                }
                // Run one transaction at a time, because together they may have exhausted the memory budget.
                BatchResult::Failed(_) | BatchResult::RemoteCollection(_) | BatchResult::TooSlow => {
                    // The other transactions get no reply, so `submit` submits them again.
                    request.transactions.truncate(1);
                    let mut entries = vec![entry];
                    let result = Box::pin(batch::run(&mut entries)).await;
                    moves.extend(Box::pin(self.handle_result(entries, result)).await);
                }
            }
        }
        moves
    }

    /// Runs all transactions of `entry`, and then appends the `reply` of the stopped transaction that followed
    /// them. If `entry` finished with fewer replies, the stopped transaction would be submitted again.
    async fn finish_stopped(self: Rc<Self>, mut entry: Entry<H>, reply: Reply) {
        while !entry.request.transactions.is_empty() {
            let replies = self.run_here(&entry.host, entry.request.clone()).await;
            entry.request.transactions.drain(..replies.len());
            entry.replies.extend(replies);
        }
        entry.replies.push(reply);
        entry.finish();
    }

    /// Continues `entry` on `node`, or on this node if `node` is `None`.
    async fn move_to(self: &Rc<Self>, mut entry: Entry<H>, node: Option<NodeId>) {
        let Some(node) = node else { return self.enqueue(entry) };
        entry.replies = self.run_on(&entry.host, node, entry.request.clone()).await;
        entry.finish();
    }
}

fn class_of<H: Host>(Entry { host, request, .. }: &Entry<H>) -> BatchClass {
    let id = match (request.batching, request.keys().next()) {
        (Batching::Contended, _) => 0,
        (_, None) => request.id,
        (Batching::ByKey, Some(key)) => key.hash64(),
        (Batching::ByReplicas, Some(key)) => {
            // The sum of the node IDs serves as an order-independent hash of the replica set.
            host.inspect(|core| core.replicas_of(key).iter().fold(0, |id: u64, node| id.wrapping_add(node.0)))
        }
    };
    let is_read_only = request.batching != Batching::Contended && request.is_read_only();
    BatchClass { levels: request.levels(), batching: request.batching, is_read_only, id }
}

/// The class latch of the contended requests with `levels`.
fn class_latch_of(levels: Levels) -> u64 {
    u16::from_le_bytes([levels.read_level().to_byte(), levels.write_level().to_byte()]).into()
}

/// If `request` is contended, the latches that serialize it with the contended requests for the same keys. They differ
/// from the [ordinary latches](latches_of), for which a contended request does not wait.
fn contended_latches_of(request: &Request) -> impl Iterator<Item = u64> {
    let class_latch = (request.batching == Batching::Contended).then(|| class_latch_of(request.levels()));
    class_latch.into_iter().flat_map(|class_latch| {
        request.expected_key_hashes().take(LATCHED_KEYS_MAX).map(move |hash| !hash ^ class_latch)
    })
}

/// The hashes of the keys that `request` latches. A read-only request latches nothing until it has conflicted.
fn latches_of(request: &Request) -> impl Iterator<Item = u64> {
    let key_count = match request.batching {
        Batching::Contended => LATCHED_KEYS_MAX,
        _ if request.is_read_only() => 0,
        Batching::ByKey => 1,
        Batching::ByReplicas => LATCHED_KEYS_MAX,
    };
    request.keys().take(key_count).map(|key| key.hash64())
}
