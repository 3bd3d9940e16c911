"""Tests the task queue Dramatiq with plain and delayed jobs."""

import dramatiq
import job
from dramatiq.brokers.redis import RedisBroker

# Dramatiq's maintenance routine requeues the messages of a disconnected worker once that worker's heartbeat
# has timed out. These settings shorten the timeout and run the routine more often.
FAST_RECOVERY = {"heartbeat_timeout": 5_000, "maintenance_chance": 100_000}
dramatiq.set_broker(RedisBroker(url=job.URL, **(FAST_RECOVERY if job.TEST_KILLS_SERVERS else {})))


@dramatiq.actor
def run_job(number):
    """Records that the job has run."""
    job.record(number)


def main():
    """Sends the jobs."""
    for number in job.assigned_job_numbers():
        delay = round(job.DELAY_S * 1000) if job.is_delayed(number) else None
        job.with_retries(lambda n=number, d=delay: run_job.send_with_options(args=(n,), delay=d))


if __name__ == "__main__":
    main()
