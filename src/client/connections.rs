//! The client connections of one worker: where they are, which have something to send, and which wait for what.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::os::fd::AsRawFd;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use gyre_cluster::coordinator::LinkId;
use gyre_cluster::message::RequestId;
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::Outcome;
use gyre_cluster::receipt::Receipt;
use gyre_cluster::time::MonoMicros;
use gyre_cluster::tracking::{Heard, Outdated, Reader};
use gyre_cluster::wire::Malformed;
use gyre_protocol::Reply;
use tokio::task::spawn_local;

use crate::client::acl::refresh;
use crate::client::channels;
use crate::client::commands::Arguments;
use crate::client::connection::{Connection, serve};
use crate::client::http::{self, HttpState};
use crate::client::metrics::WorkerMetrics;
use crate::client::notifications;
use crate::client::places::Places;
use crate::client::registry::Accepted;
use crate::client::scripts::{Interpreters, Libraries, is_of_clients};
use crate::client::session::Session;
use crate::client::settings::SessionSettings;
use crate::client::shared::Shared;
use crate::client::tracking::{self, Tracking};
use crate::client::transaction::Groups;
use crate::config::Config;
use crate::net::Moving;
use crate::worker::clients::{Asker, ClientPermit, Clients, Exposition};
use crate::worker::shell::Pace;
use crate::worker::{Turn, Worker};

/// See the module's documentation.
pub struct Connections {
    /// What they share with those of other workers.
    pub shared: Arc<Shared>,
    /// This worker's share of the statistics.
    pub metrics: WorkerMetrics,
    places: RefCell<Places<Connection>>,
    /// Those that have something to send.
    dirty: RefCell<Vec<u32>>,
    /// Those whose next request was waiting and may go on.
    resumable: RefCell<Vec<u32>>,
    pub http: HttpState,
    /// Transactions that wait for others.
    pub groups: Groups,
    /// What runs scripts.
    pub interpreters: Interpreters,
    /// The functions, as they were when one was called last.
    pub libraries: RefCell<Rc<Libraries>>,
    /// About HTTP at the client port.
    pub http_lines: RefCell<Pace>,
    /// The ring epoch for which this worker's subscriptions were last sent to its peers.
    pub(super) told_epoch: Cell<u64>,
    /// Peers that were resent all subscriptions, and have not confirmed them yet.
    pub(super) told_anew: RefCell<BTreeSet<NodeId>>,
    /// Those whose next request waits until the links to peers have room, first come first served.
    line: RefCell<Vec<u32>>,
}

impl Connections {
    /// For worker `worker`, which has none yet.
    pub fn new(worker: usize, shared: Arc<Shared>) -> Rc<Connections> {
        Rc::new(Connections {
            metrics: shared.metrics.worker(worker),
            shared,
            places: RefCell::default(),
            dirty: RefCell::default(),
            resumable: RefCell::default(),
            line: RefCell::default(),
            told_epoch: Cell::new(0),
            told_anew: RefCell::default(),
            http: HttpState::default(),
            http_lines: RefCell::default(),
            groups: Groups::default(),
            interpreters: Interpreters::default(),
            libraries: RefCell::default(),
        })
    }

    pub fn get(&self, place: u32) -> Option<Rc<Connection>> {
        self.places.borrow().get(place)
    }

    /// The connection of `reader`, unless it is gone.
    fn of(&self, reader: Reader) -> Option<Rc<Connection>> {
        let (_, place, client) = tracking::parts_of(reader);
        self.get(place).filter(|connection| connection.session.borrow().settings.id == client)
    }

    fn all(&self) -> Vec<Rc<Connection>> {
        self.places.borrow().all()
    }

    /// Takes the requests in `connection`'s buffer.
    pub fn pump(&self, worker: &Rc<Worker>, connection: &Connection) {
        worker.step(|turn| self.pump_within(turn, connection));
        worker.end_full_turn();
    }

    /// Takes requests in the course of a turn.
    fn pump_within(&self, turn: &mut Turn<'_>, connection: &Connection) {
        let mut session = connection.session.borrow_mut();
        session.pump(turn);
        if session.waits_for_links() && !connection.is_in_line.replace(true) {
            self.line.borrow_mut().push(connection.index);
        }
        self.mark_dirty(connection);
    }

    /// Hands in the reply of command `sequence` of the connection at `place`, which ran as a task. What it has read of the `outdated` keys
    /// is not to be kept.
    pub fn complete_reply(
        &self,
        worker: &Rc<Worker>,
        (place, sequence): (u32, u32),
        reply: &Reply,
        outdated: &[Outdated],
        arguments: &Arguments,
    ) {
        let Some(connection) = self.get(place) else { return };
        worker.step(|turn| {
            connection.session.borrow_mut().complete_reply(sequence, reply, outdated, arguments, turn);
            self.after_completion(&connection);
        });
    }

    /// A command of `connection` was answered: send the reply, let the next request go on.
    fn after_completion(&self, connection: &Connection) {
        self.mark_dirty(connection);
        if connection.session.borrow().is_stalled() {
            self.resume_later(connection.index);
        }
    }

    /// Pumps the connection at `place` again before the turn ends. Outside of one the worker must be told that one is due.
    pub fn resume_later(&self, place: u32) {
        self.resumable.borrow_mut().push(place);
    }

    fn mark_dirty(&self, connection: &Connection) {
        if !connection.dirty.replace(true) {
            self.dirty.borrow_mut().push(connection.index);
        }
    }

    /// Sends the invalidations that were just written for `connection`, or closes it if they exceed the memory budget.
    /// They can neither wait nor be dropped, and a client discards its cache when its connection closes.
    fn send_invalidations(&self, connection: &Connection, session: &mut Session) {
        if session.pipeline.is_over_budget() {
            tracing::warn!(
                client = session.settings.id,
                "closing a client: its unread invalidations exceed the memory budget"
            );
            self.shared.clients.overflowed.fetch_add(1, Ordering::Relaxed);
            connection.close();
            session.pipeline.discard_output();
        } else {
            self.mark_dirty(connection);
        }
    }

    fn try_accept(
        self: &Rc<Self>,
        worker: &Rc<Worker>,
        stream: Moving,
        permit: ClientPermit,
    ) -> std::io::Result<()> {
        let stream = stream.arrive()?;
        let (address, local_address) = (stream.socket().peer_addr()?, stream.socket().local_addr()?);
        let descriptor = stream.socket().as_raw_fd();
        let (config, node) = (worker.config(), worker.node());
        let mut settings = SessionSettings::new(self.shared.clients.next_id(), &config);
        settings.log_in_anonymously(&self.shared.users, &config);
        let mailbox = node.mailboxes.get(worker.index).cloned().ok_or(std::io::ErrorKind::NotFound)?;
        let accepted = Accepted { address, local_address, descriptor, mailbox, now: worker.now().mono };
        let entry = self.shared.clients.insert(settings.clone(), accepted);
        self.tell_number(worker);
        let (read, write) = stream.split();
        let connection = self.places.borrow_mut().add(|place, first_sequence| {
            entry.connect(tracking::reader_of(worker.index, place, settings.id));
            let session = Session::new(place, first_sequence, settings, entry, permit, Rc::clone(self));
            Connection::new(place, session, write)
        });
        spawn_local(serve(Rc::clone(worker), connection, read));
        Ok(())
    }

    /// Sends `reader` a message in RESP3 that it has subscribed to, once the turn ends.
    pub(super) fn post(&self, reader: Reader, message: &Bytes, now: MonoMicros, config: &Config) {
        let Some(connection) = self.of(reader) else { return };
        let session = &mut *connection.session.borrow_mut();
        session.post(message);
        if connection.is_full() {
            connection.look_at_unread(session, now, config);
        }
        self.mark_dirty(&connection);
    }

    /// Removes a closed connection. The outcomes of its commands that are still in flight are discarded.
    pub fn remove(&self, worker: &Rc<Worker>, connection: &Connection) {
        let session = connection.session.borrow();
        let reader = tracking::reader_of(worker.index, connection.index, session.settings.id);
        self.shared.copies.lock().listen(reader, Vec::new());
        if session.settings.is_subscriber() {
            worker.step(|turn| channels::leave(turn, &self.shared, reader));
        }
        self.shared.clients.remove(session.settings.id);
        self.tell_number(worker);
        self.places.borrow_mut().remove(connection.index, connection, session.pipeline.next_sequence());
    }

    /// Peers are told how many clients this node has.
    fn tell_number(&self, worker: &Worker) {
        worker.node().clients.store(self.shared.clients.len(), Ordering::Relaxed);
    }
}

impl Clients for Connections {
    fn begin(self: Rc<Self>, worker: &Rc<Worker>) {
        // The first that serves clients.
        if worker.index == 1 {
            spawn_local(notifications::tell_expired(Rc::clone(worker), Arc::clone(&self.shared)));
            spawn_local(refresh::run(Rc::clone(worker), Arc::clone(&self.shared)));
        }
    }

    fn accept(self: Rc<Self>, worker: &Rc<Worker>, stream: Moving, permit: ClientPermit) {
        if let Err(error) = self.try_accept(worker, stream, permit) {
            tracing::debug!(%error, "a client disconnected before it was served");
        }
    }

    fn accept_http(
        self: Rc<Self>,
        worker: &Rc<Worker>,
        stream: Moving,
        permit: ClientPermit,
        exposition: Exposition,
    ) {
        // One without an address is gone.
        if let Ok(stream) = stream.arrive()
            && let Ok(address) = stream.socket().peer_addr()
        {
            spawn_local(http::serve(Rc::clone(worker), self, (stream, address), permit, exposition));
        }
    }

    fn kill(&self, id: u64) {
        let all = self.all();
        all.iter().filter(|one| one.session.borrow().settings.id == id).for_each(|one| one.close());
    }

    fn users_changed(&self, worker: &Rc<Worker>) {
        for connection in self.all() {
            let session = &mut *connection.session.borrow_mut();
            if session.renew_user(&worker.config()) {
                continue;
            }
            if session.pipeline.waiting() > 0
                && !session.entry.is_blocked()
                && !session.settings.is_listener()
            {
                // A client that has deleted its own user still receives the reply.
                session.end();
            } else {
                self.shared.clients.remove(session.settings.id);
                connection.close();
            }
        }
    }

    fn complete(
        &self,
        place: u32,
        sequence: u32,
        outcome: &Outcome,
        receipt: Option<Receipt>,
        turn: &mut Turn<'_>,
    ) {
        if let Some(connection) = self.get(place) {
            connection.session.borrow_mut().complete(sequence, outcome, receipt, turn);
            self.after_completion(&connection);
        }
    }

    fn hear(&self, worker: &Rc<Worker>, heard: &Heard) {
        let mut heard = heard.clone();
        heard.changes.iter_mut().for_each(|all| all.retain(|change| is_of_clients(change.db)));
        tracking::tell(worker, &self.shared, None, |copies| copies.hear(&heard, worker.now().wall));
    }

    fn evicted(&self, worker: &Rc<Worker>, db: u8, key: &[u8]) {
        notifications::tell_evicted(worker, &self.shared, db, key);
    }

    fn outdate(
        &self,
        worker: &Rc<Worker>,
        outdated: &[Outdated],
        changed_by: Option<u64>,
    ) -> Vec<(Reader, Vec<Outdated>)> {
        let mut redirected = Vec::new();
        for keys in outdated.chunk_by(|one, next| one.reader == next.reader) {
            let Some(connection) = keys.first().and_then(|first| self.of(first.reader)) else { continue };
            let session = &mut *connection.session.borrow_mut();
            let by_itself = changed_by == Some(session.settings.id);
            let keys: Vec<Outdated> =
                keys.iter().filter(|key| session.settings.may_receive(key)).cloned().collect();
            match &session.settings.tracking {
                _ if keys.is_empty() => {}
                None => {}
                Some(tracking) if tracking.no_loop && by_itself => {}
                Some(Tracking { redirect: Some(to), .. }) => redirected.push((to.reader, keys)),
                Some(_) => {
                    session.tell_outdated(&keys);
                    self.send_invalidations(&connection, session);
                }
            }
        }
        worker.turn_due();
        redirected
    }

    fn outdate_for_other(&self, worker: &Rc<Worker>, reader: Reader, outdated: &[Outdated]) -> bool {
        let Some(connection) = self.of(reader) else { return false };
        let session = &mut *connection.session.borrow_mut();
        session.tell_for_other(outdated);
        self.send_invalidations(&connection, session);
        worker.turn_due();
        true
    }

    fn redirect_broken(&self, worker: &Rc<Worker>, reader: Reader) {
        let Some(connection) = self.of(reader) else { return };
        connection.session.borrow_mut().lose_redirect();
        self.mark_dirty(&connection);
        worker.turn_due();
    }

    fn take_posts(self: Rc<Self>, worker: &Rc<Worker>) {
        spawn_local(self.take_all_posts(Rc::clone(worker)));
    }

    fn introduce(&self, turn: &mut Turn<'_>, peer: NodeId) {
        self.tell_all(turn, peer);
    }

    fn topology_changed(&self, worker: &Rc<Worker>) {
        worker.step(|turn| self.follow_ring(turn));
    }

    fn take_step(
        &self,
        turn: &mut Turn<'_>,
        from: (NodeId, LinkId),
        request: RequestId,
        bytes: &[u8],
    ) -> Result<(), Malformed> {
        self.take(turn, from, request, bytes)
    }

    fn run(self: Rc<Self>, worker: &Rc<Worker>, asker: Asker, commands: &[u8]) {
        self.run_for(worker, asker, commands);
    }

    fn link_closed(&self, worker: &Worker, link: LinkId) {
        self.shared.channels.lock().forget((worker.index, link));
    }

    fn resume(&self, turn: &mut Turn<'_>) {
        for place in self.resumable.take() {
            let Some(connection) = self.get(place).filter(|connection| !connection.is_closed()) else {
                continue;
            };
            self.pump_within(turn, &connection);
            if connection.takes_input(turn.config) {
                connection.wake_reader();
            }
        }
    }

    fn may_resume(&self) -> bool {
        !self.resumable.borrow().is_empty()
    }

    fn are_in_line(&self) -> bool {
        !self.line.borrow().is_empty()
    }

    fn leave_line(&self) {
        for place in self.line.take() {
            if let Some(connection) = self.get(place) {
                connection.is_in_line.set(false);
                self.resume_later(place);
            }
        }
    }

    fn flush(&self, worker: &Rc<Worker>) {
        let mut dirty = self.dirty.take();
        for place in dirty.drain(..) {
            if let Some(connection) = self.get(place) {
                connection.flush(worker);
            }
        }
        let dirty_now = &mut *self.dirty.borrow_mut();
        if dirty_now.is_empty() {
            *dirty_now = dirty;
        }
    }

    fn close_overdue(&self, now: MonoMicros, config: &Config) {
        for connection in self.all() {
            connection.note_buffers();
            let overdue = connection.session.borrow().overdue(now, config);
            if let Some(reason) = overdue {
                tracing::debug!(client = %connection.session.borrow().entry.address, "closing a client: {reason}");
                connection.close();
            }
            if connection.is_full() {
                connection.look_at_unread(&connection.session.borrow(), now, config);
            }
        }
    }

    fn end(&self) {
        self.all().iter().for_each(|connection| connection.session.borrow_mut().end());
    }

    fn are_busy(&self) -> bool {
        let is_waiting =
            |one: &Rc<Connection>| !one.is_closed() && one.session.borrow().pipeline.waiting() > 0;
        self.http.busy.get() > 0 || self.all().iter().any(is_waiting)
    }

    fn close(&self) {
        self.all().iter().for_each(|connection| connection.close());
    }
}
