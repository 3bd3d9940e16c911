//! `SUBSCRIBE`, `PUBLISH`, `PUBSUB` and their kind.

use std::collections::BTreeSet;
use std::rc::Rc;

use gyre_cluster::channels::{ByKind, Full, Kind};
use gyre_collections::glob;
use gyre_protocol::Reply;

use crate::client::channels::{self, confirmation};
use crate::client::commands::gather::gather;
use crate::client::commands::words::{number, too_many_options};
use crate::client::commands::{Answer, Arguments, Context, Immediate};
use crate::client::hot::Request;
use crate::client::pipeline::Access;
use crate::client::session::Taken;
use crate::client::settings::SessionSettings;

const FULL: &str = "ERR the clients of this node have too many subscriptions";

/// `SUBSCRIBE`, `PSUBSCRIBE`, `SSUBSCRIBE`.
pub async fn subscribe(cx: &Context, args: &Arguments, kind: Kind) -> Answer {
    if kind == Kind::Pattern {
        args.from(1).try_for_each(glob::check)?;
    }
    change(cx, kind, true, &args.from(1).collect::<Vec<_>>()).await
}

/// `UNSUBSCRIBE`, `PUNSUBSCRIBE`, `SUNSUBSCRIBE`: without a name, from all of the kind.
pub async fn unsubscribe(cx: &Context, args: &Arguments, kind: Kind) -> Answer {
    if args.len() > 1 {
        return change(cx, kind, false, &args.from(1).collect::<Vec<_>>()).await;
    }
    let all = cx.shared().channels.lock().names_of(cx.reader(), kind);
    change(cx, kind, false, &all.iter().map(|name| &**name).collect::<Vec<_>>()).await
}

/// Has the client listen to `names`, or no longer. Answers one reply for each of them, and one if there is none, once all nodes know that
/// must.
async fn change(cx: &Context, kind: Kind, is_on: bool, names: &[&[u8]]) -> Answer {
    let what = match (kind, is_on) {
        (Kind::Channel, true) => "subscribe",
        (Kind::Channel, false) => "unsubscribe",
        (Kind::Pattern, true) => "psubscribe",
        (Kind::Pattern, false) => "punsubscribe",
        (Kind::Shard, true) => "ssubscribe",
        (Kind::Shard, false) => "sunsubscribe",
    };
    let Some(connection) = cx.connection() else { return Ok(Reply::Null) };
    let (shared, mut told) = (cx.shared(), BTreeSet::new());
    let connections = Rc::clone(&connection.session.borrow().connections);
    let replies = cx.worker().step(|turn| {
        connections.follow_ring(turn);
        let session = &mut *connection.session.borrow_mut();
        let mut replies = Vec::with_capacity(names.len());
        for name in names {
            let changed = shared.channels.lock().change(cx.reader(), kind, name, is_on);
            if changed == Ok(true) {
                let count = session.settings.subscriptions.of_mut(kind);
                *count = if is_on { *count + 1 } else { *count - 1 };
                told.extend(channels::tell(turn, shared, kind, name, if is_on { 1 } else { -1 }));
            }
            replies.push(match changed {
                Ok(_) => confirmation(what, Some(name), count(&session.settings, kind)),
                Err(Full) => Reply::error(FULL),
            });
        }
        if replies.is_empty() {
            replies.push(confirmation(what, None, count(&session.settings, kind)));
        }
        session.entry.note_settings(&session.settings);
        replies
    });
    connections.confirm(cx.worker(), told).await;
    Ok(Reply::Several(replies))
}

/// How many subscriptions a client is told that it has: channels and patterns count together.
fn count(settings: &SessionSettings, kind: Kind) -> usize {
    let ByKind { channels, patterns, shards } = settings.subscriptions;
    if kind == Kind::Shard { shards } else { channels + patterns }
}

/// `PUBLISH channel message`, `SPUBLISH shardchannel message`: how many clients there are to get it.
pub async fn publish(cx: &Context, args: &Arguments, kind: Kind) -> Answer {
    if let Some(transaction) = cx.transaction() {
        transaction.post(cx, kind, args.get(1), args.get(2));
        return Ok(number(channels::audience(cx.worker(), cx.shared(), kind, args.get(1)).await));
    }
    let clients = channels::publish(cx.worker(), cx.shared(), (kind, args.get(1)), args.get(2)).await?;
    Ok(number(clients))
}

/// `PUBLISH` without a task, if this node is a replica of the channel and there is no backpressure.
pub fn publish_now(Request { session, command, args, turn }: Request<'_, '_>, kind: Kind) -> Option<Taken> {
    if !session.pipeline.may_begin(0, Access::Barrier) {
        return Some(Taken::Blocked);
    }
    let shared = &session.connections.shared;
    let clients = channels::publish_now(turn, shared, (kind, args.arg(1)), args.arg(2))?;
    Some(session.answer_now(command, &number(clients), turn))
}

/// `PUBSUB CHANNELS [pattern]`, `PUBSUB SHARDCHANNELS [pattern]`.
pub async fn channels(cx: &Context, args: &Arguments, kind: Kind) -> Answer {
    let pattern = match args.len() {
        0..=2 => b"*",
        3 => args.get(2),
        _ => return Err(too_many_options(args.get(0), args.get(1))),
    };
    glob::check(pattern)?;
    let names = channels::names(cx.worker(), cx.shared(), kind, pattern).await;
    Ok(Reply::Array(names.into_iter().map(Reply::Bulk).collect()))
}

/// `PUBSUB NUMSUB [channel …]`, `PUBSUB SHARDNUMSUB [shardchannel …]`: names and numbers in turn.
pub async fn numsub(cx: &Context, args: &Arguments, kind: Kind) -> Answer {
    let counted = gather(args.from(2), |name| async move {
        let clients = channels::count(cx.worker(), cx.shared(), kind, name).await;
        Ok([Reply::bulk(name), number(clients)])
    });
    Ok(Reply::Array(counted.await?.into_iter().flatten().collect()))
}

/// `PUBSUB NUMPAT`.
pub fn numpat(cx: &Immediate<'_>) -> Reply {
    Reply::count(cx.shared.channels.lock().patterns())
}
