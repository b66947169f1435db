"""Converts between Celery's messages and Millpond's jobs.

    {"args": [7], "kwargs": {}, "celery": {"headers": {...}, "properties": {...}, "canvas": {...}}}

Arguments in JSON are stored as they are, so that an operator can read, search and edit them. If they are masked,
compressed or in another format, `args` and `kwargs` are only Celery's text for logs, and `celery.body` has the bytes in
base64. A job without `celery`, as from a schedule, gets defaults.
"""

import base64
import json
from collections.abc import Container
from dataclasses import dataclass, field
from datetime import UTC, datetime, tzinfo
from typing import Any

from celery.utils.time import maybe_iso8601, maybe_make_aware
from kombu.exceptions import ContentDisallowed
from kombu.utils import json as typed_json

from .._messages import TASK_HEADER, Content, Fields, SendOptions, stored_key

ID_HEADER = "celery-id"
PREFIX_HEADER = "celery-prefix"
TIMEOUT_HEADER = "celery-timeout-ms"
REVOKED_TASK = "celery.revoked"
"""The task that announces the revocation of the job in its payload. Its name gets the prefix of the topics."""
LEASE_S_MAX = 12 * 3600

_JSON = "application/json"
_OWN_OPTIONS = ("key", "idempotency_key", "headers")
_TRACE_HEADERS = ("traceparent", "tracestate")
_BACKSTOP_DELAY_S = 1.0


@dataclass
class Envelope:
    """A message of Celery's protocol 2."""

    headers: Fields
    properties: Fields
    body: bytes
    content_type: str = _JSON
    content_encoding: str = "utf-8"
    is_masked: bool = False

    @classmethod
    def decode(cls, payload: bytes, task: str, id: str, queue: str, accepted: Container[str] | None) -> "Envelope":
        """Raises if the payload has another form, or a format that is not `accepted`. The rest are defaults."""
        fields = json.loads(payload or b"{}")
        if not isinstance(fields, dict) or fields.keys() - {"args", "kwargs", "celery"}:
            raise ValueError('the payload of a Celery task must have the form {"args": [...], "kwargs": {...}}')
        own = fields.get("celery", {})
        args = fields.get("args", [])
        kwargs = fields.get("kwargs", {})
        if accepted is not None and (kind := own.get("content_type", _JSON)) not in accepted:
            raise ContentDisallowed(f"the job's format {kind!r} is not in accept_content")
        metadata = [own.get("headers", {}), own.get("properties", {})]
        headers, properties = typed_json.loads(json.dumps(metadata)) if b'"__type__"' in payload else metadata
        headers = {"task": task, "id": id, "retries": 0, **headers}
        properties.setdefault("delivery_info", {"exchange": "", "routing_key": queue})
        if "body" in own:
            if (args, kwargs) != (headers.get("argsrepr"), headers.get("kwargsrepr")):
                raise ValueError("its arguments were edited, but they are masked or not JSON, and so only for display")
            body = base64.b64decode(own["body"])
            return cls(headers, properties, body, own["content_type"], own["content_encoding"], own["masked"])
        if not isinstance(args, list) or not isinstance(kwargs, dict):
            raise ValueError("args must be a list, and kwargs an object")
        return cls(headers, properties, json.dumps([args, kwargs, own.get("canvas", {})]).encode())

    def encode(self) -> bytes:
        own: Fields = {"headers": self.headers, "properties": self.properties}
        if self.content_type == _JSON and not self.is_masked and not self.headers.get("compression"):
            args, kwargs, own["canvas"] = json.loads(self.body)
        else:
            args = self.headers.get("argsrepr")
            kwargs = self.headers.get("kwargsrepr")
            own |= {"content_type": self.content_type, "content_encoding": self.content_encoding}
            own |= {"masked": self.is_masked, "body": base64.b64encode(self.body).decode()}
        fields = {"args": args, "kwargs": kwargs, "celery": own}
        text: str = typed_json.dumps(fields, ensure_ascii=False, separators=(",", ":"))
        # Python's escape for a lone surrogate is also that of JSON.
        return text.encode(errors="backslashreplace")

    def due_at(self, zone: tzinfo) -> datetime | None:
        """A job that expires before its ETA is due at its expiry, so that it is reported as revoked then."""
        if not self.headers.get("eta"):
            return None
        given = filter(None, (self.headers["eta"], self.headers.get("expires")))
        times: list[datetime] = [maybe_make_aware(maybe_iso8601(time), zone).astimezone(UTC) for time in given]
        return min(times)


@dataclass
class Send:
    """A job that is ready to be published."""

    topic: str
    envelope: Envelope
    priority: int
    due_at: datetime | None
    own: Fields = field(default_factory=dict)
    """The option `millpond` of `apply_async`."""

    def options(self, prefix: str) -> SendOptions:
        if unknown := self.own.keys() - _OWN_OPTIONS:
            raise TypeError(f"the option millpond has no {min(unknown)!r}, only {', '.join(_OWN_OPTIONS)}")
        given = self.envelope.headers
        task = given["task"]
        id = str(given["id"])
        headers = {name: given[name] for name in _TRACE_HEADERS if isinstance(given.get(name), str)}
        headers |= {**self.own.get("headers", {}), TASK_HEADER: task, ID_HEADER: id}
        if prefix:
            headers[PREFIX_HEADER] = prefix
        if limit_s := (given.get("timelimit") or [None])[0]:
            headers[TIMEOUT_HEADER] = str(round(1000 * backstop_s(limit_s)))
        claim = self.own.get("idempotency_key")
        return {
            "key": self.own.get("key", id),
            "headers": headers,
            "priority": self.priority,
            "at": self.due_at,
            "idempotency_key": None if claim is None else stored_key(claim, task),
        }


def label_of(message: Fields) -> str:
    """Returns a job's task and Celery ID, quoted for the log."""
    content = Content(message)
    return repr(f"{content.task}[{content.headers.get(ID_HEADER, message['id'])}]")


def backstop_s(time_limit_s: float | None) -> float:
    """Returns the processing timeout of a job. It ends one that has not stopped at its hard time limit."""
    return min(float(time_limit_s) + _BACKSTOP_DELAY_S, LEASE_S_MAX) if time_limit_s else LEASE_S_MAX


def priority_of(given: Any, rabbitmq_max: int | None) -> int:
    """Returns Millpond's priority, of which 9 goes first. Redis serves 0 first, and RabbitMQ a queue's maximum."""
    priority = min(max(int(given or 0), 0), rabbitmq_max or 9)
    return int(priority * 9 / max(rabbitmq_max, 9) + 0.5) if rabbitmq_max else 9 - priority
