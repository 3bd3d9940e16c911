//! Large records that differ are compared a few times more before they are fetched.
//!
//! While a large collection is being changed its replicas nearly always differ for a moment, and each read would fetch all of it. What they
//! differ in is under way, though it may be held up by a disk. So it is waited for as long as anything changes. If nothing does the records
//! really differ.

use std::time::Duration;

use gyre_storage::Elements;

use super::{ReadRound, ReplicaAnswer};
use crate::coordinator::context::Context;
use crate::coordinator::timers::POLL_EVERY;
use crate::time::MonoMicros;

/// They are compared for so long at most, and so often without a pause.
const COMPARED_FOR: Duration = Duration::from_secs(1);
const COMPARED_AT_ONCE: u8 = 8;

/// How far that has come.
#[derive(Debug, Default)]
pub(super) struct Comparing {
    /// How often it was done.
    times: u8,
    /// A pause is over.
    pub(super) is_due: bool,
    /// When the pause began, and what the replicas held then.
    held: Option<(MonoMicros, u64)>,
}

impl ReadRound {
    /// Whether the records are to be compared once more instead of fetched. Asks all replicas anew when it is time for that.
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

    /// Whether a part of the key was read, and some have further elements where others have none. Only all of it tells who is right, and no
    /// repair of the part brings them together.
    pub(super) fn differ_beyond_part(&self) -> bool {
        let mut others = self.answers.iter().enumerate().filter_map(|(index, answer)| {
            let is_guest = || self.replicas.is_stand_in(index) || self.replicas.is_beyond(index);
            let record = answer.record().filter(|record| !(record.is_absent() && is_guest()))?;
            Some(record.elements().map_or(0, Elements::others))
        });
        others.next().is_some_and(|first| others.any(|other| other != first))
    }

    /// A number for what the replicas have answered.
    fn held(&self) -> u64 {
        let digest = |answer: &ReplicaAnswer| match answer {
            ReplicaAnswer::Record(record) => record.digest(),
            ReplicaAnswer::Digest(digest) => *digest,
            _ => 0,
        };
        self.answers.iter().map(digest).fold(0, |all, digest| all.rotate_left(7) ^ digest)
    }
}
