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
import time

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from harness.datasets import TIMEOUT_SECONDS, Redis, describe_difference, populate  # noqa: E402
from harness.resp import Resp, RespError, wait_until  # noqa: E402
from harness.servers import GyreCluster  # noqa: E402

ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))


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
    run_gyre(binary, "export", os.path.join(redis.directory, "dump.rdb"), "--port", port, *["--valkey"] * ("Valkey" in redis.version))
    redis.start()
    return describe_difference(redis.client, node)


def dump_and_restore(_binary, redis, node, _port):
    """DUMP and RESTORE in both directions"""
    client = redis.client
    client.call("RPUSH", "compressible", *[b"z" * 2**20] * 30)
    node.call("RESTORE", "compressible", 0, client.call("DUMP", "compressible"))
    assert client.call("DEL", "compressible") == node.call("DEL", "compressible") == 1
    for database in (0, 5):
        for source, target in ((client, node), (node, client)):
            source.call("SELECT", database)
            target.call("SELECT", database)
            for key in source.call("KEYS", "*"):
                if source is node and "Valkey" in redis.version and key in (b"hash:2", b"hash:600"):
                    continue  # DUMP writes field expiry in Redis's format, which Valkey cannot read.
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
