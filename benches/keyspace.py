#!/usr/bin/env python3
"""How long it takes to look at all keys, beside redis-server: DBSIZE, INFO keyspace, RANDOMKEY, full SCANs, KEYS.

With a million keys, then with as many that are gone: deleted, flushed, expired, each also after a restart. What is gone must
cost next to nothing. Prints a table: milliseconds, and the calls that a full SCAN takes.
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
from side.systems import ROOT, SYSTEMS, load  # noqa: E402
from harness.resp import Resp, wait_until  # noqa: E402

VALUE_BYTES = 64
CALLS = 101
DELETED_AT_ONCE = 1_000
EXPIRY_SECONDS = 2
GONE_SECONDS = 300.0


def main():
    """Measures each system in each state."""
    options = arguments()
    print("| system | keys | DBSIZE | INFO keyspace | RANDOMKEY | SCAN COUNT 10 | COUNT 1000 | calls | KEYS |" + "\n|" + "---|" * 9)
    for name in options.systems:
        system = SYSTEMS[name](options.binary)
        try:
            for state in options.states:
                bring_about(system, state, options.keys)
                measure.wait_idle(system.pids)
                print(f"| {name} | {state} | " + " | ".join(figures(system.port)) + " |", flush=True)
        finally:
            system.stop()


def bring_about(system, state, keys):
    """Has `keys` keys there, or gone in some way."""
    if state == "restarted":
        system.restart()
        return
    load(system.port, keys, VALUE_BYTES)
    with Resp(f"127.0.0.1:{system.port}", 600.0) as client:
        names = [f"key:{key:012d}" for key in range(keys)]
        batches = [names[first : first + DELETED_AT_ONCE] for first in range(0, keys, DELETED_AT_ONCE)]
        if state == "deleted":
            for batch in batches:
                client.call("DEL", *batch)
        elif state == "flushed":
            client.call("FLUSHALL")
        elif state == "expired":
            at = str(int((time.time() + EXPIRY_SECONDS) * 1_000))
            for name in names:
                client.call("PEXPIREAT", name, at)
            wait_until("all have expired", lambda: client.call("DBSIZE") == 0, GONE_SECONDS)


def figures(port):
    """The columns of the table."""
    with Resp(f"127.0.0.1:{port}", 600.0) as client:
        once = [milliseconds(lambda words=words: client.call(*words), CALLS) for words in (["DBSIZE"], ["INFO", "keyspace"], ["RANDOMKEY"])]
        calls, cursor = 0, None
        while cursor != b"0":
            cursor, _ = client.call("SCAN", cursor or "0", "COUNT", "1000")
            calls += 1
        listed = milliseconds(lambda: client.call("KEYS", "nothing*"), 3)
    scans = [milliseconds(lambda count=count: scan(port, count), 1) for count in (10, 1_000)]
    return [f"{figure:.2f}" for figure in [*once, *scans]] + [str(calls), f"{listed:.1f}"]


def scan(port, count):
    """A full SCAN by a client that looks at no more of a page than it must."""
    with socket.create_connection(("127.0.0.1", port), 600.0) as client:
        cursor = b"0"
        while True:
            client.sendall(b"SCAN %s COUNT %d\r\n" % (cursor, count))
            page = client.recv(1 << 20)
            while page.count(b"\r\n") < 4 or page.count(b"\r\n") < 4 + 2 * int(page.split(b"\r\n", 4)[3][1:]):
                page += client.recv(1 << 20)
            cursor = page.split(b"\r\n", 3)[2]
            if cursor == b"0":
                return


def milliseconds(work, times):
    """The median of how long `work` takes."""
    took = []
    for _ in range(times):
        started = time.monotonic()
        work()
        took.append((time.monotonic() - started) * 1_000)
    return statistics.median(took)


def arguments():
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    binary = os.path.join(os.environ.get("CARGO_TARGET_DIR", os.path.join(ROOT, "target")), "release", "gyre")
    parser.add_argument("--binary", default=binary, help="the server to measure")
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=["redis", "one", "three"])
    states = ["live", "deleted", "restarted", "flushed", "expired"]
    parser.add_argument("--states", nargs="+", choices=states, default=states)
    return parser.parse_args()


if __name__ == "__main__":
    main()
