//! Commands that only read one collection go straight to the coordinator, as [`GET`](super::hot::get) does. They are run on the record that
//! comes back. Only a large collection that is not at hand takes a task.

use std::rc::Rc;

use gyre_cluster::coordinator::Wanted;
use gyre_cluster::message::Levels;
use gyre_cluster::outcome::{Failure, Outcome};
use gyre_protocol::{Reply, Writer};
use gyre_storage::{Extent, KeyRef};

use crate::client::commands::context::unexpected;
use crate::client::commands::{Arguments, Context, elements};
use crate::client::hot::Request;
use crate::client::pipeline::Access;
use crate::client::render::{Render, write_answer};
use crate::client::session::{Session, Taken};
use crate::worker::Turn;

/// A command that waits for its record, with the settings of its time.
pub struct Lookup {
    sequence: u32,
    db: u8,
    levels: Levels,
    arguments: Arguments,
}

/// A command on one collection, which it only reads.
pub fn run(Request { session, command, args, turn }: Request<'_, '_>) -> Option<Taken> {
    let (db, levels) = (session.settings.db, session.settings.levels);
    let key = KeyRef::new(db, args.arg(1)).to(Extent::Ready);
    if !session.pipeline.may_begin(key.hash64(), Access::Read) {
        return Some(Taken::Blocked);
    }
    let sequence = session.begin(command, key.hash64(), Access::Read, Render::Custom, turn);
    session.lookups.push_back(Lookup { sequence, db, levels, arguments: args.to_owned() });
    turn.core.read(turn.shell, turn.now, session.tag(sequence), key, Wanted::Record, levels.reading());
    Some(Taken::Yes)
}

impl Session {
    /// The lookup that has this number, if it is one.
    pub(super) fn take_lookup(&mut self, sequence: u32) -> Option<Lookup> {
        let place = self.lookups.iter().position(|lookup| lookup.sequence == sequence)?;
        self.lookups.remove(place)
    }

    /// Answers `lookup` by the `outcome` of its read.
    pub(super) fn complete_lookup(&mut self, lookup: Lookup, outcome: &Outcome, turn: &mut Turn<'_>) {
        let (sequence, arguments, now) = (lookup.sequence, &lookup.arguments, turn.now.wall);
        let answer = match outcome {
            Outcome::Record(record) => {
                self.connections.metrics.count_lookup(record.is_live(now));
                elements::read_in(record, now, arguments.get(0), &Vec::from_iter(arguments.from(2)))
            }
            Outcome::Failed(Failure::Large) => return self.leave_to_task(lookup, turn),
            other => Err(unexpected(other.clone())),
        };
        match answer {
            Ok(answer) => {
                let write = |writer: &mut Writer<'_>| write_answer(&answer, writer);
                self.complete_by(sequence, write, None, arguments, turn);
            }
            Err(error) => self.complete_reply(sequence, &error.into(), &[], arguments, turn),
        }
    }

    fn leave_to_task(&self, Lookup { sequence, db, levels, arguments }: Lookup, turn: &Turn<'_>) {
        let cx = Context::alone(Rc::clone(turn.worker), Rc::clone(&self.connections), db, levels);
        let place = (self.index, sequence);
        tokio::task::spawn_local(async move {
            let reply = elements::run(&cx, &arguments).await.unwrap_or_else(Reply::from);
            cx.connections().complete_reply(cx.worker(), place, &reply, &[], &arguments);
        });
    }
}
