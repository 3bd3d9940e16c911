"""The runner for redis-benchmark: short runs of its main tests. Each run must exit with status 0 and print no errors.

A runner is a program that runs test cases with one client (see `compat/README.md`). Each case receives a `job`
(`harness.runner.Job`), which holds the settings of the run: for example, `job.entry` is the address of the
node to connect to, and `job.many` is the number of keys or commands in bulk cases.
"""

import subprocess

from harness.resp import split_address
from harness.runner import run

TESTS = "ping,set,get,incr,mset"
RESULT_NAMES = ["PING_INLINE", "PING_MBULK", "SET", "GET", "INCR", "MSET (10 keys)"]
"""The names under which redis-benchmark reports the results of `TESTS`."""
TIMEOUT_SECONDS = 35


def benchmark(address, requests, *options):
    """Runs redis-benchmark and fails if it prints an error or a warning, or omits the result of a selected test."""
    host, port = split_address(address)
    command = ["redis-benchmark", "-h", host, "-p", str(port), "-n", str(requests), "-q", "--csv"]
    command += ["-r", "1000", *options]
    result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False)
    text = result.stdout + result.stderr
    if result.returncode != 0:
        raise AssertionError(f"status {result.returncode}: {text[-300:]}")
    for line in text.splitlines():
        if "error" in line.lower() or "WARNING" in line:
            raise AssertionError(f"redis-benchmark reported: {line}")
    measured = [line.split('","')[0].strip('"') for line in result.stdout.splitlines() if line.startswith('"')]
    expected = ["test"] + [name for name in RESULT_NAMES if is_selected(name, options)]
    if measured != expected:  # "test" is the CSV header
        raise AssertionError(f"measured {measured}, expected {expected}")


def is_selected(name, options):
    """Whether the `-t` option selects the test `name`."""
    tests = options[options.index("-t") + 1].split(",")
    return name.split("_")[0].split(" ")[0].lower() in tests


def base_request_count(job):
    """The number of requests per test, which each case scales up or down."""
    return job.many


def plain(job):
    """The defaults of redis-benchmark: fifty connections, each sending one request at a time."""
    benchmark(job.entry, base_request_count(job) // 2, "-t", TESTS)


def pipelined(job):
    """Pipelines of sixteen requests."""
    benchmark(job.entry, base_request_count(job) * 2, "-t", TESTS, "-P", "16")


def resp3(job):
    """Connections that use RESP3."""
    benchmark(job.entry, base_request_count(job) // 2, "-t", TESTS, "-3")


def threads(job):
    """Two client threads."""
    benchmark(job.entry, base_request_count(job) // 2, "-t", TESTS, "--threads", "2")


def cluster(job):
    """Cluster mode, which discovers the nodes with CLUSTER NODES. PING and MSET are not run in this mode."""
    benchmark(job.cluster_entry, base_request_count(job) // 2, "-t", "set,get,incr", "--cluster")


run({
    "bench": plain, "bench-p16": pipelined, "bench-resp3": resp3, "bench-threads": threads,
    "bench-cluster": cluster,
})  # fmt: skip
