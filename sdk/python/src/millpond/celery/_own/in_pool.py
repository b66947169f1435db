"""Runs a job in a process, thread or greenlet of Celery's pool, in place of Celery's `fast_trace_task`."""

import os
import threading
from contextlib import suppress
from functools import cache, partial
from typing import Any, NamedTuple

import billiard.common
from billiard.einfo import ExceptionInfo
from celery import _state, states
from celery.exceptions import Ignore, Reject, Retry, WorkerShutdown, WorkerTerminate
from celery.utils.saferepr import saferepr
from celery.utils.serialization import get_pickleable_exception
from kombu.serialization import loads

from ..._errors import Error
from ..._job import Job, running_job
from ..._messages import Content, Fields
from ..._outcomes import Outcome
from ..._signal import Signal
from ..._tasks.router import SUBSCRIPTION
from ..._worker.progress import ProgressRelay
from .._broker import Broker
from .._ending import Ending, escaped
from .._envelope import Envelope
from .._node import Node

_PROGRESS_TIMEOUT_S = 2.0

_nodes: dict[str, Node] = {}
_running: dict[int, tuple[Node, Job[bytes]]] = {}


class Returned(NamedTuple):
    outcome: Outcome
    report: tuple[int, Any, Any] | None
    """The argument of `Request.on_success`, unless the job has ended outside Celery's handling."""


def add_node(app: Any, hostname: str) -> Node:
    node = _nodes[hostname] = Node(app, Broker.of_worker(app), {"hostname": hostname, "pool": None})
    node.guards_tasks = False
    return node


def run(
    name: str,
    task_id: str,
    request: Fields,
    body: Any,
    content_type: str | None,
    content_encoding: str | None,
    hostname: str,
    topic: str,
    message: Fields,
    envelope: Envelope,
) -> Returned:
    # A process that was spawned has inherited none.
    node = _nodes.get(hostname) or add_node(_state.get_current_app(), hostname)
    job = Job(Content(message).payload, message, topic, SUBSCRIPTION, Signal(), lambda: None)
    job._on_progress = partial(_relay(os.getpid()).set, id(job))
    token = running_job.set(job)
    _running[id(job)] = (node, job)
    try:
        args, kwargs, canvas = loads(body, content_type, content_encoding, node.accepted()) if content_type else body
        request.update(canvas or {}, args=args, kwargs=kwargs, is_eager=False)
        with Ending(node, job, envelope) as ending:
            returned, info, runtime, text = node.tracer(name)(task_id, args, kwargs, request)
        outcome = ending.outcome_of(returned, info)
        return Returned(outcome, (1, _for_events(returned, info), runtime) if info else (0, text, runtime))
    except (Exception, SystemExit) as error:
        if _ends_process(error):
            raise
        return Returned(escaped(job, error), None)
    finally:
        del _running[id(job)]
        running_job.reset(token)


def _ends_process(error: BaseException) -> bool:
    """Returns whether a signal or Celery has raised it, so that the pool must see it."""
    if isinstance(error, WorkerShutdown | WorkerTerminate):
        return threading.current_thread() is threading.main_thread()
    return bool(billiard.common._should_have_exited[0])


def _for_events(failure: Any, info: Any) -> Any:
    """Returns what Celery's main process learns of a job that has raised."""
    error = info.retval
    if info.state == states.RETRY and not isinstance(error, Retry):
        # This is an outage, which Celery would report as a failure.
        substitute = Retry(exc=get_pickleable_exception(error))
    elif isinstance(error, Reject | Ignore) and get_pickleable_exception(error) is not error:
        # Celery checks only the other exceptions. This one would end each worker that gets the job.
        substitute = Reject(saferepr(error.reason), error.requeue) if isinstance(error, Reject) else Ignore()
    else:
        return failure
    try:
        raise substitute from error
    except type(substitute):
        return ExceptionInfo()


@cache
def _relay(_pid: int) -> ProgressRelay:
    return ProgressRelay(_send_progress)


def _send_progress(report: Any) -> None:
    """Sends a renewal of its own, because a process of the pool has no way to the keeper."""
    number, progress = report
    with suppress(KeyError, Error):
        node, job = _running[number]
        renewal = {"topic": job.topic, "subscription": SUBSCRIPTION, "receipt": job._fields["receipt"]}
        settlements = [renewal | {"outcome": "extend", "progress": progress.value}]
        request = {"consumer": node.hostname, "settlements": settlements}
        node.broker.post("/v1/settle", request, retry=False, timeout_s=_PROGRESS_TIMEOUT_S)
