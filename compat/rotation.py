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
COMMON_FLAGS = ["--workers", "1", "--http-port", "0", "--write-consistency", "all", "--quorum-mode", "strict"]


def main():
    """Runs the selected tests."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    default_binary = os.environ.get("GYRE_BINARY") or os.path.join(ROOT, "target", "release", "gyre")
    parser.add_argument("--binary", default=default_binary, help="gyre binary to start (default: %(default)s)")
    parser.add_argument("--only", default="", help="run only the tests whose names contain this text")
    options = parser.parse_args()
    for test in (cluster_secret_rotation, password_rotation, ca_rotation, peer_port_rejects_client_certificates):
        if options.only in test.__name__:
            with tempfile.TemporaryDirectory() as directory:
                test(os.path.abspath(options.binary), directory)
            print(f"{test.__name__.replace('_', ' ')}: ok")


def cluster_secret_rotation(binary, directory):
    """Replaces the cluster secret in three rolling restarts. The nodes must reconnect after each restart. The
    first rolling restart adds the new secret as the secondary secret, which a node accepts in addition to
    its main secret. The second swaps the two secrets, and the third removes the old secret. At the end, the
    nodes must reject a node that has only the old secret.
    """
    with GyreCluster(binary, 2, [*COMMON_FLAGS, "--cluster-secret", "old"]) as cluster:
        for secret, *secondary_secret_flags in (["old", "--cluster-secret-secondary", "new"], ["new", "--cluster-secret-secondary", "old"], ["new"]):
            cluster.extra_flags = [*COMMON_FLAGS, "--cluster-secret", secret, *secondary_secret_flags]
            restart(cluster, 0)
            restart(cluster, 1)
        port, peer_port = map(str, free_ports(2))
        command = [binary, "server", "--dir", f"{directory}/node", "--bind", "127.0.0.1", "--port", port, *COMMON_FLAGS]
        command += ["--peer-port", peer_port, "--seeds", f"127.0.0.1:{cluster.peer_ports[0]}", "--cluster-secret", "old"]
        outdated_node = Process(command, f"{directory}/log")
        try:
            wait_until("the old secret is rejected", lambda: "not know our cluster secret" in outdated_node.log_tail(), READY_SECONDS)
        finally:
            outdated_node.stop()


def password_rotation(binary, _):
    """Changes `requirepass`, with a period in which both passwords are valid."""
    with GyreCluster(binary, 2, COMMON_FLAGS) as cluster, Resp(cluster.addresses[0]) as first_node, Resp(cluster.addresses[1]) as second_node:
        wait_connected(cluster)

        def set_password(password):
            for node in (first_node, second_node):
                node.call("CONFIG", "SET", "requirepass", password)

        def valid_passwords():
            candidates = ("old", "new", "any")
            return [[password for password in candidates if replies_ok(address, "AUTH", password)] for address in cluster.addresses]

        set_password("old")
        assert valid_passwords() == [["old"]] * 2
        first_node.call("ACL", "SETUSER", "default", ">new")
        assert valid_passwords() == [["old", "new"]] * 2
        set_password("new")
        first_node.call("ACL", "SETUSER", "default", "<new")
        assert valid_passwords() == [["new"]] * 2
        assert second_node.call("SET", "k", "v") == "OK", "a connection must stay authenticated when the password changes"


def ca_rotation(binary, directory):
    """Replaces the CA and the certificates of two nodes. Node 0 must reload its certificates without a
    restart. Node 1 is restarted, so that the nodes have to open new connections with the new certificates.
    """
    old_authority, new_authority = CertificateAuthority(directory, "old"), CertificateAuthority(directory, "new")
    trusted_cas_file = Path(directory, "trusted")
    trusted_cas_file.write_text(Path(old_authority.ca).read_text())
    flags = [*COMMON_FLAGS, "--tls-cluster", "yes", "--tls-ca-cert-file", str(trusted_cas_file)]
    with GyreCluster(binary, 2, flags + old_authority.flags()) as cluster:
        peer_port = cluster.peer_ports[0]
        assert accepts_peer(peer_port, old_authority) and not accepts_peer(peer_port, new_authority)
        trusted_cas_file.write_text(Path(old_authority.ca).read_text() + Path(new_authority.ca).read_text())
        wait_until("both CAs are trusted", lambda: accepts_peer(peer_port, new_authority) and accepts_peer(peer_port, old_authority), READY_SECONDS)
        cluster.extra_flags = flags + new_authority.flags()
        restart(cluster, 1)
        new_tls_settings = ["tls-cert-file", new_authority.cert, "tls-key-file", new_authority.key, "tls-ca-cert-file", new_authority.ca]
        assert replies_ok(cluster.addresses[0], "CONFIG", "SET", *new_tls_settings)
        trusted_cas_file.write_text(Path(new_authority.ca).read_text())
        restart(cluster, 1)
        assert not accepts_peer(peer_port, old_authority)


def peer_port_rejects_client_certificates(binary, directory):
    """If nodes and clients have separate CAs, the peer port accepts only certificates from the nodes' CA.
    There is no cluster secret, so the certificate is a peer's only proof of identity.
    """
    node_authority, client_authority = CertificateAuthority(directory, "nodes"), CertificateAuthority(directory, "clients")
    flags = ["--tls-cluster", "yes", "--tls-cluster-ca-cert-file", node_authority.ca, "--tls-ca-cert-file", client_authority.ca]
    with GyreCluster(binary, 2, COMMON_FLAGS + flags + node_authority.flags()) as cluster:
        wait_connected(cluster)
        assert accepts_peer(cluster.peer_ports[0], node_authority) and not accepts_peer(cluster.peer_ports[0], client_authority)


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


def accepts_peer(peer_port, authority):
    """Whether the node that listens on `peer_port` accepts the certificate that `authority` has signed.

    Connects with that certificate, sends HELLO (the first message of the handshake between two nodes), and
    checks that the node replies.
    """
    # The body of HELLO: the lowest and highest supported protocol version (both 1), and the length of the
    # cluster name (0). Arbitrary bytes fill the remaining fields, such as the sender's IDs and the nonce.
    hello = struct.pack("<HHH", 1, 1, 0) + b"\1" * 90
    try:
        with authority.context().wrap_socket(socket.create_connection(("127.0.0.1", peer_port), READY_SECONDS)) as connection:
            connection.sendall(b"GYRE\n" + struct.pack("<BH", 1, len(hello)) + hello)
            return connection.recv(4) == b"GYRE"
    except OSError:
        return False


if __name__ == "__main__":
    main()
