"""Reads the marks of a framework test, and checks them against the framework's delivery guarantee.

A *mark* is a line that a process of the framework appends to a shared file when it has done something, such
as running a job. frameworks.py lists the expected marks and the guarantee of each framework.
"""

import os
import time
from collections import Counter

from harness.frameworks import AT_MOST_ONCE, AT_LEAST_ONCE

READY, WRONG = "ready", "wrong"
"""A process that listens for messages writes the mark `READY` once it has subscribed. A mark that starts with
`WRONG` reports an error that a process has detected.
"""
EXAMPLES_MAX = 5
"""How many marks of each category, such as missing or duplicated, a failure message shows."""


class Marks:
    """Counts the marks in a file that other processes append to."""

    def __init__(self, path):
        self.path, self.offset, self.seen, self.last_mark_time = path, 0, Counter(), time.monotonic()
        os.close(os.open(path, os.O_CREAT | os.O_WRONLY))

    def read(self):
        """Reads and counts the complete lines that were appended since the last call."""
        with open(self.path, "rb") as file:
            file.seek(self.offset)
            new = file.read()
        new = new[: new.rfind(b"\n") + 1]
        if new:
            self.offset += len(new)
            self.seen.update(new.decode().splitlines())
            self.last_mark_time = time.monotonic()

    @property
    def ready(self):
        """The number of listeners that have reported that they are subscribed."""
        return self.seen[READY]

    def has_all(self, expected):
        """Whether all `expected` marks have been seen."""
        return self.seen.total() >= expected.total() and not expected - self.seen

    def idle_s(self):
        """Seconds since the last new mark."""
        return time.monotonic() - self.last_mark_time


def check_marks(framework, expected, seen, kills):
    """Compares the marks that were `seen` with the `expected` ones. Returns a description of the problems, or
    an empty string if there are none. `kills` is the number of times a server was killed during the test.
    """
    seen = Counter({mark: count for mark, count in seen.items() if mark != READY})
    missing, surplus = expected - seen, seen - expected
    unexpected = Counter({mark: count for mark, count in surplus.items() if mark not in expected})
    duplicated = surplus - unexpected
    if not kills:
        return summarize({"missing": missing, "duplicated": duplicated, "unexpected": unexpected})
    if framework.guarantee == AT_LEAST_ONCE:
        lost = missing if missing.total() > framework.losses_per_kill * kills else Counter()
        return summarize({"lost": lost, "unexpected": unexpected})
    too_many_missing = missing if missing.total() > expected.total() // 2 else Counter()
    duplicated = duplicated if framework.guarantee == AT_MOST_ONCE else Counter()
    # If the reply to an increment is lost, the sender retries the increment although it has taken effect. The
    # recorded counter values may then exceed the number of jobs. So the only unexpected marks that fail the
    # test here are those that report an error.
    wrong = Counter({mark: count for mark, count in unexpected.items() if mark.startswith(WRONG)})
    return summarize({"missing (more than half)": too_many_missing, "duplicated": duplicated, "unexpected": wrong})


def summarize(findings):
    """Formats the number of marks in each category, with the first few as examples."""
    categories = {category: marks for category, marks in findings.items() if marks}
    return "; ".join(f"{marks.total()} {category}: {', '.join(list(marks)[:EXAMPLES_MAX])}" for category, marks in categories.items())
