//! The fast path for the most common string commands: it calls the coordinator directly, without spawning a
//! task or copying the arguments.
//!
//! A handler returns `None` if the request is invalid or has options that the fast path does not support. The
//! command then runs as a task.

use gyre_cluster::coordinator::ReadMode;
use gyre_cluster::rmw::Rmw;
use gyre_protocol::Args;
use gyre_storage::{KeyRef, UnixMillis, parse_integer};

use crate::client::commands::options::{self, ExpiryChange, SetCondition};
use crate::client::pipeline::Access;
use crate::client::render::ReplyShape;
use crate::client::session::{Dispatch, Session};
use crate::client::table::Command;
use crate::worker::Tick;
use crate::worker::shell::LocalReadResult;

/// A session's next request, together with the state that is needed to start it. A fast-path handler starts
/// the request, or returns `Dispatch::MustWait` if the request must wait for earlier commands of the
/// connection.
pub struct FastPathRequest<'r, 't> {
    pub session: &'r mut Session,
    pub command: &'static Command,
    pub args: Args<'r>,
    /// Gives access to the worker's coordinator (`tick.core`) and to the shell that performs its I/O.
    pub tick: &'r mut Tick<'t>,
}

/// `GET key`.
pub fn get(FastPathRequest { session, command, args, tick }: FastPathRequest<'_, '_>) -> Option<Dispatch> {
    let key = KeyRef::new(session.settings.db, args.arg(1));
    if !session.pipeline.may_start(key.hash64(), Access::Read) {
        return Some(Dispatch::MustWait);
    }
    let sequence = session.begin(command, args, key.hash64(), Access::Read, ReplyShape::Value, tick);
    tick.shell.last_read = LocalReadResult::NoRead;
    let (tag, level) = (session.tag(sequence), session.settings.levels.read_level());
    tick.core.read(tick.shell, tick.now, tag, key, ReadMode::Record, level);
    match tick.shell.last_read {
        LocalReadResult::NoRead => {}
        LocalReadResult::Bytes(bytes) => session.pipeline.expect_reply_bytes(bytes),
        LocalReadResult::Deferred => session.pipeline.expect_disk_read(),
    }
    Some(Dispatch::Handled)
}

/// `SET key value`, with or without an expiry, but without options that need the key's current value.
pub fn set(FastPathRequest { session, command, args, tick }: FastPathRequest<'_, '_>) -> Option<Dispatch> {
    let expiry = blind_set_expiry(args, tick.now.wall)?;
    let key = KeyRef::new(session.settings.db, args.arg(1));
    if !session.pipeline.may_start(key.hash64(), Access::BlindWrite) {
        return Some(Dispatch::MustWait);
    }
    let sequence = session.begin(command, args, key.hash64(), Access::BlindWrite, ReplyShape::Ok, tick);
    let (tag, level) = (session.tag(sequence), session.settings.levels.write_level());
    // An expiry time in the past deletes the key, as in Redis.
    let value = Some(args.arg(2)).filter(|_| expiry.is_none_or(|expiry_time| expiry_time > tick.now.wall));
    if let Some(write) = tick.core.write(tick.shell, tick.now, tag, key, value, expiry, level) {
        session
            .pipeline
            .writes_in_flight(key.hash64())
            .for_each(|earlier| tick.core.order_writes(earlier, write));
        session.pipeline.record_write(write);
    }
    Some(Dispatch::Handled)
}

/// `INCR key`.
pub fn incr(request: FastPathRequest<'_, '_>) -> Option<Dispatch> {
    Some(request.start_add(1))
}

/// `DECR key`.
pub fn decr(request: FastPathRequest<'_, '_>) -> Option<Dispatch> {
    Some(request.start_add(-1))
}

/// `INCRBY key increment`.
pub fn incrby(request: FastPathRequest<'_, '_>) -> Option<Dispatch> {
    let delta = parse_integer(request.args.arg(2))?;
    Some(request.start_add(delta))
}

/// `DECRBY key decrement`.
pub fn decrby(request: FastPathRequest<'_, '_>) -> Option<Dispatch> {
    let delta = parse_integer(request.args.arg(2))?.checked_neg()?;
    Some(request.start_add(delta))
}

/// `DEL key` and `UNLINK key`, with a single key.
pub fn del(request: FastPathRequest<'_, '_>) -> Option<Dispatch> {
    (request.args.len() == 2).then(|| request.start_rmw(Access::Rmw, &Rmw::Delete))
}

impl FastPathRequest<'_, '_> {
    fn start_add(self, delta: i64) -> Dispatch {
        let settings = &self.session.settings;
        let primary = self
            .tick
            .core
            .primary_of(KeyRef::new(settings.db, self.args.arg(1)), settings.levels.quorum_mode);
        self.start_rmw(Access::Increment { primary }, &Rmw::Add { delta })
    }

    /// Starts `rmw` on the request's key. The reply of `rmw` must be an integer.
    fn start_rmw(self, access: Access, rmw: &Rmw<'_>) -> Dispatch {
        let FastPathRequest { session, command, args, tick } = self;
        let key = KeyRef::new(session.settings.db, args.arg(1));
        if !session.pipeline.may_start(key.hash64(), access) {
            return Dispatch::MustWait;
        }
        let sequence = session.begin(command, args, key.hash64(), access, ReplyShape::Integer, tick);
        tick.core.read_modify_write(
            tick.shell,
            tick.now,
            session.tag(sequence),
            key,
            rmw,
            session.settings.levels,
        );
        Dispatch::Handled
    }
}

/// If the SET in `args` is a blind write, returns `Some` with its expiry time, or `Some(None)` if it sets no
/// expiry. Returns `None` if the SET must read the key first, or is malformed.
fn blind_set_expiry(args: Args<'_>, now: UnixMillis) -> Option<Option<UnixMillis>> {
    if args.len() == 3 {
        return Some(None);
    }
    let options = options::parse_set(args.from(3).iter(), now).ok()?;
    match (options.condition, options.expiry, options.get) {
        (SetCondition::Always, ExpiryChange::Clear, false) => Some(None),
        (SetCondition::Always, ExpiryChange::At(expiry_time), false) => Some(Some(expiry_time)),
        _ => None,
    }
}
