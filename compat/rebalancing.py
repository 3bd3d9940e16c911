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
RUNNERS_WITH_CASE = {"redis_py.py", "node_redis.js", "ioredis.js"}
"""The runners that implement the test case `CASE`. A *runner* is a program that runs test cases with one
client library (see harness/matrix.py).
"""
TRANSITION_TIMEOUT_SECONDS = 60.0
"""The time limit for one ring transition."""
STABLE_SECONDS = 2.0
"""How long the clients run on an unchanged ring, before the first transition and after the last."""


def main():
    """Runs all cluster clients concurrently during two ring transitions. Returns the exit status."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    default_binary = os.environ.get("GYRE_BINARY") or os.path.join(ROOT, "target", "release", "gyre")
    parser.add_argument("--binary", default=default_binary, help="gyre binary to start (default: %(default)s)")
    binary, start_time = parser.parse_args().binary, time.monotonic()
    clients = [client for client in matrix.CLIENTS if client.is_cluster and client.runner in RUNNERS_WITH_CASE]
    commands = [(client, *client.command()) for client in clients]
    with GyreCluster(binary) as cluster:
        runners = [start_runner(client, command, environment, cluster) for client, command, environment in commands]
        try:
            time.sleep(STABLE_SECONDS)
            new_node_index = cluster.add_node()
            # `("none", 4)` means that no ring transition is in progress, and that four nodes are active.
            wait_until("the new node owns its slots", lambda: cluster.ring_state(new_node_index) == ("none", 4), TRANSITION_TIMEOUT_SECONDS)
            with Resp(cluster.addresses[0]) as first_node:
                first_node.call("GYRE", "TOPOLOGY", "LEAVE")
            wait_until("the first node has left", lambda: cluster.ring_state(new_node_index) == ("none", 3), TRANSITION_TIMEOUT_SECONDS)
            time.sleep(STABLE_SECONDS)
            with Resp(cluster.addresses[new_node_index]) as node:
                node.call("SET", "rebalancing:done", "1")
            failure_count = sum(not wait_for_success(client, runner) for client, runner in zip(clients, runners))
        finally:
            for runner in runners:
                runner.kill()
                runner.wait()
    print(f"{failure_count} of {len(clients)} cluster clients failed; the test took {time.monotonic() - start_time:.0f} s")
    return 1 if failure_count else 0


def start_runner(client, command, environment, cluster):
    """Starts the runner of `client`, which runs until the key `rebalancing:done` is set."""
    nodes = ",".join(cluster.addresses)
    command = command + ["--client", client.name, "--entry", cluster.addresses[0], "--nodes", nodes]
    command += ["--cluster-entry", cluster.addresses[0], "--cases", CASE, "--prefix", client.name]
    return subprocess.Popen(command, env={**os.environ, **environment}, stdout=subprocess.PIPE, text=True)


def wait_for_success(client, runner):
    """Waits for the runner, prints its output, and returns whether it passed."""
    output = runner.communicate(timeout=TRANSITION_TIMEOUT_SECONDS)[0].strip()
    print(f"{client.name}: {output or 'no output'}", flush=True)
    return '"ok": true' in output or '"ok":true' in output


if __name__ == "__main__":
    sys.exit(main())
