//! The steps of an attempt that take time in proportion to a collection's size. They run on disk threads, and keep
//! their results in spill files.

use std::sync::mpsc;
use std::time::Duration;

use gyre_cluster::key::KeyBuf;
use gyre_cluster::outcome::Failure;
use gyre_cluster::rmw::{self, BulkWrite, NewRow, OffloadedEffect, RmwReply};
use gyre_commands::CommandError;
use gyre_protocol::Reply;
use gyre_storage::{
    BulkRows, ChunkFile, Elements, KeyRef, Record, SpillSpace, StorageError, Version, with_page_reads,
};

use super::{Attempt, AttemptHost, INTERRUPTED};

/// A step that takes at least this long is *long*.
const LONG_STEP_DURATION: Duration = Duration::from_millis(250);
/// This many long steps do not count toward the time limit of an attempt, so an endless script is still stopped.
const EXEMPT_STEPS_MAX: usize = 16;

impl<S: Default> Attempt<S> {
    /// Buffers `write`.
    ///
    /// # Errors
    /// The attempt has been interrupted.
    pub async fn write_bulk(
        &self,
        host: &impl AttemptHost<AttemptState = S>,
        key: KeyRef<'_>,
        write: BulkWrite,
    ) -> Result<(), Failure> {
        if self.is_spill_due(host) {
            self.spill_writes(host).await;
        }
        if !self.load(host, key).await || !self.check_clock(host) {
            return Err(INTERRUPTED);
        }
        let version = self.add_rows(host, key, &write.leading_rows).ok_or(INTERRUPTED)?;
        let (owned_key, writer_id) =
            (KeyBuf::of(key), host.inspect(|core| core.writer_id(key, self.read_level.consistency.scope())));
        let file = self.spill_state.chunk_file.take();
        let written = self.offload(host, move |space| {
            let mut file = file.map_or_else(|| ChunkFile::create(space), Ok)?;
            let (change, elements) = (write.change, write.into_elements(writer_id, version));
            Ok((BulkRows::write(&mut file, owned_key.key(), version, change, elements)?, file))
        });
        let (rows, file) = written.await.ok_or(INTERRUPTED)?;
        self.spill_state.chunk_file.set(Some(file));
        self.write_set.borrow_mut().add_bulk_rows(key, rows);
        // Commands expect a summary only in place of a collection.
        let is_string =
            self.write_set.borrow().get(key).and_then(Record::elements).is_some_and(Elements::has_string);
        if is_string && !self.fetch_whole(host, key).await { Err(INTERRUPTED) } else { Ok(()) }
    }

    /// Runs the `commands` of an RMW that [needs offloading](RmwReply::needs_offload). Returns `None` if the attempt has
    /// been interrupted.
    pub(super) async fn rmw_offloaded(
        &self,
        host: &impl AttemptHost<AttemptState = S>,
        key: KeyRef<'_>,
        commands: &[u8],
    ) -> Option<RmwReply> {
        if self.write_set.borrow().is_remote(key) && !self.fetch_whole(host, key).await {
            return None;
        }
        let (record, commands) = (self.write_set.borrow().get(key)?.clone(), commands.to_vec());
        let (now, writer_id) = (
            self.started_at().wall,
            host.inspect(|core| core.writer_id(key, self.read_level.consistency.scope())),
        );
        let apply = move |space: &_| Ok(rmw::apply_offloaded(&commands, &record, now, writer_id, space));
        let OffloadedEffect { effect, bulk_write, long_reply } = self.offload(host, apply).await?;
        self.add_rows(host, key, effect.row.as_slice())?;
        if let Some(write) = bulk_write {
            self.write_bulk(host, key, write).await.ok()?;
        }
        Some(match long_reply {
            Some(reply) => RmwReply::Replies(vec![host.finish_reply(reply).await]),
            None => effect.reply,
        })
    }

    fn add_rows(
        &self,
        host: &impl AttemptHost<AttemptState = S>,
        key: KeyRef<'_>,
        rows: &[NewRow],
    ) -> Option<Version> {
        let result = self.update(host, key, |write_set, env| write_set.add_rows(key, rows, env))?;
        result.map_err(|error| self.exceed_limit(Reply::error(error.to_string()))).ok()
    }

    /// Runs `work` on a disk thread. If it fails, aborts the transaction and returns `None`.
    pub(super) async fn offload<T: Send + 'static>(
        &self,
        host: &impl AttemptHost,
        work: impl FnOnce(&SpillSpace) -> Result<T, StorageError> + Send + 'static,
    ) -> Option<T> {
        let (space, started_at) = (host.store().spill_space().clone(), host.time().mono);
        self.is_large.set(true);
        let result = read_pages(host, move || work(&space)).await;
        self.record_step(host.time().mono.since(started_at));
        result.map_err(|error| self.abort(CommandError::from(error).into())).ok()
    }

    /// Records that a command has spent `duration` on a disk thread.
    pub fn record_step(&self, duration: Duration) {
        if duration >= LONG_STEP_DURATION
            && (self.is_large.get() || self.write_set.borrow().has_large_collection())
        {
            self.is_large.set(true);
            self.long_steps.borrow_mut().push(duration);
        }
    }

    /// The time that does not count toward `script-timeout-ms`, because it was spent on large collections.
    pub fn exempt_time(&self) -> Duration {
        self.long_steps.borrow().iter().take(EXEMPT_STEPS_MAX).sum()
    }
}

/// Runs `work`, which may read pages, on a disk thread.
pub(super) async fn read_pages<T: Send + 'static>(
    host: &impl AttemptHost,
    work: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
) -> Result<T, StorageError> {
    let (sender, receiver) = mpsc::sync_channel(1);
    host.run_on_disk_thread(Box::new(move || drop(sender.send(with_page_reads(work))))).await;
    receiver.try_recv().expect("the work has run")?
}
