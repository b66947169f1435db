"""Runs a request to one cluster while its caller also waits for others.

Each cluster has its own few threads, so one that hangs holds up no other. A caller cancels the calls that it no longer
needs, so at most one waits for each caller. Unlike an executor's, these threads do not delay an exit.
"""

import math
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

from ._client import Client
from ._clock import now
from ._crew import NoThread

T = TypeVar("T")

_THREADS_PER_CLUSTER_MAX = 8


def submit(client: Client, call: Callable[[], T]) -> Future[T]:
    return _pool_of(client).submit(call)


def succeeded_at(client: Client) -> float:
    """Returns when a call last succeeded, which distinguishes a long queue from a silent cluster."""
    return _pool_of(client).succeeded_at


def _pool_of(client: Client) -> "_Pool":
    # A forked process has none of its parent's threads.
    return _pools.setdefault(client, {}).setdefault(os.getpid(), _Pool())


class _Pool:
    def __init__(self) -> None:
        self.succeeded_at = -math.inf
        self._lock = threading.Lock()
        self._waiting: dict[Future[Any], Callable[[], Any]] = {}
        self._threads = 0

    def submit(self, call: Callable[[], T]) -> Future[T]:
        future = Future[T]()
        future.add_done_callback(self._forget)
        with self._lock:
            if self._threads < _THREADS_PER_CLUSTER_MAX:
                try:
                    threading.Thread(target=self._run, name="millpond clusters", daemon=True).start()
                except RuntimeError as error:
                    raise NoThread(*error.args) from error
                self._threads += 1
            self._waiting[future] = call
        return future

    def _forget(self, future: Future[Any]) -> None:
        with self._lock:
            self._waiting.pop(future, None)

    def _run(self) -> None:
        while True:
            with self._lock:
                if not self._waiting:
                    self._threads -= 1
                    return
                call = self._waiting.pop(future := next(iter(self._waiting)))
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(call())
                    self.succeeded_at = now()
                except Exception as error:
                    future.set_exception(error)


_pools: WeakKeyDictionary[Client, dict[int, _Pool]] = WeakKeyDictionary()
