//! Publish and subscribe.

use gyre_cluster::channels::Kind;

use crate::client::commands::pubsub;
use crate::client::table::{self, CONTAINER, Command, Group, HELP, Run, flags, keys};

/// What rows leave out.
const ROW: Command = Command { group: Group::PubSub, flags: flags("pubsub loading stale"), ..table::ROW };

/// What those leave out that change subscriptions.
const SUBSCRIBE: Command = Command { arity: -2, flags: flags("pubsub noscript loading stale"), ..ROW };

pub(super) const ROWS: &[Command] = &[
    Command {
        name: "subscribe",
        run: Run::Task(|cx, args| Box::pin(pubsub::subscribe(cx, args, Kind::Channel))),
        since: "2.0.0",
        summary: "Start receiving what any client of the cluster publishes on these channels",
        complexity: "O(M) for M channels",
        arguments: "channel...",
        ..SUBSCRIBE
    },
    Command {
        name: "unsubscribe",
        run: Run::Task(|cx, args| Box::pin(pubsub::unsubscribe(cx, args, Kind::Channel))),
        arity: -1,
        since: "2.0.0",
        summary: "Cancel the named SUBSCRIBE subscriptions, or all of them",
        complexity: "O(M) for M channels",
        arguments: "[channel...]",
        ..SUBSCRIBE
    },
    Command {
        name: "psubscribe",
        run: Run::Task(|cx, args| Box::pin(pubsub::subscribe(cx, args, Kind::Pattern))),
        since: "2.0.0",
        summary: "Like SUBSCRIBE, for every channel whose name fits a glob",
        complexity: "O(M) for M patterns",
        arguments: "pattern...",
        ..SUBSCRIBE
    },
    Command {
        name: "punsubscribe",
        run: Run::Task(|cx, args| Box::pin(pubsub::unsubscribe(cx, args, Kind::Pattern))),
        arity: -1,
        since: "2.0.0",
        summary: "Cancel the named PSUBSCRIBE subscriptions, or all of them",
        complexity: "O(M) for M patterns",
        arguments: "[pattern...]",
        ..SUBSCRIBE
    },
    Command {
        name: "publish",
        run: Run::Task(|cx, args| Box::pin(pubsub::publish(cx, args, Kind::Channel))),
        hot: Some(|request| pubsub::publish_now(request, Kind::Channel)),
        arity: 3,
        flags: flags("pubsub loading stale fast"),
        since: "2.0.0",
        summary: "Deliver a payload to a channel's subscribers on all nodes, and report how many there are",
        complexity: "O(S + P) for S subscribers of the channel and P patterns in the cluster",
        arguments: "channel message",
        ..ROW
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
        run: Run::Task(|cx, args| Box::pin(pubsub::channels(cx, args, Kind::Channel))),
        arity: -2,
        since: "2.8.0",
        summary: "Name the channels that have a subscriber on any node, optionally filtered by a glob",
        complexity: "O(N) for N channels in the cluster",
        arguments: "[pattern]",
        ..ROW
    },
    Command {
        name: "pubsub|numpat",
        run: Run::AtOnce(|cx, _| Ok(pubsub::numpat(cx))),
        arity: 2,
        since: "2.8.0",
        summary: "Report how many distinct patterns the cluster's clients subscribe to",
        complexity: "O(P) for P patterns in the cluster",
        ..ROW
    },
    Command {
        name: "pubsub|numsub",
        run: Run::Task(|cx, args| Box::pin(pubsub::numsub(cx, args, Kind::Channel))),
        arity: -2,
        since: "2.8.0",
        summary: "For each named channel, report how many clients of the cluster subscribe to it",
        complexity: "O(M) for M channels",
        arguments: "[channel...]",
        ..ROW
    },
    Command {
        name: "pubsub|shardchannels",
        run: Run::Task(|cx, args| Box::pin(pubsub::channels(cx, args, Kind::Shard))),
        arity: -2,
        since: "7.0.0",
        summary: "Like PUBSUB CHANNELS, for SSUBSCRIBE subscriptions",
        complexity: "O(N) for N shard channels in the cluster",
        arguments: "[pattern]",
        ..ROW
    },
    Command {
        name: "pubsub|shardnumsub",
        run: Run::Task(|cx, args| Box::pin(pubsub::numsub(cx, args, Kind::Shard))),
        arity: -2,
        since: "7.0.0",
        summary: "Like PUBSUB NUMSUB, for SSUBSCRIBE subscriptions",
        complexity: "O(M) for M shard channels",
        arguments: "[shardchannel...]",
        ..ROW
    },
    Command { name: "pubsub|help", group: Group::PubSub, since: "6.2.0", ..HELP },
    Command {
        name: "ssubscribe",
        run: Run::Task(|cx, args| Box::pin(pubsub::subscribe(cx, args, Kind::Shard))),
        keys: &[keys(1, -1, 1, "not_key")],
        is_alone: true,
        since: "7.0.0",
        summary: "Start receiving what SPUBLISH sends; any node accepts any shard channel",
        complexity: "O(M) for M shard channels",
        arguments: "shardchannel...",
        ..SUBSCRIBE
    },
    Command {
        name: "sunsubscribe",
        run: Run::Task(|cx, args| Box::pin(pubsub::unsubscribe(cx, args, Kind::Shard))),
        arity: -1,
        keys: &[keys(1, -1, 1, "not_key")],
        is_alone: true,
        since: "7.0.0",
        summary: "Cancel the named SSUBSCRIBE subscriptions, or all of them",
        complexity: "O(M) for M shard channels",
        arguments: "[shardchannel...]",
        ..SUBSCRIBE
    },
    Command {
        name: "spublish",
        run: Run::Task(|cx, args| Box::pin(pubsub::publish(cx, args, Kind::Shard))),
        hot: Some(|request| pubsub::publish_now(request, Kind::Shard)),
        arity: 3,
        flags: flags("pubsub loading stale fast"),
        keys: &[keys(1, 0, 1, "not_key")],
        is_alone: true,
        since: "7.0.0",
        summary: "Deliver a payload to the SSUBSCRIBE clients on all nodes, and report how many there are",
        complexity: "O(S) for S subscribers of the shard channel",
        arguments: "shardchannel message",
        ..ROW
    },
];
