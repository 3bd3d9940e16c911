//! Client connections: bytes in, requests in order, replies in the same order out.
//!
//! A [`Session`] knows no socket. It is *pumped*: it takes as many requests from its read buffer as may begin, starts
//! each on the coordinator, and is told their outcomes later, by sequence number.

mod ends;
mod input;

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::{Buf, Bytes, BytesMut};
use futures_util::future::LocalBoxFuture;
use gyre_cluster::coordinator::Tag;
use gyre_protocol::{
    Args, Limits, Parsed, Parser, ProtocolError, Reply, Reservation, Resp, Writer, is_http_word,
};
use gyre_storage::{KeyRef, TOUCHED_MAX};

use crate::client::acknowledgements::Acknowledgements;
use crate::client::batch::Batch;
use crate::client::channels;
use crate::client::commands::{Answer, Arguments, Context, Immediate};
use crate::client::connections::Connections;
use crate::client::hot::Request;
use crate::client::jobs::{self, Job, Queue};
use crate::client::lookup::Lookup;
use crate::client::notifications;
use crate::client::pipeline::{Access, Pending, Pipeline};
use crate::client::registry::ClientEntry;
use crate::client::render::Render;
use crate::client::settings::{Multi, ReplyMode, SessionSettings};
use crate::client::table::{self, Command, Run};
use crate::client::tracking;
use crate::worker::clients::ClientPermit;
use crate::worker::room::LONG_REQUEST_BYTES;
use crate::worker::{Turn, tag_of};

/// What a client is told that has subscribed in RESP2, and so cannot tell replies from messages.
const ONLY_SUBSCRIBERS: &str =
    "only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context";
/// What the log says of HTTP at the client port.
const HTTP_REMARK: &str = "it sent HTTP to the RESP port, possibly a cross-protocol attack from a web page";

/// So far a session looks ahead in its buffer.
const AHEAD_BYTES_MAX: usize = 4 << 10;

/// One client connection, without its socket.
pub struct Session {
    /// Its place in the worker's table; the upper half of its operations' tags.
    pub(super) index: u32,
    /// What its commands read and change.
    pub settings: SessionSettings,
    /// What other workers see of it.
    pub entry: Arc<ClientEntry>,
    /// Shared with each of its commands that runs as a task.
    permit: Rc<ClientPermit>,
    /// Those of its worker, its own among them.
    pub connections: Rc<Connections>,
    /// Bytes read and not yet taken.
    pub buffer: BytesMut,
    /// Commands under way, replies to send.
    pub pipeline: Pipeline,
    parser: Parser,
    wanted: usize,
    /// The part of the node's memory budget that its buffered and queued requests hold.
    input_memory: Reservation,
    /// The request at the front of the buffer, of so many bytes, is whole and waits for commands under way.
    parsed: Option<usize>,
    /// A long request that has not started yet. It is split off the read buffer, so that its arguments can be
    /// shared without a copy.
    long: Option<Bytes>,
    /// What the next request waits for, if it does.
    stall: Option<Stall>,
    /// A command is under way that changes what it listens to. Until it is done none begins, and messages follow its reply.
    is_subscribing: bool,
    /// Commands that wait for those that follow them.
    pub(super) batch: Option<Batch>,
    /// Batches of several commands under way: the number of the first, and how many.
    pub(super) batches: Vec<(u32, u16)>,
    /// Reads of collections under way, oldest first.
    pub(super) lookups: VecDeque<Lookup>,
    /// Of so many of the next requests the keys have been [touched](Session::look_ahead).
    touched: usize,
    /// For the next EXEC.
    pub queue: Queue,
    /// What the EXEC under way has to do, if there was a MULTI.
    pub executing: Option<(Multi, Queue)>,
    /// Which replicas have its writes.
    pub acknowledgements: Acknowledgements,
    /// Shared with each command that [waits for a disconnect](super::connection::Connection::watch_for_disconnect).
    pub(super) disconnect_watchers: Rc<()>,
    /// The client sends nothing more. What it has sent is still answered.
    input_ended: bool,
    /// No further request is taken: QUIT, a protocol error, or the node stops.
    ended: bool,
}

/// What became of the request at the front of the buffer.
pub enum Taken {
    /// It was answered or started.
    Yes,
    /// It must wait for commands under way.
    Blocked,
}

/// What a session's next request waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stall {
    /// Commands under way whose order with it matters. They end by themselves.
    Commands,
    /// Room for replies. The client may take them only once it has sent all its requests.
    Room,
    /// Capacity in the outgoing queues to peers (backpressure).
    Links,
}

impl Session {
    /// A session that has read nothing yet.
    /// Its commands are numbered from `first_sequence` on.
    pub fn new(
        index: u32,
        first_sequence: u32,
        settings: SessionSettings,
        entry: Arc<ClientEntry>,
        permit: ClientPermit,
        connections: Rc<Connections>,
    ) -> Session {
        let budget = &connections.shared.request_memory;
        Session {
            pipeline: Pipeline::starting_at(first_sequence, budget.reservation()),
            input_memory: budget.reservation(),
            index,
            settings,
            entry,
            permit: Rc::new(permit),
            connections,
            buffer: BytesMut::new(),
            parser: Parser::new(),
            wanted: 0,
            parsed: None,
            long: None,
            stall: None,
            is_subscribing: false,
            batch: None,
            batches: Vec::new(),
            lookups: VecDeque::new(),
            touched: 0,
            queue: Queue::default(),
            executing: None,
            acknowledgements: Acknowledgements::default(),
            disconnect_watchers: Rc::default(),
            input_ended: false,
            ended: false,
        }
    }

    /// Whether its next request waits.
    pub fn is_stalled(&self) -> bool {
        self.stall.is_some()
    }

    /// Whether its next request waits until the links to peers have room.
    pub fn waits_for_links(&self) -> bool {
        self.stall == Some(Stall::Links)
    }

    /// Whether its next request waited for room that is there now.
    pub fn has_got_room(&self) -> bool {
        self.stall == Some(Stall::Room) && self.pipeline.has_room()
    }

    /// Whether to read more from the client. Reading continues while replies are unread, because the client
    /// may send all its requests before it reads, but only until `buffer_bytes_max` are buffered. It also
    /// continues while a command blocks, because only a read detects a disconnect.
    pub fn takes_input(&self, buffer_bytes_max: usize) -> bool {
        let is_patient = |stall| {
            stall == Stall::Room || self.entry.is_blocked() || Rc::strong_count(&self.disconnect_watchers) > 1
        };
        let has_room =
            self.stall.is_none_or(|stall| is_patient(stall) && self.buffer.len() < buffer_bytes_max);
        !self.ended && !self.input_ended && has_room
    }

    /// Whether `buffer_bytes_max` have come that cannot begin before the client takes replies.
    pub fn is_full(&self, buffer_bytes_max: usize) -> bool {
        self.stall == Some(Stall::Room) && self.buffer.len() >= buffer_bytes_max
    }

    /// Whether its client sends nothing more.
    pub fn is_left(&self) -> bool {
        self.input_ended
    }

    /// Whether everything it will ever answer is answered.
    pub fn is_finished(&self) -> bool {
        (self.ended || self.input_ended && self.stall.is_none()) && self.pipeline.waiting() == 0
    }

    /// Takes requests from the read buffer until it holds no whole one, or the next must wait.
    pub fn pump(&mut self, turn: &mut Turn<'_>) {
        let has_room = turn.shell.outboxes.have_room(turn.now.mono, false);
        self.stall = (!has_room).then_some(Stall::Links);
        self.wanted = 0;
        let mut parser = std::mem::take(&mut self.parser);
        let mut buffer = std::mem::take(&mut self.buffer);
        while !self.ended && self.stall.is_none() {
            if !self.pipeline.has_room() {
                self.stall = Some(Stall::Room);
                break;
            }
            if let Some(request) = self.long.take() {
                self.take_long(request, &parser, turn);
                continue;
            }
            let parsed = match self.parsed.take() {
                Some(consumed) => Ok(Parsed::Request { consumed }),
                None => parser.parse(&buffer, &self.limits(turn.config)),
            };
            match parsed {
                Ok(Parsed::Request { consumed }) if consumed >= LONG_REQUEST_BYTES => {
                    self.long = Some(buffer.split_to(consumed).freeze());
                    if buffer.len() <= consumed {
                        // Else what is left would hold on to the memory of the request.
                        buffer = BytesMut::from(&buffer[..]);
                    }
                }
                Ok(Parsed::Request { consumed }) => match self.take_seen(parser.args(&buffer), turn) {
                    Taken::Yes => {
                        buffer.advance(consumed);
                        self.look_ahead(&buffer, turn);
                    }
                    Taken::Blocked => {
                        self.parsed = Some(consumed);
                        self.stall = Some(Stall::Commands);
                    }
                },
                Ok(Parsed::Empty { consumed }) => buffer.advance(consumed),
                Ok(Parsed::Incomplete { wanted }) => {
                    self.wanted = wanted;
                    break;
                }
                Err(error) => self.end_with(&error),
            }
        }
        self.parser = parser;
        self.buffer = buffer;
        self.release_input(turn.now.mono);
        self.send_batch(turn);
    }

    /// A request was taken, and `rest` follows it. If it was a read the next ones mostly are, too: their keys are touched, so that they wait
    /// for memory together. What is no key, or is in another database by then, is touched for nothing.
    fn look_ahead(&mut self, rest: &[u8], turn: &Turn<'_>) {
        self.touched = self.touched.saturating_sub(1);
        if self.touched > 0 || rest.is_empty() || !self.pipeline.is_reading() {
            return;
        }
        let (mut parser, mut rest) = (Parser::new(), rest.get(..AHEAD_BYTES_MAX).unwrap_or(rest));
        let mut hashes = [0; TOUCHED_MAX];
        for hash in &mut hashes {
            let Ok(Parsed::Request { consumed }) = parser.parse(rest, &Limits::DEFAULT) else { break };
            *hash = KeyRef::new(self.settings.db, parser.args(rest).arg(1)).hash64();
            rest = rest.get(consumed..).unwrap_or_default();
            self.touched += 1;
        }
        turn.node.store.touch(hashes.into_iter().take(self.touched));
    }

    /// Takes `request`, which `parser` has just found, if the links to peers have room for what it may send.
    fn take_long(&mut self, request: Bytes, parser: &Parser, turn: &mut Turn<'_>) {
        if !turn.shell.outboxes.have_room(turn.now.mono, true) {
            self.stall = Some(Stall::Links);
        } else {
            turn.shell.outboxes.operands.lend(request.clone());
            if let Taken::Blocked = self.take_seen(parser.args(&request), turn) {
                self.stall = Some(Stall::Commands);
            }
            turn.shell.outboxes.operands.lend(Bytes::new());
        }
        self.long = self.stall.map(|_| request);
    }

    /// Sends the client what no command has asked for. RESP2 has no way to.
    pub fn interject(&mut self, push: &Reply) {
        let resp = self.settings.resp;
        if resp == Resp::Three {
            self.pipeline.interject(|out| push.write(&mut Writer::new(out, resp)));
        }
    }

    /// Sends the client a message in RESP3 that it has subscribed to.
    pub fn post(&mut self, message: &Bytes) {
        self.pipeline.post(message, self.settings.resp, self.is_subscribing);
    }

    /// Takes no further request; commands under way may end.
    pub fn end(&mut self) {
        self.ended = true;
    }

    /// The client sends nothing more.
    pub fn end_input(&mut self) {
        self.input_ended = true;
    }

    fn end_with(&mut self, error: &ProtocolError) {
        self.ended = true;
        if *error == ProtocolError::Http {
            if self.connections.http_lines.borrow_mut().may_pass() {
                tracing::warn!(client = %self.entry.address, "closing a client: {HTTP_REMARK}");
            }
            return;
        }
        let resp = self.settings.resp;
        self.pipeline.immediate(|out| Writer::new(out, resp).error(&error.to_string()));
    }

    /// Answers or starts one request, unless it must wait.
    pub(super) fn take(&mut self, args: Args<'_>, turn: &mut Turn<'_>) -> Taken {
        let command = match table::resolve(args) {
            Ok(command) => command,
            Err(_) if is_http_word(args.arg(0)) => {
                self.end_with(&ProtocolError::Http);
                return Taken::Yes;
            }
            Err(refusal) => return self.refuse(&refusal),
        };
        if let Some(refusal) = self.refusal(command, args, turn) {
            return self.reject(command, &refusal);
        }
        if self.is_subscribing {
            return Taken::Blocked;
        }
        if self.settings.resp == Resp::Two && self.settings.is_subscriber() && !command.is_for_subscribers() {
            let text = format!("ERR Can't execute '{}': {ONLY_SUBSCRIBERS}", command.name);
            return self.reject(command, &Reply::error(text));
        }
        if !turn.core.has_ring() && matches!(command.run, Run::Task(_)) && !command.flags.has("loading") {
            let text =
                format!("UNAVAILABLE the cluster has not formed yet: {}", turn.node.control.load().awaited);
            return self.reject(command, &Reply::error(text));
        }
        if self.settings.multi.is_some() && !command.is_run_in_multi() {
            return self.queue(command, args, turn);
        }
        if !self.is_observed(command, turn)
            && let Some(begin) = command.hot
            && let Some(taken) = begin(Request { session: self, command, args, turn })
        {
            return taken;
        }
        match command.run {
            Run::AtOnce(_) if !self.may_answer_at_once(command) => Taken::Blocked,
            Run::AtOnce(run) => self.answer_at_once(command, run, args, turn),
            Run::Task(run) => self.start_task(command, run, args, turn),
            Run::Subcommands => self.refuse(&table::wrong_arity(command)),
        }
    }

    /// Earlier commands go by the settings of their time, and are seen in the slow log. Those on one key have taken along what they need of the
    /// connection; a transaction looks at it while it runs, and may change it.
    fn may_answer_at_once(&self, command: &Command) -> bool {
        self.pipeline.may_begin(0, if command.is_of_connection() { Access::Read } else { Access::Barrier })
    }

    /// Whether it matters to others what `command` does: copies that clients keep are entered, changes told.
    fn is_observed(&self, command: &Command, turn: &Turn<'_>) -> bool {
        let (is_tracked, is_told) =
            (turn.node.are_keys_tracked(), turn.config.notify_keyspace_events.are_any());
        is_tracked && self.settings.tracking.is_some()
            || (is_tracked || is_told) && command.flags.has("write")
    }

    /// Refuses a command that there is, but not now or not for this client.
    fn reject(&mut self, command: &Command, refusal: &Reply) -> Taken {
        self.connections.metrics.count_rejected(command);
        self.refuse(refusal)
    }

    /// Keeps a command for EXEC.
    fn queue(&mut self, command: &'static Command, args: Args<'_>, turn: &Turn<'_>) -> Taken {
        let Some(multi) = &mut self.settings.multi else { return Taken::Yes };
        if let Err(text) = multi.add(command, args, turn.config.client_query_buffer_limit) {
            return self.reject(command, &Reply::error(text));
        }
        self.queue.commands.push(args.to_owned());
        let resp = self.settings.resp;
        if !self.settings.take_silence() {
            self.pipeline.immediate(|out| Writer::new(out, resp).simple("QUEUED"));
        }
        Taken::Yes
    }

    fn refuse(&mut self, refusal: &Reply) -> Taken {
        if let Reply::Error(text) = refusal {
            self.settings.abort(text);
            self.connections.shared.metrics.count_error(text);
        }
        let resp = self.settings.resp;
        if !self.settings.take_silence() {
            self.pipeline.immediate(|out| refusal.write(&mut Writer::new(out, resp)));
        }
        Taken::Yes
    }

    fn answer_at_once(
        &mut self,
        command: &'static Command,
        run: fn(&mut Immediate<'_>, Args<'_>) -> Answer,
        args: Args<'_>,
        turn: &mut Turn<'_>,
    ) -> Taken {
        if self.settings.reply_mode == ReplyMode::SkipNext {
            self.settings.reply_mode = ReplyMode::Skip;
        }
        if let Some(tracking) = &mut self.settings.tracking
            && !(command.name.starts_with("client") || command.name == "multi")
        {
            // It was said of this command.
            tracking.caching = None;
        }
        let (was_subscriber, earlier_user) = (self.settings.is_subscriber(), self.settings.user.id);
        let mut cx = Immediate {
            settings: &mut self.settings,
            node: turn.node,
            shared: &self.connections.shared,
            client: &self.entry,
            now: turn.now,
        };
        let reply = run(&mut cx, args).unwrap_or_else(Reply::from);
        if was_subscriber && !self.settings.is_subscriber() {
            // It was RESET.
            let reader = tracking::reader_of(turn.worker.index, self.index, self.settings.id);
            channels::leave(turn, &self.connections.shared, reader);
        }
        if self.settings.multi.is_none_or(|multi| multi.count == 0) {
            self.queue.commands.clear();
        }
        self.queue.watched.truncate(self.settings.watched);
        self.entry.note_settings(&self.settings);
        self.note_command(command, turn);
        self.record(command, turn.now.mono.0, turn);
        if let Reply::Error(text) = &reply {
            self.count_failure(command, text);
        }
        // CLIENT REPLY OFF and SKIP are themselves not answered.
        match self.settings.reply_mode {
            ReplyMode::On => {
                let resp = self.settings.resp;
                self.pipeline.immediate(|out| reply.write(&mut Writer::new(out, resp)));
            }
            ReplyMode::Skip => self.settings.reply_mode = ReplyMode::On,
            ReplyMode::Off | ReplyMode::SkipNext => {}
        }
        self.ended |= self.settings.close_after_reply
            || self.settings.user.id != earlier_user && !self.may_keep_subscriptions();
        Taken::Yes
    }

    /// Replies to a command that has completed without waiting.
    pub(super) fn answer_now(&mut self, command: &'static Command, reply: &Reply, turn: &Turn<'_>) -> Taken {
        self.note_command(command, turn);
        self.record(command, turn.now.mono.0, turn);
        let resp = self.settings.resp;
        if !self.settings.take_silence() {
            self.pipeline.immediate(|out| reply.write(&mut Writer::new(out, resp)));
        }
        Taken::Yes
    }

    fn start_task(
        &mut self,
        command: &'static Command,
        run: for<'a> fn(&'a Context, &'a Arguments) -> LocalBoxFuture<'a, Answer>,
        args: Args<'_>,
        turn: &mut Turn<'_>,
    ) -> Taken {
        let (key_hash, access) = Access::of(command, args, self.settings.db);
        if !self.pipeline.may_begin(key_hash, access) {
            return Taken::Blocked;
        }
        let sequence = self.begin(command, key_hash, access, Render::Custom, turn);
        self.is_subscribing = command.changes_subscriptions() || command.name == "client|tracking";
        if command.changes_subscriptions() {
            self.pipeline.speak_up();
        }
        if command.name == "exec" {
            self.executing = self.settings.multi.take().map(|multi| (multi, std::mem::take(&mut self.queue)));
        }
        let (arguments, resp) = (args.to_owned(), self.settings.resp);
        let is_one_of_many = jobs::is_one_of_many(command, args);
        let is_told = turn.config.notify_keyspace_events.are_any() && command.flags.has("write");
        let written = is_told.then(|| notifications::written(command, args, self.settings.db));
        let is_kept =
            self.settings.tracking.as_mut().is_some_and(|tracking| tracking.keeps(command, sequence));
        let (worker, connections) = (Rc::clone(turn.worker), Rc::clone(&self.connections));
        let cx = Context::new(worker, connections, self.index, &self.settings, is_kept);
        let permit = Rc::clone(&self.permit);
        tokio::task::spawn_local(async move {
            let _permit = permit;
            if is_one_of_many {
                let job = Rc::new(Job::of(&cx, resp, arguments));
                let reply = Box::pin(job.submit(&cx)).await;
                return cx.complete(sequence, &reply, job.commands.first().unwrap_or(&Arguments::default()));
            }
            let running = async { run(&cx, &arguments).await.unwrap_or_else(Reply::from) };
            let reply = match written {
                Some(written) => Box::pin(notifications::observe(&cx, written, running)).await,
                None => running.await,
            };
            cx.complete(sequence, &reply, &arguments);
        });
        Taken::Yes
    }

    /// Takes a command into the pipeline and into the statistics.
    pub(super) fn begin(
        &mut self,
        command: &'static Command,
        key_hash: u64,
        access: Access,
        render: Render,
        turn: &mut Turn<'_>,
    ) -> u32 {
        self.note_command(command, turn);
        let silent = self.settings.take_silence();
        self.pipeline.begin(Pending {
            key_hash,
            access,
            resp: self.settings.resp,
            render,
            command,
            started_us: turn.now.mono.0,
            silent,
        })
    }

    fn note_command(&self, command: &'static Command, turn: &Turn<'_>) {
        self.entry.note_active(turn.now.mono);
        self.entry.last_command.store(command.number(), Ordering::Relaxed);
        // Only this worker writes it.
        let commands = self.entry.commands.load(Ordering::Relaxed);
        self.entry.commands.store(commands + 1, Ordering::Relaxed);
    }

    pub(super) fn tag(&self, sequence: u32) -> Tag {
        tag_of(self.index, sequence)
    }
}
