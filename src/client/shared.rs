//! What the client connections of a node share, across its workers.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use gyre_cluster::channels::Channels;
use gyre_cluster::tracking::Copies;
use gyre_protocol::MemoryBudget;
use hashbrown::HashMap;
use parking_lot::Mutex;

use crate::client::acl::Users;
use crate::client::channels::Passing;
use crate::client::commands::ahead::Ahead;
use crate::client::metrics::Metrics;
use crate::client::registry::ClientRegistry;
use crate::client::scripts::Scripts;
use crate::client::seeing::monitor::Monitors;
use crate::client::seeing::report::Meter;
use crate::client::slowlog::SlowLog;
use crate::client::tracking::Told;
use crate::client::transaction::GroupKey;
use crate::worker::clients::ClientPermits;

/// See the module's documentation.
pub struct Shared {
    pub clients: ClientRegistry,
    pub users: Users,
    /// How many of them wait because they asked to.
    pub blocked: AtomicUsize,
    /// The HTTP connections, which have a limit of their own.
    pub http: ClientPermits,
    /// Bounds the memory that scripts, transactions, large replies and HTTP uploads hold together.
    pub request_memory: Arc<MemoryBudget>,
    pub metrics: Metrics,
    pub slowlog: SlowLog,
    pub meter: Meter,
    pub monitors: Monitors,
    /// What SCAN has read ahead.
    pub scans: Ahead,
    /// What clients keep of what they have read.
    pub copies: Mutex<Copies>,
    /// The last time that clients were told of old copies.
    pub told: Mutex<Told>,
    /// Pub/sub subscriptions.
    pub channels: Mutex<Channels>,
    /// Messages on their way from one worker to the clients of another.
    pub passing: Passing,
    pub scripts: Scripts,
    /// On which worker jobs of a group run.
    pub groups: Mutex<HashMap<GroupKey, usize>>,
}

/// One client that waits because it asked to. Dropped when it is answered or gone.
pub struct Blocked<'a>(&'a AtomicUsize);

impl Drop for Blocked<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Shared {
    /// For a node with `workers` workers, whose requests in progress may hold `request_bytes_max` together.
    pub fn new(workers: usize, request_bytes_max: usize) -> Shared {
        Shared {
            clients: ClientRegistry::default(),
            users: Users::default(),
            http: ClientPermits::default(),
            blocked: AtomicUsize::new(0),
            request_memory: MemoryBudget::new(request_bytes_max),
            metrics: Metrics::new(workers),
            slowlog: SlowLog::default(),
            meter: Meter::default(),
            monitors: Monitors::default(),
            scans: Ahead::default(),
            copies: Mutex::default(),
            told: Mutex::default(),
            channels: Mutex::default(),
            passing: Passing::new(workers),
            scripts: Scripts::default(),
            groups: Mutex::default(),
        }
    }

    /// Counts one more blocked client.
    pub fn block(&self) -> Blocked<'_> {
        self.blocked.fetch_add(1, Ordering::Relaxed);
        Blocked(&self.blocked)
    }
}
