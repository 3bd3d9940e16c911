"""Tests Celery with plain and delayed tasks, task results, and one chord per sender."""

import job
from celery import Celery, chord

app = Celery("celery_jobs", broker=job.URL, backend=job.URL)
app.conf.task_acks_late = True
if job.FAULTS:
    # Tasks that a worker had reserved when its connection broke are redelivered after this many seconds.
    app.conf.broker_transport_options = {"visibility_timeout": 10}


@app.task
def run_job(number):
    """Records that the job has run."""
    job.record(number)
    return number


@app.task
def add(numbers):
    """Sums `numbers`. Serves as both the header tasks and the callback of the chord."""
    return sum(numbers)


def main():
    """Sends the jobs. Unless servers are killed, also checks the result of the last job and of a chord."""
    for number in job.assigned_numbers():
        last = job.with_retries(lambda n=number: run_job.apply_async((n,), countdown=job.DELAY_S if job.is_delayed(n) else None))
    if not job.FAULTS:
        assert last.get(timeout=job.RESULT_SECONDS) == number
        parts = chord([add.s([n, 1]) for n in range(5)])(add.s())
        assert parts.get(timeout=job.RESULT_SECONDS) == 15


if __name__ == "__main__":
    main()
