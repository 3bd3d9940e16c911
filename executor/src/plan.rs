//! Chooses how a command is replicated.

use gyre_commands::spec::KeyEvents;
use gyre_commands::stream::StreamReadRequest;
use gyre_commands::{CommandError, CommandSpec, Flags, Handler, KeyEnv, KeyOp, Traits};
use gyre_protocol::Args;

/// How a command outside `MULTI` runs.
pub enum ExecutionPlan<'a> {
    /// As one quorum read, blind write or compare-and-set of the key in argument 1.
    Operation(KeyOp<'a>),
    /// As one quorum read or compare-and-set of the collection in argument 1.
    Collection,
    /// As a [`Transaction`](crate::Transaction).
    Transaction,
    /// The command's handler decides, for example because it blocks or needs the connection.
    Handler,
}

impl<'a> ExecutionPlan<'a> {
    /// Chooses the plan for `command` with `args`, given the `enabled` keyspace events.
    ///
    /// # Errors
    /// The arguments of a single operation are invalid.
    #[inline]
    pub fn of(
        command: &CommandSpec,
        args: Args<'a>,
        env: &KeyEnv,
        enabled: KeyEvents,
    ) -> Result<ExecutionPlan<'a>, CommandError> {
        let has_events = command.enabled_events(enabled).is_some();
        Ok(match command.handler {
            Handler::Key(operation) if !has_events => ExecutionPlan::Operation(operation(args, env)?),
            Handler::EachKey(operation) if !has_events && args.len() == 2 => {
                ExecutionPlan::Operation(operation())
            }
            Handler::Collection(_) if !has_events => ExecutionPlan::Collection,
            _ if !may_block(command, args) && needs_transaction(command, args, enabled) => {
                ExecutionPlan::Transaction
            }
            _ => ExecutionPlan::Handler,
        })
    }
}

/// Whether `command` with `args` must run as a transaction: it is a script, accesses several keys, consists
/// of several steps, or can cause one of the `enabled` keyspace events. For a blocking command, the result
/// applies to each attempt, which accesses one key at a time however many keys the command names.
pub fn needs_transaction(command: &CommandSpec, args: Args<'_>, enabled: KeyEvents) -> bool {
    command.runs_script()
        || command.has(Traits::MULTI_STEP)
        || command.is_data_command() && !may_block(command, args) && command.keys(args).nth(1).is_some()
        || command.enabled_events(enabled).is_some() && !command.flags.contains(Flags::NO_MULTI)
}

/// Whether `command` may block. `XREAD` is the only read-only blocking command, and blocks only with `BLOCK`.
fn may_block(command: &CommandSpec, args: Args<'_>) -> bool {
    let has_block_option = || {
        StreamReadRequest::parse(&Vec::from_iter(args.from(1)), false)
            .is_ok_and(|read| read.block_ms.is_some())
    };
    command.flags.contains(Flags::BLOCKING)
        && (!command.flags.contains(Flags::READONLY) || has_block_option())
}
