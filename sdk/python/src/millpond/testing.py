"""Support for tests: `Recorder` takes sends without a broker, and `Broker` runs a real one with a manual clock.

The pytest fixtures `millpond_recorder` and `millpond_broker` provide them.
"""

import json
import os
import shutil
import subprocess
import sysconfig
import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, Self

from ._app import App
from ._client import Client, Redirect
from ._clock import now
from ._codec import to_json
from ._declaration import Declared
from ._declare import SubscriptionSpec
from ._drain import JOBS_MAX, Run, adrain, drain
from ._durations import Duration, milliseconds
from ._errors import Error, Refused
from ._handler import Handler, Result
from ._lifecycle import RunCoroutine
from ._messages import Content, Fields
from ._outcomes import GIVE_BACK, STOPPED, Outcome, name_for_hooks
from ._recorder import Recorded, Recorder
from ._saved_values import Refusal
from ._unregistered import within_limits
from ._worker.registration import Registrar, Registration
from ._worker.requests import ack_and_publish, is_temporary, prepare, refusal_of_save

__all__ = ["Broker", "Recorded", "Recorder", "Run"]

_CONFIG = 'log.segment_bytes = "1MiB"\ndisk.reserve_bytes = "1MiB"\n'
_START_TIMEOUT_S = 60
_CONSUMER = "drain"


class Broker:
    """A context manager that runs a temporary broker. Inside it, every `App` of this process uses that broker.

    The binary is `binary`, `MILLPOND_BINARY`, that of the package `millpond-server`, or `millpond` on the PATH. If
    `MILLPOND_TEST_API` is set, the broker at that URL is used instead, with `MILLPOND_TEST_TOKEN`. It is not emptied.
    """

    def __init__(self, binary: str | os.PathLike[str] | None = None) -> None:
        self.url = ""
        """The URL of the HTTP API, once the broker has started."""
        self.token: str | None = None
        self._binary = binary
        self._cleanup = ExitStack()

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            if not self._binary and (url := os.environ.get("MILLPOND_TEST_API")):
                self.url = url
                self.token = os.environ.get("MILLPOND_TEST_TOKEN")
            else:
                self.url = _start(self._binary or _find_binary(), stack)
            stack.callback(setattr, Client, "redirect", Client.redirect)
            Client.redirect = Redirect(self.url, self.token)
            self._cleanup = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    def drain(self, app: App, *, advance: Duration = 0, max_jobs: int = JOBS_MAX) -> list[Run]:
        """Runs the handlers of `app` in this thread, one job at a time, until no message is ready.

        With `advance`, it also moves the broker's clock that far, and runs each delayed message and each retry when it
        comes due. A handler's exception settles its job as in a worker, and is returned in the job's `Run`.
        """
        with closing(_Drain(app, advance, max_jobs)) as source:
            drain(source, "drain")
        return source.runs

    async def adrain(self, app: App, *, advance: Duration = 0, max_jobs: int = JOBS_MAX) -> list[Run]:
        """Is `drain` for async tests. Async handlers run on the test's event loop, and sync ones on another thread."""
        with closing(_Drain(app, advance, max_jobs)) as source:
            await adrain(source)
        return source.runs


class _Drain:
    def __init__(self, app: App, advance: Duration, max_jobs: int) -> None:
        if not isinstance(Client.redirect, Redirect):
            raise Error("the broker is not running; use it in a with statement")
        self.runs: list[Run] = []
        self.has_async = True
        self._handlers = app._handlers
        self._lifecycle = app._lifecycle
        self._transport = app._client.transport
        self._remaining_ms = milliseconds(advance, "advance")
        self._max_jobs = max_jobs
        # A worker with one slot gets the jobs in the order of their sends.
        self._queues = {spec.path: Registration(spec, 1) for one in self._handlers if (spec := one.spec).tasks}
        self._registrar = Registrar(self._transport, _CONSUMER, list(self._queues.values()))

    def close(self) -> None:
        self._registrar.close()

    def jobs(self) -> Iterator[tuple[Handler, Fields]]:
        specs = [handler.spec for handler in self._handlers]
        prepare(self._transport, specs, Declared(), None)
        while True:
            count = len(self.runs)
            for consumer in self._handlers:
                for message in self._take(spec := consumer.spec):
                    if len(self.runs) >= self._max_jobs:
                        self._post(spec, message, GIVE_BACK)
                        raise Error(f"messages are still ready after {self._max_jobs} jobs; raise max_jobs if need be")
                    if queue := self._queues.get(spec.path):
                        queue.admit(message)
                    yield consumer.select(message), message
            if len(self.runs) > count:
                continue
            if not self._remaining_ms:
                return
            body = to_json({"by_ms": self._remaining_ms, "until_ready": [str(spec) for spec in specs]})
            response = self._transport.request("POST", "/v1/clock/advance", body, repeatable=False)
            self._remaining_ms = response.json()["remaining_ms"]
            # By the broker's clock, the last heartbeat may now be long ago.
            self._registrar.hurry()

    def save(self, handler: Handler, message: Fields, entries: list[Fields]) -> Refusal | None:
        item = {"receipt": message["receipt"], "outcome": "extend", "save": entries}
        body = to_json({"consumer": _CONSUMER, "settlements": [handler.spec.address | item]})
        try:
            [result] = self._transport.request("POST", "/v1/settle", body).json()["results"]
        except Refused as error:
            return refusal_of_save({"code": error.code, "message": str(error)})
        if result["settled"]:
            return None
        problem = result["error"]
        return Refusal("fails_attempt", problem["message"]) if is_temporary(problem) else refusal_of_save(problem)

    def settle(self, handler: Handler, message: Fields, result: Result, run: RunCoroutine) -> None:
        spec = handler.spec
        outcome, error, job = result
        if outcome == STOPPED:
            # A save has found that the lease is lost.
            self._post(spec, message, GIVE_BACK)
            if job:
                self._lifecycle.call_settled(job, "lost", error, run)
            return
        settlement = ack_and_publish(self._transport, spec, message, outcome) if outcome.outputs else outcome
        name: Any = settlement
        if isinstance(settlement, Outcome):
            settlement = within_limits(message, settlement)
            name = name_for_hooks(message, settlement.fields["outcome"], self._post(spec, message, settlement))
        task = Content(message).task if handler.is_task else None
        offset = message["offset"]
        attempt = message["attempt"]
        returned = outcome.fields.get("result")
        self.runs.append(Run(spec.topic.name, spec.name, offset, attempt, name, error, task, returned))
        if job:
            self._lifecycle.call_settled(job, name, error, run)

    def _take(self, spec: SubscriptionSpec) -> list[Fields]:
        request = {"count": 1, "consumer": _CONSUMER}
        if queue := self._queues.get(spec.path):
            is_changed = queue.spec != spec
            queue.spec = spec
            if is_changed or now() >= self._registrar.due_at:
                self._registrar.send()
            if queue.is_applied:
                body = to_json(request | {"registered_as": self._registrar.id, "subscriptions": [spec.address]})
                entries = self._transport.request("POST", "/v1/take", body).json()["subscriptions"]
                if messages := [message for entry in entries for message in entry["messages"]]:
                    return messages
        # This also brings a job whose task is missing, so that the test sees its release and the error.
        return list(self._transport.request("POST", f"{spec.path}/take", to_json(request)).json()["messages"])

    def _post(self, spec: SubscriptionSpec, message: Fields, outcome: Outcome) -> Fields:
        """Returns the result of a settlement, which says whether the job has died."""
        item = {"receipt": message["receipt"], **outcome.fields}
        body = to_json({"consumer": _CONSUMER, "settlements": [spec.address | item]})
        return dict(self._transport.request("POST", "/v1/settle", body).json()["results"][0])


def _find_binary() -> str:
    # The environment's scripts are not on the PATH unless it has been activated.
    found = os.environ.get("MILLPOND_BINARY") or shutil.which("millpond", path=sysconfig.get_path("scripts"))
    if found := found or shutil.which("millpond"):
        return found
    raise Error("cannot find the millpond binary; install millpond-server, or set MILLPOND_BINARY or MILLPOND_TEST_API")


def _start(binary: str | os.PathLike[str], stack: ExitStack) -> str:
    """Starts a broker that `stack` stops, and returns its URL."""
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="millpond-")))
    config = directory / "millpond.toml"
    log = directory / "broker.log"
    config.write_text(_CONFIG)
    command = [os.fspath(binary), "serve", "--config", str(config), "--data", str(directory / "data")]
    command += [
        "--listen",
        "127.0.0.1:0",
        "--api",
        "127.0.0.1:0",
        "--http",
        "off",
        "--output",
        "json",
        "--manual-clock",
    ]
    # On Linux this flag follows the thread that starts the broker, and only the main thread is sure to outlive it.
    if threading.current_thread() is threading.main_thread():
        command += ["--die-with-parent", str(os.getpid())]
    env = {name: value for name, value in os.environ.items() if not name.startswith("MILLPOND_")}
    try:
        with log.open("wb") as errors:
            process = subprocess.Popen(
                command, env=env, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=errors
            )
    except OSError as error:
        raise Error(f"cannot run {binary}: {error}") from error
    stack.enter_context(process)
    stack.callback(process.kill)
    watchdog = threading.Timer(_START_TIMEOUT_S, process.kill)
    watchdog.start()
    try:
        assert process.stdout, "standard output is a pipe"
        line = process.stdout.readline()
    finally:
        watchdog.cancel()
    if not line:
        raise Error(f"the broker did not start:\n{log.read_text(errors='replace')}")
    return str(json.loads(line)["api_url"])
