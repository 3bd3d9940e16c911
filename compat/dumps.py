#!/usr/bin/env python3
"""Migrates data between real Redis and Gyre by every supported method, and checks that the data is unchanged.

The methods are `gyre import` (from a running server, from an RDB file and from an append-only file),
`gyre export` to an RDB file that Redis then loads, `DUMP` and `RESTORE` in both directions, and Redis's
`MIGRATE`.

Each method is tested by one function. That function returns a description of the first difference in the
data, or an empty string if there is none. Its docstring is printed as the label of its result.
"""

import argparse
import os
import random
import signal
import subprocess
import sys
import tempfile
import time

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from harness.resp import Resp, RespError, wait_until  # noqa: E402
from harness.servers import GyreCluster, Process, responds_to_ping, free_ports  # noqa: E402

ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
TIMEOUT_SECONDS = 60
COLLECTION_SIZES = [1, 2, 10, 130, 600]
"""The sizes of the test collections. Redis uses a compact encoding for a collection of up to 128 or 512
elements, depending on its type. The sizes are chosen so that some are below these limits and some are above.
"""
EXPIRY_TOLERANCE_MS = 20_000
"""How much the expiry time of a key may differ between the two servers."""
FUNCTION_LIBRARY = "#!lua name=library\nredis.register_function('answer', function() return 42 end)"


def main():
    """Tests every method with each Redis server, and returns the exit status."""
    options = parse_arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # stop the servers on SIGTERM too
    failure_count = 0
    with GyreCluster(options.binary) as gyre, Resp(gyre.addresses[0], TIMEOUT_SECONDS) as node:
        for binary in options.redis or ["redis-server"]:
            with Redis(binary) as redis:
                for method in (import_from_server, import_rdb, import_aof, export_rdb, dump_and_restore, migrate):
                    node.call("FLUSHALL")
                    populate(redis.client, random.Random(options.seed))
                    try:
                        difference = method(options.binary, redis, node, gyre.ports[0])
                    except (OSError, RespError, TimeoutError, subprocess.SubprocessError) as error:
                        difference = f"{type(error).__name__}: {error}"
                    failure_count += bool(difference)
                    print(f"{redis.version:14} {method.__doc__:52} {difference or 'ok'}", flush=True)
    return 1 if failure_count else 0


def parse_arguments():
    """Parses the command line."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    default_binary = os.environ.get("GYRE_BINARY") or os.path.join(ROOT, "target", "release", "gyre")
    parser.add_argument("--binary", default=default_binary, help="gyre binary to start (default: %(default)s)")
    parser.add_argument("--redis", action="append", help="binary of a real Redis; repeatable (default: redis-server)")
    parser.add_argument("--seed", type=int, default=1, help="seed for the random test data (default: %(default)s)")
    return parser.parse_args()


class Redis:
    """A real Redis server that can be restarted with different files in its data directory."""

    def __init__(self, binary):
        self.binary = binary
        self.directory = tempfile.mkdtemp(prefix="redis-dumps-")
        self.port = free_ports(1)[0]
        self.process = self.client = None

    def __enter__(self):
        self.start()
        info = self.client.call("INFO", "server").decode()
        fields = dict(line.split(":", 1) for line in info.splitlines() if ":" in line)
        is_valkey = "valkey_version" in fields
        self.version = f"Valkey {fields['valkey_version']}" if is_valkey else f"Redis {fields['redis_version']}"
        return self

    def __exit__(self, *_):
        self.stop()

    def start(self):
        """Starts the server, which loads the RDB file in its directory if there is one."""
        command = [self.binary, "--port", str(self.port), "--bind", "127.0.0.1", "--dir", self.directory, "--save", ""]
        log = os.path.join(self.directory, "log")
        self.process = Process(command, log)
        address = f"127.0.0.1:{self.port}"
        wait_until("Redis responds", lambda: responds_to_ping(address) or not self.process.running(), TIMEOUT_SECONDS)
        if not self.process.running():
            raise RuntimeError(self.process.log_tail())
        self.client = Resp(address, TIMEOUT_SECONDS)

    def stop(self):
        """Stops the server, and keeps its files for a restart."""
        self.client.close()
        self.process.stop()


def populate(client, rng):
    """Replaces a server's data with keys of all types and sizes."""
    client.call("FLUSHALL")
    client.call("FUNCTION", "LOAD", "REPLACE", FUNCTION_LIBRARY)
    for database in (0, 5):
        client.call("SELECT", database)
        for size in COLLECTION_SIZES:
            values = [random_value(rng) for _ in range(size)]
            client.call("SET", f"string:{size}", b"".join(values))
            client.call("RPUSH", f"list:{size}", *values)
            client.call("SADD", f"set:{size}", *values)
            client.call("SADD", f"integers:{size}", *(rng.randint(-(10**rng.randint(1, 18)), 10**6) for _ in values))
            client.call("HSET", f"hash:{size}", *(part for value in values for part in (value, random_value(rng))))
            client.call("ZADD", f"zset:{size}", *(part for value in values for part in (random_score(rng), value)))
            create_stream(client, rng, f"stream:{size}", values)
        client.call("PFADD", "sketch", *range(1000))
        client.call("SET", "expires", "soon", "PX", 10_000_000)
        client.call("PEXPIRE", "hash:10", 20_000_000)
    client.call("SELECT", 0)


def random_value(rng):
    """Returns a random value: an integer, arbitrary bytes or compressible text."""
    return rng.choice([
        lambda: str(rng.randint(-(10**rng.randint(1, 18)), 10**rng.randint(1, 18))).encode(),
        lambda: rng.randbytes(rng.randint(0, 70)),
        lambda: b"text " * rng.randint(1, 100),
    ])()  # fmt: skip


def random_score(rng):
    """Returns a random sorted set score, as a string."""
    return rng.choice([str(rng.randint(-9, 9)), repr(rng.uniform(-1e9, 1e9)), "inf", "-inf"])


def create_stream(client, rng, key, values):
    """Creates a stream with a consumer group, and with pending, acknowledged and deleted entries."""
    ids = [f"{1000 + number // 3}-{number}" for number in range(len(values))]
    for entry_id, value in zip(ids, values):
        fields = ["same", value] if rng.random() < 0.8 else ["other", value, "more", random_value(rng)]
        client.call("XADD", key, entry_id, *fields)
    client.call("XGROUP", "CREATE", key, "group", "0")
    client.call("XREADGROUP", "GROUP", "group", "one", "COUNT", len(ids) // 2 + 1, "STREAMS", key, ">")
    client.call("XREADGROUP", "GROUP", "group", "two", "COUNT", 1, "STREAMS", key, ">")
    client.call("XACK", key, "group", ids[0])
    client.call("XDEL", key, *ids[::5])


def read_all_keys(client):
    """Returns the type, value and expiry time of every key, indexed by database and key name."""
    keys = {}
    for database in (0, 5):
        client.call("SELECT", database)
        for key in client.call("KEYS", "*"):
            key_type = client.call("TYPE", key)
            keys[database, key] = key_type, VALUE_READERS[key_type](client, key), client.call("PEXPIRETIME", key)
    client.call("SELECT", 0)
    return keys


def stream_contents(client, key):
    """Returns the observable state of a stream, except for idle times."""
    info = client.call("XINFO", "STREAM", key)
    info = dict(zip(info[::2], info[1::2]))
    groups = client.call("XINFO", "GROUPS", key)
    pending = client.call("XPENDING", key, "group", "-", "+", 1000)
    info_fields = [b"length", b"last-generated-id", b"max-deleted-entry-id", b"entries-added"]
    consumers = client.call("XINFO", "CONSUMERS", key, "group")
    return (
        client.call("XRANGE", key, "-", "+"), [info.get(name) for name in info_fields], groups,
        [(entry_id, consumer, count) for entry_id, consumer, _, count in pending], [consumer[:4] for consumer in consumers],
    )  # fmt: skip


def sorted_pairs(reply):
    """Converts a flat reply to a sorted list of pairs."""
    return sorted(zip(reply[::2], reply[1::2]))


VALUE_READERS = {
    "string": lambda client, key: client.call("GET", key),
    "list": lambda client, key: client.call("LRANGE", key, 0, -1),
    "set": lambda client, key: sorted(client.call("SMEMBERS", key)),
    "hash": lambda client, key: sorted_pairs(client.call("HGETALL", key)),
    "zset": lambda client, key: [
        (member, float(score)) for member, score in sorted_pairs(client.call("ZRANGE", key, 0, -1, "WITHSCORES"))
    ],
    "stream": stream_contents,
}


def describe_difference(redis, gyre):
    """Describes the first difference between the data in Redis and in Gyre, or returns an empty string if the
    data is the same. `redis` and `gyre` are connections to the two servers.
    """
    redis_keys, gyre_keys = read_all_keys(redis), read_all_keys(gyre)
    for name in sorted(redis_keys.keys() | gyre_keys.keys()):
        redis_entry, gyre_entry = redis_keys.get(name), gyre_keys.get(name)
        if redis_entry is None or gyre_entry is None or redis_entry[:2] != gyre_entry[:2]:
            return f"{name} is {str(redis_entry)[:300]} in Redis, but {str(gyre_entry)[:300]} in Gyre"
        if (redis_entry[2] < 0) != (gyre_entry[2] < 0) or abs(redis_entry[2] - gyre_entry[2]) > EXPIRY_TOLERANCE_MS:
            return f"{name} expires at {redis_entry[2]} in Redis, but at {gyre_entry[2]} in Gyre"
    return "" if redis_keys else "neither server has any keys"


def run_gyre(binary, *arguments):
    """Runs the `gyre` binary with `arguments`. Raises `RespError` if it exits with a non-zero status."""
    command = [binary, *map(str, arguments)]
    result = subprocess.run(command, check=False, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
    if result.returncode:
        raise RespError(result.stderr)


# The following functions each test one method. `binary` is the path of the `gyre` binary, `redis` is the
# Redis server with the test data, `node` is a connection to a Gyre node, and `port` is that node's port.


def import_from_server(binary, redis, node, port):
    """gyre import from a running Redis server"""
    run_gyre(binary, "import", f"redis://127.0.0.1:{redis.port}", "--port", port)
    return describe_difference(redis.client, node)


def import_rdb(binary, redis, node, port):
    """gyre import from an RDB file"""
    redis.client.call("SAVE")
    run_gyre(binary, "import", os.path.join(redis.directory, "dump.rdb"), "--port", port)
    return describe_difference(redis.client, node)


def import_aof(binary, redis, node, port):
    """gyre import from an append-only file"""
    client = redis.client
    client.call("CONFIG", "SET", "appendonly", "yes")
    persistence_info = lambda: client.call("INFO", "persistence")  # noqa: E731
    wait_until("the initial AOF rewrite has finished", lambda: b"aof_rewrite_in_progress:0" in persistence_info(), TIMEOUT_SECONDS)
    client.call("RPUSH", "list:10", "appended")
    client.call("SET", "expires", "later", "PX", 30_000_000)
    # The key `short` will have expired by the time of the import. Replaying the INCR during the import must
    # not recreate that key.
    client.call("SET", "short", 1, "PX", 400)
    client.call("INCR", "short")
    client.call("SELECT", 5)
    client.call("RENAME", "set:10", "renamed")
    client.call("SELECT", 0)
    client.call("CONFIG", "SET", "appendfsync", "always")
    client.call("SET", "last", "one")
    time.sleep(0.5)
    multipart_dir = os.path.join(redis.directory, "appendonlydir")
    path = multipart_dir if os.path.isdir(multipart_dir) else os.path.join(redis.directory, "appendonly.aof")
    run_gyre(binary, "import", path, "--port", port)
    client.call("CONFIG", "SET", "appendonly", "no")
    return describe_difference(client, node)


def export_rdb(binary, redis, node, port):
    """gyre export to an RDB file, which Redis loads"""
    run_gyre(binary, "import", f"redis://127.0.0.1:{redis.port}", "--port", port)
    redis.stop()
    run_gyre(binary, "export", os.path.join(redis.directory, "dump.rdb"), "--port", port)
    redis.start()
    return describe_difference(redis.client, node)


def dump_and_restore(_binary, redis, node, _port):
    """DUMP and RESTORE in both directions"""
    client = redis.client
    for database in (0, 5):
        for source, target in ((client, node), (node, client)):
            source.call("SELECT", database)
            target.call("SELECT", database)
            for key in source.call("KEYS", "*"):
                target.call("RESTORE", key, max(source.call("PTTL", key), 0), source.call("DUMP", key), "REPLACE")
    return describe_difference(client, node)


def migrate(_binary, redis, node, port):
    """MIGRATE from Redis to Gyre"""
    for database in (0, 5):
        redis.client.call("SELECT", database)
        keys = redis.client.call("KEYS", "*")
        redis.client.call("MIGRATE", "127.0.0.1", port, "", database, 30_000, "COPY", "REPLACE", "KEYS", *keys)
    return describe_difference(redis.client, node)


if __name__ == "__main__":
    sys.exit(main())
