"""Declares Celery's queues and tasks as Millpond's.

Celery may send any task to any queue, so each has them all. Outside its usual queue a task is on demand: a broker
that has no room for all the names is told of it only once that queue has a job of it.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from .._app import App
from .._codec import Codec
from .._declare import TaskLimits
from .._errors import Error
from .._handler import OnProgress, Result, register
from .._http import log
from .._job import Job
from .._messages import Fields
from .._outcomes import STOPPED, describe, reject
from .._signal import Signal
from .._tasks.dead import DeadHandler
from .._tasks.queue import checked_limits
from .._tasks.router import Limits, Router, _TaskHandler
from . import _revocations, _starts
from ._backend import Backend
from ._deaths import announce_dead, announce_revoked
from ._delivery import Delivery
from ._ending import escaped
from ._envelope import REVOKED_TASK, TIMEOUT_HEADER, Envelope, label_of
from ._node import Node
from ._policies import limits_of
from ._retries import FAILURE_CODE
from ._routes import named_queues, usual_queue
from ._unread import keep_unread

_UNREPORTED = {"filter": [f"mp-dead-error-code!={FAILURE_CODE}"]}


def build(node: Node, consumed: list[str], kind: type[Delivery]) -> tuple[App, list[str]]:
    """Returns the worker's application, and the handlers that this worker runs.

    The other queues are declared too, so that the broker reports jobs that no worker takes.
    """
    celery = node.app
    broker = node.broker
    connection = {name: value for name, value in broker.arguments.items() if name not in broker.overrides}
    app = App(**connection, consumer=node.hostname)
    served = []
    limits = {str(name): limits_of(node, task) for name, task in celery.tasks.items()}
    usual = {str(name): broker.topic_name(usual_queue(celery, task)) for name, task in celery.tasks.items()}
    queues: dict[str, str] = {}
    for name in [*consumed, *named_queues(celery)]:
        queues.setdefault(broker.topic_of_queue(name), name)
    for topic, name in queues.items():
        given = broker.settings_of(celery, topic)
        try:
            router = broker.declare_queue(app, name, given)
        except (TypeError, ValueError) as error:
            raise Error(f"the transport option queues is invalid: {error}") from error
        _add_tasks(node, name, router, limits, usual, kind)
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
    keep_unread(app, _revocations.declare(app, broker))
    if not node.reruns_lost_jobs:
        keep_unread(app, _starts.declare(app, broker))
    if isinstance(celery.backend, Backend) and celery.backend.store.broker is broker:
        keep_unread(app, celery.backend.store.declare(app))
        keep_unread(app, celery.backend.chord_store.declare(app))
    return app, served


class CeleryHandler(_TaskHandler):
    """Its function returns a job's `Delivery`. It leaves the logging and the monitoring of failures to Celery."""

    is_on_demand = False

    @property
    def limits(self) -> TaskLimits:
        # The timeout enforces `time_limit`, which in Celery is a final failure.
        return super().limits._replace(
            timeout_header=TIMEOUT_HEADER, is_on_demand=self.is_on_demand, is_timeout_an_outage=False
        )

    def run(
        self,
        message: Fields,
        signal: Signal,
        extend: Callable[[], None],
        progress: OnProgress = None,
        store: object = None,
    ) -> Result:
        """Gives the job no store, because Celery would take an interrupted save for the end of its task."""
        if isinstance(run := self.prepare(message, signal, extend, progress), Result):
            return run
        try:
            return Result(run.outcome(), None, run._job)
        except BaseException as error:
            return Result(STOPPED if signal.is_set() else escaped(run._job, error), error, run._job)

    def prepare(self, message: Fields, signal: Signal, extend: Callable[[], None], progress: OnProgress = None) -> Any:
        """Returns the delivery, or the `Result` of a job that cannot have one."""
        job = self._open(message, signal, extend)
        if isinstance(job, Result):
            return job
        job._on_progress = progress
        try:
            return self._function(job)
        except Exception as error:
            log.error(
                "%r %s cannot be deserialized, so it becomes a dead letter", job, label_of(message), exc_info=error
            )
            return Result(reject(describe(error), kind="undecodable"), error)


def _add_tasks(
    node: Node, queue: str, router: Router, limits: Mapping[str, Limits], usual: Mapping[str, str], kind: type[Delivery]
) -> None:
    def prepare(job: Job[bytes]) -> Delivery:
        task = job.task or ""
        envelope = Envelope.decode(job.data, task, job.id, queue, node.accepted())
        # An operator may have given a dead letter another task.
        envelope.headers["task"] = task
        address = envelope.properties["delivery_info"]
        if not address.get("exchange") and isinstance(named := address.get("routing_key"), str):
            node.broker.topic_of_queue(named)
        return kind(node, job, envelope)

    codec: Any = Codec(bytes)
    for name, stated in limits.items():
        handler = router.handlers[name] = CeleryHandler(router, name, stated, None, router._address, codec, prepare, ())
        handler.is_on_demand = usual[name] != router.topic.name
    router.add(
        node.broker.prefix + REVOKED_TASK, codec, partial(announce_revoked, node, queue), checked_limits({}), None
    )
