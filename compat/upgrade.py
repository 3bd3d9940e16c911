#!/usr/bin/env python3
"""Performs the rolling upgrade of docs/operations/upgrading.md on a three-node cluster under load.

After each node is upgraded, the cluster must serve requests and return all acknowledged writes, even while
some nodes still run the old binary. At the end, the replicas must agree, and the new binary must restore a
backup made by the old one. The first check that fails raises an exception.
"""

import argparse
import contextlib
import hashlib
import os
import subprocess
import sys
import threading

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from harness.resp import Resp, RespError, wait_until  # noqa: E402
from harness.servers import GyreCluster  # noqa: E402

ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
TIMEOUT_SECONDS = 60
ROUND_INTERVAL_SECONDS = 0.02
SUCCESSFUL_ROUNDS_MIN = 50
"""In one *round*, a `Writer` writes one number to a key of each data type. The test considers a node to be
serving requests once that node's `Writer` has completed this many consecutive rounds without an error.
"""
SCRIPT = "return redis.call('SADD', KEYS[1], ARGV[1])"
SCRIPT_SHA = hashlib.sha1(SCRIPT.encode()).hexdigest()
LIBRARY = "#!lua name=kept\nredis.register_function('seven', function() return 7 end)"
# The test data. Each entry is a pair: the commands that write the data before the upgrade, and the commands
# that read it back before and after the upgrade.
TEST_DATA = [
    ("SET string text", "GET string"),
    ("SET expiring text EX 86400", "PEXPIRETIME expiring"),
    ("SET deleted text; DEL deleted", "EXISTS deleted"),
    ("SETRANGE long 100000 end; SETBIT long 7 1", "GET long"),
    ("INCRBY counter 9; DECR counter", "GET counter"),
    ("HSET hash a 1 b 2; HDEL hash a; HINCRBY hash c 3", "HMGET hash a b c"),
    ("SADD set " + " ".join(map(str, range(10_000))) + "; SREM set 7", "SORT set"),
    ("ZADD zset 1.5 a -2 b; ZINCRBY zset 1 a", "ZRANGE zset 0 -1 WITHSCORES"),
    ("RPUSH list a b d; LINSERT list AFTER b c; LPOP list", "LRANGE list 0 -1"),
    ("XADD stream * a 1; XADD stream * b 2", "XRANGE stream - +"),
    ("XGROUP CREATE stream group 0; XREADGROUP GROUP group me COUNT 1 STREAMS stream >", "XPENDING stream group"),
    ("GEOADD geo 13.4 52.5 berlin", "GEOHASH geo berlin"),
    ("PFADD log a b c", "PFCOUNT log"),
    ("SELECT 3; SET flushed 1; FLUSHDB; SET kept 1; SELECT 0", "SELECT 3; MGET flushed kept; SELECT 0"),
    ("ACL SETUSER app on >secret ~load:* +@all", "ACL DRYRUN app GET load:a; ACL DRYRUN app GET string"),
]


class Writer(threading.Thread):
    """Writes the numbers 0, 1, 2, … through one node, each number to a key of each data type. Reconnects
    whenever the node restarts.
    """

    def __init__(self, address):
        super().__init__(daemon=True)
        self.address, self.key_prefix, self.stop_event = address, f"load:{address}", threading.Event()
        self.attempted_count, self.acked_numbers, self.consecutive_successes, self.last_error = 0, [], 0, None

    def run(self):
        """Writes until `stop_event` is set. A round that fails is not retried, because some of its writes may
        have been applied.
        """
        while not self.stop_event.wait(ROUND_INTERVAL_SECONDS):
            try:
                with Resp(self.address, TIMEOUT_SECONDS) as node:
                    node.call("AUTH", "app", "secret")
                    while not self.stop_event.wait(ROUND_INTERVAL_SECONDS):
                        self._write_round(node, self.key_prefix, self.attempted_count)
            except (OSError, RespError) as error:
                self.consecutive_successes, self.last_error = 0, error

    def _write_round(self, node, key_prefix, number):
        self.attempted_count += 1
        call_all(node, f"SET {key_prefix}:{number} {number}; INCR {key_prefix}:count; RPUSH {key_prefix}:list {number}")
        call_all(node, f"XADD {key_prefix}:stream * n {number}; EVALSHA {SCRIPT_SHA} 1 {key_prefix}:set {number}")
        call_all(node, f"MULTI; HSET {key_prefix}:hash {number} 1; ZADD {key_prefix}:zset 1 {number}; EXEC")
        self.acked_numbers.append(number)
        self.consecutive_successes += 1

    def check(self, node):
        """Asserts that `node` returns every write acknowledged so far, and that no write took effect twice.
        """
        key_prefix, acked_numbers = self.key_prefix, set(self.acked_numbers)
        values_by_type = {
            "strings": filter(None, node.call("MGET", *(f"{key_prefix}:{number}" for number in acked_numbers))),
            "list": node.call("LRANGE", f"{key_prefix}:list", 0, -1),
            "stream": [fields[1] for _, fields in node.call("XRANGE", f"{key_prefix}:stream", "-", "+")],
            "set": node.call("SMEMBERS", f"{key_prefix}:set"),
            "hash": node.call("HKEYS", f"{key_prefix}:hash"),
            "zset": node.call("ZRANGE", f"{key_prefix}:zset", 0, -1),
        }
        for kind, values in values_by_type.items():
            numbers = list(map(int, values))
            assert not (lost := acked_numbers.difference(numbers)), f"{key_prefix}:{kind} has lost {sorted(lost)[:10]}"
            assert len(numbers) == len(set(numbers)), f"{key_prefix}:{kind} has duplicates"
        count = int(node.call("GET", f"{key_prefix}:count") or 0)
        low, high = len(acked_numbers), self.attempted_count
        assert low <= count <= high, f"{key_prefix}:count is {count}, expected {low} to {high}"


def main():
    """Runs the upgrade and all checks."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    default_binary = os.environ.get("GYRE_BINARY") or os.path.join(ROOT, "target", "release", "gyre")
    parser.add_argument("--old", required=True, help="gyre binary to upgrade from")
    parser.add_argument("--binary", default=default_binary, help="gyre binary to upgrade to (default: %(default)s)")
    options = parser.parse_args()
    with GyreCluster(options.old) as cluster:
        expected_replies, backup_dir = populate(cluster.addresses[0]), os.path.join(cluster.directory, "backups")
        run_gyre(cluster, 0, "backup", backup_dir).check_returncode()
        cluster.binary = os.path.abspath(options.binary)
        with running_writers(cluster) as writers:
            wait_serving(writers)
            for index in range(len(writers)):
                upgrade_node(cluster, index, writers)
                check_all_nodes(cluster, expected_replies, writers)
                acked_count = sum(len(writer.acked_numbers) for writer in writers)
                attempted_count = sum(writer.attempted_count for writer in writers)
                print(
                    f"{index + 1} of 3 nodes upgraded: {acked_count} of {attempted_count} rounds of writes were "
                    "acknowledged, and no acknowledged write was lost",
                    flush=True,
                )
        print(f"the replicas agree on all {repair_and_compare(cluster)} keys", flush=True)
        check_all_nodes(cluster, expected_replies, writers)
        with GyreCluster(options.binary, nodes=1) as restored_cluster:
            run_gyre(restored_cluster, 0, "restore", backup_dir).check_returncode()
            wait_for_user(restored_cluster)
            check_all_nodes(restored_cluster, expected_replies, [])
    print("the new binary restores a backup made by the old one: ok")


def call_all(node, commands):
    """Sends semicolon-separated commands, and returns their replies."""
    return [node.call(*command.split()) for command in commands.split(";")]


def run_gyre(cluster, index, *args):
    """Runs a `gyre` command against node `index`."""
    command = [cluster.binary, *args, "--port", str(cluster.ports[index])]
    return subprocess.run(command, stdout=subprocess.DEVNULL, timeout=TIMEOUT_SECONDS, check=False)


def populate(address):
    """Writes the test data, and returns the result of reading it back."""
    with Resp(address, TIMEOUT_SECONDS) as node:
        for commands, _ in TEST_DATA:
            call_all(node, commands)
        node.call("SCRIPT", "LOAD", SCRIPT)
        node.call("FUNCTION", "LOAD", LIBRARY)
        for value in ("tea", "milk"):
            node.call("VC.SET", "siblings", "", value)
        return read_test_data(node)


def read_test_data(node):
    """Reads the test data from `node`. Returns a dict that maps the read commands to their replies."""
    reads = [commands for _, commands in TEST_DATA] + [f"SCRIPT EXISTS {SCRIPT_SHA}", "FCALL seven 0"]
    return {commands: call_all(node, commands) for commands in reads} | {"VC.GET": node.call("VC.GET", "siblings")[1]}


@contextlib.contextmanager
def running_writers(cluster):
    """Runs one writer per node. On failure, prints the nodes' logs and each writer's last error."""
    writers = [Writer(address) for address in cluster.addresses]
    for writer in writers:
        writer.start()
    try:
        yield writers
    except Exception:
        print(cluster.logs(), *(f"{writer.address}: last error: {writer.last_error}" for writer in writers), sep="\n")
        raise
    finally:
        for writer in writers:
            writer.stop_event.set()
            writer.join()


def upgrade_node(cluster, index, writers):
    """Stops node `index`, and restarts it with `cluster.binary`.

    The writers on the other two nodes must keep succeeding while the node is down. Every quorum then consists
    of exactly those two nodes, so the test shows that the two nodes work together even if they run different
    binaries.
    """
    can_stop = lambda: run_gyre(cluster, index, "status", "--can-stop").returncode == 0  # noqa: E731
    wait_until(f"node {index} can be stopped safely", can_stop, TIMEOUT_SECONDS, interval_s=1)
    cluster.processes[index].stop()
    assert cluster.processes[index].child.returncode == 0, f"node {index} did not shut down cleanly"
    wait_serving(writers[:index] + writers[index + 1 :])
    cluster.start(index)
    cluster.wait_ready()
    wait_serving(writers)


def wait_serving(writers):
    """Waits until each writer has completed `SUCCESSFUL_ROUNDS_MIN` more consecutive rounds."""
    for writer, acked_count_before in [(writer, len(writer.acked_numbers)) for writer in writers]:
        is_serving = lambda w=writer, b=acked_count_before: min(w.consecutive_successes, len(w.acked_numbers) - b) >= SUCCESSFUL_ROUNDS_MIN  # noqa: E731
        wait_until(f"{writer.address} serves requests", is_serving, TIMEOUT_SECONDS)


def wait_for_user(cluster):
    """Waits until the ACL user `app` from the backup exists. A node may take up to a second to load a
    restored user.
    """
    with Resp(cluster.addresses[0], TIMEOUT_SECONDS) as node:
        wait_until("the user is restored", lambda: b"app" in node.call("ACL", "USERS"), TIMEOUT_SECONDS)


def check_all_nodes(cluster, expected_replies, writers):
    """Asserts that every node returns the test data and all of the writers' acknowledged writes."""
    for address in cluster.addresses:
        with Resp(address, TIMEOUT_SECONDS) as node:
            for commands, actual in read_test_data(node).items():
                assert actual == expected_replies[commands], f"{address}: {commands}: {actual!s:.200}, expected {expected_replies[commands]!s:.200}"
            for writer in writers:
                writer.check(node)


def repair_and_compare(cluster):
    """Runs a full repair, and waits until the replicas of every key agree. Returns the number of keys."""
    run_gyre(cluster, 0, "repair", "--all").check_returncode()
    with Resp(cluster.addresses[0], TIMEOUT_SECONDS) as node:

        def replicas_agree(key):
            reply = node.call("GYRE", "REPLICAS", key)
            return dict(zip(reply[::2], reply[1::2]))[b"agree"] == 1

        keys = node.call("KEYS", "*")
        for key in keys:
            wait_until(f"the replicas of {key} agree", lambda k=key: replicas_agree(k), TIMEOUT_SECONDS)
    return len(keys)


if __name__ == "__main__":
    main()
