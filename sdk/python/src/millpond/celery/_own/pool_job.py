"""Follows one job through Celery's consumer and its pool, and settles it when the pool has ended it.

Celery's own acks are ignored once the job is in the pool, because by default they precede the run.
"""

import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from celery.exceptions import Terminated, TimeLimitExceeded, WorkerLostError
from celery.worker import state

from ..._http import log
from ..._job import Job
from ..._messages import Fields
from ..._outcomes import ACK, RELEASE, STOPPED, Outcome, nack, reject, summarize
from .._delivery import Delivery
from .._ending import escaped, final
from .._envelope import Envelope, label_of
from .._node import Node
from . import in_pool
from .other_calls import Acks, current_acks, holding

terminating = threading.RLock()
"""Is held by the thread that obeys commands during a shutdown, as Celery marks a job as revoked only after the kill."""


def is_shutting_down() -> bool:
    # The values are exit codes, of which 0 is one.
    return any(code is not None and code is not False for code in (state.should_stop, state.should_terminate))


class PoolJob(Delivery):
    """Is also the channel of its message."""

    no_ack_consumers = None

    def __init__(self, node: Node, job: Job[bytes], envelope: Envelope) -> None:
        """Raises if the job cannot be deserialized."""
        super().__init__(node, job, envelope)
        self.request: Any = None
        """The request that Celery's default strategy has made."""
        self.is_in_pool = self._is_stopped = False
        self._on_end: Callable[[Outcome], None] | None = None
        self._message = node.message(envelope)
        self._message.decode()

    def start(self, tag: str, receive: Callable[[Any], object], on_end: Callable[[Outcome], None]) -> None:
        message = self._message
        self._on_end = on_end
        try:
            if refusal := self._refusal():
                return self.settle(refusal)
            message.channel = self
            message.delivery_tag = message.properties["delivery_tag"] = tag
            # The job is due and may run, perhaps by an operator's order, so Celery must not hold or discard it.
            message.headers = message.headers | {"eta": None} | ({"expires": None} if self._has_expired() else {})
            with holding(Acks()):
                receive(message)
        except Exception as error:
            self.settle(escaped(self._job, error))
        except BaseException as error:
            # Under the pool solo, the task itself may have ended the worker, and must not end every other.
            self.settle(RELEASE if is_shutting_down() else nack(summarize(error)))
            raise

    def apply(self, apply: Callable[..., Any], arguments: Sequence[Any], options: Fields) -> Any:
        self.is_in_pool = True
        arguments[2].update({name: self._envelope.headers.get(name) for name in ("eta", "expires")})
        place = self._node.hostname, self._job.topic, self._job._fields, self._envelope
        own: Fields = {
            "callback": self._on_return,
            "error_callback": self._on_error,
            "timeout_callback": self._on_timeout,
        }
        wrapped = {name: partial(method, options[name]) for name, method in own.items()}
        return apply(in_pool.run, args=(*arguments, *place), **options | wrapped)

    def stop(self, pool: Any, signal: int | None) -> None:
        """Ends a job that was cancelled or has reached the limit of a lease, if the pool can."""
        self._is_stopped = True
        if self.request and self.request.time_start:
            with suppress(NotImplementedError):
                pool.terminate_job(self.request.worker_pid, signal)

    def abandon(self) -> None:
        """Settles a job whose pool has stopped without reporting its end."""
        self.settle(self._cancel() if self.request and self.request._already_revoked else RELEASE)

    def settle(self, outcome: Outcome) -> None:
        on_end = self._on_end
        self._on_end = None
        # Both refer back to this object, and the cycle would keep large arguments in memory.
        self.request = self._message = None
        if on_end:
            on_end(outcome)

    def basic_ack(self, *_: object, **__: object) -> None:
        if not self._on_end or self.is_in_pool:
            return
        if (acks := current_acks.get()) is None:
            self._settle_unless_revoked(ACK)
        else:
            self.is_in_pool = True
            acks.held.append(self._settle_unless_revoked)

    def basic_reject(self, _tag: object, requeue: bool = False) -> None:
        if not self.is_in_pool:
            self.settle(RELEASE if requeue else reject("Celery's worker has rejected the message; see its log"))

    def _settle_unless_revoked(self, outcome: Outcome) -> None:
        self.settle(self._cancel() if self._is_revoked() else outcome)

    def _is_revoked(self) -> bool:
        return bool(self.request and self.request._already_revoked) or self._envelope.headers["id"] in state.revoked

    def _on_return(self, report: Callable[..., object], returned: object) -> None:
        if not isinstance(returned, in_pool.Returned):
            return self._on_loss(Terminated("its thread or greenlet was ended"))
        try:
            if returned.report:
                report(returned.report)
            elif self.request:
                state.task_ready(self.request)
        finally:
            self.settle(returned.outcome)

    def _on_error(self, report: Callable[..., object], info: Any) -> None:
        error = getattr(info.exception, "exc", info.exception)
        if isinstance(error, WorkerLostError | Terminated) or not isinstance(error, Exception):
            return self._on_loss(error)
        self._fail(error, partial(report, info))

    def _on_timeout(self, report: Callable[..., object], soft: bool, timeout: float) -> None:
        if soft:
            report(soft, timeout)
        else:
            self._fail(TimeLimitExceeded(timeout), partial(report, soft, timeout))

    def _fail(self, error: Exception, report: Callable[[], object]) -> None:
        try:
            report()
            # During a cold shutdown, Celery stores no failure.
            self.settle(RELEASE if state.should_terminate else final(error))
        except Exception as failure:
            self.settle(escaped(self._job, failure))

    def _on_loss(self, error: BaseException) -> None:
        """Keeps the loss from Celery, which would fail the result. That is up to the next delivery, or `_deaths.py`."""
        with terminating:
            if not (request := self.request):
                return
        state.task_ready(request)
        if self._is_stopped:
            self.settle(STOPPED)
        elif request._already_revoked or (isinstance(error, Terminated) and self._is_revoked()):
            self.settle(self._cancel())
        elif request._already_cancelled or is_shutting_down():
            self.settle(RELEASE)
        else:
            log.error("%s has lost its process: %s", label_of(self._job._fields), error)
            self.settle(nack(summarize(error)))
            request.send_event("task-retried", exception=repr(error), traceback=None)
