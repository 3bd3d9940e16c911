#!/usr/bin/env python3
"""Measures Gyre on data that is far larger than its memory.

  node      one node: load rate, write amplification, restart time, read latency and resident memory
  cluster   three nodes: anti-entropy, hinted handoff, and the join of a fourth node
  kvrocks   pipelined GET on ten times as much data as the caches hold, in rounds that alternate with Kvrocks

Keys have 14 bytes, and values are 64 random hexadecimal digits. The default sizes need 25 GB in the temporary directory.
"""

import argparse
import contextlib
import os
import pathlib
import random
import signal
import statistics
import subprocess
import sys
import time

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from side import client, measure, systems  # noqa: E402
from side.options import executable, positive_int  # noqa: E402
from side.systems import GyreCluster, Resp, wait_until  # noqa: E402
from side.workloads import KEY, Workload  # noqa: E402

KEY_BYTES, VALUE_BYTES = 14, 64
BATCH_KEYS = 10_000
TIMEOUT_SECONDS = 3_600


def load(port, key_count):
    """Writes the keys from 0 to `key_count`, rounded up to whole batches. Returns the keys per second."""
    commands = (("SET", f"s:########{index:04}", random.randbytes(VALUE_BYTES // 2).hex()) for index in range(BATCH_KEYS))
    template, started = b"".join(client.encode_command(*command) for command in commands), time.monotonic()
    with client.connect(port) as connection:
        for batch in range(-(-key_count // BATCH_KEYS)):
            connection.sendall(template.replace(b"########", b"%08d" % batch))
            # Stay one batch ahead of the replies, so that the server is never idle.
            systems.expect_oks(connection, BATCH_KEYS if batch else 0)
        systems.expect_oks(connection, BATCH_KEYS)
    return key_count / (time.monotonic() - started)


def io_bytes(cluster, field, index=0):
    """The bytes that node `index` has read (`rchar`) or written (`write_bytes`)."""
    return int(dict(measure.read_proc_status(f"/proc/{cluster.processes[index].child.pid}/io"))[field])


def peak_memory(cluster):
    """The highest peak resident memory of any node, as text."""
    return f"peak memory {max(measure.peak_memory_bytes([node.child.pid]) for node in cluster.processes) >> 20} MiB"


def sst_files(cluster, index=0):
    """Opens each SST file of node `index` in turn."""
    for path in pathlib.Path(cluster.directory, f"node{index}").rglob("*.sst"):
        with contextlib.suppress(FileNotFoundError), open(path, "rb") as file:
            yield file.fileno()


def disk_mb(cluster, index=0):
    """The size of the SST files of node `index`."""
    return sum(os.fstat(file).st_size for file in sst_files(cluster, index)) // 10**6


def restart(cluster, index, stop_signal):
    """Stops and starts node `index`, and returns the seconds until it has served a read."""
    started = time.monotonic()
    cluster.processes[index].stop(stop_signal)
    cluster.start(index)
    cluster.wait_ready()
    with Resp(cluster.addresses[index]) as node:
        assert len(node.call("GET", f"s:{0:012}")) == VALUE_BYTES
    return time.monotonic() - started


def report_reads(label, cluster, keys):
    """Reads `keys` one at a time, and prints the latencies."""
    latencies_ms = []
    with Resp(cluster.addresses[0]) as node:
        for key in keys:
            started = time.monotonic()
            assert len(node.call("GET", f"s:{key:012}")) == VALUE_BYTES
            latencies_ms.append((time.monotonic() - started) * 1e3)
    percentiles = statistics.quantiles(latencies_ms, n=100)
    print(f"GET, {label}: p50 {percentiles[49]:.2f} ms, p99 {percentiles[98]:.2f} ms")


def measure_node(options, cleanup):
    """The part `node`."""
    key_count = options.keys or 100_000_000
    systems.OneNode.server_flags += ("--memory", options.memory)
    system = systems.OneNode(options.binary)
    cleanup.callback(system.stop)
    cluster, rate = system.cluster, load(system.port, key_count)
    written_bytes, cpu_us = io_bytes(cluster, "write_bytes"), measure.cpu_seconds(system.pids) / key_count * 1e6
    print(f"load of {key_count:,} keys: {rate:,.0f} per second, {cpu_us:.1f} µs of CPU each, {disk_mb(cluster):,} MB, {peak_memory(cluster)}")
    print(f"write amplification, including the log: {written_bytes / key_count / (KEY_BYTES + VALUE_BYTES):.1f}")
    print(f"stop and restart: {restart(cluster, 0, signal.SIGTERM):.1f} s")
    for file in sst_files(cluster):
        os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
    report_reads("empty caches", cluster, random.choices(range(key_count), k=10_000))
    for file in sst_files(cluster):
        while os.read(file, 1 << 20):
            pass
    rate, cpu_us = Workload(key_count, f"GET s:{KEY}", writes=False).run(system, 16, 5 * options.seconds)
    print(f"pipelined GET, files in the OS cache: {rate:,.0f} per second, {cpu_us:.1f} µs of CPU each, {peak_memory(cluster)}")
    report_reads("files in the OS cache", cluster, random.choices(range(key_count), k=10_000))
    load(system.port, key_count // 100)
    print(f"crash after writes, and restart: {restart(cluster, 0, signal.SIGKILL):.1f} s")


def report_repair(label, cluster, *flags):
    """Runs `gyre repair` on the first node, and prints its cost."""
    started, read_bytes = time.monotonic(), io_bytes(cluster, "rchar")
    command = [cluster.binary, "repair", "--port", str(cluster.ports[0]), *flags]
    subprocess.run(command, check=True, capture_output=True, timeout=TIMEOUT_SECONDS)
    print(f"{label}: {time.monotonic() - started:.1f} s, {(io_bytes(cluster, 'rchar') - read_bytes) // 10**6:,} MB read")


def pending_hints(address):
    """The number of hints that a node has yet to deliver."""
    with Resp(address, 60) as node:
        return sum(int(target[target.index(b"keys") + 1]) for target in node.call("GYRE", "HINTS")[-1])


def measure_cluster(options, cleanup):
    """The part `cluster`."""
    key_count = options.keys or 20_000_000
    flags = ("--workers", "1", "--memory", options.memory, "--repair-interval", "0")
    cluster = cleanup.enter_context(GyreCluster(options.binary, 3, flags))
    rate = load(cluster.ports[0], key_count)
    print(f"load of {key_count:,} keys: {rate:,.0f} per second, {disk_mb(cluster):,} MB on each node")
    report_repair("full repair", cluster, "--full")
    load(cluster.ports[0], key_count * 3 // 100)
    report_repair("repair after 3% of the keys were written", cluster)
    cluster.processes[2].stop()
    load(cluster.ports[0], min(key_count, 1_000_000))
    # The target applies to an idle cluster, and the loads have left compactions behind.
    measure.wait_until_idle([node.child.pid for node in cluster.processes[:2]])
    hint_count = sum(map(pending_hints, cluster.addresses[:2]))
    restart(cluster, 2, signal.SIGTERM)
    started = time.monotonic()
    wait_until("the hints are delivered", lambda: not any(map(pending_hints, cluster.addresses[:2])), TIMEOUT_SECONDS, 0.2)
    print(f"hinted handoff of {hint_count:,} keys: {hint_count / (time.monotonic() - started):,.0f} per second")
    started = time.monotonic()
    cluster.add_node()
    wait_until("the node has joined", lambda: cluster.ring_state(0) == ("none", 4), TIMEOUT_SECONDS, 0.2)
    elapsed = time.monotonic() - started
    print(f"join of a fourth node: {elapsed:.0f} s, about {key_count * 3 / 4 / elapsed:,.0f} keys per second, {peak_memory(cluster)}")


def measure_kvrocks(options, cleanup):
    """The part `kvrocks`."""
    key_count, runs = options.keys or 2_200_000, {}
    for system_class in (systems.OneNodeSmallCaches, systems.Kvrocks):
        system = system_class(options.binary)
        cleanup.callback(system.stop)
        load(system.port, key_count)
        runs[system] = []
    for _ in range(options.rounds):
        for system, results in runs.items():
            measure.wait_until_idle([pid for other in runs for pid in other.pids])
            results.append(Workload(key_count, f"GET s:{KEY}", writes=False).run(system, 16, options.seconds))
    medians = [list(map(statistics.median, zip(*results))) for results in runs.values()]
    for system, (rate, cpu_us) in zip(runs, medians):
        print(f"{system.title}: {rate:,.0f} per second, {cpu_us:.1f} µs of CPU each")
    print(f"ratio: {medians[0][0] / medians[1][0]:.2f}")


def main():
    """Runs one part."""
    parts = {"node": measure_node, "cluster": measure_cluster, "kvrocks": measure_kvrocks}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=parts)
    parser.add_argument("--binary", type=executable, default=systems.DEFAULT_BINARY, help="gyre binary (default: %(default)s)")
    parser.add_argument("--keys", type=positive_int, help="default: 100, 20 and 2.2 million for the three parts")
    parser.add_argument("--memory", default="1gb", help="memory of each node, except in the part kvrocks (default: %(default)s)")
    parser.add_argument("--rounds", type=positive_int, default=5, help="rounds of the part kvrocks (default: %(default)s)")
    parser.add_argument("--seconds", type=float, default=2, help="duration of a round (default: %(default)s)")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # stop the servers on SIGTERM too
    sys.stdout.reconfigure(line_buffering=True)
    with contextlib.ExitStack() as cleanup:
        parts[options.part](options, cleanup)


if __name__ == "__main__":
    main()
