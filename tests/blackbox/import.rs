//! Importing Redis's RDB and AOF files, and exporting RDB files. In this file, a *log* is an append-only file
//! (AOF), and a *dump* is an RDB file. `compat/dumps.py` tests import and export against real Redis servers.

use std::fs;
use std::io::Write;
use std::net::TcpListener;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Output, Stdio};

use gyre_rdb::{RdbWriter, Value, dump};
use rustix::process::{Pid, Signal, kill_process};

use crate::paged::{MEMORY_FLAGS, assert_bounded_memory, incompressible_value, value};
use crate::support::{
    Client, Cluster, Reply, client::encode, eventually_equals, node::gyre, node::peak_memory_bytes,
};

/// The path of a dump written by `redis-server`; see `rdb/testdata/make.py`.
const DUMP_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/rdb/testdata/redis-7.2.rdb");
/// The number of keys that the dump has in database 0. The dump has one more key, in database 3.
const DUMP_KEYS_IN_DB_0: i64 = 20;

/// Asserts that the command has succeeded, and returns its standard output.
fn expect_success(output: &Output) -> String {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Asserts that the command has failed, and returns its error output.
fn expect_failure(output: &Output) -> String {
    assert!(!output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Checks a sample of the contents of the dump at [`DUMP_PATH`].
fn assert_dump_contents(client: &mut Client) {
    for (line, reply) in [
        ("LLEN list:long", Reply::Integer(2_001)),
        ("SCARD set:long", Reply::Integer(600)),
        ("HGET hash:long field:7", Reply::bulk("7")),
        ("ZSCORE zset:long member:6", Reply::bulk("1.5")),
        ("XLEN stream", Reply::Integer(249)),
        ("FCALL answer 0", Reply::Integer(42)),
        ("SELECT 3", Reply::ok()),
        ("GET elsewhere", Reply::bulk("text")),
        ("SELECT 0", Reply::ok()),
    ] {
        assert_eq!(client.run(line), reply, "{line}");
    }
    assert!(client.run("TTL expires").integer() > 0);
}

#[test]
fn keys_are_imported_from_and_exported_to_a_dump_file() {
    let cluster = Cluster::start(3);
    let (node, mut client) = (&cluster.nodes[0], cluster.client(1));
    let text = expect_success(&node.run_cli(&["import", DUMP_PATH]));
    assert!(text.starts_with(&format!("Imported {} keys", DUMP_KEYS_IN_DB_0 + 1)), "{text}");
    assert_dump_contents(&mut client);
    assert_eq!(client.run("PEXPIRETIME expires"), Reply::Integer(4_102_444_800_000));
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("dump.rdb");
    expect_success(&node.run_cli(&["export", file.to_str().unwrap()]));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "the export must leave no temporary file");
    assert_eq!(fs::metadata(&file).unwrap().mode() & 0o077, 0, "the file must be private to its owner");
    client.run("FLUSHALL");
    client.run("FUNCTION FLUSH");
    expect_success(&node.run_cli(&["import", file.to_str().unwrap()]));
    assert_dump_contents(&mut client);
    // Existing keys are replaced, unless `--keep` is given.
    client.run("SET string mine");
    client.run("DEL empty");
    let text = expect_success(&node.run_cli(&["import", DUMP_PATH, "--keep"]));
    assert!(text.starts_with("Imported 1 key in "), "{text}");
    assert!(text.contains(&format!("skipped {DUMP_KEYS_IN_DB_0} keys that already existed")), "{text}");
    assert_eq!(client.run("GET string"), Reply::bulk("mine"));
    expect_success(&node.run_cli(&["import", DUMP_PATH]));
    assert_eq!(client.run("GET string"), Reply::bulk("text"));
    // The source of an import can also be a running Redis or Gyre server. Here it is a Gyre node.
    let other_cluster = Cluster::start(1);
    let url = format!("redis://{}", node.address());
    expect_success(&other_cluster.nodes[0].run_cli(&["import", &url]));
    assert_dump_contents(&mut other_cluster.client(0));
}

fn encode_commands(lines: &[impl AsRef<str>]) -> Vec<u8> {
    let command = |line: &str| encode(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
    lines.iter().flat_map(|line| command(line.as_ref())).collect()
}

fn write_aof(file: &Path, lines: &[&str]) {
    fs::write(file, encode_commands(lines)).unwrap();
}

/// Writes `content` to a file, and runs `gyre import` on that file with `flags`, against the first node.
fn import_content(cluster: &Cluster, content: &[u8], flags: &[&str]) -> Output {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("appendonly.aof");
    fs::write(&file, content).unwrap();
    cluster.nodes[0].run_cli(&[&["import", file.to_str().unwrap()], flags].concat())
}

#[test]
fn many_expired_keys_in_a_log_do_not_affect_the_expiry_of_a_live_key() {
    let cluster = Cluster::start(1);
    let mut lines = vec!["SET token v PXAT 4102444800000".to_string()];
    lines.extend((0..3_000).flat_map(|key| [format!("SET short{key} v PXAT 5"), format!("DEL short{key}")]));
    // The importer replays commands in batches of 1,000. Pad the log, so that the last batch is exactly full.
    lines.resize(7_000, "DEL short0".into());
    expect_success(&import_content(&cluster, &encode_commands(&lines), &[]));
    assert_eq!(cluster.client(0).run("PEXPIRETIME token"), Reply::Integer(4_102_444_800_000));
    assert_eq!(cluster.client(0).run("KEYS *").array().len(), 1);
}

/// A log may begin with a dump. Both keys in this dump expired long ago, but the commands that follow the
/// dump must still find them: `INCR` keeps the expiry time of `counted`, and `PERSIST` removes that of
/// `persisted`.
#[test]
fn keys_of_a_dump_expire_only_after_the_log_has_been_replayed() {
    let cluster = Cluster::start(1);
    let mut rdb_file = RdbWriter::new(Vec::new(), gyre_rdb::Dialect::Redis).unwrap();
    for key in ["counted", "persisted"] {
        rdb_file.add_entry(0, key.as_bytes(), Some(5), &dump(&Value::String(b"1".to_vec()))).unwrap();
    }
    let content =
        [rdb_file.finish().unwrap(), encode_commands(&["INCR counted", "PERSIST persisted"])].concat();
    expect_success(&import_content(&cluster, &content, &[]));
    assert_eq!(cluster.client(0).run("MGET counted persisted").array(), [Reply::Null, Reply::bulk("1")]);
}

#[test]
fn importing_a_log_again_gives_the_same_values_and_leaves_other_keys_alone() {
    let cluster = Cluster::start(1);
    let mut client = cluster.client(0);
    client.run("SET other mine");
    let log = encode_commands(&["FLUSHALL", "INCR count", "RPUSH list a"]);
    for _ in 0..2 {
        expect_success(&import_content(&cluster, &log, &[]));
        assert_eq!(client.run("MGET count other").array(), [Reply::bulk("1"), Reply::bulk("mine")]);
        assert_eq!(client.run("LLEN list"), Reply::Integer(1));
    }
    client.run("SET count 7");
    expect_success(&import_content(&cluster, &log, &["--keep"]));
    assert_eq!(client.run("GET count"), Reply::bulk("7"));
}

#[test]
fn a_key_is_reported_and_skipped_if_one_of_its_commands_cannot_be_replayed() {
    let cluster = Cluster::start(1);
    let lines = ["HSET h f v", "NO.SUCH h f", "MULTI", "SET s v", "SET t 1", "SET t v NOSUCH", "EXEC"];
    let text = expect_failure(&import_content(&cluster, &encode_commands(&lines), &[]));
    assert!(
        text.contains("2 of the keys, commands and function libraries could not")
            && text.contains("NO.SUCH h: unknown command"),
        "{text}"
    );
    assert!(text.contains("SET t: syntax error; the key (in database 0) is not imported"), "{text}");
    assert_eq!(cluster.client(0).run("KEYS *").array(), [Reply::bulk("s")]);
}

#[test]
fn keys_derived_from_a_skipped_key_are_skipped_too() {
    let cluster = Cluster::start(1);
    let lines = [
        "SADD bad 1",
        "NO.SUCH bad 2",
        "SADD good 3",
        "SUNIONSTORE union good bad",
        "COPY union copy DB 1",
        "RENAME bad renamed",
        "SET last v",
        "DEL bad last",
    ];
    let text = expect_failure(&import_content(&cluster, &encode_commands(&lines), &[]));
    assert!(
        text.contains("key copy (in database 1)") && text.contains("key renamed (in database 0)"),
        "{text}"
    );
    let mut client = cluster.client(0);
    assert_eq!(client.run("KEYS *").array(), [Reply::bulk("good")]);
    client.run("SELECT 1");
    assert_eq!(client.run("KEYS *").array(), []);
}

#[test]
fn an_interrupted_import_of_a_log_is_reported_and_writes_no_key_to_the_cluster() {
    let cluster = Cluster::start(1);
    let (node, temp_dir) = (&cluster.nodes[0], tempfile::tempdir().unwrap());
    // The log is larger than the pipe's buffer and the importer's buffer combined. So when `write_all`
    // returns, the importer has already replayed some batches of commands. It replays them on a temporary
    // node, and copies the resulting keys to the cluster only at the end.
    let mut lines = vec!["SET token v PXAT 4102444800000".to_string()];
    lines.resize(5_000, format!("APPEND text{} x", "-".repeat(200)));
    for signal in [Signal::INT, Signal::TERM, Signal::KILL] {
        let mut command = gyre();
        command
            .args(["import", "/dev/stdin", "--port", &node.port.to_string()])
            .env("TMPDIR", temp_dir.path());
        let mut importer =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut input = importer.stdin.take().unwrap();
        input.write_all(&encode_commands(&lines)).unwrap();
        kill_process(Pid::from_child(&importer), signal).unwrap();
        let text = expect_failure(&importer.wait_with_output().unwrap());
        assert!(text.contains("without a summary, the import is incomplete"), "{text}");
        assert_eq!(text.contains("The import is unfinished"), signal != Signal::KILL, "{text}");
        assert_eq!(cluster.client(0).run("KEYS *").array(), []);
        eventually_equals("the importer's temporary files are removed", &0, || {
            fs::read_dir(temp_dir.path()).unwrap().count()
        });
    }
}

#[test]
fn no_key_is_imported_from_a_corrupted_dump_that_is_read_from_a_pipe() {
    let cluster = Cluster::start(1);
    let mut corrupted_dump = fs::read(DUMP_PATH).unwrap();
    *corrupted_dump.last_mut().unwrap() ^= 1;
    let mut command = gyre();
    command.args(["import", "/dev/stdin", "--port", &cluster.nodes[0].port.to_string()]);
    let mut importer =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    importer.stdin.take().unwrap().write_all(&corrupted_dump).unwrap();
    assert!(expect_failure(&importer.wait_with_output().unwrap()).contains("the checksum does not match"));
    assert_eq!(cluster.client(0).run("KEYS *").array(), []);
}

#[test]
fn an_empty_file_is_rejected() {
    assert!(expect_failure(&import_content(&Cluster::start(1), b"", &[])).contains("the file is empty"));
}

#[test]
fn a_missing_password_of_the_source_is_reported_before_the_import_starts() {
    let (source, target) = (Cluster::start(1), Cluster::start(1));
    assert_eq!(source.client(0).run("ACL SETUSER default resetpass >secret"), Reply::ok());
    let url = format!("redis://{}", source.nodes[0].address());
    let text = expect_failure(&target.nodes[0].run_cli(&["import", &url]));
    assert!(text.contains("requires a password") && !text.contains("Importing"), "{text}");
}

#[test]
fn a_key_that_the_user_may_not_write_is_reported_and_the_other_keys_are_imported() {
    let cluster = Cluster::start(1);
    assert_eq!(cluster.client(0).run("ACL SETUSER limited on >secret +@all ~allowed"), Reply::ok());
    let log = encode_commands(&["SET allowed 1", "SET forbidden 2"]);
    let text =
        expect_failure(&import_content(&cluster, &log, &["--user", "limited", "--password", "secret"]));
    assert!(
        text.contains("1 of the keys, commands and function libraries could not")
            && text.contains("forbidden"),
        "{text}"
    );
    assert_eq!(cluster.client(0).run("GET allowed").text(), "1");
}

#[test]
fn missing_permissions_on_the_source_server_are_reported() {
    let (source, cluster) = (Cluster::start(1), Cluster::start(1));
    let mut client = source.client(0);
    for line in ["SET k v EX 1000", "SELECT 3", "SET elsewhere v"] {
        assert_eq!(client.run(line), Reply::ok());
    }
    eventually_equals("INFO lists database 3", &true, || client.run("INFO keyspace").text().contains("db3:"));
    let mut import_as = |user: &str, rules: &str| {
        assert_eq!(client.run(&format!("ACL SETUSER {user} on >secret ~* +@all {rules}")), Reply::ok());
        let url = format!("redis://{user}:secret@{}", source.nodes[0].address());
        expect_failure(&cluster.nodes[0].run_cli(&["import", &url]))
    };
    let text = import_as("one-database", "-select +select|0");
    assert!(text.contains("permissions") && text.contains("The import is unfinished"), "{text}");
    let text = import_as("no-functions", "-function");
    assert!(
        text.contains("1 of the keys, commands and function libraries could not")
            && text.contains("FUNCTION LIST"),
        "{text}"
    );
    assert!((1..=1_000).contains(&cluster.client(0).run("TTL k").integer()));
}

#[test]
fn the_commands_of_an_append_only_file_are_run_in_order() {
    let cluster = Cluster::start(1);
    let (node, mut client) = (&cluster.nodes[0], cluster.client(0));
    let dir = tempfile::tempdir().unwrap();
    let path_of = |name: &str| dir.path().join(name);
    fs::copy(DUMP_PATH, path_of("a.1.base.rdb")).unwrap();
    write_aof(
        &path_of("a.1.incr.aof"),
        &["SELECT 0", "RPUSH list:short more", "SET short 1 PXAT 5", "INCR short"],
    );
    let set_with_expiry = "SET late 1 PXAT 4102444800000";
    write_aof(
        &path_of("a.2.incr.aof"),
        &["SELECT 3", set_with_expiry, "INCR late", "RENAME late later", "INCR elsewhere"],
    );
    let manifest =
        "file a.1.base.rdb seq 1 type b\nfile a.1.incr.aof seq 1 type i\nfile a.2.incr.aof seq 2 type i\n";
    fs::write(path_of("a.manifest"), manifest).unwrap();
    let text = expect_failure(&node.run_cli(&["import", dir.path().to_str().unwrap()]));
    assert!(
        text.contains("1 of the keys, commands and function libraries could not")
            && text.contains("INCR elsewhere: value is not an integer"),
        "{text}"
    );
    assert_dump_contents(&mut client);
    assert_eq!(client.run("LINDEX list:short -1"), Reply::bulk("more"));
    assert_eq!(client.run("EXISTS short"), Reply::Integer(0), "the key expired long ago");
    client.run("SELECT 3");
    assert_eq!(client.run("GET later"), Reply::bulk("2"));
    assert_eq!(client.run("PEXPIRETIME later"), Reply::Integer(4_102_444_800_000));
}

#[test]
fn only_the_last_file_of_a_log_may_be_truncated_and_no_key_is_imported_from_an_invalid_log() {
    let cluster = Cluster::start(1);
    let (node, mut client) = (&cluster.nodes[0], cluster.client(0));
    let dir = tempfile::tempdir().unwrap();
    let path_of = |name: &str| dir.path().join(name);
    let import = |name: &str| node.run_cli(&["import", path_of(name).to_str().unwrap()]);
    write_aof(&path_of("cut"), &["SET k 1 PXAT 4102444800000", "MULTI", "DEL k", "EXEC"]);
    let complete_log = fs::read(path_of("cut")).unwrap();
    fs::write(path_of("cut"), &complete_log[..complete_log.len() - 3]).unwrap();
    write_aof(&path_of("swaps"), &["SET k 1", "SWAPDB 0 1"]);
    write_aof(&path_of("next"), &["SET next 1"]);
    fs::write(path_of("a.manifest"), "file cut seq 1 type i\nfile next seq 2 type i\n").unwrap();
    // With an empty name, the whole directory is imported. Its manifest lists the truncated file `cut` before
    // another file.
    assert!(expect_failure(&import("")).contains("cut: the data is truncated"));
    // `SWAPDB` cannot be replayed, so the error advises the operator to have Redis rewrite the log.
    assert!(expect_failure(&import("swaps")).contains("BGREWRITEAOF"));
    assert_eq!(client.run("DBSIZE"), Reply::Integer(0));
    let truncated_import = import("cut");
    expect_success(&truncated_import);
    let warnings = String::from_utf8_lossy(&truncated_import.stderr);
    assert!(warnings.contains("is truncated") && warnings.contains("has no EXEC"), "{warnings}");
    assert_eq!(client.run("PEXPIRETIME k"), Reply::Integer(4_102_444_800_000));
    // A key in a database that the cluster does not have causes an error, but the keys in other databases are
    // still imported.
    let mut lines = vec!["SET other 1 PXAT 4102444800000"; 1_000];
    lines.extend(["SELECT 99", "SET beyond 1"]);
    write_aof(&path_of("stops"), &lines);
    assert!(expect_failure(&import("stops")).contains("database 99"));
    assert_eq!(client.run("PEXPIRETIME other"), Reply::Integer(4_102_444_800_000));
}

#[test]
fn import_errors_state_their_cause() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    let path = file.to_str().unwrap();
    assert!(expect_failure(&node.run_cli(&["import", path])).contains("No such file"));
    fs::write(&file, "SQLite format 3").unwrap();
    assert!(expect_failure(&node.run_cli(&["import", path])).contains("expected a RESP command"));
    let mut corrupted_dump = fs::read(DUMP_PATH).unwrap();
    let last_index = corrupted_dump.len() - 1;
    corrupted_dump[last_index] ^= 1;
    fs::write(&file, corrupted_dump).unwrap();
    assert!(expect_failure(&node.run_cli(&["import", path])).contains("the checksum does not match"));
    assert_eq!(
        cluster.client(0).run("DBSIZE"),
        Reply::Integer(0),
        "no key may be imported, because any value may be the corrupted one"
    );
    assert!(expect_failure(&node.run_cli(&["import", "127.0.0.1:1"])).contains("redis://HOST:PORT"));
    let unresponsive_server = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("redis://{}", unresponsive_server.local_addr().unwrap());
    assert!(expect_failure(&node.run_cli(&["import", &url])).contains("the server timed out"));
    let import_args = ["import", DUMP_PATH];
    let mut two_database_cluster = Cluster::start_with(1, &["--databases", "2"]);
    two_database_cluster.wait_until_ready();
    assert!(
        expect_failure(&two_database_cluster.nodes[0].run_cli(&import_args))
            .contains("elsewhere: database 3: DB index is out of range")
    );
    let text = expect_failure(&node.run_cli(&["import", "redis://127.0.0.1:1"]));
    assert!(text.contains("127.0.0.1:1: ") && !text.contains("unfinished"), "{text}");
    assert!(expect_failure(&node.run_cli(&["import", dir.path().to_str().unwrap()])).contains(".manifest"));
}

#[test]
fn keys_of_a_nonexistent_database_are_not_imported_into_another_database() {
    let cluster = Cluster::start_with(1, &["--databases", "2"]);
    expect_failure(&cluster.nodes[0].run_cli(&["import", DUMP_PATH]));
    assert_eq!(cluster.client(0).run("EXISTS elsewhere string"), Reply::Integer(1));
}

#[test]
fn expire_gt_in_a_log_extends_an_absolute_expiry_time_and_scripts_cause_a_warning() {
    let cluster = Cluster::start(1);
    let lines = ["SET k v PXAT 5", "EXPIRE k 1000 GT", "EVAL return(1) 0"];
    let output = import_content(&cluster, &encode_commands(&lines), &[]);
    expect_success(&output);
    assert!(String::from_utf8_lossy(&output.stderr).contains("the file contains scripts"));
    assert!((1..=1_000).contains(&cluster.client(0).run("TTL k").integer()));
}

#[test]
fn many_medium_collections_are_imported_in_bounded_memory() {
    let cluster = Cluster::start_with(1, &MEMORY_FLAGS);
    let field = |number: usize| (number.to_string().into_bytes(), incompressible_value(number).into_bytes());
    let payload = dump(&Value::Hash((0..900).map(field).collect()));
    let mut rdb_file = RdbWriter::new(Vec::new(), gyre_rdb::Dialect::Redis).unwrap();
    (0..60).for_each(|key| rdb_file.add_entry(0, key.to_string().as_bytes(), None, &payload).unwrap());
    expect_success(&import_content(&cluster, &rdb_file.finish().unwrap(), &[]));
    assert_eq!(cluster.client(0).run("HLEN 59"), Reply::Integer(900));
    assert_bounded_memory(&cluster);
}

/// Runs `gyre` with `args` against the first node of `cluster`, and asserts that it succeeds in less than `bytes_max` of memory.
fn assert_succeeds_within(bytes_max: usize, cluster: &Cluster, args: &[&str]) {
    let port = cluster.nodes[0].address().port().to_string();
    let mut process = gyre().args(args).args(["--port", &port]).stdout(Stdio::null()).spawn().unwrap();
    let mut peak_bytes = 0;
    eventually_equals(&format!("{args:?} has succeeded"), &Some(true), || {
        peak_bytes = peak_memory_bytes(process.id()).unwrap_or(peak_bytes);
        process.try_wait().unwrap().map(|status| status.success())
    });
    assert!((1..bytes_max as u64).contains(&peak_bytes), "{args:?}: peak of {} MiB", peak_bytes >> 20);
}

#[test]
fn import_and_export_do_not_hold_a_large_collection_in_memory() {
    const LEN: usize = 60_000;
    let (source, dir) = (Cluster::start_with(1, &["--memory", "512mb"]), tempfile::tempdir().unwrap());
    let field = |number: usize| (number.to_string().into(), value(number).into(), Some(1 << 45));
    let payload = dump(&Value::ExpiringHash((0..LEN).map(field).collect()));
    let mut rdb_file = RdbWriter::new(Vec::new(), gyre_rdb::Dialect::Valkey).unwrap();
    rdb_file.add_entry(0, b"hash", None, &payload).unwrap();
    let (file, url) = (dir.path().join("dump.rdb"), format!("redis://{}", source.nodes[0].address()));
    fs::write(&file, rdb_file.finish().unwrap()).unwrap();
    let (file, target) = (file.to_str().unwrap(), Cluster::start_with(1, &["--memory", "512mb"]));
    assert_succeeds_within(payload.len(), &source, &["import", file]);
    source.client(0).run(&format!("PEXPIREAT hash {}", 1_i64 << 46));
    assert_succeeds_within(payload.len(), &target, &["import", &url]);
    let expiry_ms = target.client(0).run("PEXPIRETIME hash").integer();
    assert_succeeds_within(payload.len(), &target, &["export", file]);
    // A command turns the exported file into an append-only file.
    fs::File::options().append(true).open(file).unwrap().write_all(&encode_commands(&["DEL other"])).unwrap();
    source.client(0).run("FLUSHALL");
    assert_succeeds_within(payload.len(), &source, &["import", file]);
    assert_succeeds_within(payload.len(), &target, &["import", "--verify", &url]);
    let mut client = source.client(0);
    assert_eq!(client.run(&format!("HGET hash {}", LEN - 1)), Reply::bulk(&value(LEN - 1)));
    assert_eq!(
        client.run("PEXPIRETIME hash"),
        Reply::Integer(expiry_ms),
        "an export keeps expiry times exact"
    );
    assert_eq!(client.run("HPEXPIRETIME hash FIELDS 1 0").array(), [Reply::Integer(1 << 45)]);
}

#[test]
fn a_killed_import_leaves_no_partial_key_and_can_be_repeated() {
    const LEN: usize = 20_000;
    let (cluster, dir) =
        (Cluster::start_with(1, &["--proto-max-bulk-len", "1mb"]), tempfile::tempdir().unwrap());
    let payload = dump(&Value::List((0..LEN).map(|number| value(number).into()).collect()));
    let mut rdb_file = RdbWriter::new(Vec::new(), gyre_rdb::Dialect::Redis).unwrap();
    for key in [b"a", b"b", b"c"] {
        rdb_file.add_entry(0, key, Some(1 << 45), &payload).unwrap();
    }
    let (file, port) = (dir.path().join("dump.rdb"), cluster.nodes[0].address().port().to_string());
    fs::write(&file, rdb_file.finish().unwrap()).unwrap();
    let mut importer =
        gyre().args(["import", "--port", &port]).arg(&file).stdout(Stdio::null()).spawn().unwrap();
    let mut client = cluster.client(0);
    eventually_equals("the import has written elements", &false, || client.run("KEYS *").array().is_empty());
    importer.kill().unwrap();
    importer.wait().unwrap();
    let mut states = || {
        let script = b"return {redis.call('LLEN', KEYS[1]), redis.call('PEXPIRETIME', KEYS[1])}";
        [b"a", b"b", b"c"].map(|key| client.call(&[b"EVAL", script, b"1", key]).array())
    };
    let (absent, complete) =
        ([0, -2].map(Reply::Integer), [LEN.try_into().unwrap(), 1 << 45].map(Reply::Integer));
    assert!(states().iter().all(|state| *state == absent || *state == complete));
    expect_success(&cluster.nodes[0].run_cli(&["import", file.to_str().unwrap()]));
    assert!(states().iter().all(|state| *state == complete));
}

#[test]
fn a_sorted_set_is_imported_without_rewriting_its_pages_unless_it_exceeds_the_argument_limit() {
    const LEN: u32 = 60_000;
    let member = |number: u32| (format!("{number:0170}").into_bytes(), f64::from(number / 100));
    let payload = dump(&Value::SortedSet((0..LEN).map(member).collect()));
    let mut rdb_file = RdbWriter::new(Vec::new(), gyre_rdb::Dialect::Redis).unwrap();
    rdb_file.add_entry(0, b"set", Some(1 << 45), &payload).unwrap();
    let (cluster, content) = (Cluster::start_with(1, &MEMORY_FLAGS), rdb_file.finish().unwrap());
    expect_success(&import_content(&cluster, &content, &[]));
    let written_bytes = cluster.nodes[0].written_bytes();
    assert!(written_bytes < 30 * payload.len() as u64, "{} MiB were written", written_bytes >> 20);

    let cluster = Cluster::start_with(1, &["--proto-max-bulk-len", "1mb", "--memory", "2gb"]);
    expect_success(&import_content(&cluster, &content, &[]));
    let replies =
        cluster.client(0).pipeline(&["ZCOUNT set 0 599", "PEXPIRETIME set", "DBSIZE"].map(String::from));
    assert_eq!(replies, [LEN.into(), 1 << 45, 1].map(Reply::Integer));
}
