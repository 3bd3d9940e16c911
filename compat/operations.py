#!/usr/bin/env python3
"""Tests the operations guide by running the commands in it against a three-node cluster.

The script runs the indented code blocks of the pages in docs/operations/, in the order in which
docs/SUMMARY.md lists the pages. It replaces the ports in the examples with free ones. It writes some keys
before the first block, and reads them back after each block. It exits with a non-zero status as soon as a
block fails or one of those keys is missing.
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
DOCS = os.path.join(ROOT, "docs")
FIRST_PORT = 6379
"""The first client port that the examples use."""
PORT_COUNT = 12
"""The number of client ports that the examples use. Each client port has a corresponding peer port."""
BLOCK_SECONDS = 300
"""The time limit for one code block."""
KEY_COUNT = 500


def read_page(path):
    """Returns the text of the page at `path`, which is relative to docs/."""
    with open(os.path.join(DOCS, path), encoding="utf-8") as page:
        return page.read()


def blocks():
    """Returns the text of each indented code block. The order matters: each example continues from the
    previous one.
    """
    paths = re.findall(r"\]\((operations/[^)]+)\)", read_page("SUMMARY.md"))
    found = [block for path in paths for block in re.findall(r"(?:^    .+\n)+", read_page(path), re.MULTILINE)]
    if not found:
        raise CheckFailed("the pages in docs/operations/ have no indented code blocks")
    return found


def main():
    """Runs all blocks, and returns the exit status."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    default = os.environ.get("GYRE_BINARY") or os.path.join(ROOT, "target", "release", "gyre")
    parser.add_argument("--binary", default=default, help="gyre binary (default: %(default)s)")
    binary = os.path.abspath(parser.parse_args().binary)
    base = free_base_port(PORT_COUNT)
    started = time.monotonic()
    with tempfile.TemporaryDirectory() as directory:
        environment = {**os.environ, "PATH": f"{os.path.dirname(binary)}:{os.environ['PATH']}"}
        log = open(os.path.join(directory, "log"), "w+", encoding="utf-8")
        dev = subprocess.Popen(
            [binary, "dev", "--port", str(base), "--dir", "dev"], cwd=directory, stdout=log, stderr=log
        )
        shells = []
        try:
            wait_for_cluster(base)
            for key in range(KEY_COUNT):
                assert cli(base, "set", f"k{key}", str(key)) == "OK", key
            for text in blocks():
                shells.append(run_block(remap_ports(text, base), directory, environment, log))
                values = cli(base, "mget", *(f"k{key}" for key in range(KEY_COUNT))).split("\n")
                found = sum(value == str(key) for key, value in enumerate(values))
                if found != KEY_COUNT:
                    raise CheckFailed(f"{KEY_COUNT - found} of {KEY_COUNT} keys are missing after\n{text}")
        except CheckFailed as error:
            log.seek(0)
            print(f"✗ {error}\n{log.read()[-8000:]}")
            return 1
        finally:
            dev.terminate()
            dev.wait(60)
            for shell in shells:
                kill_process_group(shell)
    print(f"all commands in docs/operations/ work, {time.monotonic() - started:.0f} s")
    return 0


class CheckFailed(Exception):
    """A documented procedure has failed."""


def remap_ports(text, base):
    """Shifts the ports in `text`, so that `FIRST_PORT` becomes `base`. Each peer port remains 10,000 higher
    than its client port.
    """
    for port in range(FIRST_PORT, FIRST_PORT + PORT_COUNT):
        for offset in (0, 10_000):
            text = re.sub(rf"\b{port + offset}\b", f"@{base + port - FIRST_PORT + offset}", text)
    text = text.replace("@", "")
    # A `gyre` command without `--port` would connect to the default port, `FIRST_PORT`, so add the flag.
    return re.sub(r"^    (gyre (?!server)(?:(?!--port).)*)$", rf"    \1 --port {base}", text, flags=re.MULTILINE)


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
        shell.communicate(text, timeout=BLOCK_SECONDS)
    except subprocess.TimeoutExpired:
        kill_process_group(shell)
        raise CheckFailed(f"this block did not finish within {BLOCK_SECONDS} s:\n{text}") from None
    if shell.returncode != 0:
        kill_process_group(shell)
        raise CheckFailed(f"this block exited with status {shell.returncode}:\n{text}")
    return shell


def cli(port, *args):
    """Runs redis-cli and returns its output."""
    command = ["redis-cli", "-p", str(port), *args]
    return subprocess.run(command, capture_output=True, text=True, timeout=20, check=False).stdout.strip()


def wait_for_cluster(port):
    """Waits until the cluster is ready."""
    for _ in range(300):
        if cli(port, "ping") == "PONG" and "cluster_state:ok" in cli(port, "cluster", "info"):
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
