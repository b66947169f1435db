"""The result backend `millpond://`.

Celery's states belong to an ID, which may have several jobs or none, as for a later step of a chain that has failed. So
they are kept in a topic of their own. A job's progress and result in the console are copies.

The members of a chord also write their results to a second topic, which keeps them longer and even if they are ignored.
Only Celery's task `celery.chord_unlock` reads those.
"""

import json
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache, lru_cache
from typing import Any

from celery import states
from celery._state import get_current_task
from celery.backends.base import KeyValueStoreBackend
from celery.exceptions import TimeoutError
from kombu.utils import json as typed_json
from kombu.utils.encoding import ensure_bytes
from kombu.utils.url import maybe_sanitize_url

from .._clock import now
from .._errors import Refused, SendError, Unavailable
from .._http import log
from .._job import running_job
from .._messages import Fields
from .._reports import PROGRESS_BYTES_MAX, checked
from ._broker import Broker, Unsupported, urls_in
from ._envelope import ID_HEADER
from ._store import Store

_FIRST_PAUSE_S = 0.005
_STORES_MAX = 32
_CHORD_GRACE_S = 7 * 86_400


class Backend(KeyValueStoreBackend):
    supports_autoexpire = supports_native_join = supports_result_compression = True
    _last_joined: str | None = None

    @property
    def store(self) -> Store:
        return self._store_named("celery.results", self.expires)

    @property
    def chord_store(self) -> Store:
        stated = self.app.conf.get("result_chord_expires")
        life_s = self.expires and self.expires + _CHORD_GRACE_S if stated is None else self.prepare_expires(stated)
        return self._store_named("celery.chords", life_s)

    def as_uri(self, include_password: bool = False) -> str:
        """Celery can hide the password only in a single URL."""
        return ";".join(
            url if include_password else maybe_sanitize_url(url) for url in urls_in(self.url or "millpond://")
        )

    def get(self, key: bytes) -> bytes | None:
        return self.mget([ensure_bytes(key)])[0]

    def mget(self, keys: Sequence[bytes]) -> list[bytes | None]:
        parts = self._chord_parts(keys)
        others = iter(self.store.read([key for key, part in zip(keys, parts, strict=True) if not part]))
        return [part or next(others) for part in parts]

    def set(self, key: bytes, value: str | bytes) -> None:
        self.store.write(ensure_bytes(key), ensure_bytes(value))

    def delete(self, key: bytes) -> None:
        self.set(key, b"")

    def get_many(self, *arguments: Any, **options: Any) -> Iterator[tuple[str, Fields]]:
        for id, meta in super().get_many(*arguments, **options):
            self._last_joined = id
            yield id, meta

    def is_cached(self, task_id: str) -> bool:
        """A chord's error names the failed member only if that is cached, and by default Celery caches nothing."""
        return task_id == self._last_joined or bool(super().is_cached(task_id))

    def on_chord_part_return(self, request: Any, state: str, result: object, **_: object) -> None:
        if request.group and request.id:
            meta = {"task_id": request.id, "status": state, "result": self.encode_result(result, state)}
            value = ensure_bytes(self.encode(meta | {"traceback": None, "children": []}))
            with _unless_forbidden():
                self.chord_store.write(ensure_bytes(request.group) + self.get_key_for_task(request.id), value)

    def add_to_chord(self, chord_id: str, result: object) -> None:
        raise Unsupported("the result backend millpond:// has no add_to_chord; use Task.replace, or Redis for results")

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        return isinstance(exc, Unavailable) or (isinstance(exc, SendError) and exc.retriable)

    def wait_for_pending(
        self,
        result: Any,
        timeout: float | None = None,
        interval: float | None = 0.5,
        on_message: Callable[[Fields], object] | None = None,
        on_interval: Callable[[], object] | None = None,
        callback: object = None,
        propagate: bool = True,
        **_: object,
    ) -> Any:
        """Polls often at first, so that a short job does not cost a whole `interval`."""
        started_at = now()
        pause_s = _FIRST_PAUSE_S
        seen = None
        while True:
            meta = self.get_task_meta(result.id)
            if on_message and meta["status"] != states.PENDING and seen != (seen := repr(meta)):
                on_message(meta)
            if meta["status"] in states.READY_STATES:
                result._maybe_set_cache(meta)
                return result.maybe_throw(propagate=propagate, callback=callback)
            if on_interval:
                on_interval()
            if (left_s := pause_s if timeout is None else started_at + timeout - now()) <= 0:
                raise TimeoutError("The operation timed out.")
            time.sleep(min(pause_s, left_s))
            pause_s = min(1.5 * pause_s, interval or 0.5)

    def _store_named(self, name: str, life_s: float | None) -> Store:
        conf = self.app.conf
        # Without an address of its own, it uses the broker's.
        urls = urls_in(conf.broker_write_url) if self.url in (None, "millpond://") else urls_in(self.url)
        return _store(Broker.at(urls or ["millpond://"], conf.broker_transport_options), name, life_s, os.getpid())

    def _chord_parts(self, keys: Sequence[bytes]) -> list[bytes | None]:
        if (task := get_current_task()) and task.name == "celery.chord_unlock" and task.request.args:
            with _unless_forbidden():
                return self.chord_store.read([ensure_bytes(task.request.args[0]) + key for key in keys])
        return [None] * len(keys)

    def _store_result(self, task_id: str, result: Any, state: str, *arguments: Any, **options: Any) -> Any:
        if state not in states.READY_STATES and (job := running_job.get()) and job.headers.get(ID_HEADER) == task_id:
            job.progress(for_console({"state": state, "meta": result}, PROGRESS_BYTES_MAX) or {"state": state})
        return super()._store_result(task_id, result, state, *arguments, **options)

    def _set_with_state(self, key: bytes, value: str | bytes, state: str) -> None:
        is_progress = state not in (*states.READY_STATES, states.RETRY)
        (self.store.write_paced if is_progress else self.store.write)(key, ensure_bytes(value))


def for_console(value: object, bytes_max: int) -> Any:
    """Returns the JSON form of a value, or None if it has none of this size."""
    with suppress(TypeError, ValueError, RecursionError):
        return checked(json.loads(typed_json.dumps(value)), bytes_max)
    return None


@contextmanager
def _unless_forbidden() -> Iterator[None]:
    """A token may list its topics one by one, and lack that of the chords."""
    try:
        yield
    except (Refused, SendError) as error:
        if error.status != 403:
            raise
        _warn_of_chords()


@cache
def _warn_of_chords() -> None:
    log.warning("the token may not use the topic celery.chords, so a chord needs the stored results of its members")


@lru_cache(_STORES_MAX)
def _store(broker: Broker, name: str, life_s: float | None, _pid: int) -> Store:
    """Celery has a backend for each thread. Those of one process share their unwritten progress."""
    return Store(broker, name, life_s)
