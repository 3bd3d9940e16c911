#!/usr/bin/env python3
"""Measures tail latency under a load of half the peak throughput.

The benchmark has two parts. The first, named "comparison", compares one Gyre node with Redis and Valkey. The
second, named "events", measures a three-node cluster during faults and background work.

The client is open-loop (it does not wait for replies), so if the server pauses, the pause counts toward the
latency of every request that was scheduled to be sent in the meantime. Results are medians over several short
runs. In the comparison, the runs of the different systems are interleaved, and all systems receive requests
at the same rate: half the peak throughput of the slowest system.
"""

import argparse
import contextlib
import os
import sys
import time

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from side import measure, paced, report  # noqa: E402
from side.options import positive_int, executable, list_of_choices  # noqa: E402
from side.systems import DEFAULT_BINARY, REFERENCE_SYSTEMS, SYSTEMS, ThreeNodes, load_keys  # noqa: E402

from harness.resp import Resp  # noqa: E402

# Number of requests that are sent to measure the peak throughput.
PEAK_THROUGHPUT_REQUESTS = 30_000
# Maximum total time that `measure_events` waits for memtable flushes and for the fourth node to start joining.
EVENTS_TIMEOUT_SECONDS = 300.0


def main():
    """Runs the selected parts, and prints a Markdown table for each."""
    options = parse_arguments()
    for part in options.parts:
        with contextlib.ExitStack() as stack:
            print(report.markdown_table(list(PARTS[part](stack, options))), flush=True)


def compare_systems(stack, options):
    """Yields a table row for each test and system.

    Each value in a row is followed, in parentheses, by its ratio to the same value of the reference server:
    Redis or Valkey, whichever has the higher peak throughput.
    """
    running_systems = {name: start_system(stack, SYSTEMS[name], options) for name in (*REFERENCE_SYSTEMS, *options.systems)}
    pids = [pid for system in running_systems.values() for pid in system.pids]
    for test in options.only:
        peak_throughputs = {name: peak_throughput(system, test, options) for name, system in running_systems.items()}
        rate, runs = round(min(peak_throughputs.values()) / 2), {name: [] for name in running_systems}
        for round_number in range(options.rounds):
            for name, system in list(running_systems.items())[:: -1 if round_number % 2 else 1]:
                measure.wait_until_idle(pids)
                runs[name].append(paced.run_test([system.port], system.pids, test, rate, options.seconds, options.keys))
        reference_stats = report.medians(runs[max(REFERENCE_SYSTEMS, key=peak_throughputs.get)])
        for name in options.systems:
            stats = report.medians(runs[name])
            cells = {metric: f"{value:.2f} ({value / reference_stats[metric]:.2f} ×)" for metric, value in stats.items()}
            yield {"test": test.upper(), "system": name, "requests/s": rate} | cells


def measure_events(stack, options):
    """Measures SET latencies on three nodes during several events, and yields a table row for each event.

    The events are a flush of a RocksDB memtable, anti-entropy, the outage of a node, that node's restart, and
    the addition of a fourth node. The runs during which none of these happens form the baseline.
    """
    system = start_system(stack, ThreeNodes, options)
    cluster, rate, runs = system.cluster, round(peak_throughput(system, "set", options) / 2), {}

    def run():
        return paced.run_test([system.port], [], "set", rate, options.seconds, options.keys)

    def measure_during(event):
        runs[event] = [run() for _ in range(options.rounds)]

    deadline = time.monotonic() + EVENTS_TIMEOUT_SECONDS
    # RocksDB decides when to flush a memtable, so keep measuring until there are at least two runs with a
    # flush and two runs without one.
    while min(len(runs.get(event, ())) for event in ("baseline", "memtable flush")) < 2 and time.monotonic() < deadline:
        files_before, stats = sst_files(cluster), run()
        runs.setdefault("baseline" if sst_files(cluster) == files_before else "memtable flush", []).append(stats)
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
    baseline_p99_ms = report.medians(runs["baseline"])["p99 ms"]
    for event, event_runs in runs.items():
        medians, worst_p99_ms = report.medians(event_runs), max(stats["p99 ms"] for stats in event_runs)
        row = {f"event, at {rate:,} SET/s": event, "runs": len(event_runs), "p50 ms": medians["p50 ms"], "p99 ms": medians["p99 ms"]}
        yield row | {"p99 / baseline p99": medians["p99 ms"] / baseline_p99_ms, "worst p99 ms": worst_p99_ms}


PARTS = {"comparison": compare_systems, "events": measure_events}


def start_system(stack, system_class, options):
    """Starts a system and loads all keys. The system is stopped when `stack` closes."""
    system = system_class(options.binary)
    stack.callback(system.stop)
    load_keys(system.port, options.keys, len(paced.VALUE))
    return system


def peak_throughput(system, test, options):
    """Returns the number of requests per second that redis-benchmark achieves on `system`."""
    measure.wait_until_idle(system.pids)
    return measure.run_test(system.port, system.pids, test, 1, PEAK_THROUGHPUT_REQUESTS, options.keys, len(paced.VALUE))["rps"]


def sst_files(cluster):
    """Returns the SST files of all nodes. The set changes when a memtable is flushed."""
    return {(parent, name) for parent, _, names in os.walk(cluster.directory) for name in names if name.endswith(".sst")}


def parse_arguments():
    """Parses the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--binary", type=executable, default=DEFAULT_BINARY, help="gyre binary")
    parser.add_argument("--parts", type=list_of_choices(PARTS), default=",".join(PARTS), help="parts of the benchmark to run")
    parser.add_argument("--only", type=list_of_choices(paced.COMMANDS), default=",".join(paced.COMMANDS), help="tests to run in the comparison")
    parser.add_argument("--systems", type=list_of_choices(SYSTEMS), default="one", help=f"systems to compare with Redis and Valkey: {', '.join(SYSTEMS)}")
    parser.add_argument("--keys", type=positive_int, default=1_000_000, help="number of keys to preload")
    parser.add_argument("--rounds", type=positive_int, default=9, help="runs per measurement")
    parser.add_argument("--seconds", type=float, default=1.0, help="duration of one run, in seconds")
    return parser.parse_args()


if __name__ == "__main__":
    main()
