"""Tests RQ with plain jobs, and with delayed jobs that the worker's scheduler enqueues."""

from datetime import timedelta

import job
from redis import Redis
from rq import Queue, Retry

DELAY = timedelta(seconds=job.DELAY_S)


def main():
    """Sends the jobs."""
    queue = Queue(connection=Redis.from_url(job.URL))
    # Without a retry policy, RQ does not rerun the jobs of a worker that has died.
    retry = Retry(max=9) if job.TEST_KILLS_SERVERS else None
    for number in job.assigned_job_numbers():
        if job.is_delayed(number):
            job.with_retries(lambda n=number: queue.enqueue_in(DELAY, job.record, n, retry=retry))
        else:
            job.with_retries(lambda n=number: queue.enqueue(job.record, n, retry=retry))
    if job.TEST_KILLS_SERVERS:
        # Delete the two locks that a worker holds while it recovers abandoned jobs. If a server was killed
        # during such a recovery, the worker could not release the locks, and they would block further
        # recovery for 15 minutes.
        queue.connection.delete(queue.registry_cleaning_key, queue.started_job_registry.cleanup_lock_key)


if __name__ == "__main__":
    main()
