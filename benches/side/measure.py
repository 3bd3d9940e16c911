"""One measurement: redis-benchmark against a port, and what its server processes spent meanwhile."""

import csv
import glob
import math
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

from . import ycsb

CLIENTS = 50
RUN_TIMEOUT_SECONDS = 600
IDLE_SECONDS_MAX = 20.0
IDLE_LOOK_SECONDS = 0.03
IDLE_SHARE = 0.15


def cpu_seconds(pids):
    """User and system time of `pids` so far, all threads. The clock is what clock_getcpuclockid(3) gives on Linux."""
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


def context_switches(pids):
    """Voluntary and involuntary context switches of all live threads of `pids`."""
    total = 0
    for pid in pids:
        for path in glob.glob(f"/proc/{pid}/task/*/status"):
            try:
                total += sum(int(value) for name, value in status(path) if name.endswith("ctxt_switches"))
            except (FileNotFoundError, ProcessLookupError):
                continue
    return total


def peak_bytes(pids):
    """Sum of the peak resident sizes of `pids`."""
    peaks = [value for pid in pids for name, value in status(f"/proc/{pid}/status") if name == "VmHWM"]
    return sum(int(peak.split()[0]) * 1024 for peak in peaks)


def status(path):
    """Name and value of each line of a /proc status file."""
    with open(path, encoding="ascii", errors="replace") as lines:
        return [(name, value.strip()) for name, _, value in (line.partition(":") for line in lines)]


def wait_idle(pids):
    """Waits until `pids` together use little CPU, so that the work one test left behind is not the next one's.

    Gives up after IDLE_SECONDS_MAX: then the measurement goes ahead as it is.
    """
    deadline = time.monotonic() + IDLE_SECONDS_MAX
    while time.monotonic() < deadline:
        before = cpu_seconds(pids)
        time.sleep(IDLE_LOOK_SECONDS)
        if cpu_seconds(pids) - before < IDLE_SHARE * IDLE_LOOK_SECONDS:
            return


# Redis-benchmark's own tests of LRANGE push as often as they read before, and so make another list each time.
RANGES = {"lrange_100": 99, "lrange_300": 299, "lrange_500": 449, "lrange_600": 599}
# Where a request does the work of many there are fewer.
WEIGHTS = dict.fromkeys(RANGES, 15) | dict.fromkeys(ycsb.WORKLOADS, 2) | {"mset": 5}


def run(port, pids, test, pipeline, requests, keys, value_bytes, flags=()):
    """Runs one test of redis-benchmark; answers its figures and the servers' costs. `keys` is 0 for a single one."""
    name = test.split()[0]
    requests //= WEIGHTS.get(name, 1)
    if name in ycsb.WORKLOADS:
        return mixed(port, pids, requests, pipeline, ycsb.WORKLOADS[name])
    what = f"lrange mylist 0 {RANGES[name]}".split() if name in RANGES else ["-t", name]
    return benchmark(port, pids, requests, keys, [*flags, "-d", str(value_bytes), "-P", str(pipeline), *what])


def mixed(port, pids, requests, pipeline, workload):
    """Runs the commands of a workload side by side. It takes as long as the slowest; latencies are the worst."""
    def part(share, command):
        what = ["-P", str(pipeline), *command]
        run = benchmark(port, pids, round(requests * share), ycsb.RECORDS, what, math.ceil(CLIENTS * share))
        costs = {name: value * share for name, value in run.items() if name.endswith("per_million")}
        return run | costs | {"rps": run["rps"] / share}

    with ThreadPoolExecutor() as pool:
        parts = list(pool.map(part, *zip(*workload)))
    return {name: (min if name == "rps" else max)(part[name] for part in parts) for name in parts[0]}


def benchmark(port, pids, requests, keys, what, clients=CLIENTS):
    """Runs redis-benchmark with the options, or the command, that `what` are."""
    command = ["redis-benchmark", "-p", str(port), "-c", str(clients), "-n", str(requests), "--csv"]
    command += ["-r", str(keys)] if keys else []
    command += what
    cpu, switches = cpu_seconds(pids), context_switches(pids)
    done = subprocess.run(command, capture_output=True, text=True, timeout=RUN_TIMEOUT_SECONDS, check=False)
    cpu, switches = cpu_seconds(pids) - cpu, context_switches(pids) - switches
    row = figures(done.stdout)
    # It says what is wrong, and ends well.
    if done.returncode != 0 or row is None or "Error from server" in done.stdout + done.stderr:
        raise RuntimeError(f"{' '.join(command)} failed: {done.stdout[-500:]} {done.stderr[-500:]}")
    millions = requests / 1e6
    return {
        "rps": float(row["rps"]),
        "p50_ms": float(row["p50_latency_ms"]),
        "p99_ms": float(row["p99_latency_ms"]),
        "cpu_seconds_per_million": cpu / millions,
        "context_switches_per_million": switches / millions,
    }


def figures(text):
    """The last row of redis-benchmark's CSV: that of the test that was asked for."""
    lines = [line for line in text.splitlines() if line.startswith('"')]
    return next(reversed(list(csv.DictReader(lines))), None)
