"""Runs one description of a wait in sync or async code. A suspended wait occupies no thread."""

import asyncio
import threading
from collections.abc import Generator
from concurrent import futures
from concurrent.futures import Future
from contextlib import closing, suppress
from typing import Any, TypeAlias, TypeVar, cast

from ._clock import now

T = TypeVar("T")

Steps: TypeAlias = Generator[tuple[Future[Any], float], None, T]
"""It yields a future and a time, and goes on when either has come."""


def block(steps: Steps[T]) -> T:
    with closing(steps):
        while True:
            try:
                future, until = next(steps)
            except StopIteration as end:
                return cast(T, end.value)
            futures.wait([future], min(max(until - now(), 0), threading.TIMEOUT_MAX))


async def suspend(steps: Steps[T]) -> T:
    loop = asyncio.get_running_loop()
    woken = asyncio.Event()
    watched = None

    def wake(future: Future[Any]) -> None:
        with suppress(RuntimeError):  # The loop may have been closed.
            if not future.cancelled():
                loop.call_soon_threadsafe(woken.set)

    with closing(steps):
        while True:
            try:
                future, until = next(steps)
            except StopIteration as end:
                return cast(T, end.value)
            if future is not watched:
                (watched := future).add_done_callback(wake)
            while not future.done() and (left_s := until - now()) > 0:
                timer = loop.call_later(left_s, woken.set)
                try:
                    await woken.wait()
                finally:
                    timer.cancel()
                woken.clear()
