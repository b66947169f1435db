"""Results, progress and stack traces in the workers of both libraries."""

import json
import sys
import time
from dataclasses import dataclass
from datetime import date

import millpond
import pytest
from millpond.testing import Broker, Recorder

from harness import wait_until
from http_support import BILLING, Api
from sdk_support import SCENARIOS, environment

TASKS = "/v1/topics/tasks"
RUN = f"{TASKS}/subscriptions/run"
COMMANDS = {
    "python": [sys.executable, "-m", "millpond", "work", "results"],
    "asyncio": [sys.executable, SCENARIOS / "results.py"],
    "typescript": ["node", SCENARIOS / "results.js"],
}


class Application:
    def __init__(self, library, programs, broker, front=None):
        self.api = Api(broker)
        self.worker = programs.start(
            COMMANDS[library.name], environment(front or broker) | {"PYTHONPATH": str(SCENARIOS)}
        )
        wait_until(lambda: self.api.send("GET", RUN).ok and self.api.send("GET", BILLING).ok, 60)

    def send(self, task, count=1, **arguments):
        """Returns the offset of the first job."""
        message = {"payload": arguments, "headers": {"millpond-task": task}}
        return self.api.ok("POST", f"{TASKS}/messages/batch", [message] * count)["messages"][0]["offset"]

    def explain(self, offset, path=RUN):
        return self.api.ok("GET", f"{path}/messages/{offset}/explain")

    def end_of(self, offset, path=RUN):
        wait_until(lambda: self.explain(offset, path)["state"] in ("acked", "dead"), 60)
        return self.explain(offset, path)


def test_a_task_has_a_result_and_succeeds_once_whatever_it_returns(library, programs, broker, proxy):
    app = Application(library, programs, broker, proxy)
    assert app.end_of(app.send("total", items=[3, 4]))["result"] == {"total": 7}
    chain = app.send("chain")
    assert [app.end_of(offset)["result"] for offset in (chain, chain + 1)] == [7, {"total": 3}]
    for offset in (app.send("text", size=70_000), app.send("unencodable")):
        found = app.end_of(offset)
        assert (found["outcome"], found["deliveries"], found["result"]) == ("acked", 1, None) and found["result_error"]
    wait_until(lambda: app.worker.log.count("its result cannot be kept") == 2)
    app.api.publish("1")
    for found in (app.end_of(app.send("private")), app.end_of(0, BILLING)):
        assert (found["outcome"], found["result"], found["result_error"]) == ("acked", None, None)

    found = app.end_of(app.send("failing"))
    [stack] = found["stacks"]
    assert found["state"] == "dead" and all(text in stack["text"] for text in ("outer", "x" * 1500, "descend"))

    first = app.send("text", 80, size=65_000)
    assert all(len(app.end_of(first + nth)["result"]) == 65_000 for nth in range(80))
    assert max(len(json.dumps(body)) for body in proxy.bodies("take") + proxy.bodies("settle")) < 1 << 20


def test_progress_arrives_soon_and_about_once_a_second(library, programs, broker, proxy, tmp_path):
    Api(broker).ok("PUT", TASKS)
    app = Application(library, programs, broker, proxy)
    app.api.ok("PATCH", RUN, {"lease": "10min"})
    started_at, offset = time.monotonic(), app.send("busy", until=str(tmp_path / "done"))
    first = wait_until(lambda: app.explain(offset)["progress"], 60)
    wait_until(lambda: app.explain(offset)["progress"]["done"] > first["done"], 60)
    (tmp_path / "done").touch()
    assert app.end_of(offset)["progress"] is None
    renewals = [one for body in proxy.bodies("settle") for one in body["settlements"] if "progress" in one]
    assert len(renewals) <= time.monotonic() - started_at + 2
    assert app.worker.log.count("cannot report its progress") == 1


def test_a_firewall_that_refuses_a_result_costs_only_the_result(library, programs, broker, proxy):
    app = Application(library, programs, broker, proxy)
    proxy.forbidden_text = b"<script><script>"
    refused, allowed = app.send("text", size=2, fill="<script>"), app.send("text", size=2)
    found = app.end_of(refused)
    assert (found["outcome"], found["deliveries"]) == ("acked", 1) and "refused" in found["result_error"]
    assert app.end_of(allowed)["result"] == "xx"


@dataclass
class Invoice:
    due: date
    pdf: bytes


def test_a_python_result_has_its_return_type_with_and_without_a_broker():
    app = millpond.App()

    @app.task
    def bill(day: int) -> Invoice:
        millpond.current_job().progress({"day": day})
        return Invoice(date(2026, 1, day), b"\xff")

    @app.task
    def untyped():
        return {"due": date(2026, 1, 2)}

    @app.task
    def mistyped() -> int:
        return "7"

    def check(run):
        jobs = bill.send(2), untyped.send(), mistyped.send()
        runs = run(app)
        assert [one.outcome for one in runs] == ["ack"] * 3
        assert runs[0].result == {"due": "2026-01-02", "pdf": "/w=="}
        assert jobs[0].result(10) == Invoice(date(2026, 1, 2), b"\xff")
        assert jobs[1].result(10) == {"due": "2026-01-02"}
        with pytest.raises(millpond.ResultLost, match="was not kept"):
            jobs[2].result(10)

    with Recorder() as recorder:
        check(recorder.run)
    with Broker() as broker:
        check(broker.drain)
