#!/usr/bin/env python3
"""Compares Gyre with Redis, Valkey and Kvrocks on application workloads: locks, sessions, rate limits, queues.

Each round runs a workload of side/workloads.py on each system in turn, so that other load on the machine affects
all systems equally. The table shows medians. Throughput is counted in units: groups of commands that an application
sends together. A unit that receives an error reply does not count. A workload that enables a feature, such as
tracking, alternates with a baseline without that feature, and the table also shows the ratio of the two.
"""

import argparse
import contextlib
import json
import os
import signal
import statistics
import sys

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from side import measure, report, systems  # noqa: E402
from side.options import executable, list_of_choices, positive_int, positive_int_list  # noqa: E402
from side.workloads import APPLICATIONS, WORKLOADS, preload  # noqa: E402

SYSTEMS = {
    "redis": systems.Redis, "valkey": systems.Valkey, "kvrocks": systems.KvrocksLargeCache, "one": systems.OneNode,
    "replicated": systems.ReplicatedValkey, "three": systems.ThreeNodes,
}  # fmt: skip
# Each Gyre system is compared with the fastest of these.
REFERENCES = {"one": ("redis", "valkey"), "three": ("replicated",)}
QUICK_KEYS_MAX = 1_000


def main():
    """Runs the comparison."""
    options, running, results = parse_arguments(), {}, {}
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # stop the servers on SIGTERM too
    data_sets = {(WORKLOADS[name].key_count, *WORKLOADS[name].preload) for name in options.only if WORKLOADS[name].preload}
    with contextlib.ExitStack() as cleanup:
        for name in options.systems:
            running[name] = SYSTEMS[name](options.binary)
            cleanup.callback(running[name].stop)
            for data_set in sorted(data_sets):
                preload(running[name].port, *data_set)
        print("Thousands of units per second (CPU time of all server processes per unit)\n")
        print("| workload | depth | " + " | ".join(system.title for system in running.values()) + " |")
        print("|" + "---|" * (2 + len(running)), flush=True)
        for depth in options.pipelines:
            for name in options.only:
                row = results[name, depth] = measure_row(running, WORKLOADS[name], depth, options)
                print(f"| {name} | {depth} | " + " | ".join(format_cell(row.get(system)) for system in running) + " |", flush=True)
    print_summary(results, options.systems)
    if options.json:
        with open(options.json, "w") as file:
            json.dump([{"workload": name, "depth": depth, **row} for (name, depth), row in results.items()], file)
    if options.plot:
        rates = {key: {system: result["rate"] for system, result in row.items()} for key, row in results.items() if key[0] in APPLICATIONS}
        subtitle = f"Medians of {options.rounds} interleaved rounds. The client and all servers share {os.cpu_count()} cores."
        with open(options.plot, "w") as file:
            file.write(report.applications_chart(rates, {name: system.title for name, system in running.items()}, subtitle))


def measure_row(running, workload, depth, options):
    """Returns the median results of `workload` on each system."""
    def run(workload, system):
        if not options.quick:
            measure.wait_until_idle([pid for other in running.values() for pid in other.pids])
        return dict(zip(("rate", "cpu_us"), workload.run(system, depth, options.seconds)))

    # Kvrocks has neither keyspace notifications nor tracking.
    runs = {name: [] for name in running if not (workload.baseline and name == "kvrocks")}
    for round_number in range(options.rounds):
        step = -1 if round_number % 2 else 1
        for name in list(runs)[::step]:
            if workload.baseline:
                pair = [workload, WORKLOADS[workload.baseline]]
                result, baseline = [run(each, running[name]) for each in pair[::step]][::step]
                runs[name].append({**result, "ratio": result["rate"] / baseline["rate"]})
            else:
                runs[name].append(run(workload, running[name]))
    return {name: {field: statistics.median(each[field] for each in rounds) for field in rounds[0]} for name, rounds in runs.items()}


def format_cell(result):
    """Formats the result of one workload on one system."""
    if result is None:
        return "unsupported"
    ratio = f", {result['ratio']:.2f} of baseline" if "ratio" in result else ""
    return f"{result['rate'] / 1000:.1f} ({result['cpu_us']:.1f} µs){ratio}"


def print_summary(results, measured_systems):
    """Prints the geometric mean and the worst of Gyre's throughput ratios."""
    rows = {key: row for key, row in results.items() if key[0] in APPLICATIONS}
    for system, references in REFERENCES.items():
        references = [name for name in references if name in measured_systems]
        if not (rows and references and system in measured_systems):
            continue
        ratios = {key: row[system]["rate"] / max(row[name]["rate"] for name in references) for key, row in rows.items()}
        print(f"\n{SYSTEMS[system].title}, relative to {' or '.join(SYSTEMS[name].title for name in references)}:")
        print(f"  geometric mean of {len(ratios)} rows: {statistics.geometric_mean(ratios.values()):.2f}")
        for label, keys in (("row", ratios), ("row that writes", [key for key in ratios if WORKLOADS[key[0]].writes])):
            if worst := min(keys, key=ratios.get, default=None):
                print(f"  worst {label}: {ratios[worst]:.2f} ({worst[0]}, depth {worst[1]})")


def parse_arguments():
    """Parses the command line, and applies it to the systems and workloads."""
    servers = (systems.Redis, systems.Valkey, systems.Kvrocks)
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument("--binary", type=executable, default=systems.DEFAULT_BINARY, help="gyre binary (default: %(default)s)")
    for server in servers:
        parser.add_argument(f"--{server.name}", type=executable, help=f"{server.program} binary (default: {server.conda_package})")
    parser.add_argument("--systems", type=list_of_choices(SYSTEMS), help=f"some of {','.join(SYSTEMS)} (default: all that are available)")
    parser.add_argument("--only", type=list_of_choices(WORKLOADS), default=list(WORKLOADS), help=f"some of {', '.join(WORKLOADS)}")
    parser.add_argument("--pipelines", type=positive_int_list, default="1,16", help="units in flight per connection (default: %(default)s)")
    parser.add_argument("--rounds", type=positive_int, default=5, help="number of rounds (default: %(default)s)")
    parser.add_argument("--seconds", type=float, default=2, help="duration of each measurement (default: %(default)s)")
    parser.add_argument("--memory", default="3gb", help="memory of each Gyre node (default: %(default)s)")
    parser.add_argument("--json", help="also write the results to this file")
    parser.add_argument("--plot", help="also draw the results in this SVG file")
    parser.add_argument("--quick", action="store_true", help="smoke test: one short round on few keys")
    options = parser.parse_args()
    for server in servers:
        if program := getattr(options, server.name):
            server.program, server.conda_package = program, None
    for name in REFERENCES:
        SYSTEMS[name].server_flags += ("--memory", options.memory)
    missing = tuple(server for server in servers[1:] if server.conda_package and server.name not in systems.AVAILABLE_OPTIONAL_SERVERS)
    options.systems = options.systems or [name for name, system in SYSTEMS.items() if not issubclass(system, missing)]
    if options.quick:
        options.rounds, options.seconds = 1, 0.05
        for workload in WORKLOADS.values():
            workload.key_count = min(workload.key_count, QUICK_KEYS_MAX)
    return options


if __name__ == "__main__":
    main()
