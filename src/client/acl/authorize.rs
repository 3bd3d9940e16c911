//! The authorization check for all commands, whether they come from a RESP connection, an HTTP request, a
//! transaction or a script. The check is repeated when a blocked command, such as `BLPOP`, resumes.

use gyre_commands::{CommandError, CommandSpec};
use gyre_protocol::Args;

use super::log::{AclLog, AclViolation};
use super::{DeniedPart, User};
use crate::client::acl::log::CommandOrigin;
use crate::worker::node::Node;

/// The reason why a user's rules do not permit a request.
#[derive(Debug)]
pub struct Denial {
    /// The part of the request that is not permitted.
    pub denied_part: DeniedPart,
    /// The explanation for the client, without an error code.
    pub message: String,
}

impl Denial {
    /// The `NOPERM` error.
    pub fn into_error(self) -> CommandError {
        CommandError::Text(format!("NOPERM {}", self.message).into())
    }
}

/// Checks whether `user` may run `command` with `args`.
///
/// # Errors
/// Returns a [`Denial`] if the user lacks a permission. The denial is recorded in `log`, together with the
/// description of the client that `describe_client` returns.
pub fn authorize(
    node: &Node,
    log: &AclLog,
    user: &User,
    (command, args): (&CommandSpec, Args<'_>),
    origin: CommandOrigin,
    describe_client: impl FnOnce() -> Vec<u8>,
) -> Result<(), Denial> {
    let Err(denied_part) = user.check(command, args) else { return Ok(()) };
    let violation =
        AclViolation::denied_request(origin, user, (command, args, denied_part), describe_client());
    log.record(node.config.load().acllog_max_len, violation, node.now().wall);
    Err(Denial { denied_part, message: user.denial_message(command, denied_part) })
}
