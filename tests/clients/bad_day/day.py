"""Sends a shop's traffic, and keeps the record that the checks read. All times are those of the wall clock."""

import itertools
import json
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

import requests

from harness import wait_until
from http_support import Api
from postgres_support import Postgres
from sdk_support import Program

from .deployment import CRM_TASK, FLOOD_TASK, KINDS, QUIET_TASK, Deployment
from .webhooks import Partner

Action = Literal["work", "hang", "crash", "sync", "import"]
Kind = int | str
"""The number of a handler, or the name of a task."""

TASKS_PATH = "/v1/topics/tasks/subscriptions/run"

HANGING_KIND = 0
"""Its timeout is shortened on a short day, so only quick and hanging jobs have this kind."""


class Entry(NamedTuple):
    """A line of the journal."""

    event: Literal["started", "failed", "finished"]
    number: int
    pid: int
    at: float
    text: str
    deliveries: int


class Visit(NamedTuple):
    path: str
    at: float
    seconds: float
    status: int


@dataclass
class Job:
    """A job that the website has accepted."""

    number: int
    kind: Kind
    action: Action
    due_at: float
    offset: int
    value: str
    cancelled_at: float | None = None

    @property
    def is_cancelled(self) -> bool:
        return self.cancelled_at is not None


@dataclass
class Day:
    shop: Deployment
    postgres: Postgres
    partner: Partner
    startup_s: float = 0
    """How long the first workers needed to start."""
    jobs: list[Job] = field(default_factory=list)
    flood: list[Job] = field(default_factory=list)
    task_problems: set[tuple[str, str]] = field(default_factory=set)
    """Each task and kind of problem that the broker has reported."""
    orders: list[int] = field(default_factory=list)
    visits: list[Visit] = field(default_factory=list)
    killed_pids: dict[int, float] = field(default_factory=dict)
    retired_workers: list[Program] = field(default_factory=list)
    broker_outages: list[tuple[float, float]] = field(default_factory=list)
    database_outages: list[tuple[float, float]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._numbers = itertools.count()
        self._entries: dict[int, list[Entry]] = {}
        self._journal_bytes_read = 0

    @property
    def api(self) -> Api:
        return Api(self.shop.broker)

    @property
    def healthy_jobs(self) -> list[Job]:
        return [job for job in self.jobs if job.action == "work" and not job.is_cancelled]

    @contextmanager
    def customers(self) -> Iterator[None]:
        """Sends about ten jobs a second, one at a time and of each kind in turn, one order and three events.

        Each second, it also sends a job of the quiet task and one for the CRM, and looks at the console.
        """
        kinds = itertools.cycle(range(KINDS))
        jobs = repeating(0.1, lambda: self.send(next(kinds)))
        tasks = repeating(1, self._send_tasks_and_note_problems)
        with jobs, repeating(1, self._order), repeating(0.3, self.partner.save_event), tasks:
            yield

    def send(self, kind: Kind, action: Action = "work", *, seconds: float = 0, delay: float = 0) -> Job | None:
        """Has the website send a job whose first delivery takes `seconds`. Returns None if the website fails."""
        number = next(self._numbers)
        sent = self.visit("/jobs", number=number, kind=kind, action=action, seconds=seconds, delay=delay)
        if not sent:
            return None
        self.jobs.append(job := Job(number, kind, action, time.time() + max(delay, 0), **sent))
        return job

    def send_flood(self, count: int, *, slow_until: float) -> None:
        """Sends jobs as an import script does. Each takes a second if it starts before `slow_until`."""
        numbers, payload = list(itertools.islice(self._numbers, count)), json.dumps({"slow_until": slow_until})
        batch = [{"payload": payload, "headers": {"millpond-task": FLOOD_TASK, "number": str(n)}} for n in numbers]
        stored = self.api.ok("POST", "/v1/topics/tasks/messages/batch", batch)["messages"]
        sent_at = time.time()
        for number, message in zip(numbers, stored, strict=True):
            self.flood.append(Job(number, FLOOD_TASK, "import", sent_at, message["offset"], payload))

    def start(self, kind: int, action: Action = "work", *, seconds: float = 0) -> Job:
        """Sends a job, and waits until it runs."""
        job = self.send(kind, action, seconds=seconds)
        assert job, "the website did not accept a job"
        wait_until(lambda: self.entries(job, "started"), 90)
        return job

    def visit(self, path: str, **form: object) -> Any:
        """Posts a form, or gets a page without one. Returns the JSON of a successful response."""
        at, url = time.time(), f"http://{self.shop.address}{path}"
        response = requests.request("POST" if form else "GET", url, data=form, timeout=60)
        self.visits.append(Visit(path, at, time.time() - at, response.status_code))
        return response.json() if response.ok else None

    def entries(self, job: Job, event: str) -> list[Entry]:
        if self.shop.journal.stat().st_size > self._journal_bytes_read:
            with self.shop.journal.open("rb") as journal:
                journal.seek(self._journal_bytes_read)
                for line in journal.read().split(b"\n")[:-1]:
                    self._journal_bytes_read += len(line) + 1
                    entry = Entry(**json.loads(line))
                    self._entries.setdefault(entry.number, []).append(entry)
        return [entry for entry in self._entries.get(job.number, []) if entry.event == event]

    def was_database_down(self, start: float, end: float) -> bool:
        return any(start <= up and down <= end for down, up in self.database_outages)

    def seconds_with_broker(self, start: float, end: float) -> float:
        """Returns the length of a period without the broker's outages, which no client can shorten."""
        return end - start - sum(max(min(end, up) - max(start, down), 0) for down, up in self.broker_outages)

    def _send_tasks_and_note_problems(self) -> None:
        self.send(QUIET_TASK)
        self.send(CRM_TASK, "sync")
        with suppress(requests.ConnectionError):
            response = self.api.send("GET", f"{TASKS_PATH}/activity")
            problems = response.json().get("task_problems", []) if response.ok else []
            self.task_problems |= {(problem["task"], problem["kind"]) for problem in problems}

    def _order(self) -> None:
        if order := self.visit("/orders", email="ada@example.com", cents=250):
            self.orders.append(order["id"])


def subscription_path(kind: Kind) -> str:
    return TASKS_PATH if isinstance(kind, str) else f"/v1/topics/kind-{kind}/subscriptions/run"


@contextmanager
def repeating(pause_s: float, step: Callable[[], object]) -> Iterator[None]:
    """Calls `step` on another thread for the length of a `with` block, at whose end its error is raised."""
    ended = threading.Event()

    def run() -> None:
        while not ended.wait(pause_s):
            step()

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(run)
        try:
            yield
        finally:
            ended.set()
        running.result()
