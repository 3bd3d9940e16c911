//! Access control lists (ACLs): the users and their permissions, this node's copy of the users, and the log
//! of denied requests.
//!
//! [`User`] and [`Selector`](selector::Selector) only hold and evaluate rules. The users are stored in a
//! replicated key that no client can access, so all nodes apply the same rules. [`Users`] is this node's copy
//! of that key.

mod authorize;
pub mod log;
pub mod selector;
#[cfg(test)]
mod tests;
pub mod user;
pub mod users;

pub use authorize::{Denial, authorize};
pub use log::CommandOrigin;
pub use selector::DeniedPart;
pub use user::{DEFAULT_USER_NAME, User, UserId};
pub use users::Users;

/// Why a rule of `ACL SETUSER` is rejected. The messages are those that Redis uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RuleError {
    /// The rule names a command or category that does not exist.
    #[error("Unknown command or category name in ACL")]
    UnknownCommandOrCategory,
    #[error("Syntax error")]
    Syntax,
    #[error(
        "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does not have any effect. \
         Try 'resetkeys' to start with an empty list of patterns"
    )]
    PatternAfterAllKeys,
    #[error(
        "Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid and does not have any \
         effect. Try 'resetchannels' to start with an empty list of channels"
    )]
    PatternAfterAllChannels,
    #[error("The password you are trying to remove from the user does not exist")]
    NoSuchPassword,
    #[error(
        "The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters"
    )]
    InvalidPasswordHash,
    /// The rule restricts the first argument of a subcommand, as in `+config|get|name`.
    #[error("Allowing first-arg of a subcommand is not supported")]
    ArgumentOfSubcommand,
}
