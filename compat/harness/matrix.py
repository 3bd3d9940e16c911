"""The test matrix: which client runs which test cases, and how its runner is started.

A *runner* is a program that runs the cases with one client library. compat/README.md describes the cases.
"""

import os
import sys
from dataclasses import dataclass

from harness import packages

CLIENTS = os.path.join(packages.COMPAT_DIR, "clients")
NODE = os.path.join(packages.COMPAT_DIR, "node")

# The names of the cases. `COMMON` and `STANDALONE_ONLY` are shared by the clients. `CLI`, `PUBSUB` and
# `BENCHMARK` are run only by the clients that list them in `own_cases`.
COMMON = [
    "connect", "set", "strings", "collections", "binary", "empty", "unicode", "1mib", "64mib", "pipeline",
    "expiry", "counters", "mget-mset", "del-exists", "scan", "errors", "unknown", "reconnect",
]  # fmt: skip
STANDALONE_ONLY = ["databases", "nodes"]
CLI = ["resp3", "follow", "formats", "bigkeys", "memkeys", "stat", "latency", "terminal"]
PUBSUB = ("pubsub",)
BENCHMARK = ["bench", "bench-p16", "bench-resp3", "bench-threads", "bench-cluster"]

# The cases that `run.py --quick` skips.
SLOW = {"64mib"}


@dataclass(frozen=True)
class Client:
    """A client library, or one mode of a library.

    `runtime` says how to start `runner`: `python` uses the current interpreter, `venv` uses a virtual
    environment with the client packages, `node` uses Node.js, and `rust` builds the Rust runner. `cluster` is
    true for a Redis Cluster client. `own_cases` lists the cases that this client runs in addition to the
    shared ones. redis-benchmark is an exception: it runs only its `own_cases`.
    """

    name: str
    runtime: str
    runner: str
    cluster: bool = False
    own_cases: tuple = ()

    @property
    def cases(self):
        """The cases this client runs, in order."""
        if self.runner == "redis_benchmark.py":
            return list(self.own_cases)
        shared = COMMON if self.cluster else COMMON + STANDALONE_ONLY
        return shared + list(self.own_cases)

    def command(self):
        """Returns the runner's command line and environment. Installs the runner's packages if necessary."""
        if self.runtime == "rust":
            return [packages.rust_runner()], {}
        if self.runtime == "node":
            return ["node", os.path.join(NODE, self.runner)], {"NODE_PATH": packages.node_path()}
        interpreter = packages.python() if self.runtime == "venv" else sys.executable
        return [interpreter, "-B", os.path.join(CLIENTS, self.runner)], {"PYTHONPATH": packages.COMPAT_DIR}


ALL = [
    Client("redis-cli", "python", "redis_cli.py", own_cases=tuple(CLI)),
    Client("redis-benchmark", "python", "redis_benchmark.py", own_cases=tuple(BENCHMARK)),
    Client("redis-py-resp2", "venv", "redis_py.py", own_cases=PUBSUB),
    Client("redis-py-resp3", "venv", "redis_py.py", own_cases=PUBSUB),
    Client("redis-py-asyncio", "venv", "redis_py.py", own_cases=PUBSUB),
    Client("redis-py-cluster", "venv", "redis_py.py", cluster=True),
    Client("redis-py-cluster-asyncio", "venv", "redis_py.py", cluster=True),
    Client("glide", "venv", "glide_runner.py"),
    Client("glide-cluster", "venv", "glide_runner.py", cluster=True),
    Client("node-redis", "node", "node_redis.js", own_cases=PUBSUB),
    Client("node-redis-resp2", "node", "node_redis.js", own_cases=PUBSUB),
    Client("node-redis-cluster", "node", "node_redis.js", cluster=True),
    Client("ioredis", "node", "ioredis.js", own_cases=PUBSUB),
    Client("ioredis-cluster", "node", "ioredis.js", cluster=True),
    Client("redis-rs", "rust", "gyre-compat"),
    Client("redis-rs-async", "rust", "gyre-compat"),
    Client("redis-rs-cluster", "rust", "gyre-compat", cluster=True),
    Client("redis-rs-cluster-async", "rust", "gyre-compat", cluster=True),
    Client("fred", "rust", "gyre-compat"),
    Client("fred-resp3", "rust", "gyre-compat"),
    Client("fred-cluster", "rust", "gyre-compat", cluster=True),
]
