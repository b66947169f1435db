"""Finds the writes that a step has made through SQLAlchemy and has not committed.

A rollback would undo them, but a retry would skip the step. They are either statements in a transaction that is still
open, or changes that a session has not flushed. Changes from before the step are not its own, even if it flushes them.
SQLAlchemy is never imported here.
"""

import asyncio
import re
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

_WRITE = re.compile(r"\s*(insert|update|delete|merge|replace)\b", re.IGNORECASE)

_step_writes: ContextVar["StepWrites | None"] = ContextVar("millpond_writes", default=None)
_sessions: WeakKeyDictionary[object, WeakSet[Any]] = WeakKeyDictionary()
"""The sessions that each task or thread has used. No event reports a change to an object, so steps look at these."""
_watched: set[str] = set()
_lock = threading.Lock()


class StepWrites:
    def __init__(self, *, is_test: bool) -> None:
        self.is_test = is_test
        self.transactions: set[Any] = set()
        self.earlier = {session: _unflushed(session) for session in _own_sessions()}
        self.only_earlier: set[Any] = set()
        """The sessions whose flush began without a change of this step. A flush may change further objects itself."""

    def are_uncommitted(self) -> bool:
        return any(one.is_active for one in list(self.transactions)) or any(map(self.has_changed, _own_sessions()))

    def has_changed(self, session: Any) -> bool:
        return bool(_unflushed(session).keys() - self.earlier.get(session, {}).keys())


@contextmanager
def recording_writes(*, is_test: bool) -> Iterator[StepWrites]:
    watch_sqlalchemy()
    outer = _step_writes.get()
    writes = StepWrites(is_test=is_test)
    _step_writes.set(writes)
    try:
        yield writes
    finally:
        _step_writes.set(outer)


def watch_sqlalchemy() -> None:
    """Adds the listeners once the application has imported SQLAlchemy. A job's sessions may precede its steps."""
    with _lock:
        for module, target, listeners in (
            ("sqlalchemy", "Engine", {"after_cursor_execute": _note_statement}),
            ("sqlalchemy.orm", "Session", _SESSION_LISTENERS),
        ):
            if module not in _watched and (kind := getattr(sys.modules.get(module), target, None)):
                _watched.add(module)
                for event, listener in listeners.items():
                    sys.modules["sqlalchemy.event"].listen(kind, event, listener, insert=event == "before_flush")


def _note_statement(connection: Any, cursor: Any, statement: str, _values: object, context: Any, _many: bool) -> None:
    if not (writes := _step_writes.get()):
        return
    has_changed_rows = cursor.description is None and cursor.rowcount > 0
    if not (has_changed_rows or getattr(context, "is_crud", False) or _WRITE.match(statement)):
        return
    flushes_earlier = any(session._flushing for session in list(writes.only_earlier))
    if not flushes_earlier and not _autocommits(connection) and (transaction := connection.get_transaction()):
        writes.transactions.add(transaction)


def _note_session(session: Any, _: object) -> None:
    _own_sessions().add(session)


def _note_flush_start(session: Any, *_: object) -> None:
    """Runs before the application's listeners, whose changes are part of the flush."""
    if writes := _step_writes.get():
        writes.only_earlier.discard(session)
        if not writes.has_changed(session):
            writes.only_earlier.add(session)


def _note_flush(session: Any, _: object) -> None:
    if writes := _step_writes.get():
        writes.only_earlier.discard(session)
        writes.earlier.pop(session, None)


def _note_commit(session: Any) -> None:
    # A test's session often joins an outer transaction, which its commit leaves open.
    if (writes := _step_writes.get()) and writes.is_test and not session.in_nested_transaction():
        writes.transactions.clear()


_SESSION_LISTENERS = {
    "after_transaction_create": _note_session,
    "after_attach": _note_session,
    "before_flush": _note_flush_start,
    "after_flush_postexec": _note_flush,
    "after_commit": _note_commit,
}


def _own_sessions() -> WeakSet[Any]:
    task = asyncio.current_task() if asyncio._get_running_loop() else None
    return _sessions.setdefault(task or threading.current_thread(), WeakSet())


def _unflushed(session: Any) -> dict[object, object]:
    """Has an entry for each changed object and each new value of its columns. It keeps them alive, for their `id`."""
    changes: dict[object, object] = {}
    for one in (*session.new, *session.deleted, *filter(session.is_modified, session.dirty)):
        changes[id(one)] = one
        state = sys.modules["sqlalchemy"].inspect(one)
        for name in state.committed_state.keys() & state.mapper.column_attrs.keys():
            value = state.dict.get(name)
            changes[id(one), name, id(value)] = value
    return changes


def _autocommits(connection: Any) -> bool:
    driver = connection.connection.driver_connection
    if connection.dialect.name == "sqlite":
        return not getattr(driver, "in_transaction", True)
    return getattr(driver, "autocommit", None) is True or bool(connection._is_autocommit_isolation())
