"""The servers a run talks to: three `gyre server` processes, or real Redis as the reference.

Every process started here is a child of its own session, is remembered, and is ended by its own pid.
"""

import os
import shutil
import signal
import socket
import subprocess
import tempfile

from harness.resp import Resp, RespError, cluster_info, wait_until

READY_SECONDS = 60.0
STOP_SECONDS = 15.0


def free_ports(count):
    """`count` different ports that were free on loopback a moment ago."""
    sockets = [socket.socket() for _ in range(count)]
    try:
        for each in sockets:
            each.bind(("127.0.0.1", 0))
        return [each.getsockname()[1] for each in sockets]
    finally:
        for each in sockets:
            each.close()


def free_base(count):
    """A port that was free on loopback a moment ago, with the `count` from it on and those 10,000 above them."""
    for base in range(12_000 + os.getpid() % 100 * 40, 20_000, 40):
        ports = [port + offset for port in range(base, base + count) for offset in (0, 10_000)]
        if all(map(_is_free, ports)):
            return base
    raise RuntimeError("no ports are free")


def _is_free(port):
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
        return True


class Process:
    """One server process with its log file."""

    def __init__(self, command, log_path, more_environment=None):
        self.log_path = log_path
        # Settings of the shell that started the run (GYRE_PORT, …) are not meant for these servers.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("GYRE_")}
        with open(log_path, "ab") as log:
            self.child = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True,
                env={**environment, **(more_environment or {})},
            )  # fmt: skip

    def running(self):
        """Whether the process has not ended."""
        return self.child.poll() is None

    def end(self, how=signal.SIGTERM):
        """Sends `how`, then SIGKILL if the process is still there after `STOP_SECONDS`."""
        if not self.running():
            return
        self.child.send_signal(how)
        try:
            self.child.wait(STOP_SECONDS)
        except subprocess.TimeoutExpired:
            self.child.kill()
            self.child.wait(STOP_SECONDS)

    def log_tail(self, lines=15):
        """The last lines of the log, for a failure report."""
        with open(self.log_path, errors="replace") as log:
            return "".join(log.readlines()[-lines:])


class Servers:
    """Servers that a test starts, kills and starts again, in `ports`, `processes` and a `directory` of their own."""

    @property
    def addresses(self):
        """`host:port` of every node, running or not."""
        return [f"127.0.0.1:{port}" for port in self.ports]

    def __enter__(self):
        try:
            for index in range(len(self.ports)):
                self.start(index)
            self.wait_ready()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, *_):
        self.stop()

    def kill(self, index):
        """Ends node `index` as a crash would: SIGKILL."""
        self.processes[index].end(signal.SIGKILL)

    def stop(self):
        """Ends every node and removes the directory."""
        for process in self.processes:
            if process:
                process.end()
        shutil.rmtree(self.directory, ignore_errors=True)


class GyreCluster(Servers):
    """Three Gyre nodes on loopback in a temporary directory, formed from the same seeds."""

    def __init__(self, binary, nodes=3, extra=()):
        self.binary = os.path.abspath(binary)
        self.extra = list(extra)
        self.directory = tempfile.mkdtemp(prefix="gyre-compat-")
        ports = free_ports(2 * nodes)
        self.ports, self.peer_ports = ports[:nodes], ports[nodes:]
        self.processes = [None] * nodes

    def start(self, index):
        """Starts node `index` (again) on its own directory and ports."""
        seeds = ",".join(f"127.0.0.1:{port}" for port in self.peer_ports)
        home = os.path.join(self.directory, f"node{index}")
        os.makedirs(home, exist_ok=True)
        command = [self.binary, "server", "--dir", home, "--bind", "127.0.0.1"]
        command += ["--port", str(self.ports[index]), "--peer-port", str(self.peer_ports[index])]
        # The clients, and whatever else runs, share the machine: a node that hesitates is no frozen one.
        command += ["--seeds", seeds, "--stall-timeout-ms", "10000", *self.extra]
        # What goes from one worker to another is to be tried on a small machine, too.
        command += [] if "--workers" in self.extra else ["--workers", "2"]
        self.processes[index] = Process(command, os.path.join(self.directory, f"node{index}.log"))

    def add(self):
        """Starts one more node, which joins by itself; answers its index."""
        port, peer_port = free_ports(2)
        self.ports.append(port)
        self.peer_ports.append(peer_port)
        self.processes.append(None)
        self.start(len(self.processes) - 1)
        wait_until("the new node answers", lambda: answers(self.addresses[-1]), READY_SECONDS)
        return len(self.processes) - 1

    def ring(self, index):
        """The step of the ring's change and how many nodes own it, as node `index` knows it: `("none", n)` once all is done."""
        with Resp(self.addresses[index], READY_SECONDS) as node:
            status = node.call("GYRE", "TOPOLOGY")
        status = dict(zip(status[::2], status[1::2]))
        states = [dict(zip(node[::2], node[1::2]))[b"state"] for node in status[b"nodes"]]
        step = status[b"step"].decode()
        is_soon = step == "none" and status[b"changing"]
        return "soon" if is_soon else step, states.count(b"active")

    def wait_ready(self):
        """Waits until every node says that the cluster is formed; raises with the logs if it is not."""
        try:
            wait_until("every node reports cluster_state:ok and all nodes", self._ready, READY_SECONDS)
        except (TimeoutError, RuntimeError) as error:
            raise RuntimeError(f"{error}\n{self.logs()}") from error

    def _ready(self):
        for index, process in enumerate(self.processes):
            if not process.running():
                raise RuntimeError(f"node {index} ended with status {process.child.returncode}")
        return all(is_formed(address, len(self.ports)) for address in self.addresses)

    def logs(self):
        """The last log lines of every node."""
        started = [(index, process) for index, process in enumerate(self.processes) if process]
        return "\n".join(f"--- node {index}\n{process.log_tail()}" for index, process in started)


class RedisReference:
    """Real Redis: one standalone server for plain clients and, unless told otherwise, a cluster of three for the
    cluster drivers."""

    def __init__(self, binary="redis-server", cluster_nodes=3):
        self.binary = binary
        self.directory = tempfile.mkdtemp(prefix="redis-reference-")
        self.processes = []
        self.plain, *self.cluster = [f"127.0.0.1:{port}" for port in self._ports(1 + cluster_nodes)]

    @staticmethod
    def _ports(count):
        """`count` ports whose cluster bus ports (+ 10,000) are valid too."""
        for _ in range(100):
            ports = free_ports(count)
            if max(ports) <= 55_535:
                return ports
        raise RuntimeError(f"no {count} free ports below 55,536")

    def __enter__(self):
        try:
            for index, address in enumerate([self.plain, *self.cluster]):
                self._start(index, address)
            for address in [self.plain, *self.cluster]:
                wait_until(f"Redis answers on {address}", lambda a=address: answers(a), READY_SECONDS)
            if self.cluster:
                self._create_cluster()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, *_):
        self.stop()

    def _start(self, index, address):
        home = os.path.join(self.directory, str(index))
        os.makedirs(home)
        command = [self.binary, "--port", address.split(":")[1], "--bind", "127.0.0.1", "--dir", home]
        command += ["--save", "", "--appendonly", "no"]
        if index > 0:
            command += ["--cluster-enabled", "yes"]
        self.processes.append(Process(command, os.path.join(self.directory, f"{index}.log")))

    def _create_cluster(self):
        command = ["redis-cli", "--cluster", "create", *self.cluster, "--cluster-yes"]
        subprocess.run(command, check=True, timeout=READY_SECONDS, stdout=subprocess.DEVNULL)
        for address in self.cluster:
            wait_until(f"{address} is in the cluster", lambda a=address: is_formed(a, 3), READY_SECONDS)

    def stop(self):
        """Ends every server and removes the directory."""
        for process in self.processes:
            process.end()
        shutil.rmtree(self.directory, ignore_errors=True)


class KeptRedis(Servers):
    """One real Redis that still has what it acknowledged after a SIGKILL; used like a `GyreCluster`."""

    def __init__(self, binary="redis-server"):
        self.binary = binary
        self.directory = tempfile.mkdtemp(prefix="redis-kept-")
        self.ports = free_ports(1)
        self.processes = [None]

    def start(self, index):
        """Starts the server (again) on its own directory and port."""
        command = [self.binary, "--port", str(self.ports[index]), "--bind", "127.0.0.1", "--dir", self.directory]
        command += ["--save", "", "--appendonly", "yes", "--appendfsync", "always"]
        self.processes[index] = Process(command, os.path.join(self.directory, "log"))

    def wait_ready(self):
        """Waits until the server answers."""
        wait_until("Redis answers", lambda: answers(self.addresses[0]), READY_SECONDS)


def answers(address):
    """Whether the server at `address` answers PING."""
    try:
        with Resp(address, 1.0) as connection:
            return connection.call("PING") == "PONG"
    except (OSError, RespError):
        return False


def is_formed(address, nodes):
    """Whether the server at `address` sees a working cluster of `nodes` nodes."""
    info = cluster_info(address)
    return info.get("cluster_state") == "ok" and info.get("cluster_known_nodes") == str(nodes)
