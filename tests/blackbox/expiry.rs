//! Key expiry: the expiry sweeper frees expired keys on every replica, and the only effect that clients can
//! observe is that the keys are gone.

use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crate::support::{Client, Cluster, Reply, eventually, eventually_equals};

/// The number of expired keys that the client's node has swept, from `INFO`.
fn expired_key_count(client: &mut Client) -> u64 {
    client.info("stats", "expired_keys").parse().unwrap()
}

/// No replica may drop an expired collection on its own, because another replica may have received a write
/// that extends the TTL. Instead, the key's primary deletes the collection.
#[test]
fn expired_collections_are_deleted_on_every_replica() {
    const KEYS: usize = 100;
    let mut cluster = Cluster::start_with(3, &["--ttl-sweep-interval", "1"]);
    let mut clients = cluster.clients();
    for key in 0..KEYS {
        assert_eq!(clients[0].run(&format!("HSET h:{key} field value other value")), Reply::Integer(2));
        assert_eq!(clients[1].run(&format!("PEXPIRE h:{key} 1000")), Reply::Integer(1));
        if key == 0 {
            assert_eq!(clients[1].run("PERSIST h:0"), Reply::Integer(1));
        }
    }
    cluster.nodes[2].kill();
    cluster.wait_until_marked_down(&[2]);
    let deleted_state = format!("{:?}", Reply::bulk("deleted"));
    let count_deleted = |client: &mut Client| {
        let lines: Vec<String> = (0..KEYS).map(|key| format!("GYRE REPLICAS h:{key}")).collect();
        let replies = client.pipeline(&lines);
        replies.iter().map(|reply| format!("{reply:?}").matches(&deleted_state).count()).sum::<usize>()
    };
    eventually_equals("two replicas have deleted the expired keys", &(2 * (KEYS - 1)), || {
        count_deleted(&mut clients[0])
    });
    cluster.nodes[2].restart();
    cluster.wait_until_ready();
    eventually_equals("all three replicas have deleted the expired keys", &(3 * (KEYS - 1)), || {
        count_deleted(&mut clients[0])
    });
    assert_eq!(clients[0].run("HGET h:0 field"), Reply::bulk("value"));
}

#[test]
fn every_replica_sweeps_each_expired_key_exactly_once() {
    const KEYS: usize = 200;
    let mut cluster = Cluster::start_with(3, &["--ttl-sweep-interval", "1"]);
    let mut clients = cluster.clients();
    let lines: Vec<String> = (0..KEYS).map(|key| format!("SET e:{key} value PX 1500")).collect();
    assert!(clients[0].pipeline(&lines).iter().all(|reply| *reply == Reply::ok()));
    let long_ttl_lines: Vec<String> = (0..50).map(|key| format!("SET s:{key} value PX 3600000")).collect();
    clients[1].pipeline(&long_ttl_lines);
    // The key `e:0` is overwritten before it expires. The sweeper only removes the key's entry from the index
    // of expiry times, and does not count the key as expired.
    clients[2].run("SET e:0 again");
    eventually("every node has swept the expired keys", || {
        let swept_counts: Vec<u64> = clients.iter_mut().map(expired_key_count).collect();
        let expected = vec![KEYS as u64 - 1; 3];
        if swept_counts == expected { Ok(()) } else { Err(format!("{swept_counts:?}")) }
    });
    for client in &mut clients {
        assert_eq!(client.run("DBSIZE"), Reply::Integer(51));
        assert_eq!(client.run("GET e:1"), Reply::Null);
        assert_eq!(client.run("TTL e:1"), Reply::Integer(-2));
        assert_eq!(client.run("GET e:0"), Reply::bulk("again"));
        assert_eq!(client.run("GET s:49"), Reply::bulk("value"));
    }
    let replicas = clients[0].run("GYRE REPLICAS e:1");
    let expired_state = format!("{:?}", Reply::bulk("expired"));
    assert_eq!(
        format!("{replicas:?}").matches(&expired_state).count(),
        3,
        "all three replicas must report the key as expired"
    );
    // A swept key behaves like a new key.
    assert_eq!(clients[0].run("INCR e:1"), Reply::Integer(1));
    assert_eq!(clients[1].run("SET e:2 new NX"), Reply::ok());
    assert_eq!(clients[2].run("APPEND e:3 tail"), Reply::Integer(4));
    clients[1].run("CONFIG RESETSTAT");
    assert_eq!(expired_key_count(&mut clients[1]), 0);
    // A node that was down when a key expired sweeps the key on its own after it restarts, and its peers do
    // not send it the expired value again.
    clients[0].run("SET late value PX 1000");
    cluster.nodes[2].kill();
    cluster.wait_until_marked_down(&[2]);
    eventually_equals("the key has expired", &Reply::Null, || clients[0].run("GET late"));
    cluster.nodes[2].restart();
    cluster.wait_until_ready();
    let mut restarted_client = cluster.client(2);
    eventually_equals("the restarted node has swept the key", &1, || {
        expired_key_count(&mut restarted_client)
    });
    assert_eq!(restarted_client.run("GET late"), Reply::Null);
    assert_eq!(restarted_client.run("GET e:3"), Reply::bulk("tail"));
}

/// The number of iterations of an empty Lua loop that the client's node executes in a second.
fn lua_iterations_per_second(client: &mut Client) -> f64 {
    const ITERATIONS: u32 = 5_000_000;
    let started_at = Instant::now();
    client.call(&[b"EVAL", format!("for i = 1, {ITERATIONS} do end").as_bytes(), b"0"]);
    f64::from(ITERATIONS) / started_at.elapsed().as_secs_f64()
}

/// A script reads a lease before it expires, and much later a key whose change is a consequence of that expiry.
#[test]
fn a_slow_script_sees_all_or_none_of_the_effects_of_an_expiry() {
    // The commands that run before and after the expiry, the script's second read, and its duration in seconds.
    let cases = [
        ("HSETEX other PXAT # FIELDS 1 field 1", "PING", "'hexists', 'other', 'field'", 0.6),
        ("SADD other holder", "SREM other holder", "'exists', 'other'", 0.6),
        ("SET other 1 PXAT #", "PING", "'exists', 'other'", 2.5),
    ];
    for node_count in [1, 3] {
        let cluster = Cluster::start_with(node_count, &["--ttl-sweep-interval", "1"]);
        let (mut reader, mut writer) = (cluster.nodes[0].client(), cluster.nodes[node_count - 1].client());
        let iterations_per_second = lua_iterations_per_second(&mut reader);
        for (before, after, second_read, seconds) in cases {
            let script = format!(
                "local lease = redis.call('exists', 'lease') \
                 for i = 1, {:.0} * lease do end return {{lease, redis.call({second_read})}}",
                iterations_per_second * seconds
            );
            writer.run("DEL other");
            let expiry =
                (SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() + 150).to_string();
            assert_eq!(writer.run(&format!("SET lease holder PXAT {expiry}")), Reply::ok());
            assert!(!matches!(writer.run(&before.replace('#', &expiry)), Reply::Error(_)));
            let reply = thread::scope(|scope| {
                let reply = scope.spawn(|| reader.call(&[b"EVAL", script.as_bytes(), b"0"]));
                eventually_equals("the lease has expired", &Reply::Null, || writer.run("GET lease"));
                writer.run(after);
                reply.join().unwrap()
            });
            let both = |value| Reply::Array(vec![Reply::Integer(value), Reply::Integer(value)]);
            assert!(reply == both(0) || reply == both(1), "{reply:?} after {before} on {node_count} nodes");
        }
    }
}

/// A script reads a lease before it expires, and renews it afterward. Meanwhile, another client sees the expiry.
#[test]
fn a_key_that_a_client_has_seen_expire_is_not_revived_by_a_slow_renewal() {
    const RENEW: &str = "if redis.call('exists', KEYS[1]) == 0 then return 0 end \
                         for i = 1, tonumber(ARGV[1]) do end return redis.call('persist', KEYS[1])";
    let observers: [fn(&mut Client, &str) -> bool; 3] = [
        |client, key| client.run(&format!("GET {key}")) == Reply::Null,
        |client, key| client.run(&format!("EXISTS {key} other")) == Reply::Integer(0),
        |client, key| {
            let reap = "redis.call('set', KEYS[1], 1) return redis.call('exists', KEYS[2])";
            client.call(&[b"EVAL", reap.as_bytes(), b"2", b"reaper", key.as_bytes()]) == Reply::Integer(0)
        },
    ];
    for node_count in [1, 3] {
        let cluster = Cluster::start_with(node_count, &[]);
        let (mut holder, mut observer) = (cluster.nodes[0].client(), cluster.nodes[node_count - 1].client());
        let iterations_per_second = lua_iterations_per_second(&mut holder);
        // The short scripts commit while the expiry needs a fence, and the long one after that. The short ones are
        // repeated, so that the expiry hits the polling observer at different points of a read.
        let script_times = [150; 10].into_iter().chain([1_500]).map(Duration::from_millis);
        for (observer_index, is_absent) in observers.iter().enumerate() {
            let mut expiry_count = 0;
            for (round, script_time) in script_times.clone().enumerate() {
                let iterations = iterations_per_second * script_time.as_secs_f64();
                let (key, iterations) =
                    (&format!("lease:{observer_index}:{round}"), format!("{iterations:.0}"));
                assert_eq!(holder.run(&format!("SET {key} holder PX 30")), Reply::ok());
                let (renewal, has_expired) = thread::scope(|scope| {
                    let renewal = scope.spawn(|| {
                        holder.call(&[b"EVAL", RENEW.as_bytes(), b"1", key.as_bytes(), iterations.as_bytes()])
                    });
                    let mut has_expired = false;
                    while !has_expired && !renewal.is_finished() {
                        has_expired = is_absent(&mut observer, key);
                    }
                    (renewal.join().unwrap(), has_expired || is_absent(&mut observer, key))
                });
                if has_expired {
                    expiry_count += 1;
                    let outcome = (renewal, observer.run(&format!("GET {key}")));
                    assert_eq!(outcome, (Reply::Integer(0), Reply::Null), "{key} on {node_count} nodes");
                }
            }
            assert!(expiry_count > 0, "observer {observer_index} never saw an expiry on {node_count} nodes");
        }
    }
}

#[test]
fn migrate_skips_a_key_that_expires_during_the_transfer_of_an_earlier_key() {
    let (source, target) = (Cluster::start_with(1, &[]), Cluster::start_with(1, &[]));
    let (mut client, mut observer) = (source.client(0), source.client(0));
    let port = target.nodes[0].address().port().to_string();
    let migrate =
        ["MIGRATE", "127.0.0.1", &port, "", "0", "60000", "KEYS", "first", "lease"].map(str::as_bytes);
    target.nodes[0].freeze_and_wait();
    assert_eq!(client.run("SET first value"), Reply::ok());
    assert_eq!(client.run("SET lease value PX 1000"), Reply::ok());
    thread::scope(|scope| {
        let migration = scope.spawn(|| client.call(&migrate));
        eventually_equals("the lease has expired", &Reply::Null, || observer.run("GET lease"));
        target.nodes[0].thaw();
        assert_eq!(migration.join().unwrap(), Reply::ok());
    });
    assert_eq!(target.client(0).run("MGET first lease").array(), [Reply::bulk("value"), Reply::Null]);
}
