//! The specs (command table entries) of the pub/sub commands. The handlers are in the server crate, under
//! `src/client`.

use crate::spec::key_spec::{key, keys};
use crate::spec::{CommandSpec, Group, Handler, ServerCommand, Traits};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::PubSub.command("subscribe", -2, Handler::Server(ServerCommand::Subscribe))
        .flags("pubsub noscript loading stale").with(Traits::CHANGES_SUBSCRIPTIONS)
        .with(Traits::ALLOWED_WHILE_SUBSCRIBED).with(Traits::BARRIER)
        .arguments("channel...").since("2.0.0").complexity("O(M) for M channels")
        .summary("Start receiving the messages that any client of the cluster publishes on the named channels"),
    Group::PubSub.command("unsubscribe", -1, Handler::Server(ServerCommand::Unsubscribe))
        .flags("pubsub noscript loading stale").with(Traits::CHANGES_SUBSCRIPTIONS)
        .with(Traits::ALLOWED_WHILE_SUBSCRIBED).with(Traits::BARRIER)
        .arguments("[channel...]").since("2.0.0").complexity("O(M) for M channels")
        .summary("Cancel the named SUBSCRIBE subscriptions, or all of them"),
    Group::PubSub.command("psubscribe", -2, Handler::Server(ServerCommand::Psubscribe))
        .flags("pubsub noscript loading stale").with(Traits::CHANGES_SUBSCRIPTIONS)
        .with(Traits::ALLOWED_WHILE_SUBSCRIBED).with(Traits::BARRIER)
        .arguments("pattern...").since("2.0.0").complexity("O(M) for M patterns")
        .summary("Like SUBSCRIBE, for every channel whose name matches a glob"),
    Group::PubSub.command("punsubscribe", -1, Handler::Server(ServerCommand::Punsubscribe))
        .flags("pubsub noscript loading stale").with(Traits::CHANGES_SUBSCRIPTIONS)
        .with(Traits::ALLOWED_WHILE_SUBSCRIBED).with(Traits::BARRIER)
        .arguments("[pattern...]").since("2.0.0").complexity("O(M) for M patterns")
        .summary("Cancel the named PSUBSCRIBE subscriptions, or all of them"),
    Group::PubSub.command("publish", 3, Handler::Server(ServerCommand::Publish))
        .flags("pubsub loading stale fast").with(Traits::PUBLISHES)
        .arguments("channel message").since("2.0.0")
        .complexity("O(S + P) for S subscribers of the channel and P patterns in the cluster")
        .summary("Deliver a message to a channel's subscribers on all nodes, and report the number of subscribers"),
    Group::PubSub.container("pubsub").since("2.8.0")
        .summary("Inspect the subscriptions of the whole cluster"),
    Group::PubSub.command("pubsub|channels", -2, Handler::Server(ServerCommand::PubsubChannels))
        .flags("pubsub loading stale")
        .arguments("[pattern]").since("2.8.0").complexity("O(N) for N channels in the cluster")
        .summary("List the channels that have a subscriber on any node, optionally filtered by a glob"),
    Group::PubSub.command("pubsub|numpat", 2, Handler::Server(ServerCommand::PubsubNumpat))
        .flags("pubsub loading stale").since("2.8.0").complexity("O(P) for P patterns in the cluster")
        .summary("Report how many distinct patterns the cluster's clients subscribe to"),
    Group::PubSub.command("pubsub|numsub", -2, Handler::Server(ServerCommand::PubsubNumsub))
        .flags("pubsub loading stale")
        .arguments("[channel...]").since("2.8.0").complexity("O(M) for M channels")
        .summary("For each named channel, report how many clients of the cluster subscribe to it"),
    Group::PubSub.command("pubsub|shardchannels", -2, Handler::Server(ServerCommand::PubsubShardchannels))
        .flags("pubsub loading stale")
        .arguments("[pattern]").since("7.0.0").complexity("O(N) for N shard channels in the cluster")
        .summary("Like PUBSUB CHANNELS, for SSUBSCRIBE subscriptions"),
    Group::PubSub.command("pubsub|shardnumsub", -2, Handler::Server(ServerCommand::PubsubShardnumsub))
        .flags("pubsub loading stale")
        .arguments("[shardchannel...]").since("7.0.0").complexity("O(M) for M shard channels")
        .summary("Like PUBSUB NUMSUB, for SSUBSCRIBE subscriptions"),
    Group::PubSub.help("pubsub|help").since("6.2.0"),
    Group::PubSub.command("ssubscribe", -2, Handler::Server(ServerCommand::Ssubscribe))
        .flags("pubsub noscript loading stale").key_specs(&[keys(1, -1, 1, "not_key")])
        .with(Traits::CHANGES_SUBSCRIPTIONS).with(Traits::ALLOWED_WHILE_SUBSCRIBED).with(Traits::BARRIER)
        .arguments("shardchannel...").since("7.0.0").complexity("O(M) for M shard channels")
        .summary("Start receiving the messages that SPUBLISH sends to the named shard channels; any node accepts any shard channel"),
    Group::PubSub.command("sunsubscribe", -1, Handler::Server(ServerCommand::Sunsubscribe))
        .flags("pubsub noscript loading stale").key_specs(&[keys(1, -1, 1, "not_key")])
        .with(Traits::CHANGES_SUBSCRIPTIONS).with(Traits::ALLOWED_WHILE_SUBSCRIBED).with(Traits::BARRIER)
        .arguments("[shardchannel...]").since("7.0.0").complexity("O(M) for M shard channels")
        .summary("Cancel the named SSUBSCRIBE subscriptions, or all of them"),
    Group::PubSub.command("spublish", 3, Handler::Server(ServerCommand::Spublish))
        .flags("pubsub loading stale fast").key_specs(&[key("not_key")]).with(Traits::BARRIER)
        .with(Traits::PUBLISHES)
        .arguments("shardchannel message").since("7.0.0")
        .complexity("O(S) for S subscribers of the shard channel")
        .summary("Deliver a message to a shard channel's subscribers on all nodes, and report the number of subscribers"),
];
