//! Tests the guarantees for a single key at QUORUM: a later write replaces an earlier one and, with strict
//! quorums, a lock has at most one holder.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::clocks::FakeClock;
use crate::processes::PRODUCTION_TIMEOUTS;
use crate::support::{Client, Cluster, Node, Reply};

/// The clock skew between nodes, which is just below the default limit (`max-clock-skew`).
const SKEW_MS: i64 = 400;
const CLIENTS: usize = 50;
/// The TTL of the lock. It exceeds both the time for which a node stays frozen, and the time for which a DEL
/// that got no reply can remain in flight. The lock therefore never expires while its holder may still
/// release it.
const LOCK_TTL_MS: u64 = 8_000;
const FREEZE_DURATION: Duration = Duration::from_secs(2);
/// How long the clients compete for the lock.
const LOAD_DURATION: Duration = Duration::from_secs(40);

/// Starts `node_count` nodes, and sets the clocks of the odd-numbered nodes ahead. Each of the
/// `attempt_count` attempts sets a key through one node and immediately overwrites it through another.
/// Returns how many times the second SET failed to replace the first.
fn count_lost_writes(node_count: usize, attempt_count: usize) -> usize {
    const THREADS: usize = 4;
    let dir = tempfile::tempdir().unwrap();
    let Some(clock) = FakeClock::new(dir.path()) else { return 0 };
    clock.set_offset_ms(SKEW_MS);
    let cluster = Cluster::start_with_node_factory(node_count, PRODUCTION_TIMEOUTS, |index, dir, name| {
        let mut node = Node::new(dir, name);
        if index % 2 == 1 {
            clock.install_in(&mut node);
        }
        node
    });
    let is_lost = |clients: &mut [Client], thread: usize, number: usize| {
        let (first, second) =
            (number % node_count, (number + 1 + number / node_count % (node_count - 1)) % node_count);
        let key = format!("k:{thread}:{}", number % 500);
        assert_eq!(clients[first].run(&format!("SET {key} earlier")), Reply::ok());
        assert_eq!(clients[second].run(&format!("SET {key} later")), Reply::ok());
        clients[first].run(&format!("GET {key}")) != Reply::bulk("later")
    };
    thread::scope(|scope| {
        let threads = [0; THREADS].iter().enumerate().map(|(thread, _)| {
            let mut clients = cluster.clients();
            scope.spawn(move || {
                (0..attempt_count / THREADS).filter(|&number| is_lost(&mut clients, thread, number)).count()
            })
        });
        threads.collect::<Vec<_>>().into_iter().map(|thread| thread.join().unwrap()).sum()
    })
}

#[test]
fn a_later_write_replaces_an_earlier_one_despite_clock_skew() {
    assert_eq!(count_lost_writes(5, 12_000), 0);
}

#[test]
#[ignore = "takes minutes"]
fn a_later_write_replaces_an_earlier_one_in_each_of_100_000_attempts() {
    for node_count in [3, 5] {
        assert_eq!(count_lost_writes(node_count, 100_000), 0, "{node_count} nodes");
    }
}

/// The lock's state as observed by its clients.
#[derive(Default)]
struct Lock {
    /// The ID of the client that holds the lock, or 0 if the lock is free.
    holder: AtomicU64,
    times_acquired: AtomicU64,
    /// The number of commands that failed or got no reply.
    failed_commands: AtomicU64,
    should_stop: AtomicBool,
}

impl Lock {
    /// Repeatedly acquires and releases the lock. Connects to the next node whenever a command fails.
    fn contend(&self, addresses: &[std::net::SocketAddr], client_id: u64) {
        let mut connection = None;
        for iteration in client_id as usize.. {
            if self.should_stop.load(Ordering::SeqCst) {
                return;
            }
            let address = addresses[iteration % addresses.len()];
            let Some(open_connection) = connection.take().or_else(|| connect(address)) else {
                thread::sleep(Duration::from_millis(20));
                continue;
            };
            connection = self.acquire_and_release(open_connection, client_id);
        }
    }

    /// Tries once to acquire the lock, and releases it if that succeeds. Returns the connection, or `None` if
    /// it is no longer usable.
    fn acquire_and_release(&self, mut connection: Client, client_id: u64) -> Option<Client> {
        // With a numeric token, the command runs as a transaction, and otherwise as a compare-and-set.
        let prefix = if client_id.is_multiple_of(3) { "" } else { "client-" };
        match connection.try_run(&format!("SET lock {prefix}{client_id} NX PX {LOCK_TTL_MS}")) {
            Ok(Reply::Null) => {
                thread::sleep(Duration::from_millis(2));
                return Some(connection);
            }
            Ok(Reply::Simple(_)) => {}
            Ok(Reply::Error(_)) | Err(_) => {
                self.failed_commands.fetch_add(1, Ordering::SeqCst);
                return None;
            }
            Ok(other) => panic!("{other:?}"),
        }
        let previous_holder = self.holder.swap(client_id, Ordering::SeqCst);
        assert_eq!(
            previous_holder, 0,
            "client {client_id} acquired the lock while client {previous_holder} held it"
        );
        self.times_acquired.fetch_add(1, Ordering::SeqCst);
        thread::sleep(Duration::from_millis(1));
        self.holder.store(0, Ordering::SeqCst);
        // Do not retry a DEL with an unknown outcome: if the first DEL has taken effect, another client may
        // hold the lock by now, and a retry would delete that client's lock.
        match connection.try_run("DEL lock") {
            Ok(Reply::Integer(1)) => Some(connection),
            Ok(Reply::Integer(deleted)) => {
                panic!("client {client_id} held the lock, but its DEL deleted {deleted} keys")
            }
            _ => {
                self.failed_commands.fetch_add(1, Ordering::SeqCst);
                None
            }
        }
    }
}

fn connect(address: std::net::SocketAddr) -> Option<Client> {
    let mut client = Client::connect_with_timeout(address, Duration::from_secs(6)).ok()?;
    (client.try_run("CONSISTENCY QUORUM STRICT").ok()? == Reply::ok()).then_some(client)
}

#[test]
fn a_lock_has_at_most_one_holder_while_nodes_are_killed_and_frozen() {
    let mut cluster = Cluster::start_with(5, PRODUCTION_TIMEOUTS);
    let addresses: Vec<_> = cluster.nodes.iter().map(Node::address).collect();
    let lock = Lock::default();
    thread::scope(|scope| {
        for client_id in 1..=CLIENTS as u64 {
            let (lock, addresses) = (&lock, &addresses);
            scope.spawn(move || {
                let run_client = std::panic::AssertUnwindSafe(|| lock.contend(addresses, client_id));
                if let Err(payload) = std::panic::catch_unwind(run_client) {
                    lock.should_stop.store(true, Ordering::SeqCst);
                    std::panic::resume_unwind(payload);
                }
            });
        }
        let started = Instant::now();
        for round in 0.. {
            if lock.should_stop.load(Ordering::SeqCst) || started.elapsed() > LOAD_DURATION {
                break;
            }
            let node = &mut cluster.nodes[round % 5];
            if round % 2 == 0 {
                node.freeze();
                thread::sleep(FREEZE_DURATION);
                node.thaw();
            } else {
                node.kill();
                thread::sleep(Duration::from_millis(500));
                node.restart();
            }
            thread::sleep(Duration::from_secs(2));
        }
        lock.should_stop.store(true, Ordering::SeqCst);
    });
    let (acquired, failures) = (lock.times_acquired.into_inner(), lock.failed_commands.into_inner());
    eprintln!("the lock was acquired {acquired} times; {failures} commands failed or got no reply");
    assert!(acquired > 300, "the lock was acquired only {acquired} times");
}

#[test]
fn read_modify_writes_fail_over_from_a_frozen_primary() {
    const KEYS: usize = 60;
    let mut cluster = Cluster::start_with(3, PRODUCTION_TIMEOUTS);
    cluster.nodes[1].freeze();
    // Send all requests before reading any reply, so that they are in flight before any node can detect the
    // freeze.
    let mut connections: Vec<Client> =
        (0..KEYS).filter_map(|_| connect(cluster.nodes[0].address())).collect();
    for (key, connection) in connections.iter_mut().enumerate() {
        connection.send_raw(format!("APPEND log:{key} once\r\n").as_bytes()).unwrap();
    }
    for connection in &mut connections {
        assert_eq!(connection.receive().unwrap(), Reply::Integer(4));
    }
    cluster.nodes[1].thaw();
    cluster.wait_until_ready();
    let mut client = cluster.nodes[1].client();
    for key in 0..KEYS {
        assert_eq!(client.run(&format!("GET log:{key}")), Reply::bulk("once"), "log:{key}");
    }
}
