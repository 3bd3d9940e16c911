#!/usr/bin/env python3
"""Measures two datacenters of three nodes, with and without 80 ms between them, in interleaved rounds.

Prints the p99 latency of local commands while both datacenters write the same keys, and the time until a write is visible remotely.
"""

import argparse
import os
import random
import statistics
import sys
import time
from concurrent.futures import ProcessPoolExecutor

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "compat"))

from harness.resp import Resp  # noqa: E402
from harness.servers import GyreCluster  # noqa: E402

COMMANDS = ["SET s{0} v", "GET s{0}", "HINCRBY h{0} f 1", "MSET a{0} 1 b{0} 2", "INCR hot"]
VISIBILITY = "visible remotely"
DELAYS_MS = [0, 40]


def measure_commands(address, seconds):
    latencies, end = {command: [] for command in COMMANDS}, time.monotonic() + seconds
    with Resp(address) as client:
        while (start := time.monotonic()) < end:
            command = random.choice(COMMANDS)
            client.call(*command.format(random.randrange(10_000)).split())
            latencies[command].append(time.monotonic() - start)
            time.sleep(0.001)
    return latencies


def measure_visibility(source, target, seconds):
    latencies, end = [], time.monotonic() + seconds
    with Resp(source) as writer, Resp(target) as reader:
        while (start := time.monotonic()) < end:
            writer.call("SET", "probe", str(start))
            while reader.call("GET", "probe") != str(start).encode() and time.monotonic() < start + seconds:
                time.sleep(0.001)
            latencies.append(time.monotonic() - start)
    return latencies


def run_round(options, delay_ms):
    """Returns each p99, in milliseconds."""
    flags = ["--workers", "1", "--memory", "256mb", "--wan-delay-ms", str(delay_ms)]
    with GyreCluster(options.binary, 6, flags, datacenters=2) as cluster, ProcessPoolExecutor(2) as pool:
        futures = [pool.submit(measure_commands, cluster.addresses[node], options.seconds) for node in (0, 3)]
        samples = {VISIBILITY: measure_visibility(cluster.addresses[1], cluster.addresses[4], options.seconds)}
        samples |= {command: [latency for future in futures for latency in future.result()[command]] for command in COMMANDS}
    return {name: 1000 * sorted(values)[len(values) * 99 // 100] for name, values in samples.items()}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", required=True)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=12)
    options = parser.parse_args()
    rounds = [[run_round(options, delay_ms) for delay_ms in DELAYS_MS] for _ in range(options.rounds)]
    print("| p99 in ms | no delay | 80 ms round trip | ratio |\n|---|--:|--:|--:|")
    for name in [*COMMANDS, VISIBILITY]:
        near, far = (statistics.median(result[name] for result in results) for results in zip(*rounds))
        print(f"| {name.format('')} | {near:.1f} | {far:.1f} | {far / near:.2f} |")


if __name__ == "__main__":
    main()
