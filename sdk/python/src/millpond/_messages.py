"""Converts messages to and from their form in the HTTP API.

Keys and header values are bytes to the broker. Here they are text, in which bytes that are not UTF-8 appear as
surrogate escapes, as in file names. They are therefore unchanged when they are sent on.
"""

import base64
import math
import os
import re
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Generic, Self, TypeAlias, TypedDict, TypeVar, Unpack

from ._coalesce import COALESCE_KEY_HEADER, COALESCE_OPTIONS, DEBOUNCE_MAX_HEADER, coalesce_fields
from ._durations import Duration, delay_milliseconds, milliseconds, milliseconds_until

T_co = TypeVar("T_co", covariant=True)

Fields: TypeAlias = dict[str, Any]
"""A JSON object of the HTTP API."""

PAYLOAD_BYTES_MAX = 16 << 20
IDEMPOTENCY_KEY_BYTES_MAX = 200
GROUP_MESSAGES_MAX = 1_000
_CLAIM_HEADERS = ("mp-idempotency-key", "mp-unique-key")
PRIORITY_HEADER = "mp-priority"
UNSET_HEADER = "millpond-unset"
TASK_HEADER = "millpond-task"
KEYWORDS_HEADER = "millpond-keywords"
OPTIONAL_HEADER = "millpond-optional"
DEFAULTS_HEADER = "millpond-defaults"
CHECKED_HEADER = "millpond-checked"
SEND_ID_HEADER = "millpond-send-id"
SENDS_PREFIX = "millpond:sends:"
"""Begins the names under which a job stores its pending sends among its saved values."""
_SHOWN_TASK_MAX = 200
_HIDDEN_HEADERS = (
    *_CLAIM_HEADERS,
    COALESCE_KEY_HEADER,
    DEBOUNCE_MAX_HEADER,
    UNSET_HEADER,
    KEYWORDS_HEADER,
    OPTIONAL_HEADER,
    DEFAULTS_HEADER,
    CHECKED_HEADER,
    SEND_ID_HEADER,
)
# These say where one message came from, so they do not apply to the next.
_ORIGIN_HEADER = re.compile("mp-(schedule|scheduled-for|run-now|dead-.+)|millpond-send-id")


def new_idempotency_key() -> str:
    """Returns a UUID of version 7.

    It begins with the time, so the broker stores new keys side by side, and a send takes no longer when it remembers
    millions of them.
    """
    ms = time.time_ns() // 1_000_000 % (1 << 48)
    random = os.urandom(10).hex()
    variant = "89ab"[int(random[3], 16) % 4]
    return f"{ms >> 16:08x}-{ms & 0xFFFF:04x}-7{random[:3]}-{variant}{random[4:7]}-{random[7:19]}"


def stored_key(key: str, task: str | None, option: str = "idempotency_key") -> str:
    """Returns the key of `option` as the broker gets it. A task's name is appended, because tasks share a topic."""
    if task is None:
        return key
    bytes_max = IDEMPOTENCY_KEY_BYTES_MAX - len(f"@{task}".encode())
    if not isinstance(key, str) or not 1 <= len(key.encode()) <= bytes_max:
        raise ValueError(f"the {option} of the task {task} must be text of 1 to {bytes_max} bytes, not {key!r}")
    return f"{key}@{task}"


class TaskOptions(TypedDict, total=False):
    """The options of one job of a task. None is the same as leaving an option out."""

    key: str | bytes | None
    headers: Mapping[str, str | bytes] | None
    delay: Duration | None
    at: datetime | None
    ttl: Duration | None
    priority: int | None
    idempotency_key: str | None
    unique: bool | None
    coalesce_key: str | None
    """Jobs with this key merge while they wait, and run one at a time. A run follows each send."""
    debounce: Duration | None
    """Instead, replaces the message with this `coalesce_key` that is not due yet, and is due after this quiet time."""
    debounce_max: Duration | None
    """The longest wait after the first of the sends that replace each other. Default: ten times `debounce`."""
    max_attempts: int | None
    """This and `backoff_initial` win over the settings of the task or the subscription."""
    backoff_initial: Duration | None
    after: "Iterable[Message[Any]] | None"
    """Makes the job a follow-up, which runs when these parts have succeeded. All are stored together or not at all."""
    after_timeout: Duration | None
    """How long the follow-up waits for its parts before it becomes a dead letter. Default: 7 days."""
    partial: bool | None
    """Whether the follow-up also runs if parts have failed or its time is up."""
    join: bool | None
    """For `send_on_ack` in a part: adds this job to the same group."""
    part_key: str | None
    """A second part with this key in one group is not stored."""


class SendOptions(TaskOptions, total=False):
    """The options of one message. None is the same as leaving an option out."""

    subscription: str | None
    """For a part or a follow-up: the subscription that runs it. Default: "run"."""


class KeywordCall(dict[str, Any]):
    """The arguments of a call in which some were given by keyword, although they could have gone by position."""

    keywords: str
    """Their names, as the header has them."""


class DelayUntil(str):
    """The field `delay` of a message that has `at`. It remembers the moment, for a message that is sent later."""

    at_ms: int

    @classmethod
    def of(cls, at_ms: int) -> Self:
        delay = cls(f"{max(at_ms - time.time_ns() // 1_000_000, 0)}ms")
        delay.at_ms = at_ms
        return delay


class Message(Generic[T_co]):
    """The data of a message together with its options, for `Topic.send_many`."""

    _topic: Any = None
    """Its topic, if it has come from a method `message`. A part needs one."""
    _scope: Any = None
    """That of its handle, if it has come from a task."""

    def __init__(self, data: T_co, **options: Unpack[SendOptions]) -> None:
        if (after := options.get("after")) is not None:
            options["after"] = listed_parts(after)
        self.data = data
        self.options = options

    def __repr__(self) -> str:
        return f"Message({self.data!r}, **{self.options!r})"


@dataclass(frozen=True)
class Sent:
    """A message that is durable."""

    offset: int
    """For a duplicate, the offset of the message that claimed the key."""
    duplicate: bool
    """Whether the idempotency or coalesce key that the caller gave was already claimed, so that nothing was stored."""

    def __eq__(self, other: object) -> bool:
        """Each topic has its own offsets, so it also compares the IDs. A value that a program has built has none."""
        if not isinstance(other, Sent) or type(other) is not type(self):
            return NotImplemented
        has_other_id = None not in (self._id, other._id) and self._id != other._id
        return (self.offset, self.duplicate) == (other.offset, other.duplicate) and not has_other_id

    def __hash__(self) -> int:
        return hash((self.offset, self.duplicate))

    @property
    def id(self) -> str:
        """The ID that its handler sees, and that gives a handle in any process."""
        if self._id is None:
            raise AttributeError("this value has no ID: a program has built it, or you must upgrade the broker")
        return self._id

    @property
    def _id(self) -> str | None:
        return vars(self).get("id")

    @property
    def _place(self) -> Fields:
        """Says where a task's job is, so that a step can keep its handle."""
        return {}

    def _with_id(self, id: str | None) -> Self:
        # Not a field, because programs build, compare and unpack the released two.
        vars(self)["id"] = id
        return self


def listed_parts(after: Iterable[Message[Any]]) -> list[Message[Any]]:
    """Reads `after` up to just beyond the limit. A second send must not find an iterator used up, and start at once.

    It drops the parts that repeat a key, as the broker would, so they do not count.
    """
    if isinstance(after, str | bytes) or not isinstance(after, Iterable):
        raise TypeError(f"after takes a list, such as [task.message(1)], not one {type(after).__name__}")
    parts = []
    keys = set[str]()
    for part in after:
        if isinstance(part, Message) and isinstance(key := part.options.get("part_key"), str):
            if key in keys:
                continue
            keys.add(key)
        parts.append(part)
        if len(parts) == GROUP_MESSAGES_MAX:
            break
    return parts


def tree_of(fields: Fields) -> Iterator[Fields]:
    """Yields a message, and then each of its parts with its own."""
    yield fields
    for part in fields["after"]["parts"] if "after" in fields else ():
        yield from tree_of(part)


def to_fields(payload: bytes, options: SendOptions, trace: Mapping[str, str]) -> Fields:
    """Returns an entry of a batch. The headers in `trace` are added unless the message has a trace context."""
    if len(payload) > PAYLOAD_BYTES_MAX:
        raise ValueError(f"the payload has {len(payload)} bytes, but the limit is {PAYLOAD_BYTES_MAX}")
    fields = _bytes_field("payload", payload) | coalesce_fields(options)
    given: Mapping[str, Any] = options
    for name, value in given.items():
        if name not in SendOptions.__optional_keys__:
            raise TypeError(f"{name!r} is not an option of a message")
        if value is None or name == "headers" or name in COALESCE_OPTIONS:
            continue
        if name == "key":
            fields |= _bytes_field(name, _as_bytes(value, name))
        elif name == "at":
            if options.get("delay") is not None:
                raise ValueError("give either delay or at, not both")
            fields["delay"] = delay = DelayUntil(f"{milliseconds_until(value)}ms")
            delay.at_ms = math.ceil(round(value.timestamp() * 1000, 3))
        elif name == "delay":
            fields[name] = f"{delay_milliseconds(value, name)}ms"
        elif name in ("ttl", "backoff_initial"):
            fields[name] = f"{milliseconds(value, name)}ms"
        else:
            fields[name] = value
    if fields.get("ttl") == "0ms":
        raise ValueError("ttl must be at least 1 ms; if the message's time has run out, do not send it")
    if fields.get("unique") and "idempotency_key" not in fields:
        raise ValueError("unique needs an idempotency_key")
    headers = {
        name: text for name, text in (options.get("headers") or {}).items() if not _ORIGIN_HEADER.fullmatch(name)
    }
    if "priority" in fields:
        headers.pop(PRIORITY_HEADER, None)
    if "traceparent" not in headers:
        headers = {**trace, **headers}
    if headers:
        fields["header_list"] = header_list(headers)
    return fields


def header_list(headers: Mapping[str, str | bytes]) -> list[Fields]:
    return [
        {"name": name, **_bytes_field("value", _as_bytes(value, f"the header {name!r}"))}
        for name, value in headers.items()
    ]


class Content:
    """The payload, the key and the headers of a message from the broker."""

    __slots__ = ("_fields",)

    def __init__(self, fields: Fields) -> None:
        self._fields = fields

    @property
    def payload(self) -> bytes:
        """The stored bytes."""
        return read_bytes(self._fields, "payload")

    @property
    def key(self) -> str | None:
        """The key, or None if the message has none."""
        return _as_text(read_bytes(self._fields, "key")) or None

    @property
    def headers(self) -> dict[str, str]:
        """The headers, with the last value of a repeated name.

        The idempotency and coalesce keys are left out, so that a message sent with these headers does not inherit them.
        """
        return {name: value for name, value in self._all_headers().items() if name not in _HIDDEN_HEADERS}

    @property
    def idempotency_key(self) -> str | None:
        """The idempotency key or the unique key with which the message was published."""
        headers = self._all_headers()
        suffix = f"@{headers[TASK_HEADER]}" if TASK_HEADER in headers else ""
        return next((headers[name].removesuffix(suffix) for name in _CLAIM_HEADERS if name in headers), None)

    @property
    def task(self) -> str | None:
        """The name of the task, or None if the message is not a task's job."""
        return self._all_headers().get(TASK_HEADER)

    def _unset_header(self) -> str | None:
        return self._all_headers().get(UNSET_HEADER)

    def _all_headers(self) -> dict[str, str]:
        if listed := self._fields.get("header_list"):
            return {header["name"]: header.get("value") or _as_text(read_bytes(header, "value")) for header in listed}
        by_name = self._fields.get("headers") or {}
        if "_base64" not in "".join(by_name):
            return dict(by_name)
        names = (name.removesuffix("_base64") for name in by_name)
        return {name: _as_text(read_bytes(by_name, name)) for name in names}


def job_name(message: Fields) -> str:
    """Returns a job's task, if it has one, and its ID. Any sender can choose the task, so an odd one is quoted."""
    task = (Content(message).task or "")[:_SHOWN_TASK_MAX]
    return f"task {task if task.isprintable() else repr(task)}, ID {message['id']}" if task else f"ID {message['id']}"


def job_label(message: Fields) -> str:
    """Returns the words with which each line of the log names a job."""
    return f"{job_name(message)}, offset {message['offset']}"


def read_bytes(fields: Fields, name: str) -> bytes:
    """Returns the field `name`, which may be text or base64, or no bytes if it is missing."""
    text: str | None = fields.get(name)
    return base64.b64decode(fields.get(f"{name}_base64", "")) if text is None else text.encode()


def _bytes_field(name: str, value: bytes) -> Fields:
    try:
        return {name: value.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(value).decode()}


def _as_bytes(value: object, name: str) -> bytes:
    if isinstance(value, str):
        return value.encode(errors="surrogateescape")
    if isinstance(value, bytes):
        return value
    raise TypeError(f"{name} must be str or bytes, not {type(value).__name__}")


def _as_text(value: bytes) -> str:
    return value.decode(errors="surrogateescape")
