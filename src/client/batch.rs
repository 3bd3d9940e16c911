//! Commands that change one collection and follow each other in a pipeline travel as one change.
//!
//! The commands must take effect in order, so sent separately each would have to wait for the previous one.
//! As one read-modify-write they stay in order on any primary, and cost one round trip.

use gyre_cluster::message::Levels;
use gyre_cluster::modify::{Modify, put_command};
use gyre_storage::KeyRef;

use crate::client::hot::Request;
use crate::client::pipeline::Access;
use crate::client::render::Render;
use crate::client::session::{Session, Taken};
use crate::worker::Turn;

/// So many bytes wait no longer for what follows.
const BYTES_MAX: usize = 16 << 10;

/// Commands that have begun for their client, and are not on their way yet.
pub struct Batch {
    db: u8,
    key: Vec<u8>,
    /// Of the key, on the ring.
    position: u64,
    levels: Levels,
    /// The sequence number of the first, and how many there are.
    first: u32,
    count: u16,
    commands: Vec<u8>,
}

/// A command on one collection, which it may change.
pub fn run(Request { session, command, args, turn }: Request<'_, '_>) -> Option<Taken> {
    let (db, levels) = (session.settings.db, session.settings.levels);
    let (key, next) = (args.arg(1), session.pipeline.next_sequence());
    let follows = |batch: &Batch| {
        let is_next =
            batch.first.wrapping_add(batch.count.into()) == next && batch.commands.len() < BYTES_MAX;
        is_next && (batch.db, &batch.key[..], batch.levels) == (db, key, levels)
    };
    if !session.batch.as_ref().is_some_and(follows) {
        session.send_batch(turn);
        let placed = KeyRef::new(db, key);
        if !session.pipeline.may_begin(placed.hash64(), Access::Modify) {
            return Some(Taken::Blocked);
        }
        let (key, position, first) = (key.to_vec(), placed.position, next);
        session.batch = Some(Batch { db, key, position, levels, first, count: 0, commands: Vec::new() });
    }
    let batch = session.batch.as_mut()?;
    let render = Render::Answer(batch.count);
    batch.count += 1;
    put_command(&mut batch.commands, args.arg(0), args.from(2).iter());
    let hash = KeyRef::at(db, key, batch.position).hash64();
    session.begin(command, hash, Access::Modify, render, turn);
    Some(Taken::Yes)
}

impl Session {
    /// Sends what waits for further commands.
    pub(super) fn send_batch(&mut self, turn: &mut Turn<'_>) {
        let Some(Batch { db, key, position, levels, first, count, commands }) = self.batch.take() else {
            return;
        };
        if count > 1 {
            self.batches.push((first, count));
        }
        let (key, modify) = (KeyRef::at(db, &key, position), Modify::Run { commands: &commands });
        turn.core.modify(turn.shell, turn.now, self.tag(first), key, &modify, levels);
    }

    /// How many commands the operation `first` was.
    pub(super) fn take_batch(&mut self, first: u32) -> u16 {
        let place = self.batches.iter().position(|&(known, _)| known == first);
        place.map_or(1, |place| self.batches.swap_remove(place).1)
    }
}
