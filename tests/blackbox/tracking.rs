//! `CLIENT TRACKING`: clients that use client-side caching receive an invalidation for every write.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::support::cluster::Cluster;
use crate::support::{Client, Reply, eventually_equals};

/// How long a client-side cache entry may remain stale.
const STALENESS_MAX: Duration = Duration::from_secs(1);

/// A connection with client-side caching enabled.
struct TrackingClient(Client);

impl TrackingClient {
    fn connect(cluster: &Cluster, index: usize, options: &str) -> TrackingClient {
        let mut client = cluster.client(index);
        client.run("HELLO 3");
        assert_eq!(client.run(&format!("CLIENT TRACKING ON {options}")), Reply::ok());
        TrackingClient(client)
    }

    /// Sends `line`, followed by a `PING` that serves as an end marker. Returns the reply to `line`, and the
    /// keys of all invalidations that arrive before the reply to the `PING`.
    fn run(&mut self, line: &str) -> (Reply, Vec<String>) {
        self.0.send_raw(format!("{line}\r\nPING end\r\n").as_bytes()).unwrap();
        let (mut reply, mut invalidated) = (None, Vec::new());
        loop {
            match self.0.receive().unwrap() {
                Reply::Push(items) => invalidated.extend(invalidated_keys(items)),
                other if other == Reply::bulk("end") => return (reply.unwrap(), invalidated),
                other => reply = Some(other),
            }
        }
    }

    /// Waits for the next invalidation and returns its keys.
    fn next_invalidation(&mut self) -> Vec<String> {
        let started = Instant::now();
        let Reply::Push(items) = self.0.receive().unwrap() else { panic!("expected a push message") };
        assert!(started.elapsed() < STALENESS_MAX, "the invalidation took {:?}", started.elapsed());
        invalidated_keys(items)
    }
}

/// The key names in an invalidation message. An invalidation of all keys is returned as the single name `*`.
fn invalidated_keys(items: Vec<Reply>) -> Vec<String> {
    let [kind, names] = items.try_into().unwrap();
    assert_eq!(kind, Reply::bulk("invalidate"));
    match names {
        Reply::Null => vec!["*".into()],
        names => names.array().into_iter().map(Reply::text).collect(),
    }
}

#[test]
fn a_write_through_any_node_invalidates_a_tracked_key_once() {
    let cluster = Cluster::start(3);
    let (mut reader, mut clients) = (TrackingClient::connect(&cluster, 0, ""), cluster.clients());
    clients[1].run("MSET a 1 b 1 c 1 n 1");
    assert_eq!(reader.run("GET missing"), (Reply::Null, vec![]));
    assert_eq!(reader.run("MGET a b").1, [""; 0]);
    for (line, expected_keys) in [("SET a 2", &["a"][..]), ("SET missing 1", &["missing"]), ("DEL b", &["b"])]
    {
        clients[2].run(line);
        assert_eq!(reader.next_invalidation(), expected_keys, "{line}");
    }
    clients[1].run("SET a 3");
    assert_eq!(
        reader.run("GET n"),
        (Reply::bulk("1"), vec![]),
        "`a` was invalidated and not read again, so it is not tracked"
    );
    clients[1].run("INCR n");
    assert_eq!(reader.next_invalidation(), ["n"]);
    reader.run("GET a");
    clients[1].run("FLUSHALL");
    assert_eq!(reader.next_invalidation(), ["*"]);
    assert_eq!(reader.0.run("CLIENT TRACKING OFF"), Reply::ok());
    reader.run("GET a");
    clients[1].run("SET a 4");
    std::thread::sleep(Duration::from_millis(200));
    assert_eq!(reader.run("PING").1, [""; 0]);
}

/// Clients with a connection pool rely on the invalidation being sent before the write is acknowledged: they
/// write through one connection, and then immediately check through another connection whether a cache entry
/// is still valid.
#[test]
fn an_invalidation_is_sent_before_the_write_is_acknowledged_if_reader_and_writer_use_the_same_node() {
    let cluster = Cluster::start(3);
    let mut readers: Vec<TrackingClient> = (0..8).map(|_| TrackingClient::connect(&cluster, 0, "")).collect();
    let mut writers: Vec<Client> = (0..4).map(|_| cluster.client(0)).collect();
    for round in 0..200 {
        for reader in &mut readers {
            let (value, invalidated) = reader.run("GET k");
            let expected = if round == 0 { Reply::Null } else { Reply::bulk(&(round - 1).to_string()) };
            assert_eq!((value, invalidated), (expected, vec![]), "round {round}");
        }
        let writes =
            [format!("SET k {round}"), format!("GETSET k {round}"), format!("MSET k {round} other 1")];
        writers[round % 4].run(&writes[round % 3]);
        for reader in &mut readers {
            // Any invalidation sent so far arrives before the reply to this `PING`.
            assert_eq!(reader.run("PING").1, ["k"], "round {round}");
        }
    }
}

/// A transaction runs on the primary of its first key. The test uses 40 different first keys, so that each
/// node runs some of the transactions.
#[test]
fn a_transaction_sends_its_invalidations_before_its_reply_whichever_node_runs_it() {
    let cluster = Cluster::start(3);
    let (mut reader, mut writer) = (TrackingClient::connect(&cluster, 0, ""), cluster.client(0));
    for number in 0..40 {
        let key = format!("undeclared{number}");
        reader.run(&format!("GET {key}"));
        writer.run(&format!("EVAL redis.call('INCR',ARGV[1]) 1 first{number} {key}"));
        assert_eq!(reader.run("PING").1, [key]);
    }
}

/// The Go client library `rueidis` fills its cache by reading inside transactions.
#[test]
fn keys_read_by_transactions_and_scripts_are_tracked() {
    let cluster = Cluster::start(3);
    let (mut reader, mut writer) = (TrackingClient::connect(&cluster, 0, "OPTIN"), cluster.client(0));
    let script = ["EVAL return(redis.call('GET',KEYS[1])) 1 b"];
    for (key, lines) in [("a", &["MULTI", "PTTL a", "GET a", "EXEC"][..]), ("b", &script)] {
        reader.0.run("CLIENT CACHING YES");
        lines.iter().for_each(|line| drop(reader.0.run(line)));
        writer.run(&format!("SET {key} 1"));
        assert_eq!(reader.run("PING").1, [key]);
    }
}

#[test]
fn a_reply_that_is_already_stale_is_followed_by_its_invalidation() {
    let cluster = Cluster::start(1);
    for first_commands in ["CLIENT TRACKING ON\r\nMULTI", "MULTI\r\nCLIENT TRACKING ON"] {
        let mut reader = TrackingClient(cluster.client(0));
        reader.0.run("HELLO 3");
        reader.0.send_raw(format!("{first_commands}\r\nGET k\r\nSET k 1\r\nEXEC\r\n").as_bytes()).unwrap();
        while !matches!(reader.0.receive().unwrap(), Reply::Array(_)) {}
        assert_eq!(reader.next_invalidation(), ["k"], "{first_commands}");
    }
}

#[test]
fn broadcast_mode_invalidates_keys_that_the_client_has_not_read() {
    let cluster = Cluster::start(4);
    let mut clients = cluster.clients();
    clients[1].run("SET cart:expiring 1 PX 4000");
    let mut reader = TrackingClient::connect(&cluster, 0, "BCAST PREFIX user: PREFIX cart:");
    let lines = ["SET user:1 1", "HSET cart:2 a 1", "MSET other 1 user:3 1", "INCR user:4"];
    for (client, line) in clients.iter_mut().zip(lines) {
        client.run("SET users 1");
        client.run(line);
    }
    eventually_equals("the key expires", &Reply::Integer(0), || clients[1].run("EXISTS cart:expiring"));
    let expected = ["cart:2", "cart:expiring", "user:1", "user:3", "user:4"].map(String::from).into();
    let mut invalidated = BTreeSet::new();
    eventually_equals("exactly the matching keys are invalidated", &expected, || {
        // If a peer is slow to report its writes, the reader's node invalidates all keys as a precaution.
        // Ignore such invalidations.
        invalidated.extend(reader.run("PING").1.into_iter().filter(|key| key != "*"));
        invalidated.clone()
    });
}

#[test]
fn a_key_is_invalidated_soon_after_it_expires() {
    let cluster = Cluster::start(3);
    let (mut reader, mut writer) = (TrackingClient::connect(&cluster, 0, ""), cluster.client(1));
    writer.run("SET k 1 PX 300");
    assert_eq!(reader.run("GET k").0, Reply::bulk("1"));
    assert_eq!(reader.next_invalidation(), ["k"]);
    assert_eq!(reader.run("GET k").0, Reply::Null, "the invalidation must not precede the expiry");
}

#[test]
fn optin_optout_and_noloop_select_the_tracked_keys() {
    let cluster = Cluster::start(1);
    let mut writer = cluster.client(0);
    let is_invalidated = |reader: &mut TrackingClient, writer: &mut Client, lines: &[&str]| {
        lines.iter().for_each(|line| drop(reader.0.run(line)));
        writer.run("INCR k");
        !reader.run("PING").1.is_empty()
    };
    let mut reader = TrackingClient::connect(&cluster, 0, "OPTIN");
    assert!(!is_invalidated(&mut reader, &mut writer, &["GET k"]));
    assert!(is_invalidated(&mut reader, &mut writer, &["CLIENT CACHING YES", "GET k"]));
    assert!(!is_invalidated(&mut reader, &mut writer, &["CLIENT CACHING YES", "ECHO x", "GET k"]));
    let mut reader = TrackingClient::connect(&cluster, 0, "OPTOUT");
    assert!(is_invalidated(&mut reader, &mut writer, &["GET k"]));
    assert!(!is_invalidated(&mut reader, &mut writer, &["CLIENT CACHING NO", "GET k"]));
    let mut reader = TrackingClient::connect(&cluster, 0, "NOLOOP");
    reader.run("GET k");
    assert_eq!(reader.run("INCR k").1, [""; 0]);
    assert!(is_invalidated(&mut reader, &mut writer, &["GET k"]));
    let info = writer.run("CLIENT LIST").text();
    assert_eq!(
        info.lines().filter(|line| line.contains(" flags=t ") && line.contains(" redir=0 ")).count(),
        3
    );
    assert_eq!(
        (writer.info("clients", "tracking_clients"), writer.info("stats", "tracking_total_keys")),
        ("3".into(), "0".into())
    );
}

#[test]
fn entries_beyond_the_tracking_table_limit_are_invalidated() {
    let cluster = Cluster::start_with(1, &["--tracking-table-max-keys", "100"]);
    let mut reader = TrackingClient::connect(&cluster, 0, "");
    let invalidated_count: usize = (0..1_000).map(|key| reader.run(&format!("GET key:{key}")).1.len()).sum();
    std::thread::sleep(Duration::from_millis(100));
    assert_eq!(invalidated_count + reader.run("PING").1.len(), 900);
    assert_eq!(cluster.client(0).info("stats", "tracking_total_items"), "100");
}

/// RESP2 has no push messages, so a RESP2 client dedicates one connection to receiving the invalidations for
/// all its other connections.
#[test]
fn invalidations_can_be_redirected_to_another_connection() {
    let cluster = Cluster::start(2);
    let (mut reader, mut subscriber, mut writer) = (cluster.client(0), cluster.client(0), cluster.client(1));
    let id = subscriber.run("CLIENT ID").integer();
    subscriber.run("SUBSCRIBE __redis__:invalidate");
    assert_eq!(reader.run(&format!("CLIENT TRACKING ON REDIRECT {id}")), Reply::ok());
    assert_eq!(reader.run("CLIENT GETREDIR"), Reply::Integer(id));
    let message =
        |names: Reply| Reply::Array(vec![Reply::bulk("message"), Reply::bulk("__redis__:invalidate"), names]);
    // If a peer is slow to report its writes, as may happen on a busy machine, the reader's node invalidates
    // all keys as a precaution. Skip such invalidations.
    let mut expect_invalidation = |names: Reply| {
        let mut received = subscriber.receive().unwrap();
        while received != message(names.clone()) {
            assert_eq!(received, message(Reply::Null));
            received = subscriber.receive().unwrap();
        }
    };
    for round in 0..3 {
        reader.run("GET k");
        writer.run(&format!("SET k {round}"));
        expect_invalidation(Reply::Array(vec![Reply::bulk("k")]));
    }
    reader.run("GET k");
    writer.run("FLUSHALL");
    expect_invalidation(Reply::Null);
}

#[test]
fn a_resp3_redirect_needs_no_subscription_and_the_client_is_told_when_the_target_disconnects() {
    let cluster = Cluster::start(2);
    let (mut reader, mut redirect_target, mut writer) =
        (cluster.client(0), cluster.client(0), cluster.client(1));
    redirect_target.run("HELLO 3");
    let id = redirect_target.run("CLIENT ID").integer();
    reader.run("HELLO 3");
    assert_eq!(reader.run(&format!("CLIENT TRACKING ON REDIRECT {id}")), Reply::ok());
    reader.run("GET k");
    writer.run("SET k v");
    assert_eq!(invalidated_keys(next_push(&mut redirect_target)), ["k"]);
    reader.run("GET k");
    drop(redirect_target);
    eventually_equals("the redirect target has disconnected", &false, || {
        cluster.client(0).run("CLIENT LIST").text().contains(&format!("id={id} "))
    });
    writer.run("SET k w");
    assert_eq!(next_push(&mut reader), [Reply::bulk("tracking-redir-broken"), Reply::Integer(id)]);
    assert_eq!(
        reader.run(&format!("CLIENT TRACKING ON REDIRECT {id}")).error(),
        "ERR The client ID you want redirect to does not exist"
    );
}

fn next_push(client: &mut Client) -> Vec<Reply> {
    match client.receive().unwrap() {
        Reply::Push(items) => items,
        other => panic!("expected a push message, got {other:?}"),
    }
}

#[test]
fn client_tracking_on_applies_to_commands_pipelined_directly_after_it() {
    let cluster = Cluster::start(1);
    for lines in [
        "CLIENT TRACKING ON OPTIN\r\nCLIENT CACHING YES\r\nGET k",
        "MULTI\r\nCLIENT TRACKING ON\r\nGET k\r\nEXEC",
    ] {
        let mut reader = TrackingClient(cluster.client(0));
        reader.run(&format!("HELLO 3\r\n{lines}"));
        cluster.client(0).run("INCR k");
        assert_eq!(reader.run("PING").1, ["k"], "{lines}");
    }
}
