#!/usr/bin/env python3
"""Measures operations on one hash that is much larger than a node's memory limit, on three nodes.

The operations are single-field commands, the repair of a replica by anti-entropy, and DEL. Prints their
durations, the number of bytes that anti-entropy has sent, and the peak memory use of each node.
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
from side.systems import ROOT, ThreeNodes  # noqa: E402

from harness.resp import Resp, wait_until  # noqa: E402

BATCH_FIELDS = 1_000
TIMEOUT_SECONDS = 900
MEMORY_LIMIT = "256mb"


def main():
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    default_binary = os.path.join(os.environ.get("CARGO_TARGET_DIR") or os.path.join(ROOT, "target"), "release", "gyre")
    parser.add_argument("--binary", default=default_binary, help="gyre binary (default: %(default)s)")
    parser.add_argument("--fields", type=int, default=10_000_000, help="number of fields in the hash (default: %(default)s)")
    options = parser.parse_args()
    system = ThreeNodes(options.binary)
    try:
        run_and_report(system, f"write {options.fields:,} fields", lambda: fill_hash(system.port, options.fields))
        # Limit memory only after loading. Otherwise writing each field would need a disk read, and loading
        # would take ten times as long.
        system.cluster.extra_flags += ["--memory", MEMORY_LIMIT]
        run_and_report(system, f"restart all nodes with a memory limit of {MEMORY_LIMIT}", system.restart)
        with Resp(system.cluster.addresses[0], TIMEOUT_SECONDS) as node:
            for command, *extra_args in (["HGET"], ["HSET", "new"]):
                fields = (f"field:{random.randrange(options.fields)}" for _ in range(1_000))
                durations_ms = [duration_seconds(lambda field=field: node.call(command, "large", field, *extra_args)) * 1e3 for field in fields]
                print(f"{command}: median {statistics.median(durations_ms):.2f} ms, max {max(durations_ms):.0f} ms", flush=True)
            run_and_report(system, "DBSIZE and KEYS", lambda: (node.call("DBSIZE"), node.call("KEYS", "*")))
            measure_repair(system, node)
            run_and_report(system, "DEL", lambda: node.call("DEL", "large"))
            run_and_report(system, "HSET and HLEN on a new hash", lambda: (node.call("HSET", "large", "a", "1"), node.call("HLEN", "large")))
    finally:
        system.stop()


def fill_hash(port, field_count):
    """Writes `field_count` fields to the hash, whose key is "large"."""
    with client.connect(port) as connection:
        for batch_start in range(0, field_count, BATCH_FIELDS):
            args = (arg for number in range(batch_start, batch_start + BATCH_FIELDS) for arg in (f"field:{number}", number))
            client.send_and_expect(connection, client.encode_command("hset", "large", *args), b":%d\r\n" % BATCH_FIELDS)


def measure_repair(system, node):
    """Writes one field while a replica is down, and measures how soon the restarted replica has the field.

    The replica is polled at consistency level ONE, so that the polling does not trigger read repair.
    """
    system.cluster.processes[2].stop()
    node.call("HSET", "large", "missed", "1")
    bytes_sent_before = sum(repair_bytes_sent(address) for address in system.cluster.addresses[:2])
    system.cluster.start(2)
    system.cluster.wait_ready()
    with Resp(system.cluster.addresses[2], TIMEOUT_SECONDS) as restarted_replica:
        restarted_replica.call("CONSISTENCY", "ONE", "STRICT")
        has_field = lambda: restarted_replica.call("HEXISTS", "large", "missed") == 1  # noqa: E731
        run_and_report(system, "repair a replica", lambda: wait_until("the replica has the field", has_field, TIMEOUT_SECONDS))
    print(f"anti-entropy sent {sum(map(repair_bytes_sent, system.cluster.addresses)) - bytes_sent_before:,} bytes")


def repair_bytes_sent(address):
    """Returns the number of bytes that a node has sent for anti-entropy."""
    with Resp(address, TIMEOUT_SECONDS) as node:
        status = node.call("GYRE", "REPAIR", "STATUS")
    return dict(zip(status[::2], status[1::2]))[b"bytes-sent"]


def duration_seconds(action):
    """Calls `action`, and returns its duration in seconds."""
    started = time.monotonic()
    action()
    return time.monotonic() - started


def run_and_report(system, label, action):
    """Calls `action`, and prints its duration and the peak memory of each node."""
    elapsed = duration_seconds(action)
    peaks = ", ".join(f"{measure.peak_memory_bytes([pid]) >> 20}" for pid in system.pids)
    print(f"{label}: {elapsed:.3f} s; peak memory of each node: {peaks} MiB", flush=True)


if __name__ == "__main__":
    main()
