"""Fits a worker to the framework of its application, which so far means Django.

Django tidies up around each request. A worker serves none, so the same has to happen around each job. Django is
imported only if the application uses it.
"""

import importlib
import importlib.util
import os
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
    nullcontext,
)
from functools import cache
from types import ModuleType
from typing import Any, TypeVar
from weakref import WeakSet

from ._http import log

R = TypeVar("R")

_POOL_SIZE = 4  # The default of psycopg_pool.
_outer_blocks: set[object] = set()


def import_module(name: str) -> ModuleType:
    """Imports an application, and sets Django up if `DJANGO_SETTINGS_MODULE` is set.

    The module goes first, because it may load variables or extend the import path before it sets Django up itself.
    """
    try:
        module = importlib.import_module(name)
    except Exception as error:
        is_too_early = isinstance(error, getattr(sys.modules.get("django.core.exceptions"), "AppRegistryNotReady", ()))
        if not (is_too_early and _set_up_django()):
            raise
        return importlib.import_module(name)
    _set_up_django()
    return module


def finish_loading() -> None:
    """Runs Django's checks, as a management command does. They import the URLconf, and so receivers and tasks."""
    if not _uses_django() or not importlib.import_module("django.apps").apps.ready:
        return
    try:
        importlib.import_module("django.core.checks").run_checks()
    except Exception:
        log.warning("Django's checks have raised, so this worker may lack signal receivers and tasks", exc_info=True)


def in_project_time_zone(schedule: dict[str, Any]) -> dict[str, Any]:
    """Gives a cron schedule without a zone Django's `TIME_ZONE`. Call it once the application has loaded."""
    if "cron" not in schedule or "time_zone" in schedule or not _uses_django():
        return schedule
    zone = sys.modules["django.conf"].settings.TIME_ZONE
    return schedule if zone in (None, "", "UTC") else schedule | {"time_zone": str(zone)}


def job_scope() -> AbstractContextManager[None]:
    """Returns the context of a sync job, to be entered on its thread."""
    return _django_scope() if _uses_django() else nullcontext()


def async_job_scope() -> AbstractAsyncContextManager[None]:
    """Returns the context of an async job, to be entered in its task."""
    return _async_django_scope() if _uses_django() else nullcontext()


def connection_pools() -> dict[str, int]:
    """Returns the size of the connection pool of each of Django's PostgreSQL databases that has one."""
    databases = sys.modules["django.conf"].settings.DATABASES if _uses_django() else {}
    sizes = {}
    for alias, database in databases.items():
        if (pool := database.get("OPTIONS", {}).get("pool")) and "oracle" not in database["ENGINE"]:
            given = pool if isinstance(pool, dict) else {}
            sizes[alias] = int(given.get("max_size") or given.get("min_size", _POOL_SIZE))
    return sizes


def on_borrowed_thread(call: Callable[[], R]) -> R:
    """Runs `call`, and then returns the thread's pooled connections. No job's scope will end on this thread."""
    try:
        return call()
    finally:
        if (database := sys.modules.get("django.db")) and _uses_django():
            for connection in database.connections.all(initialized_only=True):
                is_pooled = connection.settings_dict["OPTIONS"].get("pool")
                if is_pooled and connection.autocommit and not connection.in_atomic_block:
                    with _tidying():
                        connection.close()


def is_in_transaction() -> bool:
    """Returns whether this thread is inside a transaction of Django, other than one around a test's jobs."""
    return any(not getattr(block, "_from_testcase", False) and block not in _outer_blocks for block in _atomic_blocks())


@contextmanager
def within_open_transactions() -> Iterator[None]:
    """Lets a test run jobs inside the transactions that this thread has open, as the eager mode does in a view."""
    blocks = set(_atomic_blocks()) - _outer_blocks
    _outer_blocks.update(blocks)
    try:
        yield
    finally:
        _outer_blocks.difference_update(blocks)


def django_bridge() -> Any:
    """Returns `asgiref.sync` in a project that has installed `millpond.django`, and otherwise None.

    Code that goes through it runs its queries on the caller's thread, and so within the transaction of a test.
    """
    return importlib.import_module("asgiref.sync") if "millpond.django" in sys.modules else None


def _atomic_blocks() -> list[object]:
    if not (database := sys.modules.get("django.db")) or not _uses_django():
        return []
    return [block for one in database.connections.all(initialized_only=True) for block in one.atomic_blocks]


def _set_up_django() -> bool:
    """Returns whether there was anything to do."""
    if not os.environ.get("DJANGO_SETTINGS_MODULE") or not importlib.util.find_spec("django"):
        return False
    import django.apps

    if django.apps.apps.loading:
        return False
    django.setup()
    return True


def _uses_django() -> bool:
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    return settings is not None and bool(settings.configured)


@contextmanager
def _django_scope() -> Iterator[None]:
    from django.db import connections

    _tracker().recheck_after_errors()
    for connection in connections.all(initialized_only=True):
        with _tidying():
            connection.close_if_unusable_or_obsolete()
        # Each thread has its own connection, so without a check a job could spend every attempt on another dead one.
        _check_before_next_use(connection)
    try:
        yield
    finally:
        for connection in connections.all(initialized_only=True):
            connection.queries_log.clear()
            if connection.in_atomic_block:
                # The job left a transaction open, and Django would never reconnect this object.
                del connections[connection.alias]
            with _tidying():
                connection.close_if_unusable_or_obsolete()
        _close_caches()


@asynccontextmanager
async def _async_django_scope() -> AsyncIterator[None]:
    from asgiref.sync import ThreadSensitiveContext, sync_to_async

    _tracker().recheck_after_errors()
    # As in an ASGI request, the job's queries get a thread of their own, so a slow one holds up no other job.
    async with ThreadSensitiveContext():
        try:
            yield
        finally:
            await sync_to_async(_leave_thread)()


def _leave_thread() -> None:
    from django.db import connections

    for connection in connections.all(initialized_only=True):
        # In Django's async tests, this is the test's thread and transaction.
        if not connection.in_atomic_block:
            with _tidying():
                connection.close()
    _close_caches()


def _close_caches() -> None:
    from django.core.cache import close_caches

    with _tidying():
        close_caches()


def _check_before_next_use(connection: Any) -> None:
    """Does what `CONN_HEALTH_CHECKS` does for a request. The check runs on the connection's own thread."""
    connection.health_check_enabled = True
    connection.health_check_done = False


@contextmanager
def _tidying() -> Iterator[None]:
    """Keeps an error in the clean-up from failing a job that has done its work."""
    try:
        yield
    except Exception:
        log.warning("cannot close one of Django's connections", exc_info=True)


class _ConnectionTracker:
    """Knows the connections of all threads, including those that jobs reach through `asyncio.to_thread` or a pool."""

    def __init__(self) -> None:
        from django.db.backends.signals import connection_created

        self._lock = threading.Lock()
        self._connections: WeakSet[Any] = WeakSet()
        connection_created.connect(self._add, weak=False)

    def recheck_after_errors(self) -> None:
        """Has every connection checked once one has failed, because a restart of the database breaks them all."""
        with self._lock:
            idle = [one for one in self._connections if one.connection is not None and one.autocommit]
        if any(connection.errors_occurred for connection in idle):
            for connection in idle:
                _check_before_next_use(connection)

    def _add(self, connection: Any, **_: object) -> None:
        with self._lock:
            self._connections.add(connection)


_tracker = cache(_ConnectionTracker)
