"""Tests that Flask-Limiter enforces a rate limit shared by three processes.

Each process runs one Flask application per rate-limiting strategy. For each strategy, the three processes
together must allow exactly as many requests as the limit permits.
"""

import job
from flask import Flask
from flask_limiter import Limiter
from flask_limiter.util import get_remote_address

STRATEGIES = ["fixed-window", "moving-window", "sliding-window-counter"]
OUTCOMES = {200: "allowed", 429: "refused"}


def make_client(strategy):
    """Returns a test client for an application whose rate limit allows half of the requests that all
    processes send in total.
    """
    app = Flask(strategy)
    limits = [f"{job.TOTAL_JOBS // 2} per year"]
    Limiter(get_remote_address, app=app, storage_uri=job.URL, strategy=strategy, key_prefix=strategy, default_limits=limits)
    app.add_url_rule("/", view_func=lambda: "done", endpoint="index")
    return app.test_client()


def main():
    """Sends this process's share of the requests to each application, and records the outcomes."""
    clients = {strategy: make_client(strategy) for strategy in STRATEGIES}
    for _ in job.assigned_job_numbers():
        for strategy, client in clients.items():
            status = client.get("/").status_code
            # While a server is down, a request may fail with another status. Such a request is not recorded.
            if status in OUTCOMES or not job.TEST_KILLS_SERVERS:
                job.record(f"{strategy} {OUTCOMES[status]}")


if __name__ == "__main__":
    main()
