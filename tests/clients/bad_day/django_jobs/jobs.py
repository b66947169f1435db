"""Handlers and tasks that do what a job's headers say, and write each run to the journal."""

import json
import os
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any

from asgiref.sync import sync_to_async
from django.db import connection
from millpond import Job, current_job
from millpond.django import app
from pydantic import BaseModel, Field


@dataclass
class Charge:
    total: Decimal


@dataclass
class Refund:
    total: Decimal
    at: datetime


class Purge(BaseModel):
    dry_run: bool = Field(False, alias="dryRun")
    tenant: int


SAMPLES: list[tuple[Any, Callable[[int], object]]] = [
    (Any, lambda number: {"number": number, "text": 'é😀\n"'}),
    (Charge | Refund, lambda number: Refund(Decimal(number) / 100, datetime.now(UTC))),
    (Purge, lambda number: Purge(dryRun=True, tenant=number)),
    (list[Purge], lambda number: [Purge(dryRun=True, tenant=number)]),
    (dict[Path, timedelta], lambda number: {Path("exports"): timedelta(milliseconds=number)}),
]


def note(job: Job[Any], event: str, text: str = "") -> None:
    entry = {"event": event, "number": int(job.headers["number"]), "pid": os.getpid(), "at": time.time(), "text": text}
    with open(os.environ["BAD_DAY_JOURNAL"], "a") as journal:
        journal.write(json.dumps(entry | {"deliveries": job.deliveries}) + "\n")


def handle(job: Job[Any]) -> None:
    note(job, "started", repr(job.data))
    if job.headers["action"] == "crash":
        os._exit(70)
    if job.headers["action"] == "hang":
        threading.Event().wait()
    try:
        connection.cursor().execute("SELECT 1")
    except Exception as error:
        note(job, "failed", repr(error))
        raise
    if job.deliveries == 1:
        time.sleep(float(job.headers["seconds"]))
    note(job, "finished")


async def handle_async(job: Job[Any]) -> None:
    await sync_to_async(handle)(job)


@app.task
def reset_password(number: int) -> None:
    handle(current_job())


@app.task(max_attempts=1, outage_for=ConnectionError)
def sync_crm(number: int) -> None:
    job = current_job()
    note(job, "started", repr(job.data))
    if os.path.exists(os.environ["BAD_DAY_CRM_OUTAGE"]):
        raise ConnectionRefusedError("the CRM is down")
    note(job, "finished")


@app.task
def import_row(slow_until: float) -> None:
    if time.time() < slow_until:
        time.sleep(1)
    note(current_job(), "finished")


tasks = {task.name: task for task in (reset_password, sync_crm)}
topics = [
    app.topic(f"kind-{kind}", SAMPLES[kind % len(SAMPLES)][0]) for kind in range(int(os.environ["BAD_DAY_KINDS"]))
]
for kind, topic in enumerate(topics):
    topic.handler("run")(handle_async if kind % 2 else handle)
