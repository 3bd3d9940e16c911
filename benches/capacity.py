#!/usr/bin/env python3
"""Measures the cost of a request on clusters of 1, 3, 6 and 12 local nodes, and compares it with the model in docs/capacity.md.

Clients send requests to all nodes at fixed rates, regardless of which nodes store a request's key. The output
columns "segments" (TCP segments) and "bytes" are averages per request. They count all traffic on the loopback
interface, including the clients' traffic, so the machine must be otherwise idle.

The model predicts the CPU time of a request from two parameters: a fixed cost on the coordinator, and a cost
for each request to a peer. The formula in docs/capacity.md calls them `fixed_cost` and `peer_cost`.
The parameters are fitted to the measurements on 1 and 3 nodes, so the measurements on 6 and 12 nodes test the
prediction.
"""

import argparse
import os
import statistics
import sys

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from side import measure, paced, report  # noqa: E402
from side.options import positive_int, executable  # noqa: E402
from side.systems import DEFAULT_BINARY, ThreeNodes, load_keys  # noqa: E402

KEY_COUNT = 100_000
CLUSTER_SIZES = (1, 3, 6, 12)
TESTS = ("set", "get", "incr")
# Request rates, in requests per second.
RATES = (4_000, 12_000)


def main():
    """Runs the benchmark and prints a Markdown table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--binary", type=executable, default=DEFAULT_BINARY, help="gyre binary")
    parser.add_argument("--rounds", type=positive_int, default=3, help="number of one-second runs per measurement")
    options = parser.parse_args()
    results = {(*case, nodes): stats for nodes in CLUSTER_SIZES for case, stats in measure_cluster(nodes, options)}
    rows = []
    for (test, rate, nodes), stats in sorted(results.items()):
        # Fit the model's two parameters to the two smallest clusters.
        points = ((mean_peer_requests(test, n), results[test, rate, n]["CPU µs"]) for n in CLUSTER_SIZES[:2])
        peer_request_us, fixed_us = statistics.linear_regression(*zip(*points))
        row = {"test": test.upper(), "requests/s": rate, "nodes": nodes, "peer requests": mean_peer_requests(test, nodes)}
        predicted_us = fixed_us + peer_request_us * mean_peer_requests(test, nodes)
        parameters = {"fixed µs (`fixed_cost`)": fixed_us, "µs per peer request (`peer_cost`)": peer_request_us}
        rows.append(row | stats | parameters | {"predicted CPU µs": predicted_us})
    print(report.markdown_table(rows))


def mean_peer_requests(test, nodes):
    """Returns the average number of node-to-node requests that one client request causes at QUORUM."""
    if nodes == 1:
        return 0.0
    # A SET goes to all three replicas, and a GET to two of them. With probability `3 / nodes` the coordinator
    # is itself a replica, which saves one request. An INCR is forwarded to the key's primary, which sends a
    # request to each of the other two replicas. With probability `1 / nodes` the coordinator is itself the
    # primary, so the INCR need not be forwarded.
    return {"set": 3 - 3 / nodes, "get": 2 - 3 / nodes, "incr": 3 - 1 / nodes}[test]


def measure_cluster(nodes, options):
    """Starts a cluster of `nodes` nodes, and yields `((test, rate), median stats)` for each test and rate."""
    # Use the three-node configuration `ThreeNodes`, but with a different number of nodes and a memory limit.
    system = type("Cluster", (ThreeNodes,), {"node_count": nodes, "server_flags": (*ThreeNodes.server_flags, "--memory", "512mb")})(options.binary)

    def run(test, rate):
        before = loopback_traffic()
        stats = paced.run_test(system.cluster.ports, system.pids, test, rate, 1.0, KEY_COUNT)
        byte_count, segments = (end - start for end, start in zip(loopback_traffic(), before))
        return {"segments": segments / rate, "bytes": byte_count // rate, "p99 ms": stats["p99 ms"], "CPU µs": stats["CPU µs"]}

    try:
        load_keys(system.port, KEY_COUNT, len(paced.VALUE))
        measure.wait_until_idle(system.pids)
        for case in ((test, rate) for test in TESTS for rate in RATES):
            yield case, report.medians([run(*case) for _ in range(options.rounds)])
    finally:
        system.stop()


def loopback_traffic():
    """Returns the byte and packet counters of the loopback interface."""
    with open("/proc/net/dev", encoding="ascii") as lines:
        return next([int(field) for field in line.split()[1:3]] for line in lines if line.split()[0] == "lo:")


if __name__ == "__main__":
    main()
