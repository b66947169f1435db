"""The tasks of the table's left column. `with_millpond.py` has their ports."""

import os
import time
from typing import Any

from celery import Celery, signals
from celery.exceptions import SoftTimeLimitExceeded

import notes
from notes import note

app = Celery(broker=os.environ["REDIS_URL"], backend=os.environ["REDIS_URL"])
app.conf.beat_schedule_filename = str(notes.DIRECTORY / "beat")
if beat_key := os.environ.get("BEAT"):
    options = {"queue": "side", "headers": {"tenant": "a"}, "expires": 2}
    entry = {"task": "with_celery.tenant", "schedule": 1, "kwargs": {"key": beat_key}, "options": options}
    app.conf.beat_schedule = {"tick": entry}

mark = app.task(name="mark")(note)
hold = app.task(name="hold")(notes.hold)
limited = app.task(name="limited", rate_limit="4/s")(note)
private = app.task(name="private", ignore_result=True)(note)


def fail(key: str, value: int = 0, is_expected: bool = True) -> None:
    note(key, value)
    raise ConnectionError if is_expected else ValueError


once = app.task(name="once")(fail)
picky = app.task(name="picky", autoretry_for=(ConnectionError,), max_retries=3, default_retry_delay=0)(fail)
spaced = app.task(name="spaced", autoretry_for=(Exception,), max_retries=1, retry_backoff=2)(fail)


@app.task(autoretry_for=(ConnectionError,), max_retries=100, default_retry_delay=0)
def patient(key: str) -> None:
    if note(key) < 4:
        raise ConnectionError


@app.task(bind=True, max_retries=1)
def again(self: Any, key: str) -> None:
    note(key, [self.request.id, self.request.retries])
    raise self.retry(countdown=1)


@app.task(acks_late=True, reject_on_worker_lost=True)
def crash(key: str) -> None:
    if note(key) == 1:
        os._exit(1)


@app.task(soft_time_limit=1)
def slow(key: str) -> None:
    note(key, "start")
    try:
        time.sleep(60)
    except SoftTimeLimitExceeded:
        note(key, "interrupted")


@app.task(bind=True)
def report(self: Any, key: str) -> None:
    self.update_state(state="PROGRESS", meta={"done": 1})
    notes.hold(key)


@app.task(bind=True)
def tenant(self: Any, key: str) -> None:
    note(key, self.request.headers["tenant"])


@app.task
def watched(key: str) -> int:
    return 7


@signals.task_postrun.connect
def after(task: Any, args: list[str], retval: object, **_: object) -> None:
    if task.name == watched.name:
        note(args[0], retval)
