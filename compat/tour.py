#!/usr/bin/env python3
"""Demonstrates how Gyre handles node failures, with redis-cli as the client. Takes about two minutes.

The script starts three `gyre server` processes, and checks that:

- a key written through one node can be read through the others;
- requests at the consistency level QUORUM still succeed after one node is killed;
- after two nodes are killed, requests at QUORUM fail with `-UNAVAILABLE`, but requests at ONE still succeed;
- all data survives a restart.

The script exits with a non-zero status at the first check that fails.
"""

import argparse
import os
import subprocess
import sys
import time

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from harness.resp import split_address, wait_until  # noqa: E402
from harness.servers import GyreCluster, is_cluster_ready  # noqa: E402

ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
CLI_TIMEOUT_SECONDS = 20
DETECTION_TIMEOUT_SECONDS = 15
"""How long the nodes may take to notice that a peer has been killed or restarted."""
KEY_COUNT = 50
TTL_SECONDS = 10


def main():
    """Runs the tour, prints a line for each step, and returns the exit status."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    default_binary = os.environ.get("GYRE_BINARY") or os.path.join(ROOT, "target", "release", "gyre")
    parser.add_argument("--binary", default=default_binary, help="gyre binary (default: %(default)s)")
    binary = parser.parse_args().binary
    if not os.access(binary, os.X_OK):
        sys.exit(f"no gyre binary at {binary}: build it, or specify one with --binary")
    start_time = time.monotonic()
    with GyreCluster(binary) as cluster:
        addresses = cluster.addresses
        print(f"three nodes: {' '.join(addresses)}")
        try:
            run_tour(cluster, addresses)
        except (CheckFailed, TimeoutError) as error:
            print(f"✗ {error}\n{cluster.logs()}")
            return 1
    print(f"tour passed in {time.monotonic() - start_time:.0f} s")
    return 0


def run_tour(cluster, addresses):
    """Runs all steps in order."""
    check_all_nodes_up(addresses)
    expiry_time = time.monotonic() + TTL_SECONDS
    expect_reply(addresses[0], "OK", "set", "expiring", "v", "ex", str(TTL_SECONDS))
    write_keys(addresses[0], "healthy")
    check_one_node_killed(cluster, addresses)
    check_two_nodes_killed(cluster, addresses)
    check_restarts(cluster, addresses)
    check_expiry(addresses, expiry_time)


def check_all_nodes_up(addresses):
    """Runs SET, GET and DEL on one key, each through a different node. Also checks that a TTL set through
    one node is visible through another.
    """
    for i, address in enumerate(addresses):
        second_address, third_address = addresses[(i + 1) % 3], addresses[(i + 2) % 3]
        expect_reply(address, "OK", "set", f"k{i}", f"value {i}")
        expect_reply(second_address, f"value {i}", "get", f"k{i}")
        expect_reply(third_address, "1", "del", f"k{i}")
        expect_reply(address, "", "get", f"k{i}")
        expect_reply(address, "OK", "set", f"timed{i}", "v", "ex", "100")
        ttl = int(cli(second_address, "ttl", f"timed{i}"))
        check(97 <= ttl <= 100, f"the TTL on another node is {ttl} s, expected 97 to 100 s")
    print_passed("SET, GET, DEL and SET with EX work on all three nodes, and each node reads the others' writes")


def check_one_node_killed(cluster, addresses):
    """Kills one node, and checks that QUORUM requests succeed, even immediately after the kill."""
    cluster.kill(2)
    for address in addresses[:2]:
        verify_keys(address, "healthy")
    write_keys(addresses[0], "degraded")
    verify_keys(addresses[1], "degraded")
    expect_reply(addresses[1], "1", "incr", "counter")
    expect_reply(addresses[0], "2", "incr", "counter")
    print_passed("one node killed: every read and write at QUORUM still succeeds")


def check_two_nodes_killed(cluster, addresses):
    """Kills a second node. Checks that QUORUM requests fail with a clear error, and that requests at ONE
    still succeed for the keys that the remaining node stores.
    """
    cluster.kill(1)
    wait_until(
        "a write at QUORUM fails with UNAVAILABLE", lambda: is_unavailable(addresses[0]), DETECTION_TIMEOUT_SECONDS
    )
    reply = cli(addresses[0], "get", "healthy:0")
    check(reply.startswith("UNAVAILABLE") and "needed 2" in reply, f"a read at QUORUM returned {reply!r}")
    print_passed(f"two nodes killed: a read at QUORUM returned `{reply.strip()}`")
    commands = ["CONSISTENCY ONE"] + [f"GET degraded:{i}" for i in range(KEY_COUNT)] + ["SET alone v", "GET alone"]
    replies = cli_batch(addresses[0], commands)
    check(
        replies == ["OK", *(f"degraded {i}" for i in range(KEY_COUNT)), "OK", "v"],
        f"the requests at ONE returned {replies[:5]}…",
    )
    print_passed(
        "two nodes killed: reads and writes at ONE still succeed for the keys that the remaining node stores"
    )


def is_unavailable(address):
    """Whether a write at QUORUM fails with UNAVAILABLE."""
    return cli(address, "set", "refused", "v").startswith("UNAVAILABLE")


def check_restarts(cluster, addresses):
    """Restarts the two killed nodes, and later the whole cluster. Each time, every node must return all
    acknowledged writes, including the writes that it missed while it was down.
    """
    cluster.start(1)
    cluster.start(2)
    wait_serving(cluster, addresses)
    for address in addresses:
        verify_keys(address, "healthy")
        verify_keys(address, "degraded")
        expect_reply(address, "2", "get", "counter")
    write_keys(addresses[2], "healed")
    verify_keys(addresses[0], "healed")
    for index in range(3):
        cluster.processes[index].stop()
    print_passed("nodes restarted: every node returns all data")
    for index in range(3):
        cluster.start(index)
    wait_serving(cluster, addresses)
    for address in addresses:
        verify_keys(address, "healthy")
        verify_keys(address, "degraded")
        verify_keys(address, "healed")
    check(all(is_cluster_ready(address, 3) for address in addresses), "not every node reports a healthy cluster of three")
    print_passed("all nodes stopped with SIGTERM and restarted: no data was lost")


def wait_serving(cluster, addresses):
    """Waits until the cluster is ready, and every worker thread of every node is connected to enough replicas
    for QUORUM.
    """
    cluster.wait_ready()
    for address in addresses:
        wait_until(f"{address} serves reads at QUORUM", lambda a=address: serves_quorum(a), DETECTION_TIMEOUT_SECONDS)


def serves_quorum(address):
    """Whether every worker of the node serves QUORUM reads. A node assigns new connections to its workers in
    turn, so a series of redis-cli calls reaches all of them.
    """
    return all(cli(address, "get", "none") == "" for _ in range(2 * os.cpu_count()))


def check_expiry(addresses, expiry_time):
    """Waits until `expiry_time`, and checks that the key named `expiring` has expired on every node."""
    time.sleep(max(0.0, expiry_time - time.monotonic()) + 0.1)
    for address in addresses:
        expect_reply(address, "0", "exists", "expiring")
    print_passed(
        f"the key set with `ex {TTL_SECONDS}` has expired on every node, although the nodes were restarted"
    )


class CheckFailed(Exception):
    """A check of the tour has failed."""


def write_keys(address, prefix):
    """Writes the keys `<prefix>:0`, `<prefix>:1`, … through one connection."""
    replies = cli_batch(address, [f'SET {prefix}:{i} "{prefix} {i}"' for i in range(KEY_COUNT)])
    check(replies == ["OK"] * KEY_COUNT, f"SET {prefix}:… on {address} returned {replies[:3]}…")


def verify_keys(address, prefix):
    """Checks the values of the keys that `write_keys` has written."""
    replies = cli_batch(address, [f"GET {prefix}:{i}" for i in range(KEY_COUNT)])
    check(replies == [f"{prefix} {i}" for i in range(KEY_COUNT)], f"GET {prefix}:… on {address} returned {replies[:3]}…")


def expect_reply(address, expected, *command):
    """Runs a command, and fails unless its reply is `expected`."""
    reply = cli(address, *command)
    check(reply == expected, f"`{' '.join(command)}` on {address}: expected {expected!r}, got {reply!r}")


def cli(address, *command):
    """Runs one command with redis-cli, and returns its output."""
    return run_cli(address, list(command), None).strip()


def cli_batch(address, commands):
    """Passes `commands` to redis-cli on standard input, and returns the output lines."""
    return run_cli(address, [], "\n".join(commands) + "\n").splitlines()


def run_cli(address, command, stdin):
    host, port = split_address(address)
    result = subprocess.run(
        ["redis-cli", "-h", host, "-p", str(port), *command],
        input=stdin, capture_output=True, text=True, timeout=CLI_TIMEOUT_SECONDS, check=False,
    )  # fmt: skip
    check(not result.stderr.startswith("Could not connect"), f"{address}: {result.stderr.strip()}")
    return result.stdout


def check(condition, message):
    """Fails with `message` unless `condition` is true."""
    if not condition:
        raise CheckFailed(message)


def print_passed(message):
    """Prints a step that has passed."""
    print(f"✓ {message}", flush=True)


if __name__ == "__main__":
    sys.exit(main())
