//! Pub/sub: a subscriber receives every message, whichever node it is connected to.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use crate::support::client::encode;
use crate::support::cluster::Cluster;
use crate::support::{Client, Reply, eventually_equals};

pub(crate) fn bulk_strings(parts: &[&str]) -> Vec<Reply> {
    parts.iter().map(|part| Reply::bulk(part)).collect()
}

/// Sends the subscribe or unsubscribe command `line`, and reads `name_count` confirmations, one for each
/// channel or pattern. Returns the number of subscriptions that the last confirmation reports.
pub(crate) fn update_subscriptions(client: &mut Client, line: &str, name_count: usize) -> i64 {
    client.send_raw(format!("{line}\r\n").as_bytes()).unwrap();
    let command = line.split(' ').next().unwrap().to_lowercase();
    let counts = (0..name_count).map(|_| {
        let (Reply::Array(items) | Reply::Push(items)) = client.receive().unwrap() else { panic!("{line}") };
        assert_eq!(items[0], Reply::bulk(&command));
        items[2].clone().integer()
    });
    counts.last().unwrap()
}

pub(crate) fn next_message(client: &mut Client) -> Vec<Reply> {
    match client.receive().unwrap() {
        Reply::Array(items) | Reply::Push(items) => items,
        other => panic!("not a message: {other:?}"),
    }
}

#[test]
fn a_message_reaches_subscribers_on_every_node() {
    let cluster = Cluster::start(3);
    let (mut subscribers, mut publishers) = (cluster.clients(), cluster.clients());
    // The first subscriber keeps using RESP2, and the other two switch to RESP3.
    subscribers[1..].iter_mut().for_each(|client| drop(client.run("HELLO 3")));
    for subscriber in &mut subscribers {
        assert_eq!(update_subscriptions(subscriber, "SUBSCRIBE news other", 2), 2);
        assert_eq!(update_subscriptions(subscriber, "PSUBSCRIBE n?ws", 1), 3);
        assert_eq!(
            update_subscriptions(subscriber, "SSUBSCRIBE news", 1),
            1,
            "shard channels are counted separately"
        );
    }
    for (index, publisher) in publishers.iter_mut().enumerate() {
        let text = format!("from-{index}");
        assert_eq!(publisher.run(&format!("PUBLISH news {text}")), Reply::Integer(6));
        assert_eq!(publisher.run(&format!("SPUBLISH news {text}")), Reply::Integer(3));
        for subscriber in &mut subscribers {
            assert_eq!(next_message(subscriber), bulk_strings(&["message", "news", &text]));
            assert_eq!(next_message(subscriber), bulk_strings(&["pmessage", "n?ws", "news", &text]));
            assert_eq!(next_message(subscriber), bulk_strings(&["smessage", "news", &text]));
        }
        assert_eq!(publisher.run("PUBLISH empty x"), Reply::Integer(0));
        let counts = [Reply::bulk("news"), Reply::Integer(3), Reply::bulk("empty"), Reply::Integer(0)];
        assert_eq!(publisher.run("PUBSUB NUMSUB news empty"), Reply::Array(counts.to_vec()));
        assert_eq!(publisher.run("PUBSUB CHANNELS"), Reply::Array(bulk_strings(&["news", "other"])));
        assert_eq!(publisher.run("PUBSUB CHANNELS o*"), Reply::Array(bulk_strings(&["other"])));
        assert_eq!(publisher.run("PUBSUB SHARDCHANNELS"), Reply::Array(bulk_strings(&["news"])));
        assert_eq!(publisher.run("PUBSUB NUMPAT"), Reply::Integer(1));
    }
    assert_eq!(update_subscriptions(&mut subscribers[0], "UNSUBSCRIBE news", 1), 2);
    assert_eq!(publishers[1].run("PUBLISH news x"), Reply::Integer(5));
    // Disconnected clients are unsubscribed.
    subscribers.clear();
    for publisher in &mut publishers {
        eventually_equals("no subscriber remains", &Reply::Integer(0), || publisher.run("PUBLISH news x"));
    }
    assert_eq!(publishers[0].run("PUBSUB CHANNELS"), Reply::Array(vec![]));
}

/// A channel name hashes to a slot, just as a key does. The replicas of that slot are the channel's replicas,
/// and track which nodes have subscribers to the channel. With a replication factor of one, the publisher's
/// node is not the replica of most channels, so the messages on those channels must pass through another
/// node.
#[test]
fn messages_from_one_connection_to_one_channel_arrive_in_order_across_nodes() {
    let mut next_round_by_channel = HashMap::new();
    publish_in_order("1", |channel, round| {
        let next_round: &mut i32 = next_round_by_channel.entry(channel.to_string()).or_default();
        assert_eq!(*next_round, round, "{channel}");
        *next_round += 1;
    });
    assert!(next_round_by_channel.len() == 12 && next_round_by_channel.values().all(|round| *round == 40));
}

#[test]
fn messages_from_one_connection_arrive_in_order_across_channels_if_every_node_is_a_replica() {
    let mut received_count = 0;
    publish_in_order("3", |channel, round| {
        assert_eq!((channel, round), (&*format!("channel-{}", received_count % 12), received_count / 12));
        received_count += 1;
    });
    assert_eq!(received_count, 480);
}

/// Publishes a mix of long and short messages through one node, in 40 rounds. Each round sends one message to
/// each of twelve channels. Calls `on_message` with the channel and round number of each message that a
/// subscriber on another node receives.
fn publish_in_order(replication_factor: &str, mut on_message: impl FnMut(&str, i32)) {
    let cluster = Cluster::start_with(3, &["--replication-factor", replication_factor]);
    let (mut subscriber, publisher) = (cluster.client(0), cluster.client(2));
    let channels: Vec<String> = (0..12).map(|number| format!("channel-{number}")).collect();
    update_subscriptions(&mut subscriber, &format!("SUBSCRIBE {}", channels.join(" ")), channels.len());
    let (mut sender, mut reply_reader) = publisher.split();
    let padding = "x".repeat(1 << 20);
    let sender_thread = std::thread::spawn({
        let channels = channels.clone();
        move || {
            for (round, channel) in
                (0..40).flat_map(|round| channels.iter().map(move |channel| (round, channel)))
            {
                let text = if round == 3 { format!("{round}{padding}") } else { round.to_string() };
                sender.send_raw(&encode(&[b"PUBLISH", channel.as_bytes(), text.as_bytes()])).unwrap();
            }
        }
    });
    for _ in 0..40 * channels.len() {
        let message = next_message(&mut subscriber);
        let (channel, text) = (message[1].clone().text(), message[2].clone().text());
        let round = text.trim_end_matches('x').parse().unwrap();
        assert_eq!(text.len() > 1 << 20, round == 3);
        on_message(&channel, round);
        assert_eq!(reply_reader.receive().unwrap(), Reply::Integer(1));
    }
    sender_thread.join().unwrap();
    for mut client in cluster.clients() {
        let counts = client.run(&format!("PUBSUB NUMSUB {}", channels.join(" "))).array();
        assert!(counts.iter().skip(1).step_by(2).all(|count| *count == Reply::Integer(1)), "{counts:?}");
    }
}

#[test]
fn messages_are_delivered_while_a_node_is_down_and_after_it_restarts() {
    let mut cluster = Cluster::start(3);
    let mut subscriber = cluster.client(0);
    update_subscriptions(&mut subscriber, "SUBSCRIBE news", 1);
    update_subscriptions(&mut subscriber, "PSUBSCRIBE other*", 1);
    let mut crashed_subscriber = cluster.client(1);
    update_subscriptions(&mut crashed_subscriber, "SUBSCRIBE news", 1);
    cluster.nodes[1].kill();
    let mut publisher = cluster.client(2);
    publisher.run("PUBLISH news alive");
    assert_eq!(next_message(&mut subscriber), bulk_strings(&["message", "news", "alive"]));
    eventually_equals("the crashed node's subscriber is not counted", &Reply::Integer(1), || {
        publisher.run("PUBLISH news x")
    });
    cluster.nodes[1].restart();
    let mut restarted_client = cluster.nodes[1].client_when_ready();
    cluster.wait_until_ready();
    // The restart has erased the node's knowledge of its peers' subscriptions, but no subscriber misses a
    // message: the node sends every message to a peer until that peer has announced its subscriptions again.
    restarted_client.run("PUBLISH news back");
    restarted_client.run("PUBLISH other-news back");
    let mut last_message = Vec::new();
    while last_message.last() != Some(&Reply::bulk("other-news")) {
        last_message = next_message(&mut subscriber);
        last_message.truncate(3);
    }
    assert_eq!(last_message, bulk_strings(&["pmessage", "other*", "other-news"]));
    eventually_equals("the subscriber is counted", &Reply::Integer(1), || {
        restarted_client.run("PUBLISH news x")
    });
}

/// Channels are placed on the ring like keys. The joining node therefore becomes the replica of some
/// channels, and has to learn which nodes subscribe to them.
#[test]
fn no_message_is_missed_while_a_node_joins() {
    let mut cluster = Cluster::start_with(2, &["--replication-factor", "1"]);
    let (mut subscriber, mut publisher) = (cluster.client(0), cluster.client(1));
    let channels: Vec<String> = (0..20).map(|number| format!("channel-{number}")).collect();
    update_subscriptions(&mut subscriber, &format!("SUBSCRIBE {}", channels.join(" ")), channels.len());
    cluster.add(&["--replication-factor", "1"]);
    let (mut round, mut rounds_after_join) = (0, 0);
    while rounds_after_join < 50 {
        for channel in &channels {
            publisher.run(&format!("PUBLISH {channel} {round}"));
            assert_eq!(
                next_message(&mut subscriber),
                bulk_strings(&["message", channel, &round.to_string()])
            );
        }
        round += 1;
        let has_joined = cluster.nodes.iter().all(|node| node.cluster_info() == Ok(("ok".into(), 3)));
        rounds_after_join += i32::from(has_joined);
        assert!(round < 100_000, "the node never joined");
    }
    let mut new_node_client = cluster.client(2);
    for channel in &channels {
        eventually_equals("the subscriber is counted", &Reply::Integer(1), || {
            let count = new_node_client.run(&format!("PUBLISH {channel} x"));
            assert_eq!(next_message(&mut subscriber), bulk_strings(&["message", channel, "x"]));
            count
        });
    }
}

/// While a channel's only replica is down, no node knows the channel's total number of subscribers. Messages
/// must still be delivered.
#[test]
fn a_channel_works_while_its_only_replica_is_down() {
    let mut cluster = Cluster::start_with(3, &["--replication-factor", "1"]);
    let (mut subscriber, mut publisher) = (cluster.client(0), cluster.client(2));
    let channels: Vec<String> = (0..12).map(|number| format!("channel-{number}")).collect();
    update_subscriptions(&mut subscriber, &format!("SUBSCRIBE {}", channels.join(" ")), channels.len());
    cluster.nodes[1].kill();
    cluster.wait_until_marked_down(&[1]);
    for channel in &channels {
        publisher.run(&format!("PUBLISH {channel} x"));
        assert_eq!(next_message(&mut subscriber), bulk_strings(&["message", channel, "x"]));
    }
    assert_eq!(update_subscriptions(&mut subscriber, "SUBSCRIBE more", 1), 13);
}

#[test]
fn a_frozen_node_does_not_block_publishers() {
    // With these timeouts, a single request that waited for the frozen node would take five seconds.
    let cluster = Cluster::start_with(3, &["--stall-timeout-ms", "60000", "--request-timeout-ms", "5000"]);
    let mut clients = cluster.clients();
    assert!(clients.iter_mut().all(|client| update_subscriptions(client, "SUBSCRIBE news", 1) == 1));
    let mut publisher = cluster.client(2);
    cluster.nodes[1].freeze();
    let started = Instant::now();
    for _ in 0..50 {
        assert_eq!(publisher.run("PUBLISH news x"), Reply::Integer(3));
        next_message(&mut clients[0]);
    }
    assert!(started.elapsed() < Duration::from_secs(5), "{:?}", started.elapsed());
    cluster.nodes[1].thaw();
    for _ in 0..50 {
        assert_eq!(
            next_message(&mut clients[1]),
            bulk_strings(&["message", "news", "x"]),
            "messages for the frozen node must be delivered after it resumes"
        );
    }
}

#[test]
fn a_subscribed_client_can_run_ordinary_commands_in_resp3_but_not_in_resp2() {
    let cluster = Cluster::start(1);
    let (mut client, mut other_client) = (cluster.client(0), cluster.client(0));
    // In a single pipeline, each command sees the subscription state left by the previous ones.
    client.send_raw(b"PING\r\nSUBSCRIBE a b\r\nPING\r\nPING x\r\nGET k\r\nCLIENT ID\r\nUNSUBSCRIBE\r\nPING\r\nGET k\r\n").unwrap();
    let mut receive = || client.receive().unwrap();
    assert_eq!(receive(), Reply::Simple("PONG".into()));
    let confirmation =
        |kind, name, count| Reply::Array(vec![Reply::bulk(kind), Reply::bulk(name), Reply::Integer(count)]);
    assert_eq!(
        [receive(), receive()],
        [confirmation("subscribe", "a", 1), confirmation("subscribe", "b", 2)]
    );
    assert_eq!(
        [receive(), receive()],
        [bulk_strings(&["pong", ""]), bulk_strings(&["pong", "x"])].map(Reply::Array)
    );
    for name in ["get", "client|id"] {
        let expected = format!(
            "ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context"
        );
        assert_eq!(receive().error(), expected);
    }
    assert_eq!(
        [receive(), receive()],
        [confirmation("unsubscribe", "a", 1), confirmation("unsubscribe", "b", 0)]
    );
    assert_eq!([receive(), receive()], [Reply::Simple("PONG".into()), Reply::Null]);

    update_subscriptions(&mut client, "SUBSCRIBE a", 1);
    let client_list = other_client.run("CLIENT LIST TYPE pubsub").text();
    assert!(
        client_list.contains(" flags=P ") && client_list.contains(" sub=1 psub=0 ssub=0 "),
        "{client_list}"
    );
    assert_eq!(other_client.info("stats", "pubsub_channels"), "1");
    assert_eq!(client.run("RESET"), Reply::Simple("RESET".into()));
    assert_eq!(other_client.run("PUBLISH a x"), Reply::Integer(0));
    assert_eq!(client.run("GET k"), Reply::Null);
    // RESP3 distinguishes push messages from replies, so all commands remain allowed.
    client.run("HELLO 3");
    update_subscriptions(&mut client, "SUBSCRIBE a", 1);
    assert_eq!(client.run("SET k v"), Reply::ok());
    client.send_raw(b"PUBLISH a x\r\n").unwrap();
    let mut reply_and_message = [client.receive().unwrap(), client.receive().unwrap()];
    reply_and_message.sort();
    assert_eq!(reply_and_message, [Reply::Integer(1), Reply::Push(bulk_strings(&["message", "a", "x"]))]);
}

#[test]
fn a_slow_subscriber_is_disconnected_and_other_subscribers_miss_no_message() {
    let limit = "pubsub 4mb 0 0";
    let cluster = Cluster::start_with(2, &["--client-output-buffer-limit", limit]);
    let (mut slow_subscriber, mut fast_subscriber) = (cluster.client(0), cluster.client(0));
    update_subscriptions(&mut slow_subscriber, "SUBSCRIBE news", 1);
    update_subscriptions(&mut fast_subscriber, "SUBSCRIBE news", 1);
    let mut publisher = cluster.client(1);
    let text = "x".repeat(100_000);
    for _ in 0..600 {
        publisher.run(&format!("PUBLISH news {text}"));
        assert_eq!(next_message(&mut fast_subscriber)[2], Reply::bulk(&text));
    }
    eventually_equals("the slow subscriber is disconnected", &Reply::Integer(1), || {
        let count = publisher.run("PUBLISH news x");
        next_message(&mut fast_subscriber);
        count
    });
    cluster.nodes[0].wait_for_log("client-output-buffer-limit");
    let unread_bytes = slow_subscriber.read_until_close().unwrap_or_default();
    assert!(unread_bytes.len() < 600 * text.len(), "the slow subscriber must not receive every message");
}

#[test]
fn channel_names_and_messages_are_binary_safe() {
    let cluster = Cluster::start(2);
    let (mut subscriber, mut publisher) = (cluster.client(0), cluster.client(1));
    let names: [&[u8]; 5] = [b"", b"\r\n$5\r\n", b"\xff\0", b"*", &[b'['; 512]];
    for command in [&b"SUBSCRIBE"[..], b"PSUBSCRIBE", b"SSUBSCRIBE"] {
        subscriber.send_raw(&encode(&[&[command], &names[..]].concat())).unwrap();
        names
            .iter()
            .for_each(|name| assert_eq!(next_message(&mut subscriber)[1], Reply::Bulk(name.to_vec())));
    }
    for name in names {
        let Reply::Integer(receiver_count) = publisher.call(&[b"PUBLISH", name, name]) else { panic!() };
        for _ in 0..receiver_count {
            assert_eq!(next_message(&mut subscriber).last(), Some(&Reply::Bulk(name.to_vec())));
        }
        assert!(receiver_count >= 2, "{name:?}: the channel and the pattern * must both match");
        assert_eq!(publisher.call(&[b"SPUBLISH", name, b""]), Reply::Integer(1));
        assert_eq!(
            next_message(&mut subscriber),
            [&b"smessage"[..], name, b""].map(|part| Reply::Bulk(part.to_vec()))
        );
    }
    for (line, error) in [
        (
            &*format!("PSUBSCRIBE {}", "[".repeat(513)),
            "ERR pattern is too long: the limit is 512 bytes from the first '*' or '['",
        ),
        ("PUBLISH a", "ERR wrong number of arguments for 'publish' command"),
        ("SUBSCRIBE", "ERR wrong number of arguments for 'subscribe' command"),
        ("PUBSUB", "ERR wrong number of arguments for 'pubsub' command"),
        ("PUBSUB what", "ERR unknown subcommand 'what'. Try PUBSUB HELP."),
    ] {
        assert_eq!(publisher.run(line).error(), error);
    }
}

#[test]
fn keyspace_notifications_from_every_node_arrive_once() {
    let cluster = Cluster::start_with(3, &["--notify-keyspace-events", "KEA"]);
    let (mut subscriber, mut clients) = (cluster.client(0), cluster.clients());
    update_subscriptions(&mut subscriber, "PSUBSCRIBE __key*__:*", 1);
    let mut assert_notified = |key: &str, events: &[&str]| {
        for event in events {
            for (channel, message) in
                [(format!("__keyspace@0__:{key}"), *event), (format!("__keyevent@0__:{event}"), key)]
            {
                assert_eq!(
                    next_message(&mut subscriber)[2..],
                    bulk_strings(&[&channel, message]),
                    "{event} of {key}"
                );
            }
        }
    };
    for (line, key, events) in [
        ("SET k v EX 100", "k", &["set", "expire"][..]),
        ("SET k w NX", "", &[]),
        ("SADD s a b", "s", &["sadd"]),
        ("SADD s a", "", &[]),
        ("SREM s a x", "s", &["srem"]),
        ("SREM s b", "s", &["srem", "del"]),
        ("DEL s k", "k", &["del"]),
        ("LPUSH l x", "l", &["lpush"]),
        ("GET l", "", &[]),
        ("SET brief v PX 300", "brief", &["set", "expire"]),
    ] {
        clients[1].run(line);
        assert_notified(key, events);
    }
    assert_notified("brief", &["expired"]);
    clients[2].run("INCR n");
    assert_notified("n", &["incrby"]);
}

#[test]
fn every_expired_key_causes_a_notification_even_if_the_expiry_sweeper_rarely_runs() {
    const KEYS: usize = 12_000;
    let cluster =
        Cluster::start_with(1, &["--notify-keyspace-events", "Ex", "--ttl-sweep-interval", "86400"]);
    let (mut subscriber, mut client) = (cluster.client(0), cluster.client(0));
    update_subscriptions(&mut subscriber, "SUBSCRIBE __keyevent@0__:expired", 1);
    let lines: Vec<String> = (0..KEYS).map(|key| format!("SET {key} v PX 1000")).collect();
    lines.chunks(500).for_each(|chunk| drop(client.pipeline(chunk)));
    let notified_keys: BTreeSet<String> =
        (0..KEYS).map(|_| next_message(&mut subscriber).remove(2).text()).collect();
    assert_eq!(notified_keys.len(), KEYS);
}

#[test]
fn key_misses_and_failed_bit_fields_cause_the_same_events_as_in_redis() {
    let cluster = Cluster::start_with(1, &["--notify-keyspace-events", "E$nm"]);
    let (mut client, mut subscriber) = (cluster.client(0), cluster.client(0));
    client.run("RPUSH list 1 2");
    client.run("SET weight2 0");
    update_subscriptions(&mut subscriber, "PSUBSCRIBE __keyevent@0__:*", 1);
    for (line, expected) in [
        ("SORT_RO list BY weight* GET value*->f", "keymiss weight1, keymiss value1, keymiss value2"),
        ("XREAD STREAMS a 0", "keymiss a, keymiss a"),
        ("XREAD BLOCK 50 STREAMS a b $ $", "keymiss a, keymiss b, keymiss a, keymiss b"),
        ("MULTI; XREAD BLOCK 50 STREAMS a $; EXEC", "keymiss a, keymiss a"),
        ("XREAD STREAMS a b c 0 bad 0", "keymiss a, keymiss b"),
        ("XREADGROUP GROUP g c STREAMS a >", "keymiss a"),
        ("XREADGROUP GROUP g c STREAMS a b > >", "keymiss a"),
        ("XPENDING a g", "keymiss a"),
        ("XPENDING a g - + bad", ""),
        ("SUNIONSTORE c a list b", "keymiss a"),
        ("BITOP AND c a list b", "keymiss a"),
        ("BITOP NOT c a b", ""),
        ("LCS a b BAD", "keymiss a, keymiss b"),
        ("BITFIELD bits OVERFLOW FAIL SET u2 0 9 GET u2 0", "new bits"),
        ("BITFIELD bits OVERFLOW FAIL SET u2 80 9", ""),
        ("BITFIELD bits OVERFLOW FAIL SET u2 0 9 SET u2 0 1", "setbit bits"),
    ] {
        line.split("; ").for_each(|command| drop(client.run(command)));
        client.run("PUBLISH __keyevent@0__:end marker");
        let next_event = || {
            let message = next_message(&mut subscriber);
            let event = message[2].clone().text().replace("__keyevent@0__:", "");
            (event != "end").then(|| format!("{event} {}", message[3].clone().text()))
        };
        assert_eq!(Vec::from_iter(std::iter::from_fn(next_event)).join(", "), expected, "{line}");
    }
}

#[test]
fn a_bitfield_that_only_reads_causes_a_key_miss_even_if_no_other_event_is_enabled() {
    let cluster = Cluster::start_with(1, &["--notify-keyspace-events", "Em"]);
    let mut subscriber = cluster.client(0);
    update_subscriptions(&mut subscriber, "SUBSCRIBE __keyevent@0__:keymiss", 1);
    cluster.client(0).run("BITFIELD bits GET u2 0");
    assert_eq!(next_message(&mut subscriber)[2], Reply::bulk("bits"));
}

#[test]
fn an_lpush_and_the_brpop_that_it_unblocks_each_cause_exactly_one_event() {
    let cluster = Cluster::start(3);
    let [mut subscriber, mut producer, mut consumer] = [0, 1, 2].map(|node| cluster.client(node));
    assert_eq!(subscriber.run("CONFIG SET notify-keyspace-events Kl"), Reply::ok());
    update_subscriptions(&mut subscriber, "PSUBSCRIBE __keyspace@0__:*", 1);
    for round in 0..50 {
        consumer.send_raw(format!("BRPOP q{round} 0\r\n").as_bytes()).unwrap();
        producer.run(&format!("LPUSH q{round} job"));
        assert_eq!(consumer.receive().unwrap().array().len(), 2);
        for event in ["lpush", "rpop"] {
            assert_eq!(
                next_message(&mut subscriber)[2..],
                bulk_strings(&[&format!("__keyspace@0__:q{round}"), event])
            );
        }
    }
}

#[test]
fn enabling_expiry_events_through_one_node_covers_all_keys_at_once() {
    let cluster = Cluster::start(3);
    let (mut subscriber, mut client) = (cluster.client(0), cluster.client(0));
    update_subscriptions(&mut subscriber, "SUBSCRIBE __keyevent@0__:expired", 1);
    assert_eq!(client.run("CONFIG SET notify-keyspace-events Ex"), Reply::ok());
    client.pipeline(&Vec::from_iter((0..30).map(|key| format!("SET {key} v PX 400"))));
    let keys = (0..30).map(|_| next_message(&mut subscriber).remove(2).text());
    assert_eq!(std::collections::BTreeSet::from_iter(keys).len(), 30);
}

#[test]
fn an_overwritten_key_causes_one_expired_event_ahead_of_the_event_of_the_write() {
    let cluster = Cluster::start(3);
    let (mut subscriber, mut client) = (cluster.client(0), cluster.client(1));
    update_subscriptions(&mut subscriber, "PSUBSCRIBE __keyspace@0__:*", 1);
    for (classes, write, events) in [
        ("Kx", "SET # v", &["expired"][..]),
        ("Kx", "INCR #", &["expired"]),
        ("Kx", "HSET # f v", &["expired"]),
        ("Kx$", "SET # v", &["set", "expired", "set"]),
        // A transaction with SELECT runs on the client's node, which need not be the primary.
        ("Kxh", "MULTI;SELECT 0;HSET # f v;EXEC", &["hset", "expired", "hset"]),
        ("Kxh", "WATCH other;MULTI;HSET # f v;EXEC", &["hset", "expired", "hset"]),
    ] {
        assert_eq!(client.run(&format!("CONFIG SET notify-keyspace-events {classes}")), Reply::ok());
        for round in 0..6 {
            let key = format!("{classes}:{}:{round}", write.replace(' ', "-"));
            let write = Vec::from_iter(write.split(';').map(|line| line.replace('#', &key)));
            client.pipeline(&write);
            client.run(&format!("PEXPIRE {key} 30"));
            // Poll without a pause, so that the write usually precedes the node's next poll for expired keys.
            assert!((0..100_000).any(|_| client.run(&format!("EXISTS {key}")) == Reply::Integer(0)));
            client.pipeline(&write);
            for event in events {
                let expected = bulk_strings(&[&format!("__keyspace@0__:{key}"), event]);
                assert_eq!(next_message(&mut subscriber)[2..], expected);
            }
        }
    }
}
