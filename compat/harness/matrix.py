"""The test matrix: which client runs which test cases, and how its runner is started.

A *runner* is a program that runs the cases with one client library. compat/README.md describes the cases.
"""

import os
import sys
from dataclasses import dataclass

from harness import packages

CLIENTS_DIR = os.path.join(packages.COMPAT_DIR, "clients")
NODEJS_DIR = os.path.join(packages.COMPAT_DIR, "node")

# The names of the cases. The shared cases are `COMMON_CASES`, which both standalone and cluster clients run,
# and `STANDALONE_CASES`, which only standalone clients run. A client runs `CLI_CASES`, `PUBSUB_CASES` or
# `BENCHMARK_CASES` only if it lists them in `extra_cases`.
COMMON_CASES = [
    "connect", "set", "strings", "collections", "binary", "empty", "unicode", "1mib", "64mib", "pipeline",
    "expiry", "counters", "mget-mset", "del-exists", "scan", "errors", "unknown", "reconnect",
]  # fmt: skip
STANDALONE_CASES = ["databases", "nodes"]
CLI_CASES = ["resp3", "follow", "formats", "bigkeys", "memkeys", "stat", "latency", "terminal"]
PUBSUB_CASES = ("pubsub",)
BENCHMARK_CASES = ["bench", "bench-p16", "bench-resp3", "bench-threads", "bench-cluster"]

# The cases that `run.py --quick` skips.
SLOW_CASES = {"64mib"}


@dataclass(frozen=True)
class Client:
    """A client library, or one mode of a library.

    `runner` is the file name of the client's runner, and `runtime` says how to start it: `python` uses the
    current interpreter, `venv` uses a virtual environment with the client packages, `node` uses Node.js, and
    `rust` builds the Rust runner. `is_cluster` is true for a Redis Cluster client. `extra_cases` lists the
    cases that this client runs in addition to the shared ones. redis-benchmark is an exception: it runs only
    its `extra_cases`.
    """

    name: str
    runtime: str
    runner: str
    is_cluster: bool = False
    extra_cases: tuple = ()

    @property
    def cases(self):
        """The cases this client runs, in order."""
        if self.runner == "redis_benchmark.py":
            return list(self.extra_cases)
        shared_cases = COMMON_CASES if self.is_cluster else COMMON_CASES + STANDALONE_CASES
        return shared_cases + list(self.extra_cases)

    def command(self):
        """Returns the runner's command line and environment. Installs the runner's packages if necessary."""
        if self.runtime == "rust":
            return [packages.rust_runner()], {}
        if self.runtime == "node":
            return ["node", os.path.join(NODEJS_DIR, self.runner)], {"NODE_PATH": packages.node_path()}
        interpreter = packages.python() if self.runtime == "venv" else sys.executable
        return [interpreter, "-B", os.path.join(CLIENTS_DIR, self.runner)], {"PYTHONPATH": packages.COMPAT_DIR}


CLIENTS = [
    Client("redis-cli", "python", "redis_cli.py", extra_cases=tuple(CLI_CASES)),
    Client("redis-benchmark", "python", "redis_benchmark.py", extra_cases=tuple(BENCHMARK_CASES)),
    Client("redis-py-resp2", "venv", "redis_py.py", extra_cases=PUBSUB_CASES),
    Client("redis-py-resp3", "venv", "redis_py.py", extra_cases=PUBSUB_CASES),
    Client("redis-py-asyncio", "venv", "redis_py.py", extra_cases=PUBSUB_CASES),
    Client("redis-py-cluster", "venv", "redis_py.py", is_cluster=True),
    Client("redis-py-cluster-asyncio", "venv", "redis_py.py", is_cluster=True),
    Client("glide", "venv", "glide_runner.py"),
    Client("glide-cluster", "venv", "glide_runner.py", is_cluster=True),
    Client("node-redis", "node", "node_redis.js", extra_cases=PUBSUB_CASES),
    Client("node-redis-resp2", "node", "node_redis.js", extra_cases=PUBSUB_CASES),
    Client("node-redis-cluster", "node", "node_redis.js", is_cluster=True),
    Client("ioredis", "node", "ioredis.js", extra_cases=PUBSUB_CASES),
    Client("ioredis-cluster", "node", "ioredis.js", is_cluster=True),
    Client("redis-rs", "rust", "gyre-compat"),
    Client("redis-rs-async", "rust", "gyre-compat"),
    Client("redis-rs-cluster", "rust", "gyre-compat", is_cluster=True),
    Client("redis-rs-cluster-async", "rust", "gyre-compat", is_cluster=True),
    Client("fred", "rust", "gyre-compat"),
    Client("fred-resp3", "rust", "gyre-compat"),
    Client("fred-cluster", "rust", "gyre-compat", is_cluster=True),
]
