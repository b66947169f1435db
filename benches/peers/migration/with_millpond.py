"""The tasks of `with_celery.py`, ported as the table says."""

import json
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import millpond

import notes
from notes import note

app = millpond.App()
queue = app.queue("tasks")
side = app.queue("side", priorities=True)
timed = app.queue("timed", topic={"ttl": 2}, drop_expired=True)


def mark_value(key: str, value: int | None = None) -> int:
    return note(key, value)


def fail(key: str, value: int = 0, is_expected: bool = True) -> None:
    note(key, value)
    raise ConnectionError if is_expected else ValueError


mark = app.task(name="mark", other_queues=[side])(mark_value)
hold = app.task(name="hold", other_queues=[side])(notes.hold)
limited = app.task(name="limited", rate="4/s", burst=1)(mark_value)
private = app.task(name="private", keep_result=False)(mark_value)
once = app.task(name="once", max_attempts=1)(fail)
picky = app.task(name="picky", retry_for=(ConnectionError,), max_attempts=4, backoff_initial=0.01)(fail)
spaced = app.task(name="spaced", max_attempts=2, backoff_initial=2)(fail)


@app.task(outage_for=ConnectionError, max_attempts=1)
def patient(key: str) -> None:
    if note(key) < 4:
        raise ConnectionError


@app.task(max_attempts=2, retry_for=())
def again(key: str) -> None:
    job = millpond.current_job()
    note(key, [job.id, job.attempt - 1])
    raise millpond.Retry(after=1)


@app.task
def crash(key: str) -> None:
    if note(key) == 1:
        os._exit(1)


@app.task(processing_timeout=1, max_attempts=1)
def slow(key: str) -> None:
    note(key, "start")
    try:
        time.sleep(60)
    finally:
        note(key, "interrupted")


@app.task
def report(key: str) -> None:
    millpond.current_job().progress({"done": 1})
    notes.hold(key)


@timed.task
def tenant(key: str) -> None:
    note(key, millpond.current_job().headers["tenant"])


@app.task
def first(key: str) -> None:
    note(key, 1)
    mark.send_on_ack(key, 2)


@app.task
def watched(key: str) -> int:
    return 7


@app.around
@contextmanager
def around(job: millpond.Job[Any]) -> Iterator[None]:
    yield
    if job.task == "watched":
        note(job.data["key"], job.returned)


@queue.on_dead
def mourn(dead: millpond.DeadJob) -> None:
    note(json.loads(dead.payload)["key"] + "-dead")


if beat_key := os.environ.get("BEAT"):
    is_on = "BEAT_OFF" not in os.environ
    tenant.schedule("tick", every=1, arguments={"key": beat_key}, headers={"tenant": "a"}, enabled=is_on)
