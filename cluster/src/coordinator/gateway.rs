//! The receiving side of [log shipping](crate::shipping).
//!
//! The gateway orders the writes by version, and commits the oldest ones as one local transaction, which validates
//! no digests. The locks of that transaction make a shipped transaction atomic, and keep the replicas of a hot key
//! equal for the next compare-and-set. A write waits until the replicas have its [`Dependencies`].
//!
//! The wait is limited, because a dependency may be in a gap. It does not count while the senders are unreachable: an
//! outage usually leaves some writes here and their dependencies in another node's queue.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::time::Duration;

use gyre_storage::{SpillSpace, Version};
use slab::Slab;

use super::Coordinator;
use super::operation::{Action, AnyOperation};
use super::shell::{LinkId, OpId, Shell, Tag};
use super::transaction::CommitRequest;
use crate::level::Consistency;
use crate::message::{Message, Reason, RequestId};
use crate::node::NodeId;
use crate::outcome::Outcome;
use crate::shipping::{Fragment, Reassembly};
use crate::time::{MonoMicros, Now};
use crate::transaction::{Dependencies, TransactionPart};

/// Batches are rejected while the waiting writes take this much memory.
const WAITING_BYTES_MAX: usize = 32 << 20;
/// A write counts with at most this size, so that a large one does not keep out those on which it depends.
const COUNTED_WRITE_BYTES_MAX: usize = 4 << 20;
/// The limit on incomplete batches. Each sender has at most one.
const TRANSFERS_MAX: usize = 16;
/// An incomplete batch is discarded after this long without a fragment.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);
/// An attempt to commit a large write may take any time, of which at most this much counts toward the timeouts.
const COUNTED_ATTEMPT_TIME_MAX: Duration = Duration::from_millis(500);
/// A commit takes no further write once it has reached one of these limits.
const COMMIT_WRITES_MAX: usize = 4_096;
const COMMIT_KEYS_MAX: usize = 512;
const COMMIT_BYTES_MAX: usize = 1 << 20;
/// After this long without progress, the dependencies of the waiting writes are assumed to be in a gap. They
/// are then ignored for as long again, because the next writes probably depend on the same gap.
const DEPENDENCY_TIMEOUT: Duration = Duration::from_secs(4);
/// After this long without progress, the gateway gives up, so that an unavailable key does not block all others.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(6);
/// The timeouts of a batch are extended by its age on arrival, up to this limit. Because of TCP's exponential backoff,
/// a sender may resume later than another one by as long as an outage has lasted, or about six seconds at most.
const OUTAGE_ALLOWANCE_MAX: Duration = Duration::from_secs(3);
/// The delay between attempts grows with the time since the last progress, within these limits.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(1);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(250);

/// The newest version of a write, and its position in the order of arrival.
type WriteId = (Version, u64);

#[derive(Debug, Default)]
pub(super) struct Gateway {
    /// Each write, with its index in `batches`.
    waiting: BTreeMap<WriteId, (Vec<TransactionPart>, usize)>,
    waiting_bytes: usize,
    arrival_count: u64,
    batches: Slab<ReceivedBatch>,
    transfers: BTreeMap<LinkId, Transfer>,
    /// When to tell the senders that their batches are still in progress.
    keepalive_at: MonoMicros,
    /// When the commit in progress began, if it is large.
    large_commit_started_at: Option<MonoMicros>,
    /// The writes of the commit in progress.
    committing: Vec<WriteId>,
    /// The result of that commit.
    outcome: Option<Outcome>,
    retry_id: Option<RequestId>,
    retry_at: MonoMicros,
    /// If a commit lacks a dependency, the next one is limited to the older half of its writes. Each success doubles
    /// the limit, so that a backlog whose writes keep depending on another gateway is not bisected for each of them.
    writes_max: Option<usize>,
    progressed_at: MonoMicros,
}

#[derive(Debug)]
struct ReceivedBatch {
    sender: NodeId,
    link: LinkId,
    request: RequestId,
    waiting_count: usize,
    has_gap: bool,
    timeouts_start_at: MonoMicros,
}

/// A batch of which only some fragments have arrived.
#[derive(Debug)]
struct Transfer {
    attempt: u64,
    reassembly: Reassembly,
    received_at: MonoMicros,
}

fn newest_version(parts: &[TransactionPart]) -> Version {
    parts.iter().map(|part| part.rows.newest_version()).fold(Version::ZERO, Version::max)
}

fn counted_bytes(parts: &[TransactionPart]) -> usize {
    parts
        .iter()
        .map(|part| {
            size_of::<TransactionPart>()
                + part.key().key.len()
                + part.rows.bytes()
                + part.dependencies.bytes()
        })
        .sum::<usize>()
        .min(COUNTED_WRITE_BYTES_MAX)
}

impl Gateway {
    pub(super) fn on_outcome(&mut self, outcome: Outcome) {
        assert!(self.outcome.replace(outcome).is_none(), "a gateway runs one commit at a time");
    }

    pub(super) fn next_deadline(&self) -> Option<MonoMicros> {
        let is_busy = !self.batches.is_empty() || !self.transfers.is_empty();
        self.next_commit_at().into_iter().chain(is_busy.then_some(self.keepalive_at)).min()
    }

    /// Discards the uncommitted writes that arrived on `link`. Their sender ships them again, or has left a gap.
    pub(super) fn on_link_closed(&mut self, link: LinkId) {
        self.transfers.remove(&link);
        self.batches.retain(|_, batch| batch.link != link);
        for (_, (parts, _)) in self.waiting.extract_if(.., |_, (_, index)| !self.batches.contains(*index)) {
            self.waiting_bytes -= counted_bytes(&parts);
        }
    }

    fn next_commit_at(&self) -> Option<MonoMicros> {
        (self.outcome.is_some() || self.committing.is_empty() && !self.waiting.is_empty())
            .then_some(self.retry_at)
    }

    /// The time without progress that counts toward the timeouts.
    fn stall(&self, now: MonoMicros) -> Duration {
        let oldest = self.waiting.values().next().and_then(|(_, index)| self.batches.get(*index));
        oldest.map_or(Duration::ZERO, |batch| now.since(batch.timeouts_start_at.max(self.progressed_at)))
    }

    /// Chooses the writes of the next commit, and merges their rows by key.
    fn next_commit(&mut self, now: MonoMicros, ignores_dependencies: bool) -> Vec<TransactionPart> {
        let (mut merged, mut bytes) = (BTreeMap::<_, TransactionPart>::new(), 0);
        for (id, (parts, _)) in self.waiting.iter().take(self.writes_max.unwrap_or(COMMIT_WRITES_MAX)) {
            // A bulk write is committed alone, because its chunks cannot be merged with other rows.
            let is_bulk = parts.iter().any(|part| part.bulk.is_some());
            if is_bulk && !merged.is_empty() {
                break;
            }
            for part in parts {
                let key = part.key();
                let append = |earlier: &mut TransactionPart| {
                    earlier.dependencies.add_unmet(key, &part.dependencies, &earlier.rows);
                    part.rows.for_each_row(key, |row| earlier.rows.add(row));
                };
                merged
                    .entry((key.hash64(), key.db, key.key))
                    .and_modify(append)
                    .or_insert_with(|| part.clone());
            }
            self.committing.push(*id);
            bytes += counted_bytes(parts);
            self.large_commit_started_at = (is_bulk || bytes >= COUNTED_WRITE_BYTES_MAX).then_some(now);
            if is_bulk || merged.len() >= COMMIT_KEYS_MAX || bytes >= COMMIT_BYTES_MAX {
                break;
            }
        }
        if ignores_dependencies {
            merged.values_mut().for_each(|part| part.dependencies = Dependencies::NONE);
        }
        merged.into_values().collect()
    }

    /// Returns the writes of the batch that `fragment` completes. Otherwise returns the reply, unless the fragment is a
    /// duplicate.
    fn reassemble(
        &mut self,
        now: MonoMicros,
        (link, request): (LinkId, RequestId),
        fragment: &Fragment,
        space: &SpillSpace,
    ) -> ControlFlow<Option<Message<'static>>, Vec<Vec<TransactionPart>>> {
        let (attempt, reply) = (fragment.attempt, |message| ControlFlow::Break(Some(message)));
        if self.transfers.get(&link).is_some_and(|transfer| {
            (attempt, fragment.index) < (transfer.attempt, transfer.reassembly.next_index)
        }) {
            return ControlFlow::Break(None);
        }
        let transfer = self.transfers.remove(&link).filter(|transfer| transfer.attempt == attempt);
        let mut reassembly = transfer.map(|transfer| transfer.reassembly).unwrap_or_default();
        let is_full = self.waiting_bytes >= WAITING_BYTES_MAX
            || self.transfers.len() >= TRANSFERS_MAX && !fragment.is_whole_batch();
        if fragment.index != reassembly.next_index || fragment.index == 0 && is_full {
            return reply(Message::Failed { request, reason: Reason::Overloaded });
        }
        match reassembly.push(fragment, space) {
            Ok(Some(writes)) => ControlFlow::Continue(writes),
            Ok(None) => {
                // The waiting writes may depend on this batch.
                self.progressed_at = now;
                self.transfers.insert(link, Transfer { attempt, reassembly, received_at: now });
                reply(Message::Applied { request })
            }
            Err(_) => reply(Message::Conflict { request }),
        }
    }

    /// Removes `writes`, and replies to the batches that are now complete.
    fn finish(&mut self, shell: &mut dyn Shell, now: MonoMicros, writes: &[WriteId], is_committed: bool) {
        self.progressed_at = now;
        self.writes_max = self.writes_max.map(|count| 2 * count).filter(|count| *count < COMMIT_WRITES_MAX);
        for (parts, index) in writes.iter().filter_map(|id| self.waiting.remove(id)) {
            self.waiting_bytes -= counted_bytes(&parts);
            let batch = self.batches.get_mut(index).expect("a batch outlives its writes");
            batch.has_gap |= !is_committed;
            batch.waiting_count -= 1;
            if batch.waiting_count == 0 {
                let ReceivedBatch { link, request, has_gap, .. } = self.batches.remove(index);
                shell.respond(
                    link,
                    &if has_gap { Message::Conflict { request } } else { Message::Applied { request } },
                );
            }
        }
    }
}

impl Coordinator {
    pub(super) fn serve_shipment(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        sender: NodeId,
        (link, request): (LinkId, RequestId),
        bytes: &[u8],
    ) {
        let gateway = &mut self.gateway;
        let Ok(fragment) = Fragment::decode(bytes) else {
            return shell.respond(link, &Message::Conflict { request });
        };
        let writes =
            match gateway.reassemble(now.mono, (link, request), &fragment, &self.env.config.spill_space) {
                ControlFlow::Continue(writes) => writes,
                ControlFlow::Break(reply) => {
                    return reply.iter().for_each(|reply| shell.respond(link, reply));
                }
            };
        if gateway.waiting.is_empty() {
            (gateway.progressed_at, gateway.keepalive_at) =
                (now.mono, now.mono + self.env.config.request_timeout / 4);
        }
        let written_ms = writes.first().map_or(now.wall.0, |parts| newest_version(parts).hlc.millis());
        let age = Duration::from_millis(now.wall.0.saturating_sub(written_ms));
        let index = gateway.batches.insert(ReceivedBatch {
            sender,
            link,
            request,
            waiting_count: writes.len(),
            has_gap: false,
            timeouts_start_at: now.mono + age.min(OUTAGE_ALLOWANCE_MAX),
        });
        for parts in writes {
            gateway.arrival_count += 1;
            gateway.waiting_bytes += counted_bytes(&parts);
            gateway.waiting.insert((newest_version(&parts), gateway.arrival_count), (parts, index));
        }
        self.advance_gateway(shell, now);
    }

    pub(super) fn advance_gateway(&mut self, shell: &mut dyn Shell, now: Now) {
        if let Some(outcome) = self.gateway.outcome.take() {
            self.on_gateway_commit(shell, now, &outcome);
        }
        let gateway = &mut self.gateway;
        gateway.transfers.retain(|_, transfer| now.mono.since(transfer.received_at) < TRANSFER_TIMEOUT);
        if gateway.keepalive_at <= now.mono {
            gateway.keepalive_at = now.mono + self.env.config.request_timeout / 4;
            for (_, &ReceivedBatch { link, request, .. }) in &gateway.batches {
                shell.respond(link, &Message::InProgress { request });
            }
        }
        if gateway.next_commit_at().is_some_and(|at| at <= now.mono) {
            let ignores_dependencies = self.env.config.shipping_queue.ignores_dependencies(now.mono);
            let (parts, retry_id) =
                (gateway.next_commit(now.mono, ignores_dependencies), gateway.retry_id.take());
            let request = CommitRequest::new(parts, (Consistency::LocalQuorum, Consistency::LocalQuorum));
            self.commit(shell, now, Tag(0), CommitRequest { has_fresh_reads: true, retry_id, ..request });
        }
    }

    /// Applying rows twice is harmless, so a commit with an unknown outcome is repeated too.
    fn on_gateway_commit(&mut self, shell: &mut dyn Shell, now: Now, outcome: &Outcome) {
        let gateway = &mut self.gateway;
        if let Some(started_at) = gateway.large_commit_started_at {
            gateway.progressed_at = now.mono.min(
                gateway.progressed_at + now.mono.since(started_at).saturating_sub(COUNTED_ATTEMPT_TIME_MAX),
            );
        }
        let (writes, stall) = (std::mem::take(&mut gateway.committing), gateway.stall(now.mono));
        let retry_at =
            now.mono + (now.mono.since(gateway.progressed_at) / 8).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        match *outcome {
            Outcome::Committed => return gateway.finish(shell, now.mono, &writes, true),
            _ if !gateway.batches.iter().any(|(_, batch)| self.env.is_alive(batch.sender)) => {
                for (_, batch) in &mut gateway.batches {
                    batch.timeouts_start_at = now.mono + OUTAGE_ALLOWANCE_MAX;
                }
                gateway.retry_at = retry_at;
            }
            _ if stall >= COMMIT_TIMEOUT => {
                gateway.finish(shell, now.mono, &Vec::from_iter(gateway.waiting.keys().copied()), false);
            }
            Outcome::Aborted { retry_id, .. } => {
                let attempt = self.operations.operation(OpId::of_request(retry_id).0);
                if !matches!(attempt, Some(AnyOperation::Commit(commit)) if commit.has_failed_validation()) {
                    (gateway.retry_id, gateway.retry_at) = (Some(retry_id), now.mono + RETRY_DELAY_MIN);
                    return;
                }
                gateway.writes_max = Some((writes.len() / 2).max(1));
                if stall >= DEPENDENCY_TIMEOUT {
                    self.env.config.shipping_queue.ignore_dependencies_until(now.mono + DEPENDENCY_TIMEOUT);
                } else if writes.len() == 1 {
                    gateway.retry_at = retry_at;
                }
            }
            _ => gateway.retry_at = retry_at,
        }
        if let Outcome::Aborted { retry_id, .. } = *outcome {
            self.execute_action(shell, now, OpId::of_request(retry_id).0, Action::Remove);
        }
    }
}
