"""Runs a worker and its handlers in the caller's process."""

import asyncio
import threading
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import nullcontext

from .._clusters import Clusters
from .._handler import Consumer
from .._http import log
from .._lifecycle import Lifecycle
from .executor import Executor
from .green_threads import require_one_kind_of_threads
from .job_contexts import JobContexts, warnings_of_sharing
from .options import Options
from .review import Review
from .signals import on_signals
from .worker import TICK_S, Worker


async def work_in_process(
    clusters: Clusters,
    handlers: Sequence[Consumer],
    lifecycle: Lifecycle,
    review: Review,
    stop: asyncio.Event | None,
    options: Options,
) -> None:
    require_one_kind_of_threads()
    loop = asyncio.get_running_loop()
    stopping = stop or asyncio.Event()
    worker: Worker | None = None

    def on_signal() -> None:
        if worker and stopping.is_set():
            worker.stop_or_hurry()
        stopping.set()

    # The caller may have set these for its jobs, so they are kept.
    shared = list(warnings_of_sharing(lambda: review.jobs_per_process(options) > 1))
    # Until there is something to drain, a signal has its usual effect, so it can end a hook that waits.
    await lifecycle.start()
    for warning in [*review.begin(options), *shared]:
        log.warning("%s", warning)
    with nullcontext() if stop else on_signals(lambda: loop.call_soon_threadsafe(on_signal)):
        try:
            worker = Worker(clusters.configs(), [handler.spec for handler in handlers], clusters.declared(), options)
            await _work(worker, handlers, lifecycle, stopping)
        finally:
            await lifecycle.stop()


async def _work(worker: Worker, handlers: Sequence[Consumer], lifecycle: Lifecycle, stop: asyncio.Event) -> None:
    loop = asyncio.get_running_loop()
    executor: Executor = Executor(
        handlers, lifecycle, loop, JobContexts(), lambda report: worker.dispatcher.report(executor, [report])
    )
    worker.dispatcher.add_runner(executor)
    # The deadlines are kept by a thread, because an async handler may block the event loop.
    ended: Future[None] = Future()
    threading.Thread(target=_drive, args=(worker, executor, ended), name="millpond worker", daemon=True).start()
    finished = asyncio.wrap_future(ended)
    watcher = loop.create_task(_stop_when_set(stop, worker))
    cancellation: asyncio.CancelledError | None = None
    try:
        while not finished.done():
            try:
                await asyncio.wait([finished])
            except asyncio.CancelledError as error:
                # A framework may cancel this task for the very signal that has begun the drain.
                worker.stop_or_hurry() if cancellation else worker.stop()
                cancellation = error
        await executor.settled_calls.finish()
    finally:
        watcher.cancel()
        executor.close()
    finished.result()
    if cancellation:
        raise cancellation


async def _stop_when_set(stop: asyncio.Event, worker: Worker) -> None:
    await stop.wait()
    worker.stop()


def _drive(worker: Worker, executor: Executor, ended: Future[None]) -> None:
    # Tests often replace `time.sleep`.
    never = threading.Event()
    try:
        try:
            while worker.tick():
                executor.report_new_tasks()
                never.wait(TICK_S)
        finally:
            worker.close()
    except Exception as error:
        ended.set_exception(error)
    else:
        ended.set_result(None)
