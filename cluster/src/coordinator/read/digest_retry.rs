//! Digest retries: large records that differ are compared a few more times before they are fetched.
//!
//! The replicas of a large collection under frequent writes almost always differ briefly, so every read would
//! fetch the whole collection. The missing rows are in flight, though a disk may delay them. The read
//! therefore waits as long as the digests keep changing. If they stop changing, the records have really
//! diverged.

use std::time::Duration;

use gyre_storage::Elements;

use super::{ReadRound, ReplicaReply};
use crate::coordinator::context::Context;
use crate::coordinator::timers::POLL_INTERVAL;
use crate::time::MonoMicros;

/// The time limit for digest retries, and the number of retries without a pause.
const RETRY_TIME_MAX: Duration = Duration::from_secs(1);
const IMMEDIATE_RETRIES_MAX: u8 = 8;

/// The state of the digest retries.
#[derive(Debug, Default)]
pub(super) struct DigestRetries {
    /// The number of retries so far.
    count: u8,
    /// Whether a pause has ended.
    pub(super) is_due: bool,
    /// When the pause began, and the fingerprint of the replies at that time.
    last_pause: Option<(MonoMicros, u64)>,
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
            let (now, fingerprint) = (cx.now.mono, self.fingerprint());
            match self.digest_retries.last_pause {
                Some((since, _)) if now < since + POLL_INTERVAL => return true,
                Some((_, before)) if before == fingerprint || now >= self.started_at + RETRY_TIME_MAX => {
                    return false;
                }
                _ => self.digest_retries.last_pause = Some((now, fingerprint)),
            }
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

    /// A fingerprint of all replies.
    fn fingerprint(&self) -> u64 {
        let digest = |reply: &ReplicaReply| match reply {
            ReplicaReply::Record(record) => record.digest(),
            ReplicaReply::Digest(digest) => *digest,
            _ => 0,
        };
        self.replies.iter().map(digest).fold(0, |all, digest| all.rotate_left(7) ^ digest)
    }
}
