#!/usr/bin/env python3
"""Gyre beside redis-server, Valkey and Kvrocks, in the same run, on the same cores, with redis-benchmark as the client.

All servers run all the time; rounds are interleaved, so that whatever else the machine does hits all alike, and a
measurement begins when the servers are idle. Every key is loaded first: each GET hits. The tests are those
of redis-benchmark without arguments, and YCSB's; what it spreads over keys or elements if told so is measured so, and also on one
("set 1"), as people first run it. Results are medians over the
rounds: throughput and its ratio to the faster of the first two, p50 and p99, CPU seconds and context switches per million operations of
all server processes, peak memory. Prints a table, writes JSON and an SVG.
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
from side.options import positive, positives, program, some_of  # noqa: E402
from side.systems import BINARY, DEFAULT_SYSTEMS, ROOT, SPREAD, SYSTEMS, TESTS, Gyre, load  # noqa: E402

VALUE_BYTES = 64
# Behind the name of a test: all its requests go to one key, or one element.
ON_ONE = " 1"


def main():
    """Runs the comparison."""
    options = arguments()
    cases = [(test, pipeline) for pipeline in options.pipelines for test in options.only]
    machine, running = about_machine(), {}
    try:
        for name in options.systems:
            running[name] = SYSTEMS[name](options.binary)
            if options.old and issubclass(SYSTEMS[name], Gyre):
                running[f"{name}-old"] = SYSTEMS[name](options.old)
        for name, system in running.items():
            started = time.monotonic()
            load(system.port, options.keys, VALUE_BYTES)
            if ycsb.WORKLOADS.keys() & set(options.only) & set(system.tests):
                ycsb.load(system.port)
            print(f"loaded {options.keys:,} keys into {name} in {time.monotonic() - started:.1f} s", flush=True)
        rounds = run_rounds(running, cases, options)
        peaks = {name: measure.peak_bytes(system.pids) for name, system in running.items()}
    finally:
        for system in running.values():
            system.stop()
    publish(rounds, peaks, cases, machine, options)


def run_rounds(running, cases, options):
    """Every case on every system, `options.rounds` times; another system begins each round, and every second goes backwards."""
    names, results = list(running), []
    all_pids = [pid for system in running.values() for pid in system.pids]
    for number in range(options.rounds):
        for test, pipeline in cases:
            requests = options.requests * (4 if pipeline > 1 else 1)
            order = names[number % len(names) :] + names[: number % len(names)]
            for name in order[:: -1 if number % 2 else 1]:
                system = running[name]
                if test.removesuffix(ON_ONE) not in system.tests:
                    continue
                measure.wait_idle(all_pids)
                keys = 0 if test.endswith(ON_ONE) else options.keys
                run = measure.run(system.port, system.pids, test, pipeline, requests, keys, VALUE_BYTES, system.client_flags)
                results.append({"round": number, "system": name, "test": test, "pipeline": pipeline, **run})
                label = f"round {number + 1}/{options.rounds}  {test.upper():11} P={pipeline:<2}  {name:8}"
                print(f"{label} {run['rps']:>10,.0f} op/s  p99 {run['p99_ms']:.3f} ms", flush=True)
    return results


def publish(rounds, peaks, cases, machine, options):
    """Prints the table, writes the files."""
    titles = {name: SYSTEMS[name.removesuffix("-old")].title for name in peaks}
    titles = {name: title + (", old" if name.endswith("-old") else "") for name, title in titles.items()}
    summary = report.summarise(rounds, list(peaks), cases)
    subtitle = f"{machine['cpu']}, {machine['cores']} cores shared by servers and client; commit {machine['commit']}"
    print(f"\n{subtitle}\n{options.rounds} rounds, {measure.CLIENTS} clients, {VALUE_BYTES} B values, "
          f"{options.keys:,} keys\n")  # fmt: skip
    print(report.table(summary, titles, peaks))
    os.makedirs(options.out, exist_ok=True)
    settings = {name: getattr(options, name) for name in ("rounds", "requests", "keys", "systems")}
    document = {"machine": machine, "options": settings, "summary": summary, "peak_bytes": peaks, "rounds": rounds}
    path = os.path.join(options.out, "side_by_side")
    with open(f"{path}.json", "w", encoding="utf-8") as file:
        json.dump(document, file, indent=1)
    with open(f"{path}.svg", "w", encoding="utf-8") as file:
        file.write(report.chart(summary, titles, subtitle))
    print(f"\nwritten: {path}.json, {path}.svg")


def about_machine():
    """What the figures depend on."""
    def line(*command):
        done = subprocess.run(command, capture_output=True, text=True, check=False, cwd=ROOT)
        return done.stdout.strip()

    with open("/proc/cpuinfo", encoding="utf-8") as info:
        models = [text.partition(":")[2].strip() for text in info if text.startswith("model name")]
    return {
        "cpu": models[0] if models else platform.machine(),
        "cores": len(os.sched_getaffinity(0)),
        "kernel": platform.release(),
        "load_before": os.getloadavg()[0],
        "redis": line("redis-server", "--version"),
        "commit": line("git", "rev-parse", "--short", "HEAD") or "unknown",
        "when": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
    }


def arguments():
    """The command line."""
    tests = [variant for test in TESTS for variant in ([test, test + ON_ONE] if test in SPREAD else [test])]
    systems = "; ".join(f"{name}: {kind.title}" for name, kind in SYSTEMS.items())
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0], formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--binary", type=program, default=BINARY, help="gyre binary")
    parser.add_argument("--old", type=program, help="another gyre binary, measured beside it")
    parser.add_argument("--rounds", type=positive, default=9, help="rounds")
    parser.add_argument("--requests", type=positive, default=50_000, help="requests a test; four times as many with a pipeline")
    parser.add_argument("--keys", type=positive, default=1_000_000, help="key space, loaded before")
    parser.add_argument("--quick", action="store_true", help="2 rounds, 20,000 requests, 50,000 keys: does it run at all?")
    parser.add_argument("--only", type=some_of(tests), default=",".join(tests), help="tests; those with ` 1` use one key or element")
    parser.add_argument("--pipelines", type=positives, default="1,16", help="requests a pipeline")
    parser.add_argument("--systems", type=some_of(SYSTEMS), default=",".join(DEFAULT_SYSTEMS), help=systems)
    parser.add_argument("--out", default=os.path.join(ROOT, "bench-results"), help="where the files go")
    options = parser.parse_args()
    if options.quick:
        options.rounds, options.requests, options.keys = 2, 20_000, 50_000
    return options


if __name__ == "__main__":
    main()
