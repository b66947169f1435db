"""An application with a job in every state. A released library writes them for an archive, and today's finishes them.

The archives hold these tasks' names, arguments and settings, so add to them, but change none.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import millpond

from harness import Broker, wait_until
from http_support import Api

# Each queue has the same jobs: in a packed segment, in the newest snapshot, and in the log after it.
QUEUES = ["packed-jobs", "snapshotted-jobs", "logged-jobs"]
HOUR_S = 3600
DAY_S = 24 * HOUR_S
# The jobs that `fill_queue` leaves, and the states that their handles report.
STATES = {
    "succeeded": "succeeded",
    "dead": "dead",
    "retrying": "retrying",
    "running": "running",
    "cancelled": "cancelled",
    "waiting": "ready",
    "delayed": "delayed",
    "coalesced": "delayed",
    "replaced": "delayed",
    "debounced": "delayed",
}


@dataclass
class Invoice:
    job: str
    attempt: int = 1
    total: Decimal = Decimal("2.50")


def bill(job: str, failures: int = 0) -> Invoice:
    current = millpond.current_job()
    current.progress({"billing": job})
    if current.attempt <= failures:
        raise ConnectionError("the bank is down")
    return Invoice(job, current.attempt)


class Shop:
    """The application of one queue. A later deployment of it declares another `max_in_flight`."""

    def __init__(self, broker: Broker, name: str, max_in_flight: int = 50) -> None:
        self.app = millpond.App(broker.url, consumer="shop")
        self.path = f"/v1/topics/{name}/subscriptions/run"
        self.queue = self.app.queue(name, topic={"history": 365 * DAY_S}, lease=20, max_in_flight=max_in_flight)
        self.bill = self.queue.task(bill, backoff_initial=DAY_S, backoff_max=DAY_S)
        self.bill_once = self.queue.task(bill, name="bill_once", max_attempts=1)
        self.bill.schedule(name, every=30 * DAY_S, arguments={"job": "scheduled"})
        self.coalescing = self.bill.options(coalesce_key="index", delay=HOUR_S)
        self.debouncing = self.bill.options(coalesce_key="cart", debounce=2 * HOUR_S, debounce_max=3 * HOUR_S)


def work_until(app: millpond.App, condition: Callable[[], bool]) -> None:
    async def work() -> None:
        worker = asyncio.create_task(app.work(stop := asyncio.Event()))
        try:
            await asyncio.to_thread(wait_until, lambda: worker.done() or condition(), 60)
        finally:
            stop.set()
            await worker

    asyncio.run(work())


def fill_queue(broker: Broker, name: str) -> dict[str, str]:
    """Leaves the jobs of `STATES`, and a declaration with one overridden setting. Returns the ID of each job."""
    shop, api = Shop(broker, name), Api(broker)
    jobs = {
        "succeeded": shop.bill.options(idempotency_key="order-7").send("succeeded"),
        "dead": shop.bill_once.send("dead", failures=1),
        "retrying": shop.bill.send("retrying", failures=1),
    }
    work_until(shop.app, lambda: all(handle.status().state == STATES[job] for job, handle in jobs.items()))
    api.ok("PATCH", shop.path, {"lease": "40s"})

    jobs["running"] = shop.bill.send("running")
    (taken,) = api.ok("POST", f"{shop.path}/take", {"wait": "30s", "lease": "12h"})["messages"]
    api.ok(
        "POST",
        f"{shop.path}/settle",
        [{"receipt": taken["receipt"], "outcome": "extend", "lease": "12h", "progress": 3}],
    )
    # A restart keeps the lease, but not its progress.
    assert jobs["running"].status().progress == 3

    jobs["cancelled"] = shop.bill.send("cancelled")
    jobs["cancelled"].cancel()
    jobs["waiting"] = shop.bill.send("waiting")
    jobs["delayed"] = shop.bill.options(delay=40 * DAY_S).send("delayed")
    jobs["coalesced"] = shop.coalescing.send("coalesced")
    jobs["replaced"] = shop.debouncing.send("replaced")
    jobs["debounced"] = shop.debouncing.send("debounced")
    assert {job: handle.status().state for job, handle in jobs.items()} == STATES
    return {job: str(handle.id) for job, handle in jobs.items()}


def report_queue(broker: Broker, name: str, ids: dict[str, str]) -> dict[str, Any]:
    """Returns the state that `fill_queue` has left, without the parts that depend on the time or are for people."""
    api, path = Api(broker), Shop(broker, name).path

    def get(route: str, fields: str) -> dict[str, Any]:
        found = api.ok("GET", route)
        return {field: found[field] for field in fields.split()}

    def describe(job_id: str) -> dict[str, Any]:
        state = get(f"/v1/messages/state?id={job_id}", "id offset state outcome due finished_at error result progress")
        explain = f"{path}/messages/{state['offset']}/explain"
        return state | get(explain, "deliveries failures history stacks dead_letter dead_reason finished_by")

    return {
        "jobs": {job: describe(job_id) for job, job_id in ids.items()},
        "subscription": get(path, "config rules declared ledger"),
        "schedule": get(f"/v1/schedules/{name}", "created_at every_ms next_at fired paused message"),
    }
