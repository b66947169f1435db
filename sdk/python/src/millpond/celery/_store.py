"""Keeps values under keys in a topic that nothing consumes.

The broker has an index from an idempotency key to its last message, but takes a second message with that key for a
repeat during the topic's window. So each key has several slots. A write takes any that is free, and the value is the
message with the highest offset. An empty message is a deletion.
"""

import hashlib
import itertools
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, field

from .._app import App
from .._clock import now
from .._errors import Error, Refused
from .._http import log, topic_path
from .._messages import Fields, read_bytes
from .._topic import Topic
from ._broker import Broker

_SLOTS = 8
_WINDOW_S = 1
_LOOKUPS_MAX = 1_000
_PAUSE_S = 0.1
_BUSY_S_MAX = 30.0
_PACE_S = 0.25
_LIFE_S_MAX = 3650 * 86_400


@dataclass
class _Paced:
    value: bytes | None = None
    """The value that has yet to be written."""
    lock: threading.Lock = field(default_factory=threading.Lock)
    is_over: bool = False


class Store:
    def __init__(self, broker: Broker, name: str, life_s: float | None) -> None:
        self.broker = broker
        self._name = name
        self._life_s = min(max(life_s or _LIFE_S_MAX, _WINDOW_S), _LIFE_S_MAX)
        self._topic = self.declare(broker.app)
        self._turns = itertools.count()
        self._paced: dict[bytes, _Paced] = {}

    def declare(self, app: App) -> Topic[bytes]:
        limits: Fields = {"ttl": self._life_s, "retention": self._life_s}
        return app.topic(self.broker.topic_name(self._name), bytes, idempotency_window=_WINDOW_S, **limits)

    def read(self, keys: Sequence[bytes]) -> list[bytes | None]:
        step = _LOOKUPS_MAX // _SLOTS
        offsets = [offset for start in range(0, len(keys), step) for offset in self._locate(keys[start : start + step])]
        return [self._unwritten(key) or self._value_at(offset) for key, offset in zip(keys, offsets, strict=True)]

    def write(self, key: bytes, value: bytes) -> None:
        """Returns when the value is durable."""
        if paced := self._paced.get(key):
            with paced.lock:
                paced.value = None
        self._publish(key, value)

    def write_paced(self, key: bytes, value: bytes) -> None:
        """Is `write` for progress. Of the values that follow within `_PACE_S`, only the last is written, after that."""
        if paced := self._paced.get(key):
            with paced.lock:
                if not paced.is_over:
                    paced.value = value
                    return
        self._publish(key, value)
        paced = self._paced[key] = _Paced()
        threading.Thread(target=self._follow_up, args=(key, paced), name="millpond progress").start()

    def _follow_up(self, key: bytes, paced: _Paced) -> None:
        while not paced.is_over:
            time.sleep(_PACE_S)
            with paced.lock:
                if paced.value is None:
                    paced.is_over = True
                    self._paced.pop(key, None)
                    continue
                try:
                    self._publish(key, paced.value)
                except (Error, ValueError) as error:
                    log.warning("cannot store the state %s: %s", key.decode(errors="replace"), error)
                paced.value = None

    def _unwritten(self, key: bytes) -> bytes | None:
        return paced.value if (paced := self._paced.get(key)) else None

    def _publish(self, key: bytes, value: bytes) -> None:
        slots = _slots_of(key)
        deadline = now() + _BUSY_S_MAX
        while now() < deadline:
            for _ in slots:
                if not self._topic.send(value, idempotency_key=slots[next(self._turns) % _SLOTS]).duplicate:
                    return
            time.sleep(_PAUSE_S)
        remedy = f"millpond topic update {self._topic.name} --idempotency-window {_WINDOW_S}s"
        raise Error(f"cannot store a result, because the broker takes it for a repeat; run `{remedy}`")

    def _locate(self, keys: Sequence[bytes]) -> list[int]:
        """Returns the offset of each key's value, or -1."""
        sought = [{"topic": self._topic.name, "idempotency_key": slot} for key in keys for slot in _slots_of(key)]
        offsets = [-1] * len(keys)
        for result in self.broker.post("/v1/messages/state", {"messages": sought})["results"]:
            if error := result.get("error"):
                raise Refused(error["message"], result["status"], error["code"])
            if (offset := result["message"]["offset"]) is not None:
                index = result["index"] // _SLOTS
                offsets[index] = max(offsets[index], offset)
        return offsets

    def _value_at(self, offset: int) -> bytes | None:
        if offset < 0:
            return None
        found = self.broker.get(f"{topic_path(self._topic.name)}/messages", {"from": offset, "limit": 1})["messages"]
        if not found or found[0]["offset"] != offset:
            return None
        if found[0].get("damaged"):
            raise Error(f"the result at offset {offset} of {self._topic.name} is corrupt")
        return read_bytes(found[0], "payload") or None


def _slots_of(key: bytes) -> list[str]:
    # A task's ID may be longer than an idempotency key.
    digest = hashlib.blake2b(key, digest_size=16).hexdigest()
    return [f"{digest}.{slot}" for slot in range(_SLOTS)]
