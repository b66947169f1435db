"""The list of recent revocations, which is a topic that every worker process follows.

`revoke` cancels the jobs that exist. The list also covers those that are sent later, such as a chain's next step, and
tells a running job to stop. Its limits are those of Celery's own list.
"""

import json
import math
import threading
import time
from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime
from signal import Signals
from typing import Any, NamedTuple

from celery.utils.functional import maybe_list

from .._app import App
from .._clock import now
from .._errors import UNKNOWN_TOPIC, Refused, Unavailable
from .._http import log, topic_path
from .._messages import Fields, read_bytes
from .._topic import Topic
from ._broker import Broker

POLL_S = 1.0
SOFT_SIGNAL = Signals.__members__.get("SIGUSR1")
"""Raises `SoftTimeLimitExceeded` in a job. Windows lacks it."""
_TOPIC = "celery.revoked"
_LIFE_S = 3 * 3600
_ENTRIES_MAX = 50_000
_PAGE = 1_000
_TIMEOUT_S = 2.0


class Revocation(NamedTuple):
    ends_at: float
    signal: int | None
    """The signal for a running job, or None if that may finish."""


def declare(app: App, broker: Broker) -> Topic[Any]:
    name = broker.topic_name(_TOPIC)
    return app.topic(name, ttl=_LIFE_S, retention=_LIFE_S, max_messages=_ENTRIES_MAX, on_limit="drop")


def marks_of(ids: Iterable[object], stamps: Mapping[str, Any]) -> Iterator[str]:
    """Yields the names under which the list has these IDs and stamps."""
    yield from (f"id {id}" for id in ids)
    for name, values in stamps.items():
        yield from (f"stamp {json.dumps([name, value], default=str)}" for value in maybe_list(values) or ())


def add(broker: Broker, marks: Iterable[str], signal: int | None) -> None:
    declare(broker.app, broker).send_many([{"mark": mark, "signal": signal} for mark in marks])


class Revocations:
    """One process's copy of the list. While the broker is down, it stays as it is."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._path = f"{topic_path(broker.topic_name(_TOPIC))}/messages"
        self._entries: dict[str, Revocation] = {}
        self._last: Fields | None = None
        self._read_at = self._stale_at = -math.inf
        self._has_warned = False
        self._lock = threading.Lock()

    def find(self, headers: Fields, since: float) -> Revocation | None:
        """Returns a job's revocation, if that was made before the Unix time `since` or over `POLL_S` ago."""
        with self._lock:
            if self._read_at <= since or now() >= self._stale_at:
                self._refresh()
            marks = marks_of([headers["id"]], headers.get("stamps") or {})
            found = [entry for mark in marks if (entry := self._entries.get(mark)) and entry.ends_at > time.time()]
        return max(found, key=lambda entry: entry.ends_at, default=None)

    def _refresh(self) -> None:
        self._read_at = time.time()
        try:
            while self._read_page():
                pass
            self._has_warned = False
        except (Refused, Unavailable) as error:
            if error.code != UNKNOWN_TOPIC and not self._has_warned:
                self._has_warned = True
                log.warning("cannot read the revocations, so a revoked job may run: %s", error)
        self._stale_at = now() + POLL_S

    def _read_page(self) -> bool:
        """Returns whether more follow. It reads the last entry again, because a restore may reuse its offset."""
        query = {"from": self._last["offset"] if self._last else 0, "limit": _PAGE}
        page = self._broker.get(self._path, query, retry=False, timeout_s=_TIMEOUT_S)
        messages = page["messages"]
        if self._last and (not messages or messages.pop(0) != self._last):
            self._last = None
            return True
        for message in messages:
            self._last = message
            self._remember(message)
        return bool(messages and page["more"])

    def _remember(self, message: Fields) -> None:
        try:
            entry = json.loads(read_bytes(message, "payload"))
            ends_at = datetime.fromisoformat(message["published_at"]).timestamp() + _LIFE_S
            self._entries.pop(entry["mark"], None)
            self._entries[entry["mark"]] = Revocation(ends_at, entry["signal"])
        except (ValueError, KeyError, TypeError):
            log.warning("offset %d of %s is not a revocation", message["offset"], _TOPIC)
        if len(self._entries) > _ENTRIES_MAX:
            del self._entries[next(iter(self._entries))]
