"""Generates load at a fixed rate, using the client in paced.c, which is open-loop: it does not wait for replies."""

import functools
import os
import subprocess
import tempfile

from . import client, measure

VALUE = "x" * 64
# The command of each test. These are the commands that redis-benchmark sends in its tests of the same names.
# The client replaces `__rand_int__` with a random number.
COMMANDS = {
    "set": f"SET key:__rand_int__ {VALUE}",
    "get": "GET key:__rand_int__",
    "incr": "INCR counter:__rand_int__",
    "lpush": f"LPUSH mylist {VALUE}",
    "lrange_100": "LRANGE mylist 0 99",
    "lpop": "LPOP mylist",
    "sadd": "SADD myset element:__rand_int__",
    "spop": "SPOP myset",
    "hset": f"HSET myhash element:__rand_int__ {VALUE}",
    "zadd": "ZADD myzset __rand_int__ element:__rand_int__",
    "zpopmin": "ZPOPMIN myzset",
    "mset": "MSET" + f" key:__rand_int__ {VALUE}" * 10,
}


@functools.cache
def build_client(name):
    """Compiles the C program `name` once, into a temporary directory that is deleted at exit. Returns that directory."""
    directory = tempfile.TemporaryDirectory(prefix="gyre-bench-")
    source = os.path.join(os.path.dirname(__file__), f"{name}.c")
    subprocess.run(["cc", "-O2", "-Wall", "-o", os.path.join(directory.name, name), source], check=True)
    return directory


def run_test(ports, pids, test, rate, seconds, key_count):
    """Sends the command of `test` for `seconds` seconds, at `rate` requests per second, spread over `ports`.

    Each request chooses randomly among `key_count` keys or elements. Returns latency percentiles, and the CPU time
    that the processes `pids` used per request.
    """
    request_count, request = round(rate * seconds), client.encode_command(*COMMANDS[test].split()).decode()
    command = [os.path.join(build_client("paced").name, "paced"), *map(str, (round(rate), request_count, key_count, request, *ports))]
    cpu_before = measure.cpu_seconds(pids)
    latencies = map(float, subprocess.check_output(command, timeout=measure.RUN_TIMEOUT_SECONDS).split())
    cpu_us = (measure.cpu_seconds(pids) - cpu_before) / request_count * 1e6
    return dict(zip(("p50 ms", "p99 ms", "p99.9 ms", "CPU µs"), (*latencies, cpu_us)))
