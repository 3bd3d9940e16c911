#!/usr/bin/env python3
"""Tests live migration (`gyre import --follow`) from real Redis servers, under load and with faults."""

import argparse
import contextlib
import functools
import gzip
import itertools
import pathlib
import random
import select
import signal
import socket
import socketserver
import sys
import tempfile
import threading
import time

sys.dont_write_bytecode = True

from harness.cli import Cli, run_cases  # noqa: E402
from harness.datasets import TIMEOUT_SECONDS, Redis, first_difference, populate, read_all_keys  # noqa: E402
from harness.random_commands import choose_templates, random_command  # noqa: E402
from harness.resp import RawResp, Resp, wait_until  # noqa: E402
from harness.servers import GyreCluster, Process, RedisReference, free_ports  # noqa: E402

APPLICATION_COMMANDS = """
INCR {#}counter|APPEND {#}log x|HINCRBY {#}hash f@ 1|HDEL {#}hash f@|HINCRBYFLOAT {#}hash float 0.1|PFADD {#}sketch @
RPUSH {#}queue a@ b@|BLMOVE {#}queue {#}active LEFT RIGHT 0.001|LREM {#}active 1 a@|SADD {#}set @ x@|SPOP {#}set
ZINCRBY {#}zset 1.5 m@|ZPOPMIN {#}zset|GEOADD {#}geo @ @ m@|SETBIT {#}bits @ 1|SUNIONSTORE {#}union {#}set {#}brief-set
XADD {#}stream MAXLEN ~ 20 * f @|XGROUP CREATE {#}stream g 0|XREADGROUP GROUP g c@ COUNT 2 STREAMS {#}stream >
XAUTOCLAIM {#}stream g c@ 0 0 COUNT 1|EXPIRE {#}hash 1000@|SET {#}brief @ PX 1@|INCR {#}brief|PERSIST {#}brief
SADD {#}brief-set @;PEXPIRE {#}brief-set 1@|MULTI;DECRBY {#}from @;INCRBY {#}to @;EXEC|RENAME {#}active {#}done
EVAL redis.call('RPUSH',KEYS[1],redis.call('TIME')[2]) 1 {#}times|DEL {#}log
HSETEX {#}fields PX 1@ FIELDS 1 f@ 1|HPERSIST {#}fields FIELDS 1 f@|HSET {#}fields f@ 2|HEXPIRE {#}hash 900@ FIELDS 1 f@
""".strip().replace("\n", "|").split("|")
"""Writes that must be applied exactly once, or that depend on time or chance. `#` and `@` stand for numbers."""
SESSION_COMMANDS = (b"SELECT", b"RESET", b"HELLO", b"FUNCTION", b"CONFIG")


class Load(threading.Thread):
    """Writes all types to the servers at `addresses`. In a cluster, the nodes that do not own a key reject it."""

    def __init__(self, addresses, seed):
        super().__init__()
        self.clients = [RawResp(address) for address in addresses]
        self.rng = random.Random(seed)
        self.is_stopped = threading.Event()

    def __enter__(self):
        self.start()

    def __exit__(self, *_):
        assert self.is_alive(), "the load has failed"
        self.is_stopped.set()
        self.join()

    def run(self):
        rng = self.rng
        while not self.is_stopped.wait(0.02):
            commands = [["SELECT", 0]]
            for template in rng.choices(APPLICATION_COMMANDS, k=20):
                text = template.replace("#", str(rng.randrange(8))).replace("@", str(rng.randrange(50)))
                commands += [line.split() for line in text.split(";")]
            if len(self.clients) == 1:
                # The commands of the differential test include FLUSHDB, so they get a database of their own.
                templates = choose_templates(rng)
                candidates = (random_command(rng, templates) for _ in range(20))
                commands += [["SELECT", 1], *(args for args in candidates if args[0].upper() not in SESSION_COMMANDS)]
            for client in self.clients:
                client.pipeline(commands)


class Follower(Process):
    """A running `gyre import --follow`."""

    def __init__(self, target, address, *flags):
        self.log_file = tempfile.NamedTemporaryFile()
        super().__init__([target.cli.binary, *target.arguments(address, "--follow", *flags)], self.log_file.name)

    def __enter__(self):
        return self

    def __exit__(self, error, *_):
        self.stop(signal.SIGKILL)
        if error:
            print(self.log_tail(30))

    def output(self):
        """Everything that the command has printed."""
        return pathlib.Path(self.log_path).read_text(errors="replace")

    def wait_for(self, text, count=1):
        """Waits until the command has printed `text` `count` times."""
        wait_until(f"{text!r} is printed", lambda: self.output().count(text) >= count or not self.running(), TIMEOUT_SECONDS)
        assert self.running()

    def replicate_for_a_while(self):
        """Waits for two more status lines."""
        self.wait_for("writes replicated", self.output().count("writes replicated") + 2)

    def cut_over(self):
        """Returns whether the cutover succeeds."""
        self.child.send_signal(signal.SIGINT)
        has_succeeded = self.child.wait(TIMEOUT_SECONDS) == 0
        assert has_succeeded == ("Both sides are identical" in self.output())
        return has_succeeded


class Target:
    """The Gyre cluster that receives the data."""

    def __init__(self, cluster, seed):
        self.cluster, self.cli, self.seed = cluster, Cli(cluster.binary), seed
        self.client = Resp(cluster.addresses[1], TIMEOUT_SECONDS)

    def arguments(self, source, *flags):
        """The arguments for an import from an address or a path."""
        source = f"redis://{source}" if isinstance(source, str) else str(source)
        return ["import", source, "--port", str(self.cluster.ports[0]), *flags]

    def assert_equals(self, *sources):
        """Asserts that the cluster has exactly the keys of the connections `sources`."""
        time.sleep(0.2)  # The shortest TTLs of the load end.
        databases = range(16 if len(sources) == 1 else 1)
        expected = {name: entry for source in sources for name, entry in read_all_keys(source, databases).items()}
        actual = read_all_keys(self.client, databases)
        difference = first_difference(replicated_state(expected), replicated_state(actual), expiry_tolerance_ms=0)
        assert not difference, difference


def replicated_state(keys):
    """Removes what also differs between Redis and its own replicas: the statistics of consumer groups, and the
    cardinality that a HyperLogLog caches.
    """
    for name, (key_type, value, expiry) in keys.items():
        if key_type == "stream":
            entries, info, groups, pending, _ = value
            value = entries, info, [group[:2] + group[4:8] for group in groups], [entry[:2] for entry in pending]
        elif key_type == "string" and value.startswith(b"HYLL"):
            value = value[:8] + value[16:]
        keys[name] = key_type, value, expiry
    return keys


def follows_through_a_broken_link(target, redis, address):
    populate(redis.client, random.Random(target.seed))
    redis.client.call("ACL", "SETUSER", "app", "on", f">{redis.port}", "~app:*", "+get")
    redis.client.call("ACL", "SETUSER", "revoked")
    with contextlib.ExitStack() as stack:
        with Load([address], target.seed):
            follower = stack.enter_context(Follower(target, address))
            follower.replicate_for_a_while()
            assert redis.client.call("CLIENT", "KILL", "TYPE", "replica") == 1
            follower.wait_for("resumed at offset")
            follower.replicate_for_a_while()
        redis.client.call("ACL", "DELUSER", "revoked")
        follower.wait_for("in sync")
        assert follower.cut_over() and follower.output().count("receiving a snapshot") == 1
    target.assert_equals(redis.client)
    assert target.client.call("FCALL", "answer", 0) == 42
    assert b"revoked" not in Resp(target.cluster.addresses[0]).call("ACL", "USERS")
    Resp(target.cluster.addresses[0]).call("AUTH", "app", redis.port)


def follows_a_cluster(target, redis, _):
    with RedisReference(redis.binary) as reference, contextlib.ExitStack() as stack:
        masters = [Resp(address) for address in reference.cluster]
        with Load(reference.cluster, target.seed):
            follower = stack.enter_context(Follower(target, reference.cluster[0]))
            follower.replicate_for_a_while()
            assert masters[1].call("CLIENT", "KILL", "TYPE", "replica") == 1
            masters[2].call("FLUSHALL")
            follower.wait_for("resumed at offset")
            follower.replicate_for_a_while()
        assert follower.cut_over()
        target.assert_equals(*masters)


def survives_crashes_of_the_importer_and_of_its_node(target, redis, address):
    state = ["--state", f"{redis.directory}/state"]
    with contextlib.ExitStack() as stack:
        with Load([address], target.seed):
            with Follower(target, address, *state) as follower:
                follower.replicate_for_a_while()
            follower = stack.enter_context(Follower(target, address, *state))
            follower.replicate_for_a_while()
            target.cluster.kill(0)
            for command in ("SELECT 2", "SET flushed 1", "FLUSHDB", "SELECT 0"):
                redis.client.call(*command.split())
            target.cluster.start(0)
            target.cluster.wait_ready()
            follower.replicate_for_a_while()
        assert follower.cut_over() and "receiving a snapshot" not in follower.output()
    target.assert_equals(redis.client)


def takes_a_new_snapshot_after_the_backlog_has_overflowed(target, redis, address):
    redis.client.call("SET", "deleted", 1)
    with Follower(target, address) as follower:
        follower.wait_for("in sync")
        follower.child.send_signal(signal.SIGSTOP)
        redis.client.call("CLIENT", "KILL", "TYPE", "replica")
        redis.client.call("DEL", "deleted")
        for _ in range(200):
            redis.client.call("SET", "filler", "x" * 100_000)
        follower.child.send_signal(signal.SIGCONT)
        follower.wait_for("imported the snapshot", 2)
        redis.client.call("SWAPDB", 0, 5)
        follower.wait_for("imported the snapshot", 3)
        redis.client.call("INCR", "counter")
        follower.wait_for("in sync", follower.output().count("in sync") + 1)
        assert follower.cut_over()
    target.assert_equals(redis.client)


def keeps_the_keys_if_the_source_has_lost_its_data(target, redis, address):
    state = ["--state", f"{redis.directory}/state"]
    redis.client.call("SET", "key", 1)
    with Follower(target, address, *state) as follower:
        follower.wait_for("in sync")
        redis.process.child.send_signal(signal.SIGSTOP)
        follower.wait_for("lag unknown", follower.output().count("lag unknown") + 1)
    redis.process.stop(signal.SIGKILL)
    redis.start()
    redis.client.call("CONFIG", "SET", "repl-diskless-sync-delay", 0)
    target.cli.fails("Use --replace", *target.arguments(address, "--follow", *state))
    assert target.client.call("GET", "key") == b"1"


def refuses_a_cutover_while_the_source_is_written(target, _, address):
    with Load([address], target.seed), Follower(target, address) as follower:
        follower.replicate_for_a_while()
        assert not follower.cut_over() and "still being written" in follower.output()


def verify_names_each_difference(target, redis, address):
    populate(redis.client, random.Random(target.seed))
    target.cli.succeeds(*target.arguments(address))
    target.cli.succeeds(*target.arguments(address, "--verify"))
    changes = ["DEL string:1", "SET extra 1", "PERSIST expires", "HSET hash:600 f v", "LSET list:130 7 v",
               "ZADD zset:2 1 m", "SPOP set:10", "XACK stream:10 group 1000-1", "PFADD sketch a b c d e"]  # fmt: skip
    for change in changes:
        target.client.call(*change.split())
    output = target.cli.fails(f"differences: {len(changes)}", *target.arguments(address, "--verify"))
    assert all(change.split()[1] in output for change in changes), output


@contextlib.contextmanager
def truncating_proxy(port, bytes_max):
    """Yields the address of a proxy for `port` that closes a connection after `bytes_max` bytes of a snapshot."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self):
            with socket.create_connection(("127.0.0.1", port)) as server:
                remaining = sys.maxsize
                while remaining > 0:
                    reader = select.select([server, self.request], [], [])[0][0]
                    if not (data := reader.recv(512)):
                        return
                    remaining = bytes_max if b"PSYNC" in data else remaining - len(data)
                    (self.request if reader is server else server).sendall(data)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as proxy:
        threading.Thread(target=proxy.serve_forever).start()
        try:
            yield f"127.0.0.1:{proxy.server_address[1]}"
        finally:
            proxy.shutdown()


def bad_input_changes_nothing(target, redis, address):
    populate(redis.client, random.Random(target.seed))
    redis.client.call("ACL", "SETUSER", "reader", "on", ">secret", "~*", "+@all", "-psync")
    target.client.call("SET", "existing", 1)
    target.cli.fails("not empty", *target.arguments(address, "--follow"))
    with truncating_proxy(redis.port, 50_000) as proxy:
        for source, reason in [
            ("host:port", "must have the form"),
            (f"127.0.0.1:{free_ports(1)[0]}", "refused"),
            (f"reader:wrong@{address}", "password is wrong"),
            (f"reader:secret@{address}", "NOPERM"),
            (proxy, "cannot replicate"),
        ]:
            target.cli.fails(reason, *target.arguments(source, "--follow", "--replace"))
    assert target.client.call("KEYS", "*") == [b"existing"]


def imports_large_collections_from_a_compressed_file(target, redis, _):
    members = [f"{number:060}" for number in range(30_000)]
    for command, key in [("SADD", "set"), ("RPUSH", "list"), ("HSET", "hash"), ("ZADD", "zset")]:
        redis.client.call(command, key, *members)
    redis.client.call("EXPIRE", "hash", 9_000)
    redis.client.call("SAVE")
    path = pathlib.Path(redis.directory, "dump.rdb")
    compressed = gzip.compress(path.read_bytes())
    path.write_bytes(compressed[:-20])
    target.cli.fails("dump.rdb", *target.arguments(path))
    assert target.client.call("DBSIZE") == 0
    path.write_bytes(compressed)
    target.cli.succeeds(*target.arguments(path))
    target.assert_equals(redis.client)


def names_values_of_an_unknown_type(target, redis, address):
    has_arrays = redis.client.call("COMMAND", "INFO", "ARSET") != [None]
    redis.client.call("MSET", *range(100))
    if has_arrays:
        redis.client.call("ARSET", "in-snapshot", 0, "a", 1, 2.5, "b" * 100)
    with Follower(target, address) as follower:
        follower.wait_for("imported the snapshot")
        if has_arrays:
            redis.client.call("ARSET", "in-stream", 0, "a")
        follower.wait_for("lag 0 B")
        assert follower.cut_over() != has_arrays
        assert all((name in follower.output()) == has_arrays for name in ("in-snapshot", "in-stream"))
    assert target.client.call("DBSIZE") == 50


CASES_FOR_EACH_SERVER = [follows_through_a_broken_link, names_values_of_an_unknown_type]
CASES_FOR_THE_FIRST_SERVER = [
    follows_a_cluster, survives_crashes_of_the_importer_and_of_its_node, verify_names_each_difference,
    takes_a_new_snapshot_after_the_backlog_has_overflowed, refuses_a_cutover_while_the_source_is_written,
    bad_input_changes_nothing, imports_large_collections_from_a_compressed_file, keeps_the_keys_if_the_source_has_lost_its_data,
]  # fmt: skip


def run(case, binary, target):
    """Runs `case` with an empty cluster and a new source."""
    target.client.call("FLUSHALL")
    with Redis(binary) as redis:
        redis.client.call("CONFIG", "SET", "repl-diskless-sync-delay", 0)
        case(target, redis, f"127.0.0.1:{redis.port}")


def main():
    """Runs all cases, and returns the exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", required=True, help="gyre binary to start")
    parser.add_argument("--redis", nargs="+", default=["redis-server"], help="binaries of the source servers")
    parser.add_argument("--seed", type=int, default=1, help="seed for the data and the load")
    parser.add_argument("--only", default="", help="run only the cases whose name contains this text")
    options = parser.parse_args()
    pairs = [*itertools.product(CASES_FOR_EACH_SERVER, options.redis), *itertools.product(CASES_FOR_THE_FIRST_SERVER, options.redis[:1])]
    with GyreCluster(options.binary) as cluster:
        target = Target(cluster, options.seed)
        cases = [(f"{case.__name__}: {binary}", functools.partial(run, case, binary, target)) for case, binary in pairs]
        return run_cases(cases, options.only)


if __name__ == "__main__":
    sys.exit(main())
