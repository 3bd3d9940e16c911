//! Publish/subscribe commands.

use gyre_cluster::pubsub::SubscriptionKind;

use crate::client::commands::pubsub;
use crate::client::table::{self, CONTAINER, Command, Group, HELP, Handler, Traits, flags, keys};

/// Default values for the entries in this file.
const DEFAULTS: Command =
    Command { group: Group::PubSub, flags: flags("pubsub loading stale"), ..table::DEFAULTS };

/// Default values for the commands that change subscriptions.
const SUBSCRIPTION_DEFAULTS: Command = Command {
    traits: Traits::CHANGES_SUBSCRIPTIONS.union(Traits::ALLOWED_WHILE_SUBSCRIBED).union(Traits::BARRIER),
    arity: -2,
    flags: flags("pubsub noscript loading stale"),
    ..DEFAULTS
};

pub(super) const COMMANDS: &[Command] = &[
    Command {
        name: "subscribe",
        handler: Handler::Task(|cx, args| Box::pin(pubsub::subscribe(cx, args, SubscriptionKind::Channel))),
        since: "2.0.0",
        summary: "Start receiving the messages that any client of the cluster publishes on the named channels",
        complexity: "O(M) for M channels",
        arguments: "channel...",
        ..SUBSCRIPTION_DEFAULTS
    },
    Command {
        name: "unsubscribe",
        handler: Handler::Task(|cx, args| Box::pin(pubsub::unsubscribe(cx, args, SubscriptionKind::Channel))),
        arity: -1,
        since: "2.0.0",
        summary: "Cancel the named SUBSCRIBE subscriptions, or all of them",
        complexity: "O(M) for M channels",
        arguments: "[channel...]",
        ..SUBSCRIPTION_DEFAULTS
    },
    Command {
        name: "psubscribe",
        handler: Handler::Task(|cx, args| Box::pin(pubsub::subscribe(cx, args, SubscriptionKind::Pattern))),
        since: "2.0.0",
        summary: "Like SUBSCRIBE, for every channel whose name matches a glob",
        complexity: "O(M) for M patterns",
        arguments: "pattern...",
        ..SUBSCRIPTION_DEFAULTS
    },
    Command {
        name: "punsubscribe",
        handler: Handler::Task(|cx, args| Box::pin(pubsub::unsubscribe(cx, args, SubscriptionKind::Pattern))),
        arity: -1,
        since: "2.0.0",
        summary: "Cancel the named PSUBSCRIBE subscriptions, or all of them",
        complexity: "O(M) for M patterns",
        arguments: "[pattern...]",
        ..SUBSCRIPTION_DEFAULTS
    },
    Command {
        name: "publish",
        handler: Handler::Task(|cx, args| Box::pin(pubsub::publish(cx, args, SubscriptionKind::Channel))),
        fast_path: Some(|request| pubsub::publish_now(request, SubscriptionKind::Channel)),
        arity: 3,
        flags: flags("pubsub loading stale fast"),
        traits: Traits::PUBLISHES,
        since: "2.0.0",
        summary: "Deliver a message to a channel's subscribers on all nodes, and report the number of subscribers",
        complexity: "O(S + P) for S subscribers of the channel and P patterns in the cluster",
        arguments: "channel message",
        ..DEFAULTS
    },
    Command {
        name: "pubsub",
        group: Group::PubSub,
        since: "2.8.0",
        summary: "Inspect the subscriptions of the whole cluster",
        ..CONTAINER
    },
    Command {
        name: "pubsub|channels",
        handler: Handler::Task(|cx, args| Box::pin(pubsub::channels(cx, args, SubscriptionKind::Channel))),
        arity: -2,
        since: "2.8.0",
        summary: "List the channels that have a subscriber on any node, optionally filtered by a glob",
        complexity: "O(N) for N channels in the cluster",
        arguments: "[pattern]",
        ..DEFAULTS
    },
    Command {
        name: "pubsub|numpat",
        handler: Handler::Immediate(|cx, _| Ok(pubsub::numpat(cx))),
        arity: 2,
        since: "2.8.0",
        summary: "Report how many distinct patterns the cluster's clients subscribe to",
        complexity: "O(P) for P patterns in the cluster",
        ..DEFAULTS
    },
    Command {
        name: "pubsub|numsub",
        handler: Handler::Task(|cx, args| Box::pin(pubsub::numsub(cx, args, SubscriptionKind::Channel))),
        arity: -2,
        since: "2.8.0",
        summary: "For each named channel, report how many clients of the cluster subscribe to it",
        complexity: "O(M) for M channels",
        arguments: "[channel...]",
        ..DEFAULTS
    },
    Command {
        name: "pubsub|shardchannels",
        handler: Handler::Task(|cx, args| Box::pin(pubsub::channels(cx, args, SubscriptionKind::Shard))),
        arity: -2,
        since: "7.0.0",
        summary: "Like PUBSUB CHANNELS, for SSUBSCRIBE subscriptions",
        complexity: "O(N) for N shard channels in the cluster",
        arguments: "[pattern]",
        ..DEFAULTS
    },
    Command {
        name: "pubsub|shardnumsub",
        handler: Handler::Task(|cx, args| Box::pin(pubsub::numsub(cx, args, SubscriptionKind::Shard))),
        arity: -2,
        since: "7.0.0",
        summary: "Like PUBSUB NUMSUB, for SSUBSCRIBE subscriptions",
        complexity: "O(M) for M shard channels",
        arguments: "[shardchannel...]",
        ..DEFAULTS
    },
    Command { name: "pubsub|help", group: Group::PubSub, since: "6.2.0", ..HELP },
    Command {
        name: "ssubscribe",
        handler: Handler::Task(|cx, args| Box::pin(pubsub::subscribe(cx, args, SubscriptionKind::Shard))),
        keys: &[keys(1, -1, 1, "not_key")],
        since: "7.0.0",
        summary: "Start receiving the messages that SPUBLISH sends to the named shard channels; any node accepts any shard channel",
        complexity: "O(M) for M shard channels",
        arguments: "shardchannel...",
        ..SUBSCRIPTION_DEFAULTS
    },
    Command {
        name: "sunsubscribe",
        handler: Handler::Task(|cx, args| Box::pin(pubsub::unsubscribe(cx, args, SubscriptionKind::Shard))),
        arity: -1,
        keys: &[keys(1, -1, 1, "not_key")],
        since: "7.0.0",
        summary: "Cancel the named SSUBSCRIBE subscriptions, or all of them",
        complexity: "O(M) for M shard channels",
        arguments: "[shardchannel...]",
        ..SUBSCRIPTION_DEFAULTS
    },
    Command {
        name: "spublish",
        handler: Handler::Task(|cx, args| Box::pin(pubsub::publish(cx, args, SubscriptionKind::Shard))),
        fast_path: Some(|request| pubsub::publish_now(request, SubscriptionKind::Shard)),
        arity: 3,
        flags: flags("pubsub loading stale fast"),
        keys: &[keys(1, 0, 1, "not_key")],
        traits: Traits::BARRIER.union(Traits::PUBLISHES),
        since: "7.0.0",
        summary: "Deliver a message to a shard channel's subscribers on all nodes, and report the number of subscribers",
        complexity: "O(S) for S subscribers of the shard channel",
        arguments: "shardchannel message",
        ..DEFAULTS
    },
];
