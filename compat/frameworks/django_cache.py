"""Tests django-redis with three checks.

A value cached through one node must be visible through another node, `incr` must be atomic, and a lock must
have only one holder at a time.
"""

import job
from django.conf import settings

BACKEND = "django_redis.cache.RedisCache"
CACHE_URLS = {"default": job.URL, "other": f"redis://{job.OTHER_SERVER}/0"}
settings.configure(CACHES={name: {"BACKEND": BACKEND, "LOCATION": url} for name, url in CACHE_URLS.items()})

from django.core.cache import caches  # noqa: E402

cache, other_node_cache = caches["default"], caches["other"]


def main():
    """Runs the three checks once for each job number that is assigned to this process. The recorded counter
    values let compat/jobs.py verify that no increment was lost.
    """
    for name in ("hits", "locked_count"):
        job.with_retries(lambda n=name: cache.add(n, 0, timeout=None))
    for number in job.assigned_job_numbers():
        job.with_retries(check_replication, number)
        job.record(f"incr {job.with_retries(cache.incr, 'hits')}")
        job.with_retries(increment_under_lock)


def check_replication(number):
    """Writes through one node, and reads through another."""
    cache.set_many({f"job:{number}": {"number": number}, f"more:{number}": b"\xff"}, timeout=60)
    values = other_node_cache.get_many([f"job:{number}", f"more:{number}", "none"])
    assert values == {f"job:{number}": {"number": number}, f"more:{number}": b"\xff"}, values
    assert 0 < other_node_cache.ttl(f"job:{number}") <= 60
    cache.delete(f"job:{number}")
    assert other_node_cache.get(f"job:{number}") is None


def increment_under_lock():
    """Takes a lock, and increments a counter by reading it and then writing it. Increments would be lost if
    the lock had two holders at the same time.
    """
    with cache.lock("mutex", timeout=10, sleep=0.005):
        count = cache.get("locked_count") + 1
        cache.set("locked_count", count, timeout=None)
        job.record(f"lock {count}")


if __name__ == "__main__":
    main()
