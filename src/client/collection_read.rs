//! The fast path for read-only commands on a single collection. Such a
//! command calls the coordinator directly instead of running in its own async task, and computes its reply
//! from the record that the coordinator returns. A task is spawned only for a large collection that is not in
//! memory.

use std::rc::Rc;

use gyre_cluster::coordinator::ReadMode;
use gyre_cluster::message::Levels;
use gyre_cluster::outcome::{Failure, Outcome};
use gyre_commands::{CommandSpec, execute, rmw};
use gyre_protocol::{Reply, Writer};
use gyre_storage::{KeyRef, Projection};

use crate::client::commands::context::outcome_error;
use crate::client::commands::{Arguments, CommandContext, CommandError};
use crate::client::fast_path::FastPathRequest;
use crate::client::pipeline::Access;
use crate::client::render::{ReplyShape, write_collection_reply};
use crate::client::session::{Dispatch, Session};
use crate::worker::Tick;

/// A command that is waiting for the record of its key. It keeps the database number and consistency levels
/// that the session had when the command started.
pub struct CollectionRead {
    /// The command's position in the connection's pipeline.
    sequence: u32,
    command: &'static CommandSpec,
    db: u8,
    levels: Levels,
    arguments: Arguments,
}

/// Starts a read-only command on a single collection. Returns [`Dispatch::MustWait`] if the command must
/// first wait for earlier commands of the same connection.
pub fn run(FastPathRequest { session, command, args, tick }: FastPathRequest<'_, '_>) -> Option<Dispatch> {
    let (db, levels) = (session.settings.db, session.settings.levels);
    let key = KeyRef::new(db, args.arg(1)).with_projection(Projection::WholeIfReady);
    if !session.pipeline.may_start(key.hash64(), Access::Read) {
        return Some(Dispatch::MustWait);
    }
    let sequence = session.begin(command, args, key.hash64(), Access::Read, ReplyShape::Custom, tick);
    session.collection_reads.push_back(CollectionRead {
        sequence,
        command,
        db,
        levels,
        arguments: args.to_owned(),
    });
    tick.core.read(tick.shell, tick.now, session.tag(sequence), key, ReadMode::Record, levels.read_level());
    Some(Dispatch::Handled)
}

impl Session {
    /// Removes and returns the collection read with this sequence number, if there is one.
    pub(super) fn take_collection_read(&mut self, sequence: u32) -> Option<CollectionRead> {
        let index = self.collection_reads.iter().position(|read| read.sequence == sequence)?;
        self.collection_reads.remove(index)
    }

    /// Computes and writes the reply of `read` from the coordinator's `outcome`.
    pub(super) fn complete_collection_read(
        &mut self,
        read: CollectionRead,
        outcome: &Outcome,
        tick: &mut Tick<'_>,
    ) {
        let (sequence, arguments, now) = (read.sequence, &read.arguments, tick.now.wall);
        let result = match outcome {
            Outcome::Record(record) => {
                self.connections.metrics.count_lookup(record.is_live(now));
                let command =
                    read.command.collection_command().expect("only collection commands are started");
                let key = &mut rmw::key_view(record, now, rand::random());
                (command.run)(key, &Vec::from_iter(arguments.from(2))).map_err(CommandError::from)
            }
            Outcome::Failed(Failure::LargeCollection) => return self.run_as_task(read, tick),
            other => Err(outcome_error(other.clone())),
        };
        match result {
            Ok(result) => {
                let write = |writer: &mut Writer<'_>| write_collection_reply(&result, writer);
                self.complete_with(sequence, write, None, tick);
            }
            Err(error) => self.complete_task(sequence, &error.into(), &[], tick),
        }
    }

    /// Runs the command again as an async task. Unlike the fast path, a task can wait for a large collection
    /// to be loaded from disk.
    fn run_as_task(
        &self,
        CollectionRead { sequence, command, db, levels, arguments }: CollectionRead,
        tick: &Tick<'_>,
    ) {
        let cx = CommandContext::without_connection(
            Rc::clone(tick.worker),
            Rc::clone(&self.connections),
            db,
            levels,
        );
        let target = (self.index, sequence);
        tokio::task::spawn_local(async move {
            let reply = execute(&cx, command, &arguments).await.unwrap_or_else(Reply::from);
            cx.connections().complete_reply(cx.worker(), target, &reply, &[]);
        });
    }
}
