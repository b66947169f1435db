"""A Celery application with jobs and results, for the archives from 0.4.0 on.

The archives hold these tasks' names, arguments and settings, so add to them, but change none.
"""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from decimal import Decimal
from pathlib import Path
from typing import Any
from unittest import mock

import millpond.celery
from celery import Celery, chord, group

from harness import CLIENTS, Broker, wait_until

# Each queue has the same jobs: in the newest snapshot, and in the log after it.
CELERY_QUEUES = ["snapshotted-celery", "logged-celery"]
PRICE = Decimal("2.50")
WAIT_S = 60
HOUR_S = 3600
CELERY_STATES = {
    "succeeded": "SUCCESS",
    "failed": "FAILURE",
    "retrying": "RETRY",
    "waiting": "PENDING",
    "delayed": "PENDING",
    "chain": "PENDING",
    "chord": "PENDING",
}


def add(*terms: Any) -> Any:
    return sum(sum(term) if isinstance(term, list) else term for term in terms)


def charge(task: Any, may_retry: bool) -> int:
    if "BANK_IS_DOWN" in os.environ:
        error = ConnectionError("the bank is down")
        raise task.retry(exc=error, countdown=HOUR_S) if may_retry else error
    return int(task.request.retries)


def create(api: str, queue: str) -> Any:
    app = Celery("shop", broker=f"millpond://{api}", backend="millpond://", set_as_current=False)
    app.conf.update(task_default_queue=queue, result_expires=365 * 24 * HOUR_S)
    app.task(add, name="add", shared=False)
    app.task(charge, name="charge", bind=True, shared=False)
    return app


def work(api: str, *queues: str) -> None:
    millpond.celery.use_worker(app := create(api, queues[0]))
    app.worker_main(["worker", "--pool=threads", "--hostname=worker@shop", f"--queues={','.join(queues)}"])


@contextmanager
def celery_worker(broker: Broker, queues: list[str], prelude: str = "pass", **env: str) -> Iterator[None]:
    """Runs a worker in a process that begins with the statement `prelude`."""
    code = f"{prelude}; import released_celery, sys; released_celery.work(*sys.argv[1:])"
    command = [sys.executable, "-c", code, broker.api, *queues]
    path = os.pathsep.join(filter(None, [str(CLIENTS / "support"), os.environ.get("PYTHONPATH")]))
    variables = os.environ | env | {"C_FORCE_ROOT": "1", "PYTHONPATH": path}
    with subprocess.Popen(command, cwd=Path(__file__).parent, env=variables) as worker:
        try:
            yield
        finally:
            worker.terminate()


def fill_celery(broker: Broker, queue: str) -> dict[str, str]:
    """Leaves the jobs of `CELERY_STATES`, and a saved group. Returns their Celery IDs."""
    app = create(broker.api, queue)
    adding, charging = app.tasks["add"], app.tasks["charge"]
    with mock.patch("celery.app.amqp.anon_nodename", lambda: "sender@shop"):
        jobs = {"succeeded": adding.delay(PRICE, 1), "failed": charging.delay(False), "retrying": charging.delay(True)}
        saved = group([adding.s(1), adding.s(2)], app=app).delay()
        saved.save()
        with celery_worker(broker, [queue], "import released_data; released_data.hide_directories()", BANK_IS_DOWN="1"):
            wait_until(lambda: all(job.state == CELERY_STATES[name] for name, job in jobs.items()), WAIT_S)
            saved.get(WAIT_S)
        jobs["waiting"] = adding.delay(PRICE, 2)
        jobs["delayed"] = adding.apply_async([3], countdown=HOUR_S)
        jobs["chain"] = (adding.s(1, 2) | adding.s(4)).delay()
        jobs["chord"] = chord([adding.s(4), adding.s(5)], adding.s(), app=app).delay()
    return {name: job.id for name, job in jobs.items()} | {"group": saved.id}
