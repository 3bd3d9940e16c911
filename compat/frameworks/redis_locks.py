"""Tests that redis-py's `Lock` never has two holders, even if the clients connect to different nodes.

Each job takes the lock. Every tenth job also calls the lock's methods `extend` and `reacquire`.
"""

import job
from redis import Redis

client = Redis.from_url(job.URL)


def run_job(number):
    """Runs one job while holding the lock."""
    with client.lock("mutex", timeout=10, sleep=0.002) as lock, job.check_exclusive():
        if number % 10 == 9:
            lock.extend(10)
            lock.reacquire()
        assert lock.owned()
        job.record(number)


for job_number in job.assigned_job_numbers():
    job.with_retries(run_job, job_number)
