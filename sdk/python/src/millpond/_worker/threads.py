"""A worker's threads. They are daemons, unlike those of ThreadPoolExecutor, so a process can exit while one hangs."""

import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TypeAlias

from .green_threads import new_queue

Call: TypeAlias = Callable[[], object]


class Threads:
    """Starts threads, and keeps the first error that ends one of them."""

    def __init__(self) -> None:
        self.error: Exception | None = None

    def start(self, name: str, target: Call) -> threading.Thread:
        thread = threading.Thread(target=self.guard, args=(target,), name=f"millpond {name}", daemon=True)
        thread.start()
        return thread

    def guard(self, target: Call) -> None:
        try:
            target()
        except Exception as error:
            self.error = self.error or error


class Pool:
    """Runs each call at once, on an idle thread or a new one. Its callers limit the number of calls."""

    def __init__(self, name: str) -> None:
        self._name = f"millpond {name}"
        self._calls = new_queue()
        self._idle: list[None] = []
        """An entry for each idle thread. Its operations are atomic."""

    def submit(self, call: Callable[[], Call | None]) -> None:
        """Runs `call`, and then the function that it returns, if any.

        The thread already counts as idle during that function, so work that it causes needs no further thread. This
        matters because applications keep a database connection per thread.
        """
        try:
            self._idle.pop()
        except IndexError:
            threading.Thread(target=self._run, name=self._name, daemon=True).start()
        self._calls.put(call)

    def close(self) -> None:
        """Ends each thread once its call has returned."""
        self._calls.put(None)

    def _run(self) -> None:
        while call := self._calls.get():
            afterwards = call()
            self._idle.append(None)
            if afterwards:
                afterwards()
            # An idle thread must not keep a large message alive.
            del call, afterwards
        self._calls.put(None)


class Quota:
    """Runs calls in their order on a limited number of a pool's threads."""

    def __init__(self, pool: Pool, threads_max: int) -> None:
        self._pool = pool
        self._free = threads_max
        self._waiting: deque[Call] = deque()
        self._lock = threading.Lock()

    def submit(self, call: Call) -> None:
        with self._lock:
            if self._free:
                self._pool.submit(partial(self._run, call))
                self._free -= 1
            else:
                self._waiting.append(call)

    def _run(self, call: Call) -> None:
        while True:
            call()
            with self._lock:
                if not self._waiting:
                    self._free += 1
                    return
                call = self._waiting.popleft()
