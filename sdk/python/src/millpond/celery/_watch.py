"""Raises Celery's time limits and terminations in the job on a process's main thread.

As in Celery, SIGUSR1 does that, which leaves SIGALRM to the task. A job that does not stop meets the worker's own
timeout or loses its lease, and its process is then killed.
"""

import math
import signal
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import wraps
from typing import Any, TypeVar

from celery.exceptions import SoftTimeLimitExceeded

from .._clock import now
from .._job import running_job
from .._messages import Fields
from ._revocations import POLL_S, SOFT_SIGNAL, Revocations

R = TypeVar("R")

# A job that has run for this long asks the broker at its end whether it was terminated.
_LAST_LOOK_AFTER_S = 0.25


class HardTimeLimit(BaseException):
    """Passes the task's `except Exception`, and Celery's."""


class Terminated(BaseException):
    """The job was revoked with `terminate`."""


class Signalled(BaseException):
    """The worker has told the job to stop."""


@dataclass(eq=False)
class _Watched:
    headers: Fields
    soft_at: float
    hard_at: float
    started_at: float = field(default_factory=now)
    ended_by: type[BaseException] | None = None
    is_revoked: bool = False
    pending: type[BaseException] | None = None
    raised: BaseException | None = None
    """The last interruption. Its traceback shows where the job was, even if the job has caught it."""


class Watch:
    def __init__(self, revocations: Revocations) -> None:
        self._revocations = revocations
        self._job: _Watched | None = None
        self._has_new_limits = threading.Event()
        self._is_started = False

    def run(self, call: Callable[[], R], headers: Fields, soft_s: float | None, hard_s: float | None) -> R:
        if not SOFT_SIGNAL or threading.current_thread() is not threading.main_thread():
            return call()
        if not self._is_started:
            self._is_started = True
            signal.signal(signal.SIGUSR1, self._on_signal)
            # They are apart, so that a slow broker delays no limit.
            for target in (self._enforce_limits, self._follow_revocations):
                threading.Thread(target=target, name="millpond watch", daemon=True).start()
        job = _Watched(headers, now() + float(soft_s or math.inf), now() + float(hard_s or math.inf))
        try:
            self._job = job
            if soft_s or hard_s:
                self._has_new_limits.set()
            return call()
        finally:
            self._job = None
            # Its traceback refers to the job, and that cycle would keep the task's locals alive.
            job.raised = None

    def guarded(self, task: Any) -> Callable[..., object]:
        """Wraps the task's body, so that Celery stores no result for a job that has caught its interruption."""
        body = task.run

        @wraps(body)
        def run(*args: object, **kwargs: object) -> object:
            try:
                return body(*args, **kwargs)
            finally:
                if not (task.request.called_directly or task.request.is_eager):
                    self._raise_if_ended()

        return run

    def _raise_if_ended(self) -> None:
        if (job := self._job) and isinstance(sys.exception(), HardTimeLimit | Terminated):
            return
        if job and not job.ended_by and now() >= job.started_at + _LAST_LOOK_AFTER_S:
            # The body is over, so it can no longer handle its soft limit.
            job.soft_at = math.inf
            found = self._revocations.find(job.headers, time.time())
            if found and found.signal not in (None, signal.SIGUSR1):
                job.ended_by = Terminated
        if job and job.ended_by:
            place = job.raised or sys.exception()
            raise job.ended_by().with_traceback(place.__traceback__ if place else None)
        if (current := running_job.get()) and current.signal.is_set():
            raise Signalled

    def _on_signal(self, *_: object) -> None:
        # The exception belongs to the job, so a late signal cannot hit the next one.
        if (job := self._job) and (pending := job.pending):
            job.raised = pending()
            job.pending = None
            raise job.raised

    def _enforce_limits(self) -> None:
        while True:
            self._has_new_limits.clear()
            if (job := self._job) and job.hard_at <= now():
                job.soft_at = job.hard_at = math.inf
                _raise_in(job, HardTimeLimit)
            elif job and job.soft_at <= now():
                job.soft_at = math.inf
                _raise_in(job, SoftTimeLimitExceeded)
            wait_s = min(job.soft_at, job.hard_at) - now() if job else math.inf
            self._has_new_limits.wait(None if wait_s > threading.TIMEOUT_MAX else wait_s)

    def _follow_revocations(self) -> None:
        while True:
            time.sleep(POLL_S)
            job = self._job
            if job and not job.is_revoked and (found := self._revocations.find(job.headers, 0)) and found.signal:
                job.is_revoked = True
                _raise_in(job, SoftTimeLimitExceeded if found.signal == signal.SIGUSR1 else Terminated)


def _raise_in(job: _Watched, kind: type[BaseException]) -> None:
    job.pending = kind
    if kind is not SoftTimeLimitExceeded:
        job.ended_by = kind
    signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)
