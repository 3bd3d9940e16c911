//! Pub/sub commands: `SUBSCRIBE`, `PUBLISH`, `PUBSUB` and their variants.

use std::collections::BTreeSet;
use std::rc::Rc;

use gyre_cluster::pubsub::{ByKind, MATCHING_COST_MAX, SubscriptionKind, SubscriptionLimitError};
use gyre_commands::args::{number, too_many_arguments};
use gyre_commands::gather::gather;
use gyre_commands::{CommandError, CommandResult, glob};
use gyre_protocol::{OwnedArgs, Reply};

use crate::client::channels::{self, subscription_reply};
use crate::client::context::SyncCommandContext;
use crate::client::settings::SessionSettings;
use crate::client::state::CommandContext;

const TOO_MANY_SUBSCRIPTIONS: &str = "ERR the clients of this node have too many subscriptions";
const CHANNEL_TOO_LONG: CommandError = CommandError::text(
    "ERR channel name is too long to be matched against all subscribed patterns: shorten it, or use SPUBLISH",
);

/// `SUBSCRIBE`, `PSUBSCRIBE`, `SSUBSCRIBE`.
pub async fn subscribe(cx: &CommandContext, args: &OwnedArgs, kind: SubscriptionKind) -> CommandResult {
    if kind == SubscriptionKind::Pattern {
        args.from(1).try_for_each(glob::check_cost)?;
    }
    update_subscriptions(cx, kind, true, &args.from(1).collect::<Vec<_>>()).await
}

/// `UNSUBSCRIBE`, `PUNSUBSCRIBE`, `SUNSUBSCRIBE`. Without arguments, cancels all subscriptions of `kind`.
pub async fn unsubscribe(cx: &CommandContext, args: &OwnedArgs, kind: SubscriptionKind) -> CommandResult {
    if args.len() > 1 {
        return update_subscriptions(cx, kind, false, &args.from(1).collect::<Vec<_>>()).await;
    }
    let subscribed_names = cx.shared().pubsub.lock().subscriptions_of(cx.client_handle(), kind);
    update_subscriptions(cx, kind, false, &subscribed_names.iter().map(|name| &**name).collect::<Vec<_>>())
        .await
}

/// Subscribes the client to `names`, or unsubscribes it, and then waits until the change has been confirmed
/// by every node that needs it for routing messages. Returns one reply per name, or a single reply if `names`
/// is empty.
async fn update_subscriptions(
    cx: &CommandContext,
    kind: SubscriptionKind,
    is_subscribe: bool,
    names: &[&[u8]],
) -> CommandResult {
    let event = match (kind, is_subscribe) {
        (SubscriptionKind::Channel, true) => "subscribe",
        (SubscriptionKind::Channel, false) => "unsubscribe",
        (SubscriptionKind::Pattern, true) => "psubscribe",
        (SubscriptionKind::Pattern, false) => "punsubscribe",
        (SubscriptionKind::Shard, true) => "ssubscribe",
        (SubscriptionKind::Shard, false) => "sunsubscribe",
    };
    let Some(connection) = cx.connection() else { return Ok(Reply::Null) };
    let (shared, mut nodes_to_confirm) = (cx.shared(), BTreeSet::new());
    let connections = Rc::clone(&connection.session.borrow().connections);
    let replies = cx.worker().step(|tick| {
        connections.sync_with_ring(tick);
        let session = &mut *connection.session.borrow_mut();
        let mut replies = Vec::with_capacity(names.len());
        for name in names {
            let changed = shared.pubsub.lock().set_subscription(cx.client_handle(), kind, name, is_subscribe);
            if changed == Ok(true) {
                let count_of_kind = session.settings.subscriptions.get_mut(kind);
                *count_of_kind = if is_subscribe { *count_of_kind + 1 } else { *count_of_kind - 1 };
                nodes_to_confirm.extend(channels::announce_subscription_change(
                    tick,
                    shared,
                    kind,
                    name,
                    if is_subscribe { 1 } else { -1 },
                ));
            }
            replies.push(match changed {
                Ok(_) => subscription_reply(
                    event,
                    Some(name),
                    reported_subscription_count(&session.settings, kind),
                ),
                Err(SubscriptionLimitError) => Reply::error(TOO_MANY_SUBSCRIPTIONS),
            });
        }
        if replies.is_empty() {
            replies.push(subscription_reply(
                event,
                None,
                reported_subscription_count(&session.settings, kind),
            ));
        }
        session.entry.publish_settings(&session.settings);
        replies
    });
    connections.confirm_subscriptions(cx.worker(), nodes_to_confirm).await;
    Ok(Reply::Multiple(replies))
}

/// The subscription count that is reported to the client. As in Redis, channels and patterns share one count,
/// and shard channels have a count of their own.
fn reported_subscription_count(settings: &SessionSettings, kind: SubscriptionKind) -> usize {
    let ByKind { channels, patterns, shard_channels } = settings.subscriptions;
    if kind == SubscriptionKind::Shard { shard_channels } else { channels + patterns }
}

/// `PUBLISH channel message`, `SPUBLISH shardchannel message`: returns the number of subscribers.
pub async fn publish(cx: &CommandContext, args: &OwnedArgs, kind: SubscriptionKind) -> CommandResult {
    if cx.shared().pubsub.lock().matching_cost(kind, args.get(1)) > MATCHING_COST_MAX {
        return Err(CHANNEL_TOO_LONG);
    }
    if let Some(transaction) = cx.transaction() {
        transaction.state.queue_message(cx, kind, args.get(1), args.get(2));
        return Ok(number(channels::recipient_count(cx.worker(), cx.shared(), kind, args.get(1)).await));
    }
    let subscriber_count =
        channels::Publisher::new(cx.worker(), cx.shared()).publish((kind, args.get(1)), args.get(2)).await?;
    Ok(number(subscriber_count))
}

/// `PUBSUB CHANNELS [pattern]`, `PUBSUB SHARDCHANNELS [pattern]`.
pub async fn channels(cx: &CommandContext, args: &OwnedArgs, kind: SubscriptionKind) -> CommandResult {
    let pattern = match args.len() {
        0..=2 => b"*",
        3 => args.get(2),
        _ => return Err(too_many_arguments(args.get(0), args.get(1))),
    };
    glob::check_cost(pattern)?;
    let names = channels::active_channels(cx.worker(), cx.shared(), kind, pattern).await;
    Ok(Reply::Array(names.into_iter().map(Reply::Bulk).collect()))
}

/// `PUBSUB NUMSUB [channel …]`, `PUBSUB SHARDNUMSUB [shardchannel …]`: each name, followed by its number of
/// subscribers.
pub async fn numsub(cx: &CommandContext, args: &OwnedArgs, kind: SubscriptionKind) -> CommandResult {
    let names_and_counts = gather(args.from(2), |name| async move {
        let subscriber_count = channels::subscriber_count(cx.worker(), cx.shared(), kind, name).await;
        Ok([Reply::bulk(name), number(subscriber_count)])
    });
    Ok(Reply::Array(names_and_counts.await?.into_iter().flatten().collect()))
}

/// `PUBSUB NUMPAT`.
pub fn numpat(cx: &SyncCommandContext<'_>) -> Reply {
    Reply::count(cx.shared.pubsub.lock().pattern_count())
}
