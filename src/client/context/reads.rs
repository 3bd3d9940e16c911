//! The methods of [`CommandContext`] that read one key, or a part of it.
//!
//! A *summary* is a collection's record without its elements. *Tracking* refers to client-side caching
//! (`CLIENT TRACKING`): the node registers the keys that a client reads, so that it can invalidate them
//! later.

use gyre_cluster::coordinator::ReadMode;
use gyre_cluster::level::{Consistency, Level};
use gyre_cluster::outcome::{Failure, Outcome};
use gyre_cluster::rmw::{Rmw, RmwReply};
use gyre_cluster::tracking::{ClientId, Invalidation};
use gyre_commands::rmw::put_command;
use gyre_commands::value::collection_of;
use gyre_commands::{CollectionCommand, CommandError};
use gyre_protocol::Reply;
use gyre_storage::{ElementId, KeyRef, Projection, Record, with_page_reads};

use super::outcome_error;
use crate::client::state::CommandContext;

impl CommandContext {
    /// Reads the record of `key` in database `db`, at the connection's read level.
    pub async fn read(&self, db: u8, key: &[u8]) -> Result<Record, CommandError> {
        self.read_at_level(KeyRef::new(db, key), ReadMode::Record, self.levels.read_level()).await
    }

    /// As [`CommandContext::read`], but returns a [summary](Record::encode_summary) of a large collection
    /// that this node does not store. Outside a transaction, the same applies to a string that is stored in chunks.
    pub async fn read_summary(&self, key: KeyRef<'_>, read_mode: ReadMode) -> Result<Record, CommandError> {
        let tracking_handle = self.caches_key(key).then(|| self.begin_tracking(key));
        let outcome = self.fetch_record_summary(key, read_mode).await;
        self.finish_tracking(key, tracking_handle, &outcome);
        self.count_lookup(outcome)
    }

    /// As [`CommandContext::read_summary`], but the result may also omit the value of a long string. The
    /// result still has the same digest as the complete record.
    pub async fn read_for_digest(&self, db: u8, key: &[u8]) -> Result<Record, CommandError> {
        self.read_summary(KeyRef::new(db, key), ReadMode::Versions).await
    }

    /// As [`CommandContext::read`], but the result may omit values and elements. Use it only to check the
    /// key's existence, type and expiry.
    pub async fn read_metadata(&self, db: u8, key: &[u8]) -> Result<Record, CommandError> {
        self.read_elements(db, key, ReadMode::Versions, || Some(Vec::new())).await
    }

    /// As [`CommandContext::read`], for a command that needs only some elements. If the key holds a large
    /// collection that is not in memory, reads only the elements whose IDs `element_ids` returns. If
    /// `element_ids` returns `None` for such a collection, fails with [`Failure::LargeCollection`].
    pub async fn read_elements(
        &self,
        db: u8,
        key: &[u8],
        read_mode: ReadMode,
        element_ids: impl FnOnce() -> Option<Vec<ElementId>>,
    ) -> Result<Record, CommandError> {
        self.read_projection(KeyRef::new(db, key), (read_mode, self.levels.read_level()), element_ids).await
    }

    /// As [`CommandContext::read_elements`], at the given `level`. A [`Projection`] specifies which part of a
    /// record a read returns.
    pub(super) async fn read_projection(
        &self,
        key: KeyRef<'_>,
        (read_mode, level): (ReadMode, Level),
        element_ids: impl FnOnce() -> Option<Vec<ElementId>>,
    ) -> Result<Record, CommandError> {
        let result =
            self.read_at_level(key.with_projection(Projection::WholeIfReady), read_mode, level).await;
        let Err(CommandError::Cluster(Failure::LargeCollection)) = result else { return result };
        // A transaction cannot validate a partial read, so the command must run on the primary instead.
        let element_ids = element_ids().filter(|ids| ids.is_empty() || self.transaction.is_none());
        let Some(element_ids) = element_ids else { return result };
        let mut bytes = Vec::new();
        element_ids.into_iter().for_each(|element_id| element_id.put(&mut bytes));
        match self.read_at_level(key.with_projection(Projection::Elements(&bytes)), read_mode, level).await {
            // The replicas differ in other elements. Only a replica can repair that without fetching the collection.
            Err(CommandError::Cluster(Failure::LargeCollection)) => {
                if !self.worker.inspect(|core| core.reads_locally(key)) {
                    Box::pin(gyre_executor::fetch_record_summary(
                        self,
                        key,
                        Level::strict(Consistency::LocalAll),
                    ))
                    .await;
                    let key = key.with_projection(Projection::Elements(&bytes));
                    if let Ok(record) = Box::pin(self.read_at_level(key, read_mode, level)).await {
                        return Ok(record);
                    }
                }
                self.read_at_level(key, read_mode, level).await
            }
            result => result,
        }
    }

    async fn read_at_level(
        &self,
        key: KeyRef<'_>,
        read_mode: ReadMode,
        level: Level,
    ) -> Result<Record, CommandError> {
        let tracking_handle = self.caches_key(key).then(|| self.begin_tracking(key));
        let outcome = self.fetch(key, read_mode, level).await;
        if tracking_handle.is_some() && matches!(outcome, Outcome::Failed(Failure::LargeCollection)) {
            // The caller falls back to another kind of read, so this failure must not invalidate the client's
            // cache.
            self.finish_tracking(
                key,
                tracking_handle,
                &Box::pin(self.fetch_record_summary(key, read_mode)).await,
            );
        } else {
            self.finish_tracking(key, tracking_handle, &outcome);
        }
        self.count_lookup(outcome)
    }

    /// Runs `rmw`, which only reads, on the primary of `key`.
    pub async fn query_primary(&self, key: KeyRef<'_>, rmw: &Rmw<'_>) -> Result<RmwReply, CommandError> {
        let tracking_handle = self.caches_key(key).then(|| self.begin_tracking(key));
        let result = self.without_receipts().run_on_primary(key, rmw).await;
        if tracking_handle.is_some() {
            // The tracking table needs the key's expiry. If the collection is gone, the result is already
            // stale, so report a failed read, which invalidates the client's cache entry.
            let outcome = match Box::pin(self.fetch_record_summary(key, ReadMode::Versions)).await {
                Outcome::Record(record) if record.collection_kind(self.now()).is_some() => {
                    Outcome::Record(record)
                }
                _ => Outcome::Failed(Failure::LargeCollection),
            };
            self.finish_tracking(key, tracking_handle, &outcome);
        }
        result
    }

    /// Ends the read that `begin_tracking` has registered. Queues an invalidation if the client must not
    /// cache the result, for example because the key changed during the read.
    fn finish_tracking(&self, key: KeyRef<'_>, tracking_handle: Option<ClientId>, outcome: &Outcome) {
        if let Some(handle) = tracking_handle {
            let record = if let Outcome::Record(record) = outcome { Some(record) } else { None };
            if !self.shared().tracking_table.lock().finish_read(key.hash64(), handle, record, self.now()) {
                self.effects.invalidations.borrow_mut().push(Invalidation::key(handle, key.key.to_vec()));
            }
        }
    }

    /// Converts the outcome of a read into a result, and counts a keyspace hit or miss.
    fn count_lookup(&self, outcome: Outcome) -> Result<Record, CommandError> {
        match outcome {
            Outcome::Record(record) => {
                self.connections.metrics.count_lookup(record.is_live(self.now()));
                Ok(record)
            }
            other => Err(outcome_error(other)),
        }
    }

    /// As [`CommandContext::read_for_digest`], but does not count as a keyspace hit or miss, and does not
    /// track the key for the client. Returns `None` if the read fails.
    pub async fn peek(&self, db: u8, key: &[u8]) -> Option<Record> {
        let outcome = self.fetch_record_summary(KeyRef::new(db, key), ReadMode::Versions).await;
        if let Outcome::Record(record) = outcome { Some(record) } else { None }
    }

    /// Runs `query`, which returns a count, on the `record` that [`CommandContext::peek`] has returned for
    /// `key`. If the record is only a summary, runs the query on the key's primary instead.
    pub async fn peek_count(
        &self,
        key: KeyRef<'_>,
        record: &Record,
        query: &CollectionCommand,
    ) -> Option<i64> {
        if let Reply::Integer(count) = self.peek_with(key, record, query, &[]).await? {
            Some(count)
        } else {
            None
        }
    }

    /// Like [`CommandContext::peek_count`], for any `query` with its `args`.
    pub async fn peek_with(
        &self,
        key: KeyRef<'_>,
        record: &Record,
        query: &CollectionCommand,
        args: &[&[u8]],
    ) -> Option<Reply> {
        if !record.is_summary() {
            return with_page_reads(|| (query.run)(&mut collection_of(record, self), args)).ok()?.ok();
        }
        let commands = &mut Vec::new();
        put_command(commands, query.name.as_bytes(), args.iter().copied());
        self.without_receipts().run_on_primary(key, &Rmw::Collection { commands }).await.ok().map(Reply::from)
    }

    async fn fetch_record_summary(&self, key: KeyRef<'_>, read_mode: ReadMode) -> Outcome {
        let projection = match self.transaction {
            Some(_) => Projection::NO_ELEMENTS,
            None if self.worker.inspect(|core| core.reads_locally(key)) => Projection::Whole,
            None => Projection::WholeIfReady,
        };
        let level = self.levels.read_level();
        let outcome = self.fetch(key.with_projection(projection), read_mode, level).await;
        let Outcome::Failed(Failure::LargeCollection) = outcome else { return outcome };
        match Box::pin(gyre_executor::fetch_record_summary(self, key, level)).await {
            Some(summary) => Outcome::Record(summary),
            None => self.fetch(key.with_projection(Projection::Whole), read_mode, level).await,
        }
    }

    async fn fetch(&self, key: KeyRef<'_>, read_mode: ReadMode, level: Level) -> Outcome {
        match &self.transaction {
            Some(transaction) => transaction.read(self, key).await,
            None => {
                self.effects.first_read_at.set(Some(self.now()));
                self.worker
                    .execute(|core, shell, now, tag| core.read(shell, now, tag, key, read_mode, level))
                    .await
            }
        }
    }
}
