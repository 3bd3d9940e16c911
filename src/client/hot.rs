//! The commands that servers are measured by, in their plain form: they go straight to the coordinator, without a task and
//! without a copy of their arguments. `None`: the request is not in that form, or has an error; then it runs as a task.

use gyre_cluster::coordinator::Wanted;
use gyre_cluster::modify::Modify;
use gyre_protocol::Args;
use gyre_storage::{KeyRef, UnixMillis, parse_integer};

use crate::client::commands::options::{self, Condition, ExpiryChange};
use crate::client::pipeline::Access;
use crate::client::render::Render;
use crate::client::session::{Session, Taken};
use crate::client::table::Command;
use crate::worker::Turn;
use crate::worker::shell::Found;

/// A request at the front of a session, which may begin now or must wait.
pub struct Request<'r, 't> {
    pub session: &'r mut Session,
    pub command: &'static Command,
    pub args: Args<'r>,
    pub turn: &'r mut Turn<'t>,
}

/// `GET key`.
pub fn get(Request { session, command, args, turn }: Request<'_, '_>) -> Option<Taken> {
    let key = KeyRef::new(session.settings.db, args.arg(1));
    if !session.pipeline.may_begin(key.hash64(), Access::Read) {
        return Some(Taken::Blocked);
    }
    let sequence = session.begin(command, key.hash64(), Access::Read, Render::Value, turn);
    turn.shell.found = Found::Nothing;
    let (tag, level) = (session.tag(sequence), session.settings.levels.reading());
    turn.core.read(turn.shell, turn.now, tag, key, Wanted::Record, level);
    match turn.shell.found {
        Found::Nothing => {}
        Found::Bytes(bytes) => session.pipeline.expect(bytes),
        Found::OnDisk => session.pipeline.expect_long(),
    }
    Some(Taken::Yes)
}

/// `SET key value`, also with an expiry, but without what must look at the key first.
pub fn set(Request { session, command, args, turn }: Request<'_, '_>) -> Option<Taken> {
    let expiry = blind_set_expiry(args, turn.now.wall)?;
    let key = KeyRef::new(session.settings.db, args.arg(1));
    if !session.pipeline.may_begin(key.hash64(), Access::Blind) {
        return Some(Taken::Blocked);
    }
    let sequence = session.begin(command, key.hash64(), Access::Blind, Render::Ok, turn);
    let (tag, level) = (session.tag(sequence), session.settings.levels.writing());
    // A time that has passed deletes, as in Redis.
    let value = Some(args.arg(2)).filter(|_| expiry.is_none_or(|at| at > turn.now.wall));
    turn.core.write(turn.shell, turn.now, tag, key, value, expiry, level);
    Some(Taken::Yes)
}

/// `INCR key`.
pub fn incr(request: Request<'_, '_>) -> Option<Taken> {
    Some(request.add(1))
}

/// `DECR key`.
pub fn decr(request: Request<'_, '_>) -> Option<Taken> {
    Some(request.add(-1))
}

/// `INCRBY key increment`.
pub fn incrby(request: Request<'_, '_>) -> Option<Taken> {
    let delta = parse_integer(request.args.arg(2))?;
    Some(request.add(delta))
}

/// `DECRBY key decrement`.
pub fn decrby(request: Request<'_, '_>) -> Option<Taken> {
    let delta = parse_integer(request.args.arg(2))?.checked_neg()?;
    Some(request.add(delta))
}

/// `DEL key`, `UNLINK key`: of one key.
pub fn del(request: Request<'_, '_>) -> Option<Taken> {
    (request.args.len() == 2).then(|| request.modify(Access::Modify, &Modify::Delete))
}

impl Request<'_, '_> {
    fn add(self, delta: i64) -> Taken {
        self.modify(Access::Add, &Modify::Add { delta })
    }

    /// A read-modify-write of the key that answers an integer.
    fn modify(self, access: Access, modify: &Modify<'_>) -> Taken {
        let Request { session, command, args, turn } = self;
        let key = KeyRef::new(session.settings.db, args.arg(1));
        if !session.pipeline.may_begin(key.hash64(), access) {
            return Taken::Blocked;
        }
        let sequence = session.begin(command, key.hash64(), access, Render::Integer, turn);
        turn.core.modify(turn.shell, turn.now, session.tag(sequence), key, modify, session.settings.levels);
        Taken::Yes
    }
}

/// The expiry of a SET that need not read first; `None` if it must, or is malformed.
fn blind_set_expiry(args: Args<'_>, now: UnixMillis) -> Option<Option<UnixMillis>> {
    if args.len() == 3 {
        return Some(None);
    }
    let options = options::parse_set(args.from(3).iter(), now).ok()?;
    match (options.condition, options.expiry, options.get) {
        (Condition::Always, ExpiryChange::Clear, false) => Some(None),
        (Condition::Always, ExpiryChange::At(at), false) => Some(Some(at)),
        _ => None,
    }
}
