//! The script cache, the limits on scripts, and the termination of scripts that loop forever. Some tests use
//! a slow script to keep an `EXEC` running while another client interferes with it.

use gyre_scripting::sha1hex;

use crate::support::client::encode;
use crate::support::{Client, Cluster, Reply, eventually, eventually_equals};

const ENDLESS_SCRIPT: &str = "redis.call('SET', KEYS[1], 'partial') while true do end";

fn eval(client: &mut Client, script: &str, key: &str) -> Reply {
    client.call(&[b"EVAL", script.as_bytes(), b"1", key.as_bytes()])
}

fn is_cached(client: &mut Client, script: &str) -> bool {
    client.run(&format!("SCRIPT EXISTS {}", sha1hex(script.as_bytes()))).array() == [Reply::Integer(1)]
}

/// The SHA-1 hash of the script that `FUNCTION STATS` shows as running.
fn running_script(client: &mut Client) -> Option<String> {
    Some(client.run("FUNCTION STATS").field("running_script")?.field("name")?.clone().text())
}

#[test]
fn evalsha_works_on_every_node_after_an_eval_on_one_node() {
    let cluster = Cluster::start(5);
    let mut clients = cluster.clients();
    for round in 0..10 {
        let script = format!("return {round}");
        let evalsha = |key: usize| format!("EVALSHA {} 1 key:{key}", sha1hex(script.as_bytes()));
        let first_client = &mut clients[round % 5];
        first_client.run("MULTI");
        eval(first_client, &script, &format!("key:{round}"));
        first_client.run(&evalsha(round + 1));
        let expected = Reply::Integer(round.try_into().unwrap());
        assert_eq!(first_client.run("EXEC").array(), [expected.clone(), expected.clone()]);
        for (index, client) in clients.iter_mut().enumerate() {
            assert_eq!(client.run(&evalsha(index)), expected);
        }
    }
    assert_eq!(clients[0].run("SCRIPT FLUSH"), Reply::ok());
    assert!(!is_cached(&mut clients[0], "return 9"));
}

#[test]
fn a_script_sent_with_eval_stays_cached_after_the_node_that_ran_it_is_killed() {
    let mut cluster = Cluster::start(3);
    assert_eq!(cluster.client(0).call(&[b"EVAL", b"return 1", b"0"]), Reply::Integer(1));
    let cached_script_count = || cluster.client(1).info("memory", "number_of_cached_scripts");
    eventually_equals("another node has cached the script", &"1".to_string(), cached_script_count);
    cluster.nodes[0].kill();
    assert!(is_cached(&mut cluster.client(2), "return 1"));
}

#[test]
fn eval_caches_a_bounded_number_of_scripts_and_only_those_that_compile() {
    let cluster = Cluster::start(1);
    let mut client = cluster.client(0);
    for _ in 0..2 {
        assert!(eval(&mut client, "return (", "k").error().contains("Error compiling script"));
    }
    assert!(!is_cached(&mut client, "return ("));
    client.call(&[b"SCRIPT", b"LOAD", b"return 'loaded'"]);
    // A node caches at most 500 scripts from `EVAL`, so it evicts the first ten of these scripts. It does not
    // evict the script from `SCRIPT LOAD`.
    for number in 0..510 {
        for _ in 0..2 {
            assert_eq!(eval(&mut client, &format!("return {number}"), "k"), Reply::Integer(number));
        }
    }
    assert_eq!(client.info("stats", "evicted_scripts"), "10");
    let are_cached =
        ["return 9", "return 10", "return 'loaded'"].map(|script| is_cached(&mut client, script));
    assert_eq!(are_cached, [false, true, true]);
}

#[test]
fn an_endless_script_is_visible_on_every_node_and_ends_when_its_client_disconnects() {
    let cluster = Cluster::start(3);
    let mut observer = cluster.client(2);
    // The script is sent once through each of two nodes. It always runs on the primary of `k`, so at least
    // once it runs on a node other than the one that its client is connected to.
    for node in 0..2 {
        let mut client = cluster.client(node);
        // The `PING` stays queued behind the script, and must not keep the node from noticing the disconnect.
        let requests =
            [encode(&[b"EVAL", ENDLESS_SCRIPT.as_bytes(), b"1", b"k"]), encode(&[b"PING"])].concat();
        client.send_raw(&requests).unwrap();
        eventually_equals("the script is running", &Some(sha1hex(ENDLESS_SCRIPT.as_bytes())), || {
            running_script(&mut observer)
        });
        drop(client);
        assert_eq!(eval(&mut observer, "return redis.call('GET', KEYS[1])", "k"), Reply::Null);
        assert_eq!(running_script(&mut observer), None);
    }
}

#[test]
fn an_endless_script_ends_when_it_times_out_or_when_its_acl_user_is_deleted() {
    let cluster = Cluster::start(1);
    let (mut admin, mut app_client) = (cluster.client(0), cluster.client(0));
    admin.run("ACL SETUSER app on >p ~* &* +@all");
    app_client.run("AUTH app p");
    app_client.send_raw(&encode(&[b"EVAL", b"while true do end", b"0"])).unwrap();
    eventually("the script is running", || running_script(&mut admin).ok_or(()));
    assert_eq!(admin.run("ACL DELUSER app"), Reply::Integer(1));
    assert!(app_client.receive().unwrap().error().contains("its user was deleted"));

    assert_eq!(admin.run("CONFIG SET script-timeout-ms 100"), Reply::ok());
    for script in [ENDLESS_SCRIPT, "while true do redis.pcall('SET', KEYS[1], 'partial') end"] {
        assert!(eval(&mut admin, script, "k").error().contains("script-timeout-ms"), "{script}");
    }
    assert_eq!(admin.run("GET k"), Reply::Null);
}

#[test]
fn a_script_cannot_forge_a_log_line() {
    let cluster = Cluster::start(1);
    eval(&mut cluster.client(0), r"redis.log(redis.LOG_WARNING, 'one\nforged\rline')", "k");
    cluster.nodes[0].wait_for_log(r"script: one\nforged\rline");
}

/// Sends a transaction that sets `key`, and then runs `script` 1,000 times. Returns once `EXEC` has been
/// sent.
fn start_exec_of_scripts(client: &mut Client, script: &str) {
    assert_eq!(client.run("MULTI"), Reply::ok());
    client.run("SET key value");
    (0..1_000).for_each(|_| drop(eval(client, script, "key")));
    client.send_raw(&encode(&[b"EXEC"])).unwrap();
}

#[test]
fn killing_one_script_of_an_exec_discards_the_whole_transaction() {
    let cluster = Cluster::start(1);
    let (mut client, mut admin) = (cluster.client(0), cluster.client(0));
    start_exec_of_scripts(&mut client, "while true do end");
    eventually_equals("a script is killed", &Reply::ok(), || admin.run("SCRIPT KILL"));
    assert!(client.receive().unwrap().error().contains("killed"));
    assert_eq!(admin.run("EXISTS key"), Reply::Integer(0));
}

#[test]
fn a_killed_script_does_not_run_again_if_an_earlier_script_of_its_pipeline_fails() {
    let cluster = Cluster::start(1);
    let (mut client, mut admin) = (cluster.client(0), cluster.client(0));
    // The kill discards the batch, so the first script runs again. It then finds the flag, and times out.
    let scripts = ["while redis.call('EXISTS', 'flag') == 1 do end", ENDLESS_SCRIPT];
    client
        .send_raw(&scripts.map(|script| encode(&[b"EVAL", script.as_bytes(), b"1", b"key"])).concat())
        .unwrap();
    let endless_sha = Some(sha1hex(ENDLESS_SCRIPT.as_bytes()));
    eventually_equals("the second script is running", &endless_sha, || running_script(&mut admin));
    let lines = ["SET flag 1", "SCRIPT KILL", "CONFIG SET script-timeout-ms 200"].map(String::from);
    assert_eq!(admin.pipeline(&lines), [(); 3].map(|()| Reply::ok()));
    client.receive().unwrap();
    assert!(client.receive().unwrap().error().contains("killed"));
}

#[test]
fn the_commands_of_an_exec_share_one_time_limit() {
    let cluster = Cluster::start_with(1, &["--script-timeout-ms", "200"]);
    let mut client = cluster.client(0);
    start_exec_of_scripts(&mut client, "for i = 1, 1000000 do end");
    assert!(client.receive().unwrap().error().contains("exceeded script-timeout-ms"));
    client.run(&format!("SETRANGE long {} x", 8 << 20));
    let commands = std::iter::repeat_n("BITOP NOT copy long", 2_000);
    let lines: Vec<String> =
        ["MULTI"].into_iter().chain(commands).chain(["EXEC"]).map(String::from).collect();
    assert!(client.pipeline(&lines).last().unwrap().error().contains("the transaction exceeded"));
    assert_eq!(client.run("EXISTS key copy"), Reply::Integer(0));
}

#[test]
fn a_read_only_script_cannot_publish() {
    let cluster = Cluster::start(1);
    let reply = cluster.client(0).call(&[b"EVAL_RO", b"return redis.call('PUBLISH', 'channel', 'm')", b"0"]);
    assert!(reply.error().contains("Write commands are not allowed"));
}

/// Sends a transaction that runs the commands `before`, a slow script, and the commands `after`.
/// Returns once the script is running.
fn start_slow_exec(client: &mut Client, admin: &mut Client, before: &[&str], after: &[&str]) {
    client.run("MULTI");
    before.iter().for_each(|line| drop(client.run(line)));
    eval(client, "for i = 1, 200000000 do end", "first");
    after.iter().for_each(|line| drop(client.run(line)));
    client.send_raw(&encode(&[b"EXEC"])).unwrap();
    eventually("the script is running", || running_script(admin).ok_or_else(String::new));
}

#[test]
fn an_acl_change_during_an_exec_applies_to_all_of_its_commands_or_to_none() {
    let cluster = Cluster::start(1);
    let (mut client, mut admin) = (cluster.client(0), cluster.client(0));
    admin.run("ACL SETUSER app on >secret +@all ~*");
    client.run("AUTH app secret");
    start_slow_exec(&mut client, &mut admin, &["INCR first"], &["INCR second"]);
    assert_eq!(admin.run("ACL SETUSER app -incr"), Reply::ok());
    client.receive().unwrap();
    assert_eq!(admin.run("GET first"), admin.run("GET second"));
}

#[test]
fn a_select_in_an_aborted_run_of_a_transaction_has_no_effect() {
    let cluster = Cluster::start(1);
    let (mut client, mut admin) = (cluster.client(0), cluster.client(0));
    start_slow_exec(&mut client, &mut admin, &["PING", "INCR first", "SELECT 1"], &[]);
    // This write makes the transaction run again.
    admin.run("SET first 10");
    client.receive().unwrap();
    assert_eq!(admin.run("GET first").text(), "11");

    start_slow_exec(&mut client, &mut admin, &["SELECT 2"], &["SELECT 1"]);
    admin.run("SCRIPT KILL");
    client.receive().unwrap();
    assert!(client.run("CLIENT INFO").text().contains(" db=1 "));
}

#[test]
fn revoking_select_during_an_exec_ends_access_to_the_selected_database() {
    let cluster = Cluster::start(3);
    let mut admin = cluster.client(0);
    // A transaction without `SELECT` runs on the primary of the key `first`, so at least two of the three
    // nodes have to forward it.
    for (node, before) in [(0, "SELECT 0"), (0, "INCR first"), (1, "INCR first"), (2, "INCR first")] {
        assert_eq!(admin.run("ACL SETUSER app on >secret +@all ~*"), Reply::ok());
        let mut client = cluster.client(node);
        assert_eq!([client.run("AUTH app secret"), client.run("SELECT 1")], [Reply::ok(), Reply::ok()]);
        start_slow_exec(&mut client, &mut admin, &[before], &[]);
        assert_eq!(admin.run("ACL SETUSER app -select"), Reply::ok());
        assert!(client.receive().unwrap().error().starts_with("NOPERM"));
        assert!(client.try_run("GET first").is_err(), "the connection is closed");
    }
    admin.run("SELECT 1");
    assert_eq!(admin.run("EXISTS first"), Reply::Integer(0));
}

#[test]
fn flushall_or_flushdb_in_a_transaction_takes_effect_only_if_the_transaction_commits() {
    let cluster = Cluster::start(3);
    let (mut client, mut admin) = (cluster.client(0), cluster.client(1));
    ["MSET untouched 1 counter 5", "RPUSH list old"].iter().for_each(|line| drop(client.run(line)));
    start_slow_exec(&mut client, &mut admin, &["FLUSHALL"], &[]);
    assert_eq!(admin.run("SCRIPT KILL"), Reply::ok());
    client.receive().unwrap().error();
    assert_eq!(admin.run("EXISTS untouched counter list"), Reply::Integer(3));

    for line in [
        "MULTI",
        "INCR counter",
        "INCR early",
        "FLUSHDB",
        "INCR counter",
        "RPUSH list new",
        "DBSIZE",
        "KEYS *e*",
    ] {
        client.run(line);
    }
    let ([one, two, six], keys) = ([1, 2, 6].map(Reply::Integer), Reply::Array(vec![Reply::bulk("counter")]));
    assert_eq!(client.run("EXEC").array(), [six, one.clone(), Reply::ok(), one.clone(), one, two, keys]);
    assert_eq!(admin.run("EXISTS untouched early"), Reply::Integer(0));
    assert_eq!(admin.run("INCR counter"), Reply::Integer(2));
    assert_eq!(admin.run("LRANGE list 0 -1").array(), [Reply::bulk("new")]);
}

#[test]
fn function_libraries_take_bounded_memory() {
    let cluster = Cluster::start(1);
    let mut client = cluster.client(0);
    let mut load = |number: usize, description_bytes: usize| {
        let code = format!(
            "#!lua name=lib{number}\nredis.register_function{{function_name = 'f{number}', \
             callback = function() end, description = ('x'):rep({description_bytes})}}"
        );
        client.call(&[b"FUNCTION", b"LOAD", code.as_bytes()])
    };
    assert!(load(0, 1 << 20).error().contains("much larger than its source"));
    let rejection =
        (0..2_000).map(|number| load(number, 32_000)).find(|reply| matches!(reply, Reply::Error(_)));
    assert!(rejection.unwrap().error().starts_with("OOM the function libraries"));
}

#[test]
fn a_successful_script_kill_stops_a_script_that_is_still_compiling_or_about_to_finish() {
    let cluster = Cluster::start(1);
    let mut client = cluster.client(0);
    // Some of these connections are served by the other worker, concurrently with the script.
    let mut operators = Vec::from_iter((0..8).map(|_| cluster.client(0)));
    let mut kill_count = 0;
    for round in 0..400 {
        let script =
            format!("local n = {round} {} return redis.call('SET', KEYS[1], n)", "n = n + 1 ".repeat(2_000));
        let (key, operator) = (format!("key:{round}"), &mut operators[round % 8]);
        client.send_raw(&encode(&[b"EVAL", script.as_bytes(), b"1", key.as_bytes()])).unwrap();
        let is_killed = (0..20).any(|_| operator.run("SCRIPT KILL") == Reply::ok());
        let reply = client.receive().unwrap();
        assert_eq!(matches!(reply, Reply::Error(_)), is_killed, "{reply:?}");
        assert_eq!(client.run(&format!("EXISTS {key}")), Reply::Integer((!is_killed).into()));
        kill_count += usize::from(is_killed);
    }
    assert!(kill_count > 0, "no SCRIPT KILL has found a script");
}
