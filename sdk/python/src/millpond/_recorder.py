"""Records the sends of a test without a broker, and runs them on request.

It imitates no rule of the queue: nothing is delayed, retried, filtered, ordered by key or dropped as a repeat.
"""

import json
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Self
from uuid import uuid4

from ._app import App
from ._client import Client
from ._codec import Codec
from ._drain import JOBS_MAX, Run, adrain, drain
from ._errors import Error
from ._handler import Handler, Result
from ._lifecycle import RunCoroutine
from ._messages import PRIORITY_HEADER, TASK_HEADER, Content, Fields, Sent, header_list
from ._outcomes import summarize
from ._tasks import Task

_NOT_RUN = {"state": "ready", "finished": False, "reason": "a recorder runs jobs only when the test calls its run"}


@dataclass(frozen=True)
class Recorded:
    """One message that a test sent."""

    topic: str
    task: str | None
    data: Any
    """The decoded payload. For a task, the arguments that the sender gave, by name."""
    key: str | None
    headers: dict[str, str]
    delay: timedelta | None
    priority: int | None
    idempotency_key: str | None
    """The key that the sender gave."""
    outbox: bool
    """Whether it was sent with `outbox`."""
    coalesce_key: str | None = None
    debounce: timedelta | None = None


class Recorder:
    """A context manager inside which every `App` of this process records its sends, and contacts no broker.

    A send with `outbox` is recorded too. It does not use its connection, so a rollback does not undo it.
    """

    def __init__(self) -> None:
        self.sent: list[Recorded] = []
        """The messages so far, in order, whether or not they have run."""
        self.controls: list[dict[str, Any]] = []
        """The pauses and limits of tasks, such as `{"topic": "tasks", "task": "a", "paused": True}`. None applies."""
        self._waiting: list[tuple[str, Fields]] = []
        self._jobs: dict[str, tuple[str, Fields]] = {}
        """The topic and the message for each ID."""
        self._states: dict[str, dict[str | None, Fields]] = {}
        """For each ID, what has become of the message in each subscription, or under None in all."""
        self._offsets: Counter[str] = Counter()
        self._lock = threading.Lock()
        self._cleanup = ExitStack()

    def __enter__(self) -> Self:
        self._cleanup.callback(setattr, Client, "redirect", Client.redirect)
        Client.redirect = self
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    def calls(self, task: Task[..., Any]) -> list[dict[str, Any]]:
        """Returns the arguments of each job of `task`, by name."""
        return [one.data for one in self.sent if (one.topic, one.task) == (task.queue, task.name)]

    def clear(self) -> None:
        """Forgets the controls and the messages so far, so they will not run."""
        with self._lock:
            self.controls.clear()
            self.sent.clear()
            self._waiting.clear()
            self._jobs.clear()
            self._states.clear()

    def run(self, app: App, *, max_jobs: int = JOBS_MAX) -> list[Run]:
        """Runs each message for which `app` has a handler once, in order, including those that the handlers send.

        It raises the first exception of a handler or a decoder. That message does not run again.
        """
        drain(source := _Jobs(self, app, max_jobs), "run")
        return source.result()

    async def arun(self, app: App, *, max_jobs: int = JOBS_MAX) -> list[Run]:
        """Is `run` for async tests. Async handlers run on the test's event loop, and sync ones on another thread."""
        await adrain(source := _Jobs(self, app, max_jobs))
        return source.result()

    def _record(self, topic: str, fields: Fields, codec: Codec[Any], *, outbox: bool = False) -> Sent:
        message = _as_taken(fields)
        content, coalesce_key = Content(message), fields.get("coalesce_key")
        recorded = Recorded(
            topic=topic,
            task=content.task,
            data=codec.decode(content.payload, content._unset_header),
            key=content.key,
            headers={
                name: text for name, text in content.headers.items() if name not in (TASK_HEADER, PRIORITY_HEADER)
            },
            delay=_duration(fields.get("delay")),
            priority=fields.get("priority"),
            idempotency_key=content.idempotency_key,
            outbox=outbox,
            coalesce_key=coalesce_key and coalesce_key.removesuffix(f"@{content.task}" if content.task else ""),
            debounce=_duration(fields.get("debounce")),
        )
        with self._lock:
            message["offset"] = self._offsets[topic]
            self._offsets[topic] += 1
            self.sent.append(recorded)
            self._waiting.append((topic, message))
            self._jobs[message["id"]] = topic, message
        return Sent(message["offset"], False)._with_id(message["id"])

    def _summary(self, query: Fields) -> Fields:
        """Responds as the broker's route for the state of a message does, and adds the message."""
        with self._lock:
            jobs = list(reversed(self._jobs.values()))
        name = "id" if "id" in query else "idempotency_key"
        for topic, message in jobs:
            if message.get(name) == query[name] and query.get("topic", topic) == topic:
                if query["task"] not in (None, Content(message).task):
                    continue
                states = self._states.get(message["id"], {})
                wanted = query.get("subscription", next(iter(states), None))
                state = states.get(wanted) or states.get(None) or _NOT_RUN
                return {"id": message["id"], "topic": topic, "message": message, **state}
        return {"id": None, "state": "unknown", "finished": False, "reason": "the recorder has no such job"}

    def _cancel(self, id: str) -> str:
        with self._lock:
            if self._jobs[id] not in self._waiting:
                return "leased"
            self._waiting.remove(self._jobs[id])
        self._note(id, None, "cancelled", outcome="cancelled")
        return "changed"

    def _control(self, queue: str, task: str, change: Fields) -> None:
        self.controls.append({"topic": queue, "task": task, **change})

    def _note(self, id: str, subscription: str | None, state: str, **fields: object) -> None:
        finished_at = None if state == "running" else datetime.now(UTC).isoformat()
        summary = {"state": state, "finished": bool(finished_at), "finished_at": finished_at, **fields}
        self._states.setdefault(id, {})[subscription] = summary


class _Jobs:
    def __init__(self, recorder: Recorder, app: App, max_jobs: int) -> None:
        if Client.redirect is not recorder:
            raise Error("the recorder is not active; use it in a with statement")
        self.has_async = any(one.has_async for one in app._handlers)
        self._recorder = recorder
        self._app = app
        self._max_jobs = max_jobs
        self._runs: list[Run] = []
        self._error: BaseException | None = None

    def jobs(self) -> Iterator[tuple[Handler, Fields]]:
        waiting, index = self._recorder._waiting, 0
        consumers = [(one, one.spec) for one in self._app._handlers]
        while index < len(waiting):
            topic, message = waiting[index]
            chosen = [(one, spec) for one, spec in consumers if spec.topic.name == topic and one.serves(message)]
            if not chosen:
                index += 1
                continue
            if len(self._runs) >= self._max_jobs:
                raise Error(f"messages are still waiting after {self._max_jobs} jobs; raise max_jobs if need be")
            if filtered := [spec for _, spec in chosen if spec.settings.get("filter")]:
                raise Error(f"{filtered[0]} has a filter, which only a broker applies; test it with millpond_broker")
            del waiting[index]
            for consumer, spec in chosen:
                delivery = dict(message)
                if limits := (spec.tasks or {}).get(Content(message).task or ""):
                    delivery["last_attempt"] = message.get("max_attempts", limits.max_attempts) == 1
                self._recorder._note(message["id"], spec.name, "running")
                yield consumer.select(delivery), delivery
            if self._error:
                return

    def settle(self, handler: Handler, message: Fields, result: Result, run: RunCoroutine) -> None:
        spec, (outcome, error, job) = handler.spec, result
        if error or not job:
            self._error = self._error or error
            text, stack = error and summarize(error), outcome.fields.get("stack")
            self._recorder._note(message["id"], spec.name, "dead", failures=1, error=text, stack=stack)
            return
        returned, problem = outcome.fields.get("result"), outcome.fields.get("result_error")
        self._recorder._note(message["id"], spec.name, "succeeded", result=returned, result_error=problem)
        self._runs.append(Run(spec.topic.name, spec.name, message["offset"], 1, "ack", None, job.task, returned))
        for (topic, encoded), codec in zip(outcome.outputs, job._codecs, strict=True):
            self._recorder._record(topic.name, json.loads(encoded), codec)

    def result(self) -> list[Run]:
        if self._error:
            raise self._error
        return self._runs


def _duration(text: str | None) -> timedelta | None:
    return None if text is None else timedelta(milliseconds=int(text.removesuffix("ms")))


def _as_taken(fields: Fields) -> Fields:
    """Converts an entry of a batch to the first delivery of its message."""
    added = {PRIORITY_HEADER: fields.get("priority"), "mp-idempotency-key": fields.get("idempotency_key")}
    headers = header_list({name: str(value) for name, value in added.items() if value is not None})
    return fields | {
        "header_list": [*fields.get("header_list", ()), *headers],
        "id": str(uuid4()),
        "published_at": datetime.now(UTC).isoformat(),
        "attempt": 1,
        "deliveries": 1,
        "last_attempt": False,
    }
