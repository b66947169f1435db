"""Runs a broker and one Python worker of `task_app.py`, both of one version."""

import json
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from broker import Broker, broker
from command import directory_on_disk
from processes import MeasurementError, Process, running

HERE = Path(__file__).parent
TOPIC = "/v1/topics/tasks"
RUN = f"{TOPIC}/subscriptions/run"
BATCH = 1_000
STALL_TIMEOUT_S = 120


@dataclass(frozen=True)
class Version:
    binary: Path
    # The directory that holds the package `millpond`.
    library: Path


def job(task: int, **arguments: object) -> dict[str, Any]:
    """Returns a job as an entry of a batch."""
    return {"payload": json.dumps(arguments), "headers": {"millpond-task": f"task-{task}"}}


@dataclass(frozen=True)
class Stack:
    server: Broker
    worker: Process
    directory: Path
    variables: dict[str, str]

    def publish(self, jobs: Sequence[dict[str, Any]]) -> None:
        for first in range(0, len(jobs), BATCH):
            self.server.call("POST", f"{TOPIC}/messages/batch", jobs[first : first + BATCH])

    def send(self, how: Literal["singly", "batches", "groups"], *arguments: int) -> None:
        """Sends jobs with the library, by calling the application's function `send_HOW`."""
        command = [sys.executable, str(HERE / "task_app.py"), how, *map(str, arguments)]
        with running(command, self.directory / "sender.log", **self.variables) as sender:
            sender.wait_for_success()
        # The broker may have closed the idle connection.
        self.server.http.close()

    def advance(self, seconds: int) -> None:
        self.server.call("POST", "/v1/clock/advance", {"by": f"{seconds}s"})

    def show(self) -> Any:
        return self.server.call("GET", RUN)

    def wait_until(self, holds: Callable[[Any], bool], goal: str) -> None:
        """Waits until something holds for the queue's subscription."""
        deadline, pause_s = time.monotonic() + STALL_TIMEOUT_S, 0.002
        while not holds(self.show()):
            self.worker.check_running()
            if time.monotonic() > deadline:
                raise self.worker.error(f"did not {goal} within {STALL_TIMEOUT_S} s")
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, 0.2)

    def wait_until_empty(self) -> None:
        self.wait_until(lambda shown: shown["backlog"] == 0, "finish the jobs")


@contextmanager
def stack(version: Version, parent: Path, tasks: int, *options: str, **settings: str) -> Iterator[Stack]:
    """Yields once the worker has run a job. `options` are the broker's, and `settings` the application's variables."""
    with directory_on_disk(parent) as directory, broker(version.binary, directory, *options) as server:
        variables = {"SERVER_URL": server.api_url, "TASKS": str(tasks), "PYTHONPATH": f"{version.library}:{HERE}"}
        command = [sys.executable, "-m", "millpond", "work", "--log-level", "WARNING", "task_app:app"]
        with running(command, directory / "worker.log", **variables, **settings) as worker:
            started = Stack(server, worker, directory, variables)
            _wait_for_queue(started)
            started.publish([job(1)])
            started.wait_until_empty()
            yield started


def _wait_for_queue(started: Stack) -> None:
    deadline = time.monotonic() + STALL_TIMEOUT_S
    while time.monotonic() < deadline:
        started.worker.check_running()
        with suppress(MeasurementError):
            started.show()
            return
        time.sleep(0.05)
    raise started.worker.error(f"did not create its queue within {STALL_TIMEOUT_S} s")
