"""Settings and helpers for the processes that compat/jobs.py starts to test a framework.

The processes are senders, which submit numbered jobs, and workers, which run them. The processes record each
completed job as a line in a shared file. The file does not depend on the server under test, so it shows
reliably how many times each job ran. job.js is the equivalent for Node.js.
"""

import contextlib
import os
import time

SERVER = os.environ["JOBS_SERVER"]
HOST, PORT = SERVER.rsplit(":", 1)
URL = f"redis://{SERVER}/0"
OTHER_SERVER = os.environ["JOBS_OTHER"]
"""The address of a node other than `SERVER`. If there is only one server, the two addresses are the same."""
PROCESS_INDEX = int(os.environ["JOBS_NUMBER"])
"""The index of this process among the senders, or among the workers."""
SENDER_COUNT = int(os.environ["JOBS_PROCESSES"])
"""The number of senders. If the framework has workers, there are as many workers as senders."""
TOTAL_JOBS = int(os.environ["JOBS_COUNT"])
"""The total number of jobs that all senders together submit."""
PAUSE_S = float(os.environ["JOBS_PAUSE_S"])
"""How long a sender pauses after each job, in seconds. The pause is 0 unless the test kills servers."""
TEST_KILLS_SERVERS = PAUSE_S > 0
"""Whether compat/jobs.py kills and restarts servers during this test (`--kill`)."""
RETRY_TIMEOUT_S = 60
"""How long `with_retries` keeps retrying."""
RESULT_TIMEOUT_S = 60 + TOTAL_JOBS / 10
"""How long a sender waits for the result of its last job. The timeout grows with the number of jobs, because
that job is queued behind all the others.
"""
DELAY_S = 0.2
"""Every tenth job is delayed by this many seconds, if the framework supports delayed jobs."""


def record(event):
    """Appends `event` to the shared file as one line. The append is atomic, so concurrent writers do not
    interleave.
    """
    file = os.open(os.environ["JOBS_MARKS"], os.O_WRONLY | os.O_APPEND)
    os.write(file, f"{event}\n".encode())
    os.close(file)


def is_delayed(number):
    """Returns True for every tenth job, which is sent with a delay."""
    return number % 10 == 9


def assigned_job_numbers():
    """Yields the job numbers that are assigned to this sender, and pauses for `PAUSE_S` after each number."""
    for number in range(PROCESS_INDEX, TOTAL_JOBS, SENDER_COUNT):
        yield number
        time.sleep(PAUSE_S)


def with_retries(action, *arguments):
    """Returns `action(*arguments)`. If the test kills servers, retries after errors, as an application would.
    """
    deadline = time.monotonic() + RETRY_TIMEOUT_S
    while True:
        try:
            return action(*arguments)
        except Exception as error:
            if not TEST_KILLS_SERVERS or time.monotonic() > deadline:
                raise
            print(f"retrying after {type(error).__name__}: {error}", flush=True)
            time.sleep(0.1)


@contextlib.contextmanager
def check_exclusive():
    """Checks mutual exclusion: records a violation if another process is inside this block at the same time.
    The check uses a file that exists only while some process is inside the block.
    """
    path = os.environ["JOBS_MARKS"] + ".held"
    try:
        os.close(os.open(path, os.O_CREAT | os.O_EXCL))
    except FileExistsError:
        record("wrong: two holders of one lock")
    yield
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)
