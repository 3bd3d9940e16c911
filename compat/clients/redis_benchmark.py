"""The runner for redis-benchmark.

Each case briefly runs some of the benchmarks that are built into the tool, which calls them "tests".
redis-benchmark must exit with status 0 and print no errors.

A runner is a program that runs test cases with one client (see `compat/README.md`). Each case receives a `job`
(`harness.runner.Job`), which holds the settings of the run: for example, `job.entry` is the address of the
node to connect to, and `job.item_count` determines how many requests are sent.
"""

import subprocess

from harness.resp import split_address
from harness.runner import run

TESTS = "ping,set,get,incr,mset"
RESULT_NAMES = ["PING_INLINE", "PING_MBULK", "SET", "GET", "INCR", "MSET (10 keys)"]
"""The names under which redis-benchmark reports the results of `TESTS`."""
TIMEOUT_SECONDS = 35


def run_benchmark(address, request_count, *options):
    """Runs redis-benchmark and fails if it prints an error or a warning, or omits the result of a selected test."""
    host, port = split_address(address)
    command = ["redis-benchmark", "-h", host, "-p", str(port), "-n", str(request_count), "-q", "--csv"]
    command += ["-r", "1000", *options]
    result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False)
    output = result.stdout + result.stderr
    if result.returncode != 0:
        raise AssertionError(f"redis-benchmark exited with status {result.returncode}: {output[-300:]}")
    for line in output.splitlines():
        if "error" in line.lower() or "WARNING" in line:
            raise AssertionError(f"redis-benchmark reported: {line}")
    reported_names = [line.split('","')[0].strip('"') for line in result.stdout.splitlines() if line.startswith('"')]
    expected_names = ["test"] + [name for name in RESULT_NAMES if is_selected(name, options)]
    if reported_names != expected_names:  # "test" is the CSV header
        raise AssertionError(f"redis-benchmark reported results for {reported_names}, expected {expected_names}")


def is_selected(name, options):
    """Whether the `-t` option in `options` selects the test whose result is reported under `name`."""
    tests = options[options.index("-t") + 1].split(",")
    return name.split("_")[0].split(" ")[0].lower() in tests


def base_request_count(job):
    """The base number of requests per test. The pipelined case sends twice this number, and the other cases
    send half of it.
    """
    return job.item_count


def default_options_case(job):
    """The defaults of redis-benchmark: fifty connections, each sending one request at a time."""
    run_benchmark(job.entry, base_request_count(job) // 2, "-t", TESTS)


def pipelined_case(job):
    """Pipelines of sixteen requests."""
    run_benchmark(job.entry, base_request_count(job) * 2, "-t", TESTS, "-P", "16")


def resp3_case(job):
    """Connections that use RESP3."""
    run_benchmark(job.entry, base_request_count(job) // 2, "-t", TESTS, "-3")


def threads_case(job):
    """Two client threads."""
    run_benchmark(job.entry, base_request_count(job) // 2, "-t", TESTS, "--threads", "2")


def cluster_case(job):
    """Cluster mode, in which redis-benchmark discovers the nodes with CLUSTER NODES.

    This case runs only the SET, GET and INCR tests.
    """
    run_benchmark(job.cluster_entry, base_request_count(job) // 2, "-t", "set,get,incr", "--cluster")


run({
    "bench": default_options_case, "bench-p16": pipelined_case, "bench-resp3": resp3_case,
    "bench-threads": threads_case, "bench-cluster": cluster_case,
})  # fmt: skip
