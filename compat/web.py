#!/usr/bin/env python3
"""Tests a node's HTTP API against the OpenAPI document that the node serves.

The tool schemathesis generates valid and invalid requests from that document. The script exits with a
non-zero status if a response does not match the document, or if the node exits during the test.
"""

import argparse
import os
import subprocess
import sys
import tempfile

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from harness import packages  # noqa: E402
from harness.servers import GyreCluster, free_ports  # noqa: E402

ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
TIMEOUT_SECONDS = 300


def main():
    """Runs schemathesis against one node."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    default_binary = os.environ.get("GYRE_BINARY") or os.path.join(ROOT, "target", "release", "gyre")
    parser.add_argument("--binary", default=default_binary, help="gyre binary (default: %(default)s)")
    parser.add_argument("--examples", type=int, default=40, help="number of requests per API operation (default: %(default)s)")
    options = parser.parse_args()
    schemathesis = os.path.join(os.path.dirname(packages.python()), "schemathesis")
    [port] = free_ports(1)
    command = [
        schemathesis, "run", f"http://127.0.0.1:{port}/openapi.json",
        "--seed", "1", "--max-examples", str(options.examples),
        "--phases", "examples,coverage,fuzzing", "--continue-on-failure",
        # The `positive_data_acceptance` check is excluded, because it expects every well-formed request to
        # succeed. The node correctly rejects some well-formed requests, such as one with `If-Match` for a
        # missing key.
        "--exclude-checks", "positive_data_acceptance",
    ]  # fmt: skip
    with (
        GyreCluster(options.binary, nodes=1, extra_flags=("--http-port", str(port))) as cluster,
        tempfile.TemporaryDirectory() as directory,
    ):
        result = subprocess.run(command, cwd=directory, timeout=TIMEOUT_SECONDS, check=False)
        return result.returncode if cluster.processes[0].running() else 1


if __name__ == "__main__":
    sys.exit(main())
