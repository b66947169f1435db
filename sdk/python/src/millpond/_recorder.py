"""Records the sends of a test without a broker, and runs them on request or, in eager mode, at once.

It imitates no rule of the queue: nothing is delayed, retried, filtered, ordered by key or dropped as a repeat. However,
a follow-up waits for its parts, a dead job keeps its saved values, and the limits that every broker has apply.
"""

import json
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar, copy_context
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Self
from uuid import uuid4

from ._app import App
from ._client import Client
from ._codec import Codec, to_json
from ._declare import SubscriptionSpec
from ._drain import JOBS_MAX, Run, adrain, drain, has_running_loop
from ._errors import Error
from ._groups import Group
from ._handler import Handler, Result
from ._http import log
from ._lifecycle import RunCoroutine
from ._limits import check_together
from ._messages import PRIORITY_HEADER, TASK_HEADER, Content, Fields, Sent, header_list, tree_of
from ._outcomes import in_step, nack, reject, summarize
from ._pending_sends import as_of_now
from ._recorded_groups import RecordedGroups
from ._saved_values import Refusal
from ._tasks import Task
from ._tasks.dead import DeadHandler, as_dead_letter

_DEPTH_MAX = 50
_SHOWN_BYTES_MAX = 1_024
_eager_depth = ContextVar("eager_depth", default=0)
_NOT_RUN = {"state": "ready", "finished": False, "reason": "a recorder runs jobs only when the test calls its run"}
_AFTER_PARTS = {"state": "delayed", "finished": False, "reason": "it waits for its parts"}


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

    With `eager`, each send runs its job with that application's handlers before it returns, unless the job has a delay.
    Without `raise_errors`, a job that fails is logged and becomes dead. With `on_dead`, each job that fails goes to
    its queue's hook of that name, before its error is raised.
    """

    def __init__(self, *, eager: App | None = None, raise_errors: bool = True, on_dead: bool = False) -> None:
        if not isinstance(eager, App | None):
            raise TypeError("eager takes the application whose tasks run, as in Recorder(eager=app)")
        self._eager = eager
        self._raises_errors = raise_errors
        self._runs_dead_hooks = on_dead
        self._eager_runs = 0
        self._warned: set[tuple[str, str]] = set()
        self._schedules: dict[str, Fields] = {}
        self.sent: list[Recorded] = []
        """The messages so far, in order, whether or not they have run."""
        self.controls: list[dict[str, Any]] = []
        """The pauses and limits of tasks, such as `{"topic": "tasks", "task": "a", "paused": True}`. None applies."""
        self._waiting: list[tuple[str, Fields]] = []
        self._jobs: dict[str, tuple[str, Fields]] = {}
        """The topic and the message for each ID."""
        self._states: dict[str, dict[str | None, Fields]] = {}
        """For each ID, what has become of the message in each subscription, or under None in all."""
        self._groups = RecordedGroups()
        self._saved: dict[str, dict[str, dict[str, Fields]]] = {}
        """The saved values by ID, subscription and name."""
        self._offsets: Counter[str] = Counter()
        self._lock = threading.Lock()
        self._cleanup = ExitStack()

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.stop()

    def start(self) -> Self:
        """Begins to record without a `with` statement, as for a development server."""
        self._cleanup.callback(setattr, Client, "redirect", Client.redirect)
        Client.redirect = self
        return self

    def stop(self) -> None:
        """Lets the applications use their brokers again."""
        self._cleanup.close()

    def calls(self, task: Task[..., Any]) -> list[dict[str, Any]]:
        """Returns the arguments of each job of `task` by name, including the jobs in its `other_queues`."""
        return [one.data for one in self.sent if one.task == task.name and one.topic in (task.queue, *task._twins)]

    def clear(self) -> None:
        """Forgets the controls, the schedules and the messages so far, so they will not run."""
        with self._lock:
            self.controls.clear()
            self._schedules.clear()
            self.sent.clear()
            self._waiting.clear()
            self._jobs.clear()
            self._states.clear()
            self._saved.clear()
            self._groups = RecordedGroups()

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

    def _run_eagerly(self, ids: list[str]) -> None:
        if not self._eager:
            return
        with self._eager_run(self._eager, ids) as source:
            if not has_running_loop():
                return drain(source, "send")
            # A sync send blocks the caller's event loop, so no job can run on that.
            with ThreadPoolExecutor(1) as pool:
                pool.submit(copy_context().run, drain, source, "send").result()

    async def _arun_eagerly(self, ids: list[str]) -> None:
        if self._eager:
            with self._eager_run(self._eager, ids) as source:
                await adrain(source)

    @contextmanager
    def _eager_run(self, app: App, ids: list[str]) -> Iterator["_Jobs"]:
        if (depth := _eager_depth.get()) >= _DEPTH_MAX:
            raise Error(f"eager sends are nested {_DEPTH_MAX} deep; for a chain, use send_on_ack")
        with self._lock:
            only = {*ids, *(part for id in ids for part in self._groups.parts_in(id, "unfinished"))}
        source = _Jobs(self, app, JOBS_MAX + len(only), only)
        with self._lock:
            self._eager_runs += 1
        _eager_depth.set(depth + 1)
        try:
            yield source
        finally:
            _eager_depth.set(depth)
            self._tidy(only)
        source.result()

    def _tidy(self, ids: set[str]) -> None:
        """Reports the jobs that an eager run has left, and forgets the oldest, because a server may run for weeks."""
        with self._lock:
            left = [(topic, message) for topic, message in self._waiting if message["id"] in ids]
            self._eager_runs -= 1
            if not self._eager_runs:
                del self.sent[:-JOBS_MAX], self._waiting[:-JOBS_MAX]
                while len(self._jobs) > JOBS_MAX:
                    self._forget(next(iter(self._jobs)))
        for topic, message in left:
            if self._groups.is_waiting(message["id"]):
                continue
            is_delayed = self._state(message["id"])["state"] == "delayed"
            cause = "has a delay; call its run_now, or the recorder's run" if is_delayed else "has no handler here"
            if (warning := (Content(message).task or topic, cause)) not in self._warned:
                self._warned.add(warning)
                log.warning("%s: the eager mode has not run a job that %s", *warning)

    def _record(self, topic: str, fields: Fields, codec: Codec[Any], *, outbox: bool = False) -> Sent:
        codecs = [one._codec for one in fields.destinations] if isinstance(fields, Group) else [codec]
        sent = self._record_tree(topic, fields, iter(codecs), None, outbox=outbox)
        assert sent, "only a part is dropped"
        return sent

    def _record_tree(
        self, topic: str, fields: Fields, codecs: Iterator[Codec[Any]], follow_up: str | None, *, outbox: bool = False
    ) -> Sent | None:
        """Records a message and then its parts, each with the next of `codecs`. Returns None for a repeated part."""
        if follow_up and self._groups.has_key(follow_up, fields.get("part_key")):
            _skip(fields, codecs)
            return None
        message = _as_taken(fields)
        codec = next(codecs)
        after = message.pop("after", None)
        content = Content(message)
        coalesce_key = fields.get("coalesce_key")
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
            self._delay(message["id"], recorded.delay if self._eager else None)
            if follow_up:
                self._groups.add(follow_up, topic, message)
            if after:
                self._groups.open(topic, message, after)
                # Another thread must not find it without parts, and run it.
                self._waiting.pop()
        if after:
            for part in after["parts"]:
                self._record_tree(part["topic"], part, codecs, message["id"])
            with self._lock:
                self._waiting.append((topic, message))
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
                if state is _NOT_RUN and self._groups.is_waiting(message["id"]):
                    state = _AFTER_PARTS
                saved = self._saved_by(id := message["id"], wanted)
                shown = [one if one["bytes"] <= _SHOWN_BYTES_MAX else one | {"value": None} for one in saved]
                return {
                    "id": id,
                    "topic": topic,
                    "message": message,
                    "saved": shown,
                    **state,
                    **self._groups.fields(id),
                }
        return {"id": None, "state": "unknown", "finished": False, "reason": "the recorder has no such job"}

    def _parts(self, id: str) -> list[Fields]:
        with self._lock:
            if (rows := self._groups.rows(id)) is None:
                raise Error(f"the recorder has forgotten the parts of the job {id}")
            return rows

    def _rows(self, topic: str) -> list[Fields]:
        """Returns a topic's messages, newest first."""
        with self._lock:
            messages = [message for name, message in reversed(self._jobs.values()) if name == topic]
        return [message | {"dead_at": self._state(message["id"]).get("finished_at")} for message in messages]

    def _edit(self, id: str, edit: Fields) -> str:
        with self._lock:
            if not (job := self._jobs.get(id)) or (action := edit["action"]) == "purge":
                self._forget(id)
                return "changed" if job else "not_found"
            if action in ("redrive", "run_again"):
                if not (returning := [*self._groups.parts_in(id, "dead"), *[id] * (job not in self._waiting)]):
                    return "unfinished"
                for one in returning:
                    self._waiting.append(self._jobs[one])
                    self._delay(one, None)
                    self._groups.note(one, None, _NOT_RUN)
            elif job not in self._waiting:
                return "leased"
            elif action == "cancel":
                for one in [*self._groups.parts_in(id, "unfinished"), id]:
                    if self._jobs[one] in self._waiting:
                        self._waiting.remove(self._jobs[one])
                        self._note(one, None, "cancelled", outcome="cancelled")
                        self._saved.pop(one, None)
            elif self._groups.is_waiting(id):
                return "waits_for_parts"
            else:
                self._delay(id, timedelta(milliseconds=edit.get("delay_ms", 0)))
            due = self._groups.follow_up_of(id) if action == "cancel" else id
        if due:
            self._run_eagerly([due])
        return "changed"

    def _delay(self, id: str, delay: timedelta | None) -> None:
        self._states.pop(id, None)
        if delay:
            self._states[id] = {None: _NOT_RUN | {"state": "delayed", "due": (datetime.now(UTC) + delay).isoformat()}}

    def _claim(self, job: tuple[str, Fields]) -> bool:
        """Takes a waiting message, unless another thread has been faster."""
        with self._lock:
            if is_waiting := job in self._waiting:
                self._waiting.remove(job)
                self._delay(job[1]["id"], None)
            return is_waiting

    def _state(self, id: str) -> Fields:
        return next(iter(self._states.get(id, {}).values()), _NOT_RUN)

    def _saved_by(self, id: str, subscription: str | None) -> list[Fields]:
        return list(self._saved.get(id, {}).get(subscription or "", {}).values())

    def _forget(self, id: str) -> None:
        self._jobs.pop(id, None)
        self._states.pop(id, None)
        self._saved.pop(id, None)
        self._groups.forget(id)

    def _is_paused(self, queue: str) -> bool:
        own = (one for one in reversed(self.controls) if (one["topic"], one["task"]) == (queue, None))
        return next((one["paused"] for one in own), False)

    def _control(self, queue: str, task: str | None, change: Fields) -> None:
        self.controls.append({"topic": queue, "task": task, **change})

    def _note(self, id: str, subscription: str | None, state: str, **fields: object) -> None:
        finished_at = None if state == "running" else datetime.now(UTC).isoformat()
        summary = {"state": state, "finished": bool(finished_at), "finished_at": finished_at, **fields}
        self._states.setdefault(id, {})[subscription] = summary
        self._groups.note(id, subscription, summary)


class _Jobs:
    def __init__(self, recorder: Recorder, app: App, max_jobs: int, only: set[str] | None = None) -> None:
        """With `only`, it has the due jobs with these IDs, and adds those that they send with their acks."""
        if Client.redirect is not recorder:
            raise Error("the recorder is not active; use it in a with statement")
        self.has_async = any(one.has_async for one in app._handlers)
        self._recorder = recorder
        self._app = app
        self._max_jobs = max_jobs
        self._only = only
        self._count = 0
        self._runs: list[Run] = []
        self._hook_calls: list[tuple[Handler, Fields]] = []
        self._error: BaseException | None = None

    def jobs(self) -> Iterator[tuple[Handler, Fields]]:
        consumers = [(one, one.spec) for one in self._app._handlers]
        for job in self._candidates():
            topic, message = job
            chosen = [(one, spec) for one, spec in consumers if spec.topic.name == topic and one.serves(message)]
            if not chosen:
                continue
            if self._count >= self._max_jobs:
                raise Error(f"messages are still waiting after {self._max_jobs} jobs; raise max_jobs if need be")
            if filtered := [spec for _, spec in chosen if spec.settings.get("filter")]:
                raise Error(f"{filtered[0]} has a filter, which only a broker applies; test it with millpond_broker")
            if not self._recorder._claim(job):
                continue
            for consumer, spec in chosen:
                delivery = message | self._recorder._groups.fields(id := message["id"])
                delivery["saved"] = self._recorder._saved_by(id, spec.name)
                if limits := (spec.tasks or {}).get(Content(message).task or ""):
                    delivery["last_attempt"] = message.get("max_attempts", limits.max_attempts) == 1
                if failure := self._recorder._groups.failure_of(id, spec.name):
                    self._note_death(spec, delivery, reject(failure).fields, failure)
                else:
                    self._recorder._note(id, spec.name, "running")
                    self._count += 1
                    yield consumer.select(delivery), delivery
                if self._only is not None and (follow_up := self._recorder._groups.follow_up_of(id)):
                    self._only.add(follow_up)
                while self._hook_calls:
                    yield self._hook_calls.pop()
            if self._error and self._only is None:
                return

    def _candidates(self) -> Iterator[tuple[str, Fields]]:
        """Yields each waiting message once, including those that arrive meanwhile. A follow-up follows its parts."""
        seen: set[str] = set()

        def is_new(id: str) -> bool:
            return id not in seen and not self._recorder._groups.is_waiting(id)

        while new := [job for job in self._recorder._waiting.copy() if is_new(job[1]["id"])]:
            for job in new:
                seen.add(id := job[1]["id"])
                if self._only is None or (id in self._only and self._recorder._state(id)["state"] == "ready"):
                    yield job

    def save(self, handler: Handler, message: Fields, entries: list[Fields]) -> Refusal | None:
        saved = self._recorder._saved.setdefault(message["id"], {}).setdefault(handler.spec.name, {})
        for entry in entries:
            saved[entry["name"]] = entry | {"bytes": len(to_json(entry["value"])), "at": datetime.now(UTC).isoformat()}
        return None

    def settle(self, handler: Handler, message: Fields, result: Result, run: RunCoroutine) -> None:
        spec = handler.spec
        outcome, error, job = result
        if isinstance(handler, DeadHandler):
            # A test expects the job's error, and would overlook that of its hook.
            if error and self._recorder._raises_errors:
                self._error = error
            return
        outputs = [as_of_now(encoded) for _, encoded in outcome.outputs]
        sends = [json.loads(encoded) for encoded in outputs]
        try:
            check_together(sends, sum(map(len, outputs)))
        except ValueError as problem:
            error = Error(f"cannot publish with the ack: {problem}")
            outcome = nack(str(error))
        if error or not job:
            if self._recorder._raises_errors:
                self._error = self._error or error
            text = in_step(summarize(error), job._step_of(error) if job else None) if error else None
            return self._note_death(spec, message, outcome.fields, text, failures=1)
        returned = outcome.fields.get("result")
        result_error = outcome.fields.get("result_error")
        self._runs.append(Run(spec.topic.name, spec.name, message["offset"], 1, "ack", None, job.task, returned))
        groups = self._recorder._groups
        codecs = (one._codec for one in job._sends().destinations())
        # The parts that it adds must count before its own success does.
        for fields in sends:
            follow_up = groups.follow_up_of(message["id"]) if fields.pop("join", False) else None
            if (
                sent := self._recorder._record_tree(fields["topic"], fields, codecs, follow_up)
            ) and self._only is not None:
                self._only.update([sent.id, *groups.parts_in(sent.id, "unfinished")])
        self._recorder._note(message["id"], spec.name, "succeeded", result=returned, result_error=result_error)
        self._recorder._saved.get(message["id"], {}).pop(spec.name, None)

    def result(self) -> list[Run]:
        if self._error:
            raise self._error
        return self._runs

    def _note_death(
        self, spec: SubscriptionSpec, message: Fields, settlement: Fields, text: str | None, failures: int = 0
    ) -> None:
        self._recorder._note(
            message["id"], spec.name, "dead", failures=failures, error=text, stack=settlement.get("stack")
        )
        if self._recorder._runs_dead_hooks and settlement["outcome"] in ("nack", "reject"):
            self._queue_dead_hook(f"{spec.topic.name}.{spec.name}.dead", as_dead_letter(message, settlement))

    def _queue_dead_hook(self, topic: str, letter: Fields) -> None:
        hooks = (one for one in self._app._handlers if isinstance(one, DeadHandler))
        self._hook_calls += [(hook, letter) for hook in hooks if hook.spec.topic.name == topic]


def _skip(fields: Fields, codecs: Iterator[Codec[Any]]) -> None:
    for _ in tree_of(fields):
        next(codecs)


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
        "strict_fields": True,
    }
