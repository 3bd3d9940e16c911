#!/usr/bin/env python3
"""Redis's own test suite judges Gyre: its units, one after the other, against a fresh cluster of three nodes at QUORUM.

What is left out stands in docs/redis-suite.md, with the reason. Exits non-zero if a case fails, or if a line there fits none any more.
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
from harness.servers import GyreCluster, free_base  # noqa: E402

ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
SKIPPED = os.path.join(ROOT, "docs", "redis-suite.md")
TYPES = ["hash", "set", "zset", "list", "stream", "stream-cgroups", "string", "incr"]
OTHERS = ["keyspace", "expire", "scan", "sort", "protocol", "quit", "geo", "bitops", "bitfield", "hyperloglog", "pubsub", "pubsubshard",
          "multi", "scripting", "functions", "dump", "acl", "acl-v2"]
UNITS = [f"type/{name}" for name in TYPES] + OTHERS
UNIT_SECONDS = 1800
# After so long a case that is not among the long ones is said to hang.
QUICK_CASE_SECONDS = 120
# What takes nearly all of the time: units that fill large keys first, and cases that send tens of thousands of commands one by one.
LONG_UNITS = ["sort", "hyperloglog"]
LONG_CASES = "/[Ff]uzz|stress|#4906|10000 |order consistency|encoding conversion|payload random|expired volatile|does not leak in the Lua stack"
# Blocks of cases that need DEBUG or replicas; `external:skip` goes without saying.
TAGS = "-needs:debug -needs:pfdebug -needs:repl"
OUTCOME = re.compile(r"^\[(ok|skip|ignore|err|exception)\]: (.*)$")


def main():
    """Runs the units; the exit status of the run."""
    options = parse_arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that servers are ended then too
    skipped = read_skipped()
    source = redis_source.directory()
    units = options.unit or [unit for unit in UNITS if not (options.quick and unit in LONG_UNITS)]
    with GyreCluster(options.binary) as gyre:
        faults = [run_unit(source, gyre.ports[0], unit, skipped.get(unit, []), options) for unit in units]
    # At the end, since that is what is kept of a log.
    for fault in filter(None, faults):
        print(fault)
    return 1 if any(faults) else 0


def parse_arguments():
    """The options of the command line."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    default = os.environ.get("GYRE_BINARY") or os.path.join(ROOT, "target", "release", "gyre")
    parser.add_argument("--binary", default=default, help="gyre binary (default: %(default)s)")
    parser.add_argument("--unit", action="append", choices=UNITS, help="only this unit; repeatable")
    parser.add_argument("--quick", action="store_true", help="without the cases that take long")
    parser.add_argument("--verbose", action="store_true", help="print all that the suite says")
    return parser.parse_args()


def read_skipped():
    """For each unit the cases to leave out: names, or patterns behind a slash. Fails if the list has a unit that is not run."""
    skipped, unit = {}, None
    with open(SKIPPED) as file:
        for line in file.read().splitlines():
            if line.startswith("## "):
                unit = skipped.setdefault(line.removeprefix("## "), [])
            elif line.startswith("    "):
                unit.append(line.strip())
    unknown = skipped.keys() - set(UNITS)
    if unknown:
        raise ValueError(f"{SKIPPED} has units that are not run: {unknown}")
    return skipped


def run_unit(source, port, unit, skipped, options):
    """Runs one unit and prints what came of it. Answers what is wrong, if anything."""
    start = time.monotonic()
    with tempfile.NamedTemporaryFile("w", suffix=".skipped") as file:
        file.write("\n".join(skipped))
        file.flush()
        command = ["tclsh", "tests/test_helper.tcl", "--host", "127.0.0.1", "--port", str(port)]
        command += ["--single", f"unit/{unit}", "--skipfile", file.name, "--baseport", str(free_base(40) + 32)]
        command += ["--tags", TAGS]
        command += ["--skiptest", LONG_CASES, "--timeout", str(QUICK_CASE_SECONDS)] if options.quick else []
        # `durable` goes on after an unexpected error.
        command += ["--durable", "--ignore-encoding", "--ignore-digest", "--dont-clean"]
        done = subprocess.run(
            command, cwd=source, env={**os.environ, "TERM": "dumb"}, timeout=UNIT_SECONDS,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )  # fmt: skip
    output = done.stdout.decode(errors="replace")
    cases = {kind: [] for kind in ("ok", "skip", "ignore", "err", "exception")}
    for line in output.split("The End")[0].splitlines():
        outcome = OUTCOME.match(line)
        if outcome:
            cases[outcome[1]].append(outcome[2])
    gone = [line for line in skipped if not any(fits(line, name) for name in cases["skip"])]
    left_out, failed = len(cases["skip"] + cases["ignore"]), cases["err"] + cases["exception"]
    seconds = time.monotonic() - start
    print(f"{unit:12} {len(cases['ok']):4} passed, {left_out:3} skipped, {len(failed):3} failed, {seconds:4.0f} s", flush=True)
    if options.verbose:
        print(output)
    faults = [f"{os.path.relpath(SKIPPED, ROOT)}: {unit} has no case {line!r}" for line in gone]
    if failed:
        faults.append(output.split("The following tests failed:")[-1].strip())
    elif done.returncode != 0 or not cases["ok"]:
        faults += [f"{unit} ended with {done.returncode}:", *output.splitlines()[-12:]]
    return "\n".join(faults)


def fits(line, name):
    """Whether a line of the list means the case `name`, as the suite has it."""
    return line == name or (line.startswith("/") and re.search(line[1:], name) is not None)


if __name__ == "__main__":
    sys.exit(main())
