//! The error type of commands, and its conversion into a RESP error reply.

use std::borrow::Cow;

use gyre_protocol::Reply;

use crate::args::printable;
use crate::operation::RmwError;
use crate::reply::CollectionError;

/// The reply of a command, or the reason why it failed.
pub type CommandResult = Result<Reply, CommandError>;

/// Why a command failed.
#[derive(Clone, Debug, PartialEq)]
pub enum CommandError {
    /// A message for the client, including its error code, such as `ERR syntax error`.
    Text(Cow<'static, str>),
    /// A read-modify-write could not be applied to the key's current value.
    Rmw(RmwError),
    /// The cluster could not complete the operation, for example because too few replicas responded.
    Cluster(Failure),
    /// See [`CollectionError::InvalidOptions`].
    InvalidOptions,
}

impl CommandError {
    pub(crate) const MALFORMED_REPLY: CommandError =
        CommandError::text("ERR internal error: the key's primary returned a malformed reply");
    /// `ERR syntax error`.
    pub const SYNTAX: CommandError = CommandError::Text(Cow::Borrowed("ERR syntax error"));
    /// `ERR value is not an integer or out of range`.
    pub const NOT_AN_INTEGER: CommandError =
        CommandError::Text(Cow::Borrowed("ERR value is not an integer or out of range"));

    /// The key holds a type that the command does not support.
    pub const WRONG_TYPE: CommandError = CommandError::Rmw(RmwError::WrongType);

    pub const fn text(text: &'static str) -> CommandError {
        CommandError::Text(Cow::Borrowed(text))
    }
}

impl From<Failure> for CommandError {
    fn from(failure: Failure) -> Self {
        CommandError::Cluster(failure)
    }
}

impl From<RmwError> for CommandError {
    fn from(error: RmwError) -> Self {
        CommandError::Rmw(error)
    }
}

impl From<CommandError> for Reply {
    fn from(error: CommandError) -> Self {
        Reply::Error(match error {
            CommandError::Text(text) => text,
            CommandError::Rmw(error) => Cow::Owned(error.to_string()),
            CommandError::Cluster(failure) => Cow::Owned(failure.to_string()),
            CommandError::InvalidOptions => CollectionError::InvalidOptions.message().to_owned().into(),
        })
    }
}

impl From<CollectionError> for CommandError {
    fn from(error: CollectionError) -> Self {
        match error {
            CollectionError::WrongType => Self::WRONG_TYPE,
            CollectionError::InvalidOptions => Self::InvalidOptions,
            CollectionError::Text(text) => Self::Text(text),
        }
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
    /// The key holds a large collection that is not in memory, and the caller has asked not to wait for such
    /// a collection to be loaded from disk ([`WholeIfReady`](gyre_storage::Projection::WholeIfReady)).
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
        "UNAVAILABLE a transaction on this key is in doubt until more of its nodes are reachable, try again"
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

/// The error for a subcommand that was given too many arguments. `name` is the subcommand, and `container` is
/// the command that it belongs to. For `ACL LOG`, `container` is `ACL` and `name` is `LOG`.
pub fn too_many_arguments(container: &[u8], name: &[u8]) -> CommandError {
    let (container, name) = (printable(container).to_ascii_uppercase(), printable(name));
    text_error(format!(
        "ERR unknown subcommand or wrong number of arguments for '{name}'. Try {container} HELP."
    ))
}

/// A classification of error replies, for callers that handle some errors specially: blocking commands such
/// as `BLPOP`, and the `gyre` command-line tools.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorCode {
    WrongType,
    /// The command had no effect, and may succeed later.
    Unavailable,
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
            _ => ErrorCode::Other,
        }
    }
}
