"""Runs the `gyre` command, and lists of test cases."""

import os
import signal
import subprocess
import sys
import time
import traceback

TIMEOUT_SECONDS = 300


class Cli:
    """The `gyre` binary, with additional environment variables."""

    def __init__(self, binary, **environment):
        self.binary = binary
        self.environment = {**os.environ, **environment}

    def succeeds(self, *arguments):
        """Asserts that the command succeeds, and returns its output."""
        status, output = self._run(arguments)
        assert status == 0, output
        return output

    def fails(self, reason, *arguments):
        """Asserts that the command fails with an output that contains `reason`, and returns that output."""
        status, output = self._run(arguments)
        assert status == 1 and reason in output, f"expected {reason!r}; exit status {status}: {output}"
        return output

    def _run(self, arguments):
        result = subprocess.run(
            [self.binary, *map(str, arguments)], check=False, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
            text=True, timeout=TIMEOUT_SECONDS, env=self.environment,
        )  # fmt: skip
        return result.returncode, result.stdout


def run_cases(cases, only=""):
    """Runs each `(label, function)` whose label contains `only`, and returns the exit status."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # stop the servers on SIGTERM too
    has_failed = False
    for label, case in cases:
        if only not in label:
            continue
        started = time.monotonic()
        try:
            case()
            print(f"ok      {label} ({time.monotonic() - started:.0f} s)", flush=True)
        except Exception:  # noqa: BLE001
            has_failed = True
            print(f"FAILED  {label}\n{traceback.format_exc()}", flush=True)
    return int(has_failed)
