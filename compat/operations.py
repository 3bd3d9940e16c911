#!/usr/bin/env python3
"""Tests the operations guide by running the commands in it against a three-node cluster.

The script runs the indented code blocks of the pages in docs/operations/, in the order in which
docs/SUMMARY.md lists the pages. The ports in the examples are replaced with free ones. The script writes
some keys before the first block, and reads them back after each block. It exits with a non-zero status as
soon as a block fails or one of those keys is missing.
"""

import argparse
import os
import re
import signal
import subprocess
import sys
import tempfile
import time

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from harness.servers import free_base_port  # noqa: E402

ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
DOCS_DIR = os.path.join(ROOT, "docs")
EXAMPLE_FIRST_PORT = 6379
"""The first client port that the examples use."""
EXAMPLE_PORT_COUNT = 12
"""The number of client ports that the examples use. Each client port has a corresponding peer port."""
BLOCK_TIMEOUT_SECONDS = 300
"""The time limit for one code block."""
KEY_COUNT = 500


def read_page(path):
    """Returns the text of the page at `path`, which is relative to docs/."""
    with open(os.path.join(DOCS_DIR, path), encoding="utf-8") as page:
        return page.read()


def read_code_blocks():
    """Returns the text of each indented code block. The order matters: each example continues from the
    previous one.
    """
    paths = re.findall(r"\]\((operations/[^)]+)\)", read_page("SUMMARY.md"))
    code_blocks = [block for path in paths for block in re.findall(r"(?:^    .+\n)+", read_page(path), re.MULTILINE)]
    if not code_blocks:
        raise CheckFailed("the pages in docs/operations/ have no indented code blocks")
    return code_blocks


def main():
    """Runs all blocks, and returns the exit status."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    default_binary = os.environ.get("GYRE_BINARY") or os.path.join(ROOT, "target", "release", "gyre")
    parser.add_argument("--binary", default=default_binary, help="gyre binary (default: %(default)s)")
    binary = os.path.abspath(parser.parse_args().binary)
    base_port = free_base_port(EXAMPLE_PORT_COUNT)
    start_time = time.monotonic()
    with tempfile.TemporaryDirectory() as directory:
        environment = {**os.environ, "PATH": f"{os.path.dirname(binary)}:{os.environ['PATH']}"}
        log = open(os.path.join(directory, "log"), "w+", encoding="utf-8")
        dev_cluster = subprocess.Popen(
            [binary, "dev", "--port", str(base_port), "--dir", "dev"], cwd=directory, stdout=log, stderr=log
        )
        shells = []
        try:
            wait_for_cluster(base_port)
            for key in range(KEY_COUNT):
                assert redis_cli(base_port, "set", f"k{key}", str(key)) == "OK", f"failed to write k{key}"
            for text in read_code_blocks():
                shells.append(run_block(remap_ports(text, base_port), directory, environment, log))
                values = redis_cli(base_port, "mget", *(f"k{key}" for key in range(KEY_COUNT))).split("\n")
                intact_count = sum(value == str(key) for key, value in enumerate(values))
                if intact_count != KEY_COUNT:
                    raise CheckFailed(f"{KEY_COUNT - intact_count} of {KEY_COUNT} keys are missing after\n{text}")
        except CheckFailed as error:
            log.seek(0)
            print(f"✗ {error}\n{log.read()[-8000:]}")
            return 1
        finally:
            dev_cluster.terminate()
            dev_cluster.wait(60)
            for shell in shells:
                kill_process_group(shell)
    print(f"all commands in docs/operations/ succeeded in {time.monotonic() - start_time:.0f} s")
    return 0


class CheckFailed(Exception):
    """A documented procedure has failed."""


def remap_ports(text, base_port):
    """Shifts the ports in `text`, so that `EXAMPLE_FIRST_PORT` becomes `base_port`. Each peer port remains
    10,000 higher than its client port.
    """
    for port in range(EXAMPLE_FIRST_PORT, EXAMPLE_FIRST_PORT + EXAMPLE_PORT_COUNT):
        for offset in (0, 10_000):
            text = re.sub(rf"\b{port + offset}\b", f"@{base_port + port - EXAMPLE_FIRST_PORT + offset}", text)
    text = text.replace("@", "")
    # A `gyre` command without `--port` would connect to the default port, 6379, so add the flag.
    return re.sub(r"^    (gyre (?!server|backup list|backup verify)(?:(?!--port).)*)$", rf"    \1 --port {base_port}", text, flags=re.MULTILINE)


def run_block(text, directory, environment, log):
    """Runs one block in a new shell. Returns the shell's process, so that the background jobs that the block
    has started can be killed later.
    """
    print(text, end="", flush=True)
    # Pass the block on standard input rather than as an argument. Some blocks find a node's process by
    # searching the command lines of all processes, and would otherwise find this shell too.
    shell = subprocess.Popen(
        ["bash", "-e", "-s"],
        cwd=directory,
        env=environment,
        stdin=subprocess.PIPE,
        stdout=log,
        stderr=log,
        text=True,
        start_new_session=True,
    )
    try:
        shell.communicate(text, timeout=BLOCK_TIMEOUT_SECONDS)
    except subprocess.TimeoutExpired:
        kill_process_group(shell)
        raise CheckFailed(f"this block did not finish within {BLOCK_TIMEOUT_SECONDS} s:\n{text}") from None
    if shell.returncode != 0:
        kill_process_group(shell)
        raise CheckFailed(f"this block exited with status {shell.returncode}:\n{text}")
    return shell


def redis_cli(port, *args):
    """Runs redis-cli and returns its output."""
    command = ["redis-cli", "-p", str(port), *args]
    return subprocess.run(command, capture_output=True, text=True, timeout=20, check=False).stdout.strip()


def wait_for_cluster(port):
    """Waits until the cluster is ready."""
    for _ in range(300):
        if redis_cli(port, "ping") == "PONG" and "cluster_state:ok" in redis_cli(port, "cluster", "info"):
            return
        time.sleep(0.1)
    raise CheckFailed("the cluster did not become ready")


def kill_process_group(shell):
    """Kills a block's shell and its background jobs."""
    try:
        os.killpg(shell.pid, signal.SIGKILL)
    except ProcessLookupError:
        pass


if __name__ == "__main__":
    sys.exit(main())
