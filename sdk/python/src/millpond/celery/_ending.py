"""Chooses the settlement of a job that Celery's tracer has run, in either worker.

| the task | the job |
|---|---|
| returns, or raises `Ignore` | is acked |
| has expired or was revoked | is cancelled |
| retries | is nacked, or is acked with a new job; see `_retries.py` |
| fails with an error of `outage_for` | is nacked with the code of an outage |
| fails otherwise, or exceeds its hard time limit | is rejected with `FAILURE_CODE` |
| ends without Celery's handling of failures | is rejected without a code, and `_deaths.py` reports it |
"""

from datetime import UTC, datetime
from functools import partial
from typing import Any, Self

from celery import states
from celery.exceptions import Retry

from .._http import log
from .._job import Job
from .._outcomes import (
    ACK,
    IS_UNREGISTERED,
    OUTAGE_CODE,
    RELEASE,
    Outcome,
    describe,
    nack,
    reject,
    with_stack,
)
from .._reports import RESULT_BYTES_MAX
from ._backend import Backend, for_console
from ._envelope import Envelope, label_of
from ._node import Node, is_outage
from ._retries import FAILURE_CODE, RETRY_CODE, Running, attempts_of, running

_NACK_DELAY_S_MAX = 30 * 24 * 3600


class Ending:
    """A context manager around the tracer, during which the transport holds the job's retries back."""

    def __init__(self, node: Node, job: Job[bytes], envelope: Envelope) -> None:
        self._node = node
        self._job = job
        self._headers = envelope.headers
        self._task = node.app.tasks[envelope.headers["task"]]
        self._running = Running(node.broker, envelope)

    def __enter__(self) -> Self:
        self._token = running.set(self._running)
        return self

    def __exit__(self, *_: object) -> None:
        self._running.is_open = False
        running.reset(self._token)

    def outcome_of(self, returned: object, info: Any) -> Outcome:
        """Gets the first two results of the tracer."""
        if self._running.retries and self._is_given_up():
            # No settlement could carry the retry, and no later delivery would run the job.
            self._send_retries(with_ack=False)
        outcome = self._failure(info) if info else self._success(returned)
        self._send_retries(with_ack=(is_ack := outcome.fields["outcome"] == "ack"))
        return self._job._with_sends(outcome) if is_ack else outcome

    def _is_given_up(self) -> bool:
        """Returns whether the lease has run out on a job that must not run again. A cancelled job does not count."""
        if self._node.may_rerun(self._task) or not (past := self._node.explain(self._job)):
            return False
        is_held = (past["state"], past["deliveries"]) == ("leased", self._job.deliveries)
        return not is_held and past["outcome"] in (None, "dead")

    def _failure(self, info: Any) -> Outcome:
        if info.state == states.IGNORED:
            return ACK
        if info.state == states.RETRY:
            return self._retry(info.retval)
        if info.state == states.REJECTED and info.retval.requeue and self._task.acks_late:
            return RELEASE
        return final(info.retval)

    def _success(self, returned: object) -> Outcome:
        is_ignored = self._task.ignore_result if (own := self._headers.get("ignore_result")) is None else own
        if returned is None or is_ignored or not isinstance(self._task.backend, Backend):
            return ACK
        if (result := for_console(returned, RESULT_BYTES_MAX)) is None:
            problem = f"it is not JSON of at most {RESULT_BYTES_MAX} bytes, so only Celery's result backend has it"
            return Outcome(ACK.fields | {"result_error": problem})
        return Outcome(ACK.fields | {"result": result})

    def _retry(self, raised: BaseException) -> Outcome:
        job = self._job
        retries = self._running.retries
        if not isinstance(raised, Retry):
            return self._wait_out(raised)
        error = raised.exc or raised.__context__
        if not isinstance(error, BaseException) or not self._running.is_unchanged(job.topic):
            return ACK
        due_at = retries[0].due_at or datetime.now(UTC)
        is_countdown = isinstance(raised.when, int | float) and not self._headers.get("expires")
        delay_s = raised.when if is_countdown else (due_at - datetime.now(UTC)).total_seconds()
        delay_ms = max(round(1000 * min(delay_s, _NACK_DELAY_S_MAX)), 0)
        if is_outage(self._task, error):
            retries.clear()
            return self._wait_out(error, delay_ms)
        # If the last attempt comes earlier than the task has stated, an operator has lowered the limit.
        if delay_s > _NACK_DELAY_S_MAX or job.attempt >= attempts_of(self._task):
            return ACK
        retries.clear()
        return with_stack(nack(describe(error), code=RETRY_CODE, delay_ms=delay_ms), error)

    def _wait_out(self, error: BaseException, delay_ms: int | None = None) -> Outcome:
        log.warning("the task %s[%s] has met an outage: %r", self._task.name, self._headers["id"], error)
        code = RETRY_CODE if IS_UNREGISTERED in self._job._fields else OUTAGE_CODE
        return with_stack(nack(describe(error), code=code, delay_ms=delay_ms), error)

    def _send_retries(self, *, with_ack: bool) -> None:
        for retry in self._running.retries:
            topic = self._node.broker.queue(retry.topic)
            send: Any = partial(self._job.send_on_ack, topic) if with_ack else topic.send
            send(retry.envelope.encode(), **retry.options(self._node.broker.prefix))
        self._running.retries.clear()


def final(error: BaseException) -> Outcome:
    return with_stack(reject(describe(error), code=FAILURE_CODE), error)


def escaped(job: Job[Any], error: BaseException) -> Outcome:
    text = "%r %s has ended outside Celery's handling, so it becomes a dead letter"
    log.error(text, job, label_of(job._fields), exc_info=error)
    return with_stack(reject(describe(error)), error)
