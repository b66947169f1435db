"""A queue of tasks for the console's tests, with a worker that speaks plain HTTP."""

from typing import Any

from harness import Broker
from http_support import Api

TOPIC = "/v1/topics/tasks"
RUN = f"{TOPIC}/subscriptions/run"
QUEUE = {"topic": "tasks", "subscription": "run"}
OUTAGE = 69


class Shop:
    """The queue `tasks`, as a library declares it. Its worker stays alive only under a manual clock."""

    def __init__(self, broker: Broker, names: list[str], **policy: Any) -> None:
        self.api = Api(broker)
        self.api.ok("PUT", TOPIC, {"history": "1d"})
        self.api.ok("PUT", RUN, {"max_attempts": 65_535, "max_deliveries": 1_000_000, "processing_timeout": "2h"})
        usual = {"max_attempts": 3, "backoff_initial": "2h", "backoff_max": "4h", "breaker_codes": [OUTAGE]}
        self.tasks = [{"task": name} | usual | policy for name in names]
        self.register()

    def register(self, name: str = "web-1", version: str = "v41") -> None:
        worker = {"worker": name, "consumer": name, "version": version, "library": "python 0.4.0", "uptime_ms": 0}
        queue = QUEUE | {"slots": 16, "max_attempts": 16, "tasks": self.tasks}
        [result] = self.api.ok("POST", "/v1/workers", worker | {"subscriptions": [queue]})["subscriptions"]
        assert result["registered"], result

    def advance(self, by: str) -> None:
        self.api.ok("POST", "/v1/clock/advance", {"by": by})
        self.register()

    def send(self, task: str | None, count: int = 1) -> None:
        headers = {} if task is None else {"millpond-task": task}
        self.api.ok("POST", f"{TOPIC}/messages/batch", [{"payload": "{}", "headers": headers}] * count)

    def take(self, count: int = 1) -> Any:
        take = {"consumer": "web-1", "registered_as": "web-1", "count": count, "subscriptions": [QUEUE]}
        return [job for part in self.api.ok("POST", "/v1/take", take)["subscriptions"] for job in part["messages"]]

    def settle(self, jobs: Any, outcome: str, **fields: Any) -> None:
        settlements = [QUEUE | {"receipt": job["receipt"], "outcome": outcome} | fields for job in jobs]
        assert self.api.ok("POST", "/v1/settle", {"settlements": settlements})["settled"] == len(jobs)

    def run(self, task: str | None, outcome: str, count: int = 1, **fields: Any) -> Any:
        """Sends jobs, takes them and settles them. No other job may be ready for the worker. Returns the jobs."""
        self.send(task, count)
        jobs = self.take(count)
        assert len(jobs) == count
        self.settle(jobs, outcome, **fields)
        return jobs

    def control(self, task: str, **change: Any) -> None:
        self.api.ok("POST", f"{RUN}/tasks/control", {"task": task} | change)

    def status(self, task: str) -> Any:
        [row] = self.api.ok("GET", "/v1/tasks", params={"task": task})["tasks"]
        return row
