//! The state that is shared by all client connections of a node, whichever worker serves them.

pub mod backups;
pub mod client_pause;
pub mod consumer_queues;
pub mod deliveries;
pub mod monitors;
pub mod queued_subscriptions;
pub mod read_ahead;
pub mod reply_cursors;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use gyre_cluster::pubsub::PubSubRouter;
use gyre_cluster::tracking::TrackingTable;
use gyre_executor::{AwaitedTransactions, KeyLatches};
use gyre_protocol::MemoryBudget;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use crate::client::acl::Users;
use crate::client::health::Readiness;
use crate::client::metrics::Metrics;
use crate::client::metrics::rates::RateMeter;
use crate::client::registry::ClientRegistry;
use crate::client::script_state::Scripts;
use crate::client::shared::backups::Backups;
use crate::client::shared::consumer_queues::ConsumerQueues;
use crate::client::shared::deliveries::DeliveryQueues;
use crate::client::shared::monitors::Monitors;
use crate::client::shared::queued_subscriptions::QueuedSubscriptions;
use crate::client::shared::read_ahead::ReadAheadCache;
use crate::client::shared::reply_cursors::ReplyCursors;
use crate::client::slowlog::SlowLog;
use crate::worker::clients::ClientPermits;

/// The maximum number of scans that may read a page of keys at the same time on a node. Additional scans
/// wait.
const CONCURRENT_SCANS_MAX: usize = 32;

/// The node-wide state of the client layer.
pub struct SharedState {
    pub clients: ClientRegistry,
    pub users: Users,
    /// The number of clients that are waiting in a blocking command.
    pub blocked_clients: AtomicUsize,
    /// The clients that are blocked in `XREADGROUP`.
    pub consumer_queues: ConsumerQueues,
    /// Limits the number of HTTP connections, which are counted separately from RESP connections.
    pub http_permits: ClientPermits,
    /// The node's memory budget, which limits the combined memory usage of scripts, transactions, large
    /// replies and HTTP uploads.
    pub memory_budget: Arc<MemoryBudget>,
    pub metrics: Metrics,
    pub slowlog: SlowLog,
    /// Computes per-second rates from the node's counters, for monitoring reports.
    pub rate_meter: RateMeter,
    pub monitors: Monitors,
    /// Limits the number of scans in progress, because each holds a page of keys in memory, and a page takes
    /// several megabytes if key names are long.
    pub scan_permits: Semaphore,
    /// The keys that SCAN has read in advance, so that later SCAN calls can return them.
    pub scan_read_ahead: ReadAheadCache,
    /// The keys that clients have in their client-side caches.
    pub tracking_table: Mutex<TrackingTable>,
    /// Lets a task wait until the node has sent all client-side cache invalidations that it has issued so
    /// far.
    pub invalidation_barrier: Mutex<InvalidationBarrier>,
    /// Pub/sub subscriptions.
    pub pubsub: Mutex<PubSubRouter>,
    pub queued_subscriptions: QueuedSubscriptions,
    /// Pub/sub messages that are queued for the clients of each worker.
    pub delivery_queues: DeliveryQueues,
    pub scripts: Scripts,
    pub backups: Backups,
    pub client_pause: client_pause::ClientPause,
    /// The node to which Sentinel clients are directed.
    pub sentinel_master: Mutex<Option<gyre_cluster::node::NodeId>>,
    pub readiness: Readiness,
    pub reply_cursors: ReplyCursors,
    /// Each request with a spilled argument holds a clone.
    pub upload_permits: Arc<()>,
    /// The keys that running transaction batches have claimed.
    pub key_latches: Arc<KeyLatches>,
    /// The transactions that this node has forwarded, and is waiting for.
    pub awaited_transactions: Arc<AwaitedTransactions>,
}

/// Counts one client as blocked for as long as this guard exists. The guard is dropped when the blocking
/// command completes or the client disconnects.
pub struct BlockedClientGuard<'a>(&'a AtomicUsize);

impl Drop for BlockedClientGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl SharedState {
    /// Creates the state for a node with `worker_count` workers. `memory_budget_bytes` is the node's memory
    /// budget: the total number of bytes that the requests in progress may use.
    pub fn new(worker_count: usize, memory_budget_bytes: usize) -> SharedState {
        SharedState {
            clients: ClientRegistry::default(),
            users: Users::default(),
            backups: Backups::default(),
            client_pause: client_pause::ClientPause::default(),
            sentinel_master: Mutex::default(),
            readiness: Readiness::default(),
            http_permits: ClientPermits::default(),
            blocked_clients: AtomicUsize::new(0),
            consumer_queues: ConsumerQueues::default(),
            memory_budget: MemoryBudget::new(memory_budget_bytes),
            metrics: Metrics::new(worker_count),
            slowlog: SlowLog::default(),
            rate_meter: RateMeter::default(),
            monitors: Monitors::default(),
            scan_permits: Semaphore::new(CONCURRENT_SCANS_MAX),
            scan_read_ahead: ReadAheadCache::default(),
            tracking_table: Mutex::default(),
            invalidation_barrier: Mutex::default(),
            pubsub: Mutex::default(),
            queued_subscriptions: QueuedSubscriptions::default(),
            delivery_queues: DeliveryQueues::new(worker_count),
            scripts: Scripts::default(),
            reply_cursors: ReplyCursors::default(),
            upload_permits: Arc::default(),
            key_latches: Arc::default(),
            awaited_transactions: Arc::default(),
        }
    }

    /// Counts one more client as blocked, until the returned guard is dropped.
    pub fn count_blocked_client(&self) -> BlockedClientGuard<'_> {
        self.blocked_clients.fetch_add(1, Ordering::Relaxed);
        BlockedClientGuard(&self.blocked_clients)
    }
}

/// Lets a task wait until a set of invalidations has been sent.
#[derive(Clone, Default)]
pub struct InvalidationBarrier(pub(super) Option<watch::Receiver<()>>);

impl InvalidationBarrier {
    /// Whether [`Self::wait_until_sent`] would return immediately.
    pub fn is_complete(&self) -> bool {
        self.0.as_ref().is_none_or(|receiver| receiver.has_changed().is_err())
    }

    /// Waits until the invalidations have been sent to all clients that can receive them.
    pub async fn wait_until_sent(self) {
        if let Some(mut completion_receiver) = self.0 {
            // No value is ever sent: this returns when the sender is dropped.
            let _ = completion_receiver.changed().await;
        }
    }
}
