#!/usr/bin/env python3
"""Secret, password and CA change while a cluster serves, as docs/security.md says; and nodes may go by certificates alone."""

import argparse
import os
import socket
import struct
import sys
import tempfile
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from harness.certificates import Authority  # noqa: E402
from harness.resp import Resp, RespError, wait_until  # noqa: E402
from harness.servers import READY_SECONDS, GyreCluster, Process, free_ports  # noqa: E402

ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
FLAGS = ["--workers", "1", "--http-port", "0", "--write-consistency", "all", "--quorum-mode", "strict"]


def main():
    """Tries every claim."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    default = os.environ.get("GYRE_BINARY") or os.path.join(ROOT, "target", "release", "gyre")
    parser.add_argument("--binary", default=default, help="gyre binary to start (default: %(default)s)")
    parser.add_argument("--only", default="", help="the claims that have this in their names")
    options = parser.parse_args()
    for claim in (the_secret_changes, the_password_changes, the_ca_changes, a_client_is_no_node):
        if options.only in claim.__name__:
            with tempfile.TemporaryDirectory() as directory:
                claim(os.path.abspath(options.binary), directory)
            print(f"{claim.__name__.replace('_', ' ')}: yes")


def the_secret_changes(binary, directory):
    """After each restart both nodes have links to each other; in the end the old secret opens nothing."""
    with GyreCluster(binary, 2, [*FLAGS, "--cluster-secret", "old"]) as cluster:
        for secret, *also in (["old", "--cluster-secret-secondary", "new"], ["new", "--cluster-secret-secondary", "old"], ["new"]):
            cluster.extra = [*FLAGS, "--cluster-secret", secret, *also]
            restart(cluster, 0)
            restart(cluster, 1)
        port, peer_port = map(str, free_ports(2))
        command = [binary, "server", "--dir", f"{directory}/node", "--bind", "127.0.0.1", "--port", port, *FLAGS]
        command += ["--peer-port", peer_port, "--seeds", f"127.0.0.1:{cluster.peer_ports[0]}", "--cluster-secret", "old"]
        late = Process(command, f"{directory}/log")
        try:
            wait_until("it is refused", lambda: "not know our cluster secret" in late.log_tail(), READY_SECONDS)
        finally:
            late.end()


def the_password_changes(binary, _):
    """`requirepass`, with both in force for a while."""
    with GyreCluster(binary, 2, FLAGS) as cluster, Resp(cluster.addresses[0]) as one, Resp(cluster.addresses[1]) as two:
        wait_linked(cluster)

        def require(password):
            for node in (one, two):
                node.call("CONFIG", "SET", "requirepass", password)

        def taken():
            return [[word for word in ("old", "new", "any") if does(at, "AUTH", word)] for at in cluster.addresses]

        require("old")
        assert taken() == [["old"]] * 2
        one.call("ACL", "SETUSER", "default", ">new")
        assert taken() == [["old", "new"]] * 2
        require("new")
        one.call("ACL", "SETUSER", "default", "<new")
        assert taken() == [["new"]] * 2
        assert two.call("SET", "k", "v") == "OK", "who is in stays"


def the_ca_changes(binary, directory):
    """Node 0 is never restarted; node 1 is, so that links are made anew."""
    old, new = Authority(directory, "old"), Authority(directory, "new")
    trusted = Path(directory, "trusted")
    trusted.write_text(Path(old.ca).read_text())
    flags = [*FLAGS, "--tls-cluster", "yes", "--tls-ca-cert-file", str(trusted)]
    with GyreCluster(binary, 2, flags + old.flags()) as cluster:
        port = cluster.peer_ports[0]
        assert is_greeted(port, old) and not is_greeted(port, new)
        trusted.write_text(Path(old.ca).read_text() + Path(new.ca).read_text())
        wait_until("both are taken", lambda: is_greeted(port, new) and is_greeted(port, old), READY_SECONDS)
        cluster.extra = flags + new.flags()
        restart(cluster, 1)
        renewed = ["tls-cert-file", new.cert, "tls-key-file", new.key, "tls-ca-cert-file", new.ca]
        assert does(cluster.addresses[0], "CONFIG", "SET", *renewed)
        trusted.write_text(Path(new.ca).read_text())
        restart(cluster, 1)
        assert not is_greeted(port, old)


def a_client_is_no_node(binary, directory):
    """Where nodes have a CA of their own, and no secret."""
    nodes, clients = Authority(directory, "nodes"), Authority(directory, "clients")
    flags = ["--tls-cluster", "yes", "--tls-cluster-ca-cert-file", nodes.ca, "--tls-ca-cert-file", clients.ca]
    with GyreCluster(binary, 2, FLAGS + flags + nodes.flags()) as cluster:
        wait_linked(cluster)
        assert is_greeted(cluster.peer_ports[0], nodes) and not is_greeted(cluster.peer_ports[0], clients)


def restart(cluster, index):
    """Starts a node again, with the flags that the cluster has now."""
    cluster.processes[index].end()
    cluster.start(index)
    wait_linked(cluster)


def wait_linked(cluster):
    """Waits until each node takes a write that all must acknowledge."""
    wait_until("all are linked", lambda: all(does(at, "SET", "k", "v") for at in cluster.addresses), READY_SECONDS)


def does(address, *command):
    """Whether a new connection is answered OK."""
    try:
        with Resp(address) as node:
            return node.call(*command) == "OK"
    except (OSError, RespError):
        return False


def is_greeted(port, authority):
    """Whether a peer port answers the HELLO of who shows a certificate of `authority`."""
    # Versions 1 to 1, no cluster name; any ids, age, worker and nonce.
    hello = struct.pack("<HHH", 1, 1, 0) + b"\1" * 90
    try:
        with authority.context().wrap_socket(socket.create_connection(("127.0.0.1", port), READY_SECONDS)) as link:
            link.sendall(b"GYRE\n" + struct.pack("<BH", 1, len(hello)) + hello)
            return link.recv(4) == b"GYRE"
    except OSError:
        return False


if __name__ == "__main__":
    main()
