#!/usr/bin/env python3
"""Latency at a fixed rate of half the peak: one node beside Redis and Valkey, and three nodes while something happens to them.

The client does not wait for replies, so a stall is seen whole. Figures are medians of short runs; beside the references these are interleaved, and
all get half the peak of the slowest.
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

PEAK_REQUESTS = 30_000
CHANGED_SECONDS = 300.0


def main():
    """Measures, and prints the tables."""
    options = arguments()
    for part in options.parts:
        with contextlib.ExitStack() as stack:
            print(report.markdown(list(PARTS[part](stack, options))), flush=True)


def beside(stack, options):
    """A row for each test and system; ratios are to the reference with the higher peak."""
    running = {name: start(stack, SYSTEMS[name], options) for name in (*REFERENCES, *options.systems)}
    pids = [pid for system in running.values() for pid in system.pids]
    for test in options.only:
        peaks = {name: peak(system, test, options) for name, system in running.items()}
        rate, runs = round(min(peaks.values()) / 2), {name: [] for name in running}
        for number in range(options.rounds):
            for name, system in list(running.items())[:: -1 if number % 2 else 1]:
                measure.wait_idle(pids)
                runs[name].append(paced.run([system.port], system.pids, test, rate, options.seconds, options.keys))
        reference = report.medians(runs[max(REFERENCES, key=peaks.get)])
        for name in options.systems:
            figures = report.medians(runs[name])
            cells = {figure: f"{value:.2f} ({value / reference[figure]:.2f} ×)" for figure, value in figures.items()}
            yield {"test": test.upper(), "system": name, "a second": rate} | cells


def disturbed(stack, options):
    """A row for each thing that happens to three nodes while they take SETs."""
    system = start(stack, Three, options)
    cluster, rate, runs = system.cluster, round(peak(system, "set", options) / 2), {}

    def run():
        return paced.run([system.port], [], "set", rate, options.seconds, options.keys)

    def during(event):
        runs[event] = [run() for _ in range(options.rounds)]

    deadline = time.monotonic() + CHANGED_SECONDS
    while min(len(runs.get(event, ())) for event in ("calm", "memtables are flushed")) < 2 and time.monotonic() < deadline:
        before, figures = tables(cluster), run()
        runs.setdefault("calm" if tables(cluster) == before else "memtables are flushed", []).append(figures)
    with Resp(cluster.addresses[0]) as node:
        node.call("GYRE", "REPAIR")
    during("replicas are compared")
    cluster.kill(2)
    during("a node is down")
    cluster.start(2)
    during("it returns")
    cluster.add()
    while cluster.ring(0)[0] in ("none", "soon") and time.monotonic() < deadline:
        run()
    during("a fourth joins")
    calm = report.medians(runs["calm"])["p99 ms"]
    for event, figures in runs.items():
        usual, worst = report.medians(figures), max(run["p99 ms"] for run in figures)
        row = {f"{rate:,} SET a second while": event, "runs": len(figures), "p50 ms": usual["p50 ms"], "p99 ms": usual["p99 ms"]}
        yield row | {"× calm": usual["p99 ms"] / calm, "worst p99 ms": worst}


PARTS = {"beside": beside, "disturbed": disturbed}


def start(stack, kind, options):
    """A system with all keys, which ends with `stack`."""
    system = kind(options.binary)
    stack.callback(system.stop)
    load(system.port, options.keys, len(paced.VALUE))
    return system


def peak(system, test, options):
    """Requests a second of redis-benchmark."""
    measure.wait_idle(system.pids)
    return measure.run(system.port, system.pids, test, 1, PEAK_REQUESTS, options.keys, len(paced.VALUE))["rps"]


def tables(cluster):
    """The table files of all nodes."""
    return {(home, name) for home, _, names in os.walk(cluster.directory) for name in names if name.endswith(".sst")}


def arguments():
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--binary", type=program, default=BINARY, help="gyre binary")
    parser.add_argument("--parts", type=some_of(PARTS), default=",".join(PARTS), help="tables")
    parser.add_argument("--only", type=some_of(paced.COMMANDS), default=",".join(paced.COMMANDS), help="tests beside the references")
    parser.add_argument("--systems", type=some_of(SYSTEMS), default="one", help=f"measured beside the references: {', '.join(SYSTEMS)}")
    parser.add_argument("--keys", type=positive, default=1_000_000, help="key space, loaded before")
    parser.add_argument("--rounds", type=positive, default=9, help="runs of each figure")
    parser.add_argument("--seconds", type=float, default=1.0, help="of a run")
    return parser.parse_args()


if __name__ == "__main__":
    main()
