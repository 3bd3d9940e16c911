"""Starts and stops the servers under test: a Gyre cluster, or real Redis for comparison.

Each server process runs in its own Unix session. A process is stopped by its PID and never by its name, so
that other servers on the machine are not affected.
"""

import collections
import os
import shutil
import signal
import socket
import subprocess
import tempfile

from harness.resp import Resp, RespError, cluster_info, wait_until

READY_SECONDS = 60.0
"""How long a test waits for a server to become ready."""
STOP_TIMEOUT_SECONDS = 15.0


_recent_ports = collections.deque(maxlen=1000)


def free_ports(count):
    """Returns `count` free loopback ports. Avoids those of recent calls, which their servers may not have bound yet."""
    ports = []
    for _ in range(100 * count):
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            port = probe.getsockname()[1]
        if port not in _recent_ports:
            _recent_ports.append(port)
            ports.append(port)
        if len(ports) == count:
            return ports
    raise RuntimeError(f"cannot find {count} free ports")


def free_base_port(count):
    """Returns the first of `count` consecutive free loopback ports. For each of them, the port that is 10,000
    higher is free too, because a Gyre node uses that port for connections with its peers.
    """
    for base in range(12_000 + os.getpid() % 100 * 40, 20_000, 40):
        ports = [port + offset for port in range(base, base + count) for offset in (0, 10_000)]
        if all(map(_is_free, ports)):
            return base
    raise RuntimeError("no free port range was found")


def _is_free(port):
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
        return True


class Process:
    """A child process and its log file."""

    def __init__(self, command, log_path, extra_environment=None):
        self.log_path = log_path
        # Do not pass on Gyre settings (GYRE_PORT, …) from the caller's environment.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("GYRE_")}
        with open(log_path, "ab") as log:
            self.child = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True,
                env={**environment, **(extra_environment or {})},
            )  # fmt: skip

    def running(self):
        """Whether the process is still running."""
        return self.child.poll() is None

    def stop(self, stop_signal=signal.SIGTERM):
        """Sends `stop_signal`, and then SIGKILL if the process is still running after a timeout."""
        if not self.running():
            return
        self.child.send_signal(stop_signal)
        try:
            self.child.wait(STOP_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            self.child.kill()
            self.child.wait(STOP_TIMEOUT_SECONDS)

    def log_tail(self, lines=15):
        """The last lines of the log, for a failure report."""
        with open(self.log_path, errors="replace") as log:
            return "".join(log.readlines()[-lines:])


class Servers:
    """Base class for servers that a test starts, kills and restarts. Subclasses set `ports`, `processes` and
    `directory`, and define the methods `start` and `wait_ready`.
    """

    @property
    def addresses(self):
        """The `host:port` address of every node, whether it is running or not."""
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
        """Kills node `index` with SIGKILL, to simulate a crash."""
        self.processes[index].stop(signal.SIGKILL)

    def stop(self):
        """Stops all nodes and removes their temporary directory."""
        for process in self.processes:
            if process:
                process.stop()
        shutil.rmtree(self.directory, ignore_errors=True)


class GyreCluster(Servers):
    """A Gyre cluster (three nodes by default) on loopback, in a temporary directory. All nodes are seeds."""

    def __init__(self, binary, nodes=3, extra_flags=(), datacenters=1):
        self.datacenters = datacenters
        self.binary = os.path.abspath(binary)
        self.extra_flags = list(extra_flags)
        self.directory = tempfile.mkdtemp(prefix="gyre-compat-")
        ports = free_ports(2 * nodes)
        self.ports, self.peer_ports = ports[:nodes], ports[nodes:]
        self.processes = [None] * nodes

    def start(self, index):
        """Starts or restarts node `index`. A restarted node keeps its data directory and its ports."""
        seeds = ",".join(f"127.0.0.1:{port}" for port in self.peer_ports)
        data_dir = self.data_dir(index)
        os.makedirs(data_dir, exist_ok=True)
        command = [*self.launcher(index), self.binary, "server", "--dir", data_dir, "--bind", "127.0.0.1"]
        command += ["--port", str(self.ports[index]), "--peer-port", str(self.peer_ports[index])]
        # The nodes share the machine with the clients and with other processes, so they may be slow. The long
        # stall timeout prevents a slow node from being treated as unresponsive by its peers.
        command += [] if "--stall-timeout-ms" in self.extra_flags else ["--stall-timeout-ms", "10000"]
        command += ["--seeds", seeds, *self.extra_flags]
        # Use two workers by default, so that communication between workers is tested even on a machine with
        # few cores.
        command += [] if "--workers" in self.extra_flags else ["--workers", "2"]
        if self.datacenters > 1:
            command += ["--datacenter", f"dc{index * self.datacenters // len(self.ports) + 1}"]
        self.processes[index] = Process(command, os.path.join(self.directory, f"node{index}.log"))

    def data_dir(self, index):
        """The data directory of a node."""
        return os.path.join(self.directory, f"node{index}")

    def launcher(self, _index):
        """The words that precede a node's command line."""
        return []

    def add_node(self):
        """Starts one more node, which joins the cluster automatically. Returns its index."""
        port, peer_port = free_ports(2)
        self.ports.append(port)
        self.peer_ports.append(peer_port)
        self.processes.append(None)
        self.start(len(self.processes) - 1)
        wait_until("the new node responds", lambda: responds_to_ping(self.addresses[-1]), READY_SECONDS)
        return len(self.processes) - 1

    def ring_state(self, index):
        """Returns the current step of the ring transition, and the number of nodes that are in the state
        `active` (rather than joining or leaving, for example), as node `index` reports them.

        The step is "pending" if a transition is about to start, and "none" if the ring is stable.
        """
        with Resp(self.addresses[index], READY_SECONDS) as node:
            topology = node.call("GYRE", "TOPOLOGY")
        topology = dict(zip(topology[::2], topology[1::2]))
        states = [dict(zip(fields[::2], fields[1::2]))[b"state"] for fields in topology[b"nodes"]]
        step = topology[b"step"].decode()
        is_pending = step == "none" and topology[b"changing"]
        return "pending" if is_pending else step, states.count(b"active")

    def wait_ready(self):
        """Waits until every node reports a complete, healthy cluster. On failure, the exception includes the
        nodes' logs.
        """
        try:
            wait_until("every node reports cluster_state:ok and knows all nodes", self._is_ready, READY_SECONDS)
        except (TimeoutError, RuntimeError) as error:
            raise RuntimeError(f"{error}\n{self.logs()}") from error

    def _is_ready(self):
        for index, process in enumerate(self.processes):
            if not process.running():
                raise RuntimeError(f"node {index} exited with status {process.child.returncode}")
        return all(is_cluster_ready(address, len(self.ports) // self.datacenters) for address in self.addresses)

    def logs(self):
        """The last log lines of every node."""
        started_processes = [(index, process) for index, process in enumerate(self.processes) if process]
        return "\n".join(f"--- node {index}\n{process.log_tail()}" for index, process in started_processes)


class RedisReference:
    """Real Redis: one server for standalone clients, and a Redis Cluster of `cluster_nodes` servers for
    cluster clients.
    """

    def __init__(self, binary="redis-server", cluster_nodes=3):
        self.binary = binary
        self.directory = tempfile.mkdtemp(prefix="redis-reference-")
        self.processes = []
        self.standalone, *self.cluster = [f"127.0.0.1:{port}" for port in self._free_redis_ports(1 + cluster_nodes)]

    @staticmethod
    def _free_redis_ports(count):
        """Returns `count` free ports, none of them above 55,535. Redis Cluster adds 10,000 to a port to get
        the port of its cluster bus, and that sum must be a valid port too.
        """
        for _ in range(100):
            ports = free_ports(count)
            if max(ports) <= 55_535:
                return ports
        raise RuntimeError(f"could not find {count} free ports below 55,536")

    def __enter__(self):
        try:
            for index, address in enumerate([self.standalone, *self.cluster]):
                self._start(index, address)
            for address in [self.standalone, *self.cluster]:
                wait_until(f"Redis responds on {address}", lambda a=address: responds_to_ping(a), READY_SECONDS)
            if self.cluster:
                self._create_cluster()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, *_):
        self.stop()

    def _start(self, index, address):
        data_dir = os.path.join(self.directory, str(index))
        os.makedirs(data_dir)
        command = [self.binary, "--port", address.split(":")[1], "--bind", "127.0.0.1", "--dir", data_dir]
        command += ["--save", "", "--appendonly", "no"]
        if index > 0:
            command += ["--cluster-enabled", "yes"]
        self.processes.append(Process(command, os.path.join(self.directory, f"{index}.log")))

    def _create_cluster(self):
        command = ["redis-cli", "--cluster", "create", *self.cluster, "--cluster-yes"]
        subprocess.run(command, check=True, timeout=READY_SECONDS, stdout=subprocess.DEVNULL)
        for address in self.cluster:
            wait_until(f"{address} is in the cluster", lambda a=address: is_cluster_ready(a, 3), READY_SECONDS)

    def stop(self):
        """Stops all servers and removes their temporary directory."""
        for process in self.processes:
            process.stop()
        shutil.rmtree(self.directory, ignore_errors=True)


class DurableRedis(Servers):
    """One real Redis server that syncs every write to disk, so that it loses nothing on SIGKILL. A test can
    start, kill and restart it with the same methods as a `GyreCluster`.
    """

    def __init__(self, binary="redis-server"):
        self.binary = binary
        self.directory = tempfile.mkdtemp(prefix="redis-durable-")
        self.ports = free_ports(1)
        self.processes = [None]

    def start(self, index):
        """Starts or restarts the server, with the same directory and port."""
        command = [self.binary, "--port", str(self.ports[index]), "--bind", "127.0.0.1", "--dir", self.directory]
        command += ["--save", "", "--appendonly", "yes", "--appendfsync", "always"]
        self.processes[index] = Process(command, os.path.join(self.directory, "log"))

    def wait_ready(self):
        """Waits until the server responds."""
        wait_until("Redis responds", lambda: responds_to_ping(self.addresses[0]), READY_SECONDS)


def responds_to_ping(address):
    """Whether the server at `address` replies to PING."""
    try:
        with Resp(address, 1.0) as connection:
            return connection.call("PING") == "PONG"
    except (OSError, RespError):
        return False


def is_cluster_ready(address, node_count):
    """Whether the server at `address` reports a healthy cluster of `node_count` nodes."""
    info = cluster_info(address)
    return info.get("cluster_state") == "ok" and info.get("cluster_known_nodes") == str(node_count)
