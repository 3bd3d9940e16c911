//! Digest retries: large records that differ are compared a few more times before they are fetched.
//!
//! The replicas of a large collection under frequent writes almost always differ briefly, so every read would
//! fetch the whole collection. The missing rows are in flight, though a disk may delay them. The read
//! therefore waits as long as the digests keep changing. If they stop changing, the records have really
//! diverged.

use gyre_storage::Elements;

use super::{ReadRound, ReplicaReply};
use crate::coordinator::context::Context;
use crate::coordinator::timers::POLL_INTERVAL;
use crate::ring::PREFERENCE_LIST_LEN_MAX;
use crate::time::MonoMicros;

/// Digest retries may take the request timeout divided by this: a second by default.
const RETRY_TIME_DIVISOR: u32 = 5;
/// The number of retries without a pause.
const IMMEDIATE_RETRIES_MAX: u8 = 8;

/// The state of the digest retries.
#[derive(Debug, Default)]
pub(super) struct DigestRetries {
    /// The number of retries so far.
    count: u8,
    /// Whether a pause has ended.
    pub(super) is_due: bool,
    /// When the last pause began.
    paused_at: Option<MonoMicros>,
    /// Each replica's digest before the last pause in which it had replied.
    digests: [Option<u64>; PREFERENCE_LIST_LEN_MAX],
}

impl ReadRound {
    /// Whether to compare digests again instead of fetching the records. Sends new requests to all replicas
    /// when a retry is due.
    pub(super) fn retry_digests(&mut self, cx: &mut Context<'_>) -> bool {
        let large_bytes = cx.env.config.large_bytes;
        let is_large = |reply: &ReplicaReply| reply.record().is_some_and(|local| local.bytes() > large_bytes);
        let local = self.replicas.owner_index_of(cx.env.config.node);
        let Some(local) = local.filter(|&index| self.replies.get(index).is_some_and(is_large)) else {
            return false;
        };
        if std::mem::take(&mut self.digest_retries.is_due) {
            let (now, paused_at) = (cx.now.mono, self.digest_retries.paused_at);
            if paused_at.is_some_and(|since| now < since + POLL_INTERVAL) {
                return true;
            }
            let has_changed = self.record_digests();
            let is_late = now >= self.started_at + cx.env.config.timeout / RETRY_TIME_DIVISOR;
            if paused_at.is_some() && (!has_changed || is_late) {
                return false;
            }
            self.digest_retries.paused_at = Some(now);
        } else if self.digest_retries.count >= IMMEDIATE_RETRIES_MAX {
            return true;
        }
        self.digest_retries.count = self.digest_retries.count.saturating_add(1);
        self.round = self.round.wrapping_add(1);
        self.replies = Default::default();
        self.request_record(cx, local);
        let replicas = self.replicas;
        for index in replicas.contact_order(0..replicas.len()).filter(|&index| !replicas.is_fallback(index)) {
            self.request_from(cx, index);
        }
        cx.poll_soon();
        true
    }

    /// Whether the read is of a projection and the replicas disagree on which kinds of elements exist outside
    /// it. Only the whole key can resolve that, and repairing the projection does not make the replicas
    /// converge.
    pub(super) fn replicas_differ_outside_projection(&self) -> bool {
        let mut omitted_kinds = self.replies.iter().enumerate().filter_map(|(index, reply)| {
            let is_non_owner =
                || self.replicas.is_fallback(index) || self.replicas.is_extra_hint_holder(index);
            let record = reply.record().filter(|record| !(record.is_absent() && is_non_owner()))?;
            Some(record.elements().map_or(0, Elements::omitted_kinds))
        });
        omitted_kinds.next().is_some_and(|first| omitted_kinds.any(|other| other != first))
    }

    /// Records the digest of each replica that has replied. Returns whether any differs from that replica's
    /// digest at the previous call. Which replicas reply first varies, and is not a change.
    fn record_digests(&mut self) -> bool {
        let mut has_changed = false;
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
