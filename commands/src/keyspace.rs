//! The interface through which command handlers read and write keys. Its implementations hide replication and
//! transactions, so the same handler runs inside and outside `MULTI`.

use futures_util::future::LocalBoxFuture;
use gyre_protocol::Reply;
use gyre_storage::{ElementId, KeyRef, Record, UnixMillis, with_cached_pages, with_page_reads};

use crate::collection::{CollectionCommand, ElementAccess, SEED, single_result};
use crate::environment::Environment;
use crate::error::{CommandError, CommandResult, Failure};
use crate::footprint::Footprint;
use crate::gather::gather;
use crate::operation::{Rmw, RmwReply, key_view, put_command};

/// A key and its value.
pub type Pair<'a> = (&'a [u8], &'a [u8]);

/// Reads and writes keys at the client's consistency levels, either directly or within a transaction. Methods
/// without a `db` parameter use the selected database.
#[expect(async_fn_in_trait, reason = "a command stays on one thread, so its futures need not be `Send`")]
pub trait Keyspace: Environment + Sized {
    /// Reads the record of `key`.
    async fn read(&self, db: u8, key: &[u8]) -> Result<Record, CommandError>;

    /// Performs a blind write of a string, or of a tombstone if `value` is `None`.
    async fn write(
        &self,
        db: u8,
        key: &[u8],
        value: Option<&[u8]>,
        expiry: Option<UnixMillis>,
    ) -> Result<(), CommandError>;

    /// Runs a read-modify-write on the key's primary.
    async fn rmw(&self, db: u8, key: &[u8], rmw: &Rmw<'_>) -> Result<RmwReply, CommandError>;

    /// Like [`Keyspace::read`], but for a large collection, may return only a
    /// [summary](Record::encode_summary), which has the type, expiry and length, but no elements. A string is
    /// always read in full.
    async fn read_summary(&self, db: u8, key: &[u8]) -> Result<Record, CommandError> {
        Keyspace::read(self, db, key).await
    }

    /// Like [`Keyspace::read`], but the caller may rely only on the key's existence, type and expiry.
    async fn read_metadata(&self, db: u8, key: &[u8]) -> Result<Record, CommandError> {
        Keyspace::read(self, db, key).await
    }

    /// Like [`Keyspace::read_metadata`], but does not count as a keyspace hit or miss, and does not track the
    /// key for client-side caching. Returns `None` if the read fails.
    async fn peek(&self, db: u8, key: &[u8]) -> Option<Record> {
        Keyspace::read(self, db, key).await.ok()
    }

    /// Like [`Keyspace::read`], but for a large collection that is not in memory, may read only the elements
    /// with the given IDs. Fails with [`Failure::LargeCollection`] if such a partial read is needed but not
    /// possible, for example because the IDs are `None`.
    async fn read_elements(
        &self,
        key: &[u8],
        _ids: impl FnOnce() -> Option<Vec<ElementId>>,
    ) -> Result<Record, CommandError> {
        Keyspace::read(self, self.db(), key).await
    }

    /// Like [`Keyspace::rmw`], for an `rmw` that only reads.
    async fn read_on_primary(&self, key: &[u8], rmw: &Rmw<'_>) -> Result<RmwReply, CommandError> {
        Keyspace::rmw(self, self.db(), key, rmw).await
    }

    /// Reads `keys`, which must be distinct, and returns their records in the same order. Counts their memory
    /// in `footprint`, except in a transaction, which counts its reads itself. Like
    /// [`Keyspace::read_summary`], may return summaries.
    async fn read_many(&self, keys: &[&[u8]], footprint: &Footprint) -> Result<Vec<Record>, CommandError> {
        let records = gather(keys, async |key| {
            let record = Keyspace::read(self, self.db(), key).await?;
            if !self.is_in_transaction() {
                footprint.add_read(self, KeyRef::new(self.db(), key), &record)?;
            }
            Ok(record)
        });
        records.await
    }

    /// Writes `pairs` in order, so the last value wins if a key occurs twice.
    async fn write_many(&self, pairs: &[Pair<'_>]) -> Result<(), CommandError> {
        for (key, value) in pairs {
            Keyspace::write(self, self.db(), key, Some(value), None).await?;
        }
        Ok(())
    }

    /// Runs the read-only `command` on the collection at `key`.
    async fn query(&self, command: CollectionCommand, key: &[u8], args: &[&[u8]]) -> CommandResult {
        let record = match self.read_elements(key, || command.elements.named_ids(args)).await {
            // Instead of fetching the collection, run the command on the primary, which loads it if
            // necessary.
            Err(CommandError::Cluster(Failure::LargeCollection)) => {
                let commands = &mut Vec::new();
                if let ElementAccess::Random = command.elements {
                    put_command(
                        commands,
                        SEED.name.as_bytes(),
                        [&self.random_seed().to_le_bytes()[..]].into_iter(),
                    );
                }
                put_command(commands, command.name.as_bytes(), args.iter().copied());
                let reply = self.read_on_primary(key, &Rmw::Collection { commands }).await?;
                return single_result(reply);
            }
            result => result?,
        };
        let (now, seed) = (self.now(), self.random_seed());
        let run =
            move |record: &Record, args: &[&[u8]]| (command.run)(&mut key_view(record, now, seed), args);
        if let Some(result) = with_cached_pages(|| run(&record, args)) {
            return result;
        }
        // Do not make other clients wait for the disk.
        let args = Vec::from_iter(args.iter().map(|arg| arg.to_vec()));
        let run_blocking = move || {
            let result = with_page_reads(|| run(&record, &Vec::from_iter(args.iter().map(Vec::as_slice))));
            result.unwrap_or(Err(CommandError::UNREADABLE_PAGE)).unwrap_or_else(Reply::from)
        };
        match self.offload(Box::new(run_blocking)).await? {
            Reply::Error(text) => Err(CommandError::Text(text)),
            reply => Ok(reply),
        }
    }
}

type Boxed<'a, T> = LocalBoxFuture<'a, Result<T, CommandError>>;

/// [`Keyspace`] with boxed futures, for the async handlers in the command table, which cannot be generic.
pub trait DynKeyspace: Environment {
    fn read<'a>(&'a self, db: u8, key: &'a [u8]) -> Boxed<'a, Record>;
    fn read_summary<'a>(&'a self, db: u8, key: &'a [u8]) -> Boxed<'a, Record>;
    fn read_metadata<'a>(&'a self, db: u8, key: &'a [u8]) -> Boxed<'a, Record>;
    fn peek<'a>(&'a self, db: u8, key: &'a [u8]) -> LocalBoxFuture<'a, Option<Record>>;
    fn write<'a>(
        &'a self,
        db: u8,
        key: &'a [u8],
        value: Option<&'a [u8]>,
        expiry: Option<UnixMillis>,
    ) -> Boxed<'a, ()>;
    fn rmw<'a>(&'a self, db: u8, key: &'a [u8], rmw: &'a Rmw<'a>) -> Boxed<'a, RmwReply>;
    fn read_many<'a>(&'a self, keys: &'a [&'a [u8]], footprint: &'a Footprint) -> Boxed<'a, Vec<Record>>;
    fn write_many<'a>(&'a self, pairs: &'a [Pair<'a>]) -> Boxed<'a, ()>;
    fn query<'a>(
        &'a self,
        command: CollectionCommand,
        key: &'a [u8],
        args: &'a [&'a [u8]],
    ) -> Boxed<'a, Reply>;
}

impl<K: Keyspace> DynKeyspace for K {
    fn read<'a>(&'a self, db: u8, key: &'a [u8]) -> Boxed<'a, Record> {
        Box::pin(Keyspace::read(self, db, key))
    }

    fn read_summary<'a>(&'a self, db: u8, key: &'a [u8]) -> Boxed<'a, Record> {
        Box::pin(Keyspace::read_summary(self, db, key))
    }

    fn read_metadata<'a>(&'a self, db: u8, key: &'a [u8]) -> Boxed<'a, Record> {
        Box::pin(Keyspace::read_metadata(self, db, key))
    }

    fn peek<'a>(&'a self, db: u8, key: &'a [u8]) -> LocalBoxFuture<'a, Option<Record>> {
        Box::pin(Keyspace::peek(self, db, key))
    }

    fn write<'a>(
        &'a self,
        db: u8,
        key: &'a [u8],
        value: Option<&'a [u8]>,
        expiry: Option<UnixMillis>,
    ) -> Boxed<'a, ()> {
        Box::pin(Keyspace::write(self, db, key, value, expiry))
    }

    fn rmw<'a>(&'a self, db: u8, key: &'a [u8], rmw: &'a Rmw<'a>) -> Boxed<'a, RmwReply> {
        Box::pin(Keyspace::rmw(self, db, key, rmw))
    }

    fn read_many<'a>(&'a self, keys: &'a [&'a [u8]], footprint: &'a Footprint) -> Boxed<'a, Vec<Record>> {
        Box::pin(Keyspace::read_many(self, keys, footprint))
    }

    fn write_many<'a>(&'a self, pairs: &'a [Pair<'a>]) -> Boxed<'a, ()> {
        Box::pin(Keyspace::write_many(self, pairs))
    }

    fn query<'a>(
        &'a self,
        command: CollectionCommand,
        key: &'a [u8],
        args: &'a [&'a [u8]],
    ) -> Boxed<'a, Reply> {
        Box::pin(Keyspace::query(self, command, key, args))
    }
}
