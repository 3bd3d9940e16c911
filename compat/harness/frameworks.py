"""The frameworks that jobs.py tests: how to start their processes, and which marks to expect from them.

The processes are senders, which submit numbered jobs, and workers, which run them. A *mark* is a line that a
process appends to a shared file when it has done something, such as running a job (see marks.py).
"""

import os
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from harness import packages

FRAMEWORKS_DIR = "frameworks"
PROCESSES = 3
"""Each framework is tested with this many senders and this many workers. Each node has one of each."""

# The guarantees that a framework can give when a server is killed. Each value describes the failure that the
# guarantee permits. A framework gives the same guarantee with real Redis as with Gyre.
AT_LEAST_ONCE = "a job may run more than once"
AT_MOST_ONCE = "a request may have no effect"
BEST_EFFORT = "a message may be lost or duplicated"


def job_queue_marks(job_count):
    """Returns the expected marks of a job queue: one for each job."""
    return Counter(str(number) for number in range(job_count))


def counter_marks(job_count):
    """Returns the expected marks of django_cache.py. The senders increment two shared counters, and must
    record each value of each counter exactly once.
    """
    return Counter(f"{name} {value}" for name in ("incr", "lock") for value in range(1, job_count + 1))


def rate_limit_marks(job_count):
    """Returns the expected marks of flask_limits.py: each rate-limiting strategy allows half of the requests,
    and refuses the rest.
    """
    strategies = ("fixed-window", "moving-window", "sliding-window-counter")
    allowed = {f"{name} allowed": job_count // 2 for name in strategies}
    return Counter(allowed | {f"{name} refused": job_count - job_count // 2 for name in strategies})


def delivery_marks(broadcast_label, direct_label=None):
    """Returns a function that computes the expected marks of a messaging framework, whose workers are
    listeners.

    Each job broadcasts a message, which every listener must record in a mark that begins with
    `broadcast_label`. If `direct_label` is given, each job also sends a message to a single listener, which
    must record it in a mark that begins with `direct_label`.
    """

    def marks(job_count):
        expected = Counter(f"{broadcast_label} {listener}: {number}" for listener in range(PROCESSES) for number in range(job_count))
        return expected + Counter(f"{direct_label}: {number}" for number in range(job_count) if direct_label)

    return marks


@dataclass(frozen=True)
class Framework:
    """A framework under test. `sender` is a script in frameworks/ that sends jobs. `worker` is the command
    line that starts a worker, or is empty if the framework has no workers.
    """

    name: str
    sender: str
    worker: str = ""
    expected: Callable = job_queue_marks
    """A function that takes the number of jobs, and returns the marks that the processes must write."""
    is_listener: bool = False
    """Whether the workers are listeners, which receive only the messages that are sent while they are
    subscribed. A listener writes the mark `ready` once it has subscribed.
    """
    guarantee: str = AT_LEAST_ONCE
    """`AT_LEAST_ONCE`, `AT_MOST_ONCE` or `BEST_EFFORT`."""
    idle_timeout_s: float = 30.0
    """How long to wait for another mark before the remaining jobs count as missing. This time must be long
    enough for the framework to reassign the jobs of a dead worker.
    """
    losses_per_kill: int = 0
    """How many jobs may be lost each time a server is killed, as an exception to `AT_LEAST_ONCE`. A job that
    a worker pops with BRPOP or BZPOPMIN is lost if the connection breaks before the reply arrives.
    """

    @property
    def uses_nodejs(self):
        """Whether the framework runs on Node.js rather than Python."""
        return ".js" in self.sender

    def environment(self):
        """Returns the environment variables with which a process finds the framework's packages. Installs the
        packages if necessary.
        """
        if self.uses_nodejs:
            return {"NODE_PATH": packages.node_path(FRAMEWORKS_DIR)}
        bin_dir = os.path.dirname(packages.python(FRAMEWORKS_DIR))
        python_options = {"PYTHONDONTWRITEBYTECODE": "1", "PYTHONWARNINGS": "ignore"}
        path = os.path.join(packages.COMPAT_DIR, FRAMEWORKS_DIR)
        return {"PATH": f"{bin_dir}:{os.environ['PATH']}", "PYTHONPATH": path, **python_options}

    def command(self, is_worker, number, server):
        """Returns the command line of the worker or sender that has the index `number` and connects to the
        address `server`.
        """
        line = self.worker if is_worker else f"{'node' if self.uses_nodejs else 'python'} {self.sender}"
        args = line.format(number=number, server=server).split()
        return [os.path.join(packages.COMPAT_DIR, FRAMEWORKS_DIR, arg) if arg.endswith((".py", ".js")) else arg for arg in args]


CELERY_WORKER = "celery -A celery_jobs worker --concurrency 2 --loglevel warning --hostname worker{number}@%h"
# RQ's scheduler exits when the server is killed. The worker's maintenance task restarts the scheduler, but by
# default that task runs only every ten minutes.
RQ_WORKER = "rq worker --with-scheduler --worker-ttl 20 --maintenance-interval 5 --quiet --url redis://{server}/0"
HUEY_WORKER = "huey_consumer huey_jobs.huey --workers 2 --quiet"
DRAMATIQ_WORKER = "dramatiq dramatiq_jobs --processes 1 --threads 4"
CHANNELS_SCRIPT = "python channels_groups.py"
SOCKET_IO_SCRIPT = "node socketio_rooms.js"

# Pub/sub frameworks: a message reaches only the listeners that are connected when it is sent.
PUBSUB_OPTIONS = {"is_listener": True, "guarantee": BEST_EFFORT}

ALL = [
    Framework("celery", "celery_jobs.py", CELERY_WORKER, idle_timeout_s=60.0, losses_per_kill=2),
    Framework("rq", "rq_jobs.py", RQ_WORKER, idle_timeout_s=150.0),
    Framework("huey", "huey_jobs.py", HUEY_WORKER, losses_per_kill=6),
    Framework("dramatiq", "dramatiq_jobs.py", DRAMATIQ_WORKER, idle_timeout_s=60.0),
    Framework("bullmq", "bullmq_jobs.js", "node bullmq_jobs.js work", idle_timeout_s=60.0),
    Framework("bull", "bull_jobs.js", "node bull_jobs.js work", idle_timeout_s=60.0),
    Framework(
        "channels", "channels_groups.py", f"{CHANNELS_SCRIPT} listen", delivery_marks("group", "channel"),
        is_listener=True, losses_per_kill=6,
    ),
    Framework(
        "channels-pubsub", "channels_groups.py pubsub", f"{CHANNELS_SCRIPT} listen pubsub",
        delivery_marks("group"), **PUBSUB_OPTIONS,
    ),
    Framework("django-redis", "django_cache.py", expected=counter_marks, guarantee=AT_MOST_ONCE),
    Framework("redis-py-lock", "redis_locks.py"),
    Framework("redlock", "node_redlock.js"),
    Framework("flask-limiter", "flask_limits.py", expected=rate_limit_marks, guarantee=AT_MOST_ONCE),
    Framework(
        "socket.io", "socketio_rooms.js", f"{SOCKET_IO_SCRIPT} listen",
        delivery_marks("all", "room"), **PUBSUB_OPTIONS,
    ),
    Framework(
        "socket.io-streams", "socketio_rooms.js streams", f"{SOCKET_IO_SCRIPT} listen streams",
        delivery_marks("all", "room"), **PUBSUB_OPTIONS,
    ),
]
