//! Drives eviction, which keeps the data within its size limit ([`crate::evict`]).
//!
//! A read does not always reach the key's primary, so the other replicas forward their access counts to it as
//! `{ hash u64, reads u16 }`. Lost messages are tolerated.

use std::collections::BTreeMap;
use std::time::Duration;

use gyre_storage::{SLOTS, StorageError, Use, Weighed};

use super::agenda::Part;
use super::{Control, Effect, Here, Job, or_news, send};
use crate::message::Message;
use crate::node::NodeId;
use crate::time::MonoMicros;
use crate::wire::{Malformed, Reader};

/// Interval between checks of the bytes written and the keys read.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Interval between checks while no limit is set.
const LOOK_EVERY_IDLE: Duration = Duration::from_secs(1);

impl Control {
    /// Advances the evictor.
    pub(super) fn evict(&mut self, here: &Here, effects: &mut Vec<Effect>) -> MonoMicros {
        let limit = here.settings.limit;
        if limit.bytes > 0 && limit.policy.goes_by_use() {
            self.store.usage().turn_on(here.now.wall, limit.usage_bytes);
            self.tell_uses(effects);
        } else {
            self.store.usage().turn_off();
        }
        if self.clock.is_settled() {
            let mut evictor = std::mem::take(&mut self.evictor);
            let led = || (0..SLOTS).filter(|slot| self.first_up(*slot) == Some(self.options.node)).collect();
            let step = evictor.step(here.now, limit, self.store.bytes_written(), led);
            effects.extend(step.map(|step| Effect::Job(Job::Weigh(step))));
            self.evictor = evictor;
        }
        here.now.mono + if limit.bytes > 0 { LOOK_EVERY } else { LOOK_EVERY_IDLE }
    }

    pub(super) fn weighed(
        &mut self,
        here: &Here,
        page: Result<Weighed, StorageError>,
        effects: &mut Vec<Effect>,
    ) {
        let page = or_news(page, "measure key sizes for max-data", effects);
        let victims = self.evictor.weighed(here.now.mono, here.settings.limit, page);
        effects.extend((!victims.is_empty()).then_some(Effect::Evict(victims)));
        self.agenda.at(Part::Evict, here.now.mono);
    }

    fn tell_uses(&self, effects: &mut Vec<Effect>) {
        let mut by_leader = BTreeMap::<NodeId, Vec<u8>>::new();
        for (slot, Use { hash, reads }) in self.store.usage().take_news() {
            if let Some(leader) = self.first_up(slot).filter(|leader| *leader != self.options.node) {
                by_leader
                    .entry(leader)
                    .or_default()
                    .extend(hash.to_le_bytes().into_iter().chain(reads.to_le_bytes()));
            }
        }
        effects.extend(by_leader.iter().map(|(leader, bytes)| send(*leader, &Message::Used { bytes })));
    }

    pub(super) fn hear_uses(&self, bytes: &[u8]) -> Result<(), Malformed> {
        let mut from = Reader::new(bytes);
        while from.end().is_err() {
            self.store.usage().hear(Use { hash: from.u64()?, reads: from.u16()? });
        }
        Ok(())
    }
}
