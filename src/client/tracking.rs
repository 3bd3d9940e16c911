//! `CLIENT TRACKING`: clients keep copies of what they read, and are told when these are old. Which copies there are
//! [`Copies`] knows, for all workers; here is how changes reach it and how clients are told.

use std::rc::Rc;
use std::sync::Arc;

use gyre_cluster::tracking::{Copies, Outdated, Reader};
use gyre_protocol::{Reply, Resp, Writer};
use tokio::sync::{mpsc, watch};

use crate::client::commands::words::number;
use crate::client::session::Session;
use crate::client::shared::Shared;
use crate::client::table::Command;
use crate::worker::Worker;

/// Where clients of RESP2 hear which copies are old.
const CHANNEL: &str = "__redis__:invalidate";

/// What a client wants to be told of.
#[derive(Clone, Debug)]
pub struct Tracking {
    pub mode: TrackingMode,
    /// `BCAST`: it is told of every key that begins with one of these. Empty without that.
    pub prefixes: Vec<Vec<u8>>,
    /// `NOLOOP`: it is not told of what it changes itself.
    pub no_loop: bool,
    /// `REDIRECT`: another connection of this node is told instead.
    pub redirect: Option<Redirect>,
    /// What `CLIENT CACHING` has said of the next command.
    pub caching: Option<bool>,
    /// The sequence number of the last command whose reply it keeps.
    pub last_kept: Option<u32>,
    #[expect(dead_code, reason = "held only for its reference count")]
    /// For [`Node::are_keys_tracked`](crate::worker::node::Node::are_keys_tracked).
    pub counted: Arc<()>,
}

/// The connection that receives invalidations instead of the tracking client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Redirect {
    /// The id of the client.
    pub client: u64,
    /// Its connection.
    pub reader: Reader,
    /// The target has disconnected, so invalidations are dropped.
    pub is_broken: bool,
}

/// Which reads are copied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TrackingMode {
    /// All of them.
    #[default]
    All,
    /// Those that follow `CLIENT CACHING YES`.
    OptIn,
    /// All but those that follow `CLIENT CACHING NO`.
    OptOut,
}

impl Tracking {
    /// Whether the client keeps what the next command reads.
    pub fn is_next_kept(&mut self) -> bool {
        self.caching.take().unwrap_or(self.mode != TrackingMode::OptIn)
    }

    /// Whether the client keeps what `command`, which begins as number `sequence`, reads: be it by the commands that it runs.
    pub fn keeps(&mut self, command: &Command, sequence: u32) -> bool {
        let reads =
            command.flags.has("readonly") || matches!(command.name, "exec" | "eval" | "evalsha" | "fcall");
        let is_kept = self.is_next_kept() && reads;
        if is_kept {
            self.last_kept = Some(sequence);
        }
        is_kept
    }

    /// Whether the client may keep `key` at all.
    pub fn covers(&self, key: &[u8]) -> bool {
        self.prefixes.is_empty() || self.prefixes.iter().any(|prefix| key.starts_with(prefix))
    }
}

/// The connection at `place` of worker `worker`, of client `client`.
pub fn reader_of(worker: usize, place: u32, client: u64) -> Reader {
    Reader((worker as u128) << 96 | u128::from(place) << 64 | u128::from(client))
}

/// The worker, the place and the client of `reader`.
#[expect(clippy::cast_possible_truncation, reason = "each part was packed from a value of this width")]
pub fn parts_of(Reader(reader): Reader) -> (usize, u32, u64) {
    ((reader >> 96) as usize, (reader >> 64) as u32, reader as u64)
}

/// What a client is told that is to forget its copies of `keys`; of all, if one of these has no name.
pub fn invalidation(keys: &[Outdated]) -> Reply {
    let mut names: Option<Vec<Reply>> = keys.iter().map(|old| old.key.as_deref().map(Reply::bulk)).collect();
    // Invalidations do not name a database.
    names.iter_mut().for_each(Vec::dedup);
    Reply::Push(vec![Reply::bulk("invalidate"), names.map_or(Reply::Null, Reply::Array)])
}

/// The same as a message of RESP2, for a client that has subscribed to this channel so as to be told.
pub fn invalidation_message(keys: &[Outdated]) -> Reply {
    let Reply::Push(mut parts) = invalidation(keys) else { return Reply::Null };
    Reply::Array([Reply::bulk("message"), Reply::bulk(CHANNEL)].into_iter().chain(parts.pop()).collect())
}

/// What a client is told in RESP3 whose [`Redirect`] is gone.
pub fn broken(client: u64) -> Reply {
    Reply::Push(vec![Reply::bulk("tracking-redir-broken"), number(client)])
}

impl Session {
    /// Tells the client which of its copies are old. A reply that is still to come may bring such a copy: then once more behind that.
    pub fn tell_outdated(&mut self, outdated: &[Outdated]) {
        let push = invalidation(outdated);
        self.interject(&push);
        let last_kept = self.settings.tracking.as_ref().and_then(|tracking| tracking.last_kept);
        if self.settings.resp == Resp::Three
            && last_kept.is_some_and(|last| self.pipeline.is_unanswered(last))
        {
            self.pipeline.immediate(|out| push.write(&mut Writer::new(out, Resp::Three)));
        }
    }

    /// Tells the client which copies of another one are old.
    pub fn tell_for_other(&mut self, outdated: &[Outdated]) {
        let resp = self.settings.resp;
        if resp == Resp::Three {
            self.interject(&invalidation(outdated));
        } else if self.settings.is_subscriber() {
            let message = invalidation_message(outdated);
            self.pipeline.interject(|out| message.write(&mut Writer::new(out, resp)));
        }
    }

    /// Handles the disconnection of the client that this session's invalidations are redirected to.
    pub fn lose_redirect(&mut self) {
        let redirect = self.settings.tracking.as_mut().and_then(|tracking| tracking.redirect.as_mut());
        let Some(redirect) = redirect.filter(|redirect| !redirect.is_broken) else { return };
        redirect.is_broken = true;
        let broken = broken(redirect.client);
        self.entry.note_settings(&self.settings);
        self.interject(&broken);
    }
}

/// That clients are being told of old copies.
#[derive(Clone, Default)]
pub struct Told(Option<watch::Receiver<()>>);

impl Told {
    /// Waits until all that can be told have been sent it.
    pub async fn sent(self) {
        if let Some(mut over) = self.0 {
            // No value is ever sent: this returns when the sender is dropped.
            let _ = over.changed().await;
        }
    }
}

/// Sends invalidations for the cache entries that `find` returns. The result also covers all earlier
/// invalidations, because another task may have processed the same change first.
pub fn tell(
    worker: &Rc<Worker>,
    shared: &Shared,
    changed_by: Option<u64>,
    find: impl FnOnce(&mut Copies) -> Vec<Outdated>,
) -> Told {
    let mut last = shared.told.lock();
    let outdated = find(&mut shared.copies.lock());
    if !outdated.is_empty() {
        let (under_way, over) = watch::channel(());
        let (worker, earlier) = (Rc::clone(worker), std::mem::replace(&mut *last, Told(Some(over))));
        tokio::task::spawn_local(async move {
            send(&worker, outdated, changed_by).await;
            earlier.sent().await;
            drop(under_way);
        });
    }
    last.clone()
}

async fn send(worker: &Rc<Worker>, mut outdated: Vec<Outdated>, changed_by: Option<u64>) {
    let (told, mut all_told) = mpsc::channel::<()>(1);
    // Each reader's together, and the readers of each worker.
    outdated.sort();
    outdated.dedup();
    let mut outdated = outdated.into_iter().peekable();
    while let Some(first) = outdated.peek() {
        let (index, ..) = parts_of(first.reader);
        let mut of_worker = Vec::new();
        while let Some(next) = outdated.next_if(|next| parts_of(next.reader).0 == index) {
            of_worker.push(next);
        }
        let told = told.clone();
        worker.node().on_worker(index, move |worker| {
            for (to, keys) in worker.clients().outdate(worker, &of_worker, changed_by) {
                redirect(worker, to, keys, told.clone());
            }
            hold_until_sent(worker, told);
        });
    }
    drop(told);
    // No value is ever sent: this returns when all senders are dropped.
    let _ = all_told.recv().await;
}

/// Has `to` told which copies are old of the client that the first of them names. That client hears of it if `to` is gone.
fn redirect(worker: &Rc<Worker>, to: Reader, keys: Vec<Outdated>, told: mpsc::Sender<()>) {
    worker.node().on_worker(parts_of(to).0, move |worker| {
        let is_there = worker.clients().outdate_for_other(worker, to, &keys);
        if let (false, Some(first)) = (is_there, keys.first()) {
            let reader = first.reader;
            worker.node().on_worker(parts_of(reader).0, move |worker| {
                worker.clients().redirect_broken(worker, reader);
            });
        }
        hold_until_sent(worker, told);
    });
}

fn hold_until_sent(worker: &Rc<Worker>, told: mpsc::Sender<()>) {
    let worker = Rc::clone(worker);
    tokio::task::spawn_local(async move {
        worker.turn_ended().await;
        drop(told);
    });
}
