//! Tests of online backups: a backup survives the loss of all nodes, and a restore does not resurrect deleted
//! keys.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::thread;

use gyre_storage::{Hlc, Record, Version};

use crate::support::cluster::seeds;
use crate::support::{Client, Cluster, Node, Reply, eventually, eventually_equals};

const KEYS: usize = 1_500;
const FUNCTION_LIBRARY: &[u8] =
    b"#!lua name=library\nredis.register_function('answer', function() return 42 end)";

/// Runs `gyre ARGS DIR` against the first node. Returns the command's output: in `Ok` if the command
/// succeeds, and in `Err` if it fails.
fn run_gyre(cluster: &Cluster, args: &str, dir: &Path) -> Result<String, String> {
    let args: Vec<&str> = args.split(' ').chain(dir.to_str()).collect();
    let output = cluster.nodes[0].run_cli(&args);
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() { Ok(text) } else { Err(text) }
}

/// Takes a backup in `dir`, and returns the path of the new backup.
fn back_up(cluster: &Cluster, dir: &Path) -> PathBuf {
    run_gyre(cluster, "backup", dir).unwrap().split_once(": ").unwrap().0.into()
}

#[track_caller]
fn assert_rejected(result: Result<String, String>, reason: &str) {
    let error = result.unwrap_err();
    assert!(error.contains(reason), "{error}");
}

/// Runs semicolon-separated commands and returns their replies. Panics if a command fails.
fn run(client: &mut Client, lines: &str) -> Vec<Reply> {
    let lines: Vec<String> = lines.split(';').map(|line| line.trim().to_string()).collect();
    let replies = client.pipeline(&lines);
    lines.iter().zip(&replies).for_each(|(line, reply)| assert_eq!(reply.error(), "", "{line:.80}"));
    replies
}

/// Formats each number below `count` with `format_item`, and joins the results with `separator`.
fn join_numbered(count: usize, format_item: impl Fn(usize) -> String, separator: &str) -> String {
    (0..count).map(format_item).collect::<Vec<_>>().join(separator)
}

/// Lists the SST files in a backup.
fn sst_files(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let files = paths.flat_map(|path| if path.is_dir() { sst_files(&path) } else { vec![path] });
    files.filter(|path| path.extension().is_some_and(|extension| extension == "sst")).collect()
}

/// Writes keys of every type. The hash, the list and the stream are so large that `gyre restore` sends each
/// of them in several requests.
fn write_sample_data(client: &mut Client) {
    run(client, "SET flushed 1; FLUSHALL");
    run(client, &join_numbered(KEYS, |n| format!("SET key:{n} {n}"), ";"));
    run(client, &format!("HSET hash {}", join_numbered(5_000, |n| format!("field:{n} {n:040}"), " ")));
    run(client, &format!("RPUSH list {}", join_numbered(500, |n| format!("{n:01000}"), " ")));
    run(client, &join_numbered(100, |n| format!("XADD stream 1-{} n {n:04000}", n + 1), ";"));
    run(
        client,
        "LPOP list 3; EXPIRE hash 9000; XTRIM stream MAXLEN 90; XGROUP CREATE stream g 0;
         XREADGROUP GROUP g c COUNT 2 STREAMS stream >; SADD set a b; ZADD zset 2 a 1 b; PFADD sketch a b c;
         INCRBY counter 5; SET expires 1 EX 9000; SETRANGE long 100000 a; APPEND long b; SELECT 3; SET elsewhere 3; SELECT 0",
    );
    for value in [b"a", b"b"] {
        assert_eq!(client.call(&[b"VC.SET", b"siblings", b"", value]).error(), "");
    }
    assert_eq!(client.call(&[b"FUNCTION", b"LOAD", FUNCTION_LIBRARY]).error(), "");
}

/// Reads the data that [`write_sample_data`] writes, and returns the replies.
fn read_sample_data(client: &mut Client) -> Vec<Reply> {
    let mut replies = run(
        client,
        "DBSIZE; GET flushed; HGETALL hash; PEXPIRETIME hash; LRANGE list 0 -1; XRANGE stream - +; XPENDING stream g;
         SMEMBERS set; ZRANGE zset 0 -1 WITHSCORES; PFCOUNT sketch; GET counter; PEXPIRETIME expires; GET long;
         FCALL answer 0; SELECT 3; GET elsewhere; SELECT 0",
    );
    replies.extend(client.run("VC.GET siblings").array().pop());
    replies.extend(run(client, &join_numbered(KEYS, |n| format!("GET key:{n}"), ";")));
    replies
}

#[test]
fn a_backup_survives_the_loss_of_all_nodes_and_restores_into_a_cluster_of_another_size() {
    let (old_cluster, dir) = (Cluster::start(4), tempfile::tempdir().unwrap());
    let mut client = old_cluster.client(1);
    write_sample_data(&mut client);
    let script_sha = client.call(&[b"SCRIPT", b"LOAD", b"return 7"]).text();
    let first_backup = back_up(&old_cluster, dir.path());
    // `DBSIZE` counts each key on one replica, which must have the key by then.
    run(
        &mut client,
        "CONSISTENCY ALL; DEL key:1; SET key:2 new; HDEL hash field:7; INCR counter; INCR busy; CONSISTENCY QUORUM",
    );
    run(&mut client, "ACL SETUSER app on >secret ~* +@all");
    let expected = read_sample_data(&mut client);
    let (last_count, is_backup_done) = (AtomicI64::new(0), AtomicBool::new(false));
    let count_before_backup = thread::scope(|scope| {
        scope.spawn(|| {
            for _ in (0..100_000).take_while(|_| !is_backup_done.load(Ordering::SeqCst)) {
                last_count.store(client.run("INCR busy").integer(), Ordering::SeqCst);
            }
        });
        eventually_equals("the counter is being incremented", &true, || {
            last_count.load(Ordering::SeqCst) > 10
        });
        let count_before_backup = last_count.load(Ordering::SeqCst);
        back_up(&old_cluster, dir.path());
        is_backup_done.store(true, Ordering::SeqCst);
        count_before_backup
    });
    drop(old_cluster);
    let largest_file = sst_files(&first_backup)
        .into_iter()
        .map(|path| fs::metadata(path).unwrap())
        .max_by_key(|file| file.len());
    assert_eq!(largest_file.unwrap().nlink(), 2, "both backups must share the unchanged file");
    fs::remove_dir_all(first_backup).unwrap();

    let new_cluster = Cluster::start(2);
    let mut client = new_cluster.client(1);
    for is_repeated in [false, true] {
        let result = run_gyre(&new_cluster, "restore", dir.path());
        if is_repeated {
            assert_rejected(result, "nothing was restored");
        } else {
            assert!(result.unwrap().contains("Restored the ACL users"));
        }
        let first_difference = read_sample_data(&mut client)
            .iter()
            .zip(&expected)
            .position(|(actual, expected_reply)| actual != expected_reply);
        assert_eq!(first_difference, None);
    }
    assert!(client.run("INCR busy").integer() > count_before_backup);
    assert_eq!(client.run("INCR counter"), Reply::Integer(7));
    assert_eq!(run(&mut client, "RPUSH list last; LINDEX list -1")[1], Reply::bulk("last"));
    assert_eq!(client.run(&format!("EVALSHA {script_sha} 0")), Reply::Integer(7));
    eventually_equals("the users are restored", &Reply::ok(), || client.run("AUTH app secret"));
}

#[test]
fn a_restore_does_not_undo_later_deletions_or_updates() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    let mut client = cluster.client(0);
    write_sample_data(&mut client);
    run(&mut client, "ACL SETUSER app on >secret");
    back_up(&cluster, dir.path());
    run(
        &mut client,
        "DEL key:1 set; SET key:2 new; HDEL hash field:7; LPOP list 9; RPOP list; XTRIM stream MAXLEN 5; XACK stream g 1-11;
         ZREM zset a; INCR counter; PERSIST expires; ACL DELUSER app; SELECT 3; FLUSHDB; SELECT 0",
    );
    let expected = read_sample_data(&mut client);
    assert_rejected(run_gyre(&cluster, "restore", dir.path()), "nothing was restored");
    assert_eq!(
        read_sample_data(&mut client)
            .iter()
            .zip(&expected)
            .position(|(actual, expected_reply)| actual != expected_reply),
        None
    );
    assert_eq!(run(&mut client, "ACL LOAD; ACL USERS")[1], Reply::Array(vec![Reply::bulk("default")]));
}

#[test]
fn restoring_a_backup_older_than_the_tombstone_grace_period_requires_an_empty_cluster() {
    let (old_cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    run(&mut old_cluster.client(0), "SET key 1");
    back_up(&old_cluster, dir.path());
    run(&mut old_cluster.client(0), "DEL key; CONFIG SET tombstone-grace 10");
    eventually("the backup is rejected as too old", || {
        run_gyre(&old_cluster, "restore", dir.path())
            .err()
            .filter(|error| error.contains("too old"))
            .ok_or(())
    });
    assert_eq!(old_cluster.client(0).run("EXISTS key"), Reply::Integer(0));
    let new_cluster = Cluster::start_with(1, &["--tombstone-grace", "10"]);
    run_gyre(&new_cluster, "restore", dir.path()).unwrap();
    assert_eq!(new_cluster.client(0).run("GET key"), Reply::bulk("1"));
    assert_rejected(run_gyre(&new_cluster, "restore", dir.path()), "too old");
    assert_rejected(
        run_gyre(&new_cluster, "restore --allow-resurrection", dir.path()),
        "nothing was restored",
    );
}

#[test]
fn a_backup_can_be_taken_with_one_replica_down_and_restored_into_a_cluster_that_has_data() {
    let (mut old_cluster, dir) = (Cluster::start(3), tempfile::tempdir().unwrap());
    run(&mut old_cluster.client(0), "MSET lost 1 deleted 1 changed 1; INCRBY counter 5; SADD set a");
    old_cluster.nodes[2].kill();
    old_cluster.wait_until_marked_down(&[2]);
    assert!(run_gyre(&old_cluster, "backup", dir.path()).unwrap().contains("is down"));
    assert_rejected(run_gyre(&old_cluster, "restore", dir.path()), "all nodes must be up");
    old_cluster.nodes[1].kill();
    old_cluster.wait_until_marked_down(&[1, 2]);
    assert_rejected(run_gyre(&old_cluster, "backup", dir.path()), "too few replicas");

    let new_cluster = Cluster::start(1);
    let mut client = new_cluster.client(0);
    run(&mut client, "GET lost; MSET deleted 2 changed 2; DEL deleted; INCR counter; SADD set b");
    run_gyre(&new_cluster, "restore", dir.path()).unwrap();
    assert_eq!(run(&mut client, "GET lost; GET changed; GET counter"), ["1", "2", "6"].map(Reply::bulk));
    assert_eq!(run(&mut client, "EXISTS deleted; SCARD set"), [0, 2].map(Reply::Integer));
}

#[test]
fn keys_that_lost_all_replicas_can_be_restored_into_the_same_cluster() {
    let mut cluster = Cluster::start_with(3, &["--replication-factor", "2"]);
    let (dir, mut client) = (tempfile::tempdir().unwrap(), cluster.client(0));
    run(&mut client, &join_numbered(100, |n| format!("SET key:{n} {n}"), ";"));
    back_up(&cluster, dir.path());
    let (seeds, ids) = (seeds(&cluster.nodes), [1, 2].map(|index| cluster.client(index).status("node")));
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    for (node, id) in cluster.nodes[1..].iter_mut().zip(&ids) {
        node.lose_disk();
        node.start(&["--seeds", &seeds, "--node-id", id, "--replication-factor", "2"]);
    }
    cluster.wait_until_ready();
    let exists_command = format!("EXISTS {}", join_numbered(100, |n| format!("key:{n}"), " "));
    eventually_equals("some keys are lost", &true, || {
        matches!(client.run(&exists_command), Reply::Integer(..100))
    });
    run_gyre(&cluster, "restore", dir.path()).unwrap();
    eventually_equals("all keys are restored", &Reply::Integer(100), || client.run(&exists_command));
}

#[test]
fn corruption_in_a_backup_is_detected() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    assert_rejected(run_gyre(&cluster, "restore", dir.path()), "no backup");
    write_sample_data(&mut cluster.client(0));
    let files = sst_files(&back_up(&cluster, dir.path()));
    let sst_file = files.iter().max_by_key(|path| fs::metadata(path).unwrap().len()).unwrap();
    let mut bytes = fs::read(sst_file).unwrap();
    bytes[100] ^= 1;
    fs::write(sst_file, &bytes).unwrap();
    assert_rejected(run_gyre(&cluster, "restore", dir.path()), "corrupt");
    assert_rejected(run_gyre(&cluster, "backup", dir.path()), "corrupt");
    // The failed backup must have removed `.part`, the directory of a backup in progress.
    assert!(!dir.path().join(".part").exists());
    fs::write(sst_file, &bytes[..100]).unwrap();
    assert_rejected(run_gyre(&cluster, "restore", dir.path()), "file size does not match");
}

#[test]
fn corruption_that_resembles_a_truncated_rocksdb_manifest_is_detected() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    run(&mut cluster.client(0), "SET key value");
    let sst_file = sst_files(&back_up(&cluster, dir.path())).remove(0);
    let manifest =
        sst_file.with_file_name(fs::read_to_string(sst_file.with_file_name("CURRENT")).unwrap().trim());
    let mut bytes = fs::read(&manifest).unwrap();
    // RocksDB's `MANIFEST` file is a log of records. A record's header consists of a 4-byte checksum, a
    // 2-byte length and a 1-byte type. Corrupt the length of the last record, so that the record seems to
    // extend past the end of the file.
    let next_record_offset = |offset: &usize| {
        let end = offset + 7 + usize::from(u16::from_le_bytes([bytes[offset + 4], bytes[offset + 5]]));
        (end < bytes.len()).then_some(end)
    };
    let last_record_offset = std::iter::successors(Some(0), next_record_offset).last().unwrap();
    bytes[last_record_offset + 5] ^= 0x20;
    fs::write(&manifest, bytes).unwrap();
    assert_rejected(run_gyre(&cluster, "restore", dir.path()), "the checksum does not match");
}

#[test]
fn a_url_other_than_s3_is_rejected() {
    assert_rejected(
        run_gyre(&Cluster::start(1), "backup", Path::new("ftp://host")),
        "must be a directory or s3://",
    );
}

#[test]
fn restoring_a_file_points_to_the_import_command() {
    let file = tempfile::NamedTempFile::new().unwrap();
    assert_rejected(run_gyre(&Cluster::start(1), "restore", file.path()), "gyre import");
}

#[test]
fn save_points_to_the_backup_command_if_the_default_user_is_disabled() {
    let cluster = Cluster::start(1);
    let mut client = cluster.client(0);
    run(&mut client, "ACL SETUSER admin on >secret ~* +@all");
    assert_eq!(client.run("AUTH admin secret"), Reply::ok());
    assert_eq!(client.run("ACL SETUSER default off"), Reply::ok());
    assert!(client.run("SAVE").error().contains("run `gyre backup` instead"));
}

/// `GYRE BACKUP` without arguments creates a *checkpoint*, a snapshot of the store's files. With a file name
/// and an offset, the command returns the contents of one of the checkpoint's files, starting at that offset.
#[test]
fn a_checkpoint_is_private_to_its_connection_and_is_deleted_on_disconnect() {
    let mut cluster = Cluster::start(1);
    let checkpoints = cluster.nodes[0].store_dir().with_file_name("checkpoints");
    let (mut client, mut other_client) = (cluster.client(0), cluster.client(0));
    run(&mut client, "GYRE BACKUP");
    assert!(client.run("GYRE BACKUP CURRENT 0").text().starts_with("MANIFEST"));
    for name in ["../../store/CURRENT", "/etc/passwd", "..", "."] {
        assert_eq!(client.run(&format!("GYRE BACKUP {name} 0")).error(), "ERR invalid checkpoint file name");
    }
    assert_ne!(other_client.run("GYRE BACKUP CURRENT 0").error(), "");
    // `GYRE RESTORE` takes a key, a database number and an encoded record. It must reject a record that is
    // malformed, or whose version is in the future.
    let future_record = Record::from_register(Version { hlc: Hlc(u64::MAX), node: 1 }, None, Some(b"v"));
    for (rows, reason) in [(future_record.encoded(), "future"), (b"", "Bad data"), (b"\xff", "Bad data")] {
        assert!(client.call(&[b"GYRE", b"RESTORE", b"k", b"0", rows]).error().contains(reason), "{reason}");
    }
    drop(client);
    eventually_equals("the checkpoint is deleted after the disconnect", &0, || {
        fs::read_dir(&checkpoints).unwrap().count()
    });
    run(&mut other_client, "GYRE BACKUP; ACL SETUSER app on nopass ~u* +@all");
    run(&mut other_client, "ACL SETUSER backup on >secret %R~* +gyre|status +gyre|ring +gyre|backup");
    run_gyre(&cluster, "backup --user backup --password secret", tempfile::tempdir().unwrap().path())
        .unwrap();
    run(&mut other_client, "AUTH app any");
    assert!(other_client.run("GYRE BACKUP").error().starts_with("NOPERM"));
    // The key `users` in the internal database 254 stores the ACL users.
    assert!(other_client.run("GYRE RESTORE users 254 rows").error().contains("with all permissions"));
    cluster.nodes[0].kill();
    cluster.nodes[0].restart();
    cluster.wait_until_ready();
    assert!(!checkpoints.exists());
}

#[test]
fn a_rollback_undoes_mistakes_in_a_pattern_a_database_or_everywhere() {
    let (cluster, dir) = (Cluster::start(3), tempfile::tempdir().unwrap());
    let mut client = cluster.client(1);
    write_sample_data(&mut client);
    let expected = read_sample_data(&mut client);
    assert_eq!(client.info("persistence", "rdb_last_save_time"), "0");
    back_up(&cluster, dir.path());
    assert_ne!(client.info("persistence", "rdb_last_save_time"), "0");
    let other = Cluster::start(1);
    run(&mut other.client(0), "SET foreign 1");
    assert_rejected(run_gyre(&other, "restore --rollback", dir.path()), "other clusters");
    back_up(&other, dir.path());
    assert_rejected(run_gyre(&cluster, "restore --rollback --db 99", dir.path()), "no database 99");
    assert_rejected(run_gyre(&cluster, "restore --rollback", dir.path()), "nothing was changed");

    run(&mut client, "FLUSHALL; MSET key:1 wrong key:new 1 other 1 hash 1; INCR counter");
    assert_rejected(run_gyre(&cluster, "restore", dir.path()), "use --rollback");
    run_gyre(&cluster, "restore --rollback --match key:*", dir.path()).unwrap();
    assert_eq!(run(&mut client, "GET key:1; GET other"), ["1", "1"].map(Reply::bulk));
    run_gyre(&cluster, "restore --rollback --db 3", dir.path()).unwrap();
    assert_eq!(run(&mut client, "SELECT 3; GET elsewhere; SELECT 0")[1], Reply::bulk("3"));
    assert_eq!(client.run("EXISTS key:new list"), Reply::Integer(0));
    run_gyre(&cluster, "restore --rollback", dir.path()).unwrap();
    assert_eq!(
        read_sample_data(&mut client).iter().zip(&expected).position(|(actual, expected)| actual != expected),
        None
    );
}

/// Each key has one replica, so no other node's checkpoint can make up for a missing part of a transaction.
#[test]
fn no_transaction_is_in_a_backup_in_part() {
    const WRITERS: usize = 4;
    let (cluster, dir) =
        (Cluster::start_with(4, &["--replication-factor", "1"]), tempfile::tempdir().unwrap());
    let is_done = &AtomicBool::new(false);
    let backups = thread::scope(|scope| {
        for (writer, mut client) in cluster.clients().into_iter().enumerate() {
            let transaction =
                format!("MULTI; {}; EXEC", join_numbered(12, |n| format!("INCR {writer}:{n}"), ";"));
            run(&mut client, &transaction);
            scope.spawn(move || {
                for _ in (0..100_000).take_while(|_| !is_done.load(Ordering::SeqCst)) {
                    run(&mut client, &transaction);
                }
            });
        }
        let backups = Vec::from_iter((0..4).map(|_| run_gyre(&cluster, "backup", dir.path())));
        is_done.store(true, Ordering::SeqCst);
        backups
    });
    for output in backups {
        let restored = Cluster::start(1);
        run_gyre(&restored, "restore", output.unwrap().split_once(": ").unwrap().0.as_ref()).unwrap();
        for writer in 0..WRITERS {
            let counts =
                run(&mut restored.client(0), &join_numbered(12, |n| format!("GET {writer}:{n}"), ";"));
            assert_eq!(counts, vec![Reply::bulk(&counts[0].clone().text()); 12]);
        }
    }
}

#[test]
fn the_write_pause_of_a_backup_that_hangs_ends_by_itself() {
    let cluster = Cluster::start(1);
    let (mut backup, mut client) = (cluster.client(0), cluster.client(0));
    assert_eq!(backup.run("GYRE BACKUP PAUSE"), Reply::Integer(1));
    assert_eq!(client.run("SET key value"), Reply::ok());
    // Had the write not waited, the pause would have lasted until now.
    assert_eq!(backup.run("GYRE BACKUP RESUME"), Reply::Integer(0));
}
