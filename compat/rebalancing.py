#!/usr/bin/env python3
"""Tests that cluster clients can read their own writes while one node joins and another is decommissioned.

The decommissioned node is the one to which every client first connected. The script exits with a non-zero
status if a client fails, or if a ring transition does not complete.
"""

import argparse
import os
import subprocess
import sys
import time

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from harness import matrix  # noqa: E402
from harness.resp import Resp, wait_until  # noqa: E402
from harness.servers import GyreCluster  # noqa: E402

ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
CASE = "rebalancing"
RUNNERS = {"venv": "redis_py.py", "node": None}
"""The runners that implement the test case `CASE`. A *runner* is a program that runs test cases with one
client library. The keys of this dict are the runtimes that harness/matrix.py defines: `venv` is Python in a
virtual environment, and `node` is Node.js. The value `None` stands for all runners that use the runtime.
"""
TRANSITION_SECONDS = 60.0
"""The time limit for one ring transition."""
STABLE_SECONDS = 2.0
"""How long the clients run on an unchanged ring, before the first transition and after the last."""


def main():
    """Runs all cluster clients concurrently during two ring transitions. Returns the exit status."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    default = os.environ.get("GYRE_BINARY") or os.path.join(ROOT, "target", "release", "gyre")
    parser.add_argument("--binary", default=default, help="gyre binary to start (default: %(default)s)")
    binary, started = parser.parse_args().binary, time.monotonic()
    clients = [each for each in matrix.ALL if each.cluster and RUNNERS.get(each.runtime, "") in (None, each.runner)]
    commands = [(client, *client.command()) for client in clients]
    with GyreCluster(binary) as gyre:
        runners = [start_runner(client, command, environment, gyre) for client, command, environment in commands]
        try:
            time.sleep(STABLE_SECONDS)
            joined = gyre.add_node()
            wait_until("the new node owns its slots", lambda: gyre.ring_state(joined) == ("none", 4), TRANSITION_SECONDS)
            with Resp(gyre.addresses[0]) as first:
                first.call("GYRE", "TOPOLOGY", "LEAVE")
            wait_until("the first node has left", lambda: gyre.ring_state(joined) == ("none", 3), TRANSITION_SECONDS)
            time.sleep(STABLE_SECONDS)
            with Resp(gyre.addresses[joined]) as node:
                node.call("SET", "rebalancing:done", "1")
            failed = sum(not has_passed(client, runner) for client, runner in zip(clients, runners))
        finally:
            for runner in runners:
                runner.kill()
                runner.wait()
    print(f"{len(clients)} cluster clients during rebalancing: {failed} failed, {time.monotonic() - started:.0f} s")
    return 1 if failed else 0


def start_runner(client, command, environment, gyre):
    """Starts the runner of `client`, which runs until the key `rebalancing:done` is set."""
    nodes = ",".join(gyre.addresses)
    command = command + ["--client", client.name, "--entry", gyre.addresses[0], "--nodes", nodes]
    command += ["--cluster-entry", gyre.addresses[0], "--cases", CASE, "--prefix", client.name]
    return subprocess.Popen(command, env={**os.environ, **environment}, stdout=subprocess.PIPE, text=True)


def has_passed(client, runner):
    """Waits for the runner, prints its output, and returns whether it passed."""
    output = runner.communicate(timeout=TRANSITION_SECONDS)[0].strip()
    print(f"{client.name}: {output or 'no output'}", flush=True)
    return '"ok": true' in output or '"ok":true' in output


if __name__ == "__main__":
    sys.exit(main())
