//! Starts the commands that need only one coordinator operation, and therefore no async task: a read, a blind
//! write, or a read-modify-write (RMW).
//!
//! Pipelined commands on one key, such as `HSET` and `EXPIRE`, can be combined into a *chain*, which runs as
//! a single RMW in one round trip. A chain is *open* to further commands until the session has started all
//! the buffered requests that it can.

use gyre_cluster::coordinator::ReadMode;
use gyre_commands::rmw::Rmw;
use gyre_commands::{CommandSpec, Flags, KeyOp};
use gyre_executor::{RmwChain, RmwStep};
use gyre_protocol::{Args, OwnedArgs};
use gyre_storage::{KeyRef, Projection, UnixMillis};

use super::Dispatch;
use crate::client::pipeline::{Access, RetainedRequest};
use crate::client::render::ReplyShape;
use crate::client::state::{OpenChain, Session};
use crate::worker::shell::LocalReadResult;
use crate::worker::{Tick, command_tag};

/// A request for a command on one key.
#[derive(Clone, Copy)]
pub(super) struct KeyRequest<'a> {
    pub(super) command: &'static CommandSpec,
    pub(super) args: Args<'a>,
    pub(super) key: KeyRef<'a>,
}

impl Session {
    /// Starts `operation`, which the handler of `request` has returned.
    pub(super) fn start_operation(
        &mut self,
        request: KeyRequest<'_>,
        operation: KeyOp<'_>,
        tick: &mut Tick<'_>,
    ) -> Dispatch {
        match operation {
            KeyOp::Update(_) => unreachable!("an update runs as a transaction"),
            KeyOp::Get => self.start_read(request, ReadMode::Record, ReplyShape::Value, tick),
            KeyOp::Read { needs_value, reply } => {
                let mode = if needs_value { ReadMode::Record } else { ReadMode::Versions };
                self.start_read(request, mode, ReplyShape::Read(reply), tick)
            }
            KeyOp::Write { value, expiry } => self.start_write(request, value, expiry, tick),
            KeyOp::Rmw { rmw, reply } => {
                let shape = ReplyShape::Rmw { reply, returns_value: rmw.returns_old_value() };
                self.start_rmw(request, RmwStep::Rmw(rmw), shape, tick)
            }
        }
    }

    /// Starts a command on a collection. A cheap (`FAST`) read joins the key's open chain if possible,
    /// instead of waiting for that chain to complete.
    pub(super) fn start_on_collection(&mut self, request: KeyRequest<'_>, tick: &mut Tick<'_>) -> Dispatch {
        let (step, flags) = (RmwStep::Collection(request.args), request.command.flags);
        if flags.contains(Flags::WRITE) {
            self.start_rmw(request, step, ReplyShape::Collection, tick)
        } else if flags.contains(Flags::FAST)
            && self.append_to_chain(request, step, ReplyShape::Collection, tick)
        {
            Dispatch::Handled
        } else {
            self.start_read(request, ReadMode::Record, ReplyShape::Collection, tick)
        }
    }

    fn start_read(
        &mut self,
        request: KeyRequest<'_>,
        mode: ReadMode,
        shape: ReplyShape,
        tick: &mut Tick<'_>,
    ) -> Dispatch {
        let KeyRequest { command, args, mut key } = request;
        if !self.pipeline.may_start(key.hash64(), Access::Read) {
            return Dispatch::MustWait;
        }
        let sequence = self.begin(command, args, key.hash64(), Access::Read, shape, tick);
        // Avoid loading or transferring a whole large collection: such a read fails, and is retried in a
        // task. The arguments are kept for that retry and for computing the reply. A `GET` on one of the
        // key's replicas skips both steps.
        if !matches!(shape, ReplyShape::Value) || !tick.core.reads_locally(key) {
            key = key.with_projection(Projection::WholeIfReady);
            self.retain(args.to_owned());
        }
        // If the coordinator reads the local replica, `last_read` gives an estimate of the reply's size.
        tick.shell.last_read = LocalReadResult::NoRead;
        tick.core.read(
            tick.shell,
            tick.now,
            self.tag(sequence),
            key,
            mode,
            self.settings.levels.read_level(),
        );
        match (shape, tick.shell.last_read) {
            (ReplyShape::Value, LocalReadResult::Bytes(bytes)) => self.pipeline.expect_reply_bytes(bytes),
            (ReplyShape::Value, LocalReadResult::Deferred) => self.pipeline.expect_disk_read(),
            _ => {}
        }
        Dispatch::Handled
    }

    fn start_write(
        &mut self,
        request: KeyRequest<'_>,
        value: &[u8],
        expiry: Option<UnixMillis>,
        tick: &mut Tick<'_>,
    ) -> Dispatch {
        let key = request.key;
        let Some(sequence) = self.begin_write(request, Access::BlindWrite, ReplyShape::Ok, tick) else {
            return Dispatch::MustWait;
        };
        // An expiry time in the past deletes the key, as in Redis.
        let value = expiry.is_none_or(|expiry_time| expiry_time > tick.now.wall).then_some(value);
        let (tag, level) = (self.tag(sequence), self.settings.levels.write_level());
        // `order_writes` keeps an earlier write that is resent with a new version from overwriting this one.
        if let Some(write) = tick.core.write(tick.shell, tick.now, tag, key, value, expiry, level) {
            self.pipeline
                .writes_in_flight(key.hash64())
                .for_each(|earlier| tick.core.order_writes(earlier, write));
            self.pipeline.record_write(write);
        }
        Dispatch::Handled
    }

    fn start_rmw(
        &mut self,
        request: KeyRequest<'_>,
        step: RmwStep<'_>,
        shape: ReplyShape,
        tick: &mut Tick<'_>,
    ) -> Dispatch {
        if self.append_to_chain(request, step, shape, tick) {
            return Dispatch::Handled;
        }
        let (key, levels) = (request.key, self.settings.levels);
        let access = match step {
            RmwStep::Rmw(Rmw::Add { .. }) => {
                Access::Increment { primary: tick.core.primary_of(key, levels.quorum_mode) }
            }
            _ => Access::Rmw,
        };
        let Some(sequence) = self.begin_write(request, access, shape, tick) else {
            return Dispatch::MustWait;
        };
        if matches!(shape, ReplyShape::Rmw { returns_value: true, .. }) {
            // If the value is too long for the reply of an RMW, the command runs again in a task.
            self.retain(request.args.to_owned());
        }
        let chain = RmwChain::new(key, levels, step);
        self.open_chains.push(OpenChain { chain, first_sequence: sequence, last_sequence: sequence });
        Dispatch::Handled
    }

    /// Appends `step` to the open chain of its key. Returns `false` if there is none, or `step` cannot follow
    /// it.
    fn append_to_chain(
        &mut self,
        request: KeyRequest<'_>,
        step: RmwStep<'_>,
        shape: ReplyShape,
        tick: &mut Tick<'_>,
    ) -> bool {
        let KeyRequest { command, args, key } = request;
        let Some(open) = self.open_chains.iter_mut().rfind(|open| open.chain.has_key(key)) else {
            return false;
        };
        // A chain that starts with an increment may overlap with earlier increments of the key, but `step`
        // must wait for them.
        if !self.pipeline.may_join(open.first_sequence, key.hash64(), Access::Rmw)
            || !open.chain.append(self.settings.levels, step)
        {
            return false;
        }
        let previous = std::mem::replace(&mut open.last_sequence, self.pipeline.next_sequence());
        let sequence = self.begin(command, args, key.hash64(), Access::Rmw, shape, tick);
        self.pipeline.link(previous, sequence);
        true
    }

    /// Passes the open chains to the coordinator.
    pub(super) fn submit_chains(&mut self, tick: &mut Tick<'_>) {
        for OpenChain { chain, first_sequence, .. } in self.open_chains.drain(..) {
            chain.submit(tick.core, tick.shell, tick.now, command_tag(self.index, first_sequence));
            if chain.is_collection() {
                self.pipeline.retain_chain(first_sequence, chain);
            }
        }
    }

    /// Adds a write to the pipeline and returns its sequence number, unless it must wait.
    fn begin_write(
        &mut self,
        request: KeyRequest<'_>,
        access: Access,
        shape: ReplyShape,
        tick: &mut Tick<'_>,
    ) -> Option<u32> {
        let KeyRequest { command, args, key } = request;
        if !self.pipeline.may_start(key.hash64(), access) {
            return None;
        }
        let sequence = self.begin(command, args, key.hash64(), access, shape, tick);
        if tick.node.are_keys_tracked() {
            // Keep the command name and the key, to invalidate client-side caches when the write completes.
            self.retain(OwnedArgs::from_slices(args.iter().take(2)));
        }
        Some(sequence)
    }

    /// Keeps `arguments` until the most recently started command completes.
    fn retain(&mut self, arguments: OwnedArgs) {
        self.pipeline.retain(RetainedRequest {
            db: self.settings.db,
            levels: self.settings.levels,
            arguments,
        });
    }
}
