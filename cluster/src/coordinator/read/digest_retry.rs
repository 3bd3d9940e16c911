//! Digest retries: if the replicas return different digests for a large record, the read requests the digests
//! a few more times before it fetches the records.
//!
//! At almost any moment, the copies of a large, frequently written collection differ by a few recent rows.
//! Without retries, nearly every read would therefore fetch the whole collection. Usually the missing rows
//! are already on their way to the replica that lacks them, although a slow disk may delay them. The read
//! therefore keeps requesting digests for as long as they change, first without delay and then with a short
//! pause between retries. If the digests stop changing but still differ, the records have really diverged.
//!
//! Even then, only one of a worker's reads of the key fetches the records. The others keep requesting digests,
//! which match once that read has repaired the replicas. A node that has just restarted would otherwise fetch
//! and merge the same collection once for each client.

use gyre_storage::Projection;

use super::{ReadRound, ReplicaReply};
use crate::coordinator::context::Context;
use crate::coordinator::shell::OpId;
use crate::coordinator::timers::POLL_INTERVAL;
use crate::time::MonoMicros;

/// The time limit for digest retries is the request timeout divided by this number, which gives one second
/// with the server's default settings.
const RETRY_TIME_DIVISOR: u32 = 5;
/// The number of initial retries that are sent without a pause. Each later retry waits for a timer.
const IMMEDIATE_RETRIES_MAX: u8 = 8;

/// The state of the digest retries.
#[derive(Debug, Default)]
pub(super) struct DigestRetries {
    /// The number of retries so far.
    count: u8,
    /// Set when a timer fires, to make `retry_digests` check whether the current pause is over.
    pub(super) has_timer_fired: bool,
    /// Whether another read was fetching the records when the latest digests were requested. Its repair may
    /// since have removed the difference.
    may_be_outdated: bool,
    /// When the last pause began.
    paused_at: Option<MonoMicros>,
    /// Each replica's most recent digest, as saved by `save_digests` at the end of a pause.
    digests: Vec<Option<u64>>,
}

/// A read that is fetching the diverged copies of a large record.
#[derive(Debug)]
pub(crate) struct LargeFetch {
    pub(super) op: OpId,
    key_hash: u64,
    started_at: MonoMicros,
}

impl ReadRound {
    /// Requests the digests from all replicas again if a retry is due. Returns `true` if the read should keep
    /// waiting for matching digests, and `false` if it should fetch the records. Digests are retried only if
    /// this node is a replica and the record is large.
    pub(super) fn retry_digests(&mut self, cx: &mut Context<'_>) -> bool {
        let large_bytes = cx.env.config.large_record_bytes;
        let is_large = |reply: &ReplicaReply| {
            reply.record().is_some_and(|local| local.bytes() > large_bytes || self.needs_deltas(cx))
        };
        let local = self.replicas.owner_index_of(cx.env.config.node);
        let Some(local) = local.filter(|&index| self.replies.get(index).is_some_and(is_large)) else {
            return false;
        };
        if self.depends_on_fallback_rows() {
            if !self.quorum.is_met_with(self.usable_owners()) {
                return false;
            }
            if self.request_fallback_rows(cx) {
                return true;
            }
        }
        let uses_deltas = cx.key.projection == Projection::Whole && self.needs_deltas(cx);
        if self.has_found_divergence && !uses_deltas && self.try_begin_fetch(cx) {
            return false;
        }
        if std::mem::take(&mut self.digest_retries.has_timer_fired) {
            let (now, paused_at) = (cx.now.mono, self.digest_retries.paused_at);
            if paused_at.is_some_and(|since| now < since + POLL_INTERVAL) {
                return true;
            }
            let has_changed = self.save_digests();
            let is_time_limit_reached =
                now >= self.started_at + cx.env.config.request_timeout / RETRY_TIME_DIVISOR;
            self.has_found_divergence |= paused_at.is_some()
                && (!has_changed || is_time_limit_reached || self.lacks_fallback_rows(local, cx.key));
            if self.has_found_divergence {
                if let Some(record) = self.local_record(cx).filter(|_| uses_deltas) {
                    self.must_fetch_whole =
                        !self.continue_delta_repair(cx, record, paused_at.unwrap_or(self.started_at));
                } else if self.try_begin_fetch(cx) {
                    return false;
                }
            }
            self.digest_retries.paused_at = Some(now);
        } else if self.digest_retries.count >= IMMEDIATE_RETRIES_MAX {
            return true;
        }
        self.digest_retries.count = self.digest_retries.count.saturating_add(1);
        self.digest_retries.may_be_outdated = is_being_fetched(cx);
        self.round = self.round.wrapping_add(1);
        // Keep the fallbacks' records. Under a steady flow of writes, the owners could otherwise always be
        // behind the fallbacks, whose records are read last.
        self.discard_replies(self.replicas.live_owners() | self.mask(|reply| reply.record().is_none()));
        self.request_record(cx, local);
        let replicas = self.replicas;
        for index in replicas.contact_order(0..replicas.len()).filter(|&index| !replicas.is_fallback(index)) {
            self.request_from(cx, index);
        }
        cx.poll_soon();
        true
    }

    /// Returns whether this read may fetch the records: either no other read is fetching them, or this read has
    /// reached the time limit for digest retries.
    fn try_begin_fetch(&self, cx: &mut Context<'_>) -> bool {
        let (now, key_hash, time_limit) =
            (cx.now.mono, cx.key.hash64(), cx.env.config.request_timeout / RETRY_TIME_DIVISOR);
        cx.env.large_fetches.retain(|fetch| now < fetch.started_at + time_limit);
        let is_first = !self.digest_retries.may_be_outdated && !is_being_fetched(cx);
        cx.env.large_fetches.extend(is_first.then_some(LargeFetch { op: cx.op, key_hash, started_at: now }));
        is_first || now >= self.started_at + time_limit
    }

    /// Whether one of the records read so far is a collection that is too large to fetch from a peer.
    pub(super) fn has_large_collection(&self, cx: &Context<'_>) -> bool {
        let mut records = self.replies.iter().filter_map(ReplicaReply::record);
        records.any(|record| record.elements().is_some() && record.bytes() > cx.env.config.large_record_bytes)
    }

    /// Saves the digest of each replica that has replied. Returns whether the digest of any replica has
    /// changed since it was last saved. A different set of replicas may have replied each time, which does
    /// not count as a change.
    fn save_digests(&mut self) -> bool {
        let mut has_changed = false;
        self.digest_retries.digests.resize(self.replies.len(), None);
        for (reply, previous) in self.replies.iter().zip(&mut self.digest_retries.digests) {
            let digest = match reply {
                ReplicaReply::Record(record) => record.digest(),
                ReplicaReply::Digest(digest) => *digest,
                _ => continue,
            };
            has_changed |= previous.replace(digest).is_some_and(|previous| previous != digest);
        }
        has_changed
    }
}

fn is_being_fetched(cx: &Context<'_>) -> bool {
    cx.env.large_fetches.iter().any(|fetch| fetch.key_hash == cx.key.hash64())
}
