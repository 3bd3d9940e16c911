//! Read repair of a paged collection, which may be too large to fetch.
//!
//! If the coordinator is a replica, it exchanges a *delta* with the other replicas: the rows that were written in a
//! recent window of time. The reads of the key meanwhile [keep comparing digests](super::digest_retry). If those still
//! differ afterward, the next exchange covers a longer window. This exponential search makes the cost depend on how
//! long a replica was out of date, not on the size of the collection.
//!
//! The more exchanges a worker is running, the smaller their batches are. That limits their memory, and yet none of them
//! waits for another.
//!
//! An exchange only stores rows, as anti-entropy does, and a read still returns only a record on which a quorum
//! agrees. If even an exchange of all rows does not make the digests match, the read fetches the whole records.

use gyre_storage::{DeltaCursor, Hlc, KeyRef, Projection, Record};

use super::repair::send_repair;
use super::{ReadPhase, ReadRound, ReplicaReply};
use crate::coordinator::Coordinator;
use crate::coordinator::context::Context;
use crate::coordinator::operation::{Action, AnyOperation, Operation, Origin, Response, ResponseBody};
use crate::coordinator::shell::{CompletionTag, OpId, Shell};
use crate::key::KeyBuf;
use crate::level::{Consistency, Level};
use crate::message::{Message, RequestId};
use crate::node::NodeId;
use crate::outcome::Failure;
use crate::time::{MonoMicros, Now};

/// The first window begins this long before the newest local row.
const FIRST_WINDOW_MS: u64 = 16;
const WINDOW_GROWTH_FACTOR: u64 = 4;
/// Each window costs several round trips. Once a read has taken the request timeout divided by this number, as on a
/// slow network, a collection that fits in one batch is therefore exchanged in full.
const SEARCH_TIME_DIVISOR: u32 = 16;
/// A collection is copied to a fallback only if it is within this size, or within this many spill buffers.
const COPIED_BYTES_MAX: usize = 8 << 20;
const COPIED_BUFFERS_MAX: usize = 4;
/// Each request of a transfer advances its round by this amount, which exceeds every replica index.
const ROUND_STEP: u8 = 16;

/// The progress of the search for one key. All reads of a worker share it, and it outlives their timeouts.
#[derive(Debug)]
pub(crate) struct DeltaRepair {
    key: KeyBuf,
    /// The timestamp of the newest local row when the search began.
    newest: Hlc,
    /// The length of the next window; `None` once all rows have been exchanged.
    next_window_ms: Option<u64>,
    exchange: Exchange,
}

#[derive(Debug)]
enum Exchange {
    Queued(Box<DeltaExchangeOp>),
    Running(OpId),
    EndedAt(MonoMicros),
}

impl ReadRound {
    /// Whether this node has a copy of the key to repair, and the key's own replicas can form the quorum.
    fn can_repair_by_deltas(&self, cx: &Context<'_>) -> bool {
        let local =
            self.replicas.owner_index_of(cx.env.config.node).and_then(|index| self.replies.get(index));
        !self.must_fetch_whole
            && local.is_some_and(|local| !matches!(local, ReplicaReply::Failed))
            && self.quorum.is_met_with(self.usable_owners())
    }

    /// The error for a read whose quorum needs a fallback, if the collection is too large to copy there.
    pub(super) fn oversized_repair_error(&self, cx: &Context<'_>) -> Option<Failure> {
        let local = self.local_record(cx).filter(|local| local.is_repaired_by_deltas())?;
        let bytes_max =
            cx.env.config.spill_space.buffer_bytes().saturating_mul(COPIED_BUFFERS_MAX).max(COPIED_BYTES_MAX);
        let owners = self.usable_owners();
        (local.bytes() > bytes_max && !self.quorum.is_met_with(owners)).then(|| match cx.key.projection {
            Projection::WholeIfReady => Failure::LargeCollection,
            _ => Failure::Unavailable { needed: self.quorum.needed(), alive: owners.count_ones() as usize },
        })
    }

    /// The key with which to request the record of replica `index`. A fallback has only recent rows anyway.
    pub(super) fn key_to_fetch<'k>(&self, cx: &Context<'k>, index: usize) -> KeyRef<'k> {
        let may_decline = cx.key.projection == Projection::Whole
            && !self.replicas.is_fallback(index)
            && self.can_repair_by_deltas(cx);
        if may_decline { cx.key.with_projection(Projection::WholeUnlessPaged) } else { cx.key }
    }

    /// This node's record, if it is a replica and has read the key.
    pub(super) fn local_record(&self, cx: &Context<'_>) -> Option<&Record> {
        self.replies.get(self.replicas.owner_index_of(cx.env.config.node)?)?.record()
    }

    /// Whether the key is known to be paged on some replica, and must therefore be repaired by deltas.
    pub(super) fn needs_deltas(&self, cx: &Context<'_>) -> bool {
        let mut records = self.replies.iter().filter_map(ReplicaReply::record);
        (self.is_paged_on_peer || records.any(Record::is_repaired_by_deltas)) && self.can_repair_by_deltas(cx)
    }

    /// Starts the read over, after a peer has declined to send its paged collection.
    pub(super) fn restart_with_digests(&mut self, cx: &mut Context<'_>) {
        (self.is_paged_on_peer, self.phase, self.round) =
            (true, ReadPhase::GatherReplies, self.round.wrapping_add(1));
        (self.first_merge, self.last_read_mask) = (None, 0);
        // Later retries wait for a timer, and none has been set since the read began to fetch.
        cx.poll_soon();
        self.discard_replies(self.mask(|reply| !matches!(reply, ReplicaReply::Failed)));
        if let Some(local) = self.replicas.owner_index_of(cx.env.config.node) {
            self.request_from(cx, local);
        }
    }

    /// Queues the next exchange, unless one has been running since the digests were requested at `requested_at`.
    /// Returns `false` if there is no longer window to try.
    pub(super) fn continue_delta_repair(
        &self,
        cx: &mut Context<'_>,
        local: &Record,
        requested_at: MonoMicros,
    ) -> bool {
        let (now, timeout) = (cx.now.mono, cx.env.config.request_timeout);
        cx.env
            .delta_repairs
            .retain(|repair| !matches!(repair.exchange, Exchange::EndedAt(at) if now > at + timeout));
        let this_node = cx.env.config.node;
        if find_repair(cx).is_none() {
            cx.env.statistics.digest_mismatches += 1;
            cx.env.delta_repairs.push(DeltaRepair {
                key: KeyBuf::of(cx.key),
                newest: local.newest_version().hlc,
                next_window_ms: Some(FIRST_WINDOW_MS),
                exchange: Exchange::EndedAt(requested_at),
            });
        }
        let repair = find_repair(cx).expect("it was added above");
        if !matches!(repair.exchange, Exchange::EndedAt(at) if at <= requested_at) {
            return true;
        }
        let Some(window_ms) = repair.next_window_ms else { return false };
        let since = Hlc::from_millis(repair.newest.millis().saturating_sub(window_ms));
        let is_late = now >= self.started_at + timeout / SEARCH_TIME_DIVISOR;
        let is_partial = local.elements().is_some_and(|elements| {
            elements.oldest_timestamp() < since && !(is_late && elements.fits_in_one_delta_batch())
        });
        let first_batch = DeltaCursor::since(if is_partial { since } else { Hlc::ZERO });
        repair.next_window_ms = is_partial.then_some(window_ms * WINDOW_GROWTH_FACTOR);
        repair.exchange = Exchange::Queued(Box::new(self.plan_exchange(this_node, local, first_batch)));
        true
    }

    /// This node first pulls from one replica of each differing state, and then pushes to the key's own replicas.
    fn plan_exchange(&self, this_node: NodeId, local: &Record, first_batch: DeltaCursor) -> DeltaExchangeOp {
        let (mut digests, mut exchange) =
            (vec![self.digest_scope().digest(local)], DeltaExchangeOp::default());
        for (index, reply) in self.replies.iter().enumerate() {
            let digest = match reply {
                ReplicaReply::Digest(digest) => *digest,
                ReplicaReply::Record(record) => self.digest_scope().digest(record),
                _ => continue,
            };
            let peer = self.replicas.contact(index);
            if !digests.contains(&digest) {
                digests.push(digest);
                exchange.transfers.push(Transfer::new(index, peer, this_node, first_batch));
            }
            if peer != this_node && !self.replicas.is_fallback(index) {
                exchange.queued_pushes.push(Transfer::new(index, this_node, peer, first_batch));
            }
        }
        exchange
    }
}

/// Ends the search for the key of `cx`, whose replicas now agree.
pub(super) fn end_delta_repair(cx: &mut Context<'_>) {
    cx.env.delta_repairs.retain(|repair| repair.key.key() != cx.key);
}

fn find_repair<'c>(cx: &'c mut Context<'_>) -> Option<&'c mut DeltaRepair> {
    cx.env.delta_repairs.iter_mut().find(|repair| repair.key.key() == cx.key)
}

impl Coordinator {
    /// Starts the exchanges that reads have queued.
    pub(in crate::coordinator) fn start_delta_exchanges(&mut self, shell: &mut dyn Shell, now: Now) {
        let is_queued = |repair: &&mut DeltaRepair| matches!(repair.exchange, Exchange::Queued(_));
        while let Some(repair) = self.env.delta_repairs.iter_mut().find(is_queued)
            && let Exchange::Queued(exchange) =
                std::mem::replace(&mut repair.exchange, Exchange::EndedAt(now.mono))
        {
            let key = repair.key.clone();
            self.start_operation(
                shell,
                now,
                Origin::Background,
                key.key(),
                AnyOperation::DeltaExchange(exchange),
            );
        }
    }
}

/// The copying of a delta from one replica to another, one batch at a time.
///
/// The methods that advance a transfer return `false` once it has completed or failed.
#[derive(Debug)]
struct Transfer {
    from: NodeId,
    to: NodeId,
    /// The batch that is being read, or is read next; `None` after the last batch.
    next_batch: Option<DeltaCursor>,
    /// The node that is reading or storing a batch.
    awaited: NodeId,
    /// The round of the latest request. Modulo [`ROUND_STEP`] it is the replica index of the peer, so that each
    /// reply of the local store matches only one of the concurrent transfers.
    round: u8,
}

impl Transfer {
    fn new(replica_index: usize, from: NodeId, to: NodeId, first_batch: DeltaCursor) -> Transfer {
        let round = u8::try_from(replica_index).ok().filter(|&round| round < ROUND_STEP);
        let round = round.expect("a set of replicas fits in a 16-bit mask");
        Transfer { from, to, next_batch: Some(first_batch), awaited: from, round }
    }

    /// Returns the ID for a request to `node`, and postpones the deadline of the exchange.
    fn begin_request(&mut self, cx: &mut Context<'_>, node: NodeId) -> RequestId {
        (self.awaited, self.round) = (node, self.round.wrapping_add(ROUND_STEP));
        cx.deadline = cx.env.timers.requests.start(cx.now.mono, cx.op);
        cx.op.request(self.round)
    }

    fn read_batch(&mut self, cx: &mut Context<'_>) -> bool {
        let is_running = |repair: &&DeltaRepair| matches!(repair.exchange, Exchange::Running(_));
        let exchange_count = cx.env.delta_repairs.iter().filter(is_running).count();
        self.next_batch = self.next_batch.map(|cursor| cursor.shared_by(exchange_count));
        let Some(cursor) = self.next_batch.filter(|_| running_repair(cx).is_some()).map(DeltaCursor::encode)
        else {
            return false;
        };
        let request = self.begin_request(cx, self.from);
        let key = cx.key.with_projection(Projection::Delta(&cursor));
        if cx.is_self(self.from) {
            let batch = cx.shell.read(CompletionTag::Op(request), key);
            return batch.is_none_or(|batch| self.store_batch(cx, &batch));
        }
        cx.send(self.from, &Message::Read { request, level: Level::strict(Consistency::One), key })
    }

    fn store_batch(&mut self, cx: &mut Context<'_>, batch: &Record) -> bool {
        self.next_batch =
            self.next_batch.zip(batch.elements()).and_then(|(cursor, batch)| cursor.after(batch));
        let request = self.begin_request(cx, self.to);
        let is_sent = batch.rows(cx.key).next().is_some() && send_repair(cx, self.to, request, batch);
        cx.env.statistics.repairs_blocking += u64::from(is_sent);
        is_sent
    }

    fn on_response(&mut self, cx: &mut Context<'_>, response: &Response) -> bool {
        if response.from != self.awaited || !response.applies_to(self.round) {
            return true;
        }
        match &response.body {
            ResponseBody::Found(batch) => self.store_batch(cx, batch),
            ResponseBody::Applied | ResponseBody::Superseded { .. } => self.read_batch(cx),
            _ => false,
        }
    }
}

/// Performs the transfers of one window: first all pulls concurrently, and then all pushes. The number of round trips
/// therefore does not grow with the number of replicas and hint holders. A transfer that fails is skipped.
#[derive(Debug, Default)]
pub(crate) struct DeltaExchangeOp {
    /// The transfers of the current phase that have not ended.
    transfers: Vec<Transfer>,
    /// The pushes, which wait for the pulls because they pass on the pulled rows.
    queued_pushes: Vec<Transfer>,
}

impl DeltaExchangeOp {
    /// Starts the pushes once the pulls have ended, and ends the exchange after the pushes.
    fn advance(&mut self, cx: &mut Context<'_>) -> Action {
        if self.transfers.is_empty() {
            self.transfers = std::mem::take(&mut self.queued_pushes);
            self.transfers.retain_mut(|push| push.read_batch(cx));
        }
        if self.transfers.is_empty() { Action::Remove } else { Action::Wait }
    }
}

/// The search that the exchange of `cx` belongs to, unless it has ended.
fn running_repair<'c>(cx: &'c mut Context<'_>) -> Option<&'c mut DeltaRepair> {
    let op = cx.op;
    find_repair(cx).filter(|repair| matches!(repair.exchange, Exchange::Running(running) if running == op))
}

impl Operation for DeltaExchangeOp {
    fn start(&mut self, cx: &mut Context<'_>) -> Action {
        find_repair(cx).expect("a search has queued the exchange").exchange = Exchange::Running(cx.op);
        self.transfers.retain_mut(|pull| pull.read_batch(cx));
        self.advance(cx)
    }

    fn on_response(&mut self, cx: &mut Context<'_>, response: Response) -> Action {
        self.transfers.retain_mut(|transfer| transfer.on_response(cx, &response));
        self.advance(cx)
    }

    fn on_deadline(&mut self, cx: &mut Context<'_>) -> Action {
        self.transfers.clear();
        self.advance(cx)
    }

    fn clean_up(&mut self, cx: &mut Context<'_>) {
        let now = cx.now.mono;
        running_repair(cx).into_iter().for_each(|repair| repair.exchange = Exchange::EndedAt(now));
    }
}
