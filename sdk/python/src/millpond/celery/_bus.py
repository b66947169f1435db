"""Carries Celery's commands, replies and events, each in a topic that is limited in size and age.

A listener reads by offset from the topic's end, so it leaves nothing behind and sees nothing from before its start.
Such a read cannot wait, but the lookup of an idempotency key can. So each publish is followed by a wakeup, whose key
names its first offset. A lost wakeup only delays a listener until the end of its wait.

Celery's own worker creates the topics. Until then nothing listens, and messages are discarded.
"""

import json
import os
import threading
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any
from uuid import uuid4

from .._app import App
from .._clock import now
from .._errors import UNKNOWN_TOPIC, Error, Refused
from .._http import log, subscription_path, topic_path
from .._messages import Fields, read_bytes
from .._topic import Topic
from . import _unread
from ._broker import Broker

COMMANDS = "celery.bus.commands"
REPLIES = "celery.bus.replies"
EVENTS = "celery.bus.events"
LIFE_S = 300
TIMEOUT_S = 5.0
WAIT_S_MAX = 10.0
MESSAGE_BYTES_MAX = 4 << 20
MONITOR_INTERVAL_S = 5.0
"""A monitor asks for a heartbeat this often. Workers send none unless one does, because each costs a write."""

_WAKEUPS = "celery.bus.wakeups"
_TOPIC_BYTES_MAX = 64 << 20
_UNSENT_BYTES_MAX = 16 << 20
_BATCH_BYTES_MAX = 256 << 10
_PAGE = 500
_PAUSE_S = 0.1
_SENDERS_MAX = 32


def declare(app: App, broker: Broker, name: str) -> Topic[Any]:
    limits: Fields = {"ttl": LIFE_S, "retention": LIFE_S, "max_bytes": _TOPIC_BYTES_MAX, "on_limit": "drop"}
    return app.topic(broker.topic_name(name), idempotency_window=LIFE_S, **limits)


def declare_all(app: App, broker: Broker) -> None:
    for name in (_WAKEUPS, REPLIES, EVENTS, COMMANDS):
        # A lookup waits until its message is finished.
        _unread.keep_unread(app, declare(app, broker, name), must_finish=name == _WAKEUPS)


def prove_filter(broker: Broker) -> None:
    """Lets the filter of the wakeups match once. The broker takes one that never has for a mistake, and warns."""
    with suppress(Error):
        match = {"payload": "", "idempotency_key": "match", "headers": {_unread.HEADER: "1"}}
        cancel(broker, _WAKEUPS, _unread.SUBSCRIPTION, store(broker, _WAKEUPS, [match]))


def end_of(broker: Broker, name: str) -> int | None:
    """Returns the offset of the next message, or None if there is no such topic."""
    try:
        return int(broker.get(topic_path(broker.topic_name(name)), deadline=now() + TIMEOUT_S)["next_offset"])
    except Refused as error:
        if error.code != UNKNOWN_TOPIC:
            raise
        return None


def publish(broker: Broker, name: str, payloads: Sequence[str]) -> None:
    if (size := max(map(len, payloads))) > MESSAGE_BYTES_MAX:
        raise Error(f"a message for {name} has {size} bytes, but the limit is {MESSAGE_BYTES_MAX}")
    try:
        offset = store(broker, name, [{"payload": payload, "idempotency_key": uuid4().hex} for payload in payloads])
        store(broker, _WAKEUPS, [{"payload": "", "idempotency_key": f"{name} {offset}"}])
    except Refused as error:
        if error.code != UNKNOWN_TOPIC:
            raise


def store(broker: Broker, name: str, batch: list[Fields]) -> int:
    """Returns the first offset. Unlike a send, it creates no topic and does not wait out an outage."""
    path = f"{topic_path(broker.topic_name(name))}/messages/batch"
    return int(broker.post(path, batch, deadline=now() + TIMEOUT_S)["messages"][0]["offset"])


def cancel(broker: Broker, name: str, subscription: str, offset: int) -> None:
    path = f"{subscription_path(broker.topic_name(name), subscription)}/messages/edit"
    broker.post(path, {"action": "cancel", "offsets": [offset]}, deadline=now() + TIMEOUT_S)


class Reader:
    def __init__(self, broker: Broker, name: str) -> None:
        self._broker = broker
        self._name = name
        self.start = self._next = end_of(broker, name) or 0

    def read(self, wait_s: float) -> list[tuple[bytes, Fields]]:
        """Returns the next messages, as stored and decoded. It may return none before the end of the wait."""
        if not (page := self._page()):
            was_woken = self._wait(min(wait_s, WAIT_S_MAX))
            if not (page := self._page()):
                # A restore or a deletion moves the end back, and may leave wakeups for later offsets.
                if (end := end_of(self._broker, self._name) or 0) < self._next:
                    self.start = self._next = end
                elif was_woken:
                    threading.Event().wait(min(wait_s, _PAUSE_S))
        return list(self._decoded(page))

    def _page(self) -> list[Fields]:
        path = f"{topic_path(self._broker.topic_name(self._name))}/messages"
        query = {"from": self._next, "limit": _PAGE}
        try:
            page = self._broker.get(path, query, deadline=now() + TIMEOUT_S)
        except Refused as error:
            if error.code != UNKNOWN_TOPIC:
                raise
            return []
        self._next = max(self._next, page["next"])
        return list(page["messages"])

    def _wait(self, wait_s: float) -> bool:
        sought = {"topic": self._broker.topic_name(_WAKEUPS), "idempotency_key": f"{self._name} {self._next}"}
        request = {"messages": [sought], "wait_ms": max(round(1000 * wait_s), 1)}
        limit_s = wait_s + TIMEOUT_S
        response = self._broker.post("/v1/messages/state", request, deadline=now() + limit_s, timeout_s=limit_s)
        return bool(response["results"])

    def _decoded(self, page: list[Fields]) -> Iterator[tuple[bytes, Fields]]:
        for stored in page:
            message: Any = None
            with suppress(ValueError, KeyError, RecursionError):
                payload = read_bytes(stored, "payload")
                message = json.loads(payload)
            match message:
                case {
                    "body": str(),
                    "headers": dict(),
                    "properties": {"delivery_tag": str(), "delivery_info": {"exchange": str(), "routing_key": str()}},
                }:
                    yield payload, message
                case _:
                    log.warning("offset %d of %s is not a message of Celery", stored["offset"], self._name)


def send_event(broker: Broker, payload: str) -> None:
    """Publishes in the background, so that monitoring neither slows nor fails a job."""
    _event_sender(broker, os.getpid()).add(payload)


class _EventSender:
    """Its thread runs only while there are events, so a process that exits sends its last ones."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._lock = threading.Lock()
        self._unsent: deque[str] = deque()
        self._bytes = 0
        self._is_running = self._has_warned = False

    def add(self, payload: str) -> None:
        with self._lock:
            if len(payload) > MESSAGE_BYTES_MAX or self._bytes + len(payload) > _UNSENT_BYTES_MAX:
                return self._warn("they are too large, or too many are waiting")
            self._unsent.append(payload)
            self._bytes += len(payload)
            if not self._is_running:
                threading.Thread(target=self._run, name="millpond events", daemon=False).start()
                self._is_running = True

    def _run(self) -> None:
        while batch := self._take():
            try:
                publish(self._broker, EVENTS, batch)
                self._has_warned = False
            except Error as error:
                self._warn(error)
                with self._lock:
                    self._unsent.clear()
                    self._bytes = 0
            if self._bytes < _BATCH_BYTES_MAX:
                threading.Event().wait(_PAUSE_S)

    def _take(self) -> list[str]:
        with self._lock:
            batch: list[str] = []
            floor = self._bytes - _BATCH_BYTES_MAX
            while self._unsent and self._bytes > floor and len(batch) < _PAGE:
                batch.append(self._unsent.popleft())
                self._bytes -= len(batch[-1])
            self._is_running = bool(batch)
            return batch

    def _warn(self, cause: object) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning("discarding events of Celery: %s", cause)


@lru_cache(_SENDERS_MAX)
def _event_sender(broker: Broker, _pid: int) -> _EventSender:
    return _EventSender(broker)
