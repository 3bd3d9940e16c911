"""The workloads of applications.py, and the client that runs them (pipelined.c)."""

import contextlib
import dataclasses
import hashlib
import os
import subprocess
import time

from . import client, measure, paced

KEY, RANDOM, SERIAL = "__unit_key__", "__rand_int__", "__serial_num__"
LIMITER = "local n=redis.call('incr',KEYS[1]) if n==1 then redis.call('expire',KEYS[1],60) end return n"
LIMITER_SHA = hashlib.sha1(LIMITER.encode()).hexdigest()
SESSION_FIELDS = " ".join(f"{field} {'x' * 32}" for field in "abc")
PRELOAD_BATCH_KEYS = 500
# Gyre keeps logging changed keys for a while after its last tracking client has disconnected.
TRACKING_COOLDOWN_SECONDS = 1
OK = b"+OK\r\n"


def call(connection, *args, expected=OK):
    """Sends one command, and checks its reply."""
    client.send_and_expect(connection, client.encode_command(*args), expected)


@contextlib.contextmanager
def expiry_events(port):
    """Enables the keyspace event `expired`."""
    with client.connect(port) as connection:
        call(connection, "CONFIG", "SET", "notify-keyspace-events", "Ex")
        yield
        call(connection, "CONFIG", "SET", "notify-keyspace-events", "")


@contextlib.contextmanager
def tracking_client(port):
    """Keeps a connection open that has client tracking enabled and has read one key."""
    with client.connect(port) as connection, connection.makefile("rb") as replies:
        connection.sendall(b"HELLO 3\r\nCLIENT TRACKING ON\r\nGET tracked\r\n")
        while (line := replies.readline()) != b"_\r\n":
            if not line or line.startswith(b"-"):
                raise RuntimeError(f"could not enable tracking: {line!r}")
        yield
    time.sleep(TRACKING_COOLDOWN_SECONDS)


@contextlib.contextmanager
def loaded_script(port):
    """Loads `LIMITER`."""
    with client.connect(port) as connection:
        call(connection, "SCRIPT", "LOAD", LIMITER, expected=f"$40\r\n{LIMITER_SHA}\r\n".encode())
    yield


@dataclasses.dataclass
class Workload:
    """Repeats one *unit*: a group of commands that an application sends together."""

    key_count: int
    # The commands, separated by semicolons. The word `LIMITER` stands for that script.
    commands: str
    writes: bool = True
    # A command that creates one key before the measurements, and its reply.
    preload: tuple = None
    # Takes a port, and returns the context in which the workload runs.
    context: object = contextlib.nullcontext
    connections: int = measure.CLIENTS
    # The name of the same workload without `context`.
    baseline: str = None

    def run(self, system, depth, seconds):
        """Returns the units per second, and the CPU time of the servers per unit in microseconds."""
        commands = [[LIMITER if word == "LIMITER" else word for word in line.split()] for line in self.commands.split(";")]
        unit = b"".join(client.encode_command(*args) for args in commands).decode()
        trailer = client.encode_command(*system.after_writes).decode() if self.writes and system.after_writes else ""
        program = os.path.join(paced.build_client("pipelined").name, "pipelined")
        args = (self.connections, seconds, depth, self.key_count, unit, len(commands), trailer, *system.ports)
        with self.context(system.port):
            cpu_before = measure.cpu_seconds(system.pids)
            units, elapsed, errors, first_error = subprocess.check_output([program, *map(str, args)], text=True).split(" ", 3)
            cpu_seconds = measure.cpu_seconds(system.pids) - cpu_before
        if int(errors):
            print(f"{system.title}: {errors} errors in {units} units: {first_error.strip()}")
        return max(int(units) - int(errors), 1) / float(elapsed), cpu_seconds / int(units) * 1e6


def preload(port, key_count, command, reply):
    """Runs `command` once for each key."""
    template = client.encode_command(*command.split())
    with client.connect(port) as connection:
        for start in range(0, key_count, PRELOAD_BATCH_KEYS):
            keys = range(start, min(start + PRELOAD_BATCH_KEYS, key_count))
            requests = b"".join(template.replace(KEY.encode(), b"%012d" % key) for key in keys)
            client.send_and_expect(connection, requests, reply * len(keys))


STRINGS, SESSIONS = (f"SET s:{KEY} {'x' * 64}", OK), (f"HSET h:{KEY} {SESSION_FIELDS} d 1", b":4\r\n")
# The workloads that count toward the geometric mean.
APPLICATIONS = {
    "set": Workload(1_000_000, f"SET s:{KEY} {'x' * 64}", preload=STRINGS),
    "get": Workload(1_000_000, f"GET s:{KEY}", writes=False, preload=STRINGS),
    "setex": Workload(1_000_000, f"SET e:{KEY} {'x' * 300} EX 3600"),
    "mget10": Workload(1_000_000, "MGET" + f" s:{RANDOM}" * 10, writes=False, preload=STRINGS),
    "mset10": Workload(1_000_000, "MSET" + f" s:{RANDOM} {'x' * 64}" * 10, preload=STRINGS),
    "incr": Workload(1_000_000, f"INCR c:{KEY}"),
    "lock": Workload(1_000_000, f"SET l:{KEY} {'x' * 16} NX PX 30000; DEL l:{KEY}"),
    "session": Workload(100_000, f"HSET h:{KEY} {SESSION_FIELDS} d {RANDOM}; EXPIRE h:{KEY} 3600", preload=SESSIONS),
    "hgetall": Workload(100_000, f"HGETALL h:{KEY}", writes=False, preload=SESSIONS),
    "limit-multi": Workload(100_000, f"MULTI; INCR m:{KEY}; EXPIRE m:{KEY} 60; EXEC"),
    "limit-lua": Workload(100_000, f"EVAL LIMITER 1 u:{KEY}"),
    "window": Workload(1_000, f"MULTI; ZADD w:{KEY} {SERIAL} {SERIAL}; ZREMRANGEBYRANK w:{KEY} 0 -21; ZCARD w:{KEY}; EXPIRE w:{KEY} 60; EXEC"),
    "queue": Workload(10, f"LPUSH q:{KEY} {'x' * 200}; RPOP q:{KEY}"),
    "board": Workload(1_000_000, f"ZINCRBY board 1 p:{KEY}; ZREVRANK board p:{KEY}"),
    "stream": Workload(10, f"XADD x:{KEY} MAXLEN ~ 10000 * f {'x' * 200}"),
}
WORKLOADS = {
    **APPLICATIONS,
    "set-events": dataclasses.replace(APPLICATIONS["set"], context=expiry_events, baseline="set"),
    "setex-events": dataclasses.replace(APPLICATIONS["setex"], context=expiry_events, baseline="setex"),
    "set-tracking": dataclasses.replace(APPLICATIONS["set"], context=tracking_client, baseline="set"),
    "evalsha-one-key": Workload(1, f"EVALSHA {LIMITER_SHA} 1 limiter", context=loaded_script, connections=1),
}
