//! The services that a data command (one that reads or writes keys) needs from the server or the simulation:
//! time, randomness, limits, transactions and blocking. The `Keyspace` trait adds access to the keys.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use gyre_protocol::{Args, MemoryBudget, OwnedArgs, Reply};
use gyre_storage::{
    ElementKind, KeyRef, SpillSpace, UnixMillis, with_cached_pages, with_page_reads, with_scan_limit,
};

use crate::error::CommandError;
use crate::range_reply::LongReply;

/// The [scan limit](with_scan_limit) up to which a command computes its result on the event loop.
const INLINE_LEAVES_MAX: usize = 256;

/// Redis's thresholds for compact encodings, with their defaults. In Gyre, they affect only `OBJECT ENCODING`.
pub const ENCODING_LIMITS: [(&str, i64); 8] = [
    ("list-max-listpack-size", -2),
    ("hash-max-listpack-entries", 512),
    ("hash-max-listpack-value", 64),
    ("set-max-intset-entries", 512),
    ("set-max-listpack-entries", 128),
    ("set-max-listpack-value", 64),
    ("zset-max-listpack-entries", 128),
    ("zset-max-listpack-value", 64),
];

/// One attempt to serve a blocking command. Its result is `None` if there is nothing to read yet.
pub type TryServeFuture<'a> = LocalBoxFuture<'a, Result<Option<Reply>, CommandError>>;

/// Starts an attempt to serve a blocking command.
pub type TryServe<'a> = &'a dyn Fn() -> TryServeFuture<'a>;

/// What a blocking command waits for.
#[derive(Clone, Copy, Debug)]
pub struct Wait<'a> {
    pub keys: &'a [&'a [u8]],
    /// The kind of collection that the command reads.
    pub kind: ElementKind,
    /// The consumer group of `XREADGROUP`.
    pub group: Option<&'a [u8]>,
    /// `None` means no limit.
    pub timeout: Option<Duration>,
    /// If set, the command is attempted at this interval, instead of after writes.
    pub poll_interval: Option<Duration>,
}

/// The environment of one executing command. The default methods describe an environment that has no ACLs,
/// scripts or row cache, and that never blocks.
pub trait Environment {
    /// The selected database.
    fn db(&self) -> u8;

    /// The number of databases that clients can select.
    fn database_count(&self) -> usize;

    /// The wall clock time. It does not advance within a transaction.
    fn now(&self) -> UnixMillis;

    /// A new seed for a read-only command that picks random elements.
    fn random_seed(&self) -> u64;

    /// The ID of the cluster. A causal context (the version token that `VC.GET` returns) is valid only in the
    /// cluster that issued it.
    fn cluster_id(&self) -> u128;

    /// The maximum length of a string, in bytes.
    fn string_bytes_max(&self) -> u64;

    /// The memory that all requests in progress share.
    fn memory_budget(&self) -> &Arc<MemoryBudget>;

    /// Where intermediate results are kept that do not fit in memory.
    fn spill_space(&self) -> &SpillSpace;

    /// The current values of the [`ENCODING_LIMITS`].
    fn encoding_limits(&self) -> [i64; 8] {
        ENCODING_LIMITS.map(|(_, default)| default)
    }

    /// The recent reads of `key`; `None` unless the eviction policy is LFU.
    fn access_frequency(&self, _key: &[u8]) -> Option<u16> {
        None
    }

    /// Whether the client can receive the command's reply in pieces. A script cannot.
    fn can_defer_reply(&self) -> bool {
        false
    }

    /// Returns the [`Reply::Deferred`] that the command must return in place of its reply. Requires
    /// [`Environment::can_defer_reply`].
    fn defer_reply(&self, _reply: LongReply) -> Reply {
        unreachable!("this environment cannot defer replies")
    }

    /// Returns `reply`, or defers it if one of its items is deferred.
    fn assemble_reply(&self, reply: Reply) -> Reply {
        reply
    }

    /// Whether the command is part of a transaction.
    fn is_in_transaction(&self) -> bool;

    /// Aborts the command's transaction, if there is one.
    fn abort_transaction(&self, error: &CommandError);

    /// Runs `request` as a new transaction, and returns its reply. Never called within a transaction.
    fn run_as_transaction<'a>(&'a self, request: &'a OwnedArgs) -> LocalBoxFuture<'a, Reply>;

    /// Whether this node is a replica of the key, and has a row cache of at least the given size. If so, a
    /// collection that is read from the key is assumed to share its memory with the cache, and its size is
    /// not counted against the memory budget.
    fn may_cache(&self, _key: KeyRef<'_>, _bytes: usize) -> bool {
        false
    }

    /// Whether the command was queued by `MULTI`.
    fn is_in_multi(&self) -> bool {
        false
    }

    /// Whether a script called the command.
    fn is_from_script(&self) -> bool {
        false
    }

    /// Whether the user's ACL rules allow the request to read any key. `SORT` needs this for `BY` and `GET`,
    /// which read keys that the request does not name.
    fn may_read_all_keys(&self, _request: Args<'_>) -> bool {
        true
    }

    /// Serves a blocking request: runs `attempt` until it returns a reply, and waits for the keys between
    /// attempts. Makes only one attempt if there is no [`Wait`], or if the command is part of a transaction.
    /// Returns `None` on timeout.
    fn serve_blocking<'a>(
        &'a self,
        _request: &'a OwnedArgs,
        _wait: Option<Wait<'a>>,
        attempt: TryServe<'a>,
    ) -> TryServeFuture<'a> {
        attempt()
    }

    /// Publishes the keyspace event `keymiss` for each of the keys that does not exist, if that event is
    /// enabled. Only for reads that [the spec](crate::CommandSpec::reports_miss) does not cover.
    fn notify_misses<'a>(&'a self, _keys: &'a [&'a [u8]]) -> LocalBoxFuture<'a, ()> {
        Box::pin(async {})
    }

    /// Lets other commands run.
    fn yield_now(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// Runs a long computation, on another thread if possible.
    fn run_blocking(&self, work: Box<dyn FnOnce() + Send>) -> LocalBoxFuture<'_, ()> {
        Box::pin(async { work() })
    }
}

/// Completes one attempt of the blocking command `request`. An attempt that is too large runs again as a transaction.
pub(crate) async fn finish_attempt(
    cx: &dyn Environment,
    request: &OwnedArgs,
    result: Result<Option<Reply>, CommandError>,
) -> Result<Option<Reply>, CommandError> {
    match result {
        Err(CommandError::NeedsOffload) if !cx.is_in_transaction() => {
            Ok(Some(cx.run_as_transaction(request).await).filter(|reply| *reply != Reply::NullArray))
        }
        result => Ok(result?.map(|reply| cx.assemble_reply(reply))),
    }
}

/// Runs `work`, which may take long or read pages from disk, without making other clients wait.
///
/// # Errors
/// The error of `work`. Also fails if a page is unreadable, which aborts the transaction of `cx`, or if the server is
/// stopping.
pub async fn offload<T: Send + 'static>(
    cx: &dyn Environment,
    work: impl FnOnce() -> Result<T, CommandError> + Send + 'static,
) -> Result<T, CommandError> {
    let (sender, receiver) = mpsc::sync_channel(1);
    cx.run_blocking(Box::new(move || drop(sender.send(with_page_reads(work))))).await;
    let result = receiver.try_recv().map_err(|_| CommandError::text("ERR the server is stopping"))?;
    result.map_err(CommandError::from).inspect_err(|error| cx.abort_transaction(error))?
}

/// Runs `read` at once if it is short and the pages that it needs are in memory, and [offloads](offload) it otherwise.
///
/// # Errors
/// The same as for [`offload`].
pub async fn read_pages<T: Send + 'static>(
    cx: &dyn Environment,
    args: &[&[u8]],
    read: impl Fn(&[&[u8]]) -> Result<T, CommandError> + Send + 'static,
) -> Result<T, CommandError> {
    if let Some(result) = with_scan_limit(INLINE_LEAVES_MAX, || with_cached_pages(|| read(args))).flatten() {
        return result;
    }
    let args = Vec::from_iter(args.iter().map(|arg| arg.to_vec()));
    Box::pin(offload(cx, move || read(&Vec::from_iter(args.iter().map(Vec::as_slice))))).await
}
