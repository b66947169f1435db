"""Work in progress, for the archives from 0.6.0 on: stored sends, two held tasks, and a job that three sends share.

The archives hold these tasks' names, arguments and settings, so add to them, but change none.
"""

from typing import Any

import millpond

from harness import Broker
from http_support import Api
from released_jobs import DAY_S, HOUR_S, work_until

# Each queue has the same jobs: in the newest snapshot, and in the log after it.
SEND_QUEUES = ["snapshotted-sends", "logged-sends"]
PAGES = 4
# With this many jobs in an outage, the broker holds their task.
HEALTHY = [f"healthy-{number}" for number in range(6)]
HOPELESS = [f"hopeless-{number}" for number in range(6)]
COALESCED = ["first", "second", "third"]


class Mailroom:
    def __init__(self, broker: Broker, name: str) -> None:
        self.app, self.api = millpond.App(broker.url, consumer="mailroom"), Api(broker)
        self.name = name
        self.queue = self.app.queue(name, topic={"history": 365 * DAY_S})
        self.failing = {"page 2", *HEALTHY, *HOPELESS}
        self.calls: list[str] = []
        self.offsets: dict[str, int] = {}

        def call(text: str) -> str:
            self.offsets[text] = millpond.current_job().offset
            self.calls.append(text)
            if text in self.failing:
                raise ConnectionError("no response")
            return text

        def print_cover() -> str:
            self.post.send_on_ack("cover")
            return "printed"

        def export() -> None:
            job = millpond.current_job()
            # Each run sends this one again.
            self.post.send_on_ack("opening")
            # Only the first run sends this one.
            job.step("cover", print_cover)
            for page in range(job.saved("page", 0), PAGES):
                call(f"page {page}")
                self.post.send_on_ack(f"letter {page}")
                job.save("page", page + 1)
            self.post.send_on_ack("closing")

        # An archive must name no directory.
        for function in (call, export):
            function.__code__ = function.__code__.replace(co_filename="released_sends.py")
        task = self.queue.task
        self.post = task(call, name="post")
        self.export = task(export, name="export", backoff_initial=HOUR_S, backoff_max=HOUR_S)
        self.deliver = task(call, name="deliver", outage_for=ConnectionError, max_attempts=1)
        self.ping = task(call, name="ping", outage_for=ConnectionError, max_attempts=1, outage_max=120)
        self.coalescing = self.post.options(coalesce_key="index", delay=HOUR_S)

    def held_tasks(self) -> list[str]:
        tasks = self.api.ok("GET", "/v1/tasks")["tasks"]
        return sorted(one["task"] for one in tasks if one["topic"] == self.name and one["outage"])


def fill_sends(broker: Broker, name: str) -> dict[str, str]:
    """Returns the ID of each job."""
    room = Mailroom(broker, name)
    jobs: dict[str, millpond.SentJob[Any]] = {"export": room.export.send()}
    jobs |= {text: room.deliver.send(text) for text in HEALTHY} | {text: room.ping.send(text) for text in HOPELESS}
    jobs |= {text: room.coalescing.send(text) for text in COALESCED}
    work_until(room.app, lambda: bool(jobs["export"].status().failures) and room.held_tasks() == ["deliver", "ping"])
    return {text: str(job.id) for text, job in jobs.items()}


def report_sends(broker: Broker, name: str, ids: dict[str, str]) -> dict[str, Any]:
    """Returns the state that `fill_sends` has left."""
    room = Mailroom(broker, name)

    def describe(job_id: str) -> dict[str, Any]:
        state = room.api.ok("GET", f"/v1/messages/state?id={job_id}")
        return {field: state.get(field) for field in ["id", "outcome", "failures", "outage_failures", "saved"]}

    return {"jobs": {job: describe(job_id) for job, job_id in ids.items()}, "held": room.held_tasks()}
