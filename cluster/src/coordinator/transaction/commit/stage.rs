//! The staging phase, in which the coordinator sends the chunks of bulk writes to the participants, which
//! [store them](crate::coordinator::transaction::staging). One chunk is in flight at a time.

use std::collections::BTreeSet;

use super::{CommitOp, KeyProgress, Phase, STAGE_ROUNDS};
use crate::coordinator::context::Context;
use crate::coordinator::operation::{Action, Response, ResponseBody};
use crate::coordinator::shell::CompletionTag;
use crate::message::{Message, Reason};
use crate::node::NodeId;
use crate::outcome::Failure;
use crate::ring::bit;
use crate::transaction::{BulkPart, TransactionId};

#[derive(Debug, Default)]
pub(super) struct Staging {
    next_index: u32,
    round: u8,
    /// The participants of the keys that have bulk writes.
    nodes: BTreeSet<NodeId>,
    /// The nodes that have yet to acknowledge the last chunk.
    awaited_nodes: BTreeSet<NodeId>,
    /// The nodes that may lack a chunk, and are therefore not asked to prepare.
    pub(super) failed_nodes: BTreeSet<NodeId>,
    /// Whether any of those nodes has too little disk space.
    lacks_space: bool,
    /// If the transaction must be shipped, the chunks of each of its parts.
    pub(super) shipped_chunks: Vec<Option<Box<BulkPart>>>,
}

impl CommitOp {
    pub(super) fn has_bulk_writes(&self) -> bool {
        self.parts.iter().any(|part| part.bulk.is_some())
    }

    pub(super) fn begin_staging(&mut self, cx: &mut Context<'_>) -> Action {
        let bulk_keys = self.written_parts().filter(|(part, _)| part.bulk.is_some());
        let nodes = bulk_keys.flat_map(|(_, progress)| {
            progress
                .replicas
                .iter()
                .map(|(_, node)| node)
                .filter(|node| progress.participant_index(*node).is_some())
        });
        let shipped_chunks =
            self.parts.iter().filter(|_| self.must_ship(cx)).map(|part| part.bulk.clone()).collect();
        self.staging =
            Some(Box::new(Staging { nodes: nodes.collect(), shipped_chunks, ..Staging::default() }));
        self.phase = Phase::Staging;
        cx.poll_soon();
        self.advance_staging(cx)
    }

    pub(super) fn on_stage_reply(&mut self, cx: &mut Context<'_>, response: &Response) -> Action {
        let staging = self.staging.as_mut().expect("staging has begun");
        if response.applies_to(staging.round) && staging.awaited_nodes.remove(&response.from) {
            staging.record_reply(response.from, &response.body);
        }
        self.advance_staging(cx)
    }

    /// Continues without the nodes that have not acknowledged the last chunk, and for which `should_skip` is true.
    pub(super) fn skip_staging_nodes(&mut self, should_skip: impl Fn(NodeId) -> bool) {
        if let Some(staging) = &mut self.staging {
            staging.failed_nodes.extend(staging.awaited_nodes.extract_if(.., |node| should_skip(*node)));
        }
    }

    /// Sends the next chunk once the previous one has been acknowledged.
    pub(super) fn advance_staging(&mut self, cx: &mut Context<'_>) -> Action {
        let staging = self.staging.as_mut().expect("staging has begun");
        if let Some(bulk) = staging.shipped_chunks.iter().flatten().next() {
            cx.env.config.shipping_queue.expect_write(bulk.oldest_timestamp, cx.now);
        }
        while staging.awaited_nodes.is_empty() {
            cx.deadline = cx.env.timers.requests.start(cx.now.mono, cx.op);
            if let Some(progress) =
                self.key_progress.iter().find(|progress| !staging.leaves_majority(progress))
            {
                let needed = progress.prepare_quorum.needed();
                let disk_full = Failure::DiskFull { needed, with_space: needed - 1 };
                return Action::fail(if staging.lacks_space {
                    disk_full
                } else {
                    Failure::TransactionAborted
                });
            }
            let next = self.parts.iter_mut().zip(&self.key_progress).find_map(|(part, progress)| {
                Some((part.bulk.as_mut()?.unstaged.iter_mut().find_map(Iterator::next)?, progress))
            });
            match next {
                Some((Ok(chunk), progress)) => staging.send(cx, self.id, &chunk, progress),
                Some((Err(_), _)) => return Action::fail(Failure::TransactionAborted),
                None => {
                    self.parts
                        .iter_mut()
                        .flat_map(|part| &mut part.bulk)
                        .for_each(|bulk| bulk.unstaged.clear());
                    // Blind writes take no locks, so the keys may have changed meanwhile.
                    return self.validate_from(cx, 0);
                }
            }
        }
        Action::Wait
    }
}

impl Staging {
    fn record_reply(&mut self, node: NodeId, body: &ResponseBody) {
        self.failed_nodes.extend((!matches!(body, ResponseBody::Applied)).then_some(node));
        self.lacks_space |= matches!(body, ResponseBody::Failed(Reason::DiskFull { .. }));
    }

    fn leaves_majority(&self, progress: &KeyProgress) -> bool {
        let failed = self.failed_nodes.iter().filter_map(|node| progress.participant_index(*node));
        let mask = failed.fold(progress.participant_mask, |mask, index| mask & !bit(index));
        mask == progress.participant_mask || progress.prepare_quorum.is_met_with(mask)
    }

    /// Sends `chunk` to the participants of its key, and a keepalive to the other nodes.
    fn send(
        &mut self,
        cx: &mut Context<'_>,
        transaction: TransactionId,
        chunk: &[u8],
        progress: &KeyProgress,
    ) {
        self.round =
            Some(self.round + 1).filter(|round| STAGE_ROUNDS.contains(round)).unwrap_or(STAGE_ROUNDS.start);
        let (request, index) = (cx.op.request(self.round), self.next_index);
        self.next_index += 1;
        for node in &self.nodes - &self.failed_nodes {
            let bytes = if progress.participant_index(node).is_some() { chunk } else { &[] };
            let reply = if cx.is_self(node) {
                cx.env.stage_chunk(
                    cx.shell,
                    cx.now.mono,
                    CompletionTag::Op(request),
                    (transaction, index),
                    bytes,
                )
            } else {
                (!cx.send(node, &Message::Stage { request, transaction, index, bytes }))
                    .then_some(ResponseBody::PeerLost)
            };
            match reply {
                None => _ = self.awaited_nodes.insert(node),
                Some(body) => self.record_reply(node, &body),
            }
        }
    }
}
