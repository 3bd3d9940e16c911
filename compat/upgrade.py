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
WAIT_SECONDS = 60
PAUSE_SECONDS = 0.02
ROUNDS = 50
"""In one *round*, a `Writer` writes a number to keys of all types. A node counts as serving requests once its
`Writer` has completed this many consecutive rounds without an error.
"""
SCRIPT = "return redis.call('SADD', KEYS[1], ARGV[1])"
SHA = hashlib.sha1(SCRIPT.encode()).hexdigest()
LIBRARY = "#!lua name=kept\nredis.register_function('seven', function() return 7 end)"
# The test data. Each entry is a pair: the commands that write the data before the upgrade, and the commands
# that read it back before and after the upgrade.
DATA = [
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
    """Writes the numbers 0, 1, 2, … to keys of all types through one node, and reconnects whenever the node
    restarts.
    """

    def __init__(self, address):
        super().__init__(daemon=True)
        self.address, self.key, self.stopped = address, f"load:{address}", threading.Event()
        self.attempted, self.acked, self.consecutive, self.error = 0, [], 0, None

    def run(self):
        """Writes until `stopped` is set. A round that fails is not retried, because some of its writes may
        have been applied.
        """
        while not self.stopped.wait(PAUSE_SECONDS):
            try:
                with Resp(self.address, WAIT_SECONDS) as node:
                    node.call("AUTH", "app", "secret")
                    while not self.stopped.wait(PAUSE_SECONDS):
                        self._round(node, self.key, self.attempted)
            except (OSError, RespError) as error:
                self.consecutive, self.error = 0, error

    def _round(self, node, key, number):
        self.attempted += 1
        call_all(node, f"SET {key}:{number} {number}; INCR {key}:count; RPUSH {key}:list {number}")
        call_all(node, f"XADD {key}:stream * n {number}; EVALSHA {SHA} 1 {key}:set {number}")
        call_all(node, f"MULTI; HSET {key}:hash {number} 1; ZADD {key}:zset 1 {number}; EXEC")
        self.acked.append(number)
        self.consecutive += 1

    def check(self, node):
        """Asserts that `node` returns every write acknowledged so far, and that no write took effect twice.
        """
        key, acked = self.key, set(self.acked)
        values_by_type = {
            "strings": filter(None, node.call("MGET", *(f"{key}:{number}" for number in acked))),
            "list": node.call("LRANGE", f"{key}:list", 0, -1),
            "stream": [fields[1] for _, fields in node.call("XRANGE", f"{key}:stream", "-", "+")],
            "set": node.call("SMEMBERS", f"{key}:set"),
            "hash": node.call("HKEYS", f"{key}:hash"),
            "zset": node.call("ZRANGE", f"{key}:zset", 0, -1),
        }
        for kind, values in values_by_type.items():
            numbers = list(map(int, values))
            assert not (lost := acked.difference(numbers)), f"{key}:{kind} has lost {sorted(lost)[:10]}"
            assert len(numbers) == len(set(numbers)), f"{key}:{kind} has duplicates"
        count = int(node.call("GET", f"{key}:count") or 0)
        assert len(acked) <= count <= self.attempted, f"{key}:count is {count}, expected {len(acked)} to {self.attempted}"


def main():
    """Runs the upgrade and all checks."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    default = os.environ.get("GYRE_BINARY") or os.path.join(ROOT, "target", "release", "gyre")
    parser.add_argument("--old", required=True, help="gyre binary to upgrade from")
    parser.add_argument("--binary", default=default, help="gyre binary to upgrade to (default: %(default)s)")
    options = parser.parse_args()
    with GyreCluster(options.old) as cluster:
        data, backups = populate(cluster.addresses[0]), os.path.join(cluster.directory, "backups")
        run_gyre(cluster, 0, "backup", backups).check_returncode()
        cluster.binary = os.path.abspath(options.binary)
        with running_writers(cluster) as writers:
            wait_serving(writers)
            for index in range(len(writers)):
                upgrade_node(cluster, index, writers)
                check(cluster, data, writers)
                acked, attempted = sum(len(writer.acked) for writer in writers), sum(writer.attempted for writer in writers)
                print(
                    f"{index + 1} of 3 nodes upgraded: {acked} of {attempted} rounds of writes were "
                    "acknowledged, and no acknowledged write was lost",
                    flush=True,
                )
        print(f"the replicas of {repair_and_compare(cluster)} keys are equal", flush=True)
        check(cluster, data, writers)
        with GyreCluster(options.binary, nodes=1) as restored:
            run_gyre(restored, 0, "restore", backups).check_returncode()
            wait_for_user(restored)
            check(restored, data, [])
    print("the new binary restores a backup made by the old one: ok")


def call_all(node, commands):
    """Sends semicolon-separated commands, and returns their replies."""
    return [node.call(*command.split()) for command in commands.split(";")]


def run_gyre(cluster, index, *args):
    """Runs a `gyre` command against node `index`."""
    command = [cluster.binary, *args, "--port", str(cluster.ports[index])]
    return subprocess.run(command, stdout=subprocess.DEVNULL, timeout=WAIT_SECONDS, check=False)


def populate(address):
    """Writes the test data, and returns the result of reading it back."""
    with Resp(address, WAIT_SECONDS) as node:
        for commands, _ in DATA:
            call_all(node, commands)
        node.call("SCRIPT", "LOAD", SCRIPT)
        node.call("FUNCTION", "LOAD", LIBRARY)
        for value in ("tea", "milk"):
            node.call("VC.SET", "siblings", "", value)
        return read(node)


def read(node):
    """Reads the test data from `node`. Returns the replies by command."""
    reads = [commands for _, commands in DATA] + [f"SCRIPT EXISTS {SHA}", "FCALL seven 0"]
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
        print(cluster.logs(), *(f"{writer.address}: last error: {writer.error}" for writer in writers), sep="\n")
        raise
    finally:
        for writer in writers:
            writer.stopped.set()
            writer.join()


def upgrade_node(cluster, index, writers):
    """Stops node `index`, and restarts it with `cluster.binary`.

    The writers on the other two nodes must keep succeeding while the node is down. Every quorum then consists
    of exactly those two nodes, so the test shows that they work together even if they run different binaries.
    """
    can_stop = lambda: run_gyre(cluster, index, "status", "--can-stop").returncode == 0  # noqa: E731
    wait_until(f"node {index} can be stopped safely", can_stop, WAIT_SECONDS, interval_s=1)
    cluster.processes[index].stop()
    assert cluster.processes[index].child.returncode == 0, f"node {index} did not shut down cleanly"
    wait_serving(writers[:index] + writers[index + 1 :])
    cluster.start(index)
    cluster.wait_ready()
    wait_serving(writers)


def wait_serving(writers):
    """Waits until each writer has completed `ROUNDS` more consecutive rounds."""
    for writer, before in [(writer, len(writer.acked)) for writer in writers]:
        is_serving = lambda w=writer, b=before: min(w.consecutive, len(w.acked) - b) >= ROUNDS  # noqa: E731
        wait_until(f"{writer.address} serves requests", is_serving, WAIT_SECONDS)


def wait_for_user(cluster):
    """Waits until the ACL user `app` from the backup exists. A node may take up to a second to load a
    restored user.
    """
    with Resp(cluster.addresses[0], WAIT_SECONDS) as node:
        wait_until("the user is restored", lambda: b"app" in node.call("ACL", "USERS"), WAIT_SECONDS)


def check(cluster, data, writers):
    """Asserts that every node returns the test data and all of the writers' acknowledged writes."""
    for address in cluster.addresses:
        with Resp(address, WAIT_SECONDS) as node:
            for commands, actual in read(node).items():
                assert actual == data[commands], f"{address}: {commands}: {actual!s:.200}, expected {data[commands]!s:.200}"
            for writer in writers:
                writer.check(node)


def repair_and_compare(cluster):
    """Runs a full repair, and waits until the replicas of every key agree. Returns the number of keys."""
    run_gyre(cluster, 0, "repair", "--all").check_returncode()
    with Resp(cluster.addresses[0], WAIT_SECONDS) as node:

        def agree(key):
            reply = node.call("GYRE", "REPLICAS", key)
            return dict(zip(reply[::2], reply[1::2]))[b"agree"] == 1

        keys = node.call("KEYS", "*")
        for key in keys:
            wait_until(f"the replicas of {key} agree", lambda k=key: agree(k), WAIT_SECONDS)
    return len(keys)


if __name__ == "__main__":
    main()
