#!/usr/bin/env python3
"""Tests TLS connections to a cluster that `gyre dev --tls` has started.

The clients are redis-cli, redis-benchmark, the `gyre` CLI, and redis-py in standalone and cluster mode. The
script also checks that a client fails to connect if it does not use TLS or does not trust the CA. The script
exits with a non-zero status at the first failure.
"""

import argparse
import os
import subprocess
import sys
import tempfile

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from harness import packages  # noqa: E402
from harness.resp import wait_until  # noqa: E402
from harness.servers import Process, free_base_port  # noqa: E402

ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
READY_TIMEOUT_SECONDS = 60.0


def main():
    """Starts the cluster and tests each client."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    default_binary = os.environ.get("GYRE_BINARY") or os.path.join(ROOT, "target", "release", "gyre")
    parser.add_argument("--binary", default=default_binary, help="gyre binary to start (default: %(default)s)")
    binary = os.path.abspath(parser.parse_args().binary)
    with tempfile.TemporaryDirectory() as directory:
        port = free_base_port(3)
        log_path = os.path.join(directory, "log")
        cluster = Process([binary, "dev", "--tls", "--port", str(port), "--dir", directory, "--", "--workers", "1"], log_path)
        try:
            wait_until("the cluster is ready", lambda: is_ready(cluster), READY_TIMEOUT_SECONDS)
            tls_files = [os.path.join(directory, "tls", name) for name in ("ca.crt", "gyre.crt", "gyre.key")]
            check_redis_tools(port, *tls_files)
            check_gyre_cli(binary, port, tls_files[0])
            check_export(binary, port, os.path.join(directory, "dump.rdb"), *tls_files)
            check_import(binary, port, directory, *tls_files)
            script = os.path.join(packages.COMPAT_DIR, "clients", "tls_redis_py.py")
            expect_output("redis-py works", [packages.python(), "-B", script, str(port), *tls_files], "all checks passed")
        finally:
            cluster.stop()
    return 0


def is_ready(cluster):
    """Whether `gyre dev` has printed its connection instructions."""
    if not cluster.running():
        sys.exit(f"gyre dev has exited:\n{cluster.log_tail()}")
    return "redis-cli --tls" in cluster.log_tail()


def check_redis_tools(port, ca_file, certificate_file, key_file):
    """Tests redis-cli and redis-benchmark, with valid and invalid TLS options."""
    tls_flags = ["--tls", "--cacert", ca_file]
    expect_output("redis-cli writes a key", ["redis-cli", *tls_flags, "-p", str(port), "set", "k", "v"], "OK")
    command_with_certificate = ["redis-cli", *tls_flags, "--cert", certificate_file, "--key", key_file, "-p", str(port + 1), "get", "k"]
    expect_output("a client with a certificate reads the key from another node", command_with_certificate, "v")
    expect_output("a cluster client reads the key", ["redis-cli", "-c", *tls_flags, "-p", str(port + 2), "get", "k"], "v")
    command_without_ca = ["redis-cli", "--tls", "-p", str(port), "ping"]
    expect_output("a client that does not trust the CA fails to connect", command_without_ca, "certificate verify failed")
    expect_output("a client without TLS is rejected", ["redis-cli", "-p", str(port), "get", "k"], "Error")
    benchmark_command = ["redis-benchmark", *tls_flags, "-p", str(port), "-t", "set,get", "-n", "20000", "-r", "1000", "-P", "16", "-q"]
    expect_output("redis-benchmark runs", benchmark_command, "GET: ")


def check_gyre_cli(binary, port, ca_file):
    """Tests that `gyre status`, `gyre ring` and `gyre hot` can connect over TLS."""
    for command in ("status", "ring", "hot"):
        output = expect_output(f"gyre {command} works", [binary, command, "--tls", "--cacert", ca_file, "--port", str(port)], "")
        # `gyre status` starts the line of a node with `UN` if that node is Up and its state is Normal.
        if command == "status" and output.count("UN ") != 3:
            sys.exit(f"three nodes should be up:\n{output}")
    expect_output("gyre status names the option for an unknown CA", [binary, "status", "--tls", "--port", str(port)], "--cacert")


def check_export(binary, port, path, ca_file, certificate_file, key_file):
    """Tests `gyre export`, which reads the keys over a connection of its own kind."""
    for description, flags in [
        ("a CA", ["--cacert", ca_file]),
        ("a client certificate", ["--cacert", ca_file, "--cert", certificate_file, "--key", key_file]),
        ("--insecure", ["--insecure"]),
    ]:
        expect_output(f"gyre export works with {description}", [binary, "export", path, "--tls", *flags, "--port", str(port)], "Exported")


def check_import(binary, port, directory, ca_file, certificate_file, key_file):
    """Tests `gyre import` from a Redis server that has a private CA and requires client certificates."""
    redis_port = str(free_base_port(1))
    flags = ["--port", "0", "--tls-port", redis_port, "--bind", "127.0.0.1", "--dir", directory, "--dbfilename", "dump.rdb"]
    flags += ["--tls-ca-cert-file", ca_file, "--tls-cert-file", certificate_file, "--tls-key-file", key_file]
    redis = Process(["redis-server", *flags], os.path.join(directory, "redis.log"))
    try:
        wait_until("Redis is ready", lambda: "Ready to accept" in redis.log_tail(), READY_TIMEOUT_SECONDS)
        command = [binary, "import", f"rediss://127.0.0.1:{redis_port}", "--tls", "--cacert", ca_file, "--port", str(port)]
        identity = ["--source-cert", certificate_file, "--source-key", key_file]
        expect_output("an import rejects an unknown CA", [*command, *identity], "UnknownIssuer")
        expect_output("an import presents a certificate", [*command, *identity, "--source-cacert", ca_file], "Imported")
        expect_output("an import can skip verification", [*command, *identity, "--source-insecure", "--verify"], "identical")
    finally:
        redis.stop()


def expect_output(description, command, expected):
    """Runs `command` and returns its output, which must contain `expected`. If `expected` is empty, the
    command must exit with status 0 instead.
    """
    result = subprocess.run(command, capture_output=True, text=True, timeout=120, stdin=subprocess.DEVNULL, check=False)
    output = result.stdout + result.stderr
    if expected not in output or (not expected and result.returncode != 0):
        sys.exit(f"{description}: FAILED:\n{' '.join(command)}\n{output}")
    print(f"{description}: ok")
    return output


if __name__ == "__main__":
    sys.exit(main())
