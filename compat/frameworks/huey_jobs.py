"""Tests Huey with plain and delayed tasks."""

import job
from huey import RedisHuey

huey = RedisHuey("jobs", url=job.URL)


@huey.task()
def run_job(number):
    """Records that the job has run."""
    job.record(number)
    return number


def main():
    """Sends the jobs. Unless servers are killed, also checks the result of the last one."""
    for number in job.assigned_numbers():
        if job.is_delayed(number):
            last = job.with_retries(lambda n=number: run_job.schedule((n,), delay=job.DELAY_S))
        else:
            last = job.with_retries(run_job, number)
    if not job.FAULTS:
        assert last.get(blocking=True, timeout=job.RESULT_SECONDS) == number


if __name__ == "__main__":
    # Huey names a task after its module. Workers import this file as `huey_jobs`, so they would not find a task in `__main__`.
    import huey_jobs

    huey_jobs.main()
