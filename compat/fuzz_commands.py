#!/usr/bin/env python3
"""Sends every command that Gyre supports, with edge-case arguments, to a three-node cluster.

Commands are sent in four *modes*: one at a time, pipelined, inside MULTI, and from scripts. The fuzzer uses
RESP2 and RESP3, and all consistency levels. The run fails on the first *finding*, which is any of these
faults in the server:

- a node panics or exits;
- a request gets no reply;
- some node can no longer run a transaction that writes the test keys;
- a node's resident memory exceeds a limit.

The run also fails if the fuzzer has not sent every command in every mode.

A run consists of *passes*. A pass recreates the test keys and sends each command in each mode. It then sends
long sequences of related commands to single keys, to reach states that one command alone cannot produce.
Requests are grouped into *sessions*, each of which uses its own connection.

Commands with the `admin` flag can lock clients out or take nodes out of the ring, so they go to a separate,
disposable cluster. All other commands go to the same cluster for the whole run, so that a memory leak grows
until it is detected.

The seed determines all requests. It does not determine how concurrent connections interleave.
"""

import argparse
import collections
import itertools
import os
import random
import signal
import sys
import threading
import time

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from harness import fuzz_values as values  # noqa: E402
from harness.fuzz_grammar import Generator, Samples, discover_commands  # noqa: E402
from harness.fuzz_session import HANG_SECONDS, Finding, Session  # noqa: E402
from harness.resp import Resp, RespError, RawResp  # noqa: E402
from harness.servers import GyreCluster  # noqa: E402

ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
MODES = ("plain", "pipelined", "multi", "script")
CONCURRENT_SESSIONS = 4
COMMANDS_PER_SESSION = 8
SEQUENCES_PER_PASS = 40
COMMANDS_PER_SEQUENCE = 25
ADMIN_PASS_INTERVAL = 8
"""Admin commands are fuzzed after the first pass, and after each pass whose number is a multiple of this
interval.
"""
ADMIN_BATCHES = 3
"""How many batches of commands `Fuzzer.admin_pass` sends. Each batch contains every admin command."""
SESSIONS_SHOWN_MAX = 2 * CONCURRENT_SESSIONS
"""How many of the most recent sessions are printed when a finding is reported."""
RSS_BYTES_MAX = 1 << 30
"""The limit on a node's resident memory. It is far more than a node needs for its caches and for the test
keys, even if their values grow to `STRING_LIMIT`.
"""
STRING_LIMIT = "1mb"
"""The maximum length of a string (`proto-max-bulk-len`). With the default of 512 MB, fuzzed SETBIT commands
could legitimately use gigabytes of memory.
"""
NODE_FLAGS = ["--memory", "64mb", "--proto-max-bulk-len", STRING_LIMIT, "--http-port", "0", "--appendfsync", "no"]
PINNED_SETTINGS = {"requirepass": "", "maxclients": 1_000, "proto-max-bulk-len": STRING_LIMIT}
"""Settings that must keep these values for the fuzzer to work. When a fuzzed `CONFIG SET` names one of them,
the next request restores its value.
"""
PANIC_STATUS = 101
"""The exit status of a Rust program that has panicked."""


class Cluster(GyreCluster):
    """A cluster under test. If `is_disposable` is true, the cluster receives admin commands. Those may
    legitimately make it reject clients or remove nodes, so neither counts as a finding.
    """

    def __init__(self, binary, is_disposable):
        super().__init__(binary, extra_flags=NODE_FLAGS)
        self.is_disposable, self.log_offsets = is_disposable, [0] * len(self.ports)
        self.peak_rss_bytes, self.stop_event = 0, threading.Event()

    def __enter__(self):
        super().__enter__()
        threading.Thread(target=self._watch_memory, daemon=True).start()
        return self

    def stop(self):
        self.stop_event.set()
        for index, process in enumerate(self.processes):
            if process:
                self.kill(index)
        super().stop()

    def _watch_memory(self):
        """Kills any node whose resident memory exceeds `RSS_BYTES_MAX`, before the machine runs out of
        memory.
        """
        while not self.stop_event.wait(0.05):
            for process in self.processes:
                try:
                    with open(f"/proc/{process.child.pid}/statm", encoding="ascii") as statm:
                        rss = int(statm.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")
                except OSError:
                    continue
                self.peak_rss_bytes = max(self.peak_rss_bytes, rss)
                if rss > RSS_BYTES_MAX:
                    process.child.kill()

    def check_nodes(self):
        """Raises `Finding` if a node has panicked, exited or exceeded `RSS_BYTES_MAX`."""
        if self.peak_rss_bytes > RSS_BYTES_MAX:
            raise Finding(f"unbounded growth: a node's resident memory reached {self.peak_rss_bytes >> 20} MiB")
        for index, process in enumerate(self.processes):
            with open(process.log_path, "rb") as log:
                log.seek(self.log_offsets[index])
                text = log.read()
            self.log_offsets[index] += text.rfind(b"\n") + 1
            if (offset := text.find(b"panic")) >= 0:
                line_start = text.rfind(b"\n", 0, offset) + 1
                raise Finding(f"node {index} panicked: {text[line_start : offset + 600].decode(errors='replace')}")
        for index, process in enumerate(self.processes):
            status = process.child.poll()
            if status is not None and (not self.is_disposable or status < 0 or status == PANIC_STATUS):
                raise Finding(f"node {index} exited with status {status}:\n{process.log_tail()}")

    def check_writable(self):
        """Sends each node a transaction that writes all test keys. Raises `Finding` if the transaction keeps
        failing, unless the cluster is disposable.
        """
        transaction = [["MULTI"], *(["SET", key, 1] for key in values.ALL_KEYS + values.UNUSUAL_KEYS), ["EXEC"]]
        for address in self.addresses:
            deadline = time.monotonic() + HANG_SECONDS
            while not (reply := send_commands(address, transaction)[-1]).startswith(b"*"):
                if self.is_disposable:
                    break
                if time.monotonic() > deadline:
                    raise Finding(f"the keys can no longer be written through {address}: {reply!r}{self._describe_unwritable_keys(address)}")
                time.sleep(0.1)

    def _describe_unwritable_keys(self, address):
        """Lists the keys that even a single-key transaction cannot write, with the state of their replicas.
        """
        text = ""
        for key in values.ALL_KEYS + values.UNUSUAL_KEYS:
            if not send_commands(address, [["MULTI"], ["SET", key, 1], ["EXEC"]])[-1].startswith(b"*"):
                text += f"\n  {key[:40]!r}: {send_commands(address, [['GYRE', 'REPLICAS', key]])[0][:1500]!r}"
        return text

    def accepts_clients(self):
        """Whether every node still lets a new client run commands."""
        try:
            return all(send_commands(address, [["CONFIG", "GET", "port"]])[0].startswith(b"*") for address in self.addresses)
        except ConnectionError:
            return False

    def populate(self):
        """Recreates the keys, scripts and users that the fuzzed commands refer to. Returns `Samples`: valid
        arguments that only the running cluster can supply.
        """
        commands = [["FLUSHALL"], ["FUNCTION", "LOAD", "REPLACE", values.LIBRARY]]
        commands += [["SCRIPT", "LOAD", script] for script in values.SCRIPTS]
        commands += [["ACL", "SETUSER", "alice", "reset", "on", ">pw", "~[a-z]*", "&[a-z]*", "+@all"]]
        commands += [args for key in values.ALL_KEYS for args in values.setup_commands(key)]
        send_commands(self.addresses[0], commands)
        # With keyspace notifications, writes take a slower code path. Enable them on only one node, so that
        # both paths are tested.
        send_commands(self.addresses[1], [["CONFIG", "SET", "notify-keyspace-events", "AKE"]])
        send_commands(self.addresses[2], [["CONFIG", "SET", "slowlog-log-slower-than", 0, "latency-monitor-threshold", 1]])
        small_keys = [key for key in values.ALL_KEYS if not key.startswith(("large", "long", "dense", "expired"))]
        with Resp(self.addresses[0], HANG_SECONDS) as node:
            return Samples(
                contexts={key: node.call("VC.GET", key)[0] for key in values.KEYS["string"]},
                payloads={key: payload for key in small_keys if (payload := node.call("DUMP", key))},
                nodes=[line.split()[0] for line in node.call("CLUSTER", "NODES").splitlines()],
                settings=sorted(name.decode() for name in node.call("CONFIG", "GET", "*")[::2]),
            )


def send_commands(address, commands):
    """Sends `commands` on a new connection, and returns the raw replies."""
    connection = RawResp(address, HANG_SECONDS)
    with connection.socket, connection.reader:
        try:
            return connection.pipeline(commands)
        except TimeoutError:
            raise Finding(f"hang: {address} did not reply to {commands[0][0]} … {commands[-1][0]} in {HANG_SECONDS:g} s") from None


class Fuzzer:
    """Runs the passes, and records which commands they have covered."""

    def __init__(self, binary, seed, cluster):
        self.binary, self.seed, self.cluster = binary, seed, cluster
        with Resp(cluster.addresses[0], HANG_SECONDS) as node:
            # A *spec* describes one command: its name, group, flags and argument grammar.
            self.specs = discover_commands(node)
        self.non_admin_specs = [spec for spec in self.specs if "admin" not in spec.flags]
        # `send_counts` is keyed by `(command name, mode)`.
        self.send_counts, self.succeeded_commands = collections.Counter(), set()
        self.recent_sessions, self.unfinished_sessions = collections.deque(maxlen=SESSIONS_SHOWN_MAX), []

    def non_admin_pass(self, rng):
        """Runs one pass: sends each command that lacks the `admin` flag in each mode, and then the sequences
        of related commands.
        """
        generator = Generator(rng, self.cluster.populate())
        self._run(self.cluster, self._sessions(generator, self.cluster, self.non_admin_specs))
        self._run(self.cluster, (self._sequence_session(generator) for _ in range(SEQUENCES_PER_PASS)))
        self.cluster.check_writable()

    def admin_pass(self, rng):
        """Starts a disposable cluster, changes all of its settings, and sends it each admin command, mixed
        with non-admin commands. Starts a new cluster whenever the current one no longer accepts clients.
        """
        admin_specs = [spec for spec in self.specs if "admin" in spec.flags]
        mixed_batches = [admin_specs + rng.sample(self.non_admin_specs, len(admin_specs)) for _ in range(ADMIN_BATCHES)]
        # `None` stands for a special batch, whose sessions change all settings.
        batches = [mixed_batches[0], None, *mixed_batches[1:]]
        while batches:
            with Cluster(self.binary, is_disposable=True) as cluster:
                generator = Generator(rng, cluster.populate())
                try:
                    while batches and cluster.accepts_clients():
                        specs = batches.pop(0)
                        self._run(cluster, self._sessions(generator, cluster, specs) if specs else self._settings_sessions(generator, cluster))
                    if cluster.accepts_clients():
                        cluster.check_writable()
                finally:
                    cluster.check_nodes()

    def finish(self):
        """Waits for the sessions that are still open."""
        for session in self.unfinished_sessions:
            session.join()
        self._collect_results(self.cluster)

    def _settings_sessions(self, generator, cluster):
        """Yields sessions that try several values for every setting. The last value that a node accepts
        remains in effect.
        """
        for address in cluster.addresses:
            requests = []
            for name in generator.samples.settings:
                for value in generator.rng.sample(values.SETTING_VALUES, 5):
                    requests += self._with_pinned_settings("config|set", ["CONFIG", "SET", name, value])
            yield Session(address, requests, "pipelined", server_may_close=True)

    def _sessions(self, generator, cluster, specs):
        """Yields sessions that together send each command of `specs` in each mode."""
        rng, plans = generator.rng, []
        for mode in MODES:
            shuffled_specs = rng.sample(specs, len(specs))
            # Leave out FLUSHDB and FLUSHALL here, and add them at the end. If they ran earlier, most other
            # commands would find no keys.
            shuffled_specs = [spec for spec in shuffled_specs if not spec.name.startswith("flush")]
            plans += [(mode, shuffled_specs[offset : offset + COMMANDS_PER_SESSION]) for offset in range(0, len(shuffled_specs), COMMANDS_PER_SESSION)]
        rng.shuffle(plans)
        plans += [(mode, [spec for spec in specs if spec.name.startswith("flush")]) for mode in MODES]
        for mode, batch in plans:
            # Send half of the commands twice, so that a command also runs on the state that it has just
            # produced.
            session = self._session(generator, cluster, mode, [spec for spec in batch for _ in range(rng.choice([1, 2]))])
            yield session
            if rng.random() < 0.05:
                yield Session(session.address, session.requests, "disconnect-without-reading", server_may_close=True)

    def _sequence_session(self, generator):
        """Returns a session that recreates a key, sometimes by restoring a corrupt `DUMP` payload. The
        session then sends many commands of one command group, such as `list` or `stream`, to that key.
        """
        rng = generator.rng
        group = rng.choice([spec.group for spec in self.non_admin_specs if values.keys_for(rng, spec.group)])
        key = rng.choice(list(values.keys_for(rng, group)))
        generator.focus_keys = [key, key, key, rng.choice(list(values.keys_for(rng, group)))]
        setup = [["DEL", key], *values.setup_commands(key)]
        if key in generator.samples.payloads and rng.random() < 0.5:
            setup += [["RESTORE", key, 0, values.corrupt_payload(rng, generator.samples.payloads[key]), "REPLACE"] for _ in range(8)]
        specs = [spec for spec in self.non_admin_specs if spec.group == group]
        generic_specs = [spec for spec in self.non_admin_specs if spec.group == "generic" and "blocking" not in spec.flags]
        specs += rng.sample(generic_specs, len(specs) // 6 + 1)
        return self._session(generator, self.cluster, rng.choice(MODES), rng.choices(specs, k=COMMANDS_PER_SEQUENCE), setup)

    def _session(self, generator, cluster, mode, specs, setup=()):
        """Returns a session that first sends the commands in `setup`. It then sends one generated command for
        each entry of `specs`, in the given `mode`.
        """
        rng, requests = generator.rng, []
        for spec in specs:
            self.send_counts[spec.name, mode] += 1
            requests += self._requests_for(generator, spec, mode)
        if mode == "multi":
            requests = wrap_in_transactions(generator, requests)
        requests = [*(("", args) for args in setup), *connection_setup_requests(generator), *requests]
        style = mode if mode in ("plain", "pipelined") else rng.choice(["plain", "pipelined"])
        return Session(rng.choice(cluster.addresses), requests, style, cluster.is_disposable)

    def _requests_for(self, generator, spec, mode):
        """Generates one command from `spec`, and returns the requests that send it in `mode`."""
        rng, args = generator.rng, generator.command(spec)
        if mode != "script":
            return self._with_pinned_settings(spec.name, args)
        keys = [generator.key(spec.group) for _ in range(rng.randrange(3))]
        call = rng.choice([["FCALL", "run"], ["EVAL_RO", values.WRAPPER_SCRIPTS[0]], *(["EVAL", script] for script in values.WRAPPER_SCRIPTS)])
        return [(f"{spec.name} in a script", [*call, len(keys), *keys, *args])]

    @staticmethod
    def _with_pinned_settings(name, args):
        """Returns a list that begins with the request `(name, args)`. If that request may change any of the
        `PINNED_SETTINGS`, it is followed by requests that restore them.
        """
        affected_settings = [setting for setting in PINNED_SETTINGS.items() if name == "config|set" and setting[0] in args]
        return [(name, args), *(("", ["CONFIG", "SET", *setting]) for setting in affected_settings)]

    def _run(self, cluster, sessions):
        """Starts `sessions`, at most `CONCURRENT_SESSIONS` at a time, and waits until each session
        has ended or is blocked in a command that `CLIENT UNBLOCK` cannot interrupt.
        """
        running = collections.deque()
        for session in sessions:
            if len(running) == CONCURRENT_SESSIONS:
                running.popleft().ended_or_blocked.wait()
                self._collect_results(cluster)
            session.start()
            for session_list in (running, self.recent_sessions, self.unfinished_sessions):
                session_list.append(session)
        for session in running:
            session.ended_or_blocked.wait()
        self._collect_results(cluster)

    def _collect_results(self, cluster):
        """Collects the results of the sessions that have ended. Raises `Finding` if one has failed."""
        ended_sessions = [session for session in self.unfinished_sessions if not session.is_alive()]
        for session in ended_sessions:
            self.unfinished_sessions.remove(session)
            self.succeeded_commands |= {name.split()[0] for name in session.succeeded_commands if name}
            if session.finding:
                self.recent_sessions.append(session)
        # Check the nodes before reporting a session's failure. If a node has panicked, a session's lost
        # connection is only a symptom, and the panic is what should be reported.
        cluster.check_nodes()
        if finding := next((session.finding for session in ended_sessions if session.finding), None):
            raise Finding(finding)


def connection_setup_requests(generator):
    """Returns the first requests of a new connection. They randomly choose its RESP version, consistency
    level, user and client tracking options.
    """
    rng = generator.rng
    level = [*rng.choice([[], ["READ"], ["WRITE"]]), rng.choice(["ONE", "QUORUM", "ALL"]), rng.choice(["SLOPPY", "STRICT"])]
    tracking = rng.choice([[], ["BCAST"], ["OPTIN"], ["OPTOUT", "NOLOOP"]])
    choices = [
        (0.5, "hello", ["HELLO", 3]),
        (0.6, "consistency", ["CONSISTENCY", *level]),
        (0.15, "auth", ["AUTH", "alice", "pw"]),
        (0.15, "client|tracking", ["CLIENT", "TRACKING", "ON", *tracking]),
    ]
    return [(name, args) for probability, name, args in choices if rng.random() < probability]


def wrap_in_transactions(generator, requests):
    """Wraps `requests` in transactions. The transactions are short, because one command with a wrong number
    of arguments aborts its whole transaction.
    """
    rng, wrapped_requests, remaining_requests = generator.rng, [], list(requests)
    while remaining_requests:
        count = rng.randint(1, 4)
        wrapped_requests += [("watch", ["WATCH", generator.key()])] if rng.random() < 0.2 else []
        wrapped_requests += [("multi", ["MULTI"]), *remaining_requests[:count], ("exec", ["EXEC"]) if rng.random() < 0.97 else ("discard", ["DISCARD"])]
        del remaining_requests[:count]
    return wrapped_requests


def parse_arguments():
    """Parses the command line."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    default_binary = os.environ.get("GYRE_BINARY") or os.path.join(ROOT, "target", "release", "gyre")
    parser.add_argument("--binary", default=default_binary, help="gyre binary to start (default: %(default)s)")
    parser.add_argument("--seed", default="1", help="any string, or `new` for a random seed (default: %(default)s)")
    run_length = parser.add_mutually_exclusive_group()
    run_length.add_argument("--passes", type=int, default=8, help="run this many passes (default: %(default)s)")
    run_length.add_argument("--seconds", type=float, help="keep starting new passes for this many seconds")
    parser.add_argument("--first-pass", type=int, default=0, help="skip earlier passes, to reproduce a finding sooner")
    return parser.parse_args()


def main():
    """Runs passes until there is a finding, or the limit set by `--passes` or `--seconds` is reached."""
    options, start_time = parse_arguments(), time.monotonic()
    seed = str(random.randrange(1 << 32)) if options.seed == "new" else options.seed
    print(f"seed {seed}", flush=True)
    # Exit through the `with` block on SIGTERM, so that the nodes are stopped.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    with Cluster(options.binary, is_disposable=False) as cluster:
        fuzzer = Fuzzer(options.binary, seed, cluster)
        try:
            try:
                for pass_count, pass_number in enumerate(itertools.count(options.first_pass), 1):
                    fuzzer.non_admin_pass(random.Random(f"{seed}/{pass_number}"))
                    if pass_count == 1 or pass_number % ADMIN_PASS_INTERVAL == 0:
                        fuzzer.admin_pass(random.Random(f"{seed}/{pass_number}/admin"))
                    if pass_count >= options.passes if options.seconds is None else time.monotonic() - start_time >= options.seconds:
                        break
                fuzzer.finish()
            finally:
                cluster.check_nodes()
        except (Finding, OSError, RespError) as finding:
            print("The last sessions:", *(session.transcript() for session in fuzzer.recent_sessions), sep="\n")
            print(f"FINDING: {finding}\nTo reproduce: {sys.argv[0]} --seed {seed} --first-pass {pass_number} --passes 1")
            return 1
    return report(fuzzer, pass_count, time.monotonic() - start_time)


def report(fuzzer, passes, seconds):
    """Prints which commands were never sent or never succeeded, and a summary. Returns the exit status."""
    names = [spec.name for spec in fuzzer.specs]
    unsent_commands = [f"{name} ({mode})" for name in names for mode in MODES if not fuzzer.send_counts[name, mode]]
    # Ignore container commands such as CONFIG, which always fail without a subcommand.
    names = [name for name in names if not any(other_name.startswith(f"{name}|") for other_name in names)]
    never_succeeded = [name for name in names if name not in fuzzer.succeeded_commands]
    print(f"commands that never succeeded: {' '.join(never_succeeded)}")
    if unsent_commands:
        print(f"FAILED: these commands were never sent in the mode shown: {', '.join(unsent_commands)}")
    print(
        f"{fuzzer.send_counts.total():,} commands in {passes} passes, {seconds:.0f} s: no fault found; "
        f"{len(names) - len(never_succeeded)} of {len(names)} commands succeeded at least once; "
        f"peak memory of a node {fuzzer.cluster.peak_rss_bytes >> 20} MiB"
    )
    return 1 if unsent_commands else 0


if __name__ == "__main__":
    sys.exit(main())
