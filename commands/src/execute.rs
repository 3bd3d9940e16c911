//! Dispatches a data command (one that reads or writes keys) to its handler, and performs the reads and
//! writes that the handler requests on a `Keyspace`.

use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll};

use gyre_protocol::{Args, ArgsIter, OwnedArgs, Reply};
use gyre_storage::with_page_reads;

use crate::args::too_many_arguments;
use crate::collection::single_result;
use crate::combine::combine;
use crate::environment::read_pages;
use crate::error::{CommandError, CommandResult};
use crate::gather::sum;
use crate::keyspace::Keyspace;
use crate::operation::{ExpireCondition, ExpiryChange, Rmw, SetCondition, put_command};
use crate::spec::{CommandSpec, Flags, Handler, KeyEnv, KeyOp, StringUpdate};
use crate::value::string_reply;

/// Runs the data command `spec`. `args` must satisfy its arity. If the command needs a transaction to be
/// atomic, `cx` must already be in one.
///
/// # Panics
/// If the handler is [`Handler::Server`] or [`Handler::Subcommands`].
pub async fn execute(cx: &impl Keyspace, spec: &CommandSpec, args: &OwnedArgs) -> CommandResult {
    let mut command = pin!(dispatch(cx, spec, args));
    let guarded_poll = |task: &mut Context<'_>| {
        with_page_reads(|| command.as_mut().poll(task)).unwrap_or_else(|error| {
            // The command may have done only some of its writes.
            let error = error.into();
            cx.abort_transaction(&error);
            Poll::Ready(Err(error))
        })
    };
    match poll_fn(guarded_poll).await {
        Err(CommandError::NeedsOffload) if !cx.is_in_transaction() => Ok(cx.run_as_transaction(args).await),
        result => result,
    }
}

async fn dispatch(cx: &impl Keyspace, spec: &CommandSpec, args: &OwnedArgs) -> CommandResult {
    match spec.handler {
        Handler::Key(plan) => {
            let env = KeyEnv { now: cx.now(), string_bytes_max: cx.string_bytes_max() };
            run_key_op(cx, args.get(1), plan(args.args(), &env)?, args.args()).await
        }
        Handler::EachKey(plan) if args.len() == 2 => run_key_op(cx, args.get(1), plan(), args.args()).await,
        Handler::EachKey(plan) => run_on_each_key(cx, plan(), args.args()).await,
        Handler::Collection(_) => run_on_collection(cx, spec, args.get(1), args.from(2)).await,
        Handler::NamedCollection(_) => {
            // The index of the key. This kind of handler also receives the key's name, for error messages.
            let index = if spec.is_subcommand() { 2 } else { 1 };
            match run_on_collection(cx, spec, args.get(index), args.from(index)).await {
                Err(CommandError::InvalidOptions) => Err(too_many_arguments(args.get(0), args.get(1))),
                result => result,
            }
        }
        Handler::Combine(combiner) => Box::pin(combine(cx, combiner, args)).await,
        Handler::Keys(run) => run(cx, args).await,
        Handler::Server(_) | Handler::Subcommands => unreachable!("{} is not a data command", spec.name),
    }
}

async fn run_key_op(cx: &impl Keyspace, key: &[u8], op: KeyOp<'_>, args: Args<'_>) -> CommandResult {
    let db = cx.db();
    match op {
        KeyOp::Get => string_reply(cx, cx.read_summary(db, key).await?, cx.now()).await,
        KeyOp::Read { needs_value: true, reply } => {
            let (record, now) = (cx.read_summary(db, key).await?, cx.now());
            if !record.is_paged() {
                return reply(&record, args, now);
            }
            let args = args.to_owned();
            Box::pin(read_pages(cx, &[], move |_| reply(&record, args.args(), now))).await
        }
        KeyOp::Read { needs_value: false, reply } => reply(&cx.read_metadata(db, key).await?, args, cx.now()),
        KeyOp::Write { value, expiry } => {
            // An expiry in the past deletes the key. In a transaction, the write set makes that conversion.
            let is_deletion = expiry.is_some_and(|at| at <= cx.now()) && !cx.is_in_transaction();
            cx.write(db, key, (!is_deletion).then_some(value), expiry).await.map(|()| Reply::Ok)
        }
        KeyOp::Rmw { rmw, reply } => match cx.rmw(db, key, &rmw).await? {
            result if result.needs_offload() => Box::pin(rmw_with_long_old_value(cx, key, rmw)).await,
            result => Ok(reply(result)),
        },
        KeyOp::Update(_) if !cx.is_in_transaction() => Err(CommandError::NeedsOffload),
        KeyOp::Update(plan) => {
            Box::pin(async {
                let (update, reply) = plan(&cx.read_summary(db, key).await?, args, cx.now())?;
                let rmw = match &update {
                    StringUpdate::Nothing => return Ok(reply),
                    StringUpdate::Delete => Rmw::Delete,
                    &StringUpdate::Add(delta, expiry) => {
                        cx.rmw(db, key, &Rmw::Add { delta }).await?;
                        match expiry {
                            ExpiryChange::Keep => return Ok(reply),
                            ExpiryChange::Clear => Rmw::Persist,
                            ExpiryChange::At(at) => Rmw::Expire { at, condition: ExpireCondition::default() },
                        }
                    }
                    StringUpdate::Set(value, encoding, expiry) => Rmw::Set {
                        value,
                        encoding: *encoding,
                        condition: SetCondition::Always,
                        expiry: *expiry,
                        get: false,
                    },
                };
                cx.rmw(db, key, &rmw).await.map(|_| reply)
            })
            .await
        }
    }
}

/// Runs `rmw`, whose reply is the old value of `key`, as a read and a write, so that the value can be sent in pieces.
async fn rmw_with_long_old_value(cx: &impl Keyspace, key: &[u8], rmw: Rmw<'_>) -> CommandResult {
    if !cx.is_in_transaction() {
        return Err(CommandError::NeedsOffload);
    }
    let old_value = string_reply(cx, cx.read_summary(cx.db(), key).await?, cx.now()).await?;
    cx.rmw(cx.db(), key, &rmw.without_old_value()).await.map(|_| old_value)
}

/// Runs `op` on every key in `args` and sums the replies. As in Redis, `EXISTS a a` counts the key twice, but
/// `DEL a a` counts it once.
async fn run_on_each_key(cx: &impl Keyspace, op: KeyOp<'_>, args: Args<'_>) -> CommandResult {
    let mut names = Vec::from_iter(args.from(1));
    if let KeyOp::Rmw { .. } = op {
        names.sort_unstable();
        names.dedup();
    }
    let total = sum(names, async |key| match run_key_op(cx, key, op, args).await? {
        Reply::Integer(count) => Ok(count),
        _ => Err(CommandError::text("ERR internal error: the key's primary did not return a count")),
    });
    total.await.map(Reply::Integer)
}

/// Runs a collection command: a write on the key's primary, and a read normally on this node.
async fn run_on_collection(
    cx: &impl Keyspace,
    spec: &CommandSpec,
    key: &[u8],
    args: ArgsIter<'_>,
) -> CommandResult {
    if spec.flags.contains(Flags::WRITE) {
        let mut commands = Vec::new();
        put_command(&mut commands, spec.name.as_bytes(), args);
        let reply = cx.rmw(cx.db(), key, &Rmw::Collection { commands: &commands }).await?;
        return single_result(reply);
    }
    let command = spec.collection_command().expect("the caller has matched a collection handler");
    cx.query(command, key, &Vec::from_iter(args)).await
}
