"""The Celery application of test_celery.py. Its worker gets the settings in CONF, and prints events as JSON lines."""

import ctypes
import json
import os
import re
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import millpond.celery  # noqa: F401
from celery import Celery, Task, signals
from celery.exceptions import Reject, SoftTimeLimitExceeded
from kombu import Exchange, Queue


def emit(event: str, **fields: object) -> None:
    os.write(1, json.dumps({"event": event, **fields}).encode() + b"\n")


class Reporting(Task):  # type: ignore[misc]
    def before_start(self, task_id: str, *_: object) -> None:
        emit("start", id=task_id, retries=self.request.retries, pid=os.getpid())

    def on_failure(self, exc: Exception, task_id: str, *_: object) -> None:
        emit("failure", id=task_id, error=type(exc).__name__)


def create(**settings: Any) -> Any:
    app = Celery("jobs", set_as_current=False, task_cls=Reporting)
    queues = [Queue("celery"), Queue("feeds:all", Exchange("news", "topic"), routing_key="feed.#")]
    app.conf.update({"result_backend": "millpond://", "task_queues": queues, **settings})
    app.gen_task_name = lambda name, _module: name
    task = partial(app.task, shared=False)

    @task
    def echo(*args: object, **kwargs: object) -> object:
        return [args, kwargs]

    @task
    def add(*numbers: Any) -> int:
        return sum(sum(one) if isinstance(one, list) else one for one in numbers)

    @task(bind=True)
    def describe(self: Any) -> object:
        return [threading.current_thread() is threading.main_thread(), self.request.headers]

    @task
    def read(path: str) -> str:
        return Path(path).read_text()

    @task(bind=True, max_retries=2)
    def flaky(self: Any, steps: list[str], note: str = "", **options: object) -> object:
        step = steps[self.request.retries]
        if step.startswith("/") and not Path(step).exists():
            Path(step).touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if step == "fail":
            raise self.retry(exc=KeyError(self.request.retries), countdown=0, **options)
        if step == "change":
            raise self.retry(args=[steps, "changed"], exc=KeyError("change"), countdown=0)
        return [self.request.retries, note]

    @task(bind=True)
    def replaced(self: Any) -> None:
        self.replace(add.s(1, 2))

    @task(bind=True)
    def hold(self: Any, path: str, steps: int = 0) -> str:
        try:
            for step in range(steps):
                self.update_state(state="PROGRESS", meta={"done": step + 1})
            emit("holding", id=self.request.id)
            while not Path(path).exists():
                time.sleep(0.05)
        except SoftTimeLimitExceeded:
            return "soft"
        return "released"

    @task(bind=True)
    def hold_and_retry(self: Any, path: str) -> str:
        if self.request.retries:
            return "retried"
        hold(path)
        raise self.retry(exc=KeyError(), countdown=0)

    @task(max_retries=0)
    def misbehave(how: str) -> None:
        if how == "crash":
            os.kill(os.getpid(), signal.SIGKILL)
        if how == "wrap":
            # Pickle can store this exception, but not load it.
            raise Reject(subprocess.CalledProcessError(returncode=1, cmd="false"))
        raise Reject("no") if how == "reject" else SystemExit(3)

    @task(bind=True)
    def careless(self: Any) -> None:
        with suppress(BaseException):
            emit("holding", id=self.request.id)
            while True:
                self.update_state(state="PROGRESS")
                time.sleep(0.2)

    @task(outage_for=TimeoutError)  # This does not excuse its time limit.
    def stubborn() -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
        time.sleep(600)

    @task(outage_for=FileNotFoundError, max_retries=0)
    def dependent(path: str) -> str:
        return Path(path).read_text()

    @task(bind=True)
    def launch(self: Any, waits: bool = False) -> None:
        program = subprocess.Popen(
            ["sh", "-c", "until [ -e go ] || [ $((n += 1)) = 900 ]; do sleep 0.1; done; touch gone"]
        )
        emit("launched", id=self.request.id, pid=program.pid)
        if waits:
            program.wait()

    @task
    def hold_gil(seconds: int) -> None:
        ctypes.PyDLL(None).sleep(seconds)

    app.finalize()
    return app


def _report_signal(signal: Any, request: Any = None, terminated: bool = False, **_: object) -> None:
    emit("signal", kind=signal.name, id=request and request.id, terminated=terminated)
    while Path(f"block-{signal.name}").exists():
        time.sleep(0.05)


if "CONF" in os.environ:
    app = create(**json.loads(os.environ["CONF"]))
    if "worker" in sys.argv:
        # Celery's own worker prints its banner there.
        sys.__stdout__ = sys.stderr  # type: ignore[misc, assignment]
    for name in signals.__all__:
        if re.match("celeryd_|worker_(?!before)|task_revoked", name) and "worker" in sys.argv:
            getattr(signals, name).connect(_report_signal)
