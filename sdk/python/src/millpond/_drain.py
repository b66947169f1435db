"""Runs the jobs of a test one at a time, whether they come from a broker or from a recorder."""

import asyncio
import contextvars
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal, Protocol

from ._errors import Error
from ._handler import Handler, Result
from ._hosts import django_bridge, within_open_transactions
from ._lifecycle import RunCoroutine
from ._messages import Fields
from ._saved_values import ImmediateStore, Refusal, Store
from ._signal import Signal

JOBS_MAX = 10_000


@dataclass(frozen=True)
class Run:
    """One job that a test ran."""

    topic: str
    subscription: str
    offset: int
    attempt: int
    outcome: Literal["ack", "nack", "reject", "release"]
    error: BaseException | None
    """The exception of the handler or the decoder."""
    task: str | None = None
    """The name of the job's task, if it has one."""
    result: Any = field(default=None, compare=False)
    """The task's return value as JSON, if it is kept."""


class Source(Protocol):
    has_async: bool
    """Whether any of its handlers or hooks may be async."""

    def jobs(self) -> Iterator[tuple[Handler, Fields]]: ...

    def save(self, handler: Handler, message: Fields, entries: list[Fields]) -> Refusal | None: ...

    def settle(self, handler: Handler, message: Fields, result: Result, run: RunCoroutine) -> None: ...


@within_open_transactions()
def drain(source: Source, name: str) -> None:
    """Runs the jobs in this thread. `name` is the calling method, for an error."""
    # The bridge costs a thread and an event loop, which is most of the time of a test without a broker.
    if source.has_async and (bridge := django_bridge()) and not has_running_loop():
        bridge.async_to_sync(adrain)(source)
        return
    # Unlike its own `with`, this creates an event loop only when one is needed.
    with closing(asyncio.Runner()) as runner:
        for handler, message in source.jobs():
            store = ImmediateStore(partial(source.save, handler, message))
            if not handler.is_async:
                result = _run_sync(handler, message, store)
            elif has_running_loop():
                raise Error(f"{name} cannot run an async handler inside an event loop; await a{name} instead")
            else:
                result = runner.run(
                    handler.run_async(message, Signal(), _no_timeout, store=store), context=contextvars.copy_context()
                )
            source.settle(handler, message, result, runner.run)


async def adrain(source: Source) -> None:
    """Runs async handlers on this event loop, and sync ones on another thread."""
    for handler, message in source.jobs():
        store = ImmediateStore(partial(source.save, handler, message))
        if handler.is_async:
            result = await asyncio.create_task(handler.run_async(message, Signal(), _no_timeout, store=store))
        else:
            result = await _off_loop(_run_sync, handler, message, store)
        # Async hooks are awaited here, because under Django they may need the thread of the sync ones.
        async_hooks: list[Awaitable[None]] = []
        await _off_loop(source.settle, handler, message, result, async_hooks.append)
        for hook in async_hooks:
            await hook


async def _off_loop(function: Callable[..., Any], *arguments: object) -> Any:
    bridge = django_bridge()
    return await (bridge.sync_to_async(function)(*arguments) if bridge else asyncio.to_thread(function, *arguments))


def _run_sync(handler: Handler, message: Fields, store: Store) -> Result:
    return contextvars.copy_context().run(handler.run, message, Signal(), _no_timeout, None, store)


def _no_timeout() -> None:
    """Stands in for `Job.extend`, because a drain has no processing timeout."""


def has_running_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
