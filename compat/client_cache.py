#!/usr/bin/env python3
"""Tests the client-side caches of redis-py and node-redis on a three-node Gyre cluster.

Two readers, one for each library, connect to the first node. They repeatedly read the key `cache:busy`, which
a writer keeps changing through the second node, and the key `cache:quiet`, which never changes.

A cache must never return a value that has been stale for longer than the limit `tracking-staleness-ms`. This
must hold even while the third node is paused, or is killed and restarted. The script exits with a non-zero
status if a cache returns such a value, or if the caches do not reduce the number of reads that reach the
server.
"""

import argparse
import os
import signal
import subprocess
import sys
import threading
import time

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from harness import packages  # noqa: E402
from harness.resp import Resp, RespError  # noqa: E402
from harness.servers import GyreCluster  # noqa: E402

ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
STALENESS_MS_MAX = 1_000
"""The default value of `tracking-staleness-ms`."""
TOLERANCE_MS = 50
"""Extra staleness that is tolerated because of scheduling delays. On a small test machine, the readers
compete with the nodes for CPU time, so a reader may process an invalidation message slightly late.
"""
HEALTHY_SECONDS, PAUSED_SECONDS, KILLED_SECONDS = 3.0, 4.0, 3.0
"""The durations of the three kinds of test phase: all nodes are up, the third node is paused, and the third
node has been killed.
"""
WRITE_INTERVAL_SECONDS = 0.02
GETS_PER_WRITE_MAX = 8
"""The maximum number of GETs that the first node may receive for each write of `cache:busy`. With caching,
each of the two readers sends one GET per write. Without caching, they would send about a hundred per write.
The number is measured only while all nodes are healthy, because the first node invalidates all of its
clients' cache entries when another node stops responding.
"""


class Writer(threading.Thread):
    """Writes the numbers 0, 1, 2, … to `cache:busy`.

    `ack_times_ms` maps each number to the time at which its write was acknowledged, in milliseconds since the
    Unix epoch.
    """

    def __init__(self, address):
        super().__init__()
        self.address, self.ack_times_ms, self.should_stop = address, {}, False

    def run(self):
        """Writes until `should_stop` is set."""
        number = 0
        with Resp(self.address, 30.0) as node:
            while not self.should_stop:
                try:
                    node.call("SET", "cache:busy", str(number))
                    self.ack_times_ms[number] = time.time() * 1000
                except RespError:
                    pass  # the outcome is unknown, so the write does not count as acknowledged
                number += 1
                time.sleep(WRITE_INTERVAL_SECONDS)


def main():
    """Runs the writer and both readers while the third node is first paused and later killed. Returns the
    exit status.
    """
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    default_binary = os.environ.get("GYRE_BINARY") or os.path.join(ROOT, "target", "release", "gyre")
    parser.add_argument("--binary", default=default_binary, help="gyre binary to start (default: %(default)s)")
    binary = parser.parse_args().binary
    reader_commands = {
        "redis-py": ([packages.python(), "-B", os.path.join(packages.COMPAT_DIR, "clients", "cache_redis_py.py")], {}),
        "node-redis": (["node", os.path.join(packages.COMPAT_DIR, "node", "cache_node_redis.js")], {"NODE_PATH": packages.node_path()}),
    }
    with GyreCluster(binary) as gyre:
        with Resp(gyre.addresses[0]) as node:
            node.call("SET", "cache:quiet", "1")
        writer = Writer(gyre.addresses[1])
        writer.start()
        readers = {name: start_reader(command, environment, gyre.addresses[0]) for name, (command, environment) in reader_commands.items()}
        try:
            gets_per_write = measure_gets_per_write(gyre.addresses[0])
            inject_faults(gyre)
            outputs = {name: reader.communicate(input="", timeout=30)[0] for name, reader in readers.items()}
        finally:
            writer.should_stop = True
            writer.join()
            for reader in readers.values():
                reader.kill()
                reader.wait()
    print(f"with all nodes healthy, the first node received {gets_per_write:.1f} GETs per write")
    failures = [reader_failed(name, output, writer.ack_times_ms) for name, output in outputs.items()]
    return 1 if sum(failures) or gets_per_write > GETS_PER_WRITE_MAX else 0


def measure_gets_per_write(address):
    """Lets both caches warm up, and then returns how many GETs the node at `address` receives per write."""

    def call_count(node, command):
        return int(node.call("INFO", "commandstats").decode().split(f"cmdstat_{command}:calls=")[1].split(",")[0])

    time.sleep(HEALTHY_SECONDS)
    with Resp(address) as node:
        calls_before = call_count(node, "get")
        time.sleep(HEALTHY_SECONDS)
        return (call_count(node, "get") - calls_before) / (HEALTHY_SECONDS / WRITE_INTERVAL_SECONDS)


def inject_faults(gyre):
    """Pauses and resumes the third node, and then kills and restarts it."""
    third_node = gyre.processes[2].child
    third_node.send_signal(signal.SIGSTOP)
    time.sleep(PAUSED_SECONDS)
    third_node.send_signal(signal.SIGCONT)
    time.sleep(HEALTHY_SECONDS)
    gyre.kill(2)
    time.sleep(KILLED_SECONDS)
    gyre.start(2)
    gyre.wait_ready()
    time.sleep(HEALTHY_SECONDS)


def start_reader(command, environment, address):
    """Starts a reader that connects to the node at `address`."""
    return subprocess.Popen(
        [*command, address], env={**os.environ, **environment}, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )


def reader_failed(name, output, ack_times_ms):
    """Prints a reader's statistics. Returns true if the reader saw a value that was too stale, or made too
    few reads for a valid test.

    `output` is what the reader printed, and `ack_times_ms` maps each written number to the time of its
    acknowledgment. A value is stale from the moment at which the next write was acknowledged.
    """
    longest_staleness_ms, quiet_reads, value_count = 0, 0, 0
    numbers = sorted(ack_times_ms)
    for line in output.splitlines():
        value, _, last_seen_ms = line.split()
        if value == "quiet":
            quiet_reads = int(line.split()[1])
            continue
        value_count += 1
        next_number = next((number for number in numbers if number > int(value)), None)
        if next_number is not None:
            longest_staleness_ms = max(longest_staleness_ms, float(last_seen_ms) - ack_times_ms[next_number])
    print(
        f"{name}: saw {value_count} values of cache:busy, each stale for at most {longest_staleness_ms:.0f} ms; "
        f"read cache:quiet {quiet_reads} times"
    )
    return longest_staleness_ms > STALENESS_MS_MAX + TOLERANCE_MS or value_count < 100 or quiet_reads < 1_000


if __name__ == "__main__":
    sys.exit(main())
