//! Implements `Environment` and `Keyspace` for [`CommandContext`]. The handlers in [`gyre_commands`] perform
//! no I/O themselves, and use these traits to access the node's settings and to read and write keys.

use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use gyre_cluster::coordinator::ReadMode;
use gyre_cluster::tracking::UNKNOWN_VERSION;
use gyre_commands::environment::{TryServe, TryServeFuture, Wait};
use gyre_commands::footprint::Footprint;
use gyre_commands::gather::gather;
use gyre_commands::rmw::{BulkWrite, Rmw, RmwReply, SetCondition};
use gyre_commands::{
    CollectionCommand, CommandError, CommandResult, Environment, Keyspace, LongReply, Pair, table,
};
use gyre_executor::{AttemptHost, Transaction};
use gyre_protocol::{Args, MemoryBudget, OwnedArgs, Reply};
use gyre_storage::{ElementId, KeyRef, Record, SpillSpace, UnixMillis};

use crate::client::state::CommandContext;
use crate::client::submit::submit_one;
use crate::client::{blocking, long_replies, notifications};

impl Environment for CommandContext {
    fn db(&self) -> u8 {
        CommandContext::db(self)
    }

    fn database_count(&self) -> usize {
        self.node().config.load().databases
    }

    fn now(&self) -> UnixMillis {
        CommandContext::now(self)
    }

    fn random_seed(&self) -> u64 {
        rand::random()
    }

    fn cluster_id(&self) -> u128 {
        self.node().topology.load().as_ref().as_ref().map_or(0, |topology| topology.cluster_id)
    }

    fn encoding_limits(&self) -> [i64; 8] {
        self.node().config.load().encoding_limits()
    }

    fn access_frequency(&self, key: &[u8]) -> Option<u16> {
        use gyre_cluster::evict::{
            EvictionOrder::Lfu,
            EvictionPolicy::{AllKeys, Volatile},
        };
        matches!(self.node().config.load().maxmemory_policy, AllKeys(Lfu) | Volatile(Lfu))
            .then(|| self.node().store.access_stats().get(KeyRef::new(self.db(), key).hash64()).1)
    }

    fn string_bytes_max(&self) -> u64 {
        self.node().config.load().proto_max_bulk_len as u64
    }

    fn memory_budget(&self) -> &Arc<MemoryBudget> {
        &self.shared().memory_budget
    }

    fn spill_space(&self) -> &SpillSpace {
        self.node().store.spill_space()
    }

    fn can_defer_reply(&self) -> bool {
        self.accepts_deferred_reply
    }

    fn defer_reply(&self, reply: LongReply) -> Reply {
        long_replies::defer(self, reply)
    }

    fn assemble_reply(&self, reply: Reply) -> Reply {
        long_replies::assemble(self, reply)
    }

    fn is_in_transaction(&self) -> bool {
        self.transaction().is_some()
    }

    fn is_in_multi(&self) -> bool {
        self.is_in_multi
    }

    fn is_from_script(&self) -> bool {
        CommandContext::is_from_script(self)
    }

    fn yield_now(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(tokio::task::yield_now())
    }

    fn abort_transaction(&self, error: &CommandError) {
        if let Some(transaction) = self.transaction() {
            transaction.exceed_limit(error.clone().into());
        }
    }

    fn run_as_transaction<'a>(&'a self, request: &'a OwnedArgs) -> LocalBoxFuture<'a, Reply> {
        let command = table::resolve(request.args()).expect("the command is running");
        Box::pin(submit_one(self, Transaction::of(command, request.clone())))
    }

    fn may_cache(&self, key: KeyRef<'_>, bytes: usize) -> bool {
        let node = self.node();
        bytes <= node.config.load().row_cache_size
            && node.rings.load().current.replicas(key.slot()).contains(&node.id)
    }

    fn may_read_all_keys(&self, request: Args<'_>) -> bool {
        self.restricted_user().is_none_or(|user| {
            table::find_by_args(request)
                .is_some_and(|command| user.may_run_and_read_all_keys(command, request))
        })
    }

    fn serve_blocking<'a>(
        &'a self,
        request: &'a OwnedArgs,
        wait: Option<Wait<'a>>,
        attempt: TryServe<'a>,
    ) -> TryServeFuture<'a> {
        match wait {
            Some(wait) => Box::pin(blocking::wait(self, request, wait, attempt)),
            None => Box::pin(blocking::try_once(self, request, attempt)),
        }
    }

    fn notify_misses<'a>(&'a self, keys: &'a [&'a [u8]]) -> LocalBoxFuture<'a, ()> {
        Box::pin(notifications::notify_misses(self, keys))
    }

    fn run_blocking(&self, work: Box<dyn FnOnce() + Send>) -> LocalBoxFuture<'_, ()> {
        Box::pin(async {
            let Some(attempt) = self.transaction() else {
                let _permit = self.connections().offload_permits.acquire().await;
                return drop(tokio::task::spawn_blocking(work).await);
            };
            let started_at = self.time().mono;
            self.run_on_disk_thread(work).await;
            attempt.record_step(self.time().mono.since(started_at));
        })
    }
}

impl Keyspace for CommandContext {
    async fn read(&self, db: u8, key: &[u8]) -> Result<Record, CommandError> {
        CommandContext::read(self, db, key).await
    }

    async fn read_summary(&self, db: u8, key: &[u8]) -> Result<Record, CommandError> {
        match CommandContext::read_summary(self, KeyRef::new(db, key), ReadMode::Record).await? {
            record if record.is_summary() && record.has_chunks() => Err(CommandError::NeedsOffload),
            record => {
                self.worker().wait_for_socket_flush().await;
                Ok(record)
            }
        }
    }

    async fn read_metadata(&self, db: u8, key: &[u8]) -> Result<Record, CommandError> {
        CommandContext::read_metadata(self, db, key).await
    }

    async fn peek(&self, db: u8, key: &[u8]) -> Option<Record> {
        CommandContext::peek(self, db, key).await
    }

    async fn write(
        &self,
        db: u8,
        key: &[u8],
        value: Option<&[u8]>,
        expiry: Option<UnixMillis>,
    ) -> Result<(), CommandError> {
        CommandContext::write(self, db, key, value, expiry).await.map(drop)
    }

    async fn rmw(&self, db: u8, key: &[u8], rmw: &Rmw<'_>) -> Result<RmwReply, CommandError> {
        CommandContext::rmw(self, db, key, rmw).await
    }

    async fn write_bulk(&self, db: u8, key: &[u8], write: BulkWrite) -> Result<(), CommandError> {
        let key = KeyRef::new(db, key);
        self.transaction().ok_or(CommandError::NeedsOffload)?.write_bulk(self, key, write).await?;
        self.invalidate_key(key, UNKNOWN_VERSION).await;
        Ok(())
    }

    async fn read_elements(
        &self,
        key: &[u8],
        ids: impl FnOnce() -> Option<Vec<ElementId>>,
    ) -> Result<Record, CommandError> {
        let record = CommandContext::read_elements(self, self.db(), key, ReadMode::Record, ids).await?;
        self.worker().wait_for_socket_flush().await;
        Ok(record)
    }

    async fn read_on_primary(&self, key: &[u8], rmw: &Rmw<'_>) -> Result<RmwReply, CommandError> {
        self.query_primary(KeyRef::new(self.db(), key), rmw).await
    }

    fn can_stream_reply(&self) -> bool {
        self.reply_position.is_some()
    }

    async fn stream_reply(&self, command: CollectionCommand, key: &[u8], args: &[&[u8]]) -> CommandResult {
        let position = self.reply_position.ok_or(CommandError::LongReply)?;
        long_replies::send_reply(self, position, long_replies::Query { command, key, args }).await
    }

    async fn read_many(&self, keys: &[&[u8]], footprint: &Footprint) -> Result<Vec<Record>, CommandError> {
        let keys = Vec::from_iter(keys.iter().map(|key| KeyRef::new(self.db(), key)));
        // A transaction's bulk read does not register keys for `CLIENT TRACKING`, so caching clients cannot
        // use it.
        if let Some(transaction) = self.transaction().filter(|_| !self.is_result_cached()) {
            let (records, now) = (transaction.read_many(self, &keys).await?, self.now());
            records.iter().for_each(|record| self.connections().metrics.count_lookup(record.is_live(now)));
            return Ok(records);
        }
        let records = gather(keys, async |key| {
            let record = Keyspace::read_summary(self, key.db, key.key).await?;
            // A transaction charges its own reads to the memory budget.
            if self.transaction().is_none() && !record.is_summary() {
                footprint.add_read(self, key, &record)?;
            }
            Ok(record)
        });
        Box::pin(records).await
    }

    async fn write_many(&self, pairs: &[Pair<'_>]) -> Result<(), CommandError> {
        let keys = Vec::from_iter(pairs.iter().map(|(key, _)| KeyRef::new(self.db(), key)));
        let Some(transaction) = self.transaction() else {
            let [(key, value)] = pairs else { unreachable!("a write of several keys is a transaction") };
            return Box::pin(Keyspace::write(self, self.db(), key, Some(value), None)).await;
        };
        transaction.preload(self, keys.iter().copied()).await;
        for (&key, (_, value)) in keys.iter().zip(pairs) {
            self.run_on_primary(key, &Rmw::set(value, SetCondition::Always, None)).await?;
            self.invalidate_key(key, UNKNOWN_VERSION).await;
        }
        Ok(())
    }
}
