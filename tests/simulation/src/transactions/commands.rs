//! Runs the commands of a simulated transaction with their production handlers. The simulation has no Lua
//! interpreter: the body of an `EVAL` names one of the scripts in [`AttemptKeyspace::run_script`].

use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use gyre_cluster::outcome::Outcome;
use gyre_commands::rmw::{BulkWrite, ExpiryChange, Rmw, RmwReply, STRING_BYTES_MAX, SetCondition};
use gyre_commands::{CommandError, CommandResult, Environment, Keyspace, execute};
use gyre_executor::{Attempt, AttemptHost, Transaction};
use gyre_protocol::{MemoryBudget, OwnedArgs, Reply};
use gyre_storage::{ElementId, KeyRef, Projection, Record, SpillSpace, UnixMillis};

use super::program::{integer_in, parse_command};

/// Gives commands access to the keys within one *attempt*: an optimistic execution of a batch of
/// transactions, whose writes are buffered until the commit.
struct AttemptKeyspace<'a, H: AttemptHost> {
    host: &'a H,
    attempt: &'a Attempt<H::AttemptState>,
    memory_budget: Arc<MemoryBudget>,
}

/// Runs `transaction` in `attempt`. Any error aborts the transaction: the workload's commands are all valid,
/// so an error can only be a cluster failure, such as a timeout.
pub(super) async fn run_transaction<H: AttemptHost>(
    host: &H,
    attempt: &Attempt<H::AttemptState>,
    transaction: &Transaction,
) -> Reply {
    let keyspace = AttemptKeyspace { host, attempt, memory_budget: MemoryBudget::new(1 << 30) };
    let mut replies = Vec::new();
    for (command, args) in transaction.commands() {
        let result = if command.runs_script() {
            keyspace.run_script(args).await
        } else {
            execute(&keyspace, command, args).await
        };
        match result {
            Ok(reply) if transaction.is_exec => replies.push(reply),
            Ok(reply) => return reply,
            Err(error) => {
                keyspace.abort_transaction(&error);
                return error.into();
            }
        }
        attempt.yield_if_due(host, host.time().mono).await;
    }
    Reply::Array(replies)
}

impl<H: AttemptHost> AttemptKeyspace<'_, H> {
    /// Emulates `EVAL <script name> 1 <key> <argument>`.
    async fn run_script(&self, args: &OwnedArgs) -> CommandResult {
        let args = Vec::from_iter(args.from(1).map(|arg| str::from_utf8(arg).expect("arguments are text")));
        match args[..] {
            ["add", _, key, delta] => {
                let delta: i64 = delta.parse().expect("the delta is a number");
                let sum = integer_in(&self.call(format!("GET {key}")).await?) + delta;
                self.call(format!("SET {key} {sum}")).await?;
                Ok(Reply::Integer(sum))
            }
            // Like `add`, but first writes a negative value, which no other client must ever read.
            ["add-in-steps", _, key, delta] => {
                let old = integer_in(&self.call(format!("GET {key}")).await?);
                self.call(format!("SET {key} -1")).await?;
                self.call(format!("INCRBY {key} {}", old + 1)).await?;
                self.call(format!("INCRBY {key} {delta}")).await
            }
            // Sets the key, and replies with its old and new versions so that lost updates can be detected.
            ["overwrite", _, key, value] => {
                let read = self.read(0, key.as_bytes()).await?.newest_version();
                self.call(format!("SET {key} {value}")).await?;
                let written = self.read(0, key.as_bytes()).await?.newest_version();
                let numbers = [read.hlc.0, read.node, written.hlc.0, written.node];
                Ok(Reply::Array(numbers.map(|number| Reply::Integer(number.cast_signed())).into()))
            }
            _ => unreachable!("unknown script: {args:?}"),
        }
    }

    async fn call(&self, line: String) -> CommandResult {
        let (command, args) = parse_command(&line);
        execute(self, command, &args).await
    }
}

/// The error of an operation that has not succeeded.
pub(super) fn error_of(outcome: &Outcome) -> CommandError {
    match *outcome {
        Outcome::Failed(failure) => failure.into(),
        Outcome::Rejected(error) => error.into(),
        _ => unreachable!("unexpected outcome: {outcome:?}"),
    }
}

impl<H: AttemptHost> Keyspace for AttemptKeyspace<'_, H> {
    async fn read(&self, db: u8, key: &[u8]) -> Result<Record, CommandError> {
        match self.attempt.read(self.host, KeyRef::new(db, key)).await {
            Outcome::Record(record) => Ok(record),
            other => Err(error_of(&other)),
        }
    }

    async fn read_elements(
        &self,
        key: &[u8],
        _: impl FnOnce() -> Option<Vec<ElementId>>,
    ) -> Result<Record, CommandError> {
        match self
            .attempt
            .read(self.host, KeyRef::new(0, key).with_projection(Projection::WholeIfReady))
            .await
        {
            Outcome::Record(record) => Ok(record),
            other => Err(error_of(&other)),
        }
    }

    async fn write(
        &self,
        db: u8,
        key: &[u8],
        value: Option<&[u8]>,
        expiry: Option<UnixMillis>,
    ) -> Result<(), CommandError> {
        let (condition, expiry) =
            (SetCondition::Always, expiry.map_or(ExpiryChange::Clear, ExpiryChange::At));
        let set = |value| Rmw::Set { value, encoding: None, condition, expiry, get: false };
        self.rmw(db, key, &value.map_or(Rmw::Delete, set)).await.map(drop)
    }

    async fn write_bulk(&self, db: u8, key: &[u8], write: BulkWrite) -> Result<(), CommandError> {
        Ok(self.attempt.write_bulk(self.host, KeyRef::new(db, key), write).await?)
    }

    async fn rmw(&self, db: u8, key: &[u8], rmw: &Rmw<'_>) -> Result<RmwReply, CommandError> {
        match self.attempt.rmw(self.host, KeyRef::new(db, key), rmw).await {
            Outcome::RmwDone(reply) => Ok(reply),
            other => Err(error_of(&other)),
        }
    }
}

impl<H: AttemptHost> Environment for AttemptKeyspace<'_, H> {
    fn db(&self) -> u8 {
        0
    }

    fn database_count(&self) -> usize {
        1
    }

    fn now(&self) -> UnixMillis {
        self.attempt.started_at().wall
    }

    fn random_seed(&self) -> u64 {
        self.host.time().mono.0
    }

    fn cluster_id(&self) -> u128 {
        0
    }

    fn string_bytes_max(&self) -> u64 {
        STRING_BYTES_MAX
    }

    fn memory_budget(&self) -> &Arc<MemoryBudget> {
        &self.memory_budget
    }

    fn spill_space(&self) -> &SpillSpace {
        self.host.store().spill_space()
    }

    fn is_in_transaction(&self) -> bool {
        true
    }

    fn abort_transaction(&self, error: &CommandError) {
        self.attempt.abort(error.clone().into());
    }

    fn run_as_transaction<'a>(&'a self, _: &'a OwnedArgs) -> LocalBoxFuture<'a, Reply> {
        unreachable!("the command is already in a transaction")
    }
}
