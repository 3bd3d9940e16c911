//! The replica's side of Redis's replication protocol: `PSYNC`, the snapshot, the command stream and
//! acknowledgments. After a broken connection, the link continues at the next byte if the source's backlog allows it.

use std::convert::Infallible;
use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::progress::{Position, Progress};
use super::spool::{SpoolReader, SpoolWriter, spool};
use crate::operator::import::ImportError;
use crate::operator::import::socket::{self, IO_TIMEOUT, Stream};
use crate::operator::import::source::Shard;

const ACK_INTERVAL: Duration = Duration::from_millis(200);
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The import fails once the source has been unreachable for this long.
pub(super) const OUTAGE_DURATION_MAX: Duration = Duration::from_secs(600);
/// The number of attempts to receive the first snapshot. A source that has never worked is probably misconfigured.
const FIRST_ATTEMPTS_MAX: u32 = 3;
const LINE_BYTES_MAX: u64 = 1 << 10;
const BUFFER_BYTES: usize = 64 << 10;

type Connection = BufReader<Box<dyn Stream>>;

/// An unbroken part of the replication stream.
pub(super) struct Session {
    /// The RDB file with the state at `start`; `None` if the session resumes an earlier run of the importer.
    pub(super) snapshot: Option<File>,
    pub(super) start: Position,
    pub(super) commands: SpoolReader,
}

/// The replication link to one shard.
pub(super) struct Link {
    shard: Shard,
    progress: Arc<Mutex<Progress>>,
    sessions: SyncSender<Session>,
    received: Option<Position>,
    spool: Option<SpoolWriter>,
}

impl Link {
    pub(super) fn new(shard: Shard, progress: Arc<Mutex<Progress>>, sessions: SyncSender<Session>) -> Link {
        let received = progress.lock().applied.clone();
        Link { shard, progress, sessions, received, spool: None }
    }

    /// Receives the stream until the link fails permanently.
    pub(super) fn run(mut self) -> ImportError {
        let (mut failure_count, mut linked_at) = (0, None);
        loop {
            let Err(error) = self.replicate();
            if std::mem::take(&mut self.progress.lock().is_linked) {
                linked_at = Some(Instant::now());
                eprintln!("{}: the link is broken ({error}); reconnecting", self.shard.name());
            }
            failure_count += 1;
            if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::Unsupported)
                || linked_at
                    .map_or(failure_count >= FIRST_ATTEMPTS_MAX, |at| at.elapsed() > OUTAGE_DURATION_MAX)
            {
                return ImportError::Server {
                    name: self.shard.name(),
                    reason: format!("cannot replicate: {error}"),
                };
            }
            thread::sleep(RETRY_INTERVAL);
        }
    }

    fn replicate(&mut self) -> io::Result<Infallible> {
        let (stream, socket) = socket::connect(self.shard.info.addr(), &self.shard.tls)?;
        let connection = &mut BufReader::with_capacity(BUFFER_BYTES, stream);
        self.synchronize(connection)?;
        self.progress.lock().is_linked = true;
        socket.set_read_timeout(Some(ACK_INTERVAL))?;
        let (Some(received), Some(spool)) = (&mut self.received, &self.spool) else {
            unreachable!("a session has begun")
        };
        let (mut next_ack_at, mut received_at) = (Instant::now(), Instant::now());
        loop {
            if Instant::now() >= next_ack_at {
                let (offset, needs_snapshot) = {
                    let progress = self.progress.lock();
                    (progress.applied.as_ref().map_or(0, |applied| applied.offset), progress.needs_snapshot)
                };
                if needs_snapshot {
                    return Err(io::Error::other("a new snapshot is needed"));
                }
                send(connection, &["REPLCONF", "ACK", &offset.to_string()])?;
                next_ack_at = Instant::now() + ACK_INTERVAL;
            }
            match connection.fill_buf() {
                Ok([]) => return Err(io::Error::other("the source has closed the connection")),
                Ok(bytes) => {
                    let len = bytes.len();
                    spool.write(bytes)?;
                    connection.consume(len);
                    (received.offset, received_at) = (received.offset + len as u64, Instant::now());
                }
                Err(error)
                    if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
                        && received_at.elapsed() < IO_TIMEOUT => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Performs the handshake, and begins a new session unless the source can continue the current one.
    fn synchronize(&mut self, connection: &mut Connection) -> io::Result<()> {
        let settings = self.shard.info.redis_settings();
        if let Some(password) = settings.password() {
            call(
                connection,
                &Vec::from_iter(["AUTH"].into_iter().chain(settings.username()).chain([password])),
            )?;
        }
        call(connection, &["REPLCONF", "capa", "eof", "capa", "psync2"])?;
        // Valkey sends hashes with field expiry only to a replica of version 9 or later. Redis rejects the option.
        let _ = call(connection, &["REPLCONF", "version", "9.1.0"]);
        if std::mem::take(&mut self.progress.lock().needs_snapshot) {
            self.received = None;
        }
        let reply = match &self.received {
            Some(received) => {
                call(connection, &["PSYNC", &received.replication_id, &(received.offset + 1).to_string()])?
            }
            None => call(connection, &["PSYNC", "?", "-1"])?,
        };
        let (start, snapshot) = match (&Vec::from_iter(reply.split(' '))[..], &mut self.received) {
            (["+CONTINUE", new_id @ ..], Some(received)) => {
                new_id.iter().for_each(|id| received.replication_id = id.to_string());
                eprintln!("{}: resumed at offset {}", self.shard.name(), received.offset);
                if self.spool.is_some() {
                    return Ok(());
                }
                (received.clone(), None)
            }
            (["+FULLRESYNC", id, _], Some(received))
                if self.spool.is_none() || *id != received.replication_id =>
            {
                // The source may have restarted empty, or the application may already have switched.
                return Err(io::Error::new(
                    ErrorKind::Unsupported,
                    "the source cannot continue the stream, and a new snapshot would delete the cluster's keys. Use --replace to start over",
                ));
            }
            (["+FULLRESYNC", id, offset], _) => {
                let offset = offset.parse::<i64>().map_err(io::Error::other)?.unsigned_abs();
                eprintln!("{}: receiving a snapshot", self.shard.name());
                (self.progress.lock().applied, self.spool, self.received) = (None, None, None);
                (
                    Position { replication_id: id.to_string(), offset, db: 0 },
                    Some(receive_snapshot(connection)?),
                )
            }
            _ => {
                return Err(io::Error::other(format!("unexpected reply to PSYNC: {}", reply.escape_debug())));
            }
        };
        let (writer, commands) = spool()?;
        (self.received, self.spool) = (Some(start.clone()), Some(writer));
        self.sessions.send(Session { snapshot, start, commands }).map_err(|_| ErrorKind::BrokenPipe.into())
    }
}

/// Stores the snapshot in a temporary file. The source announces either its length, or a marker that follows it. In
/// the latter case, it sends nothing more until the replica acknowledges the snapshot.
fn receive_snapshot(connection: &mut Connection) -> io::Result<File> {
    let (header, mut file) = (read_line(connection)?, tempfile::tempfile()?);
    let truncated = || io::Error::other("the snapshot is truncated");
    let Some(marker) = header.strip_prefix("$EOF:") else {
        let len = header
            .trim_start_matches('$')
            .parse()
            .map_err(|_| io::Error::other("the snapshot has no valid length"))?;
        return if io::copy(&mut connection.take(len), &mut file)? == len {
            Ok(file)
        } else {
            Err(truncated())
        };
    };
    let mut tail = Vec::new();
    while !tail.ends_with(marker.as_bytes()) {
        let bytes = Some(connection.fill_buf()?).filter(|bytes| !bytes.is_empty()).ok_or_else(truncated)?;
        let len = bytes.len();
        file.write_all(bytes)?;
        tail.drain(..tail.len().saturating_sub(marker.len()));
        tail.extend_from_slice(bytes);
        connection.consume(len);
    }
    Ok(file)
}

fn send(connection: &mut Connection, args: &[&str]) -> io::Result<()> {
    connection.get_mut().write_all(&redis::Cmd::new().arg(args).get_packed_command())?;
    connection.get_mut().flush()
}

fn call(connection: &mut Connection, args: &[&str]) -> io::Result<String> {
    send(connection, args)?;
    read_line(connection)
}

/// Reads a line that is not an error reply. Skips the empty lines that keep the connection alive.
fn read_line(connection: &mut Connection) -> io::Result<String> {
    loop {
        let mut line = String::new();
        connection.take(LINE_BYTES_MAX).read_line(&mut line)?;
        match line.strip_suffix('\n').ok_or(ErrorKind::UnexpectedEof)?.trim_end() {
            "" => {}
            line => {
                return line.strip_prefix('-').map_or(Ok(line.into()), |error| {
                    Err(io::Error::other(error.replace(char::is_control, " ")))
                });
            }
        }
    }
}
