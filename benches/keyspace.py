#!/usr/bin/env python3
"""Compares Gyre with redis-server on commands that cover the whole keyspace: DBSIZE, INFO keyspace, RANDOMKEY, full SCANs and KEYS.

The commands are timed in five states: with a million live keys, after the keys have been deleted, after a
restart that follows the deletion, after FLUSHALL, and after the keys have expired. Removed keys still take up
space on Gyre's disk for a while. The benchmark shows whether they slow the commands down; the effect should
be small.

Prints a table of durations in milliseconds, and the number of SCAN calls that a full scan takes.
"""

import argparse
import os
import socket
import statistics
import sys
import time

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from side import measure  # noqa: E402
from side.systems import ROOT, SYSTEMS, load_keys  # noqa: E402
from harness.resp import Resp, wait_until  # noqa: E402

VALUE_BYTES = 64
CALLS_PER_COMMAND = 101
DELETE_BATCH_KEYS = 1_000
EXPIRY_SECONDS = 2
EXPIRY_TIMEOUT_SECONDS = 300.0


def main():
    """Measures each system in each state."""
    options = parse_arguments()
    print("| system | state | DBSIZE | INFO keyspace | RANDOMKEY | full SCAN, COUNT 10 | full SCAN, COUNT 1000 "
          "| SCAN calls, COUNT 1000 | KEYS |" + "\n|" + "---|" * 9)
    for name in options.systems:
        system = SYSTEMS[name](options.binary)
        try:
            for state in options.states:
                prepare_state(system, state, options.keys)
                measure.wait_until_idle(system.pids)
                print(f"| {name} | {state} | " + " | ".join(measure_commands(system.port)) + " |", flush=True)
        finally:
            system.stop()


def prepare_state(system, state, key_count):
    """Puts the system into `state`.

    Loads `key_count` keys, and then deletes, flushes or expires them, unless `state` is "live". The state
    "restarted" is an exception: it restarts the servers with whatever data the previous state has left.
    """
    if state == "restarted":
        system.restart()
        return
    load_keys(system.port, key_count, VALUE_BYTES)
    with Resp(f"127.0.0.1:{system.port}", 600.0) as client:
        names = [f"key:{number:012d}" for number in range(key_count)]
        batches = [names[batch_start : batch_start + DELETE_BATCH_KEYS] for batch_start in range(0, key_count, DELETE_BATCH_KEYS)]
        if state == "deleted":
            for batch in batches:
                client.call("DEL", *batch)
        elif state == "flushed":
            client.call("FLUSHALL")
        elif state == "expired":
            expires_at_ms = str(int((time.time() + EXPIRY_SECONDS) * 1_000))
            for name in names:
                client.call("PEXPIREAT", name, expires_at_ms)
            wait_until("all keys have expired", lambda: client.call("DBSIZE") == 0, EXPIRY_TIMEOUT_SECONDS)


def measure_commands(port):
    """Times each command, and returns the cells of one table row."""
    with Resp(f"127.0.0.1:{port}", 600.0) as client:
        commands = (["DBSIZE"], ["INFO", "keyspace"], ["RANDOMKEY"])
        command_durations_ms = [median_ms(lambda args=args: client.call(*args), CALLS_PER_COMMAND) for args in commands]
        scan_calls, cursor = 0, None
        while cursor != b"0":
            cursor, _ = client.call("SCAN", cursor or "0", "COUNT", "1000")
            scan_calls += 1
        keys_command_ms = median_ms(lambda: client.call("KEYS", "nothing*"), 3)
    scan_durations_ms = [median_ms(lambda count=count: full_scan(port, count), 1) for count in (10, 1_000)]
    return [f"{duration:.2f}" for duration in [*command_durations_ms, *scan_durations_ms]] + [str(scan_calls), f"{keys_command_ms:.1f}"]


def full_scan(port, count):
    """Runs a full SCAN with the option COUNT `count`. Parses as little of each reply as possible, to minimize client overhead."""
    with socket.create_connection(("127.0.0.1", port), 600.0) as client:
        cursor = b"0"
        while True:
            client.sendall(b"SCAN %s COUNT %d\r\n" % (cursor, count))
            reply = client.recv(1 << 20)
            # A complete reply has four lines of headers and cursor, followed by two lines per key.
            while reply.count(b"\r\n") < 4 or reply.count(b"\r\n") < 4 + 2 * int(reply.split(b"\r\n", 4)[3][1:]):
                reply += client.recv(1 << 20)
            cursor = reply.split(b"\r\n", 3)[2]
            if cursor == b"0":
                return


def median_ms(action, repetitions):
    """Calls `action` repeatedly, and returns its median duration in milliseconds."""
    durations = []
    for _ in range(repetitions):
        started = time.monotonic()
        action()
        durations.append((time.monotonic() - started) * 1_000)
    return statistics.median(durations)


def parse_arguments():
    """Parses the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    default_binary = os.path.join(os.environ.get("CARGO_TARGET_DIR", os.path.join(ROOT, "target")), "release", "gyre")
    parser.add_argument("--binary", default=default_binary, help="gyre binary")
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=["redis", "one", "three"])
    states = ["live", "deleted", "restarted", "flushed", "expired"]
    parser.add_argument("--states", nargs="+", choices=states, default=states)
    return parser.parse_args()


if __name__ == "__main__":
    main()
