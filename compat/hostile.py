#!/usr/bin/env python3
"""Strangers who are many, silent, slow or do not read, at every port: they take little, and who has logged in is served."""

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

from harness.certificates import Authority  # noqa: E402
from harness.resp import Resp, wait_until  # noqa: E402
from harness.servers import READY_SECONDS, GyreCluster, free_ports  # noqa: E402

ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
# What begins well at each port, and may go on for long.
TLS_BEGINNING = bytes([22, 3, 1, 60, 0, 1])
BEGINNINGS = {
    "client": b"*2\r\n$4\r\nAUTH\r\n$9999\r\n",
    "tls": TLS_BEGINNING,
    "peer": b"GYRE\n\1\xf0\3",
    "http": b"GET / HTTP/1.1\r\nA: ",
    "https": TLS_BEGINNING,
}
METRICS = b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n"


def main():
    """Tries every claim on one node."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    default = os.environ.get("GYRE_BINARY") or os.path.join(ROOT, "target", "release", "gyre")
    parser.add_argument("--binary", default=default, help="gyre binary to start (default: %(default)s)")
    parser.add_argument("--only", default="", help="the claims that have this in their names")
    parser.add_argument("--long", action="store_true", help="10,000 at each port, and wait for all time limits")
    options = parser.parse_args()
    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    claims = [metrics_leave_threads_for_the_disk, a_crowd_takes_only_its_files, who_does_not_read_is_closed]
    claims += [an_endless_head_is_refused, who_breaks_off_leaves_nothing, certificates_of_others_open_nothing]
    claims += [the_silent_and_the_slow_are_closed] if options.long else []
    with tempfile.TemporaryDirectory() as directory:
        own, (tls, http, https) = Authority(directory, "own"), free_ports(3)
        crowd, clients = (10_000, 10_000) if options.long else (450, 200)
        flags = ["--tls-port", tls, "--http-port", http, "--tls-http-port", https, "--tls-ca-cert-file", own.ca]
        flags += ["--workers", 1, "--maxclients", clients, *own.flags()]
        with GyreCluster(options.binary, 1, map(str, flags)) as cluster:
            node = Node(cluster, {"tls": tls, "http": http, "https": https}, own, crowd)
            for claim in (claim for claim in claims if options.only in claim.__name__):
                claim(node)
                node.leave()
                print(f"{claim.__name__.replace('_', ' ')}: yes")


class Node:
    """A node with a password, one client who is in, and the strangers."""

    def __init__(self, cluster, ports, authority, crowd):
        self.ports = {"client": cluster.ports[0], "peer": cluster.peer_ports[0], **ports}
        self.directory, self.authority, self.crowd = cluster.directory, authority, crowd
        self.process = Path("/proc", str(cluster.processes[0].child.pid))
        self.friend = Resp(cluster.addresses[0], READY_SECONDS)
        self.friend.call("CONFIG", "SET", "requirepass", "secret")
        self.strangers = []
        self.own_sockets = self.sockets()

    def sockets(self):
        """How many it has open."""
        count = 0
        for file in (self.process / "fd").iterdir():
            with contextlib.suppress(FileNotFoundError):
                count += os.readlink(file).startswith("socket:")
        return count

    def status(self, name):
        """A number that Linux tells of it."""
        return int((self.process / "status").read_text().split(f"{name}:")[1].split()[0])

    def connect(self, port, authority=None):
        """One more stranger; with an `authority` he does the handshake of TLS."""
        stranger = socket.create_connection(("127.0.0.1", self.ports[port]), READY_SECONDS)
        self.strangers.append(authority.context().wrap_socket(stranger) if authority else stranger)
        return self.strangers[-1]

    def serves(self):
        """The client who is in writes and reads."""
        assert self.friend.call("INCR", "n") == int(self.friend.call("GET", "n"))

    def leave(self):
        """All strangers break off, with a reset."""
        self.serves()
        while self.strangers:
            with self.strangers.pop() as stranger:
                stranger.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        wait_until("nothing is kept for them", lambda: self.sockets() <= self.own_sockets, 20)


def metrics_leave_threads_for_the_disk(node):
    """They need no password, and are rendered by the threads that read and sync."""
    before = node.status("Threads")
    for stranger in [node.connect("http") for _ in range(40)]:
        stranger.sendall(METRICS)
    assert all(stranger.recv(12) == b"HTTP/1.1 200" for stranger in node.strangers)
    more = node.status("Threads") - before
    assert more <= 4, f"{more} threads"


def a_crowd_takes_only_its_files(node):
    """The store needs the others."""
    clients = int(node.friend.call("CONFIG", "GET", "maxclients")[1])
    for port, share in {"client": clients, "tls": clients, "http": clients // 4, "https": clients // 4, "peer": 128}.items():
        for number in range(node.crowd):
            node.connect(port)
            if number % 25 == 0:
                node.serves()
        taken = node.sockets() - node.own_sockets
        print(f"  {node.crowd} at the {port} port: {taken} are kept, the node has {node.status('VmRSS') >> 10} MiB")
        # Clients count once their worker has them.
        assert taken <= share + 100, port
        node.leave()


def who_does_not_read_is_closed(node):
    """Before he has logged in nothing piles up for him."""
    for port, authority in (("client", None), ("tls", node.authority)):
        stranger = node.connect(port, authority)
        try:
            for _ in range(128):
                stranger.sendall(b"PING\r\n" * 175_000)
        except OSError as error:
            assert not isinstance(error, TimeoutError), port
        else:
            raise AssertionError(f"the {port} port has taken 128 MiB")


def an_endless_head_is_refused(node):
    """Of HTTP, before much of it is kept."""
    stranger = node.connect("http")
    with contextlib.suppress(ConnectionError):
        stranger.sendall(BEGINNINGS["http"] + b"a" * 300_000 + b"\r\n\r\n")
        assert stranger.recv(12) in (b"HTTP/1.1 431", b"")


def who_breaks_off_leaves_nothing(node):
    """He closes his half in the middle of a request."""
    for port, beginning in BEGINNINGS.items():
        stranger = node.connect(port)
        stranger.sendall(beginning)
        stranger.shutdown(socket.SHUT_WR)
        stranger.settimeout(20)
        with contextlib.suppress(ConnectionError), stranger.makefile("rb") as rest:
            rest.read()


def certificates_of_others_open_nothing(node):
    """Though their CA has the name of ours."""
    other = Authority(node.directory, "own")
    for port, request in (("tls", b"PING\r\n"), ("https", METRICS)):
        for authority in (node.authority, other):
            answer = b""
            with contextlib.suppress(OSError):
                stranger = node.connect(port, authority)
                stranger.sendall(request)
                answer = stranger.recv(1)
            assert bool(answer) == (authority is node.authority), port


def the_silent_and_the_slow_are_closed(node):
    """At each port one says nothing, as who is gone without a word, and one sends a byte a second. One reads no answers."""
    slow = []
    for port, beginning in BEGINNINGS.items():
        node.connect(port)
        slow.append(node.connect(port))
        slow[-1].sendall(beginning)
    node.connect("http").sendall(METRICS * 1_000)
    for _ in range(120):
        time.sleep(1)
        node.serves()
        if node.sockets() <= node.own_sockets:
            return
        for stranger in slow:
            with contextlib.suppress(OSError):
                stranger.send(b"0")
    raise AssertionError(f"{node.sockets() - node.own_sockets} are still there")


if __name__ == "__main__":
    main()
