#!/usr/bin/env python3
"""Runs Redis's own test suite against a new three-node Gyre cluster at the consistency level QUORUM.

The suite consists of Tcl files called *units*, which this script runs one at a time. docs/redis-suite.md
lists the tests that are skipped, with reasons. The script exits with a non-zero status if a test fails, or if
an entry of that list no longer matches any test.
"""

import argparse
import os
import re
import signal
import subprocess
import sys
import tempfile
import time

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from harness import redis_source  # noqa: E402
from harness.servers import GyreCluster, free_base_port  # noqa: E402

ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
SKIP_LIST_PATH = os.path.join(ROOT, "docs", "redis-suite.md")
TYPE_UNITS = ["hash", "set", "zset", "list", "stream", "stream-cgroups", "string", "incr"]
OTHER_UNITS = ["keyspace", "expire", "scan", "sort", "protocol", "quit", "geo", "bitops", "bitfield", "hyperloglog", "pubsub", "pubsubshard",
               "multi", "scripting", "functions", "dump", "acl", "acl-v2"]
UNITS = [f"type/{name}" for name in TYPE_UNITS] + OTHER_UNITS
UNIT_TIMEOUT_SECONDS = 1800
# With `--quick`, a test that takes longer than this is considered hung.
QUICK_TEST_TIMEOUT_SECONDS = 120
# `--quick` skips the units and tests that account for nearly all of the running time. The units in
# `SLOW_UNITS` build large keys before their first test. The tests that match `SLOW_TESTS` send tens of
# thousands of commands, one at a time.
SLOW_UNITS = ["sort", "hyperloglog"]
SLOW_TESTS = "/[Ff]uzz|stress|#4906|10000 |order consistency|encoding conversion|payload random|expired volatile|does not leak in the Lua stack"
# Skip the tests that need DEBUG or Redis's replication. The suite also skips the tests that are tagged
# `external:skip`, which need a server that the suite starts itself.
EXCLUDED_TAGS = "-needs:debug -needs:pfdebug -needs:repl"
OUTCOME_LINE = re.compile(r"^\[(ok|skip|ignore|err|exception)\]: (.*)$")


def main():
    """Runs the selected units, and returns the exit status."""
    options = parse_arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # stop the servers on SIGTERM too
    skip_entries_by_unit = read_skip_list()
    source_dir = redis_source.directory()
    units = options.unit or [unit for unit in UNITS if not (options.quick and unit in SLOW_UNITS)]
    with GyreCluster(options.binary) as gyre:
        failures = [run_unit(source_dir, gyre.ports[0], unit, skip_entries_by_unit.get(unit, []), options) for unit in units]
    # Print the failures last, because a tool that truncates long output may keep only the end.
    for failure in filter(None, failures):
        print(failure)
    return 1 if any(failures) else 0


def parse_arguments():
    """Parses the command line."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    default_binary = os.environ.get("GYRE_BINARY") or os.path.join(ROOT, "target", "release", "gyre")
    parser.add_argument("--binary", default=default_binary, help="gyre binary (default: %(default)s)")
    parser.add_argument("--unit", action="append", choices=UNITS, help="run only this unit; repeatable")
    parser.add_argument("--quick", action="store_true", help="skip the slow tests")
    parser.add_argument("--verbose", action="store_true", help="print the suite's full output")
    return parser.parse_args()


def read_skip_list():
    """Reads the skip list, and returns its entries for each unit. Each entry is a test name, or a `/`
    followed by a regular expression. Fails if the file names a unit that is not in `UNITS`.
    """
    skip_entries_by_unit, unit_entries = {}, None
    with open(SKIP_LIST_PATH) as file:
        for line in file.read().splitlines():
            if line.startswith("## "):
                unit_entries = skip_entries_by_unit.setdefault(line.removeprefix("## "), [])
            elif line.startswith("    "):
                unit_entries.append(line.strip())
    unknown_units = skip_entries_by_unit.keys() - set(UNITS)
    if unknown_units:
        raise ValueError(f"{SKIP_LIST_PATH} names units that this script does not run: {unknown_units}")
    return skip_entries_by_unit


def run_unit(source_dir, port, unit, skip_entries, options):
    """Runs one unit and prints a summary. Returns a description of the failures, which is empty if there are
    none.
    """
    start_time = time.monotonic()
    with tempfile.NamedTemporaryFile("w", suffix=".skipped") as file:
        file.write("\n".join(skip_entries))
        file.flush()
        command = ["tclsh", "tests/test_helper.tcl", "--host", "127.0.0.1", "--port", str(port)]
        command += ["--single", f"unit/{unit}", "--skipfile", file.name, "--baseport", str(free_base_port(40) + 32)]
        command += ["--tags", EXCLUDED_TAGS]
        command += ["--skiptest", SLOW_TESTS, "--timeout", str(QUICK_TEST_TIMEOUT_SECONDS)] if options.quick else []
        # The suite's `--durable` flag makes it continue with the next test after an unexpected error.
        command += ["--durable", "--ignore-encoding", "--ignore-digest", "--dont-clean"]
        result = subprocess.run(
            command, cwd=source_dir, env={**os.environ, "TERM": "dumb"}, timeout=UNIT_TIMEOUT_SECONDS,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )  # fmt: skip
    output = result.stdout.decode(errors="replace")
    tests_by_outcome = {kind: [] for kind in ("ok", "skip", "ignore", "err", "exception")}
    for line in output.split("The End")[0].splitlines():
        outcome = OUTCOME_LINE.match(line)
        if outcome:
            tests_by_outcome[outcome[1]].append(outcome[2])
    unmatched_entries = [line for line in skip_entries if not any(skip_entry_matches(line, name) for name in tests_by_outcome["skip"])]
    skipped_count, failed_tests = len(tests_by_outcome["skip"] + tests_by_outcome["ignore"]), tests_by_outcome["err"] + tests_by_outcome["exception"]
    seconds = time.monotonic() - start_time
    print(f"{unit:12} {len(tests_by_outcome['ok']):4} passed, {skipped_count:3} skipped, {len(failed_tests):3} failed, {seconds:4.0f} s", flush=True)
    if options.verbose:
        print(output)
    failures = [f"{os.path.relpath(SKIP_LIST_PATH, ROOT)}: {unit} has no test that matches {line!r}" for line in unmatched_entries]
    if failed_tests:
        failures.append(output.split("The following tests failed:")[-1].strip())
    elif result.returncode != 0 or not tests_by_outcome["ok"]:
        failures += [f"{unit} exited with status {result.returncode}:", *output.splitlines()[-12:]]
    return "\n".join(failures)


def skip_entry_matches(entry, name):
    """Whether an entry of the skip list matches the test `name`. The suite applies the same rule."""
    return entry == name or (entry.startswith("/") and re.search(entry[1:], name) is not None)


if __name__ == "__main__":
    sys.exit(main())
