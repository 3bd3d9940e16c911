#!/usr/bin/env python3
"""What a request costs a cluster of 1, 3, 6 and 12 nodes on this machine, and the model of docs/capacity.md beside it.

Clients ask all nodes, at fixed rates, and do not know where keys are. Segments and bytes are all that TCP carries on loopback, those of clients
included: nothing else may run. The model's two costs are fitted to one node and to three; six and twelve check it.
"""

import argparse
import os
import statistics
import sys

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from side import measure, paced, report  # noqa: E402
from side.options import positive, program  # noqa: E402
from side.systems import BINARY, Three, load  # noqa: E402

KEYS = 100_000
NODES = (1, 3, 6, 12)
TESTS = ("set", "get", "incr")
RATES = (4_000, 12_000)


def main():
    """Measures, and prints the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--binary", type=program, default=BINARY, help="gyre binary")
    parser.add_argument("--rounds", type=positive, default=3, help="runs of a second for each figure")
    options = parser.parse_args()
    found = {(*case, nodes): figures for nodes in NODES for case, figures in measured(nodes, options)}
    rows = []
    for (test, rate, nodes), figures in sorted(found.items()):
        each, own = statistics.linear_regression(*zip(*((asked(test, n), found[test, rate, n]["CPU µs"]) for n in NODES[:2])))
        row = {"test": test.upper(), "a second": rate, "nodes": nodes, "others asked": asked(test, nodes)}
        rows.append(row | figures | {"own µs": own, "each µs": each, "model µs": own + each * asked(test, nodes)})
    print(report.markdown(rows))


def asked(test, nodes):
    """How many questions go from one node to another for a request at QUORUM."""
    if nodes == 1:
        return 0.0
    return {"set": 3 - 3 / nodes, "get": 2 - 3 / nodes, "incr": 3 - 1 / nodes}[test]


def measured(nodes, options):
    """Test and rate, with their figures."""
    system = type("Cluster", (Three,), {"nodes": nodes, "flags": (*Three.flags, "--memory", "512mb")})(options.binary)

    def run(test, rate):
        before = carried()
        figures = paced.run(system.cluster.ports, system.pids, test, rate, 1.0, KEYS)
        size, segments = (after - count for after, count in zip(carried(), before))
        return {"segments": segments / rate, "bytes": size // rate, "p99 ms": figures["p99 ms"], "CPU µs": figures["CPU µs"]}

    try:
        load(system.port, KEYS, len(paced.VALUE))
        measure.wait_idle(system.pids)
        for case in ((test, rate) for test in TESTS for rate in RATES):
            yield case, report.medians([run(*case) for _ in range(options.rounds)])
    finally:
        system.stop()


def carried():
    """Bytes and packets of the loopback interface so far."""
    with open("/proc/net/dev", encoding="ascii") as lines:
        return next([int(word) for word in line.split()[1:3]] for line in lines if line.split()[0] == "lo:")


if __name__ == "__main__":
    main()
