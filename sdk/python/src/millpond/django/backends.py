"""A backend for Django's tasks framework: `django.tasks`, or its backport `django_tasks`.

A job names its task by the function's path. A worker runs only the tasks that it has imported, and never imports a
module because a message names it.
"""

import importlib
import importlib.util
import inspect
import math
import re
import traceback
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import cached_property, partial
from types import MethodType, ModuleType
from typing import Any, Unpack

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.utils import timezone

from .._durations import Duration
from .._http import log
from .._job import Job
from .._messages import TaskOptions, new_idempotency_key
from .._outcomes import Reject, Release, Stopped, verdict_of
from .._status import JobStatus, ResultLost
from .._tasks import DEFAULT_QUEUE, Queue, Task
from .._tasks.arguments import Arguments, Call, UntypedArguments, Values
from .._tasks.controls import Controls
from .._tasks.queue import checked_limits
from .._tasks.results import Results
from .._tasks.schedule import ScheduleSettings
from . import app
from ._stored import StoredJob, find_job, find_row

__all__ = ["MillpondBackend", "controls", "schedule"]

_USES_BACKPORT = "django_tasks" in settings.INSTALLED_APPS or not importlib.util.find_spec("django.tasks")
_framework, _base, _backends, _exceptions, _signals = (
    importlib.import_module(("django_tasks" if _USES_BACKPORT else "django.tasks") + suffix)
    for suffix in ("", ".base", ".backends.base", ".exceptions", ".signals")
)
_normalize_json = importlib.import_module(
    "django_tasks.utils" if _USES_BACKPORT else "django.utils.json"
).normalize_json
_BaseTask: Any = _base.Task
_BaseBackend: Any = _backends.BaseTaskBackend
_Status: Any = _base.TaskResultStatus
_InvalidTask: Any = _exceptions.InvalidTaskError if _USES_BACKPORT else _exceptions.InvalidTask

_DELAY_MAX = timedelta(days=366)
_PRIORITY_DEFAULT = 4
_TASK_SETTINGS = ("max_attempts", "processing_timeout", "outage_for", "outage_max", "rate", "burst", "max_in_flight")
_STATUS_NAMES = {
    "running": "RUNNING",
    "succeeded": "SUCCESSFUL",
    "dead": "FAILED",
    "cancelled": "FAILED",
    "removed": "FAILED",
}

# Django creates a backend for each thread, so the tasks of each queue and path are kept here.
_tasks: dict[tuple[str, str], Task[..., Any]] = {}
_definitions: dict[str, Any] = {}
"""Django's own task for each path."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MillpondTask(_BaseTask):  # type: ignore[misc]
    """Adds the arguments that `@task` takes with this backend."""

    max_attempts: int | None = None
    processing_timeout: Duration | None = None
    outage_for: type[BaseException] | tuple[type[BaseException], ...] | None = None
    outage_max: Duration | None = None
    rate: str | None = None
    burst: int | None = None
    max_in_flight: int | None = None


class _TaskResult(_base.TaskResult):  # type: ignore[misc, name-defined]
    __slots__ = ()

    @property
    def return_value(self) -> Any:
        """Raises if the task succeeded but its value was not kept, which None would hide."""
        if isinstance(value := super().return_value, ResultLost):
            raise value
        return value


class _UntypedResults(Results):
    """Ignores the return type, because Django's results are plain JSON."""

    @cached_property
    def _codec(self) -> None:
        return None


class MillpondBackend(_BaseBackend):  # type: ignore[misc]
    """Sends tasks through `millpond.django.app`, for `manage.py millpond_work` to run.

    `OPTIONS` has the arguments of `App.queue`, and `outbox`, the alias of a database whose outbox takes the jobs.
    """

    task_class = MillpondTask
    supports_defer = True
    supports_async_task = True
    supports_get_result = True

    def __init__(self, alias: str, params: Mapping[str, Any]) -> None:
        super().__init__(alias, params)
        options = {str(name).lower(): value for name, value in self.options.items()}
        self._database: str | None = options.pop("outbox", None)
        self.supports_priority = bool(options.get("priorities"))
        try:
            if not self.queues:
                raise ValueError("QUEUES must list the queues, because a worker has to know them")
            if self._database is not None and self._database not in settings.DATABASES:
                raise ValueError(f"outbox must be an alias in DATABASES, not {self._database!r}")
            self._queues = {name: app.queue(_topic_name(name), **options) for name in self.queues}
        except (TypeError, ValueError) as error:
            raise ImproperlyConfigured(f"TASKS[{alias!r}]: {error}") from error

    def validate_task(self, task: Any) -> None:
        """Also registers the task, because Django calls this when one is defined."""
        super().validate_task(task)
        if task.run_after and _delay(task.run_after) > _DELAY_MAX:
            raise _InvalidTask(f"run_after may be at most {_DELAY_MAX.days} days ahead.")
        self._register(task)

    def enqueue(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        self.validate_task(task)
        # This converts the arguments to plain JSON, as every backend does.
        result = _result(task, new_idempotency_key(), args, kwargs, enqueued_at=timezone.now())
        options: TaskOptions = {
            "idempotency_key": result.id,
            "delay": task.run_after and _delay(task.run_after),
            "priority": _priority(task.priority) if task.priority else None,
        }
        known = _tasks[self._queues[task.queue_name].name, task.module_path]
        if self._database:
            known.options(outbox=connections[self._database], **options).send(*result.args, **result.kwargs)
        else:
            known.options(**options).send(*result.args, **result.kwargs)
        _signals.task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> Any:
        if isinstance(result_id, str) and re.fullmatch("[!-~]{1,200}", result_id):
            for name, queue in self._queues.items():
                if job := self._find(queue, result_id):
                    return self._restore(job, result_id, name)
        raise _exceptions.TaskResultDoesNotExist(result_id)

    def _find(self, queue: Queue, id: str) -> StoredJob | None:
        scope = queue._scope
        if (job := find_job(scope, id)) or not self._database or scope.client.recording:
            return job
        # The relay deletes a row only after the broker has its job.
        return find_row(scope, connections[self._database], id) or find_job(scope, id)

    def _restore(self, job: StoredJob, id: str, queue_name: str) -> Any:
        known = _tasks.get((self._queues[queue_name].name, job.task or ""))
        if not known:
            raise _exceptions.TaskResultDoesNotExist(f"{id} is a job of {job.task}, which is not imported")
        bound = known._arguments.unbind(known._arguments.decode(job.payload))
        task = _as_sent(self, _definitions[known.name], queue_name)
        result = _result(task, id, bound.args, bound.kwargs, enqueued_at=_local(job.enqueued_at))
        summary = job.summary
        state = job.summary["state"]
        starts = [_local(run.started_at) for run in job.runs if run.started_at]
        finished_at = summary.get("finished_at") and _local(datetime.fromisoformat(summary["finished_at"]))
        status = getattr(_Status, _STATUS_NAMES.get(state, "READY"))
        _set(result, status=status, finished_at=finished_at)
        if starts:
            _set(result, started_at=starts[0], last_attempted_at=starts[-1])
        result.worker_ids.extend(run.worker for run in job.runs)
        errors = [(run.exception_path, run.traceback) for run in job.runs if run.traceback]
        if state in ("cancelled", "removed"):
            errors.append(("millpond.JobCancelled", f"the job was {summary['outcome']}"))
        elif state == "dead" and not errors:
            errors.append(("millpond.JobFailed", summary.get("error") or f"the job died: {summary.get('dead_reason')}"))
        result.errors.extend(_base.TaskError(exception_class_path=path, traceback=text) for path, text in errors)
        if problem := summary.get("result_error"):
            _set(result, _return_value=ResultLost(f"the result was not kept: {problem}", JobStatus._of(summary)))
        else:
            _set(result, _return_value=summary.get("result"))
        return result

    def _register(self, task: Any) -> None:
        """Serves the task in every queue, because `using` can choose any."""
        for name, queue in self._queues.items():
            known = _tasks.get((queue.name, task.module_path))
            if not known or known.function is not task.func:
                _tasks[queue.name, task.module_path] = self._serve(task, name, queue)
                _definitions[task.module_path] = task

    def _serve(self, task: Any, queue_name: str, queue: Queue) -> Task[..., Any]:
        try:
            limits = checked_limits({name: getattr(task, name, None) for name in _TASK_SETTINGS})
        except (TypeError, ValueError) as error:
            raise _InvalidTask(f"{error}.") from error
        # The signature of a method leaves out the first parameter, which here is the context.
        arguments = UntypedArguments(MethodType(task.func, task) if task.takes_context else task.func)
        queue._serve(
            task.module_path,
            arguments,
            _caller(self, task, queue_name, arguments),
            limits,
            _UntypedResults(task.func, is_kept=True),
        )
        # A result's ID must find its job without the task's name, so the key has no suffix.
        return Task(task.module_path, queue._topic(None, arguments), arguments, task.func, queue._scope)


def schedule(
    task: Any, name: str, *, arguments: Mapping[str, Any] | None = None, **options: Unpack[ScheduleSettings]
) -> None:
    """Declares a schedule that sends a task of Django's framework, like `Task.schedule`. Call it at import.

    It is no method of the task, because tests often replace the backend, and with it the task's class.
    """
    if not isinstance(task, _BaseTask):
        raise TypeError(f"schedule takes a function that has Django's @task, not {task!r}")
    if not isinstance(backend := task.get_backend(), MillpondBackend):
        log.warning("the schedule %s is not declared, because the backend %r is not Millpond's", name, task.backend)
        return
    if task.priority:
        options.setdefault("priority", _priority(task.priority))
    known = _tasks[backend._queues[task.queue_name].name, task.module_path]
    known.schedule(name, arguments=_normalize_json(arguments or {}), **options)


def controls(task: Any) -> Controls:
    """Returns the means to pause or limit a task of Django's framework in its queue, as in `controls(task).pause()`."""
    if not isinstance(task, _BaseTask):
        raise TypeError(f"controls takes a function that has Django's @task, not {task!r}")
    if not isinstance(backend := task.get_backend(), MillpondBackend):
        raise TypeError(f"the backend {task.backend!r} of {task.module_path} is not Millpond's")
    return Controls(task.module_path, backend._queues[task.queue_name]._scope)


def register_tasks(modules: Iterable[ModuleType]) -> None:
    """Serves the tasks of other backends too, because `using` can send them here."""
    tasks = [value for module in modules for value in vars(module).values() if issubclass(type(value), _BaseTask)]
    for backend in _framework.task_backends.all():
        if isinstance(backend, MillpondBackend):
            for task in tasks:
                backend._register(task)


class _Attempt:
    """Reports one run of a task through Django's signals."""

    def __init__(self, backend: MillpondBackend, task: Any, job: Job[Values], bound: Call) -> None:
        started_at = timezone.now()
        enqueued_at = _local(job.published_at)
        self._sender = type(backend)
        self._job = job
        self._result = _result(task, job.idempotency_key or job.id, bound.args, bound.kwargs, enqueued_at=enqueued_at)
        _set(self._result, status=_Status.RUNNING, started_at=started_at, last_attempted_at=started_at)
        # Django counts the attempts by this list. A job does not say who ran the earlier ones.
        self._result.worker_ids.extend(["unknown"] * (job.attempt - 1) + [app._client._config.consumer_name()])

    def start(self) -> None:
        _signals.task_started.send_robust(self._sender, task_result=self._result)

    def call(self) -> Any:
        task = self._result.task
        result = self._result
        context = [_base.TaskContext(task_result=result)] if task.takes_context else []
        return task.func(*context, *result.args, **result.kwargs)

    def check(self, returned: object) -> object:
        """Raises if the worker will not count this result as a success."""
        if isinstance(returned, BaseException):
            raise returned
        if reason := self._job.signal.reason:
            raise Stopped(reason)
        if refusal := self._job._refused_save:
            raise refusal
        self._job._check_sends()
        # A value that Django cannot convert does not fail the task, because that would run it again.
        with suppress(TypeError, ValueError):
            return _normalize_json(returned)
        return returned

    def succeed(self, returned: object) -> None:
        _set(self._result, _return_value=returned)
        self._finish(_Status.SUCCESSFUL)

    def fail(self, error: BaseException) -> None:
        """Reports only a final failure. A task that will run again has not finished."""
        verdict = verdict_of(error)
        reason = self._job.signal.reason
        if isinstance(verdict, Reject) and not reason:
            self._die(error)
        elif reason == "timeout" if reason else not isinstance(verdict, Release):
            self._job._if_failure_is_fatal(partial(self._die, error))

    def _die(self, error: BaseException) -> None:
        path = f"{type(error).__module__}.{type(error).__qualname__}"
        text = traceback.format_exception(error)
        self._result.errors.append(_base.TaskError(exception_class_path=path, traceback="".join(text)))
        self._finish(_Status.FAILED)

    def _finish(self, status: object) -> None:
        _set(self._result, status=status, finished_at=timezone.now())
        _signals.task_finished.send_robust(self._sender, task_result=self._result)


def _set(result: Any, **fields: object) -> None:
    # The result is frozen to its users. Django's own backends change it in this way.
    for name, value in fields.items():
        object.__setattr__(result, name, value)


def _as_sent(backend: MillpondBackend, task: Any, queue_name: str) -> Any:
    priority = task.priority if backend.supports_priority else 0
    return task.using(queue_name=queue_name, backend=backend.alias, priority=priority)


def _local(time: datetime) -> datetime:
    return time if settings.USE_TZ else time.astimezone().replace(tzinfo=None)


def _caller(backend: MillpondBackend, task: Any, queue_name: str, arguments: Arguments) -> Callable[[Job[Values]], Any]:
    def begin(job: Job[Values]) -> _Attempt:
        attempt = _Attempt(backend, _as_sent(backend, task, queue_name), job, arguments.unbind(job.data, job))
        attempt.start()
        return attempt

    def call(job: Job[Values]) -> Any:
        attempt = begin(job)
        try:
            returned = attempt.check(attempt.call())
        except BaseException as error:
            attempt.fail(error)
            raise
        attempt.succeed(returned)
        return returned

    async def call_async(job: Job[Values]) -> Any:
        # The receivers of the signals may use the database.
        attempt = await sync_to_async(begin)(job)
        try:
            returned = attempt.check(await attempt.call())
        except BaseException as error:
            await sync_to_async(attempt.fail)(error)
            raise
        await sync_to_async(attempt.succeed)(returned)
        return returned

    return call_async if inspect.iscoroutinefunction(task.func) else call


def _result(task: Any, id: str, args: Sequence[Any], kwargs: Mapping[str, Any], *, enqueued_at: datetime) -> Any:
    return _TaskResult(
        task=task,
        id=id,
        status=_Status.READY,
        enqueued_at=enqueued_at,
        started_at=None,
        finished_at=None,
        last_attempted_at=None,
        args=args,
        kwargs=kwargs,
        backend=task.backend,
        errors=[],
        worker_ids=[],
    )


def _topic_name(queue_name: str) -> str:
    return DEFAULT_QUEUE if queue_name == _base.DEFAULT_TASK_QUEUE_NAME else queue_name


def _delay(run_after: datetime) -> timedelta:
    # Without `USE_TZ`, a naive time is local.
    return run_after.astimezone(UTC) - datetime.now(UTC)


def _priority(priority: int) -> int:
    """Maps Django's -100 to 100 onto the broker's 0 to 9, so that only 0 gets the default."""
    return _PRIORITY_DEFAULT + (math.ceil(priority / 20) if priority > 0 else math.floor(priority / 25))
