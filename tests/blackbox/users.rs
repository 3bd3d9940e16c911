//! ACL users are cluster-wide: a change to their rules takes effect on every node immediately. A node also
//! enforces the rules after a restart, even if it cannot reach any other node.

use crate::support::{Client, Cluster, Reply, eventually, eventually_equals};

const KEY_DENIED_ERROR: &str = "NOPERM No permissions to access a key";

/// Opens a connection to each node, and logs in on each as the user `app` with `password`.
fn log_in_on_all_nodes(cluster: &Cluster, password: &str) -> Vec<Client> {
    let mut clients = cluster.clients();
    for client in &mut clients {
        assert_eq!(client.run(&format!("AUTH app {password}")), Reply::ok());
    }
    clients
}

#[test]
fn acl_rules_set_on_one_node_apply_on_all_nodes() {
    let cluster = Cluster::start(3);
    let mut admin = cluster.client(0);
    assert_eq!(admin.run("ACL SETUSER app on >p ~app:* +@all -@dangerous"), Reply::ok());
    for client in &mut log_in_on_all_nodes(&cluster, "p") {
        assert_eq!(client.run("SET app:1 v"), Reply::ok());
        assert_eq!(client.run("GET other").error(), KEY_DENIED_ERROR);
        let rejection = client.run("ACL LIST");
        assert_eq!(rejection.error(), "NOPERM User app has no permissions to run the 'acl|list' command");
    }
    assert_eq!(cluster.client(2).run("ACL SETUSER app ~other"), Reply::ok());
    for client in &mut log_in_on_all_nodes(&cluster, "p") {
        assert_eq!(client.run("GET other"), Reply::Null);
    }
    assert!(cluster.client(1).run("AUTH app q").error().starts_with("WRONGPASS"));
}

#[test]
fn acl_rules_apply_to_transactions_and_scripts_whichever_node_runs_them() {
    let cluster = Cluster::start(3);
    let mut admin = cluster.client(0);
    admin.run("ACL SETUSER app on >p ~app:* +@all");
    // A script runs on the primary of its first key. The test uses twelve different keys, so that the scripts
    // run on different nodes.
    for key in 0..12 {
        for client in &mut log_in_on_all_nodes(&cluster, "p") {
            let script = format!("return redis.call('SET', KEYS[1], 'v') and redis.call('GET', 'x{key}')");
            let app_key = format!("app:{key}");
            let rejection = client.call(&[b"EVAL", script.as_bytes(), b"1", app_key.as_bytes()]);
            assert!(
                rejection.error().starts_with("ERR ACL failure in script: No permissions to access a key"),
                "{rejection:?}"
            );
            let check_script = format!(
                "return {{redis.acl_check_cmd('GET', '{app_key}'), redis.acl_check_cmd('GET', 'x')}}"
            );
            let permissions = client.call(&[b"EVAL", check_script.as_bytes(), b"1", app_key.as_bytes()]);
            assert_eq!(permissions, Reply::Array(vec![Reply::Integer(1), Reply::Null]));
            client.run("MULTI");
            assert_eq!(client.run(&format!("GET x{key}")).error(), KEY_DENIED_ERROR);
            assert!(client.run("EXEC").error().starts_with("EXECABORT"));
        }
    }
    // `EXEC` authorizes the queued commands again.
    let mut client = log_in_on_all_nodes(&cluster, "p").remove(1);
    client.run("MULTI");
    client.run("SET app:1 a");
    client.run("SET app:2 b");
    admin.run("ACL SETUSER app resetkeys ~app:2");
    let replies = client.run("EXEC").array();
    assert!(replies[0].error().starts_with("NOPERM ACLs rules changed"), "{replies:?}");
    assert_eq!(replies[1], Reply::ok());
}

#[test]
fn a_deleted_user_is_disconnected_from_all_nodes() {
    let cluster = Cluster::start(3);
    let mut admin = cluster.client(0);
    admin.run("ACL SETUSER app on >p ~* &news +@all");
    let mut clients = log_in_on_all_nodes(&cluster, "p");
    let mut subscriber = log_in_on_all_nodes(&cluster, "p").remove(2);
    subscriber.run("SUBSCRIBE news");
    assert_eq!(admin.run("ACL SETUSER app resetchannels"), Reply::ok());
    assert!(subscriber.try_run("PING").is_err());
    assert_eq!(clients[2].run("PING"), Reply::Simple("PONG".into()));
    // One client deletes its own user, and still receives the reply.
    assert_eq!(clients[1].run("ACL DELUSER app missing"), Reply::Integer(1));
    for client in &mut clients {
        assert!(client.try_run("PING").is_err());
    }
    assert_eq!(admin.run("PING"), Reply::Simple("PONG".into()));
}

#[test]
fn an_isolated_node_enforces_the_acl_after_a_restart() {
    let mut cluster = Cluster::start(3);
    let mut admin = cluster.client(0);
    admin.run("ACL SETUSER app on >p ~* &* +@all");
    let mut app = log_in_on_all_nodes(&cluster, "p").remove(0);
    assert_eq!(admin.run("ACL SETUSER default off"), Reply::ok());
    assert_eq!(app.run("FLUSHALL"), Reply::ok());
    drop((admin, app));
    cluster.nodes.iter_mut().for_each(crate::support::Node::kill);
    cluster.nodes[2].restart();
    let mut client = cluster.nodes[2].client_when_ready();
    assert_eq!(client.run("GET k").error(), "NOAUTH Authentication required.");
    assert_eq!(client.run("AUTH app p"), Reply::ok());
    assert!(client.run("GET k").error().starts_with("UNAVAILABLE"));
    // The ACL rules can be changed through the node again as soon as it can reach its peers.
    cluster.nodes[0].restart();
    cluster.nodes[1].restart();
    eventually("a quorum is available again", || match client.run("ACL SETUSER default on") {
        Reply::Simple(_) => Ok(()),
        other => Err(other),
    });
    eventually_equals("the other nodes apply the change", &Reply::Null, || {
        cluster.nodes[1].client().run("GET k")
    });
}

#[test]
fn a_blocked_command_is_authorized_again_when_it_wakes() {
    let cluster = Cluster::start(3);
    let mut admin = cluster.client(0);
    admin.run("ACL SETUSER app on >p ~* &* +@all");
    admin.run("XGROUP CREATE s g $ MKSTREAM");
    let commands = ["BLPOP q 0", "BLMOVE q other LEFT LEFT 0", "XREADGROUP GROUP g c BLOCK 0 STREAMS s >"];
    let mut blocked_clients = log_in_on_all_nodes(&cluster, "p");
    for (index, (client, command)) in blocked_clients.iter_mut().zip(commands).enumerate() {
        client.send_raw(format!("{command}\r\n").as_bytes()).unwrap();
        let blocked_count = || cluster.client(index).info("clients", "blocked_clients");
        eventually_equals("the client blocks", &"1".to_string(), blocked_count);
    }
    assert_eq!(admin.run("ACL SETUSER app resetkeys ~other"), Reply::ok());
    admin.run("RPUSH q job");
    admin.run("XADD s * f v");
    for client in &mut blocked_clients {
        assert_eq!(client.receive().unwrap().error(), KEY_DENIED_ERROR);
    }
    assert_eq!(admin.run("LLEN q"), Reply::Integer(1));
}

#[test]
fn revoking_permissions_stops_running_scripts_and_disconnects_monitors() {
    let cluster = Cluster::start(1);
    let mut admin = cluster.client(0);
    admin.run("ACL SETUSER app on >p ~* &* +@all");
    let (mut script_client, mut monitor) =
        (log_in_on_all_nodes(&cluster, "p").remove(0), log_in_on_all_nodes(&cluster, "p").remove(0));
    assert_eq!(monitor.run("MONITOR"), Reply::ok());
    script_client.send_raw(b"EVAL \"while true do redis.call('GET', 'k') end\" 0\r\n").unwrap();
    let is_idle =
        |admin: &mut Client| admin.run("FUNCTION STATS").field("running_script") == Some(&Reply::Null);
    eventually_equals("the script is running", &false, || is_idle(&mut admin));
    assert_eq!(admin.run("ACL SETUSER app resetkeys -monitor"), Reply::ok());
    assert!(script_client.receive().unwrap().error().starts_with("ERR ACL failure in script"));
    assert!(monitor.read_until_close().is_ok(), "the server must close the MONITOR connection");
}

#[test]
fn auth_in_a_transaction_applies_to_the_commands_after_it() {
    let cluster = Cluster::start(1);
    let mut client = cluster.client(0);
    client.run("ACL SETUSER app on >p ~app:* +@all");
    let replies = client.pipeline(&["MULTI", "AUTH app p", "GET other", "EXEC"].map(String::from));
    assert!(replies[3].clone().array()[1].error().starts_with("NOPERM"), "{replies:?}");
}

#[test]
fn broadcast_tracking_sends_invalidations_only_for_keys_that_the_user_may_read() {
    let cluster = Cluster::start(1);
    let mut admin = cluster.client(0);
    admin.run("ACL SETUSER app on >p ~app:* %W~inbox +get +client +select|1");
    let mut app = log_in_on_all_nodes(&cluster, "p").remove(0);
    app.run("HELLO 3");
    assert_eq!(app.run("CLIENT TRACKING ON BCAST"), Reply::ok());
    for line in ["SET secret v", "SET inbox v", "SELECT 2", "SET app:2 v", "SELECT 1", "SET app:1 v"] {
        assert_eq!(admin.run(line), Reply::ok());
    }
    let invalidation = Reply::Push(vec![Reply::bulk("invalidate"), Reply::Array(vec![Reply::bulk("app:1")])]);
    assert_eq!(app.receive().unwrap(), invalidation);
}

#[test]
fn a_connection_closes_when_it_loses_access_to_its_database_or_channel() {
    let cluster = Cluster::start(1);
    let mut admin = cluster.client(0);
    admin.run("ACL SETUSER app on >p ~* +@all");
    let [mut allowed_client, mut blocked_client] = [1, 2].map(|db| {
        let mut client = log_in_on_all_nodes(&cluster, "p").remove(0);
        assert_eq!(client.run(&format!("SELECT {db}")), Reply::ok());
        client
    });
    blocked_client.send_raw(b"BLPOP q 0\r\n").unwrap();
    eventually_equals("the client blocks", &"1".to_string(), || admin.info("clients", "blocked_clients"));
    assert_eq!(admin.run("ACL SETUSER app -select +select|1"), Reply::ok());
    assert!(blocked_client.receive().is_err());
    assert_eq!(allowed_client.run("GET k"), Reply::Null);

    admin.run("HELLO 3");
    admin.run("SUBSCRIBE news");
    assert_eq!(admin.run("AUTH app p"), Reply::ok());
    assert!(admin.receive().is_err());
}
