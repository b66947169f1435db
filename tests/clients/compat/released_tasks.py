"""An application in trouble, for the archives from 0.4.0 on: an outage, a bad job, and an operator's pause and limits.

The archives hold these tasks' names, arguments and settings, so add to them, but change none.
"""

from typing import Any

import millpond

from harness import Broker
from http_support import Api
from released_jobs import DAY_S, HOUR_S, work_until

# Each queue has the same jobs: in the newest snapshot, and in the log after it.
TASK_QUEUES = ["snapshotted-tasks", "logged-tasks"]
# With this many, the outage also holds back new jobs.
NOTICES = [f"notice-{number}" for number in range(6)]


class Office:
    def __init__(self, broker: Broker, name: str) -> None:
        self.app, self.api = millpond.App(broker.url, consumer="office"), Api(broker)
        self.name, self.path = name, f"/v1/topics/{name}/subscriptions/run"
        self.queue = self.app.queue(name, topic={"history": 365 * DAY_S})
        self.failing = {"bad", *NOTICES}
        self.calls: list[str] = []

        def call(text: str) -> str:
            self.calls.append(text)
            if text in self.failing:
                raise ConnectionError("no response")
            return text

        # An archive must name no directory.
        call.__code__ = call.__code__.replace(co_filename="released_tasks.py")
        task = self.queue.task
        self.notify = task(call, name="notify", outage_for=ConnectionError, max_attempts=1)
        self.fetch = task(
            call, name="fetch", outage_for=ConnectionError, max_attempts=2, backoff_initial=HOUR_S, backoff_max=HOUR_S
        )
        self.export = task(call, name="export", rate="100/s", max_in_flight=4)
        self.mail = task(call, name="mail")

    def statuses(self) -> dict[str, Any]:
        return {one["task"]: one for one in self.api.ok("GET", "/v1/tasks")["tasks"] if one["topic"] == self.name}


def fill_tasks(broker: Broker, name: str) -> dict[str, str]:
    """Returns the ID of each job, by its argument."""
    office = Office(broker, name)
    jobs = {text: office.notify.send(text) for text in NOTICES} | {"bad": office.fetch.send("bad")}
    work_until(office.app, lambda: "bad" in office.calls)
    office.mail.pause()
    office.export.limit(rate="1/d", burst=1, max_in_flight=1)
    jobs |= {"good": office.fetch.send("good"), "paused": office.mail.send("paused")}
    jobs |= {text: office.export.send(text) for text in ["exported", "limited"]}

    def is_ready() -> bool:
        has_failed = bool(jobs["bad"].status().error)
        return has_failed and jobs["exported"].status().finished and bool(office.statuses()["notify"]["outage"])

    work_until(office.app, is_ready)
    assert {text for text, job in jobs.items() if job.status().finished} == {"good", "exported"}
    return {text: str(job.id) for text, job in jobs.items()}


def report_tasks(broker: Broker, name: str, ids: dict[str, str]) -> dict[str, Any]:
    """Returns the state that `fill_tasks` has left, without the parts that depend on the time or are for people."""
    office = Office(broker, name)
    fields = "running dead max_attempts backoff_initial_ms backoff_max_ms paused rate_per_day burst max_in_flight"

    def describe(task: dict[str, Any]) -> dict[str, Any]:
        return {field: task[field] for field in fields.split()} | {
            "overridden": sorted(task["overridden"]),
            "waiting": task["ready"] + task["delayed"] + task["retrying"],
            "outage_since": task["outage"] and task["outage"]["since"],
        }

    return {
        "tasks": {task: describe(status) for task, status in office.statuses().items()},
        "failures": {text: office.app.handle(job_id).status().failures for text, job_id in ids.items()},
    }
