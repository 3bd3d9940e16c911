//! Writes keys to the cluster in pipelined batches over several connections.
//!
//! Strings are written with `SET`, which is fastest, and all other types with `RESTORE`. Both are idempotent,
//! so a batch is retried after a transient error or a lost connection.

use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender, SyncSender};
use std::thread;
use std::time::Duration;

use gyre_commands::error::ErrorCode;
use parking_lot::Mutex;
use redis::{Cmd, ConnectionLike, ServerError, Value};

use super::large::LargeCollection;
use super::payload::Payload;
use super::socket::IO_TIMEOUT;
use super::{ImportError, TransferSummary};
use crate::operator::status::{CliError, NodeClient};

/// Number of writer threads, each of which has its own connection.
const CONNECTIONS: usize = 8;
/// A batch is full once it has this many keys, or [`BATCH_BYTES`] bytes of commands.
const BATCH_KEYS: usize = 256;
const BATCH_BYTES: usize = 128 << 10;
/// Larger batches are written one at a time, because a node needs several times the size of each one in memory.
const CONCURRENT_BATCH_BYTES_MAX: usize = 2 * BATCH_BYTES;
/// Maximum number of attempts to write a batch. The pause between attempts grows by [`BACKOFF_STEP`] each
/// time, so the pauses total 45 seconds.
const ATTEMPTS_MAX: u32 = 10;
const BACKOFF_STEP: Duration = Duration::from_secs(1);

/// The value of a key.
#[derive(Clone, Copy, Debug)]
pub(super) enum ImportValue<'a> {
    String(&'a [u8]),
    /// A `DUMP` payload.
    DumpPayload(&'a [u8]),
}

/// Commands that are sent in one pipeline. Each writes one key, and all keys are in the same database.
#[derive(Debug, Default)]
struct Batch {
    db: u64,
    keys: Vec<Vec<u8>>,
    commands: Vec<u8>,
    /// If set, the batch has one key, and no commands.
    large: Option<LargeCollection>,
}

/// A batch, and where to report its failure. Dropping the sender reports its completion.
type QueuedBatch = (Batch, Sender<CliError>);

/// The destination of imported keys. It groups the commands that write the keys into batches, and several
/// writer threads send the batches to one node of the cluster.
pub struct Sink {
    keep_existing: bool,
    batch: Batch,
    queue: SyncSender<QueuedBatch>,
    failures: (Sender<CliError>, Receiver<CliError>),
    summary: Arc<Mutex<TransferSummary>>,
}

impl Sink {
    /// Starts the writer threads, each with its own connection to `target`. With `keep_existing`, keys that
    /// already exist in the cluster are not replaced.
    pub fn open(target: &NodeClient, keep_existing: bool) -> Result<Sink, ImportError> {
        // The queue is bounded, so the thread that reads the source blocks if the writer threads fall behind.
        let (queue, batches) = mpsc::sync_channel(CONNECTIONS);
        let (batches, summary, large_batch_lock) =
            (Arc::new(Mutex::new(batches)), Arc::default(), Arc::default());

        for _ in 0..CONNECTIONS {
            let (batches, summary, large_batch_lock) =
                (Arc::clone(&batches), Arc::clone(&summary), Arc::clone(&large_batch_lock));
            let mut writer = BatchWriter { target: target.clone(), connection: connect(target)?, summary };
            thread::spawn(move || writer.run(&batches, &large_batch_lock));
        }
        Ok(Sink { keep_existing, batch: Batch::default(), queue, failures: mpsc::channel(), summary })
    }

    /// Queues the write of a key that expires at the Unix time `expiry_ms`. The expiry time is absolute, so a
    /// retry does not extend the key's lifetime.
    pub(super) fn queue_key(
        &mut self,
        db: u64,
        key: &[u8],
        expiry_ms: Option<u64>,
        value: ImportValue<'_>,
    ) -> Result<(), ImportError> {
        if let ImportValue::DumpPayload(payload) = value
            && payload.len() >= gyre_rdb::LARGE_PAYLOAD_BYTES_MIN
        {
            return self.write_large(db, key, expiry_ms, Payload::Memory(payload.to_vec()));
        }
        self.queue_command(db, key, &command(key, expiry_ms, value, self.keep_existing))
    }

    /// Like [`Sink::queue_key`] for a large value, but waits for the write. Several such writes at a time would multiply
    /// the memory that the node needs.
    pub(super) fn write_large(
        &mut self,
        db: u64,
        key: &[u8],
        expiry_ms: Option<u64>,
        payload: Payload,
    ) -> Result<(), ImportError> {
        self.flush()?;
        let large = LargeCollection { payload, expiry_ms, keep_existing: self.keep_existing };
        self.batch = Batch { db, keys: vec![key.to_vec()], commands: Vec::new(), large: Some(large) };
        self.wait()
    }

    /// Queues `command`, which writes `key` in database `db`. The command must be idempotent, because it may
    /// be executed more than once.
    pub fn queue_command(&mut self, db: u64, key: &[u8], command: &Cmd) -> Result<(), ImportError> {
        let is_full = self.batch.keys.len() >= BATCH_KEYS || self.batch.commands.len() >= BATCH_BYTES;
        if is_full || self.batch.db != db {
            self.flush()?;
        }
        self.batch.db = db;
        command.write_packed_command(&mut self.batch.commands);
        self.batch.keys.push(key.to_vec());
        Ok(())
    }

    /// Passes the current batch to the writer threads. Fails if an earlier batch has failed.
    fn flush(&mut self) -> Result<(), ImportError> {
        let batch = std::mem::take(&mut self.batch);
        if !batch.keys.is_empty() {
            // This fails only if all threads have reported a failure.
            let _ = self.queue.send((batch, self.failures.0.clone()));
        }
        self.failures.1.try_recv().map_or(Ok(()), |error| Err(error.into()))
    }

    fn wait(&mut self) -> Result<(), ImportError> {
        self.flush()?;
        let (sender, failures) = std::mem::replace(&mut self.failures, mpsc::channel());
        drop(sender);
        failures.recv().map_or(Ok(()), |error| Err(error.into()))
    }

    /// Waits until all queued writes have completed. Returns the results since the previous call.
    pub fn drain(&mut self) -> Result<TransferSummary, ImportError> {
        self.wait()?;
        Ok(std::mem::take(&mut self.summary.lock()))
    }
}

/// The command that writes a key.
fn command(key: &[u8], expiry_ms: Option<u64>, value: ImportValue<'_>, keep_existing: bool) -> Cmd {
    // Replace an expiry time of 0 by 1, because `SET` rejects 0, and `RESTORE` takes it to mean that the key
    // never expires.
    let expiry_ms = expiry_ms.map(|at_ms| at_ms.max(1));
    match value {
        ImportValue::String(string) => {
            let mut set = redis::cmd("SET");
            set.arg(key).arg(string);
            set.arg(expiry_ms.map(|at_ms| ("PXAT", at_ms))).arg(keep_existing.then_some("NX"));
            set
        }
        ImportValue::DumpPayload(payload) => {
            let mut restore = redis::cmd("RESTORE");
            restore.arg(key).arg(expiry_ms.unwrap_or(0)).arg(payload);
            restore.arg(expiry_ms.map(|_| "ABSTTL")).arg((!keep_existing).then_some("REPLACE"));
            restore
        }
    }
}

/// Connects to `target`, with read and write timeouts that are long enough for slow commands.
pub fn connect(target: &NodeClient) -> Result<redis::Connection, CliError> {
    let connection = target.connect()?;
    let result =
        connection.set_read_timeout(Some(IO_TIMEOUT)).and(connection.set_write_timeout(Some(IO_TIMEOUT)));
    result.map_err(|error| target.error(&error))?;
    Ok(connection)
}

/// Loads a function library into `target`, replacing any library of the same name.
pub(super) fn load_library(
    target: &NodeClient,
    source_code: &[u8],
    summary: &mut TransferSummary,
) -> Result<(), ImportError> {
    let mut load = redis::cmd("FUNCTION");
    load.arg("LOAD").arg("REPLACE").arg(source_code);
    let replies = connect(target)?.req_packed_commands(&load.get_packed_command(), 0, 1);
    if let Some(Value::ServerError(error)) = replies.map_err(|error| target.error(&error))?.first() {
        let name = source_code.split(|byte| *byte == b'\n').next().unwrap_or_default();
        summary.record_failure(name, &error_text(error));
    }
    Ok(())
}

/// The state of one writer thread, which takes batches from the queue and sends them over its own connection.
struct BatchWriter {
    target: NodeClient,
    connection: redis::Connection,
    summary: Arc<Mutex<TransferSummary>>,
}

impl BatchWriter {
    fn run(&mut self, batches: &Mutex<Receiver<QueuedBatch>>, large_batch_lock: &Mutex<()>) {
        loop {
            let next_batch = batches.lock().recv();
            let Ok((batch, failures)) = next_batch else { return };
            let _guard = (batch.commands.len() > CONCURRENT_BATCH_BYTES_MAX).then(|| large_batch_lock.lock());
            let mut attempts = 1;
            while let Err(error) = self.write(&batch, attempts > 1) {
                if attempts == ATTEMPTS_MAX {
                    return drop(failures.send(error));
                }
                if attempts == 1 {
                    eprintln!("retrying: {error}");
                }
                thread::sleep(BACKOFF_STEP * attempts);
                attempts += 1;
            }
        }
    }

    /// Sends `commands`, an encoded pipeline of `count` commands, and returns the replies. If this returns an
    /// error, the caller should send the commands again.
    fn send_pipeline(&mut self, commands: &[u8], count: usize) -> Result<Vec<Value>, CliError> {
        let replies = self.connection.req_packed_commands(commands, 0, count);
        let replies = replies.map_err(|error| self.target.error(&error))?;
        for reply in &replies {
            if let Value::ServerError(error) = reply
                && !is_permanent(error)
            {
                return Err(self.target.error(&error.clone().into()));
            }
        }
        Ok(replies)
    }

    fn write_large(&self, db: u64, key: &[u8], large: &LargeCollection) -> Result<Value, CliError> {
        let connection = &mut connect(&self.target)?;
        let restore = command(key, large.expiry_ms, ImportValue::DumpPayload(b""), large.keep_existing);
        let result = redis::cmd("SELECT")
            .arg(db)
            .exec(connection)
            .and_then(|()| large.write(connection, key, &restore));
        result.or_else(|error| {
            let transient_error = self.target.error(&error);
            ServerError::try_from(error)
                .ok()
                .filter(is_permanent)
                .map(Value::ServerError)
                .ok_or(transient_error)
        })
    }

    /// Writes one batch. If this returns an error, the caller should retry the batch.
    fn write(&mut self, batch: &Batch, is_retry: bool) -> Result<(), CliError> {
        // Reconnect for a retry. After a timeout, the old connection may hold half a request, or late replies
        // that would be mistaken for new ones.
        if is_retry {
            self.connection = connect(&self.target)?;
        }
        // Send `SELECT` separately: if it were rejected in the pipeline, the following commands would go to
        // the wrong database.
        let select_replies =
            self.send_pipeline(&redis::cmd("SELECT").arg(batch.db).get_packed_command(), 1)?;
        if let Some(Value::ServerError(error)) = select_replies.first() {
            let reason = format!("database {}: {}", batch.db, error_text(error));
            batch.keys.iter().for_each(|key| self.summary.lock().record_failure(key, &reason));
            return Ok(());
        }
        let replies = match (&batch.large, &batch.keys[..]) {
            (Some(large), [key]) => vec![self.write_large(batch.db, key, large)?],
            _ => self.send_pipeline(&batch.commands, batch.keys.len())?,
        };
        let mut summary = self.summary.lock();
        for (key, reply) in batch.keys.iter().zip(&replies) {
            match reply {
                Value::ServerError(error) if error_code(error) == ErrorCode::BusyKey => {
                    summary.keys_skipped += 1;
                }
                Value::ServerError(error) => summary.record_key_failure(batch.db, key, &error_text(error)),
                Value::Nil => summary.keys_skipped += 1,
                _ => summary.keys_written += 1,
            }
        }
        Ok(())
    }
}

/// Whether the error is permanent, so that a retry would fail in the same way.
pub(super) fn is_permanent(error: &ServerError) -> bool {
    use ErrorCode::{BusyKey, Generic, NoPerm, NotANumber, UnknownCommand, WrongType};
    matches!(error_code(error), BusyKey | Generic | NoPerm | NotANumber | UnknownCommand | WrongType)
}

pub(super) fn error_code(error: &ServerError) -> ErrorCode {
    ErrorCode::from_parts(Some(error.code()), error.details())
}

/// The server's error message.
pub(super) fn error_text(error: &ServerError) -> String {
    error.details().unwrap_or(error.code()).to_string()
}

#[cfg(test)]
mod tests {
    use gyre_commands::error::Failure;

    use super::*;

    #[test]
    fn only_transient_errors_are_retried() {
        for (message, code, expected) in [
            (&*Failure::Overloaded.to_string(), ErrorCode::Overloaded, false),
            ("OVERLOADED with any message", ErrorCode::Overloaded, false),
            ("TIMEOUT needed 2 acknowledged 1", ErrorCode::Timeout, false),
            ("ERR unknown command 'try again'", ErrorCode::UnknownCommand, true),
            ("ERR value is not a valid float", ErrorCode::NotANumber, true),
            ("ERR syntax error", ErrorCode::Generic, true),
            ("NOPERM", ErrorCode::NoPerm, true),
        ] {
            let reply = redis::parse_redis_value(format!("-{message}\r\n").as_bytes());
            let Ok(Value::ServerError(error)) = reply else { panic!("{reply:?}") };
            assert_eq!((error_code(&error), is_permanent(&error)), (code, expected), "{message}");
        }
    }

    #[test]
    fn keys_are_written_with_idempotent_commands() {
        let command_text = |expiry, value, keep_existing| {
            let packed = command(b"k", expiry, value, keep_existing).get_packed_command();
            let text = String::from_utf8(packed).unwrap();
            text.split("\r\n").skip(2).step_by(2).collect::<Vec<_>>().join(" ")
        };
        let (string, dumped) = (ImportValue::String(b"v"), ImportValue::DumpPayload(b"d"));
        assert_eq!(command_text(None, string, false), "SET k v");
        assert_eq!(command_text(Some(5), string, true), "SET k v PXAT 5 NX");
        assert_eq!(command_text(Some(0), string, false), "SET k v PXAT 1");
        assert_eq!(command_text(None, dumped, false), "RESTORE k 0 d REPLACE");
        assert_eq!(command_text(Some(5), dumped, true), "RESTORE k 5 d ABSTTL");
        assert_eq!(command_text(Some(0), dumped, false), "RESTORE k 1 d ABSTTL REPLACE");
    }
}
