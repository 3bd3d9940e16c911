#!/usr/bin/env python3
"""Tests job queues and other Redis-based frameworks against three Gyre nodes.

Each job must run exactly once. If nodes are killed (`--kill`), a job may run more than once, and
harness/frameworks.py lists the losses that are tolerated for each framework.

For each node, the test starts one sender process, which submits jobs, and usually one worker process, which
runs them. These processes record what they do as *marks*: lines in a shared file. The marks are kept in a
file so that they do not depend on the servers under test. `--reference` runs the same test against one real
redis-server, to validate the test itself.
"""

import argparse
import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import time

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from harness import frameworks  # noqa: E402
from harness.marks import Marks, check_marks  # noqa: E402
from harness.resp import Resp  # noqa: E402
from harness.servers import GyreCluster, DurableRedis, Process  # noqa: E402

ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
READY_SECONDS = 60
LOG_LINES = 8
BASE_TIMEOUT_SECONDS, JOBS_PER_SECOND_MIN = 120, 10
"""The time limit for one framework is the sum of `BASE_TIMEOUT_SECONDS`, the time that its jobs would take at
a rate of `JOBS_PER_SECOND_MIN`, and the framework's `idle_timeout_s` (see harness/frameworks.py).
"""
DUPLICATE_WAIT_SECONDS = 1.0
"""How long to keep waiting after the last job has run, in case a job runs a second time."""
KILL_COUNT, KILL_INTERVAL_SECONDS, DOWN_SECONDS = 3, 8.0, 2.0
"""With `--kill`: how many times a server is killed, the time between two kills, and how long a killed server
stays down.
"""
RESTART_IDLE_SECONDS = 10.0
"""If no job runs for this long after the servers were killed, all workers are restarted once. The Dramatiq
framework needs this restart: if a Dramatiq worker fails to requeue a message during the outage, it keeps
that message reserved until it exits, so the job would never run.
"""


def main():
    """Tests the frameworks one at a time, and returns the exit status."""
    options = parse_arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # stop the servers on SIGTERM too
    selected_frameworks = [framework for framework in frameworks.ALL if not options.only or framework.name in options.only]
    failure_count = 0
    with DurableRedis(options.redis) if options.reference else GyreCluster(options.binary) as servers:
        for framework in selected_frameworks:
            start_time = time.monotonic()
            try:
                failure = FrameworkTest(framework, servers, options).run()
            except (OSError, RuntimeError, TimeoutError, subprocess.SubprocessError) as error:
                failure = f"{type(error).__name__}: {error}"
            failure_count += bool(failure)
            print(f"{framework.name:20}{time.monotonic() - start_time:6.1f} s  {failure or 'ok'}", flush=True)
            with Resp(servers.addresses[0], READY_SECONDS) as node:
                node.call("FLUSHALL")
    print(f"{len(selected_frameworks) - failure_count} passed, {failure_count} failed")
    return 1 if failure_count else 0


def parse_arguments():
    """Parses the command line."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    default_binary = os.environ.get("GYRE_BINARY") or os.path.join(ROOT, "target", "release", "gyre")
    names = [framework.name for framework in frameworks.ALL]
    parser.add_argument("--binary", default=default_binary, help="gyre binary to start (default: %(default)s)")
    parser.add_argument("--reference", action="store_true", help="test one real Redis instead of Gyre")
    parser.add_argument("--redis", default="redis-server", help="binary of the real Redis (default: %(default)s)")
    parser.add_argument("--jobs", type=int, default=1000, help="number of jobs per framework (default: %(default)s)")
    parser.add_argument("--kill", action="store_true", help="kill and restart nodes during the test")
    parser.add_argument("--only", action="append", choices=names, help="test only this framework; repeatable")
    return parser.parse_args()


class FrameworkTest:
    """The test of one framework."""

    def __init__(self, framework, servers, options):
        self.framework, self.servers, self.options = framework, servers, options
        self.kill_count = KILL_COUNT if options.kill else 0
        self.expected_marks = framework.expected(options.jobs)
        self.workers, self.senders, self.has_restarted_workers = {}, {}, False

    def run(self):
        """Runs the test. Returns a description of the failure, or an empty string if it passed."""
        package_environment = self.framework.environment()
        with tempfile.TemporaryDirectory(prefix="gyre-jobs-") as self.directory:
            self.marks = Marks(os.path.join(self.directory, "marks"))
            self.environment = {**package_environment, **self.settings()}
            try:
                self.run_jobs()
                failure = check_marks(self.framework, self.expected_marks, self.marks.recorded, self.kill_count)
            except (RuntimeError, TimeoutError) as error:
                failure = f"{error}; {check_marks(self.framework, self.expected_marks, self.marks.recorded, self.kill_count)}"
            finally:
                self.kill_processes()
            return f"{failure}\n{self.logs()}" if failure else ""

    def settings(self):
        """The environment variables that all senders and workers receive; see frameworks/job.py."""
        # If servers are killed, slow the senders down so that they keep sending until the last kill.
        pause_s = KILL_COUNT * KILL_INTERVAL_SECONDS * frameworks.PROCESSES / self.options.jobs if self.kill_count else 0
        settings = {"MARKS": self.marks.path, "COUNT": self.options.jobs, "PAUSE_S": pause_s}
        settings["PROCESSES"] = frameworks.PROCESSES
        return {f"JOBS_{name}": str(value) for name, value in settings.items()}

    def run_jobs(self):
        """Starts all processes, and waits until they have finished their jobs."""
        numbers = range(frameworks.PROCESSES)
        self.workers = {number: self.start(number, is_worker=True) for number in numbers if self.framework.worker}
        if self.framework.is_listener:
            # Listeners are workers that receive only the messages that are sent after they have subscribed.
            self.supervise(lambda: self.marks.ready_listener_count == len(self.workers), READY_SECONDS, "not all listeners are ready")
        self.senders = {number: self.start(number, is_worker=False) for number in numbers}
        if self.kill_count:
            self.kill_servers()
        timeout_s = BASE_TIMEOUT_SECONDS + self.options.jobs / JOBS_PER_SECOND_MIN + self.framework.idle_timeout_s
        self.supervise(self.is_done, timeout_s, "the jobs did not finish in time")
        time.sleep(DUPLICATE_WAIT_SECONDS)
        self.marks.read()

    def start(self, number, is_worker):
        """Starts the worker or the sender that connects to node `number`."""
        addresses = self.servers.addresses
        server, other_server = (addresses[(number + offset) % len(addresses)] for offset in (0, 1))
        variables = {"JOBS_NUMBER": str(number), "JOBS_SERVER": server, "JOBS_OTHER": other_server}
        log = os.path.join(self.directory, f"{'worker' if is_worker else 'sender'}{number}.log")
        return Process(self.framework.command(is_worker, number, server), log, {**self.environment, **variables})

    def kill_servers(self):
        """Kills and restarts each node in turn."""
        for kill_number in range(self.kill_count):
            node_index = kill_number % len(self.servers.addresses)
            self.supervise(None, KILL_INTERVAL_SECONDS / 2)
            self.servers.kill(node_index)
            self.supervise(None, DOWN_SECONDS)
            self.servers.start(node_index)
            self.servers.wait_ready()
            self.supervise(None, KILL_INTERVAL_SECONDS / 2 - DOWN_SECONDS)

    def supervise(self, condition, limit_s, message=""):
        """Reads new marks and checks the processes repeatedly, until `condition()` is true. Raises
        `TimeoutError(message)` if that takes longer than `limit_s` seconds.

        If `condition` is `None`, continues for `limit_s` seconds and then returns normally.
        """
        deadline = time.monotonic() + limit_s
        while not (condition and condition()):
            if time.monotonic() > deadline:
                if condition:
                    raise TimeoutError(message)
                return
            time.sleep(0.05)
            self.marks.read()
            self.check_processes()

    def check_processes(self):
        """Handles the processes that have exited. A worker that has exited is restarted if the test kills
        servers, and otherwise fails the test. A sender that has exited with an error always fails the test.
        """
        for number, worker in self.workers.items():
            if not worker.running():
                if not self.kill_count:
                    raise RuntimeError(f"worker {number} has exited")
                kill_process_group(worker)
                self.workers[number] = self.start(number, is_worker=True)
        for number, sender in self.senders.items():
            if sender.child.poll():
                raise RuntimeError(f"sender {number} has failed")

    def is_done(self):
        """Whether all jobs have been sent, and either all of them have run or no job has run for too long.

        As a side effect, if the test kills servers and no job has run for `RESTART_IDLE_SECONDS`, this method
        stops the workers, so that `check_processes` restarts them.
        """
        if any(sender.running() for sender in self.senders.values()):
            return False
        idle_s = self.marks.idle_s()
        if not self.workers or self.marks.has_all(self.expected_marks) or idle_s > self.framework.idle_timeout_s:
            return True
        if self.kill_count and idle_s > RESTART_IDLE_SECONDS and not self.has_restarted_workers:
            self.has_restarted_workers = True
            for worker in self.workers.values():
                worker.stop()
        return False

    def kill_processes(self):
        """Kills all senders and workers."""
        for process in [*self.workers.values(), *self.senders.values()]:
            kill_process_group(process)

    def logs(self):
        """The last log lines of each process."""
        processes = [*self.workers.values(), *self.senders.values()]
        return "\n".join(f"--- {os.path.basename(process.log_path)}\n{process.log_tail(LOG_LINES)}" for process in processes)


def kill_process_group(process):
    """Kills a process and its children."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.child.pid, signal.SIGKILL)
    process.child.wait()


if __name__ == "__main__":
    sys.exit(main())
