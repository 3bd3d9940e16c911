//! Applies the snapshots and the command stream of one shard to the cluster.

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::io::{BufReader, Seek};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver};
use std::time::Instant;
use std::{iter, thread};

use gyre_commands::args::parse_text;
use gyre_commands::table;
use gyre_protocol::OwnedArgs;
use gyre_rdb::{AofReader, FileItem, RdbReader};
use gyre_storage::SlotSet;
use gyre_storage::key::slot_of;
use parking_lot::Mutex;
use redis::{Connection, RedisResult, Value};

use super::batch::{Key, Write, dirty_keys, keys_to_probe};
use super::link::{OUTAGE_DURATION_MAX, RETRY_INTERVAL, Session};
use super::progress::{Position, Progress};
use crate::operator::import::dump_connection::DumpConnection;
use crate::operator::import::files::{DECODED_BYTES_MAX, queue_entry};
use crate::operator::import::server::{
    DumpedKey, ExpirySource, copy_libraries, database_sizes, for_each_page,
};
use crate::operator::import::sink::{self, Sink, load_library};
use crate::operator::import::source::Shard;
use crate::operator::import::{ImportError, TransferSummary};
use crate::operator::status::NodeClient;

/// The limits of the commands that are replayed in one round trip.
const BATCH_COMMANDS: usize = 2_048;
const BATCH_BYTES: u64 = 1 << 20;
/// The number of keys that are copied in one round trip.
const COPIED_KEYS: usize = 128;
/// Allows for the clock skew between the cluster's nodes.
const EXPIRY_MARGIN_MS: u64 = 2_000;

/// The state of the replication of one shard.
pub(super) struct Applier {
    shard: Shard,
    target: NodeClient,
    progress: Arc<Mutex<Progress>>,
    /// Each connection is `None` after an error.
    source: Option<DumpConnection>,
    cluster: Option<Connection>,
    sink: Sink,
    expiry_source: ExpirySource,
    database_count: u64,
    position: Position,
    /// The writes up to `position` that have yet to be applied.
    writes: Vec<Write>,
    /// For each key that is [ahead](super::batch), the offset that its copy reflects.
    ahead: HashMap<Key, u64>,
    /// The size of `ahead` when it was last pruned.
    pruned_len: usize,
    /// A previous run of the importer may have applied the commands up to this offset.
    unknown_until: u64,
    summary: TransferSummary,
}

/// The replication offset in a reply to `ROLE`, from a master or a replica. Fails if a replica has lost its master.
pub(super) fn role_offset(role: &[Value]) -> RedisResult<u64> {
    let offset = role.iter().rfind(|item| matches!(item, Value::Int(0..)));
    Ok(redis::from_redis_value_ref(offset.unwrap_or(&Value::Nil))?)
}

impl Applier {
    /// Also checks that the source permits everything that a copy needs.
    pub(super) fn new(
        shard: Shard,
        target: &NodeClient,
        progress: Arc<Mutex<Progress>>,
    ) -> Result<Applier, ImportError> {
        let expiry_source = ExpirySource::of(&mut shard.connect()?);
        let mut source = shard.connect_for_dumps()?;
        let own_name = (0u64..)
            .map(|number| format!("gyre-import:{number}").into_bytes())
            .find(|name| shard.slots.is_empty() || shard.slots.contains(slot_of(name)));
        let probe =
            fetch(&mut source, expiry_source, &[(shard.only_db.unwrap_or(0), own_name.unwrap_or_default())])
                .map_err(shard.error())?;
        Ok(Applier {
            shard,
            target: target.clone(),
            progress,
            source: Some(source),
            cluster: None,
            sink: Sink::open(target, false)?,
            expiry_source,
            database_count: database_sizes(target)?.len() as u64,
            position: Position::default(),
            writes: Vec::new(),
            ahead: HashMap::new(),
            pruned_len: 0,
            unknown_until: probe.first().map_or(0, |(offset, _)| *offset),
            summary: TransferSummary::default(),
        })
    }

    /// Applies `sessions` until the link ends.
    pub(super) fn run(mut self, sessions: Receiver<Session>) -> Result<(), ImportError> {
        for Session { snapshot, start, commands } in sessions {
            let (sender, parsed) = mpsc::sync_channel(BATCH_COMMANDS);
            thread::spawn(move || {
                AofReader::new(BufReader::new(commands), DECODED_BYTES_MAX)
                    .try_for_each(|command| sender.send(command))
            });
            self.position = start;
            if let Some(snapshot) = snapshot {
                self.import_snapshot(&snapshot)?;
            }
            self.follow(&parsed)?;
            self.progress.lock().applied = None;
        }
        Ok(())
    }

    fn import_snapshot(&mut self, mut snapshot: &File) -> Result<(), ImportError> {
        let name = self.shard.name();
        let to_error = |error: gyre_rdb::Error| ImportError::Server {
            name: name.clone(),
            reason: format!("cannot read the snapshot: {error}"),
        };
        let mut open = move || {
            snapshot.rewind()?;
            RdbReader::open(BufReader::new(snapshot), DECODED_BYTES_MAX)
        };
        open().and_then(|mut items| items.try_for_each(|item| item.map(drop))).map_err(to_error)?;
        (self.unknown_until, self.writes) = (0, Vec::new());
        self.clear(None)?;
        for item in open().map_err(to_error)? {
            match item.map_err(to_error)? {
                FileItem::Library(source) => {
                    retry(|| load_library(&self.target, &source, &mut self.summary))?;
                }
                FileItem::Entry(entry) if self.shard.includes_db(entry.db) => {
                    queue_entry(&mut self.sink, &mut self.summary, &entry, entry.expiry_ms)?;
                }
                FileItem::LargeEntry(entry) if self.shard.includes_db(entry.db) => {
                    self.sink.write_large(entry.db, &entry.key, entry.expiry_ms, entry.value)?;
                }
                FileItem::Entry(_) | FileItem::LargeEntry(_) => {}
            }
        }
        eprintln!("{name}: imported the snapshot; following the command stream");
        Ok(())
    }

    /// Applies `commands` until the session ends.
    fn follow(
        &mut self,
        commands: &Receiver<Result<Vec<Vec<u8>>, gyre_rdb::Error>>,
    ) -> Result<(), ImportError> {
        loop {
            self.apply_writes()?;
            {
                let progress = &mut *self.progress.lock();
                progress.applied = Some(self.position.clone());
                progress.summary.add(std::mem::take(&mut self.summary));
            }
            let (Ok(first), end) = (commands.recv(), self.position.offset + BATCH_BYTES) else {
                return Ok(());
            };
            for command in iter::once(first).chain(commands.try_iter()).take(BATCH_COMMANDS) {
                let args: OwnedArgs = match command {
                    Ok(args) => args.iter().collect(),
                    Err(gyre_rdb::Error::Truncated) => return Ok(()),
                    Err(error) => {
                        return Err(ImportError::Server {
                            name: self.shard.name(),
                            reason: format!("cannot read the command stream: {error}"),
                        });
                    }
                };
                if args.get(0).eq_ignore_ascii_case(b"swapdb") {
                    self.progress.lock().needs_snapshot = true;
                    return Ok(());
                }
                self.position.offset += encoded_len(&args);
                self.add(args)?;
                if self.position.offset >= end {
                    break;
                }
            }
        }
    }

    /// Adds a command to the batch, or applies it at once if it concerns more than some keys.
    fn add(&mut self, args: OwnedArgs) -> Result<(), ImportError> {
        let (db, offset, name) = (self.position.db, self.position.offset, args.get(0).to_ascii_lowercase());
        match &name[..] {
            b"select" => self.position.db = parse_text(args.get(1)).unwrap_or(u64::MAX),
            b"ping" | b"replconf" | b"multi" | b"exec" | b"publish" | b"spublish" | b"script" => {}
            b"flushall" => self.clear(None)?,
            b"flushdb" => self.clear(Some(db))?,
            b"function" => {
                // The command may be unsupported, or already applied. The copy then makes up for it.
                let _ = redis::Cmd::new()
                    .arg(Vec::from_iter(args.from(0)))
                    .exec(&mut retry(|| sink::connect(&self.target))?);
                retry(|| {
                    copy_libraries(&self.target, &self.shard, &mut self.shard.connect()?, &mut self.summary)
                })?;
            }
            _ => {
                let mut write = match table::resolve(args.args()) {
                    Ok(spec) => Write::new(db, spec, args),
                    Err(_) => Write::unknown(db, self.key_names(&args)?),
                };
                write.restrict(|key| self.shard.includes_db(key.0));
                self.progress.lock().write_count +=
                    u64::from(!write.written_keys.is_empty() && !matches!(&name[..], b"del" | b"unlink"));
                write.restrict(|key| self.ahead.get(key).is_none_or(|until| *until < offset));
                write.is_replayable &=
                    offset > self.unknown_until && db < self.database_count && !write.written_keys.is_empty();
                self.writes.push(write);
            }
        }
        Ok(())
    }

    /// Asks the source for the keys of a command that Gyre does not know.
    fn key_names(&mut self, args: &OwnedArgs) -> Result<Vec<Vec<u8>>, ImportError> {
        let names = self.ask_source(|source| {
            source
                .request(redis::pipe().cmd("COMMAND").arg("GETKEYS").arg(Vec::from_iter(args.from(0))))
                .and_then(|mut replies| replies.take().parse())
                .map(Some)
                .or_else(|error| if error.code() == Some("ERR") { Ok(None) } else { Err(error) })
        })?;
        Ok(names.unwrap_or_else(|| {
            self.summary.record_failure(args.get(0), "Gyre does not support this command");
            Vec::new()
        }))
    }

    /// Deletes the shard's keys in the database `only_db`, or in all databases.
    fn clear(&mut self, only_db: Option<u64>) -> Result<(), ImportError> {
        self.apply_writes()?;
        let is_cleared = |db: u64| self.shard.includes_db(db) && only_db.is_none_or(|only_db| only_db == db);
        self.ahead.retain(|key, _| !is_cleared(key.0));
        for (db, _) in retry(|| database_sizes(&self.target))?
            .into_iter()
            .filter(|(db, size)| is_cleared(*db) && *size > 0)
        {
            if self.shard.slots == SlotSet::all() {
                self.sink.queue_command(db, b"FLUSHDB", &redis::cmd("FLUSHDB"))?;
                continue;
            }
            retry(|| {
                for_each_page(&self.target, db, "*", |names| {
                    names
                        .iter()
                        .filter(|name| self.shard.slots.contains(slot_of(name)))
                        .try_for_each(|name| self.sink.queue_command(db, name, redis::cmd("DEL").arg(name)))
                })
            })?;
        }
        self.sink.drain()?.check_no_failures()
    }

    /// Replays the batch, and copies the keys for which that was not enough.
    fn apply_writes(&mut self) -> Result<(), ImportError> {
        let writes = std::mem::take(&mut self.writes);
        let dirty = self
            .replay(&writes)
            .unwrap_or_else(|| writes.iter().flat_map(|write| write.written_keys.iter().cloned()).collect());
        let expiry_source = self.expiry_source;
        for keys in Vec::from_iter(dirty).chunks(COPIED_KEYS) {
            for (key, (offset, copy)) in
                keys.iter().zip(self.ask_source(|source| fetch(source, expiry_source, keys))?)
            {
                match copy {
                    Some(copy) => copy.queue_write(key.0, &mut self.sink)?,
                    None => self.sink.queue_command(key.0, &key.1, redis::cmd("DEL").arg(&key.1))?,
                }
                self.ahead.insert(key.clone(), offset);
            }
        }
        self.summary.add(self.sink.drain()?);
        if self.ahead.len() > 2 * self.pruned_len {
            self.ahead.retain(|_, until| *until > self.position.offset);
            self.pruned_len = self.ahead.len();
        }
        Ok(())
    }

    /// Replays `writes`, and returns the dirty keys. Returns `None` if nothing is known to have been replayed.
    fn replay(&mut self, writes: &[Write]) -> Option<BTreeSet<Key>> {
        let (probed, replayed) =
            (keys_to_probe(writes), Vec::from_iter(writes.iter().filter(|write| write.is_replayable)));
        if replayed.is_empty() {
            return None;
        }
        let probes = probed.iter().map(|(db, name)| (*db, vec![b"PEXPIRETIME", &name[..]]));
        let commands = replayed.iter().map(|write| (write.db, Vec::from_iter(write.args.from(0))));
        let mut cluster = self.cluster.take().or_else(|| sink::connect(&self.target).ok())?;
        let expiries = probed
            .iter()
            .zip(send(&mut cluster, probes)?)
            .filter_map(|(key, reply)| Some((*key, redis::from_redis_value(reply).ok()?)))
            .collect();
        let replies = send(&mut cluster, commands)?;
        let (seconds, _): (u64, u64) = redis::cmd("TIME").query(&mut cluster).ok()?;
        self.cluster = Some(cluster);
        self.summary.commands_replayed += replies.len() as u64;
        let successes = replies.iter().zip(&replayed).map(|(reply, write)| has_succeeded(&write.args, reply));
        Some(dirty_keys(writes, successes, &expiries, (seconds + 1) * 1_000 + EXPIRY_MARGIN_MS))
    }

    /// Runs `request` on the source, and repeats it until the source is reachable.
    fn ask_source<T>(
        &mut self,
        request: impl Fn(&mut DumpConnection) -> RedisResult<T>,
    ) -> Result<T, ImportError> {
        let started_at = Instant::now();
        loop {
            let error = match self.source.take().map_or_else(|| self.shard.connect_for_dumps(), Ok) {
                Ok(mut source) => match request(&mut source) {
                    Ok(reply) => {
                        self.source = Some(source);
                        return Ok(reply);
                    }
                    Err(error)
                        if matches!(
                            error.code(),
                            None | Some("BUSY" | "LOADING" | "CLUSTERDOWN" | "MASTERDOWN")
                        ) =>
                    {
                        self.shard.error()(error)
                    }
                    Err(error) => return Err(self.shard.error()(error)),
                },
                Err(error) => error,
            };
            if started_at.elapsed() > OUTAGE_DURATION_MAX {
                return Err(error);
            }
            thread::sleep(RETRY_INTERVAL);
        }
    }
}

/// Pipelines `commands`, each in its database, and returns their replies. Returns `None` if the connection fails.
fn send<'a>(
    cluster: &mut Connection,
    commands: impl Iterator<Item = (u64, Vec<&'a [u8]>)>,
) -> Option<Vec<Value>> {
    let (mut pipeline, mut selected_db) = (redis::pipe(), None);
    for (db, args) in commands {
        if selected_db.replace(db) != Some(db) {
            pipeline.cmd("SELECT").arg(db).ignore();
        }
        pipeline.add_command(redis::Cmd::new().arg(args).take());
    }
    if pipeline.is_empty() { Some(Vec::new()) } else { pipeline.ignore_errors().query(cluster).ok() }
}

/// Reads each of `keys` together with the replication offset at which it has that value.
fn fetch(
    source: &mut DumpConnection,
    expiry_source: ExpirySource,
    keys: &[Key],
) -> RedisResult<Vec<(u64, Option<DumpedKey>)>> {
    let mut pipeline = redis::pipe();
    for (db, name) in keys {
        pipeline
            .cmd("SELECT")
            .arg(db)
            .cmd("MULTI")
            .cmd(expiry_source.command())
            .arg(name)
            .cmd("DUMP")
            .arg(name)
            .cmd("ROLE")
            .cmd("EXEC");
    }
    let base_time_ms = expiry_source.base_time_ms();
    let mut replies = source.request(&pipeline)?;
    keys.iter()
        .map(|(_, name)| {
            let [expiry, payload, role] = replies.take_after(5).into_array()?;
            let key = DumpedKey::new(name.clone(), payload, expiry.parse()?, base_time_ms);
            Ok((role_offset(&role.parse::<Vec<Value>>()?)?, key))
        })
        .collect()
}

/// Repeats an idempotent `request` until it succeeds, for up to [`OUTAGE_DURATION_MAX`].
pub(super) fn retry<T, E>(mut request: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    let started_at = Instant::now();
    loop {
        match request() {
            Err(_) if started_at.elapsed() < OUTAGE_DURATION_MAX => thread::sleep(RETRY_INTERVAL),
            result => return result,
        }
    }
}

/// The length of the command `args` in RESP.
fn encoded_len(args: &OwnedArgs) -> u64 {
    let header_len = |number: usize| u64::from(number.max(1).ilog10()) + 4;
    header_len(args.len()) + args.from(0).map(|arg| header_len(arg.len()) + arg.len() as u64 + 2).sum::<u64>()
}

/// Whether a replayed command has had its effect. One on a field's expiry has not if the field has already expired here.
fn has_succeeded(args: &OwnedArgs, reply: &Value) -> bool {
    let is_field_expiry = ["hpexpireat", "hpersist", "hsetex"]
        .iter()
        .any(|name| gyre_commands::args::is_keyword(args.get(0), name));
    match reply {
        Value::ServerError(_) => false,
        Value::Array(results) if is_field_expiry => results.iter().all(|result| *result == Value::Int(1)),
        _ => !is_field_expiry || *reply == Value::Int(1),
    }
}
