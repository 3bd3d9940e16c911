//! Batches consecutive pipelined writes to the same collection into one read-modify-write.
//!
//! The commands must take effect in order. If they were sent to the key's primary separately, each would
//! therefore have to wait for the reply to the previous one. Combined into one read-modify-write, they stay
//! in order whichever node acts as the primary, and cost only one round trip.

use gyre_cluster::message::Levels;
use gyre_cluster::rmw::{Rmw, put_command};
use gyre_storage::KeyRef;

use crate::client::fast_path::FastPathRequest;
use crate::client::pipeline::Access;
use crate::client::render::ReplyShape;
use crate::client::session::{Dispatch, Session};
use crate::worker::Tick;

/// A batch accepts no further commands once its encoded commands have reached this size.
const BATCH_BYTES_MAX: usize = 16 << 10;

/// Commands that have not been passed to the coordinator yet. They have already entered the session's
/// [pipeline](crate::client::pipeline), which keeps their replies in order.
pub struct CommandBatch {
    db: u8,
    key: Vec<u8>,
    /// The key's position on the ring.
    position: u64,
    levels: Levels,
    /// The sequence number of the batch's first command. The session's pipeline numbers commands
    /// consecutively.
    first_sequence: u32,
    /// The number of commands in the batch.
    command_count: u16,
    /// The commands, encoded by [`put_command`].
    commands: Vec<u8>,
}

/// Handles a command that writes to a single collection: appends the command to the current batch, or starts
/// a new batch with it. This function is the [fast path](crate::client::fast_path) for such commands: it runs
/// directly in the event loop, without spawning an async task.
pub fn run(FastPathRequest { session, command, args, tick }: FastPathRequest<'_, '_>) -> Option<Dispatch> {
    let (db, levels) = (session.settings.db, session.settings.levels);
    let (key, next_sequence) = (args.arg(1), session.pipeline.next_sequence());
    let continues_batch = |batch: &CommandBatch| {
        let can_append = batch.first_sequence.wrapping_add(batch.command_count.into()) == next_sequence
            && batch.commands.len() < BATCH_BYTES_MAX;
        can_append && (batch.db, &batch.key[..], batch.levels) == (db, key, levels)
    };
    if !session.batch.as_ref().is_some_and(continues_batch) {
        session.send_batch(tick);
        let key_ref = KeyRef::new(db, key);
        if !session.pipeline.may_start(key_ref.hash64(), Access::Rmw) {
            return Some(Dispatch::MustWait);
        }
        let (key, position, first_sequence) = (key.to_vec(), key_ref.position, next_sequence);
        session.batch = Some(CommandBatch {
            db,
            key,
            position,
            levels,
            first_sequence,
            command_count: 0,
            commands: Vec::new(),
        });
    }
    let batch = session.batch.as_mut()?;
    let shape = ReplyShape::BatchReply(batch.command_count);
    batch.command_count += 1;
    put_command(&mut batch.commands, args.arg(0), args.from(2).iter());
    let hash = KeyRef::at_position(db, key, batch.position).hash64();
    session.begin(command, args, hash, Access::Rmw, shape, tick);
    Some(Dispatch::Handled)
}

impl Session {
    /// Passes the current batch, if any, to the coordinator.
    pub(super) fn send_batch(&mut self, tick: &mut Tick<'_>) {
        let Some(CommandBatch { db, key, position, levels, first_sequence, command_count, commands }) =
            self.batch.take()
        else {
            return;
        };
        if command_count > 1 {
            self.batches_in_flight.push((first_sequence, command_count));
        }
        let (key, rmw) = (KeyRef::at_position(db, &key, position), Rmw::Collection { commands: &commands });
        tick.core.read_modify_write(tick.shell, tick.now, self.tag(first_sequence), key, &rmw, levels);
    }

    /// Removes the batch that starts at `first_sequence` from `batches_in_flight`, and returns its number of
    /// commands. That list holds only batches of several commands, so the result is 1 if the batch is not
    /// listed.
    pub(super) fn take_batch_size(&mut self, first_sequence: u32) -> u16 {
        let index = self
            .batches_in_flight
            .iter()
            .position(|&(batch_first_sequence, _)| batch_first_sequence == first_sequence);
        index.map_or(1, |index| self.batches_in_flight.swap_remove(index).1)
    }
}
