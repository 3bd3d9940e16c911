//! Workers: one thread each, with its own connections, its own coordinator and its own link to every peer.
//!
//! A worker works in *turns*. Tasks that found their socket readable take requests and messages in and start them;
//! when all that was ready has been taken, the turn ends: answers are delivered, the turn's rows are committed as one
//! batch, and every link and client is written to once. So batches grow by themselves with the load, and nothing on
//! the way of a request is locked or handed to another thread.

pub mod clients;
pub mod links;
pub mod locks;
pub mod long;
pub mod mailbox;
pub mod node;
pub mod plane;
pub mod room;
pub mod shell;
mod start;
pub mod storekeeping;
pub mod turn;
pub mod waits;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::HashSet;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{self, Poll};
use std::time::Duration;

use gyre_cluster::coordinator::{Coordinator, IDLE_TICK, Tag};
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::{Failure, Outcome};
use gyre_cluster::receipt::Receipt;
use gyre_cluster::time::{MonoMicros, Now};
use tokio::sync::{Notify, oneshot};

use crate::config::Config;
use crate::worker::clients::Clients;
use crate::worker::node::Node;
use crate::worker::plane::ControlPlane;
use crate::worker::room::Line;
use crate::worker::shell::Shell;

pub use shell::tag_of;
pub use start::start;

/// How late the coordinator's deadlines may be kept, so that under load many are kept at once.
const TICK: Duration = Duration::from_millis(5);

/// One worker. Lives on its thread; everybody there holds it by `Rc`.
pub struct Worker {
    /// Its number. 0 has the control plane, and no clients.
    pub index: usize,
    node: Arc<Node>,
    state: RefCell<State>,
    clients: Rc<dyn Clients>,
    /// Tasks that wait until the links to peers have room.
    line: Line,
    /// Wakes the task that ends turns.
    turn: Notify,
    turn_is_due: Cell<bool>,
    /// Wakes the task that lets time pass for the coordinator, if it sleeps beyond the next deadline.
    ticker: Notify,
    ticks_at: Cell<MonoMicros>,
    /// How long one of the last reads from the disk took.
    read_took: Cell<Duration>,
    /// Members to which it keeps a link.
    dialled: RefCell<HashSet<NodeId>>,
    control_plane: OnceCell<Rc<dyn ControlPlane>>,
    is_told_to_end: Cell<bool>,
}

/// The outcome of an operation, once it has ended.
pub struct Asked(oneshot::Receiver<(Outcome, Option<Receipt>)>);

/// Only a stopping worker drops the sending side of an [`Asked`].
const STOPPED: Outcome = Outcome::Failed(Failure::Overloaded);

impl Asked {
    /// The outcome of a write, with its receipt.
    pub async fn with_receipt(self) -> (Outcome, Option<Receipt>) {
        self.0.await.unwrap_or((STOPPED, Some(Receipt::UNKNOWN)))
    }
}

impl Future for Asked {
    type Output = Outcome;

    fn poll(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Outcome> {
        Pin::new(&mut self.0).poll(cx).map(|ended| ended.map_or(STOPPED, |(outcome, _)| outcome))
    }
}

struct State {
    core: Coordinator,
    shell: Shell,
}

/// What may be done in the course of a turn.
pub struct Turn<'a> {
    pub core: &'a mut Coordinator,
    pub shell: &'a mut Shell,
    /// The time at which this step began.
    pub now: Now,
    pub worker: &'a Rc<Worker>,
    pub node: &'a Node,
    pub config: &'a Config,
}

impl Worker {
    /// Worker `index` of `node`, which serves `clients`.
    pub fn new(index: usize, node: Arc<Node>, core: Coordinator, clients: Rc<dyn Clients>) -> Rc<Worker> {
        Rc::new(Worker {
            index,
            state: RefCell::new(State { core, shell: Shell::new(index, Arc::clone(&node)) }),
            clients,
            line: Line::default(),
            turn: Notify::new(),
            turn_is_due: Cell::new(false),
            ticker: Notify::new(),
            ticks_at: Cell::new(MonoMicros(u64::MAX)),
            read_took: Cell::new(Duration::MAX),
            dialled: RefCell::default(),
            control_plane: OnceCell::new(),
            is_told_to_end: Cell::new(false),
            node,
        })
    }

    /// Its connections to clients.
    pub fn clients(&self) -> Rc<dyn Clients> {
        Rc::clone(&self.clients)
    }

    /// The control plane, if this worker has it.
    pub fn control_plane(&self) -> Option<Rc<dyn ControlPlane>> {
        self.control_plane.get().cloned()
    }

    /// This worker has the control plane from now on.
    pub fn set_control_plane(&self, plane: Rc<dyn ControlPlane>) {
        // It is set once.
        let _ = self.control_plane.set(plane);
    }

    /// Lets commands under way end, for a bounded time, and then this worker.
    pub fn end(&self) {
        self.is_told_to_end.set(true);
    }

    pub fn node(&self) -> &Arc<Node> {
        &self.node
    }

    /// The settings at this moment.
    pub fn config(&self) -> arc_swap::Guard<Arc<Config>> {
        self.node.config.load()
    }

    /// The time, by both clocks.
    pub fn now(&self) -> Now {
        self.node.now()
    }

    /// Runs one step of a turn, and sees to it that the turn will end.
    pub fn step<R>(self: &Rc<Self>, work: impl FnOnce(&mut Turn<'_>) -> R) -> R {
        let result = self.within_turn(work);
        self.turn_due();
        result
    }

    fn within_turn<R>(self: &Rc<Self>, work: impl FnOnce(&mut Turn<'_>) -> R) -> R {
        let mut state = self.state.borrow_mut();
        let State { core, shell } = &mut *state;
        let config = self.node.config.load();
        work(&mut Turn { core, shell, now: self.now(), worker: self, node: &self.node, config: &config })
    }

    /// Sees to it that the turn ends soon: there is something to do then.
    pub fn turn_due(&self) {
        if !self.turn_is_due.replace(true) {
            self.turn.notify_one();
        }
    }

    /// Asks the coordinator something that changes nothing.
    pub fn look<R>(&self, look: impl FnOnce(&Coordinator) -> R) -> R {
        look(&self.state.borrow().core)
    }

    /// Starts an operation for a task, which awaits its outcome.
    pub fn ask(self: &Rc<Self>, start: impl FnOnce(&mut Coordinator, &mut Shell, Now, Tag)) -> Asked {
        let outcome = self.step(|turn| {
            let (tag, outcome) = turn.shell.task_tag();
            start(turn.core, turn.shell, turn.now, tag);
            outcome
        });
        Asked(outcome)
    }

    /// Whether this worker has a link to `peer`.
    pub fn is_connected(&self, peer: NodeId) -> bool {
        self.state.borrow().shell.outboxes.is_connected(peer)
    }

    /// How many operations this worker's coordinator has under way.
    pub fn operations(&self) -> usize {
        self.state.borrow().core.in_flight()
    }

    /// When time must next pass for the coordinator, as it is `now`: soon if somebody waits for room on the links, else when
    /// something is due, and in any case now and then, so that it knows which peers have fallen silent.
    fn next_tick(&self, now: MonoMicros) -> MonoMicros {
        let due =
            if self.is_anybody_in_line() { Some(now) } else { self.state.borrow().core.next_deadline() };
        let idle = now + IDLE_TICK;
        due.map_or(idle, |due| due.clamp(now + TICK, idle))
    }

    /// Sees to it that the next deadline is kept, give or take a tick.
    fn wake_ticker(&self) {
        if self.next_tick(self.now().mono) < self.ticks_at.get() {
            self.ticker.notify_one();
        }
    }
}
