"""Common code of the Python runners: parses the arguments, runs the test cases and prints the results.

A *runner* is a program that compat/run.py starts to run the test cases with one client library. It prints one
line of JSON per case, with the fields `client`, `case`, `ok`, `detail` and `ms`.

A case is a function or coroutine function that takes the `Job`, and fails by raising an exception. Each case
has its own timeout and opens its own connections, so that a failure does not affect the next case.
"""

import argparse
import asyncio
import contextlib
import inspect
import json
import signal
import time
import traceback
from dataclasses import dataclass

CASE_TIMEOUT_SECONDS = 100
DETAIL_CHARS_MAX = 500


@dataclass(frozen=True)
class Job:
    """The work that `run.py` gives to one runner.

    - `client` is the name of the client in matrix.py.
    - `entry` is the address of the node to connect to, and `nodes` lists the addresses of all nodes.
    - `cluster_entry` is the address to which a standalone tool connects when it is run in cluster mode, as in
      `redis-cli -c`. It differs from `entry` only with real Redis, whose Redis Cluster is a separate set of
      servers.
    - `cases` lists the names of the cases to run.
    - `prefix` begins every key name or its hash tag, and is unique to this run.
    - `item_count` is the number of keys or commands in the large cases, such as `scan` and `pipeline`.
    - `may_flush` allows a case to flush databases.
    """

    client: str
    entry: str
    nodes: list
    cluster_entry: str
    cases: list
    prefix: str
    item_count: int
    may_flush: bool

    def key(self, case, name=""):
        """Returns a key that is unique to this run and case. All keys of a case have the same hash tag,
        because cluster clients require the keys of one command to be in the same slot.
        """
        return f"{{{self.prefix}:{case}}}:{name}"

    def untagged_key(self, case, name=""):
        """Like `key`, but without a hash tag, so that the keys are spread over many slots."""
        return f"{self.prefix}:{case}:{name}"


def parse_arguments():
    """Parses the command line into a `Job`. The runners in all languages take the same flags."""
    parser = argparse.ArgumentParser()
    for flag in ("--client", "--entry", "--nodes", "--cluster-entry", "--cases", "--prefix"):
        parser.add_argument(flag, required=True)
    parser.add_argument("--item-count", type=int, default=10_000)
    parser.add_argument("--may-flush", action="store_true")
    arguments = vars(parser.parse_args())
    arguments["nodes"] = arguments["nodes"].split(",")
    arguments["cases"] = arguments["cases"].split(",")
    return Job(**arguments)


def run(cases):
    """Runs and reports each case that the command line selects. `cases` maps case names to functions."""
    job = parse_arguments()
    for name in job.cases:
        start_time = time.monotonic()
        try:
            run_case(cases[name], job)
            detail, passed = "", True
        except BaseException as error:  # report every exception, including KeyboardInterrupt
            detail, passed = format_error(error), False
        report(job.client, name, passed, detail, start_time)


def run_case(case, job):
    """Runs one case with a timeout of `CASE_TIMEOUT_SECONDS`."""
    if inspect.iscoroutinefunction(case):
        asyncio.run(asyncio.wait_for(case(job), CASE_TIMEOUT_SECONDS))
        return
    with time_limit(CASE_TIMEOUT_SECONDS):
        case(job)


@contextlib.contextmanager
def time_limit(seconds):
    """Interrupts the body of the `with` statement with a `TimeoutError` if it runs longer than `seconds`."""

    def on_alarm(*_):
        raise TimeoutError(f"the case took more than {seconds} s")

    previous_handler = signal.signal(signal.SIGALRM, on_alarm)
    signal.alarm(seconds)
    try:
        yield
    finally:
        signal.alarm(0)
        signal.signal(signal.SIGALRM, previous_handler)


def format_error(error):
    """Formats an exception as one line, with the location in the runner that raised it."""
    location = ""
    for frame in traceback.extract_tb(error.__traceback__):
        if "/compat/clients/" in frame.filename:
            location = f" at {frame.filename.rsplit('/', 1)[1]}:{frame.lineno} `{frame.line}`"
    return f"{type(error).__name__}: {error}{location}"[:DETAIL_CHARS_MAX]


def report(client, case, ok, detail, start_time):
    """Prints the JSON result line of a case. `start_time` is a value of `time.monotonic()`."""
    ms = round((time.monotonic() - start_time) * 1000)
    print(json.dumps({"client": client, "case": case, "ok": ok, "detail": detail, "ms": ms}), flush=True)


def equal(actual, expected, label=""):
    """Asserts that `actual == expected`. The failure message shows both values, truncated."""
    if actual != expected:
        raise AssertionError(f"{label or 'reply'}: expected {truncated_repr(expected)}, got {truncated_repr(actual)}")


def between(actual, low, high, label=""):
    """Asserts that `low <= actual <= high`."""
    if not low <= actual <= high:
        raise AssertionError(f"{label or 'reply'}: expected {low}..{high}, got {truncated_repr(actual)}")


def truncated_repr(value):
    """The `repr` of a value, truncated if it is long."""
    text = repr(value if not isinstance(value, (bytes, str)) else value[:120])
    return text if len(text) <= 160 else f"{text[:160]}… ({len(value) if hasattr(value, '__len__') else '?'})"


def patterned_bytes(size):
    """Returns `size` bytes of a pattern that repeats only every 65,537 bytes. That period is not a multiple
    of any usual buffer size, so a test notices if a chunk of the bytes ends up at the wrong offset.
    """
    pattern = bytes((i * 7 + (i >> 8) * 13 + (i >> 16)) & 0xFF for i in range(65_537))
    return (pattern * (size // len(pattern) + 1))[:size]
