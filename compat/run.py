#!/usr/bin/env python3
"""Tests existing Redis clients against a three-node Gyre cluster, and prints a table of the results.

Each client has a *runner*: a program that uses the client to run the test cases listed in compat/README.md.
The runner is started three times, and connects to a different node each time. That node is called the *entry
node*.

Without `--hosts`, this script starts and stops its own cluster. `--reference` runs the same cases against
real Redis, to validate the runners.
"""

import argparse
import contextlib
import json
import os
import signal
import subprocess
import sys
import time

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from harness import matrix, table  # noqa: E402
from harness.resp import Resp, RespError  # noqa: E402
from harness.servers import GyreCluster, RedisReference  # noqa: E402

RUNNER_TIMEOUT_SECONDS = 120
ITEM_COUNT, ITEM_COUNT_QUICK = 10_000, 1_000
"""The number of keys or commands in cases such as `scan` and `pipeline`. `--quick` uses the smaller number.
"""
ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))


def main():
    """Runs the selected clients and cases, reports the results, and returns the exit status."""
    options = parse_arguments()
    clients = [client for client in matrix.CLIENTS if is_client_selected(options.client, client.name)]
    if not clients:
        sys.exit(f"no such client; choose from: {' '.join(client.name for client in matrix.CLIENTS)}")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # stop the servers on SIGTERM too
    start_time = time.monotonic()
    with server_addresses(options) as (standalone_addresses, cluster_addresses):
        results = run_matrix(options, clients, standalone_addresses, cluster_addresses)
    if options.json:
        with open(options.json, "w") as file:
            json.dump({"seconds": round(time.monotonic() - start_time, 1), "results": results}, file, indent=1)
    print(table.render(clients, results))
    print(table.render_failures(results))
    print(f"finished in {time.monotonic() - start_time:.0f} s")
    failure_count = sum(not result["ok"] for result in results)
    print(f"{len(results) - failure_count} passed, {failure_count} failed")
    return 1 if failure_count or not results else 0


def parse_arguments():
    """Parses the command line."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    default_binary = os.environ.get("GYRE_BINARY") or os.path.join(ROOT, "target", "release", "gyre")
    parser.add_argument(
        "--hosts",
        help="test the running cluster at these comma-separated HOST:PORT addresses; its data is not flushed",
    )
    parser.add_argument("--binary", default=default_binary, help="gyre binary to start (default: %(default)s)")
    parser.add_argument("--reference", action="store_true", help="test real Redis instead of Gyre")
    parser.add_argument("--client", action="append", help="run only clients whose name has this prefix; repeatable")
    parser.add_argument("--case", action="append", help="run only this case; repeatable")
    parser.add_argument("--entries", type=int, default=3, help="run each client this many times, each time through a different node")
    parser.add_argument("--quick", action="store_true", help="use fewer keys, and skip the 64 MiB value")
    parser.add_argument("--json", metavar="FILE", help="also write the results to this file")
    return parser.parse_args()


def is_client_selected(prefixes, name):
    """Whether `name` begins with one of the `prefixes` given with `--client`, or no prefix was given."""
    return not prefixes or any(name.startswith(prefix) for prefix in prefixes)


@contextlib.contextmanager
def server_addresses(options):
    """Starts the servers if necessary. Yields two lists of addresses: one for standalone clients, and one for
    cluster clients.
    """
    if options.hosts:
        nodes = options.hosts.split(",")
        yield nodes, nodes
    elif options.reference:
        with RedisReference() as redis:
            yield [redis.standalone] * 3, redis.cluster
    else:
        if not os.access(options.binary, os.X_OK):
            sys.exit(f"no gyre binary at {options.binary}: build it, or specify one with --binary")
        with GyreCluster(options.binary) as gyre:
            yield gyre.addresses, gyre.addresses


def run_matrix(options, clients, standalone_addresses, cluster_addresses):
    """Runs every client once with each entry node, and returns the results."""
    results = []
    for client_index, client in enumerate(clients):
        cases = [case for case in client.cases if is_case_selected(options, case)]
        if not cases:
            continue
        try:
            command, environment = client.command()
        except (OSError, RuntimeError, subprocess.SubprocessError) as error:
            results += [make_result(client, case, "-", False, f"not installed: {error}") for case in cases]
            continue
        for run_index in range(min(options.entries, len(cluster_addresses))):
            # Each client starts at a different node, so that every node is used even with `--entries 1`.
            entry_index = (client_index + run_index) % len(cluster_addresses)
            nodes = cluster_addresses if client.is_cluster else standalone_addresses
            arguments = runner_arguments(client, nodes, cluster_addresses, entry_index, cases, options)
            client_results = execute_runner(client, command + arguments, environment, cases, nodes[entry_index])
            results += client_results
            print_progress(client, nodes[entry_index], client_results)
            if not options.hosts:
                flush_servers(set(standalone_addresses + cluster_addresses))
    return results


def is_case_selected(options, case):
    """Whether the options select `case`."""
    if options.case:
        return case in options.case
    return not (options.quick and case in matrix.SLOW_CASES)


def runner_arguments(client, nodes, cluster_addresses, entry_index, cases, options):
    """Returns the command-line arguments for one runner. `entry_index` is the index of its entry node in
    `nodes`. `cluster_addresses` lists the addresses for cluster clients.
    """
    arguments = ["--client", client.name, "--entry", nodes[entry_index], "--nodes", ",".join(nodes)]
    arguments += ["--cluster-entry", cluster_addresses[entry_index], "--cases", ",".join(cases)]
    arguments += ["--prefix", f"compat:{client.name}:{entry_index}:{os.getpid()}"]
    arguments += ["--item-count", str(ITEM_COUNT_QUICK if options.quick else ITEM_COUNT)]
    return arguments if options.hosts else [*arguments, "--may-flush"]


def execute_runner(client, command, environment, cases, entry):
    """Runs one runner for at most `RUNNER_TIMEOUT_SECONDS`, and returns its results. A case for which the
    runner prints no result counts as failed.
    """
    child = subprocess.Popen(
        command, env={**os.environ, **environment}, start_new_session=True, stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE, stderr=subprocess.PIPE,
    )  # fmt: skip
    try:
        output, stderr = child.communicate(timeout=RUNNER_TIMEOUT_SECONDS)
        exit_reason = f"the runner exited with status {child.returncode}"
    except subprocess.TimeoutExpired:
        os.killpg(child.pid, signal.SIGKILL)
        output, stderr = child.communicate()
        exit_reason = f"the runner was killed after {RUNNER_TIMEOUT_SECONDS} s"
    finally:
        if child.poll() is None:
            os.killpg(child.pid, signal.SIGKILL)
    results_by_case = {result["case"]: result for result in parse_results(output)}
    stderr_tail = stderr.decode(errors="replace").strip()[-600:]
    results = []
    for case in cases:
        result = results_by_case.get(case)
        if result:
            results.append(make_result(client, case, entry, result["ok"], result["detail"], result["ms"]))
        else:
            detail = f"the case printed no result; {exit_reason} {stderr_tail}"
            results.append(make_result(client, case, entry, False, detail))
    return results


def parse_results(output):
    """Yields the JSON result lines in a runner's output, and ignores all other lines."""
    for line in output.decode(errors="replace").splitlines():
        with contextlib.suppress(ValueError):
            parsed = json.loads(line)
            if isinstance(parsed, dict) and "case" in parsed:
                yield parsed


def make_result(client, case, entry, ok, detail, ms=0):
    """Builds the result record of one case."""
    return {"client": client.name, "case": case, "entry": entry, "ok": ok, "detail": detail, "ms": ms}


def print_progress(client, entry, client_results):
    """Prints a runner's results to standard error, to show progress during a long run."""
    failed_cases = [result["case"] for result in client_results if not result["ok"]]
    seconds = sum(result["ms"] for result in client_results) / 1000
    verdict = "FAILED " + " ".join(failed_cases) if failed_cases else "ok"
    print(f"{client.name:26}{entry:18}{seconds:6.1f} s  {verdict}", file=sys.stderr, flush=True)
    for result in client_results:
        if not result["ok"]:
            print(f"    {result['case']}: {result['detail'].strip()[:200]}", file=sys.stderr, flush=True)


def flush_servers(addresses):
    """Flushes the servers that this script has started, so that each runner starts with empty databases."""
    for address in sorted(addresses):
        with contextlib.suppress(OSError, RespError), Resp(address, 30.0) as connection:
            connection.call("FLUSHALL")


if __name__ == "__main__":
    sys.exit(main())
