//! `CLIENT TRACKING`: clients cache the values that they read, and receive invalidations when those values
//! change.
//!
//! The [`TrackingTable`] records the cache entries of the clients on all workers. This module tells the table
//! which keys have changed, and sends the invalidations that the table returns.

use std::rc::Rc;

use gyre_cluster::tracking::{ClientId, Invalidation, TrackingTable};
use gyre_commands::args::number;
use gyre_protocol::{Reply, Resp, Writer};
use tokio::sync::{mpsc, watch};

use crate::client::shared::{InvalidationBarrier, SharedState};
use crate::client::state::Session;
use crate::worker::Worker;

/// The pub/sub channel on which RESP2 clients receive invalidations.
const INVALIDATION_CHANNEL: &str = "__redis__:invalidate";

/// Packs a worker index, a connection index and a client ID into a handle that identifies the connection on
/// this node.
pub fn client_handle(worker: usize, connection_index: u32, client: u64) -> ClientId {
    ClientId((worker as u128) << 96 | u128::from(connection_index) << 64 | u128::from(client))
}

/// Splits a handle from [`client_handle`] into the worker index, the connection index and the client ID.
#[expect(clippy::cast_possible_truncation, reason = "each part was packed from a value of this width")]
pub fn unpack_handle(ClientId(handle): ClientId) -> (usize, u32, u64) {
    ((handle >> 96) as usize, (handle >> 64) as u32, handle as u64)
}

/// The RESP3 push message for `invalidations`. If one of them has no key, the message invalidates the whole
/// cache.
pub fn invalidation_push(invalidations: &[Invalidation]) -> Reply {
    let mut key_names: Option<Vec<Reply>> =
        invalidations.iter().map(|entry| entry.key.as_deref().map(Reply::bulk)).collect();
    // The message does not name a database, so a key name that has changed in several databases is listed
    // only once.
    key_names.iter_mut().for_each(Vec::dedup);
    Reply::Push(vec![Reply::bulk("invalidate"), key_names.map_or(Reply::Null, Reply::Array)])
}

/// The RESP2 form of [`invalidation_push`]: a pub/sub message on [`INVALIDATION_CHANNEL`].
pub fn invalidation_message(invalidations: &[Invalidation]) -> Reply {
    let Reply::Push(mut parts) = invalidation_push(invalidations) else { return Reply::Null };
    Reply::Array(
        [Reply::bulk("message"), Reply::bulk(INVALIDATION_CHANNEL)].into_iter().chain(parts.pop()).collect(),
    )
}

/// The RESP3 push message that tells a client that its `Redirect` target has disconnected.
pub fn redirect_broken_push(client: u64) -> Reply {
    Reply::Push(vec![Reply::bulk("tracking-redir-broken"), number(client)])
}

impl Session {
    /// Sends `invalidations` to the client at once. If the client is still waiting for a reply that it will
    /// cache, that reply may contain a stale value, so the invalidations are sent again after that reply.
    pub fn send_invalidations(&mut self, invalidations: &[Invalidation]) {
        let push = invalidation_push(invalidations);
        self.send_push(&push);
        let last_cached_sequence =
            self.settings.tracking.as_ref().and_then(|tracking| tracking.last_cached_sequence);
        if self.settings.resp == Resp::Three
            && last_cached_sequence.is_some_and(|last| self.pipeline.is_reply_pending(last))
        {
            self.pipeline.write_immediate(|out| push.write(&mut Writer::new(out, Resp::Three)));
        }
    }

    /// Sends this client the invalidations that another client has redirected to it.
    pub fn send_redirected_invalidations(&mut self, invalidations: &[Invalidation]) {
        let resp = self.settings.resp;
        if resp == Resp::Three {
            self.send_push(&invalidation_push(invalidations));
        } else if self.settings.is_subscriber() {
            // A RESP2 client recognizes a message only after it has read the reply to its `SUBSCRIBE`.
            let message = invalidation_message(invalidations);
            self.pipeline.write_immediate(|out| message.write(&mut Writer::new(out, resp)));
        }
    }

    /// Handles the disconnection of the client that this session's invalidations are redirected to.
    pub fn mark_redirect_broken(&mut self) {
        let redirect = self.settings.tracking.as_mut().and_then(|tracking| tracking.redirect.as_mut());
        let Some(redirect) = redirect.filter(|redirect| !redirect.is_broken) else { return };
        redirect.is_broken = true;
        let push = redirect_broken_push(redirect.client);
        self.entry.publish_settings(&self.settings);
        self.send_push(&push);
    }
}

/// Calls `find_invalidations` on the node's tracking table to look up which cache entries a change
/// invalidates, and sends those invalidations. `changed_by` is the ID of the client that made the change, if
/// any, and is needed for `NOLOOP`.
///
/// The returned barrier waits for these invalidations and for all earlier ones. The earlier ones matter
/// because another task may have processed the same change first. `find_invalidations` then returns nothing,
/// but the caller must still wait until the other task's invalidations have been sent.
pub fn invalidate(
    worker: &Rc<Worker>,
    shared: &SharedState,
    changed_by: Option<u64>,
    find_invalidations: impl FnOnce(&mut TrackingTable) -> Vec<Invalidation>,
) -> InvalidationBarrier {
    let mut last_barrier = shared.invalidation_barrier.lock();
    let invalidations = find_invalidations(&mut shared.tracking_table.lock());
    if !invalidations.is_empty() {
        let (completion_sender, completion_receiver) = watch::channel(());
        let (worker, earlier_barrier) = (
            Rc::clone(worker),
            std::mem::replace(&mut *last_barrier, InvalidationBarrier(Some(completion_receiver))),
        );
        tokio::task::spawn_local(async move {
            send(&worker, invalidations, changed_by).await;
            earlier_barrier.wait_until_sent().await;
            drop(completion_sender);
        });
    }
    last_barrier.clone()
}

/// Passes each invalidation to the worker that serves its client, and waits until all have been sent.
async fn send(worker: &Rc<Worker>, mut invalidations: Vec<Invalidation>, changed_by: Option<u64>) {
    let (guard, mut all_sent) = mpsc::channel::<()>(1);
    // Sorting groups the invalidations by worker, and then by client.
    invalidations.sort();
    invalidations.dedup();
    let mut invalidations = invalidations.into_iter().peekable();
    while let Some(first) = invalidations.peek() {
        let (worker_index, ..) = unpack_handle(first.client);
        let mut worker_invalidations = Vec::new();
        while let Some(next) = invalidations.next_if(|next| unpack_handle(next.client).0 == worker_index) {
            worker_invalidations.push(next);
        }
        let guard = guard.clone();
        worker.node().on_worker(worker_index, move |worker| {
            for (target, redirected_invalidations) in
                worker.clients().invalidate(worker, &worker_invalidations, changed_by)
            {
                send_to_redirect_target(worker, target, redirected_invalidations, guard.clone());
            }
            hold_until_flushed(worker, guard);
        });
    }
    drop(guard);
    // No value is ever sent: this returns when all senders are dropped.
    let _ = all_sent.recv().await;
}

/// Sends the `invalidations` of one tracking client to its redirect `target`. If `target` has disconnected,
/// notifies the tracking client. `guard` is dropped once the invalidations have been written to the socket,
/// which is what [`send`] waits for.
fn send_to_redirect_target(
    worker: &Rc<Worker>,
    target: ClientId,
    invalidations: Vec<Invalidation>,
    guard: mpsc::Sender<()>,
) {
    worker.node().on_worker(unpack_handle(target).0, move |worker| {
        let is_connected = worker.clients().invalidate_redirected(worker, target, &invalidations);
        if let (false, Some(first)) = (is_connected, invalidations.first()) {
            let handle = first.client;
            worker.node().on_worker(unpack_handle(handle).0, move |worker| {
                worker.clients().redirect_broken(worker, handle);
            });
        }
        hold_until_flushed(worker, guard);
    });
}

/// Keeps `guard` alive until the end of the worker's current event-loop iteration, when the worker writes to
/// its sockets.
fn hold_until_flushed(worker: &Rc<Worker>, guard: mpsc::Sender<()>) {
    let worker = Rc::clone(worker);
    tokio::task::spawn_local(async move {
        worker.wait_for_tick_end().await;
        drop(guard);
    });
}
