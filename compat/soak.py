#!/usr/bin/env python3
"""Soak test: five nodes with little memory run applications for an hour, through faults and maintenance.

Fails if an acknowledged write is lost, if a node exits, or if memory, disk usage, open files or latency grow during
the second half. Needs root, because it creates a network namespace. See docs/faults.md.
"""

import argparse
import concurrent.futures
import itertools
import os
import random
import signal
import subprocess
import sys
import threading
import time

sys.dont_write_bytecode = True
ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
sys.path[:0] = [os.path.join(ROOT, "compat"), os.path.join(ROOT, "benches")]

from harness import frameworks, soak_clients  # noqa: E402
from harness.cli import Cli  # noqa: E402
from harness.resp import wait_until  # noqa: E402
from harness.servers import GyreCluster  # noqa: E402
from harness.soak_samples import Samples  # noqa: E402
from jobs import FrameworkTest  # noqa: E402

NODES, MEMORY_MIB = 5, 64
# Repair and tombstone GC run often enough for the disk usage to settle within the test.
FLAGS = f"--memory {MEMORY_MIB}mb --stall-timeout-ms 800 --quorum-mode strict --repair-interval 60 --tombstone-grace 300".split()
FAULT_SECONDS, FAULT_INTERVAL_SECONDS, SAMPLE_SECONDS, TRANSITION_SECONDS_MAX = 10, 50, 10, 600
FRAMEWORKS = [framework for framework in frameworks.ALL if framework.name in ("celery", "dramatiq", "bullmq", "bull")]
JOBS_PER_ROUND = 300
FIRST_GROUP_ID = 60_000


class FaultyCluster(GyreCluster):
    """Each node runs with its own group ID, by which the firewall recognizes its outgoing connections."""

    def launcher(self, index):
        return ["setpriv", "--clear-groups", "--regid", str(FIRST_GROUP_ID + index)]

    def crash(self):
        """Kills and restarts a node. The first node is spared, so that restarts cannot hide a leak."""
        index = random.randrange(1, NODES)
        self.kill(index)
        time.sleep(FAULT_SECONDS)
        self.start(index)

    def pause(self):
        """Freezes a node."""
        child = random.choice(self.processes).child
        child.send_signal(signal.SIGSTOP)
        time.sleep(FAULT_SECONDS)
        child.send_signal(signal.SIGCONT)

    def partition(self):
        """Separates one or two nodes from the others. Clients still reach all nodes."""
        minority = random.sample(range(NODES), random.randint(1, 2))
        links = [(a, b) for a, b in itertools.permutations(range(NODES), 2) if (a in minority) != (b in minority)]
        rules = "".join(f"meta skgid {FIRST_GROUP_ID + a} tcp dport {self.peer_ports[b]} drop;" for a, b in links)
        subprocess.run(["nft", f"table ip soak {{ chain out {{ type filter hook output priority 0; {rules} }}; }}"], check=True)
        time.sleep(FAULT_SECONDS)
        subprocess.run(["nft", "delete table ip soak"], check=True)

    def join_and_decommission(self):
        """Replaces the last node by a new one."""
        self.add_node()
        wait_until("the node has joined", lambda: self.ring_state(0) == ("none", NODES + 1), TRANSITION_SECONDS_MAX, 1)
        old = NODES - 1
        Cli(self.binary).succeeds("decommission", "--wait", "--port", self.ports[old])
        for process in self.processes[old:]:
            process.stop()
        del self.ports[old], self.peer_ports[old], self.processes[old]
        os.rename(self.data_dir(old), self.data_dir("-decommissioned"))
        os.rename(self.data_dir(NODES), self.data_dir(old))
        self.start(old)

    def back_up(self):
        """Takes a backup, and verifies it."""
        location = os.path.join(self.directory, "backup")
        Cli(self.binary).succeeds("backup", location, "--port", self.ports[0])
        Cli(self.binary).succeeds("backup", "verify", location)


class FrameworkRound(FrameworkTest):
    """A test that expects faults, but leaves them to `inject_faults`."""

    def kill_servers(self):
        pass


def inject_faults(cluster, samples, stop):
    """Runs the maintenance procedures once, and the faults in turn."""
    faults = [cluster.crash, cluster.pause, cluster.partition]
    for event in itertools.chain(faults, [cluster.join_and_decommission, cluster.back_up], itertools.cycle(faults)):
        if stop.wait(FAULT_INTERVAL_SECONDS):
            return
        print(f"{samples.minute():5.1f} min  {event.__name__}", flush=True)
        event()
        cluster.wait_ready()


def run_frameworks(cluster, stop):
    """Tests the frameworks in turn, in database 0."""
    for framework in itertools.takewhile(lambda _: not stop.is_set(), itertools.cycle(FRAMEWORKS)):
        failure = FrameworkRound(framework, cluster, argparse.Namespace(jobs=JOBS_PER_ROUND, kill=True)).run()
        assert not failure, f"{framework.name}: {failure}"
        # A node that missed the flush would apply it during the next round.
        soak_clients.Client(cluster, db=0).retry([["CONSISTENCY", "ALL"], ["FLUSHDB"]])


def soak(cluster, options):
    """Runs the test, and raises an exception if it fails."""
    ledger = soak_clients.Ledger(cluster)
    samples, stop = Samples(cluster), threading.Event()
    with concurrent.futures.ThreadPoolExecutor() as threads:
        tasks = [
            threads.submit(ledger.run, stop), threads.submit(soak_clients.run_applications, cluster, samples, stop),
            threads.submit(run_frameworks, cluster, stop), threads.submit(inject_faults, cluster, samples, stop),
        ]  # fmt: skip
        try:
            while samples.minute() < options.minutes and not any(task.done() for task in tasks):
                time.sleep(SAMPLE_SECONDS)
                samples.take()
        finally:
            stop.set()
    if options.plot:
        with open(options.plot, "w") as file:
            file.write(samples.plot())
    for task in tasks:
        task.result()
    ledger.check_all()
    samples.check(resident_mib_max=1.25 * MEMORY_MIB + 64)


def main():
    """Installs the frameworks, and runs the test in a new network namespace."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument("--binary", default=os.path.join(ROOT, "target", "release", "gyre"), help="gyre binary to start")
    parser.add_argument("--minutes", type=float, default=60, help="duration (default: %(default)s)")
    parser.add_argument("--plot", help="write the measurements to this SVG file")
    parser.add_argument("--in-namespace", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.in_namespace:
        for framework in FRAMEWORKS:
            framework.environment()
        os.execvp("unshare", ["unshare", "--net", sys.executable, *sys.argv, "--in-namespace"])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # stop the servers on SIGTERM too
    with FaultyCluster(options.binary, NODES, FLAGS) as cluster:
        try:
            soak(cluster, options)
        except Exception:
            print(cluster.logs())
            raise
    print("passed")


if __name__ == "__main__":
    main()
