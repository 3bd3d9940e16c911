//! Chooses whether a command runs as a single-key operation (a quorum read, blind write or compare-and-set)
//! or as a transaction.

use gyre_commands::rmw::{Rmw, SetCondition};
use gyre_commands::spec::NotificationFlags;
use gyre_commands::stream::StreamReadRequest;
use gyre_commands::{CommandError, CommandSpec, Flags, Handler, KeyEnv, KeyOp, Traits};
use gyre_protocol::Args;
use gyre_storage::parse_integer;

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
        enabled: NotificationFlags,
    ) -> Result<ExecutionPlan<'a>, CommandError> {
        // Keyspace events are derived from a key's state before and after the command, which requires a
        // transaction.
        let has_events = command.enabled_events(enabled).is_some();
        Ok(match command.handler {
            Handler::Key(operation) if !has_events => match operation(args, env)? {
                KeyOp::Rmw { rmw, .. } if conditionally_resets_counter(&rmw) => ExecutionPlan::Transaction,
                KeyOp::Update(_) => ExecutionPlan::Transaction,
                operation => ExecutionPlan::Operation(operation),
            },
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

/// Whether `rmw` is `SET NX` with an integer, or `INCRBYFLOAT`. Both read the key and may then overwrite it
/// with a number, while other clients may be incrementing it. They must run as transactions.
///
/// A compare-and-set that is interrupted can leave its row on a single replica. Later increments are stored
/// in separate cells and do not supersede that row, so when repair copied it to the other replicas, it would
/// discard the increments that they have acknowledged since. A transaction's rows are applied only after a
/// majority has prepared them.
fn conditionally_resets_counter(rmw: &Rmw<'_>) -> bool {
    match rmw {
        Rmw::Set { condition: SetCondition::Nx, value, .. } => parse_integer(value).is_some(),
        Rmw::AddFloat { .. } => true,
        _ => false,
    }
}

/// Whether `command` with `args` must run as a transaction: it is a script, accesses several keys, consists
/// of several steps, or can cause one of the `enabled` keyspace events. For a blocking command, the result
/// applies to each attempt. A blocking write, such as `BRPOP`, tries its keys one at a time, so that the
/// consumers of several queues do not conflict with the producers of all of them.
pub fn needs_transaction(command: &CommandSpec, args: Args<'_>, enabled: NotificationFlags) -> bool {
    let is_blocking_write = command.flags.contains(Flags::BLOCKING) && command.flags.contains(Flags::WRITE);
    command.runs_script()
        || command.has(Traits::MULTI_STEP)
        || command.is_data_command()
            && !is_blocking_write
            && !command.has(Traits::EXTERNAL)
            && command.keys(args).nth(1).is_some()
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

#[cfg(test)]
mod tests {
    use gyre_commands::table;
    use gyre_protocol::OwnedArgs;
    use gyre_storage::UnixMillis;

    use super::*;

    fn is_transaction(line: &str) -> bool {
        let args = OwnedArgs::from_slices(Vec::from_iter(line.split(' ').map(str::as_bytes)).into_iter());
        let env = KeyEnv { now: UnixMillis(1), string_bytes_max: 100 };
        let plan = ExecutionPlan::of(
            table::resolve(args.args()).unwrap(),
            args.args(),
            &env,
            NotificationFlags::default(),
        );
        matches!(plan.unwrap(), ExecutionPlan::Transaction)
    }

    #[test]
    fn a_conditional_reset_of_a_counter_runs_as_a_transaction() {
        for line in ["SETNX k 0", "SET k -5 NX EX 60", "MSETNX k 0", "INCRBYFLOAT k 1"] {
            assert!(is_transaction(line), "{line}");
        }
        for line in ["SET k token NX", "SET k 0", "SET k 0 XX", "INCR k"] {
            assert!(!is_transaction(line), "{line}");
        }
    }
}
