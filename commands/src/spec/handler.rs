//! The kinds of functions that implement commands. The executor uses the kind of a command's handler to
//! choose between a quorum read, a blind write, a compare-and-set and a transaction.

use futures_util::future::LocalBoxFuture;
use gyre_protocol::{Args, OwnedArgs, Reply};
use gyre_storage::{Record, StringEncoding, UnixMillis};
use std::borrow::Cow;

use super::server_command::ServerCommand;
use crate::collection::CollectionHandler;
use crate::error::{CommandError, CommandResult};
use crate::keyspace::DynKeyspace;
use crate::multi_key::{Combiner, KeyPositions, MultiKeyHandler, SourceScan};
use crate::operation::{ExpiryChange, Rmw, RmwReply};

/// How a command is run, after its arity has been checked.
#[derive(Clone, Copy)]
pub enum Handler {
    /// The command only groups subcommands, as `CONFIG` does. Each subcommand has its own handler.
    Subcommands,
    /// One operation on the key in argument 1. The function only validates the arguments and returns the
    /// operation for the caller to run. It does not allocate.
    Key(for<'a> fn(Args<'a>, &KeyEnv) -> KeyResult<'a>),
    /// The same operation on every argument, as in `DEL`. The reply is the sum of the integer replies. A key
    /// that is named twice is read twice, but modified only once.
    EachKey(fn() -> KeyOp<'static>),
    /// Reads or modifies the collection whose key is argument 1, as `HSET` does. With the `write` flag, it
    /// runs on the key's primary.
    Collection(CollectionHandler),
    /// Like `Collection`, but the key may follow a subcommand, and the function receives the key's name as
    /// its first argument, for use in error messages.
    NamedCollection(CollectionHandler),
    /// Computes a result from several collections, and may store it at a destination key, as `SUNIONSTORE`
    /// does.
    Combine(Combiner),
    /// Any other data command. The function performs its own reads and writes through `DynKeyspace`.
    Keys(for<'a> fn(&'a dyn DynKeyspace, &'a OwnedArgs) -> LocalBoxFuture<'a, CommandResult>),
    /// A command that needs the state of the connection or the node. The server crate implements it.
    Server(ServerCommand),
}

impl Handler {
    /// A `Combine` handler that iterates over all of its source collections.
    pub(crate) const fn combine(
        key_positions: fn(&[&[u8]]) -> Result<KeyPositions, CommandError>,
        run: MultiKeyHandler,
    ) -> Handler {
        Handler::join(SourceScan::All, key_positions, run)
    }

    /// Like [`Handler::combine`], for a handler that iterates over only the sources that `scan` selects, and
    /// looks up members in the others.
    pub(crate) const fn join(
        scan: SourceScan,
        key_positions: fn(&[&[u8]]) -> Result<KeyPositions, CommandError>,
        run: MultiKeyHandler,
    ) -> Handler {
        Handler::Combine(Combiner { key_positions, run, scan })
    }
}

/// The inputs of a [`Handler::Key`], apart from the arguments.
#[derive(Clone, Copy, Debug)]
pub struct KeyEnv {
    pub now: UnixMillis,
    /// The maximum length of a string, in bytes.
    pub string_bytes_max: u64,
}

/// The operation that a request asks for, or the reason why its arguments are invalid.
pub type KeyResult<'a> = Result<KeyOp<'a>, CommandError>;

/// Computes a reply from a key's record, the whole request, and the current time.
pub type ReadReply = fn(&Record, Args<'_>, UnixMillis) -> CommandResult;

/// One operation on one key.
#[derive(Clone, Copy, Debug)]
pub enum KeyOp<'a> {
    /// Replies with the key's string, which the server can send without copying it.
    Get,
    /// Reads the key. Unless `needs_value` is set, `reply` uses only the key's existence, type and expiry.
    Read { needs_value: bool, reply: ReadReply },
    /// A blind write (one that does not read the key first), which replies `OK`. An expiry in the past
    /// deletes the key.
    Write { value: &'a [u8], expiry: Option<UnixMillis> },
    /// A read-modify-write.
    Rmw { rmw: Rmw<'a>, reply: fn(RmwReply) -> Reply },
    /// Reads the key, and may replace or delete it, in a transaction.
    Update(UpdateFn),
}

type UpdateFn = for<'r> fn(&Record, Args<'r>, UnixMillis) -> Result<(StringUpdate<'r>, Reply), CommandError>;

/// The write that a [`KeyOp::Update`] makes.
#[derive(Debug)]
pub enum StringUpdate<'a> {
    Nothing,
    Delete,
    Set(Cow<'a, [u8]>, Option<StringEncoding>, ExpiryChange),
    /// An increment, as by `INCRBY`.
    Add(i64, ExpiryChange),
}

impl<'a> KeyOp<'a> {
    pub(crate) fn read(reply: ReadReply) -> Self {
        KeyOp::Read { needs_value: true, reply }
    }

    pub(crate) fn read_metadata(reply: ReadReply) -> Self {
        KeyOp::Read { needs_value: false, reply }
    }

    pub(crate) fn rmw(rmw: Rmw<'a>) -> Self {
        KeyOp::Rmw { rmw, reply: Reply::from }
    }
}
