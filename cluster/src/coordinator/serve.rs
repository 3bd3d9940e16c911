//! Serves requests from other coordinators. As a replica, this node stores rows and returns records, scan
//! pages and its clock. As the primary of a key, it executes forwarded read-modify-writes.

use gyre_storage::{Cell, Extent, KeyRef};

use super::Coordinator;
use super::accept::Offer;
use super::forward::Forwarder;
use super::lead::Failover;
use super::operation::{Content, Origin};
use super::read::apply_rows;
use super::scan::{PAGE_BYTES_MAX, PREFIX_END};
use super::shell::{LinkId, PeerAnswer, Shell, Ticket};
use super::write::keep_hints;
use crate::level::Level;
use crate::message::{Message, Reason, RequestId, ScanRange};
use crate::node::NodeId;
use crate::time::Now;

/// The maximum number of keys that a peer may request for one page.
const PAGE_KEYS_MAX: u32 = 200_000;

impl Coordinator {
    /// Handles a request from the peer `from` and replies on `link`. Requests that need the store are
    /// answered [later](reply_message).
    pub(super) fn serve(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        from: NodeId,
        link: LinkId,
        message: Message<'_>,
    ) {
        self.env.statistics.served += 1;
        let ticket = |request, answer| Ticket::Peer { link, request, answer };
        match message {
            Message::Apply { request, row, hints } => {
                let is_overtaken = row.cell == Cell::Register && shell.may_have_newer(&row);
                let answer = if is_overtaken { PeerAnswer::Overtaken } else { PeerAnswer::Applied };
                shell.apply(ticket(request, answer), &row);
                keep_hints(shell, self.env.config.node, &row, hints);
            }
            Message::Change { request, asked_at, made_from, mode, quorums, row } => {
                let offer = Offer::new(row.version, asked_at, made_from, quorums);
                self.accept(shell, now, from, (link, request), (offer, mode), &row);
            }
            Message::Prepare { request, bytes } => {
                self.serve_prepare(shell, now, from, (link, request), bytes);
            }
            Message::Settle { request, held, is_decided } => {
                self.settle(shell, now, from, (link, request), held, is_decided);
            }
            Message::KeepHint { target, key, missed } if target != self.env.config.node => {
                shell.hint(target, key, missed);
            }
            Message::Repair { request: RequestId::NONE, key, record } => {
                apply_rows(shell, Ticket::Nobody, key, &record);
            }
            Message::Repair { request, record, .. } if record.is_absent() => {
                shell.respond(link, &Message::Applied { request });
            }
            Message::Repair { request, key, record } => {
                apply_rows(shell, ticket(request, PeerAnswer::Applied), key, &record);
            }
            Message::Read { request, level, key } => {
                let up_to = PeerAnswer::FoundUpTo { bytes: self.env.config.large_bytes };
                let is_up_to = key.extent == Extent::Ready;
                let answer = if is_up_to { up_to } else { PeerAnswer::Found };
                self.serve_read(shell, now, ticket(request, answer), key, level);
            }
            Message::Digest { request, level, key } => {
                self.serve_read(shell, now, ticket(request, PeerAnswer::Digested), key, level);
            }
            Message::TakeOver { key_hash, asked_at } => shell.take_over(key_hash, asked_at),
            Message::Modify {
                request,
                key,
                deadline,
                asked_at,
                former_primary,
                may_fail_over,
                levels,
                modify,
            } => {
                let replicas = self.env.led_here(key, &modify, levels).filter(|_| now.wall <= deadline);
                // A row that only fallbacks store is invisible to the next primary, which would repeat the RMW.
                let replicas = replicas.filter(|replicas| !may_fail_over || replicas.has_live_majority());
                let Some(replicas) = replicas else {
                    return shell.respond(link, &Message::Failed { request, reason: Reason::NotReplica });
                };
                let forwarder = Some(Forwarder { node: from, deadline, asked_at, may_fail_over });
                let taken_over = former_primary.map(|former_primary| Failover { former_primary, asked_at });
                let origin = Origin::Peer { link, request };
                let modify = (&modify, levels, replicas);
                self.lead_here(shell, now, (origin, forwarder, taken_over), key, modify);
            }
            Message::Scan { request, range } => {
                let end = range.end.min(PREFIX_END);
                let keys_max = range.keys_max.clamp(1, PAGE_KEYS_MAX);
                let bytes_max = range.bytes_max.clamp(1, PAGE_BYTES_MAX);
                let range = ScanRange { end, keys_max, bytes_max, ..range };
                shell.scan(ticket(request, PeerAnswer::Scanned), &range);
            }
            Message::Count { request, slots } => shell.count(ticket(request, PeerAnswer::Counted), &slots),
            Message::ClockRead { request } => {
                shell.respond(link, &Message::ClockReply { request, clock: self.env.clock.now() });
            }
            Message::Horizon { request, databases, version } => {
                // Make all later writes of this node newer than the flush version.
                let _ = self.env.clock.observe(version.hlc, now.wall);
                shell.set_horizon(ticket(request, PeerAnswer::HorizonSet), databases, version);
            }
            _ => {}
        }
    }

    /// Serves a peer's request for a record or its digest.
    fn serve_read(&mut self, shell: &mut dyn Shell, now: Now, ticket: Ticket, key: KeyRef<'_>, level: Level) {
        if let Some(record) = self.env.read_committed(shell, now.mono, ticket, key, level) {
            self.done(shell, now, ticket, Ok(Content::Found(record)));
        }
    }
}

/// Converts the store's result into the reply to a peer's request.
pub(super) fn answer(request: RequestId, wanted: PeerAnswer, content: Content) -> Message<'static> {
    match (content, wanted) {
        (Content::Found(record), PeerAnswer::Digested) => {
            Message::Digested { request, digest: record.digest() }
        }
        (Content::Found(record), PeerAnswer::FoundUpTo { bytes })
            if record.elements().is_some() && record.bytes() > bytes =>
        {
            Message::Failed { request, reason: Reason::Large }
        }
        (Content::Found(record), _) => Message::Found { request, record },
        (Content::Applied, PeerAnswer::Overtaken) => Message::Overtaken { request, by_change: false },
        (Content::Overtaken { by_change }, _) => Message::Overtaken { request, by_change },
        (Content::Applied, PeerAnswer::HorizonSet) => Message::HorizonSet { request },
        (Content::Applied, _) => Message::Applied { request },
        (Content::Scanned(page), _) => Message::Scanned { request, page },
        (Content::Counted(counts), _) => Message::Counted { request, counts },
        (Content::Refused(reason), _) => Message::Failed { request, reason },
        (other, _) => unreachable!("unexpected result from the store: {other:?}"),
    }
}
