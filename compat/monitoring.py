#!/usr/bin/env python3
"""Tests Gyre's monitoring tools on a cluster under load.

The tools are the web page that each node serves (tested in Chromium), `gyre top`, and the Prometheus alerts
and Grafana dashboard in contrib/.
"""

import argparse
import contextlib
import json
import os
import random
import re
import shutil
import subprocess
import sys
import threading
from urllib.parse import urlencode
from urllib.request import urlopen

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from harness import packages  # noqa: E402
from harness.resp import Resp, RespError, wait_until  # noqa: E402
from harness.servers import GyreCluster, Process, free_ports  # noqa: E402
from harness.terminal import Terminal  # noqa: E402

# Restart this script in the virtual environment in which Playwright is installed.
VENV_PYTHON = packages.python("browser")
if sys.executable != VENV_PYTHON:
    os.execv(VENV_PYTHON, [VENV_PYTHON, *sys.argv])

from playwright.sync_api import expect, sync_playwright  # noqa: E402

ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
CONTRIB_DIR = os.path.join(ROOT, "contrib")
TIMEOUT_SECONDS = 90
HTML_LIKE_KEY = "<img src=x onerror=alert(1)>"
"""A key that looks like HTML. The web page must show it as text."""


class MonitoredCluster(GyreCluster):
    """A cluster in which each node has an HTTP port. The streaming of data to a new node is throttled, so
    that the web page has time to show that the node is joining.
    """

    def __init__(self, binary):
        super().__init__(binary)
        self.http_addresses = {}

    def start(self, index):
        [port] = free_ports(1)
        self.http_addresses[index] = f"127.0.0.1:{port}"
        self.extra_flags = ["--http-port", str(port), "--streaming-rate", "100"]
        super().start(index)

    def call(self, index, *args):
        """Sends a command to node `index`, and returns the reply."""
        with Resp(self.addresses[index], TIMEOUT_SECONDS) as node:
            return node.call(*args)


def main():
    """Runs all checks, and raises an exception at the first failure."""
    parser = argparse.ArgumentParser(description=__doc__)
    default_binary = os.environ.get("GYRE_BINARY") or os.path.join(ROOT, "target", "release", "gyre")
    parser.add_argument("--binary", default=default_binary, help="gyre binary (default: %(default)s)")
    parser.add_argument("--screenshots", metavar="DIRECTORY", help="save the screenshots for docs/monitoring.md in this directory")
    options = parser.parse_args()
    expect.set_options(timeout=TIMEOUT_SECONDS * 1000)
    with MonitoredCluster(options.binary) as cluster, sync_playwright() as playwright:
        for batch in range(10):
            cluster.call(1, "MSET", *(f"item:{batch}:{number}" for number in range(1000)))
        for address in cluster.addresses:
            threading.Thread(target=generate_load, args=(address, "last-order"), daemon=True).start()
        check_alerts_and_dashboard(cluster)
        check_top(cluster)
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        check_page(cluster, browser, options.screenshots)
        check_login(cluster, browser)
    print("all checks passed: Prometheus alerts, Grafana dashboard, gyre top, web page")


def generate_load(address, string_key):
    """Simulates the traffic of an online store until the connection to the node is lost. `string_key` is the
    key that `SET` writes.
    """
    with contextlib.suppress(OSError), Resp(address, TIMEOUT_SECONDS) as node:
        while True:
            user_id = int(random.paretovariate(1))
            with contextlib.suppress(RespError):
                node.call("GET", f"session:{user_id}")
                node.call(*random.choice([("INCR", "visits"), ("HSET", f"cart:{user_id}", "tea", 1), ("SET", string_key, 1)]))


def check_alerts_and_dashboard(cluster):
    """Checks that promtool accepts the alert rules and a node's metrics, and that a real Prometheus server
    has data for every panel of the Grafana dashboard.
    """
    subprocess.run(["promtool", "check", "rules", "alerts.yml"], cwd=CONTRIB_DIR, check=True)
    subprocess.run(["promtool", "test", "rules", "alerts.test.yml"], cwd=CONTRIB_DIR, check=True)
    with urlopen(f"http://{cluster.http_addresses[1]}/metrics", timeout=TIMEOUT_SECONDS) as metrics:
        subprocess.run(["promtool", "check", "metrics"], input=metrics.read(), check=True)
    with open(os.path.join(CONTRIB_DIR, "grafana.json")) as file:
        panels = json.load(file)["panels"]
    data_dir, address = os.path.join(cluster.directory, "prometheus"), f"127.0.0.1:{free_ports(1)[0]}"
    scrape_job = {"job_name": "gyre", "scrape_interval": "2s", "static_configs": [{"targets": list(cluster.http_addresses.values())}]}
    with open(f"{data_dir}.yml", "w") as file:
        json.dump({"scrape_configs": [scrape_job]}, file)

    def has_data(target):
        query = target["expr"].replace("$job", "gyre").replace("$instance", ".*").replace("$__rate_interval", "1m")
        url = f"http://{address}/api/v1/query?{urlencode({'query': query})}"
        with contextlib.suppress(OSError), urlopen(url, timeout=TIMEOUT_SECONDS) as response:
            return json.load(response)["data"]["result"]

    flags = [f"--config.file={data_dir}.yml", f"--storage.tsdb.path={data_dir}", f"--web.listen-address={address}"]
    prometheus = Process(["prometheus", *flags], f"{data_dir}.log")
    try:
        for panel in panels:
            wait_until(f"{panel['title']} has data", lambda p=panel: all(map(has_data, p["targets"])), TIMEOUT_SECONDS)
    finally:
        prometheus.stop()


def check_top(cluster):
    """Checks that `gyre top` shows all nodes and a frequently accessed key, and exits when `q` is pressed."""
    with Terminal([cluster.binary, "top", "--port", str(cluster.ports[0])]) as terminal:
        for text in [*sorted(cluster.addresses), "session:1"]:
            terminal.read_until(text)
        terminal.type("q")
        assert terminal.wait() == 0


def check_page(cluster, browser, screenshot_dir):
    """Checks that the web page updates live, escapes HTML in keys, makes no requests to other hosts, and fits
    a phone screen.
    """
    page, base_url = browser.new_page(viewport={"width": 1140, "height": 900}), f"http://{cluster.http_addresses[0]}/"
    requested_urls, errors = [], []
    page.on("request", lambda request: requested_urls.append(request.url))
    page.on("console", lambda message: message.type == "error" and errors.append(message.text))
    page.on("pageerror", lambda error: errors.append(error.message))
    page.goto(base_url)
    expect(page.locator("#nodes-up")).to_have_text("3 of 3 up")
    expect(page.locator("#commands")).to_contain_text("hset")

    # `check_login` later logs in as this user.
    cluster.call(0, "ACL", "SETUSER", "watcher", "on", ">correct", "+gyre|overview")
    cluster.add_node()
    expect(page.locator("#nodes")).to_contain_text(re.compile(r"joining \d\d"))
    expect(page.locator("#notes")).to_contain_text("streaming")
    if screenshot_dir:
        page.screenshot(path=os.path.join(screenshot_dir, "page.png"), full_page=True)

    threading.Thread(target=generate_load, args=(cluster.addresses[0], HTML_LIKE_KEY), daemon=True).start()
    expect(page.locator("#hot")).to_contain_text(HTML_LIKE_KEY)

    # Enable the slow log on node 3 only, and log every command there. Node 0's web page must show the entry.
    for index in range(len(cluster.ports)):
        cluster.call(index, "CONFIG", "SET", "slowlog-log-slower-than", -1)
    cluster.call(3, "CONFIG", "SET", "slowlog-log-slower-than", 0)
    cluster.call(0, "GYRE", "ALL", "SLOWLOG", "RESET")
    cluster.call(3, "STRLEN", HTML_LIKE_KEY + "x" * 500)
    expect(page.locator("#slow")).to_contain_text(f"STRLEN {HTML_LIKE_KEY}")
    expect(page.locator("img")).to_have_count(0)

    page.set_viewport_size({"width": 375, "height": 800})
    page.emulate_media(color_scheme="dark")
    cluster.kill(2)
    expect(page.locator("#nodes tr", has_text=cluster.addresses[2])).to_contain_text("down")
    if screenshot_dir:
        page.screenshot(path=os.path.join(screenshot_dir, "phone.png"))
    find_overflowing_elements = "elements => elements.filter(e => e.scrollWidth > e.clientWidth).map(e => e.innerText)"
    assert (overflowing_texts := page.locator("html, section").evaluate_all(find_overflowing_elements)) == [], overflowing_texts
    assert not errors and all(url.startswith(base_url) for url in requested_urls), (errors, requested_urls)

    cluster.kill(0)
    expect(page.locator("#reason")).to_contain_text("does not respond")
    page.close()


def check_login(cluster, browser):
    """Checks that the web page requires a login once a password is set, and shows no data if the browser
    sends a wrong password.
    """
    cluster.call(1, "CONFIG", "SET", "requirepass", "secret")
    for password, text in [("incorrect", "wrong user name or password"), ("correct", cluster.addresses[1])]:
        page = browser.new_page(http_credentials={"username": "watcher", "password": password})
        page.goto(f"http://{cluster.http_addresses[1]}/")
        expect(page.locator("body")).to_contain_text(text)
        expect(page.locator("main")).to_be_visible(visible=password == "correct")
        page.close()


if __name__ == "__main__":
    main()
