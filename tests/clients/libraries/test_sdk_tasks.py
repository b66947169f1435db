"""The rules of tasks that both libraries share. Each worker gets its jobs from the other language."""

import json
import sys
from datetime import UTC, datetime, timedelta

import pytest

from harness import wait_until
from http_support import Api
from sdk_support import SCENARIOS, environment, stored

RUN = "/v1/topics/tasks/subscriptions/run"


class Application:
    def __init__(self, language, programs, broker):
        self.is_python, self._programs = language == "python", programs
        self._env = environment(broker) | {"PYTHONPATH": str(SCENARIOS), "DEPLOYMENT": "new"}

    def work(self, deployment="new"):
        command = [sys.executable, "-m", "millpond", "work", "tasks"] if self.is_python else self._node()
        return self._programs.start(command, self._env | {"DEPLOYMENT": deployment})

    def send(self, *jobs):
        """A job is the name of a task, its arguments and its options."""
        command = self._node() if self.is_python else [sys.executable, SCENARIOS / "tasks.py"]
        sender = self._programs.start([*command, json.dumps(jobs)], self._env)
        assert sender.wait() == 0, sender.log

    def _node(self):
        return ["node", SCENARIOS / "tasks.js"]


@pytest.fixture(params=["python", "typescript"])
def application(request, programs, broker):
    return Application(request.param, programs, broker)


def test_tasks_share_a_queue_and_keep_their_own_attempts_and_timeouts(application, broker):
    api = Api(broker)
    plain = [(name, {}, {}) for name in ("flaky", "stubborn", "slow", "patient")]
    application.send(("greet", {"who": "Zoë"}, {"key": "k"}), ("chain", {"order": 7}, {}), *plain)
    first = stored(api, "tasks")[0]
    assert (first["payload"], first["key"], first["headers"]["millpond-task"]) == ('{"who":"Zoë"}', "k", "greet")
    api.ok("POST", "/v1/topics/tasks/messages", b"{}")

    worker = application.work()
    worker.wait_for("greet", who="Zoë", loud=False)
    worker.wait_for("invoice", order=7)
    worker.wait_for("stubborn", attempt=18, last=False)
    worker.wait_for("patient", attempt=1)
    wait_until(lambda: len(api.ok("GET", f"{RUN}/dead")) == 3, 60)
    assert [(event["attempt"], event["last"]) for event in worker.events("flaky")] == [(1, False), (2, True)]

    def dead(condition):
        [letter] = api.ok("GET", f"{RUN}/dead?filter={condition}")
        return letter

    flaky, slow = dead("millpond-task=flaky"), dead("millpond-task=slow")
    assert (flaky["attempts"], flaky["error"], flaky["error_code"]) == (2, "busy", 503)
    assert slow["attempts"] == 1 and "exceeded the processing timeout" in slow["error"]
    assert "the header millpond-task is missing" in dead("!millpond-task")["error"]

    api.ok("POST", "/v1/topics/tasks/messages?header=millpond-task=crash", b"")
    wait_until(lambda: len(api.ok("GET", f"{RUN}/dead")) == 4, 60)
    assert dead("millpond-task=crash")["attempts"] == 1


def test_a_timeout_gets_its_tasks_backoff_and_on_dead_learns_of_a_crash(application, broker):
    api, mortal = Api(broker), "/v1/topics/mortal/subscriptions/run"
    application.send(("linger", {}, {}))
    worker = application.work()
    wait_until(lambda: api.send("GET", mortal).json().get("next_due"), 60)
    assert datetime.fromisoformat(api.ok("GET", mortal)["next_due"]) > datetime.now(UTC) + timedelta(minutes=50)

    api.ok("POST", "/v1/topics/mortal/messages?header=millpond-task=die", b"")
    wait_until(lambda: api.ok("GET", f"{mortal}/dead"), 60)
    # Node has no supervisor that restarts it. Its last moments may have sufficed for the hook.
    workers = [worker] if application.is_python else [worker, application.work()]
    hook = "/v1/topics/mortal.run.dead/subscriptions/on_dead"
    wait_until(lambda: api.send("GET", hook).json().get("floor") == 1, 90)
    wait_until(lambda: {event["task"] for one in workers for event in one.events("dead")} == {"die"})
    assert len(api.ok("GET", f"{mortal}/dead")) == 1
    assert api.ok("GET", hook)["dead"] == 0


def test_both_libraries_store_an_idempotency_key_with_its_task(application, broker):
    options = {"idempotencyKey" if application.is_python else "idempotency_key": "7"}
    application.send(*[(name, {"order": 7}, options) for name in ("invoice", "chain", "invoice")])
    assert [one["headers"]["mp-idempotency-key"] for one in stored(Api(broker), "tasks")] == ["7@invoice", "7@chain"]


def test_jobs_that_an_old_worker_cannot_run_wait_for_the_new_one_at_no_cost(application, broker):
    api, old = Api(broker), application.work("old")
    invoices = [("invoice", {"order": order}, {}) for order in range(40)]
    application.send(*invoices, ("greet", {"who": "new", "loud": True}, {}), ("greet", {"who": "old"}, {}))
    old.wait_for("greet", who="old")
    wait_until(lambda: "has no task" in old.log and "fit the task greet" in old.log, 60)
    assert len(api.ok("GET", f"{RUN}/messages?filter=millpond-task=invoice&limit=100")["messages"]) == 40

    def waiting():
        tasks = api.ok("GET", f"{RUN}/activity")["waiting_tasks"]
        return len(tasks) == 2 and {one["task"]: one["reason"] for one in tasks}

    # `greet` is not listed while the worker tries its only job again, so both reasons come from one response.
    reasons = wait_until(waiting)
    assert "import the task's module" in old.log
    assert "has no task" in reasons["invoice"] and "fit the task greet" in reasons["greet"]
    assert old.stop() == 0
    assert len(old.events("greet")) == 1 and old.log.count("waits for a deployment") == 2

    new = application.work()
    assert sorted(event["order"] for event in new.wait_for("invoice", 40, attempt=1)) == list(range(40))
    new.wait_for("greet", who="new", loud=True, attempt=1)
    assert api.ok("GET", f"{RUN}/dead") == []
