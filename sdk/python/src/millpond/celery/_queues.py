"""Declares Celery's queues and tasks as Millpond's. Celery may send any task to any queue, so each has them all."""

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

from celery.utils.functional import maybe_list

from .._app import App
from .._codec import Codec
from .._declare import TaskLimits
from .._errors import Error
from .._handler import OnProgress, Result, register
from .._http import log
from .._job import Job, Signal
from .._messages import Fields
from .._outcomes import STOPPED, describe, reject, with_stack
from .._tasks.dead import DeadHandler
from .._tasks.queue import checked_limits
from .._tasks.router import Limits, Router, _TaskHandler
from .._topic import Topic
from . import _revocations, _starts
from ._backend import Backend
from ._deaths import announce_dead, announce_revoked
from ._envelope import REVOKED_TASK, TIMEOUT_HEADER, Envelope, backstop_s, label_of
from ._node import Node, outage_classes
from ._retries import FAILURE_CODE, attempts_of
from ._run import Run

_UNREPORTED = {"filter": [f"mp-dead-error-code!={FAILURE_CODE}"]}


def build(node: Node) -> tuple[App, list[str]]:
    """Returns the worker's application, and the handlers that this worker runs.

    The other queues are declared too, so that the broker reports jobs that no worker takes.
    """
    celery, broker = node.app, node.broker
    connection = {name: value for name, value in broker.arguments.items() if name not in broker.overrides}
    app, served = App(**connection, consumer=node.hostname), []
    limits = {str(name): _limits_of(node, task) for name, task in celery.tasks.items()}
    settings = celery.conf.broker_transport_options.get("queues", {})
    consumed = [name for name, queue in celery.amqp.queues.consume_from.items() if not is_broadcast(queue)]
    for name in dict.fromkeys([*consumed, *_named_queues(celery)]):
        given = settings.get(name, {})
        router = app.queue(broker.topic_name(name), **{"priorities": given.get("order") != "key", **given})._router
        if router.handlers:
            raise Error(f"the queue {name!r} and another would both be the topic {router.topic.name}; rename one")
        _add_tasks(node, name, router, limits)
        register(app._handlers, router)
        if name in consumed:
            deaths = DeadHandler(router.topic, partial(announce_dead, node, name))
            deaths.spec = deaths.spec._replace(name="celery", settings=_UNREPORTED)
            register(app._handlers, deaths)
            served += [str(router.spec), str(deaths.spec)]
        if given.get("dead_letter"):
            raise Error(f"the queue {name} cannot have dead_letter, because workers read the default dead-letter topic")
    if not served:
        raise Error("this worker has no queue to serve; check -Q and -X")
    _keep_unread(_revocations.declare(app, broker))
    if not node.reruns_lost_jobs:
        _keep_unread(_starts.declare(app, broker))
    if isinstance(celery.backend, Backend) and celery.backend.store.broker is broker:
        _keep_unread(celery.backend.store.declare(app))
    return app, served


def is_broadcast(queue: Any) -> bool:
    return bool(queue.exchange and queue.exchange.type == "fanout")


class _CeleryHandler(_TaskHandler):
    """Its function returns a job's `Run`. It leaves the logging and the monitoring of failures to Celery."""

    @property
    def limits(self) -> TaskLimits:
        return super().limits._replace(timeout_header=TIMEOUT_HEADER)

    def run(self, message: Fields, signal: Signal, extend: Callable[[], None], progress: OnProgress = None) -> Result:
        job = self._open(message, signal, extend)
        if isinstance(job, Result):
            return job
        job._on_progress = progress
        try:
            run = self._function(job)
        except Exception as error:
            log.error(
                "%r %s cannot be deserialized, so it becomes a dead letter", job, label_of(message), exc_info=error
            )
            return Result(reject(describe(error), kind="undecodable"), error)
        try:
            return Result(run.outcome(), None, job)
        except BaseException as error:
            if signal.is_set():
                return Result(STOPPED, error, job)
            text = "%r %s has ended outside Celery's handling, so it becomes a dead letter"
            log.error(text, job, label_of(message), exc_info=error)
            return Result(with_stack(reject(describe(error)), error), error, job)


def _keep_unread(topic: Topic[Any]) -> None:
    """Adds a subscription that excludes everything. Otherwise the broker would report the messages as unclaimed."""
    description = "Finishes each message at once. Celery reads them within the topic's retention."
    topic.handler("keep", filter=["celery-never"], description=description)(lambda job: None)


def _add_tasks(node: Node, queue: str, router: Router, limits: Mapping[str, Limits]) -> None:
    def prepare(job: Job[bytes]) -> Run:
        task = job.task or ""
        envelope = Envelope.decode(job.data, task, job.id, queue, node.accepted())
        # An operator may have given a dead letter another task.
        envelope.headers["task"] = task
        return Run(node, job, envelope)

    codec: Any = Codec(bytes)
    for name, stated in limits.items():
        router.handlers[name] = _CeleryHandler(router, name, stated, None, router._address, codec, prepare, ())
    router.add(
        node.broker.prefix + REVOKED_TASK, codec, partial(announce_revoked, node, queue), checked_limits({}), None
    )


def _limits_of(node: Node, task: Any) -> Limits:
    has_rate = task.rate_limit and not node.app.conf.worker_disable_rate_limits
    try:
        count, _, unit = str(task.rate_limit).partition("/")
        rate = f"{float(count):f}/{unit or 's'}" if has_rate and float(count) else None
        settings = {
            "max_attempts": attempts_of(task),
            "processing_timeout": backstop_s(node.limit_s(task, "time_limit")),
            "outage_for": outage_classes(task),
            "max_in_flight": getattr(task, "max_in_flight", None),
            "rate": rate,
            # Celery spaces jobs evenly.
            "burst": getattr(task, "burst", 1) if rate else None,
        }
        return checked_limits(settings)
    except (TypeError, ValueError) as error:
        raise Error(f"the task {task.name} has an invalid setting: {error}") from None


def _named_queues(celery: Any) -> Iterator[str]:
    """Yields the queues that the settings and the tasks name. Those of a routing function are unknown."""
    yield from (name for name, queue in celery.amqp.queues.items() if not is_broadcast(queue))
    tables = [table for table in maybe_list(celery.conf.task_routes) or () if isinstance(table, Mapping)]
    named = [route.get("queue") if isinstance(route, Mapping) else route for one in tables for route in one.values()]
    named += [getattr(task, "queue", None) for task in celery.tasks.values()]
    named += celery.conf.broker_transport_options.get("queues", {})
    yield from (name for name in named if name and isinstance(name, str) and name not in celery.amqp.queues.aliases)
