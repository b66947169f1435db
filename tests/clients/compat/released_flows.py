"""Work in progress, for the archives from 0.5.0 on: a group, steps, an outage, a hook's dead letter and a removed job.

The archives hold these tasks' names, arguments and settings, so add to them, but change none.
"""

from typing import Any

import millpond

from harness import Broker
from http_support import Api
from released_jobs import DAY_S, HOUR_S, work_until

# Each queue has the same jobs: in the newest snapshot, and in the log after it.
FLOW_QUEUES = ["snapshotted-flows", "logged-flows"]
# Only the job that has been removed has this text.
REMOVED = "forget-me@example.com"


class Studio:
    def __init__(self, broker: Broker, name: str) -> None:
        self.app, self.api = millpond.App(broker.url, consumer="studio"), Api(broker)
        self.name = name
        self.queue = self.app.queue(name, topic={"history": 365 * DAY_S})
        self.is_down = True
        self.scanned: list[str] = []
        self.deaths: list[str] = []

        def resize(photo: str) -> str:
            return f"small/{photo}"

        def publish() -> list[str]:
            return [part.result() for part in millpond.current_job().part_results()]

        def scan(file: str) -> str:
            self.scanned.append(file)
            return f"text of {file}"

        def index(file: str) -> str:
            job = millpond.current_job()
            text = job.step("scan", lambda: scan(file))
            if page := job.saved("page", 0):
                return f"{text} from page {page}"
            job.save("page", 3)
            raise TimeoutError("the index is busy")

        def upload(file: str) -> str:
            if self.is_down or file == "broken":
                raise ConnectionError("no response")
            return file

        # An archive must name no directory.
        for function in (index, upload):
            function.__code__ = function.__code__.replace(co_filename="released_flows.py")
        task = self.queue.task
        self.resize, self.publish = task(resize, name="resize"), task(publish, name="publish")
        self.index = task(index, name="index", backoff_initial=HOUR_S, backoff_max=HOUR_S)
        self.upload = task(upload, name="upload", outage_for=ConnectionError, max_attempts=1)
        self.upload_once = task(upload, name="upload_once", max_attempts=1)
        self.queue.on_dead(lambda dead: self.deaths.append(dead.id))

    def hook_ledger(self) -> Any:
        return self.api.ok("GET", f"/v1/topics/{self.name}.run.dead/subscriptions/on_dead")["ledger"]


def fill_flows(broker: Broker, name: str) -> dict[str, str]:
    """Returns the ID of each job."""
    studio = Studio(broker, name)
    parts = [studio.resize.message("a.jpg"), studio.resize.options(delay=HOUR_S).message("b.jpg")]
    jobs: dict[str, millpond.SentJob[Any]] = {
        "group": studio.publish.options(after=parts).send(),
        "steps": studio.index.send("7.pdf"),
        "outage": studio.upload.send("c.jpg"),
        "dead": studio.upload_once.send("broken"),
    }
    removed = studio.resize.send(REMOVED)

    def is_ready() -> bool:
        group, steps, outage, _ = (job.status() for job in jobs.values())
        has_part = group.parts is not None and group.parts.succeeded == 1
        return bool(has_part and steps.failures and outage.outage_failures and studio.deaths)

    work_until(studio.app, lambda: is_ready() and removed.status().finished)
    broker.cli("job", "remove", str(removed.id))
    return {text: str(job.id) for text, job in jobs.items()}


def report_flows(broker: Broker, name: str, ids: dict[str, str]) -> dict[str, Any]:
    """Returns the state that `fill_flows` has left."""
    studio = Studio(broker, name)

    def describe(job_id: str) -> dict[str, Any]:
        state = studio.api.ok("GET", f"/v1/messages/state?id={job_id}")
        return {field: state.get(field) for field in ["outcome", "failures", "outage_failures", "parts", "saved"]}

    return {"jobs": {job: describe(job_id) for job, job_id in ids.items()}, "hook": studio.hook_ledger()}
