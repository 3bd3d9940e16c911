//! The coordinator: runs operations against the replicas of their keys, and serves replica requests from
//! other coordinators.
//!
//! Each worker thread has one coordinator, which is a sans-I/O state machine. Its I/O is performed by a
//! *shell*. Each method of the coordinator takes the shell, the time and one input, passes the resulting
//! effects to the shell, and returns immediately. The coordinator never blocks, never reads the system time,
//! and never opens a socket.
//!
//! | file | contents |
//! |---|---|
//! | `read`, `write`, `rmw` | quorum reads, quorum writes, read-modify-writes (RMWs) |
//! | `primary`, `forward` | primary selection and failover; RMWs forwarded to another node |
//! | `rmw/cas_primary`, `cas_replica` | the compare-and-set that serializes RMWs: primary side and replica side |
//! | `cas_vote`, `rmw/recovery` | the primary's durable vote; recovery of a compare-and-set whose outcome is unknown |
//! | `transaction` | atomic commit of several keys |
//! | `serve` | serving the requests of other coordinators |
//! | `rmw/group` | group commit of the RMWs that wait for the same key's lock |
//! | `scan`, `count`, `flush`, `inspect`, `replay`, `restore`, `rpc` | less frequent operations |
//! | `operation` | the lifecycle of operations |
//! | `peers`, `replicas`, `hint_holders` | peer liveness; replica selection; reads during hinted handoff |
//! | `fence` | rejection of requests whose replicas were chosen from an outdated ring |
//! | `hot_keys` | hot key detection |
//! | `ledger` | how many replicas have acknowledged a write, for `WAIT` |
//! | `locks`, `priority` | per-key lock queues; starvation avoidance |
//! | `shell` | the coordinator's interface to its environment |
//!
//! In each event-loop iteration, a shell does the following:
//!
//! 1. It calls [`tick`](Coordinator::tick), then delivers the pending inputs: client operations
//!    ([`read`](Coordinator::read), [`write`](Coordinator::write), …), peer messages
//!    ([`receive`](Coordinator::receive)), link changes ([`peer_up`](Coordinator::peer_up),
//!    [`peer_down`](Coordinator::peer_down)), results of the disk thread pool
//!    ([`on_local_record`](Coordinator::on_local_record), [`on_scanned`](Coordinator::on_scanned),
//!    [`on_counted`](Coordinator::on_counted)) and granted locks ([`on_locked`](Coordinator::on_locked)).
//! 2. It commits the batch of rows that were passed to [`Shell::apply`], then calls
//!    [`on_applied`](Coordinator::on_applied) with the [`CompletionTag`] of each row in the batch. The
//!    coordinator attaches a completion tag to each request that it makes to the shell, in order to recognize
//!    the result.
//! 3. It sends the buffered output of the peer and client connections, then sleeps until the next input or
//!    [`next_deadline`](Coordinator::next_deadline).
//!
//! For every operation that the shell starts, the coordinator calls [`Shell::finish`] exactly once, with the
//! outcome. Every peer message carries a timestamp from the sender's clock. The shell advances the local
//! clock to that timestamp ([`HybridClock::observe`]) before it passes the message to the coordinator.

mod cas_replica;
mod cas_vote;
mod context;
mod count;
mod expiry;
mod fence;
mod flush;
mod forward;
mod gateway;
mod hint_holders;
mod hot_keys;
mod inspect;
mod ledger;
mod locks;
mod operation;
mod peers;
mod primary;
mod priority;
mod read;
mod replay;
mod replicas;
mod restore;
mod rmw;
mod rmw_buf;
mod rpc;
mod scan;
mod serve;
mod shell;
mod ship;
mod statistics;
mod timers;
mod transaction;
mod write;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use gyre_storage::{KeyCount, KeysPage, Record};

pub use context::CoordinatorConfig;
pub use flush::FlushSteps;
pub use hot_keys::HotKey;
pub use locks::{LockRequest, LockResult, LockedKey, WaitPolicy};
pub use scan::PREFIX_END;
pub use shell::{CompletionTag, LinkId, OpId, PeerReplyKind, ReadMode, Shell, Tag};
pub use statistics::{OperationClass, OutcomeCounts, Statistics};
pub use timers::BUSY_TIME_MAX;
pub use transaction::{CommitRequest, ReadPoint, TransactionTable};

use context::CoordinatorState;
use fence::RoutingEpochs;
use hot_keys::HotKeys;
use ledger::Ledger;
use operation::{Operations, Response, ResponseBody};
use replicas::Replicas;
use timers::TimerKind;
use transaction::Requester;

use crate::clock::HybridClock;
use crate::level::Quorum;
use crate::message::{Message, Reason, RequestId};
use crate::node::NodeId;
use crate::outcome::Failure;
use crate::ring::Ring;
use crate::time::{MonoMicros, Now};

/// The coordinator of one worker. The [module documentation](self) explains how to drive it.
pub struct Coordinator {
    env: CoordinatorState,
    operations: Operations,
    routing: RoutingEpochs,
    hot_keys: HotKeys,
    ledger: Ledger,
    gateway: gateway::Gateway,
    /// When this worker last looked for writes to ship.
    shipped_at: MonoMicros,
}

impl Coordinator {
    /// Creates a coordinator without peers. `ring` is empty before the cluster has bootstrapped. All workers
    /// of a node share `clock`.
    pub fn new(config: CoordinatorConfig, clock: Arc<HybridClock>, ring: Arc<Ring>) -> Coordinator {
        let (env, operations) = (CoordinatorState::new(config, clock, ring), Operations::default());
        Coordinator {
            env,
            operations,
            routing: RoutingEpochs::default(),
            hot_keys: HotKeys::default(),
            ledger: Ledger::default(),
            gateway: gateway::Gateway::default(),
            shipped_at: MonoMicros::default(),
        }
    }

    /// Handles a message from the peer `from`: either a reply to one of this worker's requests, or a request
    /// whose reply goes back over `link`. Ignores the messages that the shell handles itself, such as
    /// `Topology`, `Gossip` and `Ping`.
    pub fn receive(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        from: NodeId,
        link: LinkId,
        message: Message<'_>,
    ) {
        let (request, body) = match message {
            Message::Applied { request } => (request, ResponseBody::Applied),
            Message::Superseded { request, by_rmw } => (request, ResponseBody::Superseded { by_rmw }),
            Message::Conflict { request } => (request, ResponseBody::Conflict),
            // The operation has already ended, so tell the replica to discard the row that it has prepared.
            Message::CasPrepared { request, prepared_id }
                if self.operations.get(OpId::of_request(request).0).is_none() =>
            {
                return cas_replica::abort_prepared_row(shell, from, prepared_id);
            }
            Message::CasPrepared { request, prepared_id } => {
                (request, ResponseBody::CasPrepared(prepared_id))
            }
            Message::Prepared { request } => (request, ResponseBody::Prepared),
            Message::Voted { request, reply } => (request, ResponseBody::Voted(reply)),
            // `Paxos`, `Cancel` and `Forget` finish a transaction, which may have begun before the ring
            // changed. They are therefore served even if the sender still uses an outdated ring.
            Message::Paxos { request, transaction, step, members } => {
                let requester = Requester::Peer { link, request };
                return self.serve_paxos(shell, now, (transaction, members.as_ref()), step, requester);
            }
            Message::Cancel { request, transaction } => {
                return self.serve_cancel(shell, now, (link, request), transaction);
            }
            Message::Forget { transaction } => return self.serve_forget(shell, now, transaction),
            Message::Flushed { request } => (request, ResponseBody::Applied),
            Message::Found { request, record } => (request, ResponseBody::Found(record)),
            Message::DigestReply { request, digest } => (request, ResponseBody::DigestReply(digest)),
            Message::RmwResult { request, receipt, result } => {
                (request, ResponseBody::RmwResult(result, receipt))
            }
            Message::Failed { request, reason } => (request, ResponseBody::Failed(reason)),
            Message::Scanned { request, page } => (request, ResponseBody::Scanned(page)),
            Message::Counted { request, counts } => (request, ResponseBody::Counted(counts)),
            Message::RpcReply { request, bytes } => (request, ResponseBody::RpcReply(bytes.to_vec())),
            Message::ClockReply { request, clock } => {
                // If the peer's clock is too far ahead, the error is ignored here. The shell reports that
                // problem when it checks the timestamp that every message carries.
                let _ = self.env.clock.observe(clock, now.wall);
                (request, ResponseBody::ClockObserved)
            }
            Message::InProgress { request } => return self.extend_deadline(request, now.mono),
            Message::RoutingEpoch { epoch } => return self.record_peer_epoch(link, epoch),
            // The gateway routes by its own ring, so the epoch of the sender does not matter.
            Message::Ship { request, bytes } => {
                return self.serve_shipment(shell, now, from, (link, request), bytes);
            }
            // This is also a replica's reply to a former primary, and may then arrive on an outbound link, on
            // which no epoch is announced. Without it, the former primary would retry until its deadline.
            Message::Failover { .. } => return self.serve(shell, now, from, link, message),
            peer_request if self.is_fenced(link) => {
                return self.reject_fenced(shell, now, link, &peer_request);
            }
            peer_request => return self.serve(shell, now, from, link, peer_request),
        };
        self.deliver(shell, now, from, request, body);
    }

    /// Tells the coordinator whether the store has committed the write tagged `completion`, such as a row or
    /// the version that records a `FLUSHDB`.
    pub fn on_applied(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        completion: CompletionTag,
        commit_result: Result<(), Reason>,
    ) {
        self.on_store_result(shell, now, completion, commit_result.map(|()| ResponseBody::Applied));
    }

    /// Like [`on_applied`](Coordinator::on_applied), for a row that was committed but may be superseded. The
    /// row holds a string value or a tombstone, and an RMW with a later version, whether finished or still in
    /// progress, may have read the key without seeing the row.
    pub fn on_applied_superseded(&mut self, shell: &mut dyn Shell, now: Now, completion: CompletionTag) {
        self.on_store_result(shell, now, completion, Ok(ResponseBody::Superseded { by_rmw: true }));
    }

    /// Delivers a record that [`Shell::read`] could not return immediately. `record` is `None` if the store
    /// failed.
    pub fn on_local_record(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        completion: CompletionTag,
        record: Option<Record>,
    ) {
        self.on_store_result(shell, now, completion, record.map(ResponseBody::Found).ok_or(Reason::Storage));
    }

    /// Reports that the key passed to [`Shell::read`] holds a large collection that is not in memory. No
    /// record will be delivered, because the read [does not wait](gyre_storage::Projection::WholeIfReady) for
    /// the collection to load.
    pub fn on_large_collection(&mut self, shell: &mut dyn Shell, now: Now, completion: CompletionTag) {
        self.on_store_result(shell, now, completion, Err(Reason::LargeCollection));
    }

    /// Delivers the result of [`Shell::scan`]. `page` is `None` if the store failed.
    pub fn on_scanned(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        completion: CompletionTag,
        page: Option<KeysPage>,
    ) {
        self.on_store_result(shell, now, completion, page.map(ResponseBody::Scanned).ok_or(Reason::Storage));
    }

    /// Delivers the result of [`Shell::count`], indexed by database number. `counts` is `None` if the store
    /// failed.
    pub fn on_counted(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        completion: CompletionTag,
        counts: Option<Vec<KeyCount>>,
    ) {
        self.on_store_result(
            shell,
            now,
            completion,
            counts.map(ResponseBody::Counted).ok_or(Reason::Storage),
        );
    }

    /// Dispatches the local store's result for the request tagged `completion`.
    fn on_store_result(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        completion: CompletionTag,
        result: Result<ResponseBody, Reason>,
    ) {
        self.env.finish_chunk_write(completion);
        let failure = result.as_ref().err().copied();
        let body = result.unwrap_or_else(ResponseBody::Failed);
        match completion {
            CompletionTag::LogDeletion(key) if matches!(failure, Some(Reason::DiskFull { .. })) => {
                // An entry that remained in the log would block tombstone GC.
                self.env.delete_log_entries_soon(now.mono, [key]);
            }
            CompletionTag::LogDeletion(_) | CompletionTag::Ignored => {}
            CompletionTag::Transaction(id) => self.on_transaction_written(shell, now, id, failure),
            CompletionTag::Peer { link, request, reply_kind } => {
                shell.respond(link, &serve::reply_message(request, reply_kind, body));
            }
            CompletionTag::CasAccepted { link, request, key_hash } => {
                shell.unlock(key_hash);
                shell.respond(link, &cas_replica::reply_after_write(request, &body));
            }
            CompletionTag::Op(request) | CompletionTag::OwnCells(request) => {
                self.deliver(shell, now, self.env.config.node, request, body);
            }
            CompletionTag::Versions(request) => {
                let body = if let ResponseBody::Found(record) = body {
                    ResponseBody::Versions(record)
                } else {
                    body
                };
                self.deliver(shell, now, self.env.config.node, request, body);
            }
        }
    }

    /// Grants `op` the lock that it was waiting for. If `op` has already ended, releases the lock
    /// immediately.
    pub fn on_locked(&mut self, shell: &mut dyn Shell, now: Now, op: OpId, key_hash: u64) {
        if self.operations.get(op).is_none() {
            return shell.unlock(key_hash);
        }
        self.deliver(shell, now, self.env.config.node, op.request(0), ResponseBody::Locked);
    }

    /// The hash of the key of `op`, unless the operation has ended.
    pub fn key_hash_of(&self, op: OpId) -> Option<u64> {
        self.operations.get(op).map(|in_flight| in_flight.key.key().hash64())
    }

    fn deliver(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        from: NodeId,
        request: RequestId,
        body: ResponseBody,
    ) {
        let (op, round) = OpId::of_request(request);
        let response = Response { from, round, body };
        self.drive(shell, now, op, |operation, cx| operation.on_response(cx, response));
    }

    /// Restarts the timeout of `request`, counting from `last_progress_at`. That is either the time at which
    /// the transfer of a large request or reply last made progress, or the time at which the peer reported
    /// that it was still processing the request.
    pub fn extend_deadline(&mut self, request: RequestId, last_progress_at: MonoMicros) {
        let (op, _) = OpId::of_request(request);
        let deadline = last_progress_at + self.env.config.request_timeout;
        if let Some(in_flight) = self.operations.get_mut(op).filter(|in_flight| in_flight.deadline < deadline)
        {
            (in_flight.deadline, in_flight.needs_new_timer) = (deadline, true);
        }
    }

    /// Reports that `node`, which may be this node, is making progress on a large command. Any operation may
    /// be waiting for that command, directly or through a lock, so none times out within the next half of the
    /// request timeout. No deadline is postponed by more than [`BUSY_TIME_MAX`] in total. Operations still
    /// stop waiting for peers that are unresponsive.
    ///
    /// `now` is the time of the report, which a busy worker receives only later.
    pub fn on_busy(&mut self, now: Now, node: NodeId) {
        self.env.timers.suspend(now.mono);
        self.env.postpone_recoveries(now, node);
    }

    /// Times out the operations whose deadline has passed, hedges slow reads (sends them to one more
    /// replica), and detects unresponsive peers. Cheap when nothing is due.
    pub fn tick(&mut self, shell: &mut dyn Shell, now: Now) {
        while let Some((op, timer_kind)) = self.pop_due_timer(now) {
            match timer_kind {
                TimerKind::HedgeOrPoll => self.drive(shell, now, op, |operation, cx| operation.on_timer(cx)),
                TimerKind::Deadline => self.drive(shell, now, op, |operation, cx| operation.on_deadline(cx)),
            }
        }
        self.start_delta_exchanges(shell, now);
        self.env.peers.hint_holders.forget_old_returns(now.mono);
        self.check_links(shell, now);
        self.tick_transactions(shell, now);
        self.announce_epoch(shell, now.mono);
        self.ship_batches(shell, now);
        self.advance_gateway(shell, now);
    }

    /// Removes the next timer that is due, and returns its operation and its kind. Skips the timers of
    /// deadlines that have since been postponed.
    fn pop_due_timer(&mut self, now: Now) -> Option<(OpId, TimerKind)> {
        let (operations, timers) = (&mut self.operations, &mut self.env.timers);
        loop {
            let (op, timer_kind) = timers.pop_due(now.mono, |op| operations.get(op).is_some())?;
            let in_flight = operations.get_mut(op)?;
            if timer_kind == TimerKind::HedgeOrPoll || in_flight.deadline <= now.mono {
                return Some((op, timer_kind));
            }
            if std::mem::take(&mut in_flight.needs_new_timer) {
                timers.requests.extend(in_flight.deadline, op);
            }
        }
    }

    /// When [`tick`](Coordinator::tick) is next due. Further inputs may change that time. Calling `tick`
    /// earlier is harmless. A much later call makes the coordinator assume that its worker was paused.
    pub fn next_tick(&self) -> MonoMicros {
        let idle_check_at = self.env.next_idle_check();
        self.next_deadline().map_or(idle_check_at, |deadline| deadline.min(idle_check_at))
    }

    /// Like [`next_tick`](Coordinator::next_tick), but ignores the periodic check of idle links. Returns
    /// `None` when the coordinator is idle.
    pub fn next_deadline(&self) -> Option<MonoMicros> {
        let env = &self.env;
        [
            env.timers.next_due_at(),
            env.next_check(),
            env.transaction_state.next_deadline(),
            self.next_announcement(),
            self.next_shipment(),
            self.gateway.next_deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Whether the cluster has bootstrapped and this node knows its ring.
    pub fn has_ring(&self) -> bool {
        !self.env.ring.members().is_empty()
    }

    /// The number of unfinished operations at which further ones fail with [`Failure::Overloaded`].
    pub fn operations_max(&self) -> usize {
        self.env.config.operations_max
    }

    /// The number of unfinished operations.
    pub fn unfinished_operations(&self) -> usize {
        self.operations.unfinished_count()
    }

    /// The statistics collected so far.
    pub fn statistics(&self) -> &Statistics {
        &self.env.statistics
    }

    /// The reason, if any, why an operation that needs a `quorum` of `replicas` cannot start.
    fn admission_error(&self, replicas: &Replicas, quorum: Quorum) -> Option<Failure> {
        self.overload_error().or_else(|| self.env.admission_error(replicas, quorum))
    }

    /// Returns [`Failure::Overloaded`] if the number of unfinished operations has reached its limit.
    fn overload_error(&self) -> Option<Failure> {
        (self.operations.unfinished_count() >= self.env.config.operations_max).then_some(Failure::Overloaded)
    }
}
