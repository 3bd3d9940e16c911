#!/usr/bin/env python3
"""A rolling upgrade under load, as docs/operations.md tells it: three nodes of one binary become three of another.

Each mix of old and new nodes must serve, and show all that was acknowledged. In the end the replicas are equal, and a backup of the old
binary is restored by the new one. The first check that fails raises.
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
"""So many in a row without an error, and a node counts as serving."""
SCRIPT = "return redis.call('SADD', KEYS[1], ARGV[1])"
SHA = hashlib.sha1(SCRIPT.encode()).hexdigest()
LIBRARY = "#!lua name=kept\nredis.register_function('seven', function() return 7 end)"
# What only the old binary writes, and what reads it.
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
    """Writes the numbers 0, 1, 2, … into keys of all kinds, through one node whenever that is there."""

    def __init__(self, address):
        super().__init__(daemon=True)
        self.address, self.key, self.over = address, f"load:{address}", threading.Event()
        self.begun, self.acked, self.in_a_row, self.error = 0, [], 0, None

    def run(self):
        """Goes on until all is over. What ends in an error may have been written, and is not sent again."""
        while not self.over.wait(PAUSE_SECONDS):
            try:
                with Resp(self.address, WAIT_SECONDS) as node:
                    node.call("AUTH", "app", "secret")
                    while not self.over.wait(PAUSE_SECONDS):
                        self._round(node, self.key, self.begun)
            except (OSError, RespError) as error:
                self.in_a_row, self.error = 0, error

    def _round(self, node, key, number):
        self.begun += 1
        ask(node, f"SET {key}:{number} {number}; INCR {key}:count; RPUSH {key}:list {number}")
        ask(node, f"XADD {key}:stream * n {number}; EVALSHA {SHA} 1 {key}:set {number}")
        ask(node, f"MULTI; HSET {key}:hash {number} 1; ZADD {key}:zset 1 {number}; EXEC")
        self.acked.append(number)
        self.in_a_row += 1

    def check(self, node):
        """`node` shows what was acknowledged so far, and nothing twice."""
        key, acked = self.key, set(self.acked)
        shown = {
            "strings": filter(None, node.call("MGET", *(f"{key}:{number}" for number in acked))),
            "list": node.call("LRANGE", f"{key}:list", 0, -1),
            "stream": [fields[1] for _, fields in node.call("XRANGE", f"{key}:stream", "-", "+")],
            "set": node.call("SMEMBERS", f"{key}:set"),
            "hash": node.call("HKEYS", f"{key}:hash"),
            "zset": node.call("ZRANGE", f"{key}:zset", 0, -1),
        }
        for kind, values in shown.items():
            numbers = list(map(int, values))
            assert not (lost := acked.difference(numbers)), f"{key}:{kind} has lost {sorted(lost)[:10]}"
            assert len(numbers) == len(set(numbers)), f"{key}:{kind} has something twice"
        count = int(node.call("GET", f"{key}:count") or 0)
        assert len(acked) <= count <= self.begun, f"{key}:count is {count}, not {len(acked)} to {self.begun}"


def main():
    """Runs it."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    default = os.environ.get("GYRE_BINARY") or os.path.join(ROOT, "target", "release", "gyre")
    parser.add_argument("--old", required=True, help="gyre binary to begin with")
    parser.add_argument("--binary", default=default, help="gyre binary to end with (default: %(default)s)")
    options = parser.parse_args()
    with GyreCluster(options.old) as cluster:
        data, backups = fill(cluster.addresses[0]), os.path.join(cluster.directory, "backups")
        gyre(cluster, 0, "backup", backups).check_returncode()
        cluster.binary = os.path.abspath(options.binary)
        with load(cluster) as writers:
            wait_served(writers)
            for index in range(len(writers)):
                replace(cluster, index, writers)
                check(cluster, data, writers)
                acked, begun = sum(len(each.acked) for each in writers), sum(each.begun for each in writers)
                print(f"{index + 1} of 3 nodes are new: {acked} of {begun} rounds acknowledged, none lost", flush=True)
        print(f"the replicas of {wait_equal(cluster)} keys are equal", flush=True)
        check(cluster, data, writers)
        with GyreCluster(options.binary, nodes=1) as restored:
            gyre(restored, 0, "restore", backups).check_returncode()
            wait_for_user(restored)
            check(restored, data, [])
    print("the old backup is restored: ok")


def ask(node, commands):
    """The replies to commands that semicolons divide."""
    return [node.call(*command.split()) for command in commands.split(";")]


def gyre(cluster, index, *words):
    """Runs a `gyre` command against node `index`."""
    command = [cluster.binary, *words, "--port", str(cluster.ports[index])]
    return subprocess.run(command, stdout=subprocess.DEVNULL, timeout=WAIT_SECONDS, check=False)


def fill(address):
    """Writes the data, and answers how it reads."""
    with Resp(address, WAIT_SECONDS) as node:
        for commands, _ in DATA:
            ask(node, commands)
        node.call("SCRIPT", "LOAD", SCRIPT)
        node.call("FUNCTION", "LOAD", LIBRARY)
        for value in ("tea", "milk"):
            node.call("VC.SET", "siblings", "", value)
        return read(node)


def read(node):
    """What `node` shows of the data, by command."""
    reads = [commands for _, commands in DATA] + [f"SCRIPT EXISTS {SHA}", "FCALL seven 0"]
    return {commands: ask(node, commands) for commands in reads} | {"VC.GET": node.call("VC.GET", "siblings")[1]}


@contextlib.contextmanager
def load(cluster):
    """A writer at each node. After a failure it prints what they and the nodes have said last."""
    writers = [Writer(address) for address in cluster.addresses]
    for writer in writers:
        writer.start()
    try:
        yield writers
    except Exception:
        print(cluster.logs(), *(f"{each.address}: last error: {each.error}" for each in writers), sep="\n")
        raise
    finally:
        for writer in writers:
            writer.over.set()
            writer.join()


def replace(cluster, index, writers):
    """Stops a node, and starts it with the cluster's binary. Meanwhile each quorum needs both others, whatever their versions."""
    can_stop = lambda: gyre(cluster, index, "status", "--can-stop").returncode == 0  # noqa: E731
    wait_until(f"node {index} may stop", can_stop, WAIT_SECONDS, every_s=1)
    cluster.processes[index].end()
    assert cluster.processes[index].child.returncode == 0, f"node {index} has not stopped in good order"
    wait_served(writers[:index] + writers[index + 1 :])
    cluster.start(index)
    cluster.wait_ready()
    wait_served(writers)


def wait_served(writers):
    """Waits until each has had `ROUNDS` more."""
    for writer, before in [(writer, len(writer.acked)) for writer in writers]:
        is_served = lambda w=writer, b=before: min(w.in_a_row, len(w.acked) - b) >= ROUNDS  # noqa: E731
        wait_until(f"{writer.address} serves", is_served, WAIT_SECONDS)


def wait_for_user(cluster):
    """Users that were restored hold within a second."""
    with Resp(cluster.addresses[0], WAIT_SECONDS) as node:
        wait_until("the user is back", lambda: b"app" in node.call("ACL", "USERS"), WAIT_SECONDS)


def check(cluster, data, writers):
    """Every node shows the data, and what the writers were promised."""
    for address in cluster.addresses:
        with Resp(address, WAIT_SECONDS) as node:
            for commands, shown in read(node).items():
                assert shown == data[commands], f"{address}: {commands}: {shown!s:.200}, not {data[commands]!s:.200}"
            for writer in writers:
                writer.check(node)


def wait_equal(cluster):
    """Has all replicas compared, and waits until those of each key agree. Answers how many keys there are."""
    gyre(cluster, 0, "repair", "--all").check_returncode()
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
