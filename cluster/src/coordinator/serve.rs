//! Serves requests from other coordinators. As a replica, this node stores rows and returns records, pages of
//! a key scan, key counts, or the time on its clock. As the primary of a key, it executes forwarded
//! read-modify-writes.

use gyre_storage::{Cell, KeyRef, Projection, Version};

use super::Coordinator;
use super::cas_replica::{CasCondition, serve_cas_cancellation};
use super::cas_vote::Proposal;
use super::forward::Forwarder;
use super::operation::{Origin, ResponseBody};
use super::primary::Failover;
use super::read::apply_rows;
use super::scan::{PAGE_BYTES_MAX, PREFIX_END};
use super::shell::{CompletionTag, LinkId, PeerReplyKind, Shell};
use super::write::store_hints;
use crate::level::Level;
use crate::message::{Message, Reason, RequestId, ScanRange};
use crate::node::NodeId;
use crate::time::Now;

/// The maximum number of keys that a peer may request for one page.
const PAGE_KEYS_MAX: u32 = 200_000;

impl Coordinator {
    /// Handles a request from the peer `from` and replies on `link`. If the request needs the store,
    /// [`reply_message`] builds the reply once the store has delivered its result.
    pub(super) fn serve(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        from: NodeId,
        link: LinkId,
        message: Message<'_>,
    ) {
        self.env.statistics.served_requests += 1;
        let completion = |request, reply_kind| CompletionTag::Peer { link, request, reply_kind };
        match message {
            Message::Apply { request, row, hints } => {
                let may_be_superseded = row.cell == Cell::Register && shell.may_have_newer_row(&row);
                let reply_kind =
                    if may_be_superseded { PeerReplyKind::Superseded } else { PeerReplyKind::Applied };
                shell.apply(completion(request, reply_kind), &row);
                store_hints(shell, self.env.config.node, &row, hints);
            }
            Message::Cas {
                request,
                requested_at,
                expected_digest,
                mode,
                primary_index,
                quorum_mode,
                row,
            } => {
                let condition = CasCondition::new(
                    Proposal { row, requested_at, expected_digest, primary_index, quorum_mode },
                    mode,
                );
                self.serve_cas(shell, now, from, (link, request), condition, &row);
            }
            Message::CancelCas { request, ballot, key } => {
                let reply =
                    serve_cas_cancellation(shell, request, key, Version { hlc: ballot, node: from.0 });
                shell.respond(link, &reply);
            }
            Message::Prepare { request, bytes } => {
                self.serve_prepare(shell, now, from, (link, request), bytes);
            }
            Message::Stage { request, transaction, index, bytes } => {
                let completion = completion(request, PeerReplyKind::Applied);
                if let Some(body) =
                    self.env.stage_chunk(shell, now.mono, completion, (transaction, index), bytes)
                {
                    shell.respond(link, &reply_message(request, PeerReplyKind::Applied, body));
                }
            }
            Message::CasDecision { request, prepared_id, is_commit } => {
                self.serve_cas_decision(shell, now, from, (link, request), prepared_id, is_commit);
            }
            Message::StoreHint { target, key, missed_version } if target != self.env.config.node => {
                shell.store_hint(target, key, missed_version);
            }
            Message::MergeRows { request: RequestId::NONE, key, record } => {
                apply_rows(shell, CompletionTag::Ignored, key, &record);
            }
            Message::MergeRows { request, record, .. } if record.is_absent() => {
                shell.respond(link, &Message::Applied { request });
            }
            Message::MergeRows { request, key, record } => {
                apply_rows(shell, completion(request, PeerReplyKind::Applied), key, &record);
            }
            Message::Read { request, level, key } => {
                let reply_kind = match key.projection {
                    Projection::WholeIfReady => {
                        PeerReplyKind::FoundWithinLimit { bytes_max: self.env.config.large_record_bytes }
                    }
                    Projection::WholeUnlessPaged => PeerReplyKind::FoundUnlessPaged,
                    _ => PeerReplyKind::Found,
                };
                self.serve_read(shell, now, completion(request, reply_kind), key, level);
            }
            Message::Digest { request, level, scope, key } => {
                self.serve_read(
                    shell,
                    now,
                    completion(request, PeerReplyKind::DigestReply(scope)),
                    key,
                    level,
                );
            }
            Message::Failover { key_hash, requested_at } => shell.record_failover(key_hash, requested_at),
            Message::Priority { started_at, sent_at, key_hashes } => {
                self.env.record_claim(now, Version { hlc: started_at, node: from.0 }, sent_at, key_hashes);
            }
            Message::Rmw {
                request,
                key,
                deadline,
                requested_at,
                former_primary,
                may_fail_over,
                levels,
                rmw,
            } => {
                let replicas = self
                    .env
                    .replicas_as_primary(key, &rmw, levels)
                    .filter(|_| !self.env.timers.has_expired(deadline, now));
                // If the RMW is allowed to fail over, accept it only if a majority of the key's own replicas
                // is alive. Otherwise a new primary could miss a row that only fallbacks store, and apply the
                // RMW again.
                let replicas = replicas.filter(|replicas| !may_fail_over || replicas.has_live_majority());
                let Some(replicas) = replicas else {
                    return shell.respond(link, &Message::Failed { request, reason: Reason::Declined });
                };
                let forwarder = Some(Forwarder { node: from, deadline, requested_at, may_fail_over });
                let failover = former_primary.map(|former_primary| Failover { former_primary, requested_at });
                let origin = Origin::Peer { link, request };
                let rmw = (&rmw, levels, replicas);
                self.execute_rmw(shell, now, (origin, forwarder, failover), key, rmw);
            }
            Message::Scan { request, range } => {
                let end = range.end.min(PREFIX_END);
                let keys_max = range.keys_max.clamp(1, PAGE_KEYS_MAX);
                let bytes_max = range.bytes_max.clamp(1, PAGE_BYTES_MAX);
                let range = ScanRange { end, keys_max, bytes_max, ..range };
                shell.scan(completion(request, PeerReplyKind::Scanned), &range);
            }
            Message::Count { request, slots } => {
                shell.count(completion(request, PeerReplyKind::Counted), &slots);
            }
            Message::ClockRead { request } => {
                shell.respond(link, &Message::ClockReply { request, clock: self.env.clock.latest() });
            }
            Message::Flush { request, databases, version } => {
                // Make all later writes of this node newer than the `FLUSHDB` or `FLUSHALL`.
                let _ = self.env.clock.observe(version.hlc, now.wall);
                shell.set_flush_version(completion(request, PeerReplyKind::Flushed), databases, version);
            }
            _ => {}
        }
    }

    /// Serves a peer's request for a record or its digest.
    fn serve_read(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        completion: CompletionTag,
        key: KeyRef<'_>,
        level: Level,
    ) {
        if let Some(record) = self.env.read_committed(shell, now.mono, completion, key, level) {
            self.on_store_result(shell, now, completion, Ok(ResponseBody::Found(record)));
        }
    }
}

/// Converts the store's result into the reply to a peer's request.
pub(super) fn reply_message(
    request: RequestId,
    reply_kind: PeerReplyKind,
    body: ResponseBody,
) -> Message<'static> {
    match (body, reply_kind) {
        (ResponseBody::Found(record), PeerReplyKind::DigestReply(scope)) => {
            Message::DigestReply { request, digest: scope.digest(&record) }
        }
        (ResponseBody::Found(record), PeerReplyKind::FoundWithinLimit { bytes_max })
            if record.elements().is_some() && record.bytes() > bytes_max =>
        {
            Message::Failed { request, reason: Reason::LargeCollection }
        }
        (ResponseBody::Found(record), PeerReplyKind::FoundUnlessPaged) if record.is_repaired_by_deltas() => {
            Message::Failed { request, reason: Reason::LargeCollection }
        }
        (ResponseBody::Found(record), _) => match record.with_encoding() {
            Ok(record) => Message::Found { request, record },
            Err(_) => Message::Failed { request, reason: Reason::Storage },
        },
        (ResponseBody::Applied, PeerReplyKind::Superseded) => Message::Superseded { request, by_rmw: false },
        (ResponseBody::Superseded { by_rmw }, _) => Message::Superseded { request, by_rmw },
        (ResponseBody::Applied, PeerReplyKind::Flushed) => Message::Flushed { request },
        (ResponseBody::Applied, _) => Message::Applied { request },
        (ResponseBody::Scanned(page), _) => Message::Scanned { request, page },
        (ResponseBody::Counted(counts), _) => Message::Counted { request, counts },
        (ResponseBody::Failed(reason), _) => Message::Failed { request, reason },
        (other, _) => unreachable!("unexpected result from the store: {other:?}"),
    }
}
