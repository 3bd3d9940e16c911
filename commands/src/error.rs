//! The error type of commands, and its conversion into a RESP error reply.

use std::borrow::Cow;

use gyre_protocol::Reply;

/// The reply of a command, or the reason why it failed.
pub type CommandResult = Result<Reply, CommandError>;

/// Why a command failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// A message for the client, including its error code, such as `ERR syntax error`.
    #[error("{0}")]
    Text(Cow<'static, str>),
    /// A read-modify-write could not be applied to the key's current value.
    #[error(transparent)]
    Rmw(#[from] RmwError),
    /// The cluster could not complete the operation, for example because too few replicas responded.
    #[error(transparent)]
    Cluster(#[from] Failure),
    /// A subcommand received invalid options. Redis's message for this error includes the command's name, so
    /// the caller, which knows that name, replaces the error.
    #[error("ERR unknown subcommand or wrong number of arguments")]
    InvalidOptions,
    /// The reply of a read is [long](crate::RangeReply), and the caller has asked to produce such a reply in pieces.
    #[error("ERR internal error: the reply is too long to be produced at once")]
    LongReply,
    /// The command has had no effect, because it is too large for an event loop. It must run again in a transaction,
    /// which can offload it to a disk thread, and can commit its rows in chunks.
    #[error("ERR internal error: the command is too large to run outside a transaction")]
    NeedsOffload,
}

impl CommandError {
    pub(crate) const MALFORMED_REPLY: CommandError =
        CommandError::text("ERR internal error: the key's primary returned a malformed reply");
    /// The command has failed because this node could not read a page of a large collection.
    pub const UNREADABLE_PAGE: CommandError =
        CommandError::text("UNAVAILABLE this node could not read the key from its disk, try again");
    /// `ERR syntax error`.
    pub const SYNTAX: CommandError = CommandError::Text(Cow::Borrowed("ERR syntax error"));
    /// `ERR value is not an integer or out of range`.
    pub const NOT_AN_INTEGER: CommandError =
        CommandError::Text(Cow::Borrowed("ERR value is not an integer or out of range"));
    pub(crate) const NOT_A_FLOAT: CommandError = CommandError::text("ERR value is not a valid float");

    /// The key holds a type that the command does not support.
    pub const WRONG_TYPE: CommandError = CommandError::Rmw(RmwError::WrongType);

    pub const fn text(text: &'static str) -> CommandError {
        CommandError::Text(Cow::Borrowed(text))
    }
}

/// The only storage errors that reach a command are those of reading a page and of using a spill file.
impl From<gyre_storage::StorageError> for CommandError {
    fn from(error: gyre_storage::StorageError) -> Self {
        let gyre_storage::StorageError::Full { detail } = error else { return CommandError::UNREADABLE_PAGE };
        text_error(format!(
            "MISCONF the command needs temporary disk space, and nothing was written ({detail}): split it, or retry later"
        ))
    }
}

impl From<CommandError> for Reply {
    fn from(error: CommandError) -> Self {
        Reply::Error(match error {
            CommandError::Text(text) => text,
            other => other.to_string().into(),
        })
    }
}

/// The reason why a read-modify-write was rejected. Displays as the error reply that the client receives.
/// The discriminant is the error's code in peer messages, so new variants go last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error, strum::FromRepr)]
#[repr(u8)]
pub enum RmwError {
    /// The key's value is not a 64-bit integer. For a counter, this refers to the value in its register.
    #[error("ERR value is not an integer or out of range")]
    NotAnInteger = 1,
    /// The sum overflows 64 bits.
    #[error("ERR increment or decrement would overflow")]
    Overflow,
    /// The value or the increment is not a number.
    #[error("ERR value is not a valid float")]
    NotAFloat,
    /// The sum of floats is not a finite number.
    #[error("ERR increment would produce NaN or Infinity")]
    NotFinite,
    /// The string would exceed its maximum length.
    #[error("ERR string exceeds maximum allowed size (proto-max-bulk-len)")]
    StringTooLong,
    /// The value is longer than `SIBLING_BYTES_MAX`.
    #[error("ERR value exceeds the maximum size of a sibling (8 MiB)")]
    SiblingTooLong,
    /// The key's type does not match the command.
    #[error("WRONGTYPE Operation against a key holding the wrong kind of value")]
    WrongType,
    /// The causal context cannot be decoded.
    #[error("BADCONTEXT the context is corrupt, truncated or forged, or belongs to another cluster")]
    BadContext,
    /// The causal context has a timestamp that is more than `max-clock-skew` ahead of the primary's clock.
    #[error(
        "BADCONTEXT the context is further ahead of the clock of the key's primary than max-clock-skew allows"
    )]
    ContextAheadOfClock,
    /// The key's name is longer than `KEY_BYTES_MAX` for a string, or longer than
    /// `COLLECTION_KEY_BYTES_MAX` for a collection.
    #[error(
        "ERR key name is too long: the limit is 65536 bytes for a string and 1024 bytes for a collection"
    )]
    KeyTooLong,
    /// The key's name is stored again with every element, and in this write those copies would exceed
    /// [`gyre_storage::REPEATED_NAME_BYTES_MAX`].
    #[error(
        "ERR key name length times number of elements exceeds 64 MiB: use a shorter name, or write fewer elements at once"
    )]
    KeyNameCopiesTooLarge,
}

impl RmwError {
    /// Whether the write exceeds one of Gyre's limits on key names. Redis has no such limits.
    pub fn exceeds_key_name_limit(self) -> bool {
        matches!(self, RmwError::KeyTooLong | RmwError::KeyNameCopiesTooLarge)
    }
}

/// Why the cluster could not complete a read, write or transaction. The variants differ in what the caller
/// may do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// Too few replicas are alive. Nothing was sent, so it is safe to retry, later or on another node.
    #[error("UNAVAILABLE needed {needed} alive {alive}")]
    Unavailable {
        /// Number of replies required.
        needed: usize,
        /// Number of replicas that this node considers alive.
        alive: usize,
    },
    /// Too many replicas have full disks. Nothing was written. Reads and deletions still work.
    #[error(
        "MISCONF the disk is full: needed {needed} replicas with free space, found {with_space}. Reads and deletions still work. \
         Writes resume when space is freed (see disk-reserve)"
    )]
    DiskFull {
        /// Number of replicas that must accept the write.
        needed: usize,
        /// Number of replicas that have free disk space.
        with_space: usize,
    },
    /// Too few replicas replied in time, or too many failed after the request was sent. If the operation was
    /// a write, it may nevertheless have been applied.
    #[error("TIMEOUT needed {needed} acknowledged {acked}")]
    Timeout {
        /// Number of replies required.
        needed: usize,
        /// Number of replies received.
        acked: usize,
    },
    /// The node has just started and has not yet compared its clock with its peers' clocks. Nothing was sent.
    #[error("UNAVAILABLE this node has not yet checked its clock against its peers, try again")]
    ClockUnverified,
    /// The key holds a large collection that is not available quickly, and the caller has asked not to wait for
    /// it ([`WholeIfReady`](gyre_storage::Projection::WholeIfReady)).
    #[error("ERR the collection is large and not in memory")]
    LargeCollection,
    /// No replica was ready to act as primary for a read-modify-write, because a node has just started or
    /// failed, or the ring is changing. Nothing was done.
    #[error("UNAVAILABLE no replica is ready to act as primary for this key, try again")]
    NoPrimary,
    /// A transaction reached its deadline before its commit was proposed, and was aborted. It had no effect.
    #[error("UNAVAILABLE the transaction could not be prepared in time and was aborted, try again")]
    TransactionAborted,
    /// Another transaction has an intent (a prepared write) on the key, and is in doubt: too few of the
    /// replicas that vote on its outcome (its Paxos acceptors) are reachable. The blocked operation had no
    /// effect.
    #[error(
        "UNAVAILABLE an earlier write of this key is in doubt until more of its nodes are reachable, try again"
    )]
    BlockedByIntent,
    /// The node has reached its limit of operations in flight. Nothing was sent.
    #[error("OVERLOADED too many operations in flight, try again")]
    Overloaded,
}

/// An error whose message is built at run time. `text` must begin with the error code, such as `ERR`.
pub fn text_error(text: String) -> CommandError {
    CommandError::Text(Cow::Owned(text))
}

/// A classification of error replies, for callers that handle some errors specially: blocking commands such
/// as `BLPOP`, and the `gyre` command-line tools.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorCode {
    WrongType,
    /// The command had no effect, and may succeed later.
    Unavailable,
    /// The command may or may not have taken effect.
    Timeout,
    BusyKey,
    NoAuth,
    NoPerm,
    WrongPass,
    /// See [`Failure::Overloaded`].
    Overloaded,
    /// A value or an argument is not a valid integer or float.
    NotANumber,
    UnknownCommand,
    /// Any other error with the code `ERR`.
    Generic,
    Other,
}

impl ErrorCode {
    /// Classifies an error that is available only as a RESP message, such as the reply of a transaction.
    pub fn decode(message: &str) -> ErrorCode {
        let number_errors = [RmwError::NotAnInteger, RmwError::NotAFloat];
        match message.split_once(' ').unwrap_or((message, "")) {
            ("WRONGTYPE", _) => ErrorCode::WrongType,
            ("UNAVAILABLE", _) => ErrorCode::Unavailable,
            ("TIMEOUT", _) => ErrorCode::Timeout,
            ("BUSYKEY", _) => ErrorCode::BusyKey,
            ("NOAUTH", _) => ErrorCode::NoAuth,
            ("NOPERM", _) => ErrorCode::NoPerm,
            ("WRONGPASS", _) => ErrorCode::WrongPass,
            ("OVERLOADED", _) => ErrorCode::Overloaded,
            // Redis gives these errors the same code, so only their messages identify them.
            ("ERR", _) if number_errors.iter().any(|error| message == error.to_string()) => {
                ErrorCode::NotANumber
            }
            ("ERR", detail) if detail.starts_with("unknown command") => ErrorCode::UnknownCommand,
            ("ERR", _) => ErrorCode::Generic,
            _ => ErrorCode::Other,
        }
    }

    /// Like [`ErrorCode::decode`], for an error that a client library has split into code and detail. An I/O
    /// error has no `code`.
    pub fn from_parts(code: Option<&str>, detail: Option<&str>) -> ErrorCode {
        code.map_or(ErrorCode::Other, |code| {
            ErrorCode::decode(&format!("{code} {}", detail.unwrap_or_default()))
        })
    }
}

/// Distinguishes only the errors after which a blocked command keeps waiting.
impl From<&CommandError> for ErrorCode {
    fn from(error: &CommandError) -> ErrorCode {
        match error {
            CommandError::Rmw(RmwError::WrongType) => ErrorCode::WrongType,
            CommandError::Cluster(
                Failure::Unavailable { .. }
                | Failure::ClockUnverified
                | Failure::NoPrimary
                | Failure::TransactionAborted
                | Failure::BlockedByIntent,
            ) => ErrorCode::Unavailable,
            CommandError::Cluster(Failure::Timeout { .. }) => ErrorCode::Timeout,
            _ => ErrorCode::Other,
        }
    }
}
