//! Digest retries: large records that differ are compared a few more times before they are fetched.
//!
//! The replicas of a large collection under frequent writes almost always differ briefly, so every read would
//! fetch the whole collection. The missing rows are in flight, though a disk may delay them. The read
//! therefore waits as long as the digests keep changing. If they stop changing, the records have really
//! diverged.

use std::time::Duration;

use gyre_storage::Elements;

use super::{ReadRound, ReplicaAnswer};
use crate::coordinator::context::Context;
use crate::coordinator::timers::POLL_EVERY;
use crate::time::MonoMicros;

/// The time limit for digest retries, and the number of retries without a pause.
const COMPARED_FOR: Duration = Duration::from_secs(1);
const COMPARED_AT_ONCE: u8 = 8;

/// The state of the digest retries.
#[derive(Debug, Default)]
pub(super) struct Comparing {
    /// The number of retries so far.
    times: u8,
    /// Whether a pause has ended.
    pub(super) is_due: bool,
    /// When the pause began, and the fingerprint of the replies at that time.
    held: Option<(MonoMicros, u64)>,
}

impl ReadRound {
    /// Whether to compare digests again instead of fetching the records. Sends new requests to all replicas
    /// when a retry is due.
    pub(super) fn compare_again(&mut self, cx: &mut Context<'_>) -> bool {
        let large = cx.env.config.large_bytes;
        let is_large = |answer: &ReplicaAnswer| answer.record().is_some_and(|own| own.bytes() > large);
        let own = self.replicas.own_place_of(cx.env.config.node);
        let Some(own) = own.filter(|&index| self.answers.get(index).is_some_and(is_large)) else {
            return false;
        };
        if std::mem::take(&mut self.comparing.is_due) {
            let (now, held) = (cx.now.mono, self.held());
            match self.comparing.held {
                Some((since, _)) if now < since + POLL_EVERY => return true,
                Some((_, before)) if before == held || now >= self.started + COMPARED_FOR => return false,
                _ => self.comparing.held = Some((now, held)),
            }
        } else if self.comparing.times >= COMPARED_AT_ONCE {
            return true;
        }
        self.comparing.times = self.comparing.times.saturating_add(1);
        self.round = self.round.wrapping_add(1);
        self.answers = Default::default();
        self.ask_record(cx, own);
        let replicas = self.replicas;
        for index in replicas.by_use(0..replicas.len()).filter(|&index| !replicas.is_stand_in(index)) {
            self.ask(cx, index);
        }
        cx.poll_soon();
        true
    }

    /// Whether the read is of a projection and the replicas disagree on which kinds of elements exist outside
    /// it. Only the whole key can resolve that, and repairing the projection does not make the replicas
    /// converge.
    pub(super) fn differ_beyond_part(&self) -> bool {
        let mut others = self.answers.iter().enumerate().filter_map(|(index, answer)| {
            let is_guest = || self.replicas.is_stand_in(index) || self.replicas.is_beyond(index);
            let record = answer.record().filter(|record| !(record.is_absent() && is_guest()))?;
            Some(record.elements().map_or(0, Elements::others))
        });
        others.next().is_some_and(|first| others.any(|other| other != first))
    }

    /// A fingerprint of all replies.
    fn held(&self) -> u64 {
        let digest = |answer: &ReplicaAnswer| match answer {
            ReplicaAnswer::Record(record) => record.digest(),
            ReplicaAnswer::Digest(digest) => *digest,
            _ => 0,
        };
        self.answers.iter().map(digest).fold(0, |all, digest| all.rotate_left(7) ^ digest)
    }
}
