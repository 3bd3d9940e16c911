//! Configuration as in Redis: `redis.conf`, `aclfile`, Unix sockets, and secrets in files.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;

use crate::support::node::gyre;
use crate::support::{Cluster, Node, Reply, eventually_equals};

#[test]
fn a_redis_conf_is_applied_and_each_ignored_directive_is_named_once() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_string();
    fs::write(path("included.conf"), "DATABASES 4\nrdbchecksum no\nuser app on >secret ~app:* +get\n")
        .unwrap();
    let text = format!(
        "# A comment\ndaemonize yes\nrdbchecksum yes\nnotify-keyspace-events \"\"\nmaxmemory 1gb\ninclude {}\nunixsocket {}\nunixsocketperm 700\n",
        path("included.conf"),
        path("socket")
    );
    fs::write(path("redis.conf"), &text).unwrap();
    let mut node = Node::new(dir.path(), "node");
    node.start(&["--config", &path("redis.conf")]);
    let mut client = node.client_when_ready();
    for fragment in ["rdbchecksum", "daemonize", "use max-data"] {
        assert_eq!(node.log().matches(fragment).count(), 1, "{}", node.log());
    }
    assert_ne!(client.run("SELECT 4").error(), "");
    assert_ne!(client.run("CONFIG REWRITE").error(), "");
    assert_eq!(fs::read_to_string(path("redis.conf")).unwrap(), text);
    assert_eq!(client.run("AUTH app secret"), Reply::ok());

    // A crash leaves the socket file behind.
    node.kill();
    node.restart();
    node.client_when_ready();
    assert_eq!(fs::metadata(path("socket")).unwrap().permissions().mode() & 0o777, 0o700);
    let (mut socket, mut replies) = (UnixStream::connect(path("socket")).unwrap(), String::new());
    socket.write_all(b"INCR a\r\nQUIT\r\n").unwrap();
    socket.read_to_string(&mut replies).unwrap();
    assert_eq!(replies, ":1\r\n+OK\r\n");
}

#[test]
fn a_bad_configuration_is_explained() {
    let dir = tempfile::tempdir().unwrap();
    for (flag, contents, reason) in [
        ("--maxmemory", "", "use max-data"),
        ("--requirepass-file", "\n", "the file is empty"),
        ("--config", "timeout 1\nrequirepass \"open\n", "unbalanced quotes"),
        ("--config", "requirepas secret\n", "requirepass"),
        ("--config", "include fi*\n", "nested too deeply"),
    ] {
        fs::write(dir.path().join("file"), contents).unwrap();
        let output = gyre().current_dir(&dir).args(["server", flag, "file"]).output().unwrap();
        assert!(
            !output.status.success() && String::from_utf8_lossy(&output.stderr).contains(reason),
            "{output:?}"
        );
    }
}

#[test]
fn an_aclfile_is_loaded_and_saved_and_a_restart_does_not_undo_later_changes() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("users.acl");
    fs::write(&path, "user app on >one ~* +@all\nuser revoked on >two\n").unwrap();
    let mut cluster = Cluster::start_with(3, &["--aclfile", path.to_str().unwrap()]);
    let users = |names: &[&str]| Reply::Array(names.iter().copied().map(Reply::bulk).collect());
    let mut client = cluster.client(0);
    assert_eq!(client.run("AUTH app one"), Reply::ok());
    assert_eq!(client.run("ACL DELUSER revoked"), Reply::Integer(1));
    cluster.nodes[1].kill();
    cluster.nodes[1].restart();
    cluster.wait_until_ready();
    assert_eq!(cluster.client(1).run("ACL USERS"), users(&["app", "default"]));

    assert_eq!(client.run("ACL SAVE"), Reply::ok());
    let saved = fs::read_to_string(&path).unwrap();
    fs::write(&path, "user new on\nuser bad +nonsense\n").unwrap();
    assert!(client.run("ACL LOAD").error().contains("line 2"));
    assert_eq!(client.run("ACL USERS"), users(&["app", "default"]));
    fs::write(&path, saved + "user new on\n").unwrap();
    assert_eq!(
        client.pipeline(&["ACL SETUSER unsaved".into(), "ACL LOAD".into()]),
        [Reply::ok(), Reply::ok()]
    );
    eventually_equals("all nodes have the file's users", &users(&["app", "default", "new"]), || {
        cluster.client(2).run("ACL USERS")
    });
}
