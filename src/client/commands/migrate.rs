//! `MIGRATE`. Redis blocks all clients during the transfer. Gyre does not, and instead keeps a key that has changed.

use crate::client::state::CommandContext;
use std::time::Duration;

use gyre_commands::args::{parse_i64, parse_text, printable};
use gyre_commands::error::text_error;
use gyre_commands::rmw::{Rmw, RmwReply};
use gyre_commands::{CommandError, CommandResult, DynKeyspace, dump_record};
use gyre_protocol::{OwnedArgs, Reply};
use redis::{Connection, Pipeline, RedisResult};
use tokio::sync::{Semaphore, oneshot};

const TIMEOUT_DEFAULT_MS: u64 = 1_000;
const TIMEOUT_MS_MAX: u64 = 3_600_000;
/// Limits the threads that wait for other servers.
static TRANSFERS: Semaphore = Semaphore::const_new(8);

/// The server that receives the keys.
struct Target {
    address: (String, u16),
    timeout: Duration,
    /// `AUTH` and `SELECT`.
    setup: Pipeline,
    connection: Option<Connection>,
}

impl Target {
    fn send(mut self, command: &redis::Cmd) -> RedisResult<Target> {
        let mut connection = self.connection.take().map_or_else(|| self.connect(), Ok)?;
        command.exec(&mut connection).map(|()| Target { connection: Some(connection), ..self })
    }

    fn connect(&self) -> RedisResult<Connection> {
        let mut connection =
            redis::Client::open(self.address.clone())?.get_connection_with_timeout(self.timeout)?;
        connection.set_read_timeout(Some(self.timeout))?;
        connection.set_write_timeout(Some(self.timeout))?;
        self.setup.cmd_iter().try_for_each(|command| command.exec(&mut connection)).map(|()| connection)
    }
}

/// `MIGRATE host port key db timeout [COPY] [REPLACE] [AUTH password | AUTH2 user password] [KEYS key …]`.
pub async fn migrate(cx: &CommandContext, args: &OwnedArgs) -> CommandResult {
    let (mut options, mut keys, mut setup, mut is_copy, mut replace) =
        (args.from(6), vec![args.get(3)], redis::pipe(), false, None);
    while let Some(option) = options.next() {
        match &option.to_ascii_lowercase()[..] {
            b"copy" => is_copy = true,
            b"replace" => replace = Some("REPLACE"),
            b"auth" => _ = setup.cmd("AUTH").arg(options.next().ok_or(CommandError::SYNTAX)?),
            b"auth2" => {
                _ = setup.cmd("AUTH").arg(options.next().zip(options.next()).ok_or(CommandError::SYNTAX)?);
            }
            b"keys" if args.get(3).is_empty() => keys = options.by_ref().collect(),
            b"keys" => {
                return Err(CommandError::text(
                    "ERR When using MIGRATE KEYS option, the key argument must be set to the empty string",
                ));
            }
            _ => return Err(CommandError::SYNTAX),
        }
    }
    setup.cmd("SELECT").arg(parse_i64(args.get(4))?);
    let timeout_ms =
        u64::try_from(parse_i64(args.get(5))?).ok().filter(|ms| *ms > 0).unwrap_or(TIMEOUT_DEFAULT_MS);
    let address = parse_text(args.get(1))
        .zip(parse_text(args.get(2)))
        .ok_or(CommandError::text("ERR invalid host or port"))?;
    let mut target = Target {
        address,
        timeout: Duration::from_millis(timeout_ms.min(TIMEOUT_MS_MAX)),
        setup,
        connection: None,
    };
    let _permit = TRANSFERS.acquire().await;
    for key in keys {
        // The transfers before this one may have taken long, and must not extend this key's TTL.
        cx.resume_clock();
        let (record, now) = (DynKeyspace::read(cx, cx.db(), key).await?, cx.now());
        let (version, ttl_ms) = (record.newest_version(), record.expiry(now).map_or(0, |at| at.0 - now.0));
        let Reply::Bulk(payload) = dump_record(cx, record, false).await? else { continue };
        let (restore, (sender, result)) =
            (redis::cmd("RESTORE").arg(key).arg(ttl_ms).arg(payload).arg(replace).take(), oneshot::channel());
        std::thread::spawn(move || drop(sender.send(target.send(&restore))));
        target = result.await.expect("a panic aborts the process").map_err(|error| {
            text_error(match error.code() {
                Some(code) => format!(
                    "ERR Target instance replied with error: {code} {}",
                    error.detail().unwrap_or_default()
                ),
                None => format!("IOERR error or timeout on the connection to the target instance: {error}"),
            })
        })?;
        if !is_copy && cx.rmw(cx.db(), key, &Rmw::DeleteIfVersion { version }).await? == RmwReply::Integer(0)
        {
            return Err(text_error(format!(
                "ERR the key '{}' has changed since it was sent, so it was not deleted",
                printable(key)
            )));
        }
    }
    Ok(if target.connection.is_some() { Reply::Ok } else { Reply::simple("NOKEY") })
}
