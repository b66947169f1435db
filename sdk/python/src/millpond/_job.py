"""One delivery of a message, as a handler sees it."""

import json
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextvars import ContextVar, copy_context
from datetime import UTC, datetime
from functools import partial
from typing import Any, Generic, NamedTuple, TypeVar, Unpack, overload
from uuid import uuid4

from ._codec import Writer
from ._errors import Error
from ._groups import GROUP_OPTIONS, Destination, Group, Target, UnknownTarget, prepare_group
from ._http import log
from ._messages import Content, Fields, SendOptions, Sent, header_list, job_label, to_fields
from ._outcomes import MAY_BE_EXCUSED, Outcome
from ._parts import Home, Listing, Part, PartFilter
from ._pending_sends import OUTSIDE_STEPS, PendingSends, Send
from ._reports import PROGRESS_BYTES_MAX, checked
from ._saved_values import ImmediateStore, SavedValues, Store
from ._signal import Signal
from ._status import PartCounts, PartOf
from ._value_forms import ValueForms, example_entries

T = TypeVar("T")
U = TypeVar("U")
V = TypeVar("V")

TAKEN_FROM = "taken_from_cluster"
"""The mark with which a message names its home, if its topic has several."""

running_job: ContextVar["Job[Any] | None"] = ContextVar("millpond_job", default=None)

_first_use = threading.Lock()


class Output(NamedTuple):
    """A message that is published with a job's ack."""

    topic: str
    data: Any
    options: SendOptions


class Job(Content, Generic[T]):
    """A message that a handler is working on. Use `Job.example` to make one in a test."""

    __slots__ = (
        "_cluster",
        "_extend",
        "_fault",
        "_has_ended",
        "_has_warned",
        "_home_on",
        "_is_task",
        "_on_death",
        "_on_progress",
        "_on_survival",
        "_outputs",
        "_pending_sends",
        "_saved_values",
        "_store",
        "data",
        "last_progress",
        "returned",
        "signal",
        "subscription",
        "topic",
    )

    def __init__(
        self, data: T, fields: Fields, topic: str, subscription: str, signal: Signal, extend: Callable[[], None]
    ) -> None:
        self.data = data
        """The decoded payload."""
        self.topic = topic
        self.subscription = subscription
        self.signal = signal
        self._outputs: list[tuple[Output, Send]] = []
        self.last_progress: Any = None
        """The JSON form of the last value given to `progress`, for tests to inspect."""
        self.returned: Any = None
        """What the task or the handler returned, for hooks. It is None until then."""
        self._is_task = True
        self._fault: Exception | None = None
        """What the application's code raised while it built a task's arguments. `data` is then their JSON."""
        self._on_progress: Callable[[Any], None] | None = None
        self._on_death: list[Callable[[], None]] = []
        self._on_survival: Callable[[], None] | None = None
        self._has_ended = self._has_warned = False
        self._fields = fields
        self._extend = extend
        self._cluster: str | None = None
        """The cluster that has delivered it. An example job has none."""
        self._pending_sends: PendingSends | None = None
        self._home_on: Callable[[str], Home] | None = None
        self._store: Store | None = None
        self._saved_values: SavedValues | None = None

    @staticmethod
    def example(
        data: U,
        *,
        key: str | bytes | None = None,
        headers: Mapping[str, str | bytes] | None = None,
        attempt: int = 1,
        last_attempt: bool = False,
        topic: str = "example",
        subscription: str = "example",
        saved: Mapping[str, object] | None = None,
    ) -> "Job[U]":
        """Returns a job that needs no broker, for calling a handler in a unit test.

        `saved` has the values of the steps and the saves of earlier runs.
        """
        fields = to_fields(_example_payload(data), {"key": key}, {}) | {"header_list": header_list(headers or {})}
        fields |= {"id": str(uuid4()), "offset": 0, "published_at": datetime.now(UTC).isoformat()}
        fields |= {"attempt": attempt, "deliveries": attempt, "last_attempt": last_attempt}
        fields["saved"] = example_entries(saved or {})
        job = Job(data, fields, topic, subscription, Signal(), lambda: None)
        job._store = ImmediateStore(lambda entries: None)
        return job

    def __repr__(self) -> str:
        return f"<Job {self.topic}/{self.subscription}, {job_label(self._fields)}, attempt {self.attempt}>"

    @property
    def id(self) -> str:
        """The message's ID, which stays the same across retries and redrives."""
        return str(self._fields["id"])

    @property
    def task(self) -> str | None:
        """The name of the task that is running. It is None in a topic's handler, even for a task's dead letter."""
        return super().task if self._is_task else None

    @property
    def outputs(self) -> list[Output]:
        """The messages that this run has given to `send_on_ack`, except in steps that failed, for tests to inspect."""
        return [output for output, send in self._outputs if not send.is_dropped]

    @property
    def offset(self) -> int:
        return int(self._fields["offset"])

    @property
    def attempt(self) -> int:
        """The number of failures so far, plus one."""
        return int(self._fields["attempt"])

    @property
    def deliveries(self) -> int:
        """The number of deliveries, including this one and those that were released."""
        return int(self._fields["deliveries"])

    @property
    def last_attempt(self) -> bool:
        """Whether a failure would make the message a dead letter, unless an outage excuses it.

        For a task's attempt that was excused, it is false by the time of `on_settled`.
        """
        return bool(self._fields["last_attempt"])

    @property
    def published_at(self) -> datetime:
        return datetime.fromisoformat(self._fields["published_at"])

    @property
    def trace_context(self) -> dict[str, str]:
        """The message's `traceparent` and `tracestate`, or an empty dict."""
        headers = self.headers
        if "traceparent" not in headers:
            return {}
        return {name: headers[name] for name in ("traceparent", "tracestate") if name in headers}

    @property
    def draining(self) -> threading.Event:
        """Is set when the worker begins to drain.

        The job goes on and its result counts, so a long handler can save its place and raise `Release`.
        """
        self.signal._draining = self.signal._draining or threading.Event()
        return self.signal._draining

    @property
    def parts(self) -> PartCounts | None:
        """The counts of the parts that it was sent `after`, as of its start. It is None for any other job."""
        return PartCounts._of(self._fields.get("parts"))

    @property
    def part_of(self) -> PartOf | None:
        """The follow-up that waits for it, or None if it is no part."""
        return PartOf._of(self._fields.get("part_of"))

    def part_results(self, *, state: PartFilter | None = None) -> Iterator[Part]:
        """Yields the parts that it was sent `after`, in the order of their adding, and fetches them page by page.

        The worker's token needs the right to `read` their topics and its own.
        """
        return iter(self._listing(state))

    def apart_results(self, *, state: PartFilter | None = None) -> AsyncIterator[Part]:
        """Is `part_results` for async code."""
        return aiter(self._listing(state))

    def step(self, name: str, function: Callable[[], U], *, type: object = None) -> U:
        """Calls `function` and saves its value, unless an earlier run has done so. Returns the saved value.

        The value is converted by `type`, or else by the function's return annotation. Without either, it comes back in
        its JSON form, but keeps UUIDs, dates, times, decimals and the handles of sends. One that has no such form, or
        does not fit its type, makes the job a dead letter.

        A step runs at least once. Each needs its own name, and its save has the effects that `save` describes. It keeps
        the messages that `function` gives to `send_on_ack`, or drops them if it fails. If `function` leaves its own
        writes to SQLAlchemy uncommitted, the job becomes a dead letter.
        """
        value: U = self._values().step(name, function, type)
        return value

    async def astep(self, name: str, function: Callable[[], Awaitable[U]], *, type: object = None) -> U:
        """Is `step` for an async function."""
        value: U = await self._values().astep(name, function, type)
        return value

    def save(self, name: str, value: object, *, type: object = None) -> None:
        """Stores a value for later runs of this job, returns when it is durable, and restarts the processing timeout.

        Once `signal` is set it stores nothing, and raises an exception that `except Exception` does not catch.
        It also keeps the messages given to `send_on_ack` since this run first read `name`.
        A value has at most 64 KiB of JSON, and a job 1,000 names and 1 MiB.
        """
        self._values().save(name, value, type)

    async def asave(self, name: str, value: object, *, type: object = None) -> None:
        """Is `save` for async code. If it is cancelled, the value may still be stored."""
        await self._values().asave(name, value, type)

    @overload
    def saved(self, name: str, *, type: type[V]) -> V | None: ...

    @overload
    def saved(self, name: str, default: U, *, type: type[V]) -> V | U: ...

    @overload
    def saved(self, name: str, default: object = None, *, type: object = None) -> Any: ...

    def saved(self, name: str, default: object = None, *, type: object = None) -> Any:
        """Returns the value that this run or an earlier one has saved, or else `default`. It does no I/O."""
        return self._values().saved(name, default, type)

    def extend(self) -> None:
        """Restarts the processing timeout. It does not block. The lease is renewed without it."""
        self._extend()

    def progress(self, value: object) -> None:
        """Shows `value`, at most 1,024 bytes of JSON, as the job's progress. The latest is sent once a second.

        It does not block, and does not restart the processing timeout. A value that does not fit is logged and skipped.
        """
        try:
            self.last_progress = checked(json.loads(Writer().write(value)), PROGRESS_BYTES_MAX)
        except Exception as error:
            if not self._has_warned:
                self._has_warned = True
                log.warning("%r cannot report its progress: %s", self, error)
            return
        if self._on_progress:
            self._on_progress(self.last_progress)

    def send_on_ack(self, topic: Destination[U], data: U, **options: Unpack[SendOptions]) -> None:
        """Publishes a message atomically with this job's ack. An attempt that fails publishes nothing.

        Code outside steps runs again in a retry, so its messages are not kept. A step keeps those that were made inside
        it, and a save those since the run first read that name with `saved`.
        """
        spec = topic._spec
        is_plain = GROUP_OPTIONS.isdisjoint(options)
        fields = topic._prepare(data, options)[1] if is_plain else prepare_group(topic, data, options)
        if self._cluster not in (None, *spec.homes):
            raise Error(
                f"cannot send to {spec.name} on the cluster {spec.cluster} with the ack of a job on {self._cluster}; "
                "put both on one cluster, or call send with an idempotency_key made from job.id"
            )
        if self._has_ended:
            raise Error(f"{self!r} has ended, so send_on_ack cannot send to {spec.name}; call send instead")
        if isinstance(fields, Group) and self._cluster is not None:
            if "join" in fields and not self._fields.get("part_of"):
                raise Error(f"{self!r} is no part of a group, so nothing can join it; send this job in after=[...]")
            fields.check_home(self._cluster)
        scope = self._saved_values.scope() if self._saved_values else OUTSIDE_STEPS
        send = self._sends().add(topic, fields, scope)
        self._outputs.append((Output(spec.name, data, options), send))

    def _sends(self) -> PendingSends:
        if self._pending_sends is None:
            new = PendingSends(self._fields.get("saved") or [], self._destination_of)
            with _first_use:
                self._pending_sends = self._pending_sends or new
        return self._pending_sends

    def _with_sends(self, ack: Outcome) -> Outcome:
        if not self._pending_sends and not self._fields.get("saved"):
            return ack
        if count := self._sends().count_left_out():
            log.warning(
                "%r ends without %d of the messages that an earlier run gave to send_on_ack, because this run has not "
                "made the same calls; to keep a message across runs, send it inside a step",
                self,
                count,
            )
        if count := self._sends().count_beside_failures():
            log.warning(
                "%r sends %d messages that a thread gave to send_on_ack while a failed step was running; to let a step "
                "drop the messages of its threads, start them with contextvars.copy_context().run",
                self,
                count,
            )
        return self._sends().added_to(ack)

    def _check_sends(self) -> None:
        """Raises `Reject` if an ack would lack a message of an earlier run."""
        if self._fields.get("saved"):
            self._sends().check_complete()

    def _destination_of(self, message: Fields) -> Target:
        known = self._home_on(self._cluster).destinations if self._home_on and self._cluster else {}
        return known.get((message["topic"], Content(message).task)) or UnknownTarget(message)

    def _restore_handle(self, place: Fields, sent: Sent) -> Sent:
        from ._handle import restored  # A handle's client knows the running job.

        return restored(self._home_on(place["cluster"]), place, sent) if place and self._home_on else sent

    def _listing(self, state: PartFilter | None) -> Listing:
        if not self._fields.get("parts") or not self._home_on or not self._cluster:
            raise Error(f"{self!r} was not sent with after, so it has no parts")
        place = self._home_on(self._cluster), self.id
        return Listing(lambda: place, state)

    def _values(self) -> SavedValues:
        if self._saved_values is None:
            forms = ValueForms(self._restore_handle)
            saved = self._fields.get("saved") or []
            new = SavedValues(saved, self._store, self.signal, self._sends(), forms, lambda: running_job.get() is self)
            with _first_use:
                self._saved_values = self._saved_values or new
        if self._has_ended:
            self._saved_values.close()
        return self._saved_values

    def _step_of(self, error: BaseException) -> str | None:
        return self._saved_values.step_of(error) if self._saved_values else None

    @property
    def _refused_save(self) -> Exception | None:
        return self._saved_values.refusal if self._saved_values else None

    @property
    def _dies_of_failure(self) -> bool:
        return self.last_attempt and MAY_BE_EXCUSED not in self._fields

    def _if_failure_is_fatal(self, call: Callable[[], None]) -> None:
        """Calls `call` if the failure of this attempt makes a dead letter, as soon as that is known."""
        if self._dies_of_failure:
            call()
        elif self.last_attempt:
            self._on_death.append(partial(copy_context().run, call))

    def _if_failure_is_survived(self, call: Callable[[], None]) -> None:
        """Calls `call` in the cases in which `_if_failure_is_fatal` does not."""
        if not self.last_attempt:
            call()
        elif not self._dies_of_failure:
            self._on_survival = partial(copy_context().run, call)

    def _note_settled(self, outcome: str) -> None:
        if self._on_survival and outcome != "reject":
            self._on_survival()
        if outcome == "reject":
            for call in self._on_death:
                call()
        elif outcome == "nack" and MAY_BE_EXCUSED in self._fields:
            self._fields["last_attempt"] = False


def current_job() -> Job[Any]:
    """Returns the job that the calling task or handler is working on. Raises `Error` outside a job."""
    if (job := running_job.get()) is None:
        raise Error(
            "no job is running here; in an on_dead hook, use its argument; "
            "elsewhere, send the task instead of calling it, and in a test run it with a Recorder"
        )
    return job


def _example_payload(data: Any) -> bytes:
    return data if isinstance(data, bytes) else data.encode() if isinstance(data, str) else Writer().write(data)
