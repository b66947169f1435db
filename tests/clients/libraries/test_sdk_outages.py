"""`outage_max` with brokers of each age, and the timeout of a handler that never ends, in both libraries."""

import json
import sys
from datetime import timedelta

import millpond
import pytest

from harness import CLIENTS, wait_until
from http_support import Api
from sdk_support import environment

RUN = "/v1/topics/tasks/subscriptions/run"
HOUR_MS = 3_600_000

PYTHON = """
import time, millpond

app = millpond.App()
queue = app.queue("tasks", lease=40)

def hang():
    while True:
        try:
            time.sleep(600)
        except BaseException:
            pass

queue.task(hang, name="listed", max_attempts=1, processing_timeout=1, outage_for=TimeoutError, outage_max=72 * 3600)
queue.task(hang, name="unlisted", max_attempts=1, processing_timeout=1, outage_for=Exception)
"""
TYPESCRIPT = """
const app = new (require("millpond").Millpond)();
const queue = app.queue("tasks", { lease: "40s", processingTimeout: "1s", abortTimeout: "1s" });
const hang = () => new Promise(() => {});
queue.task("listed", { maxAttempts: 1, outageFor: "processingTimeout", outageMax: "3d" }).work(hang);
queue.task("unlisted", { maxAttempts: 1, outageFor: () => true }).work(hang);
"""


@pytest.fixture(params=["python", "typescript"])
def work(request, programs, tmp_path):
    (tmp_path / "shop.py").write_text(PYTHON)
    commands = {"python": [sys.executable, "-m", "millpond", "work", "shop"], "typescript": ["node", "-e", TYPESCRIPT]}
    modules = {"NODE_PATH": str(CLIENTS / "node_modules")}
    return lambda broker: programs.start(commands[request.param], environment(broker) | modules)


def policy(broker):
    rows = Api(broker).ok("GET", "/v1/tasks?task=listed")["tasks"]
    return rows and (rows[0]["max_attempts"], rows[0].get("outage_max_ms"))


def changing(change):
    """Returns the faults with which a proxy changes every response."""

    def fault(forward):
        status, body = forward()
        change(response := json.loads(body))
        return status, json.dumps(response).encode()

    return [fault] * 1_000


def test_the_timeout_of_a_stuck_handler_is_an_outage_error_only_if_it_is_listed_itself(work, broker):
    app = millpond.App(broker.url)
    listed, unlisted = (app.task(name=name, remote=True)(lambda: None).send() for name in ("listed", "unlisted"))
    work(broker)
    assert (unlisted.wait(90).state, unlisted.status().outage_failures) == ("dead", None)
    assert "processing timeout" in wait_until(lambda: listed.status().outage_failures, 90).error
    assert listed.status().failures == 0


def test_each_warning_of_a_registration_is_logged_once(work, broker, proxy):
    proxy.faults["workers"] = changing(lambda results: results["subscriptions"][0].update(warnings=["a remark"]))
    worker = work(proxy)
    wait_until(lambda: len(proxy.bodies("workers")) > 2, 60)
    assert worker.log.count("tasks/run: a remark") == 1


def test_a_job_shows_its_outage_failures_and_its_hooks_see_one_death_after_outage_max(millpond_broker):
    """sdk/typescript/policies.test.js has the twin."""
    app, deaths = millpond.App(), []
    app.queue("tasks").on_dead(deaths.append)

    @app.task(max_attempts=2, outage_for=ConnectionError, outage_max=timedelta(minutes=5))
    def charge():
        raise KeyError("a bug") if millpond.current_job().attempt == 1 else ConnectionError("the bank is down")

    job = charge.send()
    runs, status = millpond_broker.drain(app, advance=290), job.status()
    free = status.outage_failures
    assert (status.state, status.failures, free.count, deaths) == ("retrying", 1, len(runs) - 1, [])
    assert status.error == free.error and "the bank is down" in free.error and free.first_at < free.last_at
    assert [record.outage_failures for record in charge.jobs(state="retrying")] == [free]

    assert [run.outcome for run in millpond_broker.drain(app, advance=90) if run.task][-1] == "reject"
    assert [(dead.reason, dead.attempts, dead.code) for dead in deaths] == [("max_attempts", 2, 69)]
