"""Shares a child's main thread between its event loop and the sync code of `--one-job-per-process`.

The loop has the thread unless a sync call needs it. During that call the loop runs on another thread, because the call
may wait for a coroutine, and the application's background tasks must go on.
"""

import asyncio
import contextvars
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from queue import SimpleQueue

from .job_threads import allow_waking_main_thread
from .threads import Call, Pool


class MainThread:
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._calls: deque[Callable[[], Call | None]] = deque()
        self._pool = Pool("event loop")
        self._is_driving = self._has_run_calls = False
        self._foreign_loop: asyncio.AbstractEventLoop | None = None
        """A loop that a call has left marked as running, as Playwright's sync API does."""

    def complete(self, task: asyncio.Task[None]) -> None:
        """Runs the event loop and the submitted calls until `task` ends."""
        task.add_done_callback(lambda _: self._pause_loop())
        while not task.done():
            self._drive(until=lambda: task.done() or bool(self._calls))
            if self._calls:
                self._run_beside_loop(self._calls.popleft())
        task.result()

    def submit(self, call: Callable[[], Call | None]) -> None:
        """Is `Pool.submit` for the main thread. The dispatcher sends such a process one job at a time."""
        self._calls.append(call)
        self._loop.call_soon_threadsafe(self._pause_loop)

    async def run(self, call: Call) -> object:
        """Is `asyncio.to_thread` for the main thread, unless a stuck job occupies that."""
        if self._is_occupied():
            return await asyncio.to_thread(call)
        future = Future[object]()
        context = contextvars.copy_context()

        def resolve() -> Call:
            try:
                return partial(future.set_result, context.run(call))
            except BaseException as error:
                return partial(future.set_exception, error)

        self.submit(resolve)
        return await asyncio.wrap_future(future)

    def _is_occupied(self) -> bool:
        return threading.current_thread() is not threading.main_thread()

    def _run_beside_loop(self, call: Callable[[], Call | None]) -> None:
        has_returned = threading.Event()
        is_loop_free = threading.Event()

        def drive() -> Call:
            self._drive(until=has_returned.is_set)
            return is_loop_free.set

        if not self._has_run_calls:
            self._has_run_calls = True
            allow_waking_main_thread()
            # Sync code expects `get_event_loop` to return a loop that it can run.
            asyncio.set_event_loop(asyncio.new_event_loop())
        self._pool.submit(drive)
        asyncio._set_running_loop(self._foreign_loop)
        try:
            afterwards = call()
        finally:
            self._foreign_loop = asyncio._get_running_loop()
            asyncio._set_running_loop(None)
            has_returned.set()
            self._loop.call_soon_threadsafe(self._pause_loop)
        # Any task that this wakes runs after the pause, and so on the main thread.
        if afterwards:
            afterwards()
        is_loop_free.wait()

    def _drive(self, until: Callable[[], bool]) -> None:
        self._is_driving = True
        try:
            while not until():
                # An exit in a task stops the loop, but concerns only its job.
                with suppress(SystemExit, KeyboardInterrupt):
                    self._loop.run_forever()
        finally:
            self._is_driving = False

    def _pause_loop(self) -> None:
        # A late call must not stop the loop while asyncio shuts it down.
        if self._is_driving:
            self._loop.stop()


class SyncMainThread(MainThread):
    """Leaves the loop on another thread, for an application that never uses it. That saves each job two handovers."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(loop)
        self._queue: SimpleQueue[Callable[[], Call | None] | None] = SimpleQueue()
        self._is_in_call = False

    def complete(self, task: asyncio.Task[None]) -> None:
        task.add_done_callback(lambda _: self._queue.put(None))
        self._run_beside_loop(self._run_calls)
        task.result()

    def submit(self, call: Callable[[], Call | None]) -> None:
        self._queue.put(call)

    def _is_occupied(self) -> bool:
        return self._is_in_call

    def _run_calls(self) -> None:
        while call := self._queue.get():
            self._is_in_call = True
            afterwards = call()
            self._is_in_call = False
            if afterwards:
                afterwards()
