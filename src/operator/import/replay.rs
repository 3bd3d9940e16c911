//! Replays an append-only file on a temporary [staging node](super::staging), then copies the resulting keys
//! to the cluster.
//!
//! The commands of an append-only file are not idempotent, and clients must not see the intermediate values
//! that they produce. The commands therefore run on the staging node, and the cluster receives only final
//! values, in one atomic write for each key. A failed import may leave keys missing, but it leaves no key
//! with a wrong value.
//!
//! Redis expires no keys while it loads an append-only file, and the staging node must not expire any either.
//! Otherwise a key whose expiry time has passed by the time of the import would vanish during the replay, and
//! a later `INCR` in the file would recreate it without a TTL. So every expiry time on the staging
//! node is [postponed](postponed_expiry_ms) by [`POSTPONEMENT_MS`]. That amount is subtracted again when the
//! key is copied to the cluster.

use std::collections::HashSet;
use std::io::BufRead;
use std::path::Path;

use gyre_commands::args::{is_keyword, parse_text};
use gyre_commands::error::ErrorCode;
use gyre_commands::{CommandSpec, KeyFlags, ServerCommand, Traits, table};
use gyre_protocol::{Args, OwnedArgs};
use gyre_rdb::{AofReader, Error};
use redis::{Cmd, Connection, ConnectionLike, ServerError, Value};

use super::dump_connection::DumpConnection;
use super::server::{self, ExpirySource};
use super::sink::{self, Sink, is_permanent};
use super::staging::StagingNode;
use super::{ImportError, TransferSummary};
use crate::operator::status::{NodeClient, error_text, progress_bar};

/// The amount added to every expiry time on the staging node: a thousand years.
const POSTPONEMENT_MS: u64 = 1_000 * 365 * 86_400_000;
/// The latest expiry time that commands such as `PEXPIREAT` accept.
const EXPIRY_MS_MAX: u64 = i64::MAX.unsigned_abs();

/// Limits of one pipelined batch.
const BATCH_COMMANDS: usize = 1_000;
const BATCH_BYTES: usize = 1 << 20;

/// How error messages refer to the staging node.
const STAGING_NAME: &str = "the temporary node that replays the file";

/// Printed if the file contains scripts. The expiry times that a script reads have been postponed, but those
/// that it sets are not.
const SCRIPTS_WARNING: &str = "warning: the file contains scripts, and a script that reads or compares expiry \
    times may write wrong values during the replay. For an exact copy, import an RDB file or the running server";

/// A command's name and arguments.
type CommandArgs = Vec<Vec<u8>>;

/// The replay of one append-only file. Since Redis 7, an append-only file may consist of several files on
/// disk.
pub(super) struct AofReplay {
    connection: Connection,
    staging: StagingNode,
    /// The selected database.
    db: u64,
    /// Encoded commands that have not been sent yet.
    encoded_commands: Vec<u8>,
    /// The same commands in parsed form, each with the database in which it runs.
    pending_commands: Vec<(u64, OwnedArgs)>,
    has_warned_about_scripts: bool,
}

impl AofReplay {
    pub(super) fn start() -> Result<AofReplay, ImportError> {
        let staging = StagingNode::start()?;
        let connection = sink::connect(&staging.client).map_err(ImportError::staging)?;
        Ok(AofReplay {
            connection,
            staging,
            db: 0,
            encoded_commands: Vec::new(),
            pending_commands: Vec::new(),
            has_warned_about_scripts: false,
        })
    }

    /// A client for the staging node, with which the caller loads the RDB snapshot that precedes the
    /// commands. The caller must pass the expiry times of the snapshot's keys through
    /// [`postponed_expiry_ms`].
    pub(super) fn staging_client(&self) -> &NodeClient {
        &self.staging.client
    }

    /// Runs `commands`, which are read from `file`, on the staging node. As in Redis, the last command is
    /// ignored if it is truncated, and the last transaction is ignored if it has no `EXEC`.
    pub(super) fn run<R: BufRead>(
        &mut self,
        commands: AofReader<R>,
        file: &Path,
        summary: &mut TransferSummary,
    ) -> Result<(), ImportError> {
        // The commands of a transaction are collected here until `EXEC`, and then sent without `MULTI` and
        // `EXEC`, so that each gets its own reply. They need no isolation, because the staging node has no
        // other client.
        let mut transaction: Option<Vec<CommandArgs>> = None;
        for command in commands {
            let argv = match command {
                Ok(argv) => argv,
                Err(Error::Truncated) => {
                    eprintln!("{}: the last command is truncated, and is skipped", file.display());
                    break;
                }
                Err(error) => return Err(ImportError::file(file, error)),
            };
            let Some(name) = argv.first() else { continue };
            if table::lookup(name).is_some_and(CommandSpec::runs_script)
                && !std::mem::replace(&mut self.has_warned_about_scripts, true)
            {
                eprintln!("{}: {SCRIPTS_WARNING}", file.display());
            }
            if is_command(name, ServerCommand::Multi) {
                transaction.get_or_insert_default();
            } else if is_command(name, ServerCommand::Exec) {
                transaction.take().into_iter().flatten().try_for_each(|argv| self.push(argv, summary))?;
            } else if let Some(queued_commands) = &mut transaction {
                queued_commands.push(argv);
            } else {
                self.push(argv, summary)?;
            }
        }
        if transaction.is_some() {
            eprintln!("{}: the last transaction has no EXEC, and is skipped", file.display());
        }
        self.flush(summary)
    }

    /// Adds a command to the current batch, and sends the batch if it is full.
    fn push(&mut self, mut argv: CommandArgs, summary: &mut TransferSummary) -> Result<(), ImportError> {
        if let [name, db] = argv.as_slice()
            && is_command(name, ServerCommand::Select)
        {
            self.db = parse_text(db).unwrap_or(self.db);
        }
        postpone_expiry_argument(&mut argv);
        postpone_restored_fields(&mut argv);
        remove_idempotency_option(&mut argv);
        Cmd::new().arg(&argv).write_packed_command(&mut self.encoded_commands);
        self.pending_commands.push((self.db, argv.iter().collect()));
        let is_full =
            self.pending_commands.len() >= BATCH_COMMANDS || self.encoded_commands.len() >= BATCH_BYTES;
        if is_full { self.flush(summary) } else { Ok(()) }
    }

    /// Sends the pending commands to the staging node, and records their results in `summary`.
    fn flush(&mut self, summary: &mut TransferSummary) -> Result<(), ImportError> {
        if self.pending_commands.is_empty() {
            return Ok(());
        }
        let replies =
            self.connection.req_packed_commands(&self.encoded_commands, 0, self.pending_commands.len());
        self.encoded_commands.clear();
        for ((db, command), reply) in
            self.pending_commands.drain(..).zip(replies.map_err(ImportError::staging)?)
        {
            let args = command.args();
            let label = || args.iter().take(2).collect::<Vec<_>>().join(&b' ');
            // `has_diverged` means that the keys which the command writes may now have different values on
            // the staging node than they had in Redis. Such keys are not copied to the cluster.
            let (mut reason, has_diverged) = match reply {
                // A transient error aborts the replay. So does a rejected `SELECT`, because the following
                // commands would change the wrong database.
                Value::ServerError(error)
                    if !is_permanent(&error) || is_command(args.arg(0), ServerCommand::Select) =>
                {
                    return Err(ImportError::staging(super::failure_line(
                        &label(),
                        &error_text(&error.into()),
                    )));
                }
                _ if reads_incomplete_key(db, args, &summary.incomplete_keys) => {
                    ("the command reads a key that could not be imported".into(), true)
                }
                Value::ServerError(error) => (sink::error_text(&error), !fails_in_redis_too(&error)),
                _ => {
                    summary.commands_replayed += 1;
                    continue;
                }
            };
            for (db, key) in written_keys(db, args).into_iter().filter(|_| has_diverged) {
                reason += &match key == args.arg(1) {
                    true => format!("; the key (in database {db}) is not imported"),
                    false => format!("; key {} (in database {db}) is not imported", key.escape_ascii()),
                };
                summary.incomplete_keys.insert((db, key.to_vec()));
            }
            if has_diverged && table::find_by_args(args).is_some_and(CommandSpec::runs_script) {
                reason += "; if the script writes keys that it does not declare, those keys are imported \
                           without the script's changes";
            }
            summary.record_failure(&label(), &reason);
        }
        Ok(())
    }

    /// Copies all function libraries and keys to `target`, except for `incomplete_keys`, which could not be
    /// imported completely. With `keep_existing`, existing keys are not replaced.
    pub(super) fn copy_to(
        mut self,
        target: &NodeClient,
        keep_existing: bool,
        incomplete_keys: &HashSet<(u64, Vec<u8>)>,
    ) -> Result<TransferSummary, ImportError> {
        let (connection, mut summary) = (&mut self.connection, TransferSummary::default());
        for library in server::libraries(connection).map_err(ImportError::staging)? {
            sink::load_library(target, &library, &mut summary)?;
        }
        let (databases, key_count) = server::databases(connection).map_err(ImportError::staging)?;
        let (mut sink, bar) =
            (Sink::open(target, keep_existing)?, progress_bar(key_count, server::PROGRESS_TEMPLATE));
        let connection = &mut DumpConnection::to_node(&self.staging.client).map_err(ImportError::staging)?;
        for db in databases {
            server::for_each_key(connection, STAGING_NAME, (db, ExpirySource::Absolute), &bar, |mut key| {
                if !incomplete_keys.is_empty() && incomplete_keys.contains(&(db, key.name.clone())) {
                    return Ok(());
                }
                // Undo the postponement of the expiry time, with two exceptions. An expiry time that a
                // script has set was never postponed. An expiry time that equals `EXPIRY_MS_MAX` was
                // capped when it was postponed, so its original value is unknown.
                let is_postponed = |expiry_ms: &u64| (POSTPONEMENT_MS..EXPIRY_MS_MAX).contains(expiry_ms);
                let original = |expiry_ms| {
                    if is_postponed(&expiry_ms) { expiry_ms - POSTPONEMENT_MS } else { expiry_ms }
                };
                key.expiry_ms = key.expiry_ms.map(original);
                key.payload = key.payload.map_field_expiries(original).map_err(ImportError::payload)?;
                key.queue_write(db, &mut sink)
            })?;
        }
        bar.finish_and_clear();
        summary.add(sink.drain()?);
        Ok(summary)
    }
}

/// Postpones the field expiry times in the payload of a `RESTORE`.
fn postpone_restored_fields(argv: &mut [Vec<u8>]) {
    if let [name, _, _, payload, ..] = argv
        && is_keyword(name, "restore")
        && let Ok(mut hash @ gyre_rdb::Value::ExpiringHash(_)) =
            gyre_rdb::restore(payload, u64::from(u32::MAX))
    {
        hash.map_field_expiries(postponed_expiry_ms);
        *payload = gyre_rdb::dump(&hash);
    }
}

/// Removes `IDMP` or `IDMPAUTO` from an `XADD`. Redis logs the option with the generated ID, which a client may not send.
fn remove_idempotency_option(argv: &mut CommandArgs) {
    if !argv.first().is_some_and(|name| is_keyword(name, "xadd")) {
        return;
    }
    let mut index = 2;
    while let Some(option) = argv.get(index).map(|option| option.to_ascii_uppercase()) {
        let has_operator = argv.get(index + 1).is_some_and(|next| next == b"=" || next == b"~");
        match option.as_slice() {
            b"IDMP" => drop(argv.drain(index..argv.len().min(index + 3))),
            b"IDMPAUTO" => drop(argv.drain(index..argv.len().min(index + 2))),
            b"MAXLEN" | b"MINID" | b"LIMIT" => index += 2 + usize::from(has_operator),
            b"NOMKSTREAM" | b"KEEPREF" | b"DELREF" | b"ACKED" => index += 1,
            _ => break,
        }
    }
}

/// The postponed expiry time that is stored on the staging node in place of the real one, `expiry_ms`.
pub(super) fn postponed_expiry_ms(expiry_ms: u64) -> u64 {
    expiry_ms.saturating_add(POSTPONEMENT_MS).min(EXPIRY_MS_MAX)
}

/// The database and name of each key that the command `args` may change when it runs with database `db`
/// selected.
pub(super) fn written_keys(db: u64, args: Args<'_>) -> Vec<(u64, &[u8])> {
    // For an unknown command, assume the common case: the first argument is the key.
    let Some(command) = table::find_by_args(args) else {
        return Vec::from_iter(args.get(1).map(|key| (db, key)));
    };
    let keys = command
        .keys(args)
        .filter(|(_, flags)| !flags.contains(KeyFlags::RO) || command.has(Traits::WRITES_READ_ONLY_KEYS));
    let mut keys = Vec::from_iter(keys.map(|(index, _)| (db, args.arg(index))));
    if let Some(target_db) = command.target_db_argument(args).and_then(parse_text)
        && let Some((_, key)) = keys.pop()
    {
        // The only key of a command such as MOVE is both its source and its destination.
        keys.extend(command.keys(args).nth(1).is_none().then_some((db, key)));
        keys.push((target_db, key));
    }
    keys
}

/// Whether the command `args` reads one of `incomplete_keys` and writes a key that is not among them. The
/// written key may then get a wrong value too.
fn reads_incomplete_key(db: u64, args: Args<'_>, incomplete_keys: &HashSet<(u64, Vec<u8>)>) -> bool {
    let is_incomplete = |db: u64, key: &[u8]| incomplete_keys.contains(&(db, key.to_vec()));
    let Some(command) = table::find_by_args(args).filter(|_| !incomplete_keys.is_empty()) else {
        return false;
    };
    command
        .keys(args)
        .any(|(index, flags)| flags.contains(KeyFlags::ACCESS) && is_incomplete(db, args.arg(index)))
        && written_keys(db, args).into_iter().any(|(db, key)| !is_incomplete(db, key))
}

/// Whether `error` was caused by the type or content of the key's value. Redis rejects such a command too,
/// and leaves the key unchanged, so the value on the staging node is still correct.
fn fails_in_redis_too(error: &ServerError) -> bool {
    matches!(sink::error_code(error), ErrorCode::WrongType | ErrorCode::NotANumber)
}

/// If the command `argv` has an expiry time or a TTL among its arguments, postpones it. TTLs must be
/// postponed too, because the options `GT` and `LT` compare the new expiry with the key's current expiry,
/// which is already postponed.
fn postpone_expiry_argument(argv: &mut [Vec<u8>]) {
    let command: OwnedArgs = argv.iter().collect();
    if let Some(spec) = table::find_by_args(command.args())
        && let Some((index, unit_ms)) = spec.expiry_argument(command.args())
        && let Some(time) = argv.get_mut(index)
    {
        // A negative time is in the past, so treat it as 0.
        let expiry_ms = parse_text::<u64>(time).unwrap_or(0).saturating_mul(unit_ms);
        *time = (postponed_expiry_ms(expiry_ms) / unit_ms).to_string().into_bytes();
    }
}

fn is_command(name: &[u8], command: ServerCommand) -> bool {
    table::lookup(name).is_some_and(|spec| spec.is(command))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_logged_xadd_loses_only_its_idempotency_option() {
        let mut argv: CommandArgs =
            "XADD IDMP MAXLEN = 5 IDMP p i 1-0 IDMP v".split(' ').map(Vec::from).collect();
        remove_idempotency_option(&mut argv);
        assert_eq!(argv.join(&b' '), b"XADD IDMP MAXLEN = 5 1-0 IDMP v");
    }

    #[test]
    fn expiry_times_and_ttls_are_postponed() {
        for (line, expected) in [
            ("SET k v", "SET k v"),
            ("SET k v PX 5", "SET k v PX 31536000000005"),
            ("SET k ex PX 1 PX 5", "SET k ex PX 1 PX 31536000000005"),
            ("GETEX k EX 1", "GETEX k EX 31536000001"),
            ("EXPIRE k 1 GT", "EXPIRE k 31536000001 GT"),
            ("SETEX k 1 v", "SETEX k 31536000001 v"),
            ("RESTORE k 7 d", "RESTORE k 31536000000007 d"),
            ("SET k v PXAT 5", "SET k v PXAT 31536000000005"),
            ("set k v exat 5 nx", "set k v exat 31536000005 nx"),
            ("PEXPIREAT k -5", "PEXPIREAT k 31536000000000"),
            ("PEXPIREAT k 18446744073709551615", "PEXPIREAT k 9223372036854775807"),
            ("EXPIREAT k 1 GT", "EXPIREAT k 31536000001 GT"),
            ("RESTORE k 7 d ABSTTL", "RESTORE k 31536000000007 d ABSTTL"),
            ("RESTORE-ASKING k 7 d ABSTTL", "RESTORE-ASKING k 31536000000007 d ABSTTL"),
            ("RESTORE k 0 d ABSTTL", "RESTORE k 0 d ABSTTL"),
            ("PEXPIREAT", "PEXPIREAT"),
        ] {
            let mut argv: CommandArgs = line.split(' ').map(|arg| arg.as_bytes().to_vec()).collect();
            postpone_expiry_argument(&mut argv);
            assert_eq!(argv.join(&b' '), expected.as_bytes(), "{line}");
        }
    }
}
