#!/usr/bin/env python3
"""Runs every indented command of docs/operations.md, in its order, beside a cluster of three nodes, as the page says.

The ports of the page are moved to free ones. Exits non-zero at the first command that fails, or when a key that was
written before is not there after it.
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

from harness.servers import free_base  # noqa: E402

ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
PAGE = os.path.join(ROOT, "docs", "operations.md")
PORT = 6379
"""The first port of the page."""
PORTS = 12
"""How many it uses, and as many for peers."""
BLOCK_SECONDS = 300
KEYS = 500


def blocks():
    """The page's commands, a text for each block."""
    with open(PAGE, encoding="utf-8") as page:
        return re.findall(r"(?:^    .+\n)+", page.read(), re.MULTILINE)


def main():
    """Runs the page."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    default = os.environ.get("GYRE_BINARY") or os.path.join(ROOT, "target", "release", "gyre")
    parser.add_argument("--binary", default=default, help="gyre binary (default: %(default)s)")
    binary = os.path.abspath(parser.parse_args().binary)
    base = free_base(PORTS)
    started = time.monotonic()
    with tempfile.TemporaryDirectory() as directory:
        environment = {**os.environ, "PATH": f"{os.path.dirname(binary)}:{os.environ['PATH']}"}
        log = open(os.path.join(directory, "log"), "w+", encoding="utf-8")
        dev = subprocess.Popen(
            [binary, "dev", "--port", str(base), "--dir", "dev"], cwd=directory, stdout=log, stderr=log
        )
        shells = []
        try:
            wait_for(base)
            for key in range(KEYS):
                assert cli(base, "set", f"k{key}", str(key)) == "OK", key
            for text in blocks():
                shells.append(run(move(text, base), directory, environment, log))
                values = cli(base, "mget", *(f"k{key}" for key in range(KEYS))).split("\n")
                found = sum(value == str(key) for key, value in enumerate(values))
                if found != KEYS:
                    raise Broken(f"{KEYS - found} of {KEYS} keys are gone after\n{text}")
        except Broken as error:
            log.seek(0)
            print(f"✗ {error}\n{log.read()[-8000:]}")
            return 1
        finally:
            dev.terminate()
            dev.wait(60)
            for shell in shells:
                end(shell)
    print(f"all commands of docs/operations.md work, {time.monotonic() - started:.0f} s")
    return 0


class Broken(Exception):
    """Something the page says does not hold."""


def move(text, base):
    """The commands with other ports."""
    for port in range(PORT, PORT + PORTS):
        for offset in (0, 10_000):
            text = re.sub(rf"\b{port + offset}\b", f"@{base + port - PORT + offset}", text)
    text = text.replace("@", "")
    # Without a port the page means the first.
    return re.sub(r"^    (gyre (?!server)(?:(?!--port).)*)$", rf"    \1 --port {base}", text, flags=re.MULTILINE)


def run(text, directory, environment, log):
    """Runs one block of commands, what it leaves in the background included."""
    print(text, end="", flush=True)
    # By standard input: the page looks for processes by their command lines, and must not find this one.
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
        end(shell)
        raise Broken(f"after {BLOCK_SECONDS} s this has not ended:\n{text}") from None
    if shell.returncode != 0:
        end(shell)
        raise Broken(f"exit code {shell.returncode} of\n{text}")
    return shell


def cli(port, *words):
    """What redis-cli prints."""
    command = ["redis-cli", "-p", str(port), *words]
    return subprocess.run(command, capture_output=True, text=True, timeout=20, check=False).stdout.strip()


def wait_for(port):
    """Waits until the cluster answers."""
    for _ in range(300):
        if cli(port, "ping") == "PONG" and "cluster_state:ok" in cli(port, "cluster", "info"):
            return
        time.sleep(0.1)
    raise Broken("the cluster does not form")


def end(shell):
    """Ends what a block has left in the background."""
    try:
        os.killpg(shell.pid, signal.SIGKILL)
    except ProcessLookupError:
        pass


if __name__ == "__main__":
    sys.exit(main())
