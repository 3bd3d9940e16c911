//! The error type of commands, and its conversion into a RESP error reply.

use std::borrow::Cow;

use gyre_cluster::outcome::Failure;
use gyre_cluster::rmw::RmwError;
use gyre_protocol::Reply;

/// Why a command failed.
#[derive(Clone, Debug, PartialEq)]
pub enum CommandError {
    /// A message for the client, including its error code, such as `ERR syntax error`.
    Text(Cow<'static, str>),
    /// A read-modify-write could not be applied to the key's current value.
    Rmw(RmwError),
    /// The cluster could not complete the operation, for example because too few replicas responded.
    Cluster(Failure),
    /// The command has had no effect, and must run again in a transaction, because it needs several writes.
    NeedsTransaction,
}

impl CommandError {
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
            CommandError::NeedsTransaction => Cow::Borrowed("ERR this command must run in a transaction"),
        })
    }
}
