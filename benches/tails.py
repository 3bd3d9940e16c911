#!/usr/bin/env python3
"""Measures tail latency under a load of half the peak throughput.

The benchmark has two parts. The first, named "comparison", compares one Gyre node with Redis and Valkey. The
second, named "events", measures a three-node cluster during faults and background work.

The client is open-loop (it does not wait for replies), so if the server pauses, the pause counts toward the
latency of every request that was scheduled to be sent in the meantime. Results are medians over several short
runs. In the comparison, the systems take turns, and all of them receive requests at the same rate: half the
peak throughput of the slowest system.
"""

import argparse
import contextlib
import os
import sys
import time

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from side import measure, paced, report  # noqa: E402
from side.options import positive, program, some_of  # noqa: E402
from side.systems import BINARY, REFERENCES, SYSTEMS, Three, load  # noqa: E402

from harness.resp import Resp  # noqa: E402

# Number of requests that are sent to measure the peak throughput.
PEAK_REQUESTS = 30_000
# Total time that `events` waits for memtable flushes and for the ring transition to start.
DEADLINE_SECONDS = 300.0


def main():
    """Runs the selected parts, and prints a Markdown table for each."""
    options = parse_arguments()
    for part in options.parts:
        with contextlib.ExitStack() as stack:
            print(report.markdown(list(PARTS[part](stack, options))), flush=True)


def comparison(stack, options):
    """Yields a table row for each test and system.

    Each result is followed by its ratio to the result of Redis or Valkey, whichever has the higher peak
    throughput.
    """
    running = {name: start(stack, SYSTEMS[name], options) for name in (*REFERENCES, *options.systems)}
    pids = [pid for system in running.values() for pid in system.pids]
    for test in options.only:
        peaks = {name: peak_throughput(system, test, options) for name, system in running.items()}
        rate, runs = round(min(peaks.values()) / 2), {name: [] for name in running}
        for number in range(options.rounds):
            for name, system in list(running.items())[:: -1 if number % 2 else 1]:
                measure.wait_idle(pids)
                runs[name].append(paced.run([system.port], system.pids, test, rate, options.seconds, options.keys))
        reference = report.medians(runs[max(REFERENCES, key=peaks.get)])
        for name in options.systems:
            stats = report.medians(runs[name])
            cells = {metric: f"{value:.2f} ({value / reference[metric]:.2f} ×)" for metric, value in stats.items()}
            yield {"test": test.upper(), "system": name, "requests/s": rate} | cells


def events(stack, options):
    """Measures SET latencies on three nodes during several events, and yields a table row for each event.

    The events are a flush of a RocksDB memtable, anti-entropy, the outage of a node, that node's restart, and
    the addition of a fourth node. The runs during which none of these happens form the baseline.
    """
    system = start(stack, Three, options)
    cluster, rate, runs = system.cluster, round(peak_throughput(system, "set", options) / 2), {}

    def run():
        return paced.run([system.port], [], "set", rate, options.seconds, options.keys)

    def measure_during(event):
        runs[event] = [run() for _ in range(options.rounds)]

    deadline = time.monotonic() + DEADLINE_SECONDS
    # Memtable flushes happen by themselves, so keep measuring until there are at least two runs with a flush
    # and two runs without one.
    while min(len(runs.get(event, ())) for event in ("baseline", "memtable flush")) < 2 and time.monotonic() < deadline:
        before, stats = sst_files(cluster), run()
        runs.setdefault("baseline" if sst_files(cluster) == before else "memtable flush", []).append(stats)
    with Resp(cluster.addresses[0]) as node:
        node.call("GYRE", "REPAIR")
    measure_during("anti-entropy")
    cluster.kill(2)
    measure_during("one node down")
    cluster.start(2)
    measure_during("node restart")
    cluster.add_node()
    # Keep up the load until the ring transition that adds the new node has started.
    while cluster.ring_state(0)[0] in ("none", "pending") and time.monotonic() < deadline:
        run()
    measure_during("fourth node joining")
    baseline = report.medians(runs["baseline"])["p99 ms"]
    for event, stats in runs.items():
        median, worst = report.medians(stats), max(run["p99 ms"] for run in stats)
        row = {f"event, at {rate:,} SET/s": event, "runs": len(stats), "p50 ms": median["p50 ms"], "p99 ms": median["p99 ms"]}
        yield row | {"p99 / baseline p99": median["p99 ms"] / baseline, "worst p99 ms": worst}


PARTS = {"comparison": comparison, "events": events}


def start(stack, kind, options):
    """Starts a system and loads all keys. The system is stopped when `stack` closes."""
    system = kind(options.binary)
    stack.callback(system.stop)
    load(system.port, options.keys, len(paced.VALUE))
    return system


def peak_throughput(system, test, options):
    """Returns the number of requests per second that redis-benchmark achieves on `system`."""
    measure.wait_idle(system.pids)
    return measure.run(system.port, system.pids, test, 1, PEAK_REQUESTS, options.keys, len(paced.VALUE))["rps"]


def sst_files(cluster):
    """Returns the SST files of all nodes. The set changes when a memtable is flushed."""
    return {(parent, name) for parent, _, names in os.walk(cluster.directory) for name in names if name.endswith(".sst")}


def parse_arguments():
    """Parses the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--binary", type=program, default=BINARY, help="gyre binary")
    parser.add_argument("--parts", type=some_of(PARTS), default=",".join(PARTS), help="parts of the benchmark to run")
    parser.add_argument("--only", type=some_of(paced.COMMANDS), default=",".join(paced.COMMANDS), help="tests to run in the comparison")
    parser.add_argument("--systems", type=some_of(SYSTEMS), default="one", help=f"systems to compare with Redis and Valkey: {', '.join(SYSTEMS)}")
    parser.add_argument("--keys", type=positive, default=1_000_000, help="number of keys to preload")
    parser.add_argument("--rounds", type=positive, default=9, help="runs per measurement")
    parser.add_argument("--seconds", type=float, default=1.0, help="duration of one run, in seconds")
    return parser.parse_args()


if __name__ == "__main__":
    main()
