"""Decides whether a job that has been delivered may run. Both workers ask before they hand it to Celery."""

from datetime import UTC, datetime
from functools import cached_property
from typing import Any

from celery.exceptions import TimeLimitExceeded, WorkerLostError
from celery.utils.time import maybe_iso8601, maybe_make_aware

from .._errors import Error
from .._http import log, subscription_path
from .._job import Job
from .._messages import Fields
from .._outcomes import (
    ACK,
    GIVE_BACK,
    OUTAGE_CODE,
    RELEASE,
    Outcome,
    reject,
)
from . import _starts
from ._ending import final
from ._envelope import LEASE_S_MAX, Envelope
from ._node import Node, report_failure
from ._retries import FAILURE_CODE, RETRY_CODE

TIMEOUT_REASON = "the handler exceeded the processing timeout"
_POSTPONE = Outcome(RELEASE.fields | {"delay_ms": 30_000})


class Delivery:
    def __init__(self, node: Node, job: Job[bytes], envelope: Envelope) -> None:
        self._node = node
        self._job = job
        self._envelope = envelope
        self._messages_path = f"{subscription_path(job.topic, job.subscription)}/messages"
        self.start_record: str | None = None
        """The key under which its start is recorded, if it must not run twice."""
        self._crashes = self._earlier_crashes()
        self._is_redelivered = job.deliveries > job.attempt
        envelope.headers["retries"] += job.attempt - 1 - len(self._crashes)
        envelope.properties["delivery_info"]["redelivered"] = self._is_redelivered or bool(self._crashes)
        self._task = node.app.tasks[envelope.headers["task"]]

    @cached_property
    def _request(self) -> Any:
        return self._node.request(self._envelope)

    def _has_expired(self) -> bool:
        expires = self._envelope.headers.get("expires")
        return bool(expires and maybe_make_aware(maybe_iso8601(expires), self._node.app.timezone) < datetime.now(UTC))

    def _earlier_crashes(self) -> list[Fields]:
        """Returns the failed attempts that Celery has not seen. The broker keeps the last ten."""
        if (attempt := self._job.attempt) == 1:
            return []
        # In doubt, the last one was a crash.
        history = self._node.explain(self._job).get("history", [{"code": 0, "error": ""}])
        return [failure for failure in history[1 - attempt :] if failure["code"] not in (RETRY_CODE, OUTAGE_CODE)]

    def _refusal(self) -> Outcome | None:
        """Returns the outcome of a job that must not run."""
        if self._node.revocations.find(self._envelope.headers, self._job.published_at.timestamp()):
            return self._discard("revoked")
        # An operator who redrives an expired job wants it to run.
        if self._has_expired() and not self._node.explain(self._job).get("redrives"):
            return self._discard("expired")
        if timeouts := [crash["error"] for crash in self._crashes if crash["error"].startswith(TIMEOUT_REASON)]:
            # The job has hung in that attempt, whose error has the place below its first line.
            reason = self._time_out(None).fields["reason"] + timeouts[-1].removeprefix(timeouts[-1].partition("\n")[0])
            return reject(reason, code=FAILURE_CODE)
        if self._node.may_rerun(self._task, has_crashed=bool(self._crashes)):
            return None
        return self._fail_as_lost() if self._crashes else self._claim_start()

    def _claim_start(self, after: str = "") -> Outcome | None:
        """Returns None if this delivery is the first to start its attempt."""
        job = self._job
        try:
            key, other_start = _starts.record(self._node.broker, job, after)
        except Error as error:
            log.warning("cannot record the start of %s, so it waits: %s", self._request.humaninfo(), error)
            return _POSTPONE
        if other_start:
            past = self._node.explain(self._job)
            # This lease may have run out meanwhile, so that a later delivery has made the record.
            if past.get("deliveries") != job.deliveries:
                return _POSTPONE
            # A job that is redriven or run again counts its attempts anew, so a record from before that is void.
            ended_at = past["earlier"][-1]["at"] if past.get("earlier") else ""
            if ended_at and not after and other_start < datetime.fromisoformat(ended_at):
                return self._claim_start(after=ended_at)
        if self._is_redelivered and (other_start or _starts.may_have_expired(job)):
            return self._fail_as_lost()
        self.start_record = key
        return None

    def _fail_as_lost(self) -> Outcome:
        report_failure(self._request, error := WorkerLostError("its worker was lost, and rerun_lost_jobs is off"))
        return final(error)

    def _discard(self, reason: str) -> Outcome:
        log.info("discarding the %s task %s", reason, self._request.humaninfo())
        self._request._announce_revoked(reason, False, None, reason == "expired")
        return self._cancel()

    def _cancel(self) -> Outcome:
        """An ack would count as a success, and so end an outage."""
        edit = {"action": "cancel", "offsets": [self._job.offset], "running": True}
        try:
            self._node.broker.post(f"{self._messages_path}/edit", edit)
        except Error:
            return ACK
        return GIVE_BACK

    def _time_out(self, place: BaseException | None) -> Outcome:
        limit_s = self._request.time_limits[0] or self._node.limit_s(self._task, "time_limit") or LEASE_S_MAX
        self._request.on_timeout(False, limit_s)
        return final(TimeLimitExceeded(limit_s).with_traceback(place and place.__traceback__))
