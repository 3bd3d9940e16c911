#!/usr/bin/env python3
"""Rotates the cluster secret, the password and the CA of a running cluster, as docs/security.md describes.

Also tests that nodes without a cluster secret can authenticate each other by their TLS certificates.
"""

import argparse
import os
import socket
import struct
import sys
import tempfile
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from harness.certificates import CertificateAuthority  # noqa: E402
from harness.resp import Resp, RespError, wait_until  # noqa: E402
from harness.servers import READY_SECONDS, GyreCluster, Process, free_ports  # noqa: E402

ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
FLAGS = ["--workers", "1", "--http-port", "0", "--write-consistency", "all", "--quorum-mode", "strict"]


def main():
    """Runs the selected tests."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    default = os.environ.get("GYRE_BINARY") or os.path.join(ROOT, "target", "release", "gyre")
    parser.add_argument("--binary", default=default, help="gyre binary to start (default: %(default)s)")
    parser.add_argument("--only", default="", help="run only the tests whose names contain this text")
    options = parser.parse_args()
    for test in (cluster_secret_rotation, password_rotation, ca_rotation, peer_port_rejects_client_certificates):
        if options.only in test.__name__:
            with tempfile.TemporaryDirectory() as directory:
                test(os.path.abspath(options.binary), directory)
            print(f"{test.__name__.replace('_', ' ')}: ok")


def cluster_secret_rotation(binary, directory):
    """Replaces the cluster secret in three rolling restarts. The nodes must reconnect after each restart. At
    the end, they must reject a node that has only the old secret.
    """
    with GyreCluster(binary, 2, [*FLAGS, "--cluster-secret", "old"]) as cluster:
        for secret, *secondary in (["old", "--cluster-secret-secondary", "new"], ["new", "--cluster-secret-secondary", "old"], ["new"]):
            cluster.extra_flags = [*FLAGS, "--cluster-secret", secret, *secondary]
            restart(cluster, 0)
            restart(cluster, 1)
        port, peer_port = map(str, free_ports(2))
        command = [binary, "server", "--dir", f"{directory}/node", "--bind", "127.0.0.1", "--port", port, *FLAGS]
        command += ["--peer-port", peer_port, "--seeds", f"127.0.0.1:{cluster.peer_ports[0]}", "--cluster-secret", "old"]
        outdated_node = Process(command, f"{directory}/log")
        try:
            wait_until("the old secret is rejected", lambda: "not know our cluster secret" in outdated_node.log_tail(), READY_SECONDS)
        finally:
            outdated_node.stop()


def password_rotation(binary, _):
    """Changes `requirepass`, with a period in which both passwords are valid."""
    with GyreCluster(binary, 2, FLAGS) as cluster, Resp(cluster.addresses[0]) as one, Resp(cluster.addresses[1]) as two:
        wait_connected(cluster)

        def set_password(password):
            for node in (one, two):
                node.call("CONFIG", "SET", "requirepass", password)

        def valid_passwords():
            candidates = ("old", "new", "any")
            return [[password for password in candidates if replies_ok(address, "AUTH", password)] for address in cluster.addresses]

        set_password("old")
        assert valid_passwords() == [["old"]] * 2
        one.call("ACL", "SETUSER", "default", ">new")
        assert valid_passwords() == [["old", "new"]] * 2
        set_password("new")
        one.call("ACL", "SETUSER", "default", "<new")
        assert valid_passwords() == [["new"]] * 2
        assert two.call("SET", "k", "v") == "OK", "an authenticated connection stays authenticated"


def ca_rotation(binary, directory):
    """Replaces the CA and the certificates of two nodes. Node 0 must reload its certificates without a
    restart. Node 1 is restarted, so that the nodes have to open new connections with the new certificates.
    """
    old, new = CertificateAuthority(directory, "old"), CertificateAuthority(directory, "new")
    trusted = Path(directory, "trusted")
    trusted.write_text(Path(old.ca).read_text())
    flags = [*FLAGS, "--tls-cluster", "yes", "--tls-ca-cert-file", str(trusted)]
    with GyreCluster(binary, 2, flags + old.flags()) as cluster:
        port = cluster.peer_ports[0]
        assert accepts_peer(port, old) and not accepts_peer(port, new)
        trusted.write_text(Path(old.ca).read_text() + Path(new.ca).read_text())
        wait_until("both CAs are trusted", lambda: accepts_peer(port, new) and accepts_peer(port, old), READY_SECONDS)
        cluster.extra_flags = flags + new.flags()
        restart(cluster, 1)
        renewed = ["tls-cert-file", new.cert, "tls-key-file", new.key, "tls-ca-cert-file", new.ca]
        assert replies_ok(cluster.addresses[0], "CONFIG", "SET", *renewed)
        trusted.write_text(Path(new.ca).read_text())
        restart(cluster, 1)
        assert not accepts_peer(port, old)


def peer_port_rejects_client_certificates(binary, directory):
    """If nodes and clients have separate CAs, the peer port accepts only certificates from the nodes' CA.
    There is no cluster secret, so the certificate is a peer's only proof of identity.
    """
    nodes, clients = CertificateAuthority(directory, "nodes"), CertificateAuthority(directory, "clients")
    flags = ["--tls-cluster", "yes", "--tls-cluster-ca-cert-file", nodes.ca, "--tls-ca-cert-file", clients.ca]
    with GyreCluster(binary, 2, FLAGS + flags + nodes.flags()) as cluster:
        wait_connected(cluster)
        assert accepts_peer(cluster.peer_ports[0], nodes) and not accepts_peer(cluster.peer_ports[0], clients)


def restart(cluster, index):
    """Restarts a node with the cluster's current flags, and waits until it has reconnected."""
    cluster.processes[index].stop()
    cluster.start(index)
    wait_connected(cluster)


def wait_connected(cluster):
    """Waits until a write at consistency level ALL succeeds through each node."""
    wait_until("all nodes are connected", lambda: all(replies_ok(address, "SET", "k", "v") for address in cluster.addresses), READY_SECONDS)


def replies_ok(address, *command):
    """Sends `command` on a new connection, and returns whether the reply is OK."""
    try:
        with Resp(address) as node:
            return node.call(*command) == "OK"
    except (OSError, RespError):
        return False


def accepts_peer(port, authority):
    """Whether the node that listens for peers on `port` accepts the certificate that `authority` has signed.

    Connects with that certificate, sends HELLO (the first message of the handshake between two nodes), and
    checks that the node replies.
    """
    # The body of HELLO: the lowest and highest supported protocol version (both 1), and the length of the
    # cluster name (0). Arbitrary bytes fill the remaining fields, such as the sender's IDs and the nonce.
    hello = struct.pack("<HHH", 1, 1, 0) + b"\1" * 90
    try:
        with authority.context().wrap_socket(socket.create_connection(("127.0.0.1", port), READY_SECONDS)) as link:
            link.sendall(b"GYRE\n" + struct.pack("<BH", 1, len(hello)) + hello)
            return link.recv(4) == b"GYRE"
    except OSError:
        return False


if __name__ == "__main__":
    main()
