"""Runs redis-benchmark against a port, and measures the resources that the server processes use meanwhile."""

import csv
import glob
import math
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

from . import ycsb

CLIENTS = 50
RUN_TIMEOUT_SECONDS = 600
# `wait_until_idle` waits at most `IDLE_WAIT_SECONDS_MAX`. Processes count as idle once they use less than
# `IDLE_CPU_FRACTION` of one core during an interval of `IDLE_SAMPLE_SECONDS`.
IDLE_WAIT_SECONDS_MAX = 20.0
IDLE_SAMPLE_SECONDS = 0.03
IDLE_CPU_FRACTION = 0.15


def cpu_seconds(pids):
    """Returns the total user and system CPU time of the processes `pids`, in seconds."""
    # `~pid << 3 | 2` is the ID of the process's CPU-time clock, as clock_getcpuclockid(3) computes it on
    # Linux.
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


def context_switches(pids):
    """Returns the number of voluntary and involuntary context switches of all live threads of `pids`."""
    total = 0
    for pid in pids:
        for path in glob.glob(f"/proc/{pid}/task/*/status"):
            try:
                total += sum(int(value) for name, value in read_proc_status(path) if name.endswith("ctxt_switches"))
            except (FileNotFoundError, ProcessLookupError):
                continue
    return total


def peak_memory_bytes(pids):
    """Returns the sum of the peak resident memory sizes of the processes `pids`, in bytes."""
    peaks = [value for pid in pids for name, value in read_proc_status(f"/proc/{pid}/status") if name == "VmHWM"]
    return sum(int(peak.split()[0]) * 1024 for peak in peaks)


def read_proc_status(path):
    """Parses a /proc status file into (name, value) pairs."""
    with open(path, encoding="ascii", errors="replace") as lines:
        return [(name, value.strip()) for name, _, value in (line.partition(":") for line in lines)]


def wait_until_idle(pids):
    """Waits until the processes `pids` are idle, so that background work from one test does not distort the next.

    Returns after `IDLE_WAIT_SECONDS_MAX` even if the processes are still busy.
    """
    deadline = time.monotonic() + IDLE_WAIT_SECONDS_MAX
    while time.monotonic() < deadline:
        before = cpu_seconds(pids)
        time.sleep(IDLE_SAMPLE_SECONDS)
        if cpu_seconds(pids) - before < IDLE_CPU_FRACTION * IDLE_SAMPLE_SECONDS:
            return


# The last list index that each LRANGE test reads. (`lrange_500` reads 450 elements, as in older versions of
# redis-benchmark.) The benchmarks send plain LRANGE commands instead of using redis-benchmark's built-in
# LRANGE tests. A built-in test starts by pushing as many elements as it will send requests, so the list would
# grow with every run.
LRANGE_LAST_INDEXES = {"lrange_100": 99, "lrange_300": 299, "lrange_500": 449, "lrange_600": 599}
# For a test whose requests are expensive, the number of requests is divided by the value given here.
REQUEST_DIVISORS = dict.fromkeys(LRANGE_LAST_INDEXES, 15) | dict.fromkeys(ycsb.WORKLOADS, 2) | {"mset": 5}


def run_test(port, pids, test, pipeline, requests, key_count, value_bytes, client_flags=()):
    """Runs one redis-benchmark test, and returns its results and the servers' resource use.

    The test chooses randomly among `key_count` keys, or uses a single key if `key_count` is 0. `pipeline` is
    the pipeline depth, and `client_flags` are additional options for redis-benchmark.
    """
    # Drop the suffix " 1", which marks the single-key variant of a test.
    name = test.split()[0]
    requests //= REQUEST_DIVISORS.get(name, 1)
    if name in ycsb.WORKLOADS:
        return run_ycsb_workload(port, pids, requests, pipeline, ycsb.WORKLOADS[name])
    args = f"lrange mylist 0 {LRANGE_LAST_INDEXES[name]}".split() if name in LRANGE_LAST_INDEXES else ["-t", name]
    return run_redis_benchmark(port, pids, requests, key_count, [*client_flags, "-d", str(value_bytes), "-P", str(pipeline), *args])


def run_ycsb_workload(port, pids, requests, pipeline, workload):
    """Runs a YCSB workload, with one concurrent redis-benchmark process for each of its commands.

    Each process sends only its command's share of the requests. To estimate the throughput of the whole
    workload, the process's throughput is divided by that share. Likewise, its costs (the servers' CPU time
    and context switches per million requests) are multiplied by the share. Each process thus gives one
    estimate. The function returns the worst values among them: the lowest throughput, the highest costs and
    the highest latencies.
    """
    def run_command(share, command):
        args = ["-P", str(pipeline), *command]
        result = run_redis_benchmark(port, pids, round(requests * share), ycsb.RECORD_COUNT, args, math.ceil(CLIENTS * share))
        costs = {name: value * share for name, value in result.items() if name.endswith("per_million")}
        return result | costs | {"rps": result["rps"] / share}

    with ThreadPoolExecutor() as pool:
        results = list(pool.map(run_command, *zip(*workload)))
    return {name: (min if name == "rps" else max)(result[name] for result in results) for name in results[0]}


def run_redis_benchmark(port, pids, requests, key_count, args, clients=CLIENTS):
    """Runs redis-benchmark with `args`, which are additional options or a command.

    Returns the throughput ("rps", requests per second), the latencies, and the CPU time and context switches
    of the server processes `pids` per million requests.
    """
    command = ["redis-benchmark", "-p", str(port), "-c", str(clients), "-n", str(requests), "--csv"]
    command += ["-r", str(key_count)] if key_count else []
    command += args
    cpu_before, switches_before = cpu_seconds(pids), context_switches(pids)
    result = subprocess.run(command, capture_output=True, text=True, timeout=RUN_TIMEOUT_SECONDS, check=False)
    cpu_used_seconds, switches = cpu_seconds(pids) - cpu_before, context_switches(pids) - switches_before
    row = parse_csv(result.stdout)
    # redis-benchmark can exit with status 0 after an error reply, so check its output too.
    if result.returncode != 0 or row is None or "Error from server" in result.stdout + result.stderr:
        raise RuntimeError(f"{' '.join(command)} failed: {result.stdout[-500:]} {result.stderr[-500:]}")
    million_requests = requests / 1e6
    return {
        "rps": float(row["rps"]),
        "p50_ms": float(row["p50_latency_ms"]),
        "p99_ms": float(row["p99_latency_ms"]),
        "cpu_seconds_per_million": cpu_used_seconds / million_requests,
        "context_switches_per_million": switches / million_requests,
    }


def parse_csv(text):
    """Returns the last row of redis-benchmark's CSV output, or None if the output has no rows.

    The last row is the result of the requested test. Any earlier rows are from steps that prepare the test.
    """
    lines = [line for line in text.splitlines() if line.startswith('"')]
    return next(reversed(list(csv.DictReader(lines))), None)
