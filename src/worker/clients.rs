//! Clients, as their worker sees them: it knows no commands, only connections by their places and commands by their numbers.

use std::rc::Rc;
use std::sync::Arc;

use gyre_cluster::coordinator::LinkId;
use gyre_cluster::message::RequestId;
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::Outcome;
use gyre_cluster::receipt::Receipt;
use gyre_cluster::time::MonoMicros;
use gyre_cluster::tracking::{Heard, Outdated, Reader};
use gyre_cluster::wire::Malformed;
use tokio::sync::oneshot;

use crate::config::Config;
use crate::net::Moving;
use crate::worker::{Turn, Worker};

/// Renders the metrics of the node.
pub type Exposition = Arc<dyn Fn() -> String + Send + Sync>;

/// Who has a worker run commands.
pub enum Asker {
    /// Another node.
    Peer { link: LinkId, request: RequestId },
    /// Another worker of this node.
    Worker(oneshot::Sender<Vec<u8>>),
}

/// The connections of a worker to clients.
pub trait Clients {
    /// Begins what it does by itself, if this is the worker for that.
    fn begin(self: Rc<Self>, worker: &Rc<Worker>);

    /// Takes a connection over that a client has opened.
    fn accept(self: Rc<Self>, worker: &Rc<Worker>, stream: Moving);

    /// Takes a connection over that somebody has opened who speaks HTTP.
    fn accept_http(self: Rc<Self>, worker: &Rc<Worker>, stream: Moving, exposition: Exposition);

    /// Closes the connection of client `id`.
    fn kill(&self, id: u64);

    /// The users have changed: all connections go by the present ones, and those are closed whose user is gone.
    fn users_changed(&self, worker: &Rc<Worker>);

    /// The operation of command `sequence` of the connection at `place` has ended.
    fn complete(
        &self,
        place: u32,
        sequence: u32,
        outcome: &Outcome,
        receipt: Option<Receipt>,
        turn: &mut Turn<'_>,
    );

    /// Takes in which keys have changed, for clients that keep copies.
    fn hear(&self, worker: &Rc<Worker>, heard: &Heard);

    /// This node has evicted a key: whoever listens for that is told.
    fn evicted(&self, worker: &Rc<Worker>, db: u8, key: &[u8]);

    /// Tells clients of this worker, in order, which of their copies are old. Client `changed_by` has changed them. Answers whom other
    /// connections are to tell instead.
    fn outdate(
        &self,
        worker: &Rc<Worker>,
        outdated: &[Outdated],
        changed_by: Option<u64>,
    ) -> Vec<(Reader, Vec<Outdated>)>;

    /// Tells `reader` which copies of another client are old. Answers whether it is there.
    fn outdate_for_other(&self, worker: &Rc<Worker>, reader: Reader, outdated: &[Outdated]) -> bool;

    /// Whoever was to be told instead of `reader` is gone.
    fn redirect_broken(&self, worker: &Rc<Worker>, reader: Reader);

    /// There are messages that clients of this worker have subscribed to.
    fn take_posts(self: Rc<Self>, worker: &Rc<Worker>);

    /// The link to `peer` is new: it is told what clients of this worker listen to.
    fn introduce(&self, turn: &mut Turn<'_>, peer: NodeId);

    /// The topology may have changed, and with it who must be told that.
    fn topology_changed(&self, worker: &Rc<Worker>);

    /// `from` says something by `link` about [channels](gyre_cluster::channels).
    ///
    /// # Errors
    /// It makes no sense.
    fn take_step(
        &self,
        turn: &mut Turn<'_>,
        from: (NodeId, LinkId),
        request: RequestId,
        bytes: &[u8],
    ) -> Result<(), Malformed>;

    /// Runs `commands` as one transaction for a client of `asker`, which gets the reply.
    fn run(self: Rc<Self>, worker: &Rc<Worker>, asker: Asker, commands: &[u8]);

    /// Nothing comes by `link` any more.
    fn link_closed(&self, worker: &Worker, link: LinkId);

    /// Lets requests begin that were waiting.
    fn resume(&self, turn: &mut Turn<'_>);

    /// Whether there are any to [resume](Clients::resume).
    fn may_resume(&self) -> bool;

    /// Whether requests wait until the links to peers have room.
    fn are_in_line(&self) -> bool;

    /// The links have room: those in line may [resume](Clients::resume).
    fn leave_line(&self);

    /// Sends what is ready, without waiting: a turn has ended.
    fn flush(&self, worker: &Rc<Worker>);

    /// Closes clients that do not do their part, such as those that do not log in.
    fn close_overdue(&self, now: MonoMicros, config: &Config);

    /// Takes no further request.
    fn end(&self);

    /// Whether commands are under way.
    fn are_busy(&self) -> bool;

    /// Closes all connections.
    fn close(&self);
}
