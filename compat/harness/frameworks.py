"""The frameworks that jobs.py tests: how to start their processes, and which marks they are expected to write.

A *mark* is a line that a process appends to a shared file when it has done something, such as running a job (see marks.py).
"""

import os
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from harness import packages

FOLDER = "frameworks"
PROCESSES = 3
"""The number of senders, and of workers, for each framework: one per node."""

# A framework's delivery guarantee when a server is killed. It is the same with real Redis.
AT_LEAST_ONCE = "a job may run more than once"
AT_MOST_ONCE = "a request may have no effect"
BEST_EFFORT = "a message may be lost or duplicated"


def each_job_once(jobs):
    """Expects one mark for each job number."""
    return Counter(str(number) for number in range(jobs))


def each_count_once(jobs):
    """Expects each value of two counters exactly once, from any process."""
    return Counter(f"{name} {value}" for name in ("incr", "lock") for value in range(1, jobs + 1))


def half_allowed(jobs):
    """Expects each rate-limiting strategy to allow half of the requests."""
    strategies = ("fixed-window", "moving-window", "sliding-window-counter")
    allowed = {f"{name} allowed": jobs // 2 for name in strategies}
    return Counter(allowed | {f"{name} refused": jobs - jobs // 2 for name in strategies})


def delivered(to_all, to_one=None):
    """Expects every listener to receive every message on `to_all`, and exactly one listener to receive each on `to_one`, if given."""

    def marks(jobs):
        expected = Counter(f"{to_all} {listener}: {number}" for listener in range(PROCESSES) for number in range(jobs))
        return expected + Counter(f"{to_one}: {number}" for number in range(jobs) if to_one)

    return marks


@dataclass(frozen=True)
class Framework:
    """A framework under test. `sender` is a script in frameworks/ that sends jobs, and `worker` is the worker's command line, if any."""

    name: str
    sender: str
    worker: str = ""
    expected: Callable = each_job_once
    is_listener: bool = False
    """Whether its workers receive only messages that are sent while they are subscribed. They report when they are ready."""
    guarantee: str = AT_LEAST_ONCE
    """`AT_LEAST_ONCE`, `AT_MOST_ONCE` or `BEST_EFFORT`."""
    idle_timeout_s: float = 30.0
    """How long to wait for another mark before the remaining jobs count as missing. It must be long enough for the framework to
    reassign the jobs of a dead worker.
    """
    losses_per_kill: int = 0
    """How many jobs may be lost per kill. A job that a worker pops with BRPOP or BZPOPMIN is lost if the connection breaks before the
    reply.
    """

    @property
    def is_node(self):
        """Whether it runs on Node.js rather than Python."""
        return ".js" in self.sender

    def environment(self):
        """Returns the environment variables that locate its packages. Installs the packages if necessary."""
        if self.is_node:
            return {"NODE_PATH": packages.node_path(FOLDER)}
        bin_dir = os.path.dirname(packages.python(FOLDER))
        quiet = {"PYTHONDONTWRITEBYTECODE": "1", "PYTHONWARNINGS": "ignore"}
        path = os.path.join(packages.COMPAT_DIR, FOLDER)
        return {"PATH": f"{bin_dir}:{os.environ['PATH']}", "PYTHONPATH": path, **quiet}

    def command(self, is_worker, number, server):
        """The command line of one process."""
        line = self.worker if is_worker else f"{'node' if self.is_node else 'python'} {self.sender}"
        args = line.format(number=number, server=server).split()
        return [os.path.join(packages.COMPAT_DIR, FOLDER, arg) if arg.endswith((".py", ".js")) else arg for arg in args]


CELERY = "celery -A celery_jobs worker --concurrency 2 --loglevel warning --hostname worker{number}@%h"
# RQ's scheduler exits when the server is killed. The worker's maintenance task restarts it, but by default only after ten minutes.
RQ = "rq worker --with-scheduler --worker-ttl 20 --maintenance-interval 5 --quiet --url redis://{server}/0"
HUEY = "huey_consumer huey_jobs.huey --workers 2 --quiet"
DRAMATIQ = "dramatiq dramatiq_jobs --processes 1 --threads 4"
CHANNELS = "python channels_groups.py"
SOCKET_IO = "node socketio_rooms.js"

# Pub/sub frameworks: a message reaches only the listeners that are connected when it is sent.
PUBSUB = {"is_listener": True, "guarantee": BEST_EFFORT}

ALL = [
    Framework("celery", "celery_jobs.py", CELERY, idle_timeout_s=60.0, losses_per_kill=2),
    Framework("rq", "rq_jobs.py", RQ, idle_timeout_s=150.0),
    Framework("huey", "huey_jobs.py", HUEY, losses_per_kill=6),
    Framework("dramatiq", "dramatiq_jobs.py", DRAMATIQ, idle_timeout_s=60.0),
    Framework("bullmq", "bullmq_jobs.js", "node bullmq_jobs.js work", idle_timeout_s=60.0),
    Framework("bull", "bull_jobs.js", "node bull_jobs.js work", idle_timeout_s=60.0),
    Framework("channels", "channels_groups.py", f"{CHANNELS} listen", delivered("group", "channel"), is_listener=True, losses_per_kill=6),
    Framework("channels-pubsub", "channels_groups.py pubsub", f"{CHANNELS} listen pubsub", delivered("group"), **PUBSUB),
    Framework("django-redis", "django_cache.py", expected=each_count_once, guarantee=AT_MOST_ONCE),
    Framework("redis-py-lock", "redis_locks.py"),
    Framework("redlock", "node_redlock.js"),
    Framework("flask-limiter", "flask_limits.py", expected=half_allowed, guarantee=AT_MOST_ONCE),
    Framework("socket.io", "socketio_rooms.js", f"{SOCKET_IO} listen", delivered("all", "room"), **PUBSUB),
    Framework("socket.io-streams", "socketio_rooms.js streams", f"{SOCKET_IO} listen streams", delivered("all", "room"), **PUBSUB),
]
