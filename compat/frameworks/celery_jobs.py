"""Tests Celery with plain and delayed tasks, task results, and chords.

A chord is a group of tasks whose results Celery passes to a final task. Celery's workers import this file to
get the tasks. When the file is run as a script, it sends one task for each job number that is assigned to
this process, and then one chord.
"""

import job
from celery import Celery, chord

app = Celery("celery_jobs", broker=job.URL, backend=job.URL)
app.conf.task_acks_late = True
if job.TEST_KILLS_SERVERS:
    # Tasks that a worker had reserved when its connection broke are redelivered after this many seconds.
    app.conf.broker_transport_options = {"visibility_timeout": 10}


@app.task
def run_job(number):
    """Records that the job has run."""
    job.record(number)
    return number


@app.task
def add(numbers):
    """Sums `numbers`. The chord uses this task both for the members of its group and as its final task."""
    return sum(numbers)


def main():
    """Sends the jobs. Unless the test kills servers, also checks the results of the last job and of a chord.
    """
    for number in job.assigned_job_numbers():
        last_result = job.with_retries(lambda n=number: run_job.apply_async((n,), countdown=job.DELAY_S if job.is_delayed(n) else None))
    if not job.TEST_KILLS_SERVERS:
        assert last_result.get(timeout=job.RESULT_TIMEOUT_S) == number
        chord_result = chord([add.s([n, 1]) for n in range(5)])(add.s())
        assert chord_result.get(timeout=job.RESULT_TIMEOUT_S) == 15


if __name__ == "__main__":
    main()
