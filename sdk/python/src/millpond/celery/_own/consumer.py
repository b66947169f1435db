"""Extends the consumer of Celery's worker, or the application's own subclass of it, with a `Feed`."""

from collections.abc import Callable
from functools import cache, partial
from typing import Any

from celery.utils.imports import symbol_by_name
from celery.worker import consumer

from ..._http import log
from .._internals import changes
from .._node import check_backend
from .._notices import common_notices
from .._transport import Transport
from . import in_pool
from .feed import Feed
from .other_calls import follow

_FALLBACK = (
    "Every task now has acks_late, so no job is lost, but failures become no dead letters, and outage_for and "
    "rerun_lost_jobs have no effect. Upgrade millpond, or go back to an earlier Celery."
)


def adapt(worker: Any) -> None:
    given = symbol_by_name(worker.consumer_cls)
    worker.consumer_cls = type(given.__name__, (Consumer, given), {})


class Consumer(consumer.Consumer):
    _feed: Feed | None = None
    _is_stopping = False

    def __init__(self, on_task_request: Callable[[Any], object], *arguments: Any, **options: Any) -> None:
        super().__init__(partial(self._note_request, on_task_request), *arguments, **options)
        check_backend(self.app)
        self._node = in_pool.add_node(self.app, self.hostname)
        self._node.options["disable_rate_limits"] = self.disable_rate_limits
        self.pool.apply_async = partial(self._apply_in_pool, self.pool.apply_async)

    def start(self) -> None:
        # By default Django's `LOGGING` disables the loggers that exist already.
        log.disabled = False
        for notice in common_notices(self._node):
            log.warning("%s", notice)
        if changed := changes():
            log.error("%s. %s", changed, _FALLBACK)
        self._feed = Feed(self, self._node)
        super().start()

    def connect(self) -> Any:
        connection = super().connect()
        connection.transport.feed = self._feed
        return connection

    def connection_for_write(self, *arguments: Any, **options: Any) -> Any:
        connection = super().connection_for_write(*arguments, **options)
        if (
            self._feed
            and isinstance(connection.transport, Transport)
            and connection.transport.broker is self._node.broker
        ):
            connection.transport.send_event = self._feed.send_event
            connection.transport.is_watched = self._feed.is_watched
        return connection

    def register_with_event_loop(self, hub: Any) -> None:
        super().register_with_event_loop(hub)
        if self._feed:
            hub.add_reader(self._feed.line.fileno(), self._feed.drain)

    def on_ready(self) -> None:
        assert self._feed, "`start` has made it"
        self._feed.open()
        super().on_ready()
        self._feed.drain()

    def create_task_handler(self, *arguments: Any, **options: Any) -> Any:
        """Makes acks immediate, so that `follow` sees which call of the pool they belong to."""
        self.call_soon = self.call_soon_ack = lambda settle, *given, **named: settle(*given, **named)
        try:
            return super().create_task_handler(*arguments, **options)
        finally:
            del self.call_soon, self.call_soon_ack

    def bucket_for_task(self, task: Any) -> None:
        """The broker applies the rate limits, over all workers."""

    def reset_rate_limits(self) -> None:
        super().reset_rate_limits()
        if self._feed:
            self._feed.replan()

    def update_strategies(self) -> None:
        for task in self.app.tasks.values() if changes() else ():
            task.acks_late = True
        super().update_strategies()
        self._node.tracer.cache_clear()
        if self._feed:
            self._feed.replan()

    def stop(self) -> None:
        self._is_stopping = True
        super().stop()
        if self._feed:
            self._feed.hand_over()

    def on_close(self) -> None:
        if self._feed:
            self._feed.close(restarts=not self._is_stopping)
        # Celery 5.3 forgets the jobs that its processes are running, which would then keep their slots and leases.
        calls = getattr(getattr(self.pool, "_pool", None), "_cache", {})
        running = {number: call for number, call in calls.copy().items() if call.accepted()}
        super().on_close()
        calls.update({number: call for number, call in running.items() if not call.ready()})

    def shutdown(self) -> None:
        try:
            super().shutdown()
        finally:
            feed = self._feed
            self._feed = None
            if feed:
                feed.shut_down()

    def _update_prefetch_count(self, index: int = 0) -> None:
        """Celery calls it with the change in the size of the pool."""
        super()._update_prefetch_count(index)
        if self._feed and index:
            self._feed.slots += index
            self._feed.replan()

    def _note_request(self, handle: Callable[[Any], object], request: Any) -> object:
        if self._feed and not changes() and (job := self._feed.jobs.get(request.message.delivery_tag)):
            job.request = request
        return handle(request)

    def _apply_in_pool(
        self, apply: Callable[..., Any], target: Any, args: Any = None, *rest: Any, **options: Any
    ) -> Any:
        match args, options:
            case [_, _, {"properties": {"delivery_tag": str(tag)}}, _, _, _], {
                "callback": _,
                "error_callback": _,
                "timeout_callback": _,
            }:
                if self._feed and (job := self._feed.jobs.get(tag)) and job.request:
                    return job.apply(apply, args, options)
        _warn_of_call(getattr(target, "__name__", type(target).__name__))
        return follow(apply, target, (args, *rest), options)


@cache
def _warn_of_call(function: str) -> None:
    text = "the pool runs %s, whose jobs are acked when it returns; a failure that it catches becomes no dead letter"
    log.warning(text, function)
