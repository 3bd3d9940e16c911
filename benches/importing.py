#!/usr/bin/env python3
"""Times `gyre import` into three new nodes, from a running Redis and from its dump file.

Exits non-zero if a key is missing, or if an import takes longer than the bar.
"""

import argparse
import os
import subprocess
import sys
import time

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from side import measure  # noqa: E402
from side.systems import ROOT, Three, load  # noqa: E402

from harness.resp import Resp, split  # noqa: E402
from harness.servers import RedisReference  # noqa: E402

PATIENCE_SECONDS = 600
VALUE_BYTES = 20


def main():
    """Runs it."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    binary = os.path.join(os.environ.get("CARGO_TARGET_DIR") or os.path.join(ROOT, "target"), "release", "gyre")
    parser.add_argument("--binary", default=binary, help="gyre binary (default: %(default)s)")
    parser.add_argument("--keys", type=int, default=1_000_000, help="strings of 20 bytes (default: %(default)s)")
    parser.add_argument("--bar", type=float, default=15, help="in seconds (default: %(default)s)")
    options = parser.parse_args()
    with RedisReference(cluster_nodes=0) as redis, Resp(redis.plain, PATIENCE_SECONDS) as source:
        load(split(redis.plain)[1], options.keys, VALUE_BYTES)
        source.call("SAVE")
        dump = os.path.join(source.call("CONFIG", "GET", "dir")[1].decode(), "dump.rdb")
        took = [timed(options, "redis://", f"redis://{redis.plain}"), timed(options, "dump.rdb", dump)]
    return f"slower than {options.bar:g} s" if max(took) > options.bar else 0


def timed(options, name, source):
    """Imports `source`, and says how many seconds it took."""
    system = Three(options.binary)
    try:
        command = [options.binary, "import", source, "--port", str(system.port)]
        began, before = time.monotonic(), os.times()
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL, timeout=PATIENCE_SECONDS)
        took, after = time.monotonic() - began, os.times()
        own = after.children_user + after.children_system - before.children_user - before.children_system
        nodes = measure.cpu_seconds(system.pids)
        with Resp(system.cluster.addresses[1], PATIENCE_SECONDS) as node:
            assert (keys := node.call("DBSIZE")) == options.keys, f"{keys:,} keys have come"
    finally:
        system.stop()
    print(f"{name}: {keys:,} keys in {took:.1f} s; processor: import {own:.1f} s, nodes {nodes:.1f} s", flush=True)
    return took


if __name__ == "__main__":
    sys.exit(main())
