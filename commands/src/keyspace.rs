//! The interface through which command handlers read and write keys. Its implementations hide replication and
//! transactions, so the same handler runs inside and outside `MULTI`.

use futures_util::future::LocalBoxFuture;
use gyre_protocol::Reply;
use gyre_storage::{ElementId, KeyRef, Record, UnixMillis};

use crate::collection::{CollectionCommand, DEFER, ElementAccess, SEED, single_result};
use crate::environment::{Environment, offload, read_pages};
use crate::error::{CommandError, CommandResult, Failure};
use crate::footprint::Footprint;
use crate::gather::gather;
use crate::operation::{BulkWrite, Rmw, RmwReply, key_view, put_command};
use crate::range_reply::QueryReply;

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

    /// Adds `write` to the transaction. Fails with [`CommandError::NeedsOffload`] outside a transaction.
    async fn write_bulk(&self, db: u8, key: &[u8], write: BulkWrite) -> Result<(), CommandError>;

    /// Like [`Keyspace::read`], but for a large collection, may return only a
    /// [summary](Record::encode_summary), which has the type, expiry and length, but no elements. A string is
    /// always read in full. Outside a transaction, a read of a long string that only other nodes store fails with
    /// [`CommandError::NeedsOffload`], because a transaction moves to such a node.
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

    /// Whether the client receives the command's reply directly, so that [`Keyspace::stream_reply`] is available.
    fn can_stream_reply(&self) -> bool {
        false
    }

    /// Runs a read-only command whose reply is [long](crate::RangeReply), and sends that reply to the client in
    /// pieces. Returns the part that remains to be sent.
    async fn stream_reply(&self, _command: CollectionCommand, _key: &[u8], _args: &[&[u8]]) -> CommandResult {
        Err(CommandError::LongReply)
    }

    /// Runs the read-only `command` on the collection at `key`.
    async fn query(&self, command: CollectionCommand, key: &[u8], args: &[&[u8]]) -> CommandResult {
        let result = match self.read_elements(key, || command.elements.named_ids(args)).await {
            Err(CommandError::Cluster(Failure::LargeCollection)) => {
                query_primary(self, command, key, args).await
            }
            record => query_record(self, command, record?, args).await,
        };
        match result {
            // The primary has declined to build the reply.
            Err(CommandError::LongReply) if self.is_in_transaction() => {
                Box::pin(async {
                    query_record(self, command, Keyspace::read(self, self.db(), key).await?, args).await
                })
                .await
            }
            // A transaction moves to a node that stores the collection, which can defer the reply.
            Err(CommandError::LongReply) if !self.can_stream_reply() => Err(CommandError::NeedsOffload),
            Err(CommandError::LongReply) => Box::pin(self.stream_reply(command, key, args)).await,
            result => result,
        }
    }
}

/// Runs the read-only `command` on the primary of `key`, so that the collection need not be fetched.
pub(crate) async fn query_primary(
    cx: &impl Keyspace,
    command: CollectionCommand,
    key: &[u8],
    args: &[&[u8]],
) -> CommandResult {
    let commands = &mut Vec::new();
    if let ElementAccess::Random = command.elements {
        put_command(commands, SEED.name.as_bytes(), [&cx.random_seed().to_le_bytes()[..]].into_iter());
    }
    if !matches!(command.elements, ElementAccess::Named(..))
        && (cx.can_defer_reply() || cx.can_stream_reply() || cx.is_in_transaction())
    {
        put_command(commands, DEFER.name.as_bytes(), std::iter::empty());
    }
    put_command(commands, command.name.as_bytes(), args.iter().copied());
    single_result(cx.read_on_primary(key, &Rmw::Collection { commands }).await?)
}

/// Runs the read-only `command` on `record`.
async fn query_record(
    cx: &impl Keyspace,
    command: CollectionCommand,
    record: Record,
    args: &[&[u8]],
) -> CommandResult {
    let (now, seed) = (cx.now(), cx.random_seed());
    let space = record.is_paged().then(|| cx.spill_space().clone());
    match read_pages(cx, args, move |args| command.query(key_view(&record, now, seed), space.as_ref(), args))
        .await?
    {
        QueryReply::Long(_) if cx.can_stream_reply() => Err(CommandError::LongReply),
        reply => finish_reply(cx, reply).await,
    }
}

/// Converts `reply` to the result of its command. Builds a long reply only if it cannot be deferred, and fits in the
/// memory budget.
///
/// # Errors
/// The budget is exhausted, or a page is unreadable.
pub async fn finish_reply(cx: &dyn Environment, reply: QueryReply) -> CommandResult {
    match reply {
        QueryReply::Whole(reply) => Ok(reply),
        QueryReply::Long(reply) if cx.can_defer_reply() => Ok(cx.defer_reply((*reply).into())),
        QueryReply::Long(reply) => {
            let (footprint, bytes_max) = (Footprint::default(), cx.memory_budget().bytes_max());
            let (bytes, reply) = offload(cx, move || Ok((reply.memory_bytes(bytes_max), reply))).await?;
            footprint.add_value(cx, bytes)?;
            offload(cx, move || Ok(reply.into_reply())).await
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
    fn write_bulk<'a>(&'a self, db: u8, key: &'a [u8], write: BulkWrite) -> Boxed<'a, ()>;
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

    fn write_bulk<'a>(&'a self, db: u8, key: &'a [u8], write: BulkWrite) -> Boxed<'a, ()> {
        Box::pin(Keyspace::write_bulk(self, db, key, write))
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
