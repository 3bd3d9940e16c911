"""Settings and helpers for one process of a framework test, which compat/jobs.py starts. job.js is the equivalent for Node.

Processes record each completed job as a line in a shared file. The file does not depend on the store under test, so it shows
reliably how many times each job ran.
"""

import contextlib
import os
import time

SERVER = os.environ["JOBS_SERVER"]
HOST, PORT = SERVER.rsplit(":", 1)
URL = f"redis://{SERVER}/0"
OTHER = os.environ["JOBS_OTHER"]
"""The address of another node. Equals SERVER if there is only one server."""
NUMBER, PROCESSES = int(os.environ["JOBS_NUMBER"]), int(os.environ["JOBS_PROCESSES"])
COUNT = int(os.environ["JOBS_COUNT"])
PAUSE_S = float(os.environ["JOBS_PAUSE_S"])
"""The pause between two jobs of one sender. It is 0 unless the test kills servers."""
FAULTS = PAUSE_S > 0
RETRY_SECONDS = 60
RESULT_SECONDS = 60 + COUNT / 10
"""The timeout for the result of the last job, which is queued behind all others."""
DELAY_S = 0.2
"""The delay of every tenth job, in frameworks that support delayed jobs."""


def record(event):
    """Appends `event` to the shared file as one line. The append is atomic, so concurrent writers do not interleave."""
    file = os.open(os.environ["JOBS_MARKS"], os.O_WRONLY | os.O_APPEND)
    os.write(file, f"{event}\n".encode())
    os.close(file)


def is_delayed(number):
    """Returns True for every tenth job, which is sent with a delay."""
    return number % 10 == 9


def assigned_numbers():
    """Yields the job numbers that are assigned to this sender, and pauses after each."""
    for number in range(NUMBER, COUNT, PROCESSES):
        yield number
        time.sleep(PAUSE_S)


def with_retries(action, *arguments):
    """Returns `action(*arguments)`. If the test kills servers, retries after errors, as an application would."""
    deadline = time.monotonic() + RETRY_SECONDS
    while True:
        try:
            return action(*arguments)
        except Exception as error:
            if not FAULTS or time.monotonic() > deadline:
                raise
            print(f"retrying after {type(error).__name__}: {error}", flush=True)
            time.sleep(0.1)


@contextlib.contextmanager
def check_exclusive():
    """Checks mutual exclusion: records a violation if another process is inside this block at the same time."""
    path = os.environ["JOBS_MARKS"] + ".held"
    try:
        os.close(os.open(path, os.O_CREAT | os.O_EXCL))
    except FileExistsError:
        record("wrong: two holders of one lock")
    yield
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)
