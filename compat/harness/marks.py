"""Reads the marks of a framework test, and checks them against the framework's delivery guarantee.

A *mark* is a line that a process of the framework appends to a shared file when it has done something, such
as running a job. frameworks.py lists the expected marks and the guarantee of each framework.
"""

import os
import time
from collections import Counter

from harness.frameworks import AT_MOST_ONCE, AT_LEAST_ONCE

READY_MARK, ERROR_MARK_PREFIX = "ready", "wrong"
"""A *listener* is a process that subscribes to messages. It writes `READY_MARK` once it has subscribed. A
mark that starts with `ERROR_MARK_PREFIX` reports an error that a process has detected.
"""
EXAMPLES_MAX = 5
"""How many marks of each category, such as missing or duplicated, a failure message shows."""


class Marks:
    """Counts the marks in a file that other processes append to."""

    def __init__(self, path):
        self.path, self.offset, self.recorded, self.last_mark_time = path, 0, Counter(), time.monotonic()
        os.close(os.open(path, os.O_CREAT | os.O_WRONLY))

    def read(self):
        """Reads and counts the complete lines that were appended since the last call."""
        with open(self.path, "rb") as file:
            file.seek(self.offset)
            new_bytes = file.read()
        new_bytes = new_bytes[: new_bytes.rfind(b"\n") + 1]
        if new_bytes:
            self.offset += len(new_bytes)
            self.recorded.update(new_bytes.decode().splitlines())
            self.last_mark_time = time.monotonic()

    @property
    def ready_listener_count(self):
        """The number of listeners that have reported that they are subscribed."""
        return self.recorded[READY_MARK]

    def has_all(self, expected):
        """Whether all `expected` marks have been recorded."""
        return self.recorded.total() >= expected.total() and not expected - self.recorded

    def idle_s(self):
        """Seconds since the last new mark."""
        return time.monotonic() - self.last_mark_time


def check_marks(framework, expected, recorded, kill_count):
    """Compares the `recorded` marks with the `expected` ones. Returns a description of the problems, or an
    empty string if there are none. `kill_count` is the number of times a server was killed during the test.
    """
    recorded = Counter({mark: count for mark, count in recorded.items() if mark != READY_MARK})
    missing, surplus = expected - recorded, recorded - expected
    unexpected = Counter({mark: count for mark, count in surplus.items() if mark not in expected})
    duplicated = surplus - unexpected
    if not kill_count:
        return summarize({"missing": missing, "duplicated": duplicated, "unexpected": unexpected})
    if framework.guarantee == AT_LEAST_ONCE:
        lost = missing if missing.total() > framework.losses_per_kill * kill_count else Counter()
        return summarize({"lost": lost, "unexpected": unexpected})
    # With the weaker guarantees, work may be lost while a server is down, so up to half of the marks may be
    # missing.
    missing_if_over_half = missing if missing.total() > expected.total() // 2 else Counter()
    duplicated = duplicated if framework.guarantee == AT_MOST_ONCE else Counter()
    # In the django-redis test, each job increments a counter and records the new value as a mark. If the
    # reply to an increment is lost, the process retries the increment although it has taken effect. The
    # counter may then exceed the number of jobs, which produces unexpected marks. So the only unexpected
    # marks that fail the test here are those that report an error.
    error_marks = Counter({mark: count for mark, count in unexpected.items() if mark.startswith(ERROR_MARK_PREFIX)})
    return summarize({"missing (more than half)": missing_if_over_half, "duplicated": duplicated, "unexpected": error_marks})


def summarize(marks_by_category):
    """Formats the number of marks in each category, with the first few as examples."""
    nonempty_categories = {category: marks for category, marks in marks_by_category.items() if marks}
    return "; ".join(f"{marks.total()} {category}: {', '.join(list(marks)[:EXAMPLES_MAX])}" for category, marks in nonempty_categories.items())
