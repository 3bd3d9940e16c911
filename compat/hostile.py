#!/usr/bin/env python3
"""Attacks every port of a node with unauthenticated connections.

The attackers open many connections, stay idle, send slowly, or never read their replies. The tests check that
such connections use few of the node's resources, and that an authenticated client is still served.
"""

import argparse
import contextlib
import os
import resource
import socket
import struct
import sys
import tempfile
import time
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from harness.certificates import CertificateAuthority  # noqa: E402
from harness.resp import Resp, wait_until  # noqa: E402
from harness.servers import READY_SECONDS, GyreCluster, free_ports  # noqa: E402

ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
TLS_RECORD_PREFIX = bytes([22, 3, 1, 60, 0, 1])
"""The first bytes of a TLS handshake record whose header announces 15 KiB of data."""
# For each port, the first bytes of a long, valid request. After receiving them, the node waits for the rest.
REQUEST_PREFIXES = {
    "client": b"*2\r\n$4\r\nAUTH\r\n$9999\r\n",
    "tls": TLS_RECORD_PREFIX,
    "peer": b"GYRE\n\1\xf0\3",
    "http": b"GET / HTTP/1.1\r\nA: ",
    "https": TLS_RECORD_PREFIX,
}
METRICS_REQUEST = b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n"


def main():
    """Runs the selected tests against one node."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    default_binary = os.environ.get("GYRE_BINARY") or os.path.join(ROOT, "target", "release", "gyre")
    parser.add_argument("--binary", default=default_binary, help="gyre binary to start (default: %(default)s)")
    parser.add_argument("--only", default="", help="run only the tests whose names contain this text")
    parser.add_argument("--long", action="store_true", help="open 10,000 connections per port, and test the timeouts")
    options = parser.parse_args()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    tests = [metrics_requests_use_few_threads, connections_are_limited_per_port, a_client_that_never_reads_is_disconnected]
    tests += [an_oversized_http_header_is_rejected, a_half_closed_connection_is_closed_by_the_node]
    tests += [an_untrusted_certificate_is_rejected]
    tests += [idle_and_slow_connections_time_out] if options.long else []
    with tempfile.TemporaryDirectory() as directory:
        trusted_authority, (tls_port, http_port, https_port) = CertificateAuthority(directory, "test"), free_ports(3)
        connections_per_port, maxclients = (10_000, 10_000) if options.long else (450, 200)
        flags = ["--tls-port", tls_port, "--http-port", http_port, "--tls-http-port", https_port, "--tls-ca-cert-file", trusted_authority.ca]
        flags += ["--workers", 1, "--maxclients", maxclients, *trusted_authority.flags()]
        with GyreCluster(options.binary, 1, map(str, flags)) as cluster:
            node = Node(cluster, {"tls": tls_port, "http": http_port, "https": https_port}, trusted_authority, connections_per_port)
            for test in (test for test in tests if options.only in test.__name__):
                test(node)
                node.disconnect_attackers()
                print(f"{test.__name__.replace('_', ' ')}: ok")


class Node:
    """A password-protected node, with one authenticated client and the attackers' connections."""

    def __init__(self, cluster, ports, authority, connections_per_port):
        self.ports = {"client": cluster.ports[0], "peer": cluster.peer_ports[0], **ports}
        self.directory, self.authority, self.connections_per_port = cluster.directory, authority, connections_per_port
        self.proc_dir = Path("/proc", str(cluster.processes[0].child.pid))
        self.client = Resp(cluster.addresses[0], READY_SECONDS)
        self.client.call("CONFIG", "SET", "requirepass", "secret")
        self.attackers = []
        self.baseline_socket_count = self.socket_count()

    def socket_count(self):
        """The number of sockets that the node has open."""
        count = 0
        for file in (self.proc_dir / "fd").iterdir():
            with contextlib.suppress(FileNotFoundError):
                count += os.readlink(file).startswith("socket:")
        return count

    def proc_status(self, name):
        """Reads a numeric field of the node's `/proc/PID/status`."""
        return int((self.proc_dir / "status").read_text().split(f"{name}:")[1].split()[0])

    def connect(self, port_name, authority=None):
        """Opens an attacker's connection to the port named `port_name`, such as `http`. If `authority` is
        given, performs a TLS handshake, and presents the client certificate that this CA has signed.
        """
        attacker = socket.create_connection(("127.0.0.1", self.ports[port_name]), READY_SECONDS)
        self.attackers.append(authority.context().wrap_socket(attacker) if authority else attacker)
        return self.attackers[-1]

    def assert_serving(self):
        """Asserts that the authenticated client can still write and read."""
        assert self.client.call("INCR", "n") == int(self.client.call("GET", "n"))

    def disconnect_attackers(self):
        """Resets all attackers' connections, and waits until the node has closed its sockets for them."""
        self.assert_serving()
        while self.attackers:
            with self.attackers.pop() as attacker:
                attacker.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        wait_until("the node has closed the attackers' sockets", lambda: self.socket_count() <= self.baseline_socket_count, 20)


def metrics_requests_use_few_threads(node):
    """Concurrent requests for `/metrics` must occupy only a few threads. Anyone can send such requests
    without a password. If these requests could occupy the whole thread pool that renders the metrics, they
    would delay disk reads and syncs, which use the same pool.
    """
    threads_before = node.proc_status("Threads")
    for attacker in [node.connect("http") for _ in range(40)]:
        attacker.sendall(METRICS_REQUEST)
    assert all(attacker.recv(12) == b"HTTP/1.1 200" for attacker in node.attackers)
    added_threads = node.proc_status("Threads") - threads_before
    assert added_threads <= 4, f"the node has started {added_threads} additional threads"


def connections_are_limited_per_port(node):
    """The node limits the number of connections on each port, so that enough file descriptors remain for its
    storage engine.
    """
    maxclients = int(node.client.call("CONFIG", "GET", "maxclients")[1])
    for port_name, connections_max in {"client": maxclients, "tls": maxclients, "http": maxclients // 4, "https": maxclients // 4, "peer": 128}.items():
        for number in range(node.connections_per_port):
            node.connect(port_name)
            if number % 25 == 0:
                node.assert_serving()
        open_count = node.socket_count() - node.baseline_socket_count
        print(f"  {node.connections_per_port} connections to the {port_name} port: {open_count} remain open, RSS {node.proc_status('VmRSS') >> 10} MiB")
        # The node may still be rejecting and closing connections, so the count may be slightly too high.
        assert open_count <= connections_max + 100, f"too many connections to the {port_name} port remain open"
        node.disconnect_attackers()


def a_client_that_never_reads_is_disconnected(node):
    """Replies to an unauthenticated client must not accumulate in the node's memory."""
    for port_name, authority in (("client", None), ("tls", node.authority)):
        attacker = node.connect(port_name, authority)
        try:
            for _ in range(128):
                attacker.sendall(b"PING\r\n" * 175_000)
        except OSError as error:
            assert not isinstance(error, TimeoutError), f"the {port_name} port did not disconnect the client"
        else:
            raise AssertionError(f"the {port_name} port accepted 128 MiB of requests from a client that does not read")


def an_oversized_http_header_is_rejected(node):
    """The node rejects a request with an oversized header, instead of buffering the whole header."""
    attacker = node.connect("http")
    with contextlib.suppress(ConnectionError):
        attacker.sendall(REQUEST_PREFIXES["http"] + b"a" * 300_000 + b"\r\n\r\n")
        assert attacker.recv(12) in (b"HTTP/1.1 431", b"")


def a_half_closed_connection_is_closed_by_the_node(node):
    """The node closes a connection whose client has shut down its sending side in the middle of a request."""
    for port_name, prefix in REQUEST_PREFIXES.items():
        attacker = node.connect(port_name)
        attacker.sendall(prefix)
        attacker.shutdown(socket.SHUT_WR)
        attacker.settimeout(20)
        with contextlib.suppress(ConnectionError), attacker.makefile("rb") as reader:
            reader.read()


def an_untrusted_certificate_is_rejected(node):
    """The node rejects a client certificate from an untrusted CA, even if that CA has the same name as the
    trusted CA.
    """
    untrusted_authority = CertificateAuthority(node.directory, "test")
    for port_name, request in (("tls", b"PING\r\n"), ("https", METRICS_REQUEST)):
        for authority in (node.authority, untrusted_authority):
            response = b""
            with contextlib.suppress(OSError):
                attacker = node.connect(port_name, authority)
                attacker.sendall(request)
                response = attacker.recv(1)
            assert bool(response) == (authority is node.authority), f"the {port_name} port must accept only the trusted CA"


def idle_and_slow_connections_time_out(node):
    """The node eventually closes connections that are idle or too slow.

    On each port, one attacker sends nothing, as if its machine had crashed, and another sends one byte per
    second. An additional attacker sends HTTP requests and never reads the responses.
    """
    slow_attackers = []
    for port_name, prefix in REQUEST_PREFIXES.items():
        node.connect(port_name)
        slow_attackers.append(node.connect(port_name))
        slow_attackers[-1].sendall(prefix)
    node.connect("http").sendall(METRICS_REQUEST * 1_000)
    for _ in range(120):
        time.sleep(1)
        node.assert_serving()
        if node.socket_count() <= node.baseline_socket_count:
            return
        for attacker in slow_attackers:
            with contextlib.suppress(OSError):
                attacker.send(b"0")
    raise AssertionError(f"{node.socket_count() - node.baseline_socket_count} connections are still open")


if __name__ == "__main__":
    main()
