"""Runs one job through Celery's tracer, and chooses its settlement.

| the task | the job |
|---|---|
| returns, raises `Ignore`, has expired or was revoked | is acked |
| retries | is nacked, or is acked with a new job; see `_retries.py` |
| fails with an error of `outage_for` | is nacked with the code of an outage |
| fails otherwise, or exceeds its hard time limit | is rejected with `FAILURE_CODE` |
| ends without Celery's handling of failures | is rejected without a code, and `_deaths.py` reports it |
"""

import logging
import os
import time
from datetime import UTC, datetime
from functools import partial
from typing import Any

from celery import signals, states
from celery.app import trace
from celery.exceptions import Retry, TimeLimitExceeded, WorkerLostError
from celery.worker import state as worker_state
from celery.worker import strategy
from celery.worker.request import Request

from .._errors import Error
from .._http import log, subscription_path
from .._job import Job
from .._messages import Fields
from .._outcomes import ACK, IS_UNREGISTERED, OUTAGE_CODE, RELEASE, Outcome, describe, nack, reject, with_stack
from .._reports import RESULT_BYTES_MAX
from ._backend import Backend, for_console
from ._envelope import LEASE_S_MAX, Envelope
from ._node import Node, is_outage, outage_classes, report_failure
from ._retries import FAILURE_CODE, RETRY_CODE, Running, attempts_of, running
from ._watch import HardTimeLimit, Terminated

TIMEOUT_REASON = "the handler exceeded the processing timeout"
_NACK_DELAY_S_MAX = 30 * 24 * 3600


class Run:
    def __init__(self, node: Node, job: Job[bytes], envelope: Envelope) -> None:
        """Raises if the job cannot be deserialized."""
        self._node, self._job, self._envelope = node, job, envelope
        self._crashes = self._earlier_crashes()
        self._has_lost_worker = job.deliveries > job.attempt
        envelope.headers["retries"] += job.attempt - 1 - len(self._crashes)
        envelope.properties["delivery_info"]["redelivered"] = self._has_lost_worker or bool(self._crashes)
        self._request = request = node.request(envelope)
        self._task = request.task
        self._running = Running(node.broker, envelope)
        self._hard_s = request.time_limits[0] or node.limit_s(self._task, "time_limit")
        self._soft_s = request.time_limits[1] or node.limit_s(self._task, "soft_time_limit")

    def outcome(self) -> Outcome:
        if refusal := self._refusal():
            return refusal
        try:
            outcome = self._trace()
        except HardTimeLimit as error:
            return self._time_out(error)
        except Terminated:
            # Unless the job is cancelled, its next delivery announces the revocation.
            return RELEASE
        finally:
            worker_state.task_ready(self._request)
        return self._with_retries(outcome)

    def _earlier_crashes(self) -> list[Fields]:
        """Returns the failed attempts that Celery has not seen. The broker keeps the last ten."""
        if (job := self._job).attempt == 1:
            return []
        path = f"{subscription_path(job.topic, job.subscription)}/messages/{job.offset}/explain"
        try:
            history = self._node.broker.get(path)["history"]
        except Error as error:
            log.warning("%r counts all its attempts as retries, because its history cannot be read: %s", job, error)
            return []
        return [failure for failure in history[1 - job.attempt :] if failure["code"] not in (RETRY_CODE, OUTAGE_CODE)]

    def _refusal(self) -> Outcome | None:
        """Returns the outcome of a job that must not run."""
        request = self._request
        has_expired = bool(request.expires and request.expires < datetime.now(UTC))
        if has_expired or self._node.revocations.find(self._envelope.headers, self._job.published_at.timestamp()):
            reason = "expired" if has_expired else "revoked"
            log.info("discarding the %s task %s", reason, request.humaninfo())
            request._announce_revoked(reason, False, None, has_expired)
            # The broker would take an ack for the end of an outage.
            return reject(f"TaskRevokedError: {reason}", code=FAILURE_CODE) if outage_classes(self._task) else ACK
        if any(crash["error"].startswith(TIMEOUT_REASON) for crash in self._crashes):
            return self._time_out(None)
        if (self._crashes or self._has_lost_worker) and not self._may_rerun():
            report_failure(request, error := WorkerLostError("its worker was lost, and rerun_lost_jobs is off"))
            return _final(error)
        return None

    def _may_rerun(self) -> bool:
        task = self._task
        if self._node.app.conf.broker_transport_options.get("rerun_lost_jobs", True) or outage_classes(task):
            return True
        wants_rerun = task.acks_late and (task.reject_on_worker_lost or not self._crashes)
        return bool(wants_rerun or getattr(task, "retry_on_worker_lost", False))

    def _trace(self) -> Outcome:
        node, request = self._node, self._request
        self._announce_start()
        call = partial(node.tracer(self._task.name), request.id, request.args, request.kwargs, request.request_dict)
        running.set(self._running)
        try:
            returned, info, runtime, text = node.watch.run(call, self._envelope.headers, self._soft_s, self._hard_s)
        finally:
            self._running.is_open = False
        if info is None:
            if type(request) is not Request:
                request.on_success((False, text, runtime))
            return self._success(returned)
        if info.state != states.RETRY or isinstance(info.retval, Retry):
            request.on_success((True, returned, runtime))
        if info.state == states.IGNORED:
            return ACK
        if info.state == states.RETRY:
            return self._retry(info.retval)
        if info.state == states.REJECTED and info.retval.requeue and self._task.acks_late:
            return RELEASE
        return _final(info.retval)

    def _announce_start(self) -> None:
        request = self._request
        if strategy.logger.isEnabledFor(logging.INFO):
            data = {"id": request.id, "name": request.name, "args": request.argsrepr, "kwargs": request.kwargsrepr}
            strategy.logger.info(trace.LOG_RECEIVED, data | {"eta": request.eta}, extra={"data": data})
        signals.task_received.send(sender=self._node, request=request)
        request.on_accepted(os.getpid(), time.monotonic())

    def _success(self, returned: object) -> Outcome:
        if returned is None or self._request.ignore_result or not isinstance(self._task.backend, Backend):
            return ACK
        return Outcome(ACK.fields | {"result": for_console(returned, RESULT_BYTES_MAX)})

    def _retry(self, raised: BaseException) -> Outcome:
        job, retries = self._job, self._running.retries
        if not isinstance(raised, Retry):
            return self._wait_out(raised)
        error = raised.exc or raised.__context__
        if not isinstance(error, BaseException) or not self._running.is_unchanged(job.topic):
            return ACK
        if is_outage(self._task, error):
            retries.clear()
            return self._wait_out(error)
        due_at = retries[0].due_at or datetime.now(UTC)
        is_countdown = isinstance(raised.when, int | float) and not self._request.expires
        delay_s = raised.when if is_countdown else (due_at - datetime.now(UTC)).total_seconds()
        # If the last attempt comes earlier than the task has stated, an operator has lowered the limit.
        if delay_s > _NACK_DELAY_S_MAX or job.attempt >= attempts_of(self._task):
            return ACK
        retries.clear()
        return with_stack(nack(describe(error), code=RETRY_CODE, delay_ms=max(round(1000 * delay_s), 0)), error)

    def _wait_out(self, error: BaseException) -> Outcome:
        log.warning("the task %s has met an outage: %r", self._request.humaninfo(), error)
        code = RETRY_CODE if IS_UNREGISTERED in self._job._fields else OUTAGE_CODE
        return with_stack(nack(describe(error), code=code), error)

    def _time_out(self, place: BaseException | None) -> Outcome:
        limit_s = self._hard_s or LEASE_S_MAX
        self._request.on_timeout(False, limit_s)
        return _final(TimeLimitExceeded(limit_s).with_traceback(place and place.__traceback__))

    def _with_retries(self, outcome: Outcome) -> Outcome:
        for retry in self._running.retries:
            topic = self._node.broker.queue(retry.topic)
            send: Any = partial(self._job.send_on_ack, topic) if outcome.fields["outcome"] == "ack" else topic.send
            send(retry.envelope.encode(), **retry.options())
        return outcome._replace(outputs=tuple(self._job._prepared)) if outcome.fields["outcome"] == "ack" else outcome


def _final(error: BaseException) -> Outcome:
    return with_stack(reject(describe(error), code=FAILURE_CODE), error)
