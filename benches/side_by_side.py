#!/usr/bin/env python3
"""Compares Gyre with redis-server, Valkey and Kvrocks on the same CPU cores, using redis-benchmark.

All servers stay up throughout. Each round runs every test on each system in turn, so that other load on the
machine affects all systems equally. Each measurement starts when the servers are idle. All keys are
preloaded, so every GET finds its key.

The tests are redis-benchmark's default tests, and the workloads of the Yahoo! Cloud Serving Benchmark (YCSB).
A test that supports random keys or elements (redis-benchmark's option -r) runs in two variants. One variant
uses that option. The other uses a single key or element, as redis-benchmark does by default, and has " 1"
appended to its name, as in "set 1".

Reports medians over the rounds: the throughput, its ratio to the throughput of Redis or Valkey (whichever is
faster), the p50 and p99 latencies, and the CPU seconds and context switches of all server processes per
million operations. Also reports peak memory use. Prints a table, and writes JSON and an SVG chart.
"""

import argparse
import json
import os
import platform
import subprocess
import sys
import time

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from side import measure, report, ycsb  # noqa: E402
from side.options import positive_int, positive_int_list, executable, list_of_choices  # noqa: E402
from side.systems import DEFAULT_BINARY, DEFAULT_SYSTEMS, ROOT, RANDOMIZED_TESTS, SYSTEMS, TESTS, Gyre, load_keys  # noqa: E402

VALUE_BYTES = 64
# Appended to the name of a test whose requests all use the same key or element.
SINGLE_KEY_SUFFIX = " 1"


def main():
    """Runs the comparison."""
    options = parse_arguments()
    cases = [(test, pipeline) for pipeline in options.pipelines for test in options.only]
    machine, running_systems = machine_info(), {}
    try:
        for name in options.systems:
            running_systems[name] = SYSTEMS[name](options.binary)
            if options.old and issubclass(SYSTEMS[name], Gyre):
                running_systems[f"{name}-old"] = SYSTEMS[name](options.old)
        for name, system in running_systems.items():
            started = time.monotonic()
            load_keys(system.port, options.keys, VALUE_BYTES)
            if ycsb.WORKLOADS.keys() & set(options.only) & set(system.tests):
                ycsb.load_records(system.port)
            print(f"loaded {options.keys:,} keys into {name} in {time.monotonic() - started:.1f} s", flush=True)
        all_runs = run_rounds(running_systems, cases, options)
        peak_memory = {name: measure.peak_memory_bytes(system.pids) for name, system in running_systems.items()}
    finally:
        for system in running_systems.values():
            system.stop()
    write_report(all_runs, peak_memory, cases, machine, options)


def run_rounds(running_systems, cases, options):
    """Runs every case (a test with a pipeline depth) on every system, `options.rounds` times.

    Returns a list with the result of every run. The order of the systems rotates from round to round, and is
    reversed in every second round.
    """
    names, results = list(running_systems), []
    all_pids = [pid for system in running_systems.values() for pid in system.pids]
    for round_number in range(options.rounds):
        for test, pipeline in cases:
            requests = options.requests * (4 if pipeline > 1 else 1)
            order = names[round_number % len(names) :] + names[: round_number % len(names)]
            for name in order[:: -1 if round_number % 2 else 1]:
                system = running_systems[name]
                if test.removesuffix(SINGLE_KEY_SUFFIX) not in system.tests:
                    continue
                measure.wait_until_idle(all_pids)
                key_count = 0 if test.endswith(SINGLE_KEY_SUFFIX) else options.keys
                run = measure.run_test(system.port, system.pids, test, pipeline, requests, key_count, VALUE_BYTES, system.client_flags)
                results.append({"round": round_number, "system": name, "test": test, "pipeline": pipeline, **run})
                label = f"round {round_number + 1}/{options.rounds}  {test.upper():11} "
                label += f"pipeline={pipeline:<2}  {name:8}"
                print(f"{label} {run['rps']:>10,.0f} op/s  p99 {run['p99_ms']:.3f} ms", flush=True)
    return results


def write_report(all_runs, peak_memory, cases, machine, options):
    """Prints the table, and writes the JSON and SVG files.

    `all_runs` holds the result of every run, and `peak_memory` maps each system to its peak memory use in
    bytes.
    """
    titles = {name: SYSTEMS[name.removesuffix("-old")].title for name in peak_memory}
    titles = {name: title + (", old" if name.endswith("-old") else "") for name, title in titles.items()}
    summary = report.summarize(all_runs, list(peak_memory), cases)
    subtitle = f"{machine['cpu']}, {machine['cores']} cores shared by servers and client; commit {machine['commit']}"
    print(f"\n{subtitle}\n{options.rounds} rounds, {measure.CLIENTS} clients, {VALUE_BYTES} B values, "
          f"{options.keys:,} keys\n")  # fmt: skip
    print(report.text_table(summary, titles, peak_memory))
    os.makedirs(options.out, exist_ok=True)
    settings = {name: getattr(options, name) for name in ("rounds", "requests", "keys", "systems")}
    document = {"machine": machine, "options": settings, "summary": summary, "peak_bytes": peak_memory, "rounds": all_runs}
    path = os.path.join(options.out, "side_by_side")
    with open(f"{path}.json", "w", encoding="utf-8") as file:
        json.dump(document, file, indent=1)
    with open(f"{path}.svg", "w", encoding="utf-8") as file:
        file.write(report.svg_chart(summary, titles, subtitle))
    print(f"\nwrote {path}.json and {path}.svg")


def machine_info():
    """Returns the hardware and software details that affect the results."""
    def output_of(*command):
        result = subprocess.run(command, capture_output=True, text=True, check=False, cwd=ROOT)
        return result.stdout.strip()

    with open("/proc/cpuinfo", encoding="utf-8") as info:
        models = [text.partition(":")[2].strip() for text in info if text.startswith("model name")]
    return {
        "cpu": models[0] if models else platform.machine(),
        "cores": len(os.sched_getaffinity(0)),
        "kernel": platform.release(),
        # The machine's one-minute load average before the benchmark starts.
        "load_before": os.getloadavg()[0],
        "redis": output_of("redis-server", "--version"),
        "commit": output_of("git", "rev-parse", "--short", "HEAD") or "unknown",
        "when": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
    }


def parse_arguments():
    """Parses the command line."""
    tests = [variant for test in TESTS for variant in ([test, test + SINGLE_KEY_SUFFIX] if test in RANDOMIZED_TESTS else [test])]
    systems_help = "systems to measure; " + "; ".join(f"{name}: {system_class.title}" for name, system_class in SYSTEMS.items())
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0], formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--binary", type=executable, default=DEFAULT_BINARY, help="gyre binary")
    parser.add_argument("--old", type=executable,
                        help="a second gyre binary, such as an earlier build, to measure alongside --binary")
    parser.add_argument("--rounds", type=positive_int, default=9, help="number of rounds")
    parser.add_argument("--requests", type=positive_int, default=50_000, help="requests per test; four times as many with pipelining")
    parser.add_argument("--keys", type=positive_int, default=1_000_000, help="number of keys to preload")
    parser.add_argument("--quick", action="store_true", help="smoke test: 2 rounds, 20,000 requests, 50,000 keys")
    parser.add_argument("--only", type=list_of_choices(tests), default=",".join(tests), help="tests to run; a name such as 'set 1' runs the test on a single key or element")
    parser.add_argument("--pipelines", type=positive_int_list, default="1,16", help="pipeline depths")
    parser.add_argument("--systems", type=list_of_choices(SYSTEMS), default=",".join(DEFAULT_SYSTEMS), help=systems_help)
    parser.add_argument("--out", default=os.path.join(ROOT, "bench-results"), help="output directory")
    options = parser.parse_args()
    if options.quick:
        options.rounds, options.requests, options.keys = 2, 20_000, 50_000
    return options


if __name__ == "__main__":
    main()
