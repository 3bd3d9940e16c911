"""Tests that redis-py's `Lock` never has two holders, even on different nodes. Every tenth job also calls `extend` and `reacquire`."""

import job
from redis import Redis

client = Redis.from_url(job.URL)


def work(number):
    """Runs one job while holding the lock."""
    with client.lock("mutex", timeout=10, sleep=0.002) as lock, job.check_exclusive():
        if job.is_delayed(number):
            lock.extend(10)
            lock.reacquire()
        assert lock.owned()
        job.record(number)


for job_number in job.assigned_numbers():
    job.with_retries(work, job_number)
