"""Tests the task queue Huey with plain and delayed tasks."""

import job
from huey import RedisHuey

huey = RedisHuey("jobs", url=job.URL)


@huey.task()
def run_job(number):
    """Records that the job has run."""
    job.record(number)
    return number


def main():
    """Sends the jobs. Unless the test kills servers, also checks the result of the last one."""
    for number in job.assigned_job_numbers():
        if job.is_delayed(number):
            last_result = job.with_retries(lambda n=number: run_job.schedule((n,), delay=job.DELAY_S))
        else:
            last_result = job.with_retries(run_job, number)
    if not job.TEST_KILLS_SERVERS:
        assert last_result.get(blocking=True, timeout=job.RESULT_TIMEOUT_S) == number


if __name__ == "__main__":
    # Huey includes the module name in the name of a task. Workers import this file as `huey_jobs`, so they
    # would not recognize a task that was sent from the module `__main__`.
    import huey_jobs

    huey_jobs.main()
