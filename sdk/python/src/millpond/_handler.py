"""Runs a handler on one message, and turns whatever happens into an outcome."""

import asyncio
import inspect
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from typing import Any, NamedTuple, Protocol, TypeAlias

from ._codec import Codec, typed_values
from ._declare import SubscriptionSpec
from ._http import log
from ._job import TAKEN_FROM, Job, running_job
from ._messages import Content, Fields, job_label
from ._monitors import log_death, monitored
from ._outcomes import (
    ACK,
    IS_UNREGISTERED,
    OUTAGE_CODE,
    STOPPED,
    Outcome,
    Reject,
    Retry,
    Stopped,
    describe,
    in_step,
    nack,
    reject,
    summarize,
    verdict_of,
    with_stack,
)
from ._parts import Home
from ._saved_values import Store
from ._signal import Signal
from ._uncommitted import watch_sqlalchemy

Hook: TypeAlias = Callable[[Job[Any]], AbstractContextManager[object]]
OnProgress: TypeAlias = Callable[[Any], None] | None
HomeOn: TypeAlias = Callable[[str], Home]
"""Returns the client of a cluster."""

# KeyboardInterrupt and the exceptions of test runners are left to the caller.
_FAILURES = (Exception, SystemExit, asyncio.CancelledError)


class Result(NamedTuple):
    outcome: Outcome
    error: BaseException | None = None
    job: Job[Any] | None = None


class Consumer(Protocol):
    """Works on one subscription: a handler, or the tasks of a queue."""

    @property
    def spec(self) -> SubscriptionSpec: ...

    @property
    def has_async(self) -> bool: ...

    def serves(self, message: Fields) -> bool:
        """Returns whether it has application code for the message."""

    def select(self, message: Fields) -> "Handler":
        """Returns the handler that settles the message."""


def register(consumers: list[Consumer], new: Consumer) -> None:
    path = new.spec.path
    if any(one.spec.path == path for one in consumers):
        raise ValueError(f"{new.spec} already has a handler; give each handler its own subscription")
    consumers.append(new)


def is_async_function(function: object) -> bool:
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)


class Handler:
    is_task = False

    def __init__(
        self,
        spec: SubscriptionSpec,
        codec: Codec[Any],
        function: Callable[[Job[Any]], Any],
        hooks: Sequence[Hook],
        home_on: HomeOn | None = None,
    ) -> None:
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError(f"the handler of {spec} is a generator function, so calling it would not run it")
        self.spec = spec
        self.is_async = is_async_function(function)
        self._codec = codec
        self._function = function
        self._hooks = hooks
        self._home_on = home_on

    @property
    def has_async(self) -> bool:
        return self.is_async

    def serves(self, message: Fields) -> bool:
        return True

    def select(self, message: Fields) -> "Handler":
        return self

    def run(
        self,
        message: Fields,
        signal: Signal,
        extend: Callable[[], None],
        progress: OnProgress = None,
        store: Store | None = None,
    ) -> Result:
        """Runs a sync handler. Call it in a context of its own, because it sets the current job."""
        with monitored(self.spec.topic.name, message):
            return self._run(message, signal, extend, progress, store)

    def _run(
        self, message: Fields, signal: Signal, extend: Callable[[], None], progress: OnProgress, store: Store | None
    ) -> Result:
        job = self._open(message, signal, extend)
        if isinstance(job, Result):
            return job
        job._on_progress = progress
        job._store = store
        guard = _RunGuard(job)
        returned = None
        try:
            with ExitStack() as stack:
                for hook in self._hooks:
                    stack.enter_context(hook(job))
                    stack.push(guard.note_failure)
                stack.enter_context(guard)
                _raise_if_error(job._fault)
                if inspect.iscoroutine(returned := self._function(job)):
                    returned.close()
                    raise TypeError("the handler returned a coroutine; declare it and its decorators with async def")
                _raise_if_error(returned)
                job.returned = returned
        except _FAILURES as error:
            return self._failed(job, guard.error or error)
        failure = guard.error or guard.failure
        return self._failed(job, failure) if failure else self._succeeded(job, returned)

    async def run_async(
        self,
        message: Fields,
        signal: Signal,
        extend: Callable[[], None],
        progress: OnProgress = None,
        store: Store | None = None,
        worker: asyncio.Task[Any] | None = None,
    ) -> Result:
        """Runs an async handler. Call it in a task of its own, because it sets the current job.

        An event loop that ends cancels all its tasks, the `worker` among them. That is no failure of the job.
        """
        with monitored(self.spec.topic.name, message):
            return await self._run_async(message, signal, extend, progress, store, worker)

    async def _run_async(
        self,
        message: Fields,
        signal: Signal,
        extend: Callable[[], None],
        progress: OnProgress,
        store: Store | None,
        worker: asyncio.Task[Any] | None,
    ) -> Result:
        job = self._open(message, signal, extend)
        if isinstance(job, Result):
            return job
        job._on_progress = progress
        job._store = store
        guard = _RunGuard(job)
        returned = None
        try:
            with ExitStack() as stack:
                for hook in self._hooks:
                    stack.enter_context(hook(job))
                    stack.push(guard.note_failure)
                stack.enter_context(guard)
                _raise_if_error(job._fault)
                try:
                    try:
                        _raise_if_error(returned := await self._function(job))
                    except _FAILURES:
                        if job._saved_values:
                            await job._saved_values.finish_steps()
                        raise
                except asyncio.CancelledError:
                    if worker and worker.cancelling():
                        signal.set("shutdown")
                    raise
                job.returned = returned
        except _FAILURES as error:
            return self._failed(job, guard.error or error)
        failure = guard.error or guard.failure
        return self._failed(job, failure) if failure else self._succeeded(job, returned)

    def _open(self, message: Fields, signal: Signal, extend: Callable[[], None]) -> Job[Any] | Result:
        content = Content(message)
        fault = None
        try:
            if message.get("damaged"):
                raise ValueError("the stored message is corrupt")
            data = self._decode(content)
        except Exception as error:
            if (fault := self._fault_in(error)) is None:
                return self._undecodable(message, error)
            data = typed_values.load(content.payload or b"{}")
        job = Job(data, message, self.spec.topic.name, self.spec.name, signal, extend)
        job._cluster = message.get(TAKEN_FROM, self.spec.topic.cluster)
        job._is_task = self.is_task
        job._fault = fault
        job._home_on = self._home_on
        running_job.set(job)
        watch_sqlalchemy()
        return job

    def _decode(self, content: Content) -> Any:
        return self._codec.decode(content.payload, content._unset_header)

    def _succeeded(self, job: Job[Any], returned: object) -> Result:
        try:
            job._check_sends()
        except Reject as error:
            return self._failed(job, error)
        job._has_ended = True
        fields = self._result_fields(job, returned)
        return Result(job._with_sends(Outcome(ACK.fields | fields) if fields else ACK), None, job)

    def _failed(self, job: Job[Any], error: BaseException) -> Result:
        job._has_ended = True
        if isinstance(error, Stopped) and job.signal.is_set():
            if error.reason == "timeout":
                _log_if_fatal(job, "%r exceeded the processing timeout in its last attempt", error)
            return Result(STOPPED, error, job)
        verdict = verdict_of(error)
        step = job._step_of(error)
        if not verdict:
            is_outage = self._is_outage(error)
            if not is_outage and not self._retries(error):
                log_death("%r failed with an error outside retry_for, so it becomes a dead letter", job, error=error)
                return Result(with_stack(reject(describe(error, step)), error), error, job)
            job._if_failure_is_survived(partial(log.warning, "%r failed", job, exc_info=error))
            _log_if_fatal(job, "%r failed, so it becomes a dead letter", error)
            has_code = is_outage and IS_UNREGISTERED not in job._fields
            outcome = nack(describe(error, step), code=OUTAGE_CODE) if has_code else nack(describe(error, step))
            return Result(with_stack(outcome, error), error, job)
        if isinstance(verdict, Reject) or (isinstance(verdict, Retry) and job._dies_of_failure):
            log_death("%r becomes a dead letter", job, error=error)
        else:
            log.info("%r ended with %s", job, summarize(verdict))
            if isinstance(verdict, Retry):
                _log_if_fatal(job, "%r becomes a dead letter", error)
        outcome = verdict.outcome
        if step and "reason" in outcome.fields:
            outcome = Outcome(outcome.fields | {"reason": in_step(outcome.fields["reason"], step).lstrip()})
        return Result(with_stack(outcome, error), error, job)

    def _retries(self, error: BaseException) -> bool:
        return True

    def _is_outage(self, error: BaseException) -> bool:
        return False

    def _fault_in(self, error: Exception) -> Exception | None:
        """Returns the exception that makes a failure to decode an ordinary failed attempt. Only a task has any."""
        return None

    def _result_fields(self, job: Job[Any], returned: object) -> Fields:
        """Only a task has a result."""
        return {}

    def _undecodable(self, message: Fields, error: Exception) -> Result:
        log_death("%s: rejecting %s as undecodable", self.spec, job_label(message), error=error)
        return Result(reject(summarize(error), kind="undecodable"), error)


class _RunGuard:
    """Surrounds a handler inside its hooks, and raises the error that decides the run in place of its result.

    That is `Stopped` if the job was signalled, or else the error of a value that was not saved.
    """

    def __init__(self, job: Job[Any]) -> None:
        self.error: Exception | None = None
        self.failure: BaseException | None = None
        """The last exception that has reached a hook. It fails the job even if the hook suppresses it."""
        self._job = job

    def note_failure(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if error is not None:
            self.failure = error

    def __enter__(self) -> None:
        self._check(None)

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        self._check(error)

    def _check(self, cause: BaseException | None) -> None:
        if reason := self._job.signal.reason:
            self.error = Stopped(reason)
            raise self.error from cause
        if (refusal := self._job._refused_save) and (cause is None or isinstance(cause, _FAILURES)):
            self.error = refusal
            raise refusal


def _log_if_fatal(job: Job[Any], text: str, error: BaseException) -> None:
    job._if_failure_is_fatal(partial(log_death, text, job, error=error))


def _raise_if_error(returned: object) -> None:
    """Keeps `return Reject(...)` from acking the message."""
    if isinstance(returned, BaseException):
        raise returned
