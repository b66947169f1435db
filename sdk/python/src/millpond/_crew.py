"""A limited number of threads, which start when there is work and end soon after it.

They are daemons, unlike those of ThreadPoolExecutor, so a process can exit during a request.
"""

import math
import sys
import threading
from collections.abc import Callable
from typing import TypeAlias

from ._clock import now

Work: TypeAlias = Callable[[], None]

_IDLE_S = 1.0


class NoThread(RuntimeError):
    """No thread can start, as while the interpreter exits."""


def blocks_greenlets() -> bool:
    """Returns whether a wait for another thread would stop the program's other greenlets."""
    if (gevent := sys.modules.get("gevent.monkey")) and gevent.is_module_patched("socket"):
        return not gevent.is_module_patched("threading")
    eventlet = sys.modules.get("eventlet.patcher")
    return bool(eventlet and eventlet.is_monkey_patched("socket") and not eventlet.is_monkey_patched("thread"))


class Crew:
    def __init__(
        self, name: str, size: int, lock: threading.Lock, due_at: Callable[[], float], claim: Callable[[], Work | None]
    ) -> None:
        """`due_at` returns when there is work, and `claim` then removes it. Both are called with `lock` held."""
        self._name = f"millpond {name}"
        self._size = size
        self._changed = threading.Condition(lock)
        self._due_at = due_at
        self._claim = claim
        self._threads: set[threading.Thread] = set()
        self._idle = 0
        self._is_waking = False
        """One thread wakes at a time, and wakes the next, so that work that arrives together is claimed together."""

    def wake(self) -> None:
        """Has a thread look for work, once the caller has released the lock."""
        if self._is_waking:
            return
        if self._idle:
            self._changed.notify()
            self._is_waking = True
        elif len(self._threads) < self._size:
            try:
                (thread := threading.Thread(target=self._run, name=self._name, daemon=True)).start()
            except RuntimeError as error:
                if self._threads:
                    return
                raise NoThread(*error.args) from error
            self._threads.add(thread)
            self._is_waking = True

    def _run(self) -> None:
        while work := self._wait_for_work():
            work()
            del work  # An idle thread must not keep a large message alive.

    def _wait_for_work(self) -> Work | None:
        ends_at = now() + _IDLE_S
        with self._changed:
            while True:
                self._is_waking = False
                due_at = self._due_at()
                time = now()
                if due_at <= time:
                    if work := self._claim():
                        if self._due_at() < math.inf:
                            self.wake()
                        return work
                elif due_at == math.inf and time >= ends_at:
                    self._threads.discard(threading.current_thread())
                    return None
                else:
                    self._idle += 1
                    self._changed.wait(min(due_at - time, _IDLE_S))
                    self._idle -= 1
