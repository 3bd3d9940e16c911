//! Runs a simulated client's single-key command outside a transaction. As in the server, its
//! [`ExecutionPlan`] selects a read, a blind write or a read-modify-write (RMW).

use std::time::Duration;

use gyre_cluster::message::Levels;
use gyre_cluster::outcome::Outcome;
use gyre_commands::rmw::{RmwReply, STRING_BYTES_MAX, key_view};
use gyre_commands::spec::NotificationFlags;
use gyre_commands::value::value_reply;
use gyre_commands::{CommandSpec, Flags, KeyEnv, KeyOp};
use gyre_executor::{AttemptHost, ExecutionPlan, Host, RmwChain, RmwStep};
use gyre_protocol::{OwnedArgs, Reply};
use gyre_storage::{KeyRef, Record, UnixMillis, Version};

use super::commands::error_of;
use super::host::SimHost;
use super::program::parse_command;

/// How often a write checks whether a transaction still pauses it.
const PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(5);

fn plan<'a>(command: &CommandSpec, args: &'a OwnedArgs, now: UnixMillis) -> ExecutionPlan<'a> {
    let env = KeyEnv { now, string_bytes_max: STRING_BYTES_MAX };
    ExecutionPlan::of(command, args.args(), &env, NotificationFlags::default())
        .expect("the arguments are valid")
}

fn rmw_step<'a>(command: &CommandSpec, args: &'a OwnedArgs, now: UnixMillis) -> Option<RmwStep<'a>> {
    match plan(command, args, now) {
        ExecutionPlan::Operation(KeyOp::Rmw { rmw, .. }) => Some(RmwStep::Rmw(rmw)),
        ExecutionPlan::Collection if command.flags.contains(Flags::WRITE) => {
            Some(RmwStep::Collection(args.args()))
        }
        _ => None,
    }
}

/// Runs the command `line`. Returns its reply and, for a blind write, the written version.
///
/// `chained` is a second command on the same key, which is ignored unless `line` is an RMW. The two run as a
/// single RMW (an [`RmwChain`]) if they can be combined, and concurrently otherwise.
pub(super) async fn run(
    host: &SimHost,
    levels: Levels,
    line: &str,
    chained: Option<&str>,
) -> (Reply, Option<Version>) {
    let ((command, args), now) = (parse_command(line), host.time().wall);
    let key = KeyRef::new(0, args.get(1));
    let key_hash = key.hash64();
    let is_paused = || host.inspect(|core| core.is_write_paused(host.time().mono, || vec![key_hash]));
    while !command.flags.contains(Flags::READONLY) && is_paused() {
        host.sleep(PAUSE_POLL_INTERVAL).await;
    }
    let outcome = if let Some(step) = rmw_step(command, &args, now) {
        let mut chain = RmwChain::new(key, levels, step);
        if let Some((command, args)) = chained.map(parse_command) {
            let step = rmw_step(command, &args, now).expect("the chained command is an RMW");
            if !chain.append(levels, step) {
                let separate = submit(host.clone(), RmwChain::new(key, levels, step), key_hash);
                host.spawn(async { drop(separate.await) });
            }
        }
        submit(host.clone(), chain, key_hash).await
    } else if let ExecutionPlan::Operation(KeyOp::Write { value, expiry }) = plan(command, &args, now) {
        let (name, value) = (key.key.to_vec(), value.to_vec());
        host.execute(move |core, shell, now, tag| {
            shell.env.receipts.begin(tag, key_hash, now.mono.0);
            core.write(shell, now, tag, KeyRef::new(0, &name), Some(&value), expiry, levels.write_level());
        })
        .await
    } else {
        host.read_replicas(key, levels.read_level()).await
    };
    match outcome {
        Outcome::Written(version) => (Reply::Ok, Some(version)),
        Outcome::Record(record) => (read_reply(command, &args, &record, now), None),
        Outcome::RmwDone(reply) => (first_reply(reply), None),
        other => (error_of(&other).into(), None),
    }
}

async fn submit(host: SimHost, chain: RmwChain, key_hash: u64) -> Outcome {
    host.execute(move |core, shell, now, tag| {
        shell.env.receipts.begin(tag, key_hash, now.mono.0);
        chain.submit(core, shell, now, tag);
    })
    .await
}

/// The reply to the first command of a chain.
fn first_reply(reply: RmwReply) -> Reply {
    match reply {
        RmwReply::Chain(first, _) => first_reply(first.expect("the key has the right type")),
        RmwReply::Replies(mut replies) => replies.remove(0).expect("the key has the right type"),
        other => other.into(),
    }
}

/// The reply of `GET` or of a read-only command on a collection, if the key holds `record`.
pub(super) fn read_reply(command: &CommandSpec, args: &OwnedArgs, record: &Record, now: UnixMillis) -> Reply {
    let Some(command) = command.collection_command() else {
        return value_reply(record, now).expect("the key holds a string");
    };
    (command.run)(&mut key_view(record, now, 0), &Vec::from_iter(args.from(2)))
        .expect("the key has the right type")
}
