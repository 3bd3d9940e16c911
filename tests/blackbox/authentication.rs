//! Authentication fails closed: a node that cannot verify credentials denies access. The tests cover nodes
//! that are still joining, the loss of the replicas that store the ACL users, connections to the peer port,
//! and deleted users.

use std::io;
use std::net::{TcpListener, TcpStream};

use crate::support::cluster::seeds;
use crate::support::{Client, Cluster, Node, Reply, eventually, eventually_equals, ports};

const NOAUTH_ERROR: &str = "NOAUTH Authentication required.";

/// Writes the key `secret`, creates the user `admin` with the password `p`, and disables the user `default`.
fn write_secret_and_require_login(client: &mut Client) {
    assert_eq!(client.run("SET secret 42"), Reply::ok());
    assert_eq!(client.run("ACL SETUSER admin on >p ~* &* +@all"), Reply::ok());
    assert_eq!(client.run("ACL SETUSER default off"), Reply::ok());
}

/// Sends commands without valid credentials until `client`'s node has loaded the ACL users and replies
/// `NOAUTH`. No command may succeed, whether or not the node has loaded the users yet.
fn assert_unauthenticated_commands_fail(client: &mut Client) {
    eventually("the node has loaded the ACL", || {
        let lines = ["AUTH default x", "HELLO 3", "CONFIG SET timeout 9", "ACL LIST", "PING", "GET secret"];
        let replies = lines.map(|line| client.run(line));
        assert!(replies.iter().all(|reply| !reply.error().is_empty()), "{replies:?}");
        // `replies[5]` is the reply to `GET secret`.
        if replies[5].error() == NOAUTH_ERROR { Ok(()) } else { Err(replies.to_vec()) }
    });
}

#[test]
fn a_client_that_connects_to_a_joining_node_is_not_logged_in_automatically() {
    let mut cluster = Cluster::start(1);
    write_secret_and_require_login(&mut cluster.client(0));
    cluster.nodes[0].freeze();
    cluster.add(&[]);
    let mut early_client = cluster.nodes[1].client_when_listening();
    for line in ["PING", "CONFIG GET dir", "AUTH default x", "SUBSCRIBE news", "RESET"] {
        assert!(
            early_client.run(line).error().starts_with("UNAVAILABLE the cluster is still bootstrapping"),
            "{line}"
        );
    }
    cluster.nodes[0].thaw();
    assert_unauthenticated_commands_fail(&mut early_client);
    assert_eq!(early_client.run("AUTH admin p"), Reply::ok());
    assert_eq!(early_client.run("GET secret"), Reply::bulk("42"));
}

/// Every node keeps a local copy of the ACL users, even if it is not a replica of the key that stores them.
/// The lost key is restored from such a copy.
#[test]
fn acl_users_survive_the_loss_of_all_replicas_that_store_them() {
    let flags = ["--replication-factor", "1"];
    let mut cluster = Cluster::start_with(3, &flags);
    let mut admin = cluster.client(0);
    // The ACL users are stored in an internal key named `users`. Find the only replica of that key.
    let ring = admin.run("GYRE RING KEY users");
    let id = ring.field("replicas").unwrap().clone().array()[0].field("id").unwrap().clone().text();
    let lost_node_index = (0..3).find(|index| cluster.client(*index).status("node") == id).unwrap();
    write_secret_and_require_login(&mut admin);
    cluster.nodes[lost_node_index].kill();
    cluster.nodes[lost_node_index].lose_disk();
    let seeds = seeds(&cluster.nodes);
    cluster.nodes[lost_node_index].start(&[&flags[..], &["--seeds", &seeds, "--node-id", &id]].concat());
    assert_unauthenticated_commands_fail(&mut cluster.nodes[lost_node_index].client_when_listening());
    eventually("the ACL is restored to its replicas", || {
        let is_restored = |node: &Node| node.log().contains("restored them from this node's copy");
        cluster.nodes.iter().any(is_restored).then_some(()).ok_or(())
    });
    for mut client in cluster.clients() {
        assert_eq!(client.run("GET secret").error(), NOAUTH_ERROR);
        assert_eq!(client.run("AUTH admin p"), Reply::ok());
    }
}

#[test]
fn without_a_cluster_secret_peers_authenticate_with_the_requirepass_password() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = ["first", "stranger", "second"].map(|name| Node::new(dir.path(), name));
    let seed = seeds(&nodes[..1]);
    nodes[0].start(&["--requirepass", "p"]);
    nodes[0].client_when_ready();
    nodes[1].start(&["--seeds", &seed]);
    nodes[1].wait_for_log("the peer does not know our cluster secret");
    assert!(nodes[1].client_when_listening().run("GET k").error().starts_with("UNAVAILABLE"));
    nodes[2].start(&["--seeds", &seed, "--requirepass", "p"]);
    assert_eq!(nodes[2].client_when_ready().run("GET k").error(), NOAUTH_ERROR);
}

/// Relays one connection to `port` through a socket that belongs to another Unix user. Returns the address on
/// which the relay listens.
fn relay_as_other_user(port: u16) -> String {
    const OTHER_UID: u32 = 65_534;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        let (downstream, upstream) =
            (listener.accept().unwrap().0, TcpStream::connect(("127.0.0.1", port)).unwrap());
        std::os::unix::fs::fchown(&upstream, Some(OTHER_UID), None).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| io::copy(&mut &downstream, &mut &upstream));
            let _ = io::copy(&mut &upstream, &mut &downstream);
        });
    });
    address
}

#[test]
fn without_a_cluster_secret_or_requirepass_a_peer_that_runs_as_another_unix_user_is_rejected() {
    if !rustix::process::geteuid().is_root() {
        eprintln!("skipped: changing the owner of a socket requires root");
        return;
    }
    let cluster = Cluster::start(1);
    write_secret_and_require_login(&mut cluster.client(0));
    // `new_node` waits for a seed that does not exist, so it never loads the ACL users.
    let dir = tempfile::tempdir().unwrap();
    let mut new_node = Node::new(dir.path(), "new");
    new_node.start(&["--seeds", &format!("127.0.0.1:{}", ports::find_free())]);
    new_node.client_when_listening();
    for (index, node) in [&cluster.nodes[0], &new_node].into_iter().enumerate() {
        let mut outsider = Node::new(dir.path(), &format!("stranger{index}"));
        outsider.start(&["--seeds", &relay_as_other_user(node.peer_port)]);
        node.wait_for_log("runs as another Unix user");
    }
}

#[test]
fn deleting_and_recreating_a_user_closes_its_old_connections() {
    let cluster = Cluster::start(3);
    let mut admin = cluster.client(0);
    admin.run("ACL SETUSER app on >one ~* &* +@all");
    let mut old_connections = cluster.clients();
    old_connections.iter_mut().for_each(|client| assert_eq!(client.run("AUTH app one"), Reply::ok()));
    assert_eq!(admin.run("ACL SETUSER app reset on >one ~* &* +@all"), Reply::ok());
    old_connections.iter_mut().for_each(|client| {
        assert_eq!(client.run("GET k"), Reply::Null, "`ACL SETUSER app reset` must not close connections");
    });
    admin.run("MULTI");
    admin.run("ACL DELUSER app");
    admin.run("ACL SETUSER app on >two ~* &* +@all");
    assert_eq!(admin.run("EXEC"), Reply::Array(vec![Reply::Integer(1), Reply::ok()]));
    old_connections.iter_mut().for_each(|client| assert!(client.try_run("GET k").is_err()));
    assert!(cluster.client(1).run("AUTH app one").error().starts_with("WRONGPASS"));
}

#[test]
fn an_acl_change_in_a_transaction_needs_a_quorum_even_at_level_one() {
    let mut cluster = Cluster::start(3);
    let mut admin = cluster.client(0);
    admin.run("ACL SETUSER app on >p +ping");
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    cluster.wait_until_marked_down(&[1, 2]);
    assert_eq!(admin.run("CONSISTENCY ONE"), Reply::ok());
    eventually_equals("a write at level ONE succeeds", &Reply::ok(), || admin.run("SET k v"));
    for change in ["ACL DELUSER app", "ACL SETUSER other on nopass +@all"] {
        admin.run("MULTI");
        admin.run("SET k w");
        admin.run(change);
        assert!(admin.run("EXEC").error().starts_with("UNAVAILABLE"), "{change}");
    }
    assert_eq!(admin.run("GET k"), Reply::bulk("v"));
}
