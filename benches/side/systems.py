"""The systems that the benchmarks compare: redis-server, Valkey, Kvrocks, and Gyre with one or three nodes.

Servers are started through compat/harness, which tracks each child process and stops it by PID.
"""

import os
import shutil
import socket
import subprocess
import sys
import tempfile

ROOT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
sys.path.insert(0, os.path.join(ROOT, "compat"))

from harness.resp import Resp, wait_until  # noqa: E402
from harness.servers import GyreCluster, Process, free_ports, responds_to_ping  # noqa: E402

from . import ycsb  # noqa: E402

DEFAULT_BINARY = os.path.join(os.environ.get("CARGO_TARGET_DIR") or os.path.join(ROOT, "target"), "release", "gyre")
READY_TIMEOUT_SECONDS = 60.0
BATCH_KEYS = 500
LOAD_TIMEOUT_SECONDS = 120.0


# redis-benchmark's default tests, and the YCSB workloads. The LRANGE tests come before the LPOP and RPOP
# tests, which empty the list.
TESTS = (
    "ping_inline", "ping_mbulk", "set", "get", "incr", "lpush", "rpush", "lrange_100", "lrange_300", "lrange_500",
    "lrange_600", "lpop", "rpop", "sadd", "hset", "spop", "zadd", "zpopmin", "mset", *ycsb.WORKLOADS,
)  # fmt: skip
# Tests in which `redis-benchmark -r` randomizes the key or the element.
RANDOMIZED_TESTS = ("set", "get", "incr", "sadd", "hset", "zadd", "mset")


class Redis:
    """redis-server in its usual durable configuration: an append-only file that is synced every second."""

    # The tests that are run on this system.
    tests = TESTS
    # Additional options for redis-benchmark.
    client_flags = ()
    # A command that applications.py sends after each batch of writes.
    after_writes = ()
    # The system's name on the command line, and its label in reports.
    name, title = "redis", "Redis"
    program = "redis-server"
    # The conda-forge package that provides the server. If it is None or cannot be installed, `program` is run instead.
    conda_package = "redis-server=8.8.0"
    server_flags = ("--save", "", "--appendonly", "yes", "--appendfsync", "everysec")

    def __init__(self, _binary, extra_flags=()):
        self.server_flags += extra_flags
        if self.conda_package:
            installer = os.path.join(ROOT, "scripts", "newer-references.sh")
            self.program = subprocess.check_output([installer, self.conda_package], text=True).strip() or self.program
        self.directory = tempfile.mkdtemp(prefix="gyre-bench-redis-")
        self.ports = free_ports(1)
        self.port = self.ports[0]
        try:
            self.start()
        except BaseException:
            self.stop()
            raise

    def start(self):
        """Starts the server, with its existing data if there is any."""
        command = [self.program, "--port", str(self.port), "--bind", "127.0.0.1", "--dir", self.directory, *self.server_flags]
        self.process = Process(command, os.path.join(self.directory, "log"))
        address = f"127.0.0.1:{self.port}"
        wait_until(f"{self.title} responds", lambda: responds_to_ping(address), READY_TIMEOUT_SECONDS)

    def restart(self):
        """Restarts the server."""
        self.process.stop()
        self.start()

    @property
    def pids(self):
        """The PID of the server, as a list."""
        return [self.process.child.pid]

    def stop(self):
        """Stops the server and deletes its data."""
        self.process.stop()
        shutil.rmtree(self.directory, ignore_errors=True)


class Valkey(Redis):
    """Valkey, with the same configuration as Redis."""

    name, title = "valkey", "Valkey"
    program, conda_package = "valkey-server", "valkey-server=9.1.0"


class ReplicatedValkey(Valkey):
    """A Valkey primary with two replicas. `WAIT 1` is its closest equivalent of a quorum write."""

    name, title = "replicated", "Valkey, 2 replicas, WAIT 1"
    after_writes = ("WAIT", 1, 0)

    def __init__(self, binary):
        self.replicas = []
        super().__init__(binary, ("--repl-diskless-sync-delay", "0"))
        try:
            for _ in range(2):
                self.replicas.append(Valkey(binary, ("--replicaof", "127.0.0.1", str(self.port))))
            with Resp(f"127.0.0.1:{self.port}") as primary:
                wait_until("both replicas are online", lambda: primary.call("INFO", "replication").count(b"online") == 2, READY_TIMEOUT_SECONDS)
        except BaseException:
            self.stop()
            raise

    @property
    def pids(self):
        """The PIDs of all three servers."""
        return [server.process.child.pid for server in (self, *self.replicas)]

    def stop(self):
        """Stops all three servers and deletes their data."""
        for replica in self.replicas:
            replica.stop()
        super().stop()


class Kvrocks(Redis):
    """Kvrocks, a Redis-compatible server that stores its data in RocksDB, as Gyre does.

    It gets the same cache sizes as the Gyre configuration `OneNodeSmallCaches` below. Its write-ahead log is not synced.
    """

    name, title = "kvrocks", "Kvrocks, data set 10 times the cache size"
    program, conda_package = "kvrocks", "kvrocks=2.14.0"
    server_flags = ("--workers", "2", "--rocksdb.block_cache_size", "16", "--rocksdb.write_buffer_size", "8", "--rocksdb.compression", "lz4")
    tests = ("set", "get")


class KvrocksLargeCache(Kvrocks):
    """Kvrocks with a block cache that holds the whole data set."""

    title = "Kvrocks"
    server_flags = ("--workers", "2", "--rocksdb.block_cache_size", "2048")


class Gyre:
    """A Gyre cluster. `port` is that of its first node. Every node is started with `server_flags`."""

    tests = TESTS
    client_flags = ()
    after_writes = ()
    node_count = 1
    server_flags = ()

    def __init__(self, binary):
        self.cluster = GyreCluster(binary, self.node_count, ["--appendfsync", "everysec", *self.server_flags])
        self.cluster.__enter__()
        self.ports, self.port = self.cluster.ports, self.cluster.ports[0]

    @property
    def pids(self):
        """The PIDs of all nodes."""
        return [process.child.pid for process in self.cluster.processes]

    def restart(self):
        """Stops all nodes and starts them again."""
        for process in self.cluster.processes:
            process.stop()
        for index in range(self.node_count):
            self.cluster.start(index)
        self.cluster.wait_ready()

    def stop(self):
        """Stops all nodes and deletes their data."""
        self.cluster.stop()


class OneNode(Gyre):
    """A single node with replication factor (RF) 1 and an automatically chosen number of workers."""

    name, title = "one", "Gyre, 1 node, RF 1"
    server_flags = ("--replication-factor", "1", "--workers", "0")


class OneNodeTls(OneNode):
    """A single node that is benchmarked over TLS. Keys are loaded through the plaintext port."""

    name, title = "tls", "Gyre, 1 node, TLS"
    tests = ("set", "get")

    def __init__(self, binary):
        self.tls_directory, tls_port = tempfile.TemporaryDirectory(prefix="gyre-bench-tls-"), str(free_ports(1)[0])
        key_file, certificate_file = (os.path.join(self.tls_directory.name, name) for name in ("key", "certificate"))
        command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost".split()
        subprocess.run([*command, "-keyout", key_file, "-out", certificate_file], check=True, capture_output=True)
        self.server_flags += ("--tls-port", tls_port, "--tls-key-file", key_file, "--tls-cert-file", certificate_file, "--tls-auth-clients", "no")
        self.client_flags = ("--tls", "--insecure", "-p", tls_port)
        super().__init__(binary)


class OneNodeLowMemory(OneNode):
    """A single node with a memory limit of 360 MB, which is less than 1.5 times what Redis needs for a million keys."""

    name, title = "small", "Gyre, 1 node, memory limit 360mb"
    server_flags = (*OneNode.server_flags, "--memory", "360mb")
    tests = ("set", "get")


class OneNodeSmallCaches(OneNode):
    """A single node whose data set, at the default of a million keys, is ten times as large as its caches."""

    name, title = "large", "Gyre, 1 node, data set 10 times the cache size"
    server_flags = (*OneNode.server_flags, "--row-cache-size", "8mb", "--block-cache-size", "8mb", "--memtable-size", "8mb")
    tests = ("set", "get")


class ThreeNodes(Gyre):
    """Three local nodes with replication factor (RF) 3, at the default consistency level, QUORUM.

    Each node has only one worker, because the three nodes share the CPU cores of one machine. In production,
    each node would have its own machine.
    """

    name, title = "three", "Gyre, 3 nodes, RF 3, QUORUM"
    node_count = 3
    server_flags = ("--workers", "1")


SYSTEMS = {system.name: system for system in (Redis, Valkey, Kvrocks, OneNode, OneNodeTls, OneNodeLowMemory, OneNodeSmallCaches, ThreeNodes)}
# Valkey and Kvrocks are measured by default only if they are already installed, or if the package manager
# micromamba is available to install them.
AVAILABLE_OPTIONAL_SERVERS = [system_class.name for system_class in (Valkey, Kvrocks) if shutil.which("micromamba") or shutil.which(system_class.program)]
# The reference servers. Each throughput ratio is relative to whichever of them is faster.
REFERENCE_SYSTEMS = ("redis", "valkey") if "valkey" in AVAILABLE_OPTIONAL_SERVERS else ("redis",)
DEFAULT_SYSTEMS = ("redis", *AVAILABLE_OPTIONAL_SERVERS, "one", "tls", "small", "large", "three")


def load_keys(port, key_count, value_bytes):
    """Sets every key that `redis-benchmark -r <key_count>` may request, so that every GET finds its key."""
    value = b"x" * value_bytes
    with socket.create_connection(("127.0.0.1", port), LOAD_TIMEOUT_SECONDS) as connection:
        connection.settimeout(LOAD_TIMEOUT_SECONDS)
        for batch_start in range(0, key_count, BATCH_KEYS):
            batch = range(batch_start, min(batch_start + BATCH_KEYS, key_count))
            connection.sendall(
                b"".join(
                    b"*3\r\n$3\r\nSET\r\n$16\r\nkey:%012d\r\n$%d\r\n%s\r\n" % (key_number, value_bytes, value)
                    for key_number in batch
                )
            )
            expect_oks(connection, len(batch))


def expect_oks(connection, count):
    """Reads `count` replies, all of which must be OK."""
    expected = b"+OK\r\n" * count
    received = b""
    while len(received) < len(expected):
        chunk = connection.recv(len(expected) - len(received))
        if not chunk:
            raise RuntimeError("the server closed the connection while keys were being loaded")
        received += chunk
        if not expected.startswith(received):
            raise RuntimeError(f"a key could not be loaded: {received[-200:]!r}")
