"""The state that the jobs of one worker share, and their way into Celery's internals: its requests and its tracer."""

from collections.abc import Callable
from functools import cache
from typing import Any

from billiard.einfo import ExceptionInfo
from celery import states
from celery.app import trace
from celery.backends.rpc import RPCBackend
from celery.exceptions import Retry
from celery.utils.imports import symbol_by_name
from kombu.message import Message
from kombu.serialization import prepare_accept_content

from .._errors import Error
from .._http import log, subscription_path
from .._job import Job
from .._messages import Fields
from .._outages import outage_errors
from ._broker import Broker, Unsupported
from ._envelope import Envelope
from ._revocations import Revocations
from ._watch import Watch


class Node:
    """Is also the sender of the worker's signals, so its first attributes are those of Celery's worker."""

    def __init__(self, app: Any, broker: Broker, options: dict[str, Any]) -> None:
        self.app = app
        self.hostname: str = options["hostname"]
        self.pool_cls = options["pool"]
        self.concurrency = 0
        self.options = options
        self.controller = self.consumer = self
        self.broker = broker
        self.revocations = Revocations(broker)
        self.watch = Watch(self.revocations)
        self.guards_tasks = True
        """Whether `watch` ends jobs. In Celery's own worker, the pool does."""
        self.eventer: Any = None
        self.unfinished_runs: set[object] = set()
        """The jobs of this process that are running or were interrupted. Their programs must end with it."""
        self.tracer = cache(self._build_tracer)
        self.accepted = cache(lambda: prepare_accept_content(app.conf.accept_content))
        self._request_class = cache(symbol_by_name)
        self._setting = cache(lambda name: options.get(name) or app.conf.get(f"task_{name}"))

    @property
    def reruns_lost_jobs(self) -> bool:
        return bool(self.app.conf.broker_transport_options.get("rerun_lost_jobs", True))

    def may_rerun(self, task: Any, *, has_crashed: bool = False) -> bool:
        """Returns whether a job may start again after the loss of its worker, or of its process."""
        if self.reruns_lost_jobs or outage_classes(task):
            return True
        wants_rerun = task.acks_late and (task.reject_on_worker_lost or not has_crashed)
        return bool(wants_rerun or getattr(task, "retry_on_worker_lost", False))

    def explain(self, job: Job[bytes]) -> Fields:
        """Returns a job's past, or nothing if that cannot be read."""
        path = f"{subscription_path(job.topic, job.subscription)}/messages/{job.offset}/explain"
        try:
            return dict(self.broker.get(path))
        except Error as error:
            log.warning("cannot read the history of %r: %s", job, error)
            return {}

    def message(self, envelope: Envelope) -> Any:
        return Message(
            envelope.body,
            content_type=envelope.content_type,
            content_encoding=envelope.content_encoding,
            delivery_info=envelope.properties["delivery_info"],
            properties=envelope.properties,
            headers=envelope.headers,
            accept=self.accepted(),
        )

    def request(self, envelope: Envelope) -> Any:
        """Deserializes a job."""
        message = self.message(envelope)
        task = self.app.tasks[envelope.headers["task"]]
        request = self._request_class(task.Request)(
            message, app=self.app, hostname=self.hostname, task=task, eventer=self.eventer
        )
        request.request_dict.update(message.payload[2] or {}, is_eager=False)
        return request

    def limit_s(self, task: Any, name: str) -> float | None:
        """Returns a task's `time_limit` or `soft_time_limit`, or else the worker's."""
        limit = getattr(task, name) or self._setting(name)
        return float(limit) if limit else None

    def _build_tracer(self, name: str) -> Callable[..., Any]:
        """Runs at a task's first job. Sentry has wrapped `build_tracer` by then, wherever it is set up."""
        app = self.app
        if self.guards_tasks:
            app.tasks[name].run = self.watch.guarded(app.tasks[name])
        tracer: Callable[..., Any] = trace.build_tracer(
            name, app.tasks[name], app.loader, self.hostname, Info=_Info, app=app
        )
        return tracer


class _Info(trace.TraceInfo):
    """Turns a failure that `outage_for` matches into a retry, before Celery has called any callback."""

    state: str

    def handle_error_state(self, task: Any, req: Any, **options: Any) -> Any:
        if self.state != states.FAILURE or not is_outage(task, self.retval):
            return super().handle_error_state(task, req, **options)
        info = ExceptionInfo()
        self.state = states.RETRY
        if not (task.ignore_result or req.ignore_result) or task.store_errors_even_if_ignored:
            task.backend.mark_as_retry(req.id, self.retval, info.traceback, request=req)
        return info


def check_backend(app: Any) -> None:
    if isinstance(app.backend, RPCBackend):
        raise Unsupported("the result backend rpc:// needs RabbitMQ; set result_backend to millpond://")


def outage_classes(task: Any) -> Any:
    given = getattr(task, "outage_for", None) or ()
    return tuple(given) if isinstance(given, list | tuple | set) else (given,)


def is_outage(task: Any, error: BaseException) -> bool:
    return any(not isinstance(one, Retry) for one in outage_errors(error, outage_classes(task)))


def report_failure(request: Any, error: Exception) -> None:
    """Stores the result and calls the callbacks for a failure that the tracer has not seen."""
    task = request.task
    context = request._context
    task.request_stack.push(context)
    try:
        raise error
    except Exception:
        info = trace.TraceInfo(states.FAILURE, error).handle_error_state(task, context)
        task.after_return(states.FAILURE, error, request.id, request.args, request.kwargs, info)
        request.send_event("task-failed", exception=repr(error), traceback=info.traceback)
    finally:
        task.request_stack.pop()
