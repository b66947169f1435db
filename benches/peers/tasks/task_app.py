"""An application with TASKS tasks, whose jobs do what their arguments say. As a program, it sends jobs.

Without OUTAGE_FILE, HAS_LIMITS and groups, it also works with the library of version 0.3.0.
"""

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import cycle, islice
from typing import Any

import millpond

TASKS, OUTAGE_FILE = int(os.environ["TASKS"]), os.environ.get("OUTAGE_FILE")
LIMITS: dict[str, Any] = {"rate": "1000/s", "max_in_flight": 8, "backoff_initial": 7 * 86_400}


def run(
    text: str = "", sleep_s: float = 0, sent_at: float | None = None, error: str = "", result: int | None = None
) -> int | None:
    if sent_at is not None:
        os.write(1, f"waited {time.monotonic() - sent_at}\n".encode())
    if sleep_s:
        time.sleep(sleep_s)
    if error:
        raise millpond.Retry(error)
    return result


def call_service() -> None:
    if OUTAGE_FILE and os.path.exists(OUTAGE_FILE):
        raise ConnectionRefusedError("the service is down")


def declare(app: millpond.App) -> None:
    if OUTAGE_FILE:
        app.task(call_service, name="task-0", max_attempts=5, outage_for=ConnectionError)
    for number in range(1 if OUTAGE_FILE else 0, TASKS):
        app.task(run, name=f"task-{number}", **(LIMITS if "HAS_LIMITS" in os.environ else {}))


def send_singly(jobs: int, senders: int) -> None:
    """Each sender has its own client, because a client combines concurrent sends, and its share of the tasks."""

    def send_share(first: int) -> None:
        app = millpond.App(os.environ["SERVER_URL"])
        tasks = cycle([app.task(run, name=f"task-{number}") for number in range(first % TASKS, TASKS, senders)])
        for _ in range(first, jobs, senders):
            next(tasks).send("x" * 189)

    with ThreadPoolExecutor(senders) as threads:
        list(threads.map(send_share, range(senders)))


def send_batches(batches: int, size: int) -> None:
    for task in _tasks_in_turn(batches):
        task.send_many([task.message(result=number) for number in range(size)])


def send_groups(groups: int, size: int) -> None:
    """The follow-up is one of each group's `size` jobs."""
    for task in _tasks_in_turn(groups):
        task.options(after=[task.message(result=number) for number in range(1, size)]).send(result=0)


def _tasks_in_turn(count: int) -> list[Any]:
    app = millpond.App(os.environ["SERVER_URL"])
    return list(islice(cycle(app.task(run, name=f"task-{number}") for number in range(TASKS)), count))


if __name__ == "__main__":
    {"singly": send_singly, "batches": send_batches, "groups": send_groups}[sys.argv[1]](*map(int, sys.argv[2:]))
else:
    app = millpond.App(os.environ["SERVER_URL"])
    declare(app)
