//! Pub/sub commands: `SUBSCRIBE`, `PUBLISH`, `PUBSUB` and their variants.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use gyre_cluster::node::NodeId;
use gyre_cluster::pubsub::{ByKind, MATCHING_COST_MAX, SubscriptionKind, SubscriptionLimitError};
use gyre_commands::args::{number, too_many_arguments};
use gyre_commands::gather::gather;
use gyre_commands::{CommandError, CommandResult, CommandSpec, glob};
use gyre_protocol::{Args, OwnedArgs, Reply};

use crate::client::channels::{self, subscription_reply};
use crate::client::context::SyncCommandContext;
use crate::client::settings::SessionSettings;
use crate::client::state::{CommandContext, Session};
use crate::client::tracking::client_handle;
use crate::worker::Tick;

const TOO_MANY_SUBSCRIPTIONS: &str = "ERR the clients of this node have too many subscriptions";
const CHANNEL_TOO_LONG: CommandError = CommandError::text(
    "ERR channel name is too long to be matched against all subscribed patterns: shorten it, or use SPUBLISH",
);

/// What `SUBSCRIBE`, `UNSUBSCRIBE` or one of their variants for patterns and shard channels does.
#[derive(Clone, Copy)]
pub enum SubscriptionChange {
    Add(SubscriptionKind),
    /// Without arguments, removes all subscriptions of the kind.
    Remove(SubscriptionKind),
}

/// Applies `change` to the names in `args`, for the client of `session`. The change takes effect on this node
/// before the function returns. The returned future waits until every node that routes the affected messages
/// has confirmed it, and yields one reply per name, or a single reply if there is no name.
pub fn change_subscriptions(
    session: &mut Session,
    tick: &mut Tick<'_>,
    (command, args): (&CommandSpec, Args<'_>),
    change: SubscriptionChange,
) -> impl Future<Output = Reply> + use<> {
    let (connections, worker) = (Rc::clone(&session.connections), Rc::clone(tick.worker));
    connections.sync_with_ring(tick);
    let result = apply_change(session, tick, (command, args), change);
    let (reply, nodes) = result.unwrap_or_else(|error| (error.into(), BTreeSet::new()));
    let unconfirmed = (matches!(change, SubscriptionChange::Add(_)) && !nodes.is_empty())
        .then(|| connections.shared.queued_subscriptions.mark_unconfirmed(tick.now.mono));
    async move {
        connections.confirm_subscriptions(&worker, nodes).await;
        drop(unconfirmed);
        reply
    }
}

/// Updates this node's subscription table. Returns the reply, and the nodes to which the change was announced.
fn apply_change(
    session: &mut Session,
    tick: &mut Tick<'_>,
    (command, args): (&CommandSpec, Args<'_>),
    change: SubscriptionChange,
) -> Result<(Reply, BTreeSet<NodeId>), CommandError> {
    let (SubscriptionChange::Add(kind) | SubscriptionChange::Remove(kind)) = change;
    let is_subscribe = matches!(change, SubscriptionChange::Add(_));
    if is_subscribe && kind == SubscriptionKind::Pattern {
        args.from(1).iter().try_for_each(glob::check_cost)?;
    }
    let shared = &Arc::clone(&session.connections.shared);
    let handle = client_handle(tick.worker.index, session.index, session.settings.id);
    if !is_subscribe {
        // Messages that were published before this command must precede its reply.
        for message in shared.delivery_queues.take_messages_for(tick.worker.index, handle) {
            session.deliver_message(&message);
        }
    }
    let all_names = (args.len() == 1).then(|| shared.pubsub.lock().subscriptions_of(handle, kind));
    let reply =
        |name, settings: &_| subscription_reply(command.name, name, subscription_count(settings, kind));
    let (mut replies, mut nodes) = (Vec::new(), BTreeSet::new());
    for name in args.from(1).iter().chain(all_names.iter().flatten().map(|name| &**name)) {
        let has_changed = shared.pubsub.lock().set_subscription(handle, kind, name, is_subscribe);
        if has_changed == Ok(true) {
            let count = session.settings.subscriptions.get_mut(kind);
            *count = if is_subscribe { *count + 1 } else { *count - 1 };
            let delta = if is_subscribe { 1 } else { -1 };
            nodes.extend(channels::announce_subscription_change(tick, shared, kind, name, delta));
        }
        replies.push(match has_changed {
            Ok(_) => reply(Some(name), &session.settings),
            Err(SubscriptionLimitError) => Reply::error(TOO_MANY_SUBSCRIPTIONS),
        });
    }
    if replies.is_empty() {
        replies.push(reply(None, &session.settings));
    }
    session.entry.publish_settings(&session.settings);
    Ok((Reply::Multiple(replies), nodes))
}

/// The subscription count that is reported to the client. As in Redis, channels and patterns share one count,
/// and shard channels have a count of their own.
fn subscription_count(settings: &SessionSettings, kind: SubscriptionKind) -> usize {
    let ByKind { channels, patterns, shard_channels } = settings.subscriptions;
    if kind == SubscriptionKind::Shard { shard_channels } else { channels + patterns }
}

/// `PUBLISH channel message`, `SPUBLISH shardchannel message`: returns the number of subscribers.
pub async fn publish(cx: &CommandContext, args: &OwnedArgs, kind: SubscriptionKind) -> CommandResult {
    if cx.shared().pubsub.lock().matching_cost(kind, args.get(1)) > MATCHING_COST_MAX {
        return Err(CHANNEL_TOO_LONG);
    }
    let queued = &cx.shared().queued_subscriptions;
    if let Some(transaction) = cx.transaction() {
        if cx.is_from_script() {
            transaction.state.script_publisher_nodes.borrow_mut().extend(cx.forwarded_by);
            queued.wait_for_unread_input(cx.node(), transaction.started_at().mono).await;
        }
        transaction.state.queue_message(cx, kind, args.get(1), args.get(2));
        return Ok(number(channels::recipient_count(cx.worker(), cx.shared(), kind, args.get(1)).await));
    }
    let received_at = cx.connection().and_then(|connection| connection.session.borrow().first_publish_at);
    queued.wait_for_unread_input(cx.node(), received_at.unwrap_or_else(|| cx.node().now().mono)).await;
    queued.wait(cx.node(), cx.client_id).await;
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
