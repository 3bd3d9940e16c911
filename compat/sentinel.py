#!/usr/bin/env python3
"""Runs the Sentinel clients of redis-py, ioredis and node-redis while each node is killed in turn."""

import argparse
import contextlib
import os
import sys

sys.dont_write_bytecode = True

from harness import packages  # noqa: E402
from harness.resp import Resp, RespError, wait_until  # noqa: E402
from harness.servers import READY_SECONDS, GyreCluster, Process  # noqa: E402

# Each program increments the key with its name. A command that is in flight during a crash may fail.
REDIS_PY = """
import contextlib, sys, time, redis
client = redis.Sentinel([("127.0.0.1", int(port)) for port in sys.argv[1:]], socket_timeout=5).master_for("mymaster")
for _ in range(30_000):
    with contextlib.suppress(redis.RedisError):
        client.incr("redis-py")
    time.sleep(0.01)
"""
NODE = """
const nodes = process.argv.slice(1).map(port => ({host: "127.0.0.1", port: Number(port)}));
async function count(client, key) {
  for (let round = 0; round < 30000; round++) {
    await client.incr(key).catch(console.log);
    await new Promise(resolve => setTimeout(resolve, 10));
  }
  process.exit();
}
count(new (require("ioredis"))({sentinels: nodes, name: "mymaster", failoverDetector: true}).on("error", console.log), "ioredis");
const client = require("redis").createSentinel({sentinelRootNodes: nodes, name: "mymaster"}).on("error", console.log);
client.connect().then(() => count(client, "node-redis"));
"""


def wait_for_progress(address):
    """Waits until each client has made more increments."""
    with Resp(address, READY_SECONDS) as node:
        for key in ("redis-py", "ioredis", "node-redis"):
            seen = set()

            def has_progressed(key=key, seen=seen):
                with contextlib.suppress(RespError):
                    seen.add(node.call("GET", key))
                return len(seen) > 5

            wait_until(f"{key} writes", has_progressed, READY_SECONDS)


def main():
    """Raises an exception if a client does not recover."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", required=True, help="gyre binary to start")
    with GyreCluster(parser.parse_args().binary) as cluster, contextlib.ExitStack() as stack:
        for command in ([packages.python(), "-c", REDIS_PY], ["node", "-e", NODE]):
            log = os.path.join(cluster.directory, "clients.log")
            stack.callback(Process([*command, *map(str, cluster.ports)], log, {"NODE_PATH": packages.node_path()}).stop)
        for index in range(3):
            wait_for_progress(cluster.addresses[index])
            cluster.kill(index)
            wait_for_progress(cluster.addresses[index - 1])
            cluster.start(index)
            cluster.wait_ready()
    print("ok      Sentinel clients survive the loss of each node")


if __name__ == "__main__":
    main()
