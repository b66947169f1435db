"""Finds what an application has declared, but its worker will not do."""

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Self

from .._clusters import Clusters
from .._errors import Error
from .._handler import Consumer
from .._hosts import connection_pools
from .._http import log
from .._lifecycle import Lifecycle
from .._outcomes import summarize
from .._tasks import Queue
from .._tasks.arguments import Arguments
from .options import Options

_POLL_S = 1.0


class Review:
    """A context manager around a worker's life, including its startup hooks."""

    def __init__(
        self, clusters: Clusters, handlers: Sequence[Consumer], queues: Mapping[str, Queue], lifecycle: Lifecycle
    ) -> None:
        self._clients = clusters.clients()
        self._handlers = handlers
        self._queues = queues
        self._lifecycle = lifecycle
        self._known: set[str] = set()
        self._timer: asyncio.TimerHandle | None = None

    def __enter__(self) -> Self:
        for client in self._clients:
            client.unapplied.add_worker()
        return self

    def __exit__(self, *_: object) -> None:
        for client in self._clients:
            client.unapplied.workers -= 1
        if self._timer:
            self._timer.cancel()
            self._warn_of_additions()

    def begin(self, options: Options) -> list[str]:
        """Returns the warnings for the worker's start. From now on, it logs each declaration that comes too late."""
        self._known = set(self._read_at_start())
        self._poll()
        return [*self._unserved_queues(), *self._unusable_tasks(), *self._small_pools(options)]

    def jobs_per_process(self, options: Options) -> int:
        from .budget import jobs_per_process  # A child needs the supervisor's modules for nothing else.

        return jobs_per_process([handler.spec for handler in self._handlers], options)

    def _poll(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(_POLL_S, self._poll)
        self._warn_of_additions()

    def _warn_of_additions(self) -> None:
        for added in sorted(set(self._read_at_start()) - self._known):
            self._known.add(added)
            log.warning(
                "this worker ignores %s, which came after its start; declare it when the app is imported", added
            )

    def _read_at_start(self) -> Iterator[str]:
        """Names everything that a worker reads only once. A job's thread may be adding to it, hence the copies."""
        for handler in list(self._handlers):
            # The next poll gets the settings that are changing now.
            with suppress(RuntimeError):
                yield f"the handler of {handler.spec}"
        for queue in list(self._queues.values()):
            yield from (f"the setting {name} of the queue {queue.name}" for name in _worker_settings(queue))
        for client in self._clients:
            yield from (f"the schedule {name}" for name in list(client.declared.schedules))
        yield from (f"startup hook number {index + 1}" for index in range(len(self._lifecycle.startup)))
        if self._lifecycle.settled:
            yield "the hook on_settled"

    def _unserved_queues(self) -> Iterator[str]:
        for name, queue in self._queues.items():
            if queue._router in self._handlers:
                continue
            if not queue._has_remote_tasks:
                yield f"this worker does not serve the queue {name}, which has no task here; import its tasks' modules"
            elif settings := ", ".join(_worker_settings(queue)):
                yield f"the queue {name} has only remote tasks, so state {settings} in the program that runs them"

    def _unusable_tasks(self) -> Iterator[str]:
        for queue in list(self._queues.values()):
            for name, handler in list(queue._router.handlers.items()):
                try:
                    if type(handler._codec) is Arguments:
                        handler._codec.check_types()
                except Exception as error:
                    yield f"the task {name} cannot run, because of its annotations: {summarize(error)}"

    def _small_pools(self, options: Options) -> Iterator[str]:
        for alias, size in connection_pools().items():
            # The worker itself reports a mistaken choice of handlers.
            with suppress(Error):
                if size < (jobs := self.jobs_per_process(options)):
                    yield (
                        f"Django's connection pool for the database {alias!r} holds {size}, but a process runs up to "
                        f"{jobs} jobs, which fail if they wait too long for a connection; set the pool's max_size to "
                        f"{jobs}, or the worker's concurrency to {size * options.processes}"
                    )


def _worker_settings(queue: Queue) -> list[str]:
    return [*queue._router.settings, *(["concurrency"] if queue._router.concurrency else [])]
