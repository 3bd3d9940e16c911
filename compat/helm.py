#!/usr/bin/env python3
"""Lints and renders the Helm chart, and starts a node with the environment of the rendered pod."""

import argparse
import pathlib
import re
import subprocess
import sys
import tempfile
from http.client import HTTPConnection

sys.dont_write_bytecode = True

from harness.cli import Cli  # noqa: E402
from harness.resp import wait_until  # noqa: E402
from harness.servers import READY_SECONDS, Process, free_ports  # noqa: E402

CHART = pathlib.Path(__file__).resolve().parent.parent / "packaging" / "helm" / "gyre"


def render(helm, values):
    """Returns the manifests for the comma-separated `values`."""
    subprocess.run([helm, "lint", "--quiet", "--strict", CHART, "--set", values], check=True)
    return subprocess.check_output([helm, "template", "db", CHART, "--namespace", "apps", "--set", values], text=True)


def passes_probe(node, port, path):
    """Whether `GET path` returns 200."""
    assert node.running(), node.log_tail()
    try:
        connection = HTTPConnection("127.0.0.1", port, timeout=5)
        connection.request("GET", path)
        return connection.getresponse().status == 200
    except OSError:
        return False


def run_pod(binary, manifests, zone, directory):
    """Starts the only pod of `manifests` on loopback, and checks its probes and its password."""
    port, peer_port, http_port = free_ports(3)
    for name in ("password", "cluster-secret"):
        pathlib.Path(directory, name).write_text(f"the-{name}-of-this-test\n")
    for old, new in [("$(POD)", "db-0"), ("db-0.db-nodes.apps.svc", "127.0.0.1"), (':16379"', f':{peer_port}"'),
                     ('"7379"', f'"{http_port}"'), ("/secrets", directory)]:  # fmt: skip
        manifests = manifests.replace(old, new)
    environment = dict(re.findall(r'name: (GYRE_\w+), value: "(.*)"', manifests))
    environment[re.search(r"name: (GYRE_\w+), valueFrom.*zone", manifests)[1]] = zone
    flags = ["--dir", f"{directory}/data", "--bind", "127.0.0.1", "--port", str(port), "--peer-port", str(peer_port)]
    node = Process([binary, "server", *flags], f"{directory}/log", environment)
    try:
        for path in re.findall(r"httpGet: {path: (\S+),", manifests):
            wait_until(f"{path} passes", lambda path=path: passes_probe(node, http_port, path), READY_SECONDS)
        Cli(binary).fails("password", "status", "--port", port)
        assert zone in Cli(binary).succeeds("status", "--port", port, "--password-file", f"{directory}/password")
    finally:
        node.stop()


def main():
    """Raises an exception if a check fails."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", required=True, help="gyre binary to start")
    parser.add_argument("--helm", default="helm", help="Helm binary")
    options = parser.parse_args()
    three, five = render(options.helm, "replicas=3"), render(options.helm, "replicas=5")
    assert three.replace("replicas: 3", "replicas: 5") == five, "scaling out must not restart the pods"
    other = render(options.helm, "serviceMonitor.enabled=true,zones.enabled=false,storage.className=fast")
    assert "ServiceMonitor" in other and "zone" not in other
    for zone in ("zone-a", ""):
        with tempfile.TemporaryDirectory() as directory:
            run_pod(options.binary, render(options.helm, "replicas=1,settings.bootstrap-settle-ms=0"), zone, directory)
    print("ok      the Helm chart")


if __name__ == "__main__":
    main()
