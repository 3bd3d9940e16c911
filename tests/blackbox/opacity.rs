//! A script may read a state that has never existed, but what it then does must not reach its client.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use crate::support::client::encode;
use crate::support::{Cluster, Reply};

/// Runs scripts that execute `on_mismatch` if they see different values in two keys that are always equal. The
/// keys are undeclared, so that the writer does not queue behind the scripts.
fn assert_mismatch_is_hidden(node_count: usize, on_mismatch: &str) {
    let cluster = Cluster::start_with(node_count, &["--script-timeout-ms", "20000"]);
    let (mut writer, mut client, is_done) = (cluster.client(0), cluster.client(0), AtomicBool::new(false));
    let script = format!(
        "local a = redis.call('GET', 'a') for i = 1, 1000000 do end \
         if redis.call('GET', 'b') ~= a then {on_mismatch} end return 1"
    );
    thread::scope(|scope| {
        scope.spawn(|| {
            for value in (0..1_000_000).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                writer.run(&format!("MSET a {value} b {value}"));
            }
        });
        let mut replies = (0..5).map(|_| client.call(&[b"EVAL", script.as_bytes(), b"0"]));
        let failure = replies.find(|reply| *reply != Reply::Integer(1));
        is_done.store(true, Ordering::Relaxed);
        assert_eq!(failure, None, "on {node_count} nodes");
    });
}

#[test]
fn a_script_that_loops_on_inconsistent_reads_runs_again() {
    for node_count in [1, 5] {
        assert_mismatch_is_hidden(node_count, "while true do end");
    }
}

#[test]
fn a_script_that_exceeds_a_limit_after_inconsistent_reads_runs_again() {
    for node_count in [1, 5] {
        assert_mismatch_is_hidden(node_count, "redis.call('SET', string.rep('k', 200000), 1)");
    }
}

#[test]
fn a_script_that_times_out_after_inconsistent_reads_runs_again() {
    // The script times out before its first periodic revalidation.
    let cluster = Cluster::start_with(1, &["--script-timeout-ms", "240"]);
    // The first run reads `a`, and waits for the subscriber that the test adds after it has changed both keys.
    let script = "local a = redis.call('GET', 'a') \
        while redis.call('PUBLISH', ARGV[1], '') == 0 do end \
        while redis.call('GET', 'b') ~= a do end return a";
    // On a busy machine, a round may also time out on consistent reads.
    let replies = (0..10).map(|round| {
        let (mut client, mut admin, channel) =
            (cluster.client(0), cluster.client(0), format!("changed{round}"));
        client.run("MSET a 0 b 0");
        client.send_raw(&encode(&[b"EVAL", script.as_bytes(), b"0", channel.as_bytes()])).unwrap();
        let is_running = |_| admin.run("FUNCTION STATS").field("running_script") != Some(&Reply::Null);
        let has_started = (0..100).any(is_running);
        admin.pipeline(&["MSET a 1 b 1".to_string(), format!("SUBSCRIBE {channel}")]);
        (has_started, client.receive().unwrap())
    });
    let replies = Vec::from_iter(replies);
    assert!(replies.contains(&(true, Reply::bulk("1"))), "{replies:?}");
}
