#!/usr/bin/env python3
"""Measures client latency and disk usage while the expiry sweeper removes a million keys that expire at the same time.

The expiry sweeper is the background task of each node that removes expired keys.

The script starts a cluster and loads keys that all have the same expiry time. It then runs redis-benchmark
repeatedly, before and after that time, to read and write a separate set of keys that never expire. For each
measurement interval (a run of GETs followed by a run of SETs), it prints the throughput, the p50 and p99
latencies, and the number of keys that the sweepers have removed so far.
"""

import argparse
import csv
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from side.measure import cpu_seconds  # noqa: E402

BATCH_KEYS = 10_000
START_TIMEOUT_SECONDS = 30.0


def main():
    """Starts a cluster, runs the benchmark, and stops the cluster."""
    options = parse_arguments()
    with tempfile.TemporaryDirectory(prefix="gyre-storm-") as directory:
        command = [options.binary, "dev", "--nodes", str(options.nodes), "--port", str(options.port), "--dir", directory]
        command += ["--", "--replication-factor", str(min(3, options.nodes))]
        with open(os.path.join(directory, "log"), "w", encoding="utf-8") as log:
            # Use a separate process group, so that Ctrl-C reaches only this script, which then stops the cluster.
            dev_process = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True)
            try:
                measure_expiry(options, directory, dev_process.pid)
            finally:
                dev_process.send_signal(signal.SIGTERM)
                dev_process.wait(timeout=30)


def measure_expiry(options, directory, dev_pid):
    """Loads the keys, and measures from shortly before they expire until the sweeper has removed them all.

    `dev_pid` is the PID of `gyre dev`, the parent process of the nodes.
    """
    ports = [options.port + index for index in range(options.nodes)]
    wait_for_cluster(ports, options.nodes)
    pids = child_pids(dev_pid)
    load_keys(ports[0], options.non_expiring_keys, options.value_bytes, "key:{:012d}", None)
    expires_at = time.time() + options.seconds_until_expiry
    started = time.monotonic()
    load_keys(ports[0], options.keys, options.value_bytes, "storm:{}", int(expires_at * 1_000))
    print(f"loaded {options.keys:,} keys on {options.nodes} nodes in {time.monotonic() - started:.1f} s; "
          f"{disk_bytes(directory) / 1e6:.0f} MB on disk", flush=True)
    if time.time() > expires_at:
        sys.exit("loading took longer than --lead, so the keys have already expired; increase --lead")
    print("| seconds since expiry | keys swept, sum over all nodes | GET/s | p50 ms | p99 ms "
          "| SET/s | p50 ms | p99 ms | CPU seconds of all nodes |\n" + "|---" * 9 + "|")
    # Every replica of a key removes its own copy, so each key is counted once per replica.
    expected_swept_keys, deadline = options.keys * min(3, options.nodes), expires_at + options.seconds_after_expiry
    time.sleep(max(0.0, expires_at - time.time() - options.seconds_before_expiry))
    while time.time() < deadline:
        seconds_since_expiry, cpu_before = time.time() - expires_at, cpu_seconds(pids)
        stats = [run_redis_benchmark(options, test) for test in ("get", "set")]
        swept_keys = sum(swept_count(port) for port in ports)
        cells = [f"{value:.2f}" if value < 1_000 else f"{value:,.0f}" for row in stats for value in row]
        print(f"| {seconds_since_expiry:.0f} | {swept_keys:,} | {' | '.join(cells)} | {cpu_seconds(pids) - cpu_before:.1f} |", flush=True)
        if swept_keys >= expected_swept_keys:
            break
    while sum(swept_count(port) for port in ports) < expected_swept_keys:
        time.sleep(0.5)
    print(f"all keys were swept {time.time() - expires_at:.0f} s after they expired; {disk_bytes(directory) / 1e6:.0f} MB on disk")


def load_keys(port, key_count, value_bytes, key_format, expires_at_ms):
    """Writes `key_count` keys, whose names are built from `key_format` and a sequence number.

    The keys expire at `expires_at_ms`, or never if that is None.
    """
    value = b"x" * value_bytes
    expiry_args = [] if expires_at_ms is None else [b"PXAT", str(expires_at_ms).encode()]
    with socket.create_connection(("127.0.0.1", port)) as connection:
        for batch_start in range(0, key_count, BATCH_KEYS):
            numbers = range(batch_start, min(batch_start + BATCH_KEYS, key_count))
            connection.sendall(b"".join(encode_command([b"SET", key_format.format(n).encode(), value, *expiry_args]) for n in numbers))
            bytes_left = len(numbers) * len(b"+OK\r\n")
            while bytes_left > 0:
                reply = connection.recv(1 << 20)
                if not reply or b"-" in reply:
                    sys.exit(f"a SET failed: {reply[:200]}")
                bytes_left -= len(reply)


def encode_command(args):
    """Encodes a command as a RESP array."""
    return b"*%d\r\n" % len(args) + b"".join(b"$%d\r\n%s\r\n" % (len(arg), arg) for arg in args)


def run_redis_benchmark(options, test):
    """Runs `test` ("get" or "set") once. Returns operations per second, and the p50 and p99 latencies in milliseconds."""
    command = ["redis-benchmark", "-p", str(options.port), "-c", "50", "-d", str(options.value_bytes), "-t", test]
    command += ["-r", str(options.non_expiring_keys), "-n", str(options.requests), "--csv"]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    row = next(row for row in csv.DictReader(output.splitlines()) if row["test"].lower() == test)
    return float(row["rps"]), float(row["p50_latency_ms"]), float(row["p99_latency_ms"])


def swept_count(port):
    """Returns the number of expired keys that the expiry sweeper of one node has removed."""
    lines = redis_cli(port, "INFO", "stats").splitlines()
    return int(next(line for line in lines if line.startswith("expired_keys:")).split(":")[1])


def wait_for_cluster(ports, nodes):
    """Waits until every node has joined the cluster."""
    deadline = time.monotonic() + START_TIMEOUT_SECONDS
    expected = f"cluster_known_nodes:{nodes}"
    while not all(expected in redis_cli(port, "CLUSTER", "INFO") for port in ports):
        if time.monotonic() > deadline:
            sys.exit("timed out waiting for the nodes to form a cluster")
        time.sleep(0.2)


def redis_cli(port, *args):
    """Runs a command with redis-cli and returns its output."""
    result = subprocess.run(["redis-cli", "-p", str(port), *args], capture_output=True, text=True, check=False)
    return result.stdout


def child_pids(pid):
    """Returns the PIDs of the child processes of `pid`."""
    with open(f"/proc/{pid}/task/{pid}/children", encoding="ascii") as file:
        return [int(child) for child in file.read().split()]


def disk_bytes(directory):
    """Returns the disk space that the SST files and write-ahead logs of all nodes use."""
    return sum(
        os.stat(os.path.join(parent, name)).st_blocks * 512
        for parent, _, names in os.walk(directory)
        for name in names
        if name.endswith((".sst", ".log"))
    )


def parse_arguments():
    """Parses the command line."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--binary", default="target/release/gyre")
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--port", type=int, default=7600)
    parser.add_argument("--keys", type=int, default=1_000_000, help="number of keys that expire at the same time")
    parser.add_argument("--hot-keys", dest="non_expiring_keys", type=int, default=100_000,
                        help="number of non-expiring keys that clients read and write")
    parser.add_argument("--value-bytes", type=int, default=64)
    parser.add_argument("--requests", type=int, default=100_000,
                        help="number of GETs, and of SETs, per measurement interval")
    parser.add_argument("--lead", dest="seconds_until_expiry", type=float, default=45,
                        help="seconds from the start of loading until the keys expire")
    parser.add_argument("--before", dest="seconds_before_expiry", type=float, default=12,
                        help="start measuring this many seconds before the keys expire")
    parser.add_argument("--seconds", dest="seconds_after_expiry", type=float, default=60,
                        help="stop measuring at most this many seconds after the keys expire")
    return parser.parse_args()


if __name__ == "__main__":
    main()
