#!/usr/bin/env python3
"""Tests backups in S3-compatible storage, against a real SeaweedFS server."""

import argparse
import contextlib
import json
import os
import pathlib
import random
import re
import signal
import sys
import tempfile
import urllib.request

sys.dont_write_bytecode = True

from harness.cli import Cli, run_cases  # noqa: E402
from harness.datasets import TIMEOUT_SECONDS, populate, read_all_keys  # noqa: E402
from harness.resp import Resp, wait_until  # noqa: E402
from harness.servers import GyreCluster, Process, free_ports  # noqa: E402

# Gyre signs its requests. The test itself inspects and damages the objects anonymously.
IDENTITIES = [
    {"name": "gyre", "credentials": [{"accessKey": "id", "secretKey": "secret"}], "actions": ["Read", "Write", "List"]},
    {"name": "anonymous", "actions": ["Admin", "Read", "Write", "List"]},
]


class Storage:
    """A SeaweedFS server with the bucket `bucket`."""

    def __init__(self, binary, directory):
        names = [f"-{service}.{port}" for service in ("s3", "master", "volume", "filer") for port in ("port", "port.grpc")]
        ports = free_ports(len(names))
        (directory / "s3.json").write_text(json.dumps({"identities": IDENTITIES}))
        command = [binary, "-logtostderr", "server", f"-dir={directory}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3"]
        command += [f"-s3.config={directory}/s3.json", "-s3.port.iceberg=0", "-master.volumeSizeLimitMB=64", "-volume.max=30"]
        self.process = Process(command + [f"{name}={port}" for name, port in zip(names, ports)], directory / "log")
        self.endpoint = f"http://127.0.0.1:{ports[0]}"

    def create_bucket(self):
        """Returns whether the server is ready, and has created the bucket."""
        assert self.process.running(), self.process.log_tail()
        with contextlib.suppress(OSError):
            return self.request("PUT", "") is not None

    def request(self, method, path, body=None):
        """Returns the body of the response."""
        request = urllib.request.Request(f"{self.endpoint}/bucket{path}", body, {"Content-Type": "application/octet-stream"}, method=method)
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=TIMEOUT_SECONDS) as response:
            return response.read()

    def objects(self, prefix):
        """The contents of the objects below `prefix`, by path."""
        names = re.findall("<Key>(.*?)</Key>", self.request("GET", f"?list-type=2&prefix={prefix}/").decode())
        return {f"/{name}": self.request("GET", f"/{name}") for name in names}


def check_backups(binary, storage, prefix, key_file):
    """Takes, expires, damages and restores backups. They are encrypted if there is a `key_file`."""
    environment = {"AWS_ENDPOINT": storage.endpoint, "AWS_ACCESS_KEY_ID": "id", "NO_PROXY": "127.0.0.1"}
    cli = Cli(binary, AWS_SECRET_ACCESS_KEY="secret", **environment)
    url = f"s3://bucket/{prefix}"
    location = [url, "--encryption-key-file", key_file] if key_file else [url]
    large_value = os.urandom(9 << 20)  # This needs more than one part.

    with GyreCluster(binary) as cluster, Resp(cluster.addresses[0], TIMEOUT_SECONDS) as client:
        port = ["--port", cluster.ports[0]]
        populate(client, random.Random(1))
        client.call("SET", "large", large_value)
        Cli(binary, AWS_SECRET_ACCESS_KEY="wrong", **environment).fails("403", "backup", *location, *port)
        cli.succeeds("backup", *location, *port)
        first = storage.objects(prefix)
        assert any(large_value[5_000:5_032] in data for data in first.values()) != bool(key_file)
        client.call("DEL", "hash:10")
        storage.request("PUT", max(first, key=lambda path: len(first[path])), b"truncated, so it must not be shared")
        cli.succeeds("backup", *location, *port)
        assert len(cli.succeeds("backup", "list", *location).splitlines()) == 2
        cli.succeeds("backup", *location, "--keep", 1, *port)
        assert len(cli.succeeds("backup", "list", *location).splitlines()) == 1
        expected, objects = read_all_keys(client), storage.objects(prefix)
        assert first.keys() & objects.keys(), "unchanged files are shared"
        assert any("/data/" in path for path in first.keys() - objects.keys()), "unused files are deleted"

    with GyreCluster(binary, nodes=2) as cluster, Resp(cluster.addresses[0], TIMEOUT_SECONDS) as client:
        port = ["--port", cluster.ports[0]]
        cli.fails("no backup", "restore", f"{url}-other", *port)
        if key_file:
            cli.fails("are encrypted", "restore", url, *port)
            cli.fails("key is wrong", "restore", url, "--encryption-key-file", __file__, *port)
        for path in (max(objects, key=lambda path: len(objects[path])), next(path for path in objects if "/manifests/" in path)):
            data, middle = objects[path], len(objects[path]) // 2
            for damaged in (data[:middle], data[:middle] + bytes([data[middle] ^ 1]) + data[middle + 1 :]):
                storage.request("PUT", path, damaged)
                cli.fails("corrupt", "backup", "verify", *location)
                cli.fails("corrupt", "restore", *location, *port)
            storage.request("PUT", path, data)
        assert read_all_keys(client) == {}
        cli.succeeds("backup", "verify", *location)
        cli.succeeds("restore", *location, *port)
        assert read_all_keys(client) == expected


def main():
    """Runs all cases, and returns the exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", required=True, help="gyre binary to start")
    parser.add_argument("--weed", default="weed", help="SeaweedFS binary")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        key_file = pathlib.Path(directory, "key")
        key_file.write_text(os.urandom(32).hex())
        storage = Storage(options.weed, key_file.parent)
        try:
            wait_until("SeaweedFS is ready", storage.create_bucket, TIMEOUT_SECONDS)
            return run_cases([
                ("backups in S3", lambda: check_backups(options.binary, storage, "plain", None)),
                ("encrypted backups in S3", lambda: check_backups(options.binary, storage, "a/b", key_file)),
            ])  # fmt: skip
        finally:
            storage.process.stop(signal.SIGKILL)


if __name__ == "__main__":
    sys.exit(main())
