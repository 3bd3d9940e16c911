//! Orders pub/sub messages after the subscriptions that this node has received, but has not applied yet.
//!
//! Redis runs all commands of a pipeline as soon as they arrive, and some clients therefore publish on one
//! connection without waiting for the reply to `SUBSCRIBE` on another. In Gyre, that `SUBSCRIBE` may be *queued*
//! behind earlier commands of its pipeline, which wait for other nodes or for the disk.
//! Or it may still be in a socket that another worker has yet to read. Another node may run a transaction or
//! relay a message, so these also wait for the subscriptions that are *unconfirmed*: applied here, but possibly not
//! on the other nodes.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use gyre_cluster::time::MonoMicros;
use gyre_commands::args::is_keyword;
use gyre_protocol::{Limits, Parsed, Parser};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::worker::node::Node;

/// A queued subscription delays messages for at most this long, so that one slow client cannot stall all
/// publishers.
pub const DELAY_MAX: Duration = Duration::from_millis(250);
/// The interval at which a waiting publisher checks the queued subscriptions again.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Bounds the work of [`has_subscribe_command`], which runs again whenever a waiting client sends more input.
const SEARCH_BYTES_MAX: usize = 16 << 10;

/// What a node knows about the subscriptions that it has yet to apply.
#[derive(Default)]
pub struct QueuedSubscriptions {
    /// The clients that have a queued subscription, each with the time of its arrival.
    clients: Mutex<HashMap<u64, MonoMicros>>,
    unconfirmed: Arc<UnconfirmedSet>,
    /// All workers have polled their sockets since this time, in monotonic microseconds.
    polled_since_us: AtomicU64,
    /// Held while the workers poll their sockets, so that concurrent publishers share the next round.
    poll_lock: tokio::sync::Mutex<()>,
}

/// The time and a random ID of each unconfirmed subscription.
type UnconfirmedSet = Mutex<BTreeSet<(MonoMicros, u64)>>;

/// Marks a subscription as unconfirmed until it is dropped.
pub struct UnconfirmedGuard {
    set: Arc<UnconfirmedSet>,
    entry: (MonoMicros, u64),
}

impl Drop for UnconfirmedGuard {
    fn drop(&mut self) {
        self.set.lock().remove(&self.entry);
    }
}

/// Whether the requests at the start of `input` include `SUBSCRIBE`, `PSUBSCRIBE` or `SSUBSCRIBE`. Only the first
/// [`SEARCH_BYTES_MAX`] are searched.
pub fn has_subscribe_command(input: &[u8]) -> bool {
    let (mut parser, mut input) = (Parser::new(), input.get(..SEARCH_BYTES_MAX).unwrap_or(input));
    loop {
        let consumed = match parser.parse(input, &Limits::DEFAULT) {
            Ok(Parsed::Request { consumed }) => {
                let name = parser.args(input).arg(0);
                if ["subscribe", "psubscribe", "ssubscribe"].iter().any(|keyword| is_keyword(name, keyword)) {
                    return true;
                }
                consumed
            }
            Ok(Parsed::Empty { consumed }) => consumed,
            Ok(Parsed::Incomplete { .. }) | Err(_) => return false,
        };
        input = input.get(consumed..).unwrap_or_default();
    }
}

impl QueuedSubscriptions {
    /// Whether another worker of `node` may have unread input that had arrived by `time`.
    pub fn may_have_unread_input(&self, node: &Node, time: MonoMicros) -> bool {
        node.client_worker_count() > 1 && self.polled_since_us.load(Ordering::Acquire) <= time.0
    }

    /// Waits until all workers of `node` have read the input that had arrived by `time`. A round wakes every
    /// worker, and serves all publishers whose input had arrived before it began.
    pub async fn wait_for_unread_input(&self, node: &Node, time: MonoMicros) {
        if !self.may_have_unread_input(node, time) {
            return;
        }
        let _guard = self.poll_lock.lock().await;
        if !self.may_have_unread_input(node, time) {
            return;
        }
        let (started_at, (sender, mut receiver)) = (node.now().mono, mpsc::channel::<()>(1));
        for (index, sender) in (1..).zip(vec![sender; node.client_worker_count().into()]) {
            node.on_worker(index, |_| {
                tokio::task::spawn_local(async move {
                    // The runtime polls the sockets during the first yield, and runs their tasks by the second.
                    tokio::task::yield_now().await;
                    tokio::task::yield_now().await;
                    drop(sender);
                });
            });
        }
        let _ = tokio::time::timeout(DELAY_MAX, receiver.recv()).await;
        self.polled_since_us.store(started_at.0, Ordering::Release);
    }

    /// Records that a subscription was announced to other nodes at `now`.
    pub fn mark_unconfirmed(&self, now: MonoMicros) -> UnconfirmedGuard {
        let entry = (now, rand::random());
        self.unconfirmed.lock().insert(entry);
        UnconfirmedGuard { set: Arc::clone(&self.unconfirmed), entry }
    }

    /// Whether a subscription that was announced by `time` is still unconfirmed at `now`, and still recent enough
    /// to delay messages.
    fn has_unconfirmed(&self, time: MonoMicros, now: MonoMicros) -> bool {
        let unconfirmed = self.unconfirmed.lock();
        let newest = unconfirmed.range(..=(time, u64::MAX)).next_back();
        newest.is_some_and(|(announced_at, _)| now.since(*announced_at) < DELAY_MAX)
    }

    /// Waits until the other nodes have confirmed the subscriptions that `node` has announced so far.
    pub async fn wait_for_confirmations(&self, node: &Node) {
        let started_at = node.now().mono;
        while self.has_unconfirmed(started_at, node.now().mono) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Records that a subscription of `client_id` was queued at `now`.
    pub fn insert(&self, client_id: u64, now: MonoMicros) {
        let mut clients = self.clients.lock();
        clients.retain(|_, queued_at| now.since(*queued_at) < DELAY_MAX);
        clients.insert(client_id, now);
    }

    /// Records that `client_id` has no queued subscription left.
    pub fn remove(&self, client_id: u64) {
        self.clients.lock().remove(&client_id);
    }

    /// Whether a command of `publisher_id` that has started at `started_at` must still wait at `now` before it
    /// publishes. If that client has a queued subscription itself, it waits only for older ones, so that no two
    /// clients wait for each other.
    pub fn must_wait(&self, publisher_id: u64, started_at: MonoMicros, now: MonoMicros) -> bool {
        let mut clients = self.clients.lock();
        clients.retain(|_, queued_at| now.since(*queued_at) < DELAY_MAX);
        let own =
            clients.get(&publisher_id).map_or((started_at, u64::MAX), |queued_at| (*queued_at, publisher_id));
        clients.iter().any(|(client_id, queued_at)| (*queued_at, *client_id) < own)
    }

    /// Waits for the subscriptions that are now queued on `node` ahead of the messages of `publisher_id`.
    pub async fn wait(&self, node: &Node, publisher_id: u64) {
        let started_at = node.now().mono;
        while self.must_wait(publisher_id, started_at, node.now().mono) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscribe_commands_are_found_but_arguments_are_not() {
        assert!(has_subscribe_command(b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n*2\r\n$9\r\nsubscribe\r\n$1\r\nc\r\n"));
        assert!(has_subscribe_command(b"*2\r\n$10\r\npSubscribe\r\n$1\r\n*\r\n"));
        assert!(has_subscribe_command(b"SUBSCRIBE c\r\n"));
        assert!(!has_subscribe_command(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$9\r\nsubscribe\r\n"));
        assert!(!has_subscribe_command(b"*1\r\n$11\r\nUNSUBSCRIBE\r\n"));
    }

    #[test]
    fn an_unconfirmed_subscription_delays_only_later_transactions_and_only_briefly() {
        let (queued, at) = (QueuedSubscriptions::default(), MonoMicros(10));
        let guard = queued.mark_unconfirmed(at);
        assert!(queued.has_unconfirmed(at, at));
        assert!(!queued.has_unconfirmed(MonoMicros(9), at) && !queued.has_unconfirmed(at, at + DELAY_MAX));
        drop(guard);
        assert!(!queued.has_unconfirmed(at, at));
    }

    #[test]
    fn a_message_waits_only_for_earlier_subscriptions_of_other_clients_and_only_briefly() {
        let (queued, queued_at) = (QueuedSubscriptions::default(), MonoMicros(10));
        queued.insert(1, queued_at);
        assert!(queued.must_wait(2, queued_at, queued_at));
        assert!(!queued.must_wait(1, queued_at, queued_at));
        assert!(!queued.must_wait(2, MonoMicros(9), queued_at));
        assert!(!queued.must_wait(2, queued_at, queued_at + DELAY_MAX));
        queued.insert(2, queued_at);
        assert_ne!(queued.must_wait(1, queued_at, queued_at), queued.must_wait(2, queued_at, queued_at));
    }
}
