//! `SUBSCRIBE` and `UNSUBSCRIBE` take effect in the order in which they and the messages reach a node.

use crate::pubsub::{bulk_strings, next_message, update_subscriptions};
use crate::support::client::encode;
use crate::support::{Cluster, Reply, eventually_equals};

const PUSH_CHANNEL: &str = "__keyevent@0__:lpush";

#[test]
fn publish_counts_a_subscriber_whose_subscribe_arrived_immediately_before() {
    let cluster = Cluster::start_with(1, &["--workers", "1"]);
    // In the last three pipelines, `SUBSCRIBE` is queued behind a command that cannot complete at once.
    let pipelines = ["", "SET a 1\r\nGET a\r\n", "MSET a 1 b 2\r\n", "MULTI\r\nINCR a\r\nEXEC\r\nPING\r\n"];
    for (round, earlier_commands) in pipelines.iter().cycle().take(12).enumerate() {
        let (mut subscriber, mut publisher) = (cluster.client(0), cluster.client(0));
        publisher.run("PING");
        subscriber.run("PING");
        // The node reads both requests in the same iteration of its event loop.
        cluster.nodes[0].freeze_and_wait();
        subscriber.send_raw(format!("{earlier_commands}SUBSCRIBE c{round}\r\n").as_bytes()).unwrap();
        publisher.send_raw(format!("PUBLISH c{round} first\r\n").as_bytes()).unwrap();
        cluster.nodes[0].thaw();
        assert_eq!(publisher.receive().unwrap(), Reply::Integer(1), "after {earlier_commands:?}");
    }
}

#[test]
fn publish_counts_a_first_subscriber_that_another_worker_serves() {
    let cluster = Cluster::start_with(1, &["--workers", "4"]);
    let mut publisher = cluster.client(0);
    for round in 0..200 {
        let mut subscriber = cluster.client(0);
        subscriber.run("PING");
        subscriber.send_raw(format!("SUBSCRIBE c{round}\r\n").as_bytes()).unwrap();
        assert_eq!(publisher.run(&format!("PUBLISH c{round} first")), Reply::Integer(1), "round {round}");
    }
}

#[test]
fn no_kind_of_message_overtakes_a_subscribe_that_another_worker_has_yet_to_read() {
    let cluster = Cluster::start_with(1, &["--workers", "4"]);
    let mut first_subscriber = cluster.client(0);
    update_subscriptions(&mut first_subscriber, &format!("SUBSCRIBE {PUSH_CHANNEL}"), 1);
    for (event_classes, commands) in [
        ("Ex", "PUBLISH CHANNEL m"),
        ("Ex", "MULTI; PUBLISH CHANNEL m; EXEC"),
        ("Ex", "EVAL redis.call('publish',ARGV[1],'m') 0 CHANNEL"),
        ("El", "LPUSH m a"),
        ("El", "EVAL redis.call('lpush','m','a') 0"),
    ] {
        race_with_subscribe(&cluster, event_classes, commands, 100);
    }
}

#[test]
fn a_transaction_that_runs_on_another_node_does_not_overtake_a_subscribe() {
    let cluster = Cluster::start_with(3, &["--workers", "4"]);
    race_with_subscribe(&cluster, "Ex", "MULTI; INCR KEY; PUBLISH CHANNEL m; EXEC", 600);
    race_with_subscribe(&cluster, "El", "LPUSH KEY a", 600);
    race_with_subscribe(&cluster, "Ex", "EVAL redis.call('publish',ARGV[1],'m') 1 KEY CHANNEL", 600);
}

#[test]
fn a_message_that_another_node_relays_does_not_overtake_a_subscribe() {
    let cluster = Cluster::start_with(5, &["--workers", "2"]);
    let (mut publisher, mut subscribers) = (cluster.client(0), [(); 4].map(|()| cluster.client(0)));
    subscribers.iter_mut().for_each(|subscriber| drop(subscriber.run("PING")));
    for (subscribe, publish) in
        [("SUBSCRIBE", "PUBLISH"), ("PSUBSCRIBE", "PUBLISH"), ("SSUBSCRIBE", "SPUBLISH")]
    {
        // Node 0 is not a replica of about 40% of the channels.
        for round in 0..400 {
            let (channel, subscriber) = (format!("{subscribe}{round}"), &mut subscribers[round % 4]);
            subscriber.send_raw(format!("{subscribe} {channel}\r\n").as_bytes()).unwrap();
            assert_eq!(publisher.run(&format!("{publish} {channel} m")), Reply::Integer(1), "{channel}");
            // The confirmation and the message.
            (0..2).for_each(|_| drop(subscriber.receive().unwrap()));
        }
    }
}

/// In each round, sends `SUBSCRIBE` to node 0, and then `commands` on another connection. Checks that their
/// message arrives. `commands` may contain the placeholders `CHANNEL`, and `KEY` for a new key.
fn race_with_subscribe(cluster: &Cluster, event_classes: &str, commands: &str, rounds: usize) {
    let (mut publisher, mut subscribers) = (cluster.client(0), [(); 4].map(|()| cluster.client(0)));
    publisher.run(&format!("CONFIG SET notify-keyspace-events {event_classes}"));
    subscribers.iter_mut().for_each(|subscriber| drop(subscriber.run("PING")));
    for round in 0..rounds {
        let key = format!("{event_classes}{round}");
        let commands = commands.replace("CHANNEL", PUSH_CHANNEL).replace("KEY", &key);
        let (lines, subscriber) =
            (Vec::from_iter(commands.split("; ").map(String::from)), &mut subscribers[round % 4]);
        // The workers find both requests at the same moment.
        cluster.nodes[0].freeze_and_wait();
        subscriber.send_raw(format!("SUBSCRIBE {PUSH_CHANNEL}\r\n").as_bytes()).unwrap();
        let requests =
            lines.iter().flat_map(|line| encode(&Vec::from_iter(line.split(' ').map(str::as_bytes))));
        publisher.send_raw(&Vec::from_iter(requests)).unwrap();
        cluster.nodes[0].thaw();
        lines.iter().for_each(|_| drop(publisher.receive().unwrap()));
        subscriber.receive().unwrap();
        publisher.run(&format!("PUBLISH {PUSH_CHANNEL} end"));
        assert_ne!(next_message(subscriber)[2], Reply::bulk("end"), "round {round} of {commands}");
        assert_eq!(next_message(subscriber)[2], Reply::bulk("end"));
        update_subscriptions(subscriber, "UNSUBSCRIBE", 1);
    }
}

#[test]
fn transactions_scripts_and_events_wait_for_a_subscribe_that_is_queued_behind_a_transaction() {
    let cluster = Cluster::start_with(1, &["--workers", "1", "--notify-keyspace-events", "El"]);
    let script = "EVAL \"redis.call('publish',ARGV[1],'m')\" 0 __keyevent@0__:lpush\r\n";
    for commands in ["MULTI\r\nPUBLISH __keyevent@0__:lpush m\r\nEXEC\r\n", script, "LPUSH m a\r\n"] {
        let (mut subscriber, mut publisher) = (cluster.client(0), cluster.client(0));
        publisher.run("PING");
        subscriber.run("PING");
        cluster.nodes[0].freeze_and_wait();
        // Each `MSET` waits for the `GET` before it, so `SUBSCRIBE` is queued for several commits.
        let earlier_commands = "MSET a 1 b 2\r\nGET a\r\n".repeat(3);
        subscriber
            .send_raw(format!("{earlier_commands}SUBSCRIBE __keyevent@0__:lpush\r\n").as_bytes())
            .unwrap();
        publisher.send_raw(commands.as_bytes()).unwrap();
        cluster.nodes[0].thaw();
        (0..7).for_each(|_| drop(subscriber.receive().unwrap()));
        assert_eq!(next_message(&mut subscriber)[2], Reply::bulk("m"), "{commands}");
    }
}

#[test]
fn a_pipelined_subscribe_takes_effect_while_earlier_commands_wait_for_other_nodes() {
    let cluster = Cluster::start_with(3, &["--stall-timeout-ms", "60000", "--request-timeout-ms", "120000"]);
    let (mut subscriber, mut publisher) = (cluster.client(0), cluster.client(0));
    assert_eq!(subscriber.run("SET k v"), Reply::ok());
    publisher.run("PING");
    cluster.nodes[1..].iter().for_each(|node| node.freeze_and_wait());
    let subscriptions: String = (1..=9).map(|number| format!("SUBSCRIBE c{number}\r\n")).collect();
    subscriber.send_raw(format!("GET k\r\n{subscriptions}").as_bytes()).unwrap();
    eventually_equals("the client has subscribed", &Reply::Integer(1), || publisher.run("PUBLISH c9 hello"));
    cluster.nodes[1..].iter().for_each(|node| node.thaw());
    assert_eq!(subscriber.receive().unwrap(), Reply::bulk("v"));
    for count in 1..=9 {
        assert_eq!(next_message(&mut subscriber)[2], Reply::Integer(count));
    }
    assert_eq!(next_message(&mut subscriber), bulk_strings(&["message", "c9", "hello"]));
}

#[test]
fn no_message_follows_the_reply_to_unsubscribe_or_reset() {
    let cluster = Cluster::start_with(1, &["--workers", "1"]);
    let (mut subscriber, mut publisher) = (cluster.client(0), cluster.client(0));
    publisher.run("PING");
    for command in ["UNSUBSCRIBE", "RESET"].repeat(5) {
        update_subscriptions(&mut subscriber, "SUBSCRIBE c", 1);
        // The node reads both requests in the same iteration of its event loop.
        cluster.nodes[0].freeze_and_wait();
        publisher.send_raw(b"PUBLISH c last\r\n").unwrap();
        subscriber.send_raw(format!("{command}\r\n").as_bytes()).unwrap();
        cluster.nodes[0].thaw();
        let recipient_count = publisher.receive().unwrap();
        let message = Reply::Array(bulk_strings(&["message", "c", "last"]));
        let received_count = (0..2).take_while(|_| subscriber.receive().unwrap() == message).count();
        assert!(command == "RESET" || recipient_count == Reply::Integer(received_count.try_into().unwrap()));
        assert_eq!(subscriber.run("ECHO next"), Reply::bulk("next"), "after {command}");
    }
}
