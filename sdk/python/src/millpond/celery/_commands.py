"""Sends remote control commands to Celery's own workers, and checks there who has sent them.

Any token that sends jobs may also publish to the topic of commands. So a command that does more than report needs an
approval: a message with the command's digest as its idempotency key, which has been cancelled. Only `admin` can cancel.
A copy of an approved command is void, because a worker has either seen the original, or started after the offset in it.
"""

import hashlib
import time
from collections import deque

from kombu.utils import json as typed_json

from .._app import App
from .._messages import Fields
from . import _bus
from ._broker import Broker

_REPORTS = (
    *("active", "active_queues", "clock", "heartbeat", "ping", "query_task", "registered", "reserved", "revoked"),
    *("scheduled", "stats", "dump_active", "dump_reserved", "dump_revoked", "dump_schedule", "dump_tasks"),
)
_APPROVALS = "celery.bus.approvals"
_SUBSCRIPTION = "admin"
_SEEN_MAX = 100_000


def declare(app: App, broker: Broker) -> None:
    description = "Has no consumer. The sender of a Celery command cancels a message here to prove that it has admin."
    approvals = _bus.declare(app, broker, _APPROVALS)
    approvals.handler(_SUBSCRIPTION, drop_expired=True, description=description)(lambda job: None)


def is_report(command: Fields) -> bool:
    """Returns whether it needs no approval."""
    match command:
        # This reads any attribute of the tasks, such as a password.
        case {"arguments": {"taskinfoitems": attributes}} if attributes:
            return False
    # A regular expression could keep the worker busy for ever.
    return command.get("method") in _REPORTS and command.get("matcher") in (None, "glob")


def send(broker: Broker, command: Fields, message: Fields) -> _bus.Reader | None:
    """Returns a reader for the replies, if the command asks for any and a worker may be listening."""
    if (end := _bus.end_of(broker, _bus.COMMANDS)) is None:
        return None
    if is_report(command):
        payload = typed_json.dumps(message)
    else:
        _approve(broker, payload := typed_json.dumps(message | {"approved_from": end}))
    replies = _bus.Reader(broker, _bus.REPLIES) if command.get("ticket") else None
    _bus.publish(broker, _bus.COMMANDS, [payload])
    return replies


class Listener:
    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._reader = _bus.Reader(broker, _bus.COMMANDS)
        self._unchecked: deque[tuple[bytes, Fields]] = deque()
        self._read_at = 0.0
        self._seen: dict[str, None] = {}

    def next(self) -> tuple[bytes, bool, float]:
        """Waits for a command, and returns it with its approval and the Unix time of its read. An error loses none."""
        while not self._unchecked:
            self._unchecked.extend(self._reader.read(_bus.WAIT_S_MAX))
            self._read_at = time.time()
        is_approved = self._is_approved(*self._unchecked[0])
        return self._unchecked.popleft()[0], is_approved, self._read_at

    def _is_approved(self, payload: bytes, message: Fields) -> bool:
        first = message.get("approved_from")
        digest = _digest(payload)
        if not isinstance(first, int) or first < self._reader.start or digest in self._seen:
            return False
        sought = {
            "topic": self._broker.topic_name(_APPROVALS),
            "subscription": _SUBSCRIPTION,
            "idempotency_key": digest,
        }
        if self._broker.get("/v1/messages/state", sought)["state"] != "cancelled":
            return False
        self._seen[digest] = None
        if len(self._seen) > _SEEN_MAX:
            del self._seen[next(iter(self._seen))]
        return True


def _approve(broker: Broker, payload: str) -> None:
    # With the delay, one that cannot be cancelled expires without ever looking like a backlog.
    approval = {"payload": "", "idempotency_key": _digest(payload.encode()), "delay_ms": 1000 * (_bus.LIFE_S - 5)}
    _bus.cancel(broker, _APPROVALS, _SUBSCRIPTION, _bus.store(broker, _APPROVALS, [approval]))


def _digest(payload: bytes) -> str:
    return hashlib.sha256(payload).hexdigest()
