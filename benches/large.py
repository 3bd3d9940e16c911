#!/usr/bin/env python3
"""One hash far beyond memory, on three nodes: what single fields cost, mending a replica, and DEL.

Prints times, the bytes that repair has sent, and the peak memory of each node.
"""

import argparse
import os
import random
import statistics
import sys
import time

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from side import client, measure  # noqa: E402
from side.systems import ROOT, Three  # noqa: E402

from harness.resp import Resp, wait_until  # noqa: E402

BATCH_FIELDS = 1_000
PATIENCE_SECONDS = 900
MEMORY = "256mb"


def main():
    """Runs it."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    binary = os.path.join(os.environ.get("CARGO_TARGET_DIR") or os.path.join(ROOT, "target"), "release", "gyre")
    parser.add_argument("--binary", default=binary, help="gyre binary (default: %(default)s)")
    parser.add_argument("--fields", type=int, default=10_000_000, help="of the hash (default: %(default)s)")
    options = parser.parse_args()
    system = Three(options.binary)
    try:
        step(system, f"{options.fields:,} fields are written", lambda: fill(system.port, options.fields))
        # With so little from the start each field would be looked for on the disk, and that takes ten times as long.
        system.cluster.extra += ["--memory", MEMORY]
        step(system, f"all nodes restart with {MEMORY}", system.restart)
        with Resp(system.cluster.addresses[0], PATIENCE_SECONDS) as node:
            for name, *rest in (["HGET"], ["HSET", "new"]):
                fields = (f"field:{random.randrange(options.fields)}" for _ in range(1_000))
                took = [timed(lambda field=field: node.call(name, "large", field, *rest)) * 1e3 for field in fields]
                print(f"{name}: median {statistics.median(took):.2f} ms, at most {max(took):.0f} ms", flush=True)
            step(system, "DBSIZE and KEYS", lambda: (node.call("DBSIZE"), node.call("KEYS", "*")))
            mend(system, node)
            step(system, "DEL", lambda: node.call("DEL", "large"))
            step(system, "HSET and HLEN of a new one", lambda: (node.call("HSET", "large", "a", "1"), node.call("HLEN", "large")))
    finally:
        system.stop()


def fill(port, fields):
    """Writes the hash."""
    with client.connect(port) as connection:
        for first in range(0, fields, BATCH_FIELDS):
            words = (word for number in range(first, first + BATCH_FIELDS) for word in (f"field:{number}", number))
            client.ask(connection, client.request("hset", "large", *words), b":%d\r\n" % BATCH_FIELDS)


def mend(system, node):
    """A replica misses one field, and gets it though nobody reads it."""
    system.cluster.processes[2].end()
    node.call("HSET", "large", "missed", "1")
    before = sum(repair_bytes(address) for address in system.cluster.addresses[:2])
    system.cluster.start(2)
    system.cluster.wait_ready()
    with Resp(system.cluster.addresses[2], PATIENCE_SECONDS) as back:
        back.call("CONSISTENCY", "ONE", "STRICT")
        has_it = lambda: back.call("HEXISTS", "large", "missed") == 1  # noqa: E731
        step(system, "a replica is mended", lambda: wait_until("it has the field", has_it, PATIENCE_SECONDS))
    print(f"repair has sent {sum(map(repair_bytes, system.cluster.addresses)) - before:,} bytes")


def repair_bytes(address):
    """What a node has sent to compare replicas."""
    with Resp(address, PATIENCE_SECONDS) as node:
        status = node.call("GYRE", "REPAIR", "STATUS")
    return dict(zip(status[::2], status[1::2]))[b"bytes-sent"]


def timed(work):
    """How many seconds it takes."""
    began = time.monotonic()
    work()
    return time.monotonic() - began


def step(system, what, work):
    """Does something, and says what it has cost."""
    took = timed(work)
    peaks = ", ".join(f"{measure.peak_bytes([pid]) >> 20}" for pid in system.pids)
    print(f"{what}: {took:.3f} s; peak memory {peaks} MiB", flush=True)


if __name__ == "__main__":
    main()
