#!/usr/bin/env python3
"""Times `gyre import` into a new three-node cluster, once from a Redis server and once from its dump file.

Exits with a non-zero status if a key is missing after an import, or if an import takes longer than
--limit-seconds.
"""

import argparse
import os
import subprocess
import sys
import time

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from side import measure  # noqa: E402
from side.systems import ROOT, ThreeNodes, load_keys  # noqa: E402

from harness.resp import Resp, split_address  # noqa: E402
from harness.servers import RedisReference  # noqa: E402

TIMEOUT_SECONDS = 600
VALUE_BYTES = 20


def main():
    """Runs both imports. Returns 0 or an error message, for `sys.exit`."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    default_binary = os.path.join(os.environ.get("CARGO_TARGET_DIR") or os.path.join(ROOT, "target"), "release", "gyre")
    parser.add_argument("--binary", default=default_binary, help="gyre binary (default: %(default)s)")
    parser.add_argument("--keys", type=int, default=1_000_000, help="number of 20-byte strings to import (default: %(default)s)")
    parser.add_argument("--limit-seconds", type=float, default=15, help="maximum duration of an import (default: %(default)s)")
    options = parser.parse_args()
    # Start a standalone Redis server without a Redis Cluster. `redis.standalone` is the server's address.
    with RedisReference(cluster_nodes=0) as redis, Resp(redis.standalone, TIMEOUT_SECONDS) as source:
        load_keys(split_address(redis.standalone)[1], options.keys, VALUE_BYTES)
        source.call("SAVE")
        dump_path = os.path.join(source.call("CONFIG", "GET", "dir")[1].decode(), "dump.rdb")
        durations = [time_import(options, "redis://", f"redis://{redis.standalone}"), time_import(options, "dump.rdb", dump_path)]
    return f"an import took longer than {options.limit_seconds:g} s" if max(durations) > options.limit_seconds else 0


def time_import(options, label, source):
    """Imports `source` into a new cluster, and returns the duration in seconds. The output line starts with `label`."""
    system = ThreeNodes(options.binary)
    try:
        command = [options.binary, "import", source, "--port", str(system.port)]
        started, times_before = time.monotonic(), os.times()
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL, timeout=TIMEOUT_SECONDS)
        elapsed, times_after = time.monotonic() - started, os.times()
        import_cpu_seconds = times_after.children_user + times_after.children_system - times_before.children_user - times_before.children_system
        nodes_cpu_seconds = measure.cpu_seconds(system.pids)
        with Resp(system.cluster.addresses[1], TIMEOUT_SECONDS) as node:
            assert (imported_keys := node.call("DBSIZE")) == options.keys, f"imported {imported_keys:,} of {options.keys:,} keys"
    finally:
        system.stop()
    print(f"{label}: {imported_keys:,} keys in {elapsed:.1f} s; "
          f"CPU time: {import_cpu_seconds:.1f} s in `gyre import`, {nodes_cpu_seconds:.1f} s in the nodes", flush=True)
    return elapsed


if __name__ == "__main__":
    sys.exit(main())
