"""Declares tasks, and the settings of the queue that they share."""

import asyncio
import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any, ParamSpec, TypeVar, Unpack, overload

from .._declare import checked_concurrency
from .._durations import Duration, milliseconds, seconds
from .._handle import Handle, Scope, count, job_name
from .._handler import Consumer, Hook, is_async_function, register
from .._homes import Homes
from .._http import log
from .._job import Job
from .._lifecycle import check_hook
from .._manage import ManagedQueue
from .._manage.selection import Place
from .._settings import SubscriptionSettings, TopicSettings, to_body
from .._status import Counts
from .._topic import Topic
from .arguments import Arguments, Values
from .controls import checked_pace
from .dead import DeadHandler, DeadHook
from .results import Results
from .router import SUBSCRIPTION, Limits, Router, checked_attempts
from .schedule import Timing
from .task import Task

P = ParamSpec("P")
R = TypeVar("R")
D = TypeVar("D", bound=DeadHook)

DEFAULT_QUEUE = "tasks"

# The name is also part of each idempotency key, which has at most 200 bytes.
_NAME_BYTES_MAX = 128
_TIMEOUT_S_MIN = 0.1
# The broker renews no lease beyond 12 hours.
_TIMEOUT_S_MAX = 12 * 3600
_BACKOFF_INITIAL_MS = 1_000
_BACKOFF_MAX_MS = 600_000
_DELAY_MS_MAX = 30 * 24 * 3600 * 1000
_OUTAGE_MAX_MS_MIN = 1_000
_QUEUE_SETTINGS = SubscriptionSettings.__optional_keys__ - {"filter"} | {"task_order"}


class TaskSettings(Timing, total=False):
    """The settings of one task. With `cron` or `every`, it has a schedule named QUEUE.TASK."""

    name: str
    """The name in its jobs, which is unique in its queue. Default: the function's."""
    max_attempts: int
    """The number of failures after which a job becomes a dead letter. Default: the queue's, which is 16."""
    processing_timeout: Duration
    """How long one attempt may take. Default: the queue's, which is 5 minutes."""
    backoff_initial: Duration
    """The wait after the first failure, which then doubles. Without it and `backoff_max`, the queue's backoff holds."""
    backoff_max: Duration
    """The longest wait. Default: 10 minutes, or `backoff_initial` if that is longer."""
    retry_for: type[BaseException] | tuple[type[BaseException], ...]
    """The exceptions to retry, besides `Retry`. Any other makes the job a dead letter at once. Default: all."""
    outage_for: type[BaseException] | tuple[type[BaseException], ...]
    """The exceptions that mean an outage, such as `Unreachable`. `TimeoutError` also covers `processing_timeout`."""
    outage_max: Duration
    """How long such failures cost a job no attempt. Default: the queue's `breaker_max`, which is 6 hours."""
    rate: str
    """How often its jobs may start, over all workers, such as "10/s" or "100/min". Retries count."""
    burst: int
    """How many jobs may start at once under `rate`. Default: one second's worth."""
    max_in_flight: int
    """How many of its jobs may run at once, over all workers."""
    keep_result: bool
    """Whether the broker keeps a return value other than None as the job's result. Default: True."""
    remote: bool
    """Whether another program runs the task. The function then only states the arguments."""
    other_queues: Sequence["Queue"]
    """The queues that a send may choose in place of the task's own. Workers serve the task there too."""


class Queue(ManagedQueue):
    """A topic whose jobs are run by tasks. Get one from `App.queue`."""

    def __init__(self, name: str, homes: Homes, consumers: list[Consumer], hooks: Sequence[Hook]) -> None:
        self.name = name
        self._homes = homes
        self._consumers = consumers
        self._router = Router(homes.spec(name, {}), hooks, homes.on)
        self._has_dead_hook = self._has_remote_tasks = False

    def __repr__(self) -> str:
        return f"<Queue {self.name}>"

    @overload
    def task(self, function: Callable[P, R], /, **settings: Unpack[TaskSettings]) -> Task[P, R]: ...

    @overload
    def task(self, /, **settings: Unpack[TaskSettings]) -> Callable[[Callable[P, R]], Task[P, R]]: ...

    def task(self, function: Any = None, /, **settings: Unpack[TaskSettings]) -> Any:
        """Makes a function or a coroutine function a task of this queue. Use it as a decorator."""
        if unknown := settings.keys() - TaskSettings.__optional_keys__:
            known = ", ".join(sorted(TaskSettings.__optional_keys__))
            raise TypeError(f"{min(unknown)!r} is not a setting of a task, which has {known}; see App.queue for others")
        limits = checked_limits(settings)
        others = settings.get("other_queues", ())
        if not isinstance(others, Sequence) or not all(isinstance(other, Queue) for other in others):
            raise TypeError('other_queues must be a list of queues, such as [app.queue("urgent")]')
        if function is None:
            return lambda function: self.task(function, **settings)
        if not callable(function):
            raise TypeError('a task is a function; to name it, write @app.task(name="...")')
        if isinstance(function, Task):
            # A second name for a task. Only its function shows whether it is async.
            function = function.function
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError("a task cannot be a generator function, because calling it would not run it")
        name = _checked_name(settings.get("name", getattr(function, "__name__", "")))
        arguments = Arguments(function, name, is_remote=bool(settings.get("remote")))
        results = Results(function, is_kept=settings.get("keep_result", True))
        if not settings.get("remote"):
            if name in self._router.handlers:
                raise ValueError(f"the queue {self.name} already has a task {name!r}; give one of them another name=")
            self._serve(name, arguments, _caller(function, arguments), limits, results)
        else:
            self._has_remote_tasks = True
            _warn_of_worker_settings(name, settings)
        self._homes.add_decoder(self.name, name, results.decode)
        task = Task(
            name, self._topic(name, arguments), arguments, function, self._scope._replace(decode=results.decode)
        )
        given: Mapping[str, Any] = settings
        if timing := {key: given[key] for key in sorted(Timing.__optional_keys__) if given.get(key) is not None}:
            task._declare_schedule(f"{self.name}.{name}", {}, timing)
        shared = {key: given[key] for key in given.keys() - Timing.__optional_keys__ - {"other_queues"}}
        task._twins = {one.name: one.task(function, **shared) for one in dict.fromkeys(others) if one is not self}
        for twin in task._twins.values():
            twin._default_queue = self.name
        if task._twins and (given.get("rate") or given.get("max_in_flight")):
            log.warning("each queue of the task %s applies its rate and max_in_flight separately", name)
        return task

    def on_dead(self, hook: D) -> D:
        """Registers a sync or async function that gets each job that becomes a dead letter, for whatever reason.

        A worker calls it at least once, and again if it raises. The dead letter stays, so it can be redriven.
        """
        check_hook(hook)
        if self._has_dead_hook:
            raise ValueError(f"the queue {self.name} already has an on_dead hook")
        self._check_dead_hook_fits(self._router.settings)
        register(self._consumers, DeadHandler(self._router.topic, hook, self._router.handlers))
        self._has_dead_hook = True
        return hook

    def counts(self) -> Counts:
        """Returns the jobs of all its tasks by state, over all its homes."""
        return count(self._homes, self.name, SUBSCRIPTION)

    async def acounts(self) -> Counts:
        """Is `counts` for async code."""
        return await asyncio.to_thread(self.counts)

    def handle(self, id: str) -> Handle[Any]:
        """Returns the handle of a job of any of its tasks. Its result is plain JSON."""
        return Handle(self._scope.unlocated(), job_name(id, None))

    def _place(self) -> Place:
        return Place(self._homes, self._router.spec)

    @property
    def _scope(self) -> Scope:
        return Scope(self._homes.first, self.name, SUBSCRIPTION, spec=lambda: self._router.spec, homes=self._homes)

    def _configure(self, concurrency: int | None, topic: Mapping[str, Any], subscription: Mapping[str, Any]) -> None:
        """Adds settings. They may come from several modules, in any order, but must not contradict each other."""
        if "filter" in subscription:
            raise TypeError("a queue cannot have a filter, because the jobs that it excludes would be lost")
        _check_names(subscription, _QUEUE_SETTINGS, f"the queue {self.name}")
        _check_names(topic, TopicSettings.__optional_keys__, f"the topic of the queue {self.name}")
        if self._has_dead_hook:
            self._check_dead_hook_fits(subscription)
        self._router.topic.check_order(subscription.get("order"))
        checked_attempts(subscription.get("max_attempts"))
        if (order := subscription.get("task_order", "auto")) not in ("auto", "fair", "sent"):
            raise ValueError(f'task_order must be "auto", "fair" or "sent", not {order!r}')
        router = self._router
        concurrency = checked_concurrency(concurrency)
        topic = to_body(topic)
        subscription = to_body(subscription)
        self._check_agrees({"concurrency": router.concurrency}, {"concurrency": concurrency})
        self._check_agrees(router.topic.settings, topic)
        self._check_agrees(router.settings, subscription)
        router.concurrency = router.concurrency or concurrency
        router.topic.settings.update(topic)
        self._homes.first.declared.add_topic(router.topic)
        router.settings.update(subscription)

    def _check_dead_hook_fits(self, settings: Mapping[str, Any]) -> None:
        if settings.get("dead_letter"):
            raise ValueError(f"on_dead needs the default dead-letter topic, but the queue {self.name} has dead_letter=")

    def _check_agrees(self, known: Mapping[str, Any], given: Mapping[str, Any]) -> None:
        for name, value in given.items():
            if value is not None and known.get(name) not in (None, value):
                raise ValueError(f"the queue {self.name} already has {name}={known[name]!r}, not {value!r}")

    def _serve(
        self,
        name: str,
        arguments: Arguments,
        function: Callable[[Job[Values]], Any],
        limits: Limits,
        results: Results | None = None,
    ) -> None:
        if not self._router.handlers:
            register(self._consumers, self._router)
        self._router.add(name, arguments, function, limits, results)

    def _topic(self, name: str | None, arguments: Arguments) -> Topic[Values]:
        return Topic(self._router.topic, arguments, self._homes, [], (), name, self._router.subscription)


def checked_limits(settings: Mapping[str, Any]) -> Limits:
    return Limits(
        checked_attempts(settings.get("max_attempts")),
        _checked_timeout_s(settings.get("processing_timeout")),
        _checked_backoff(settings.get("backoff_initial"), settings.get("backoff_max")),
        _checked_exceptions(settings.get("retry_for"), "retry_for"),
        _checked_exceptions(settings.get("outage_for"), "outage_for") or (),
        checked_pace(settings.get("rate"), settings.get("burst"), settings.get("max_in_flight")),
        _checked_outage_max_ms(settings.get("outage_max")),
    )


def _warn_of_worker_settings(task: str, settings: Mapping[str, Any]) -> None:
    names = settings.keys() - {"name", "remote", "keep_result", *Timing.__optional_keys__}
    if ignored := ", ".join(sorted(name for name in names if settings[name] is not None)):
        log.warning("the remote task %s ignores %s; only the program that runs a task can state that", task, ignored)


def _checked_timeout_s(timeout: Duration | None) -> float | None:
    timeout_s = None if timeout is None else float(seconds(timeout, "processing_timeout"))
    if timeout_s is not None and not _TIMEOUT_S_MIN <= timeout_s <= _TIMEOUT_S_MAX:
        raise ValueError(f"processing_timeout must be from {_TIMEOUT_S_MIN} s to 12 hours, not {timeout!r}")
    return timeout_s


def _checked_outage_max_ms(given: Duration | None) -> int | None:
    max_ms = None if given is None else milliseconds(given, "outage_max")
    if max_ms is not None and not _OUTAGE_MAX_MS_MIN <= max_ms <= _DELAY_MS_MAX:
        raise ValueError(f"outage_max must be from 1 s to 30 days, not {given!r}")
    return max_ms


def _check_names(settings: Mapping[str, Any], known: frozenset[str], owner: str) -> None:
    """A program that only sends never shows a queue's settings to the broker."""
    if unknown := settings.keys() - known:
        raise TypeError(f"{min(unknown)!r} is not a setting of {owner}, which has {', '.join(sorted(known))}")


def _checked_backoff(initial: Duration | None, longest: Duration | None) -> tuple[int, int] | None:
    if initial is None and longest is None:
        return None
    initial_ms = _BACKOFF_INITIAL_MS if initial is None else milliseconds(initial, "backoff_initial")
    max_ms = max(initial_ms, _BACKOFF_MAX_MS) if longest is None else milliseconds(longest, "backoff_max")
    if not initial_ms <= max_ms <= _DELAY_MS_MAX:
        raise ValueError("backoff_initial, which is 1 s by default, may be at most backoff_max, and both 30 days")
    return initial_ms, max_ms


def _checked_exceptions(given: object, setting: str) -> tuple[type[BaseException], ...] | None:
    if given is None:
        return None
    kinds: tuple[Any, ...] = given if isinstance(given, tuple) else (given,)
    if not all(isinstance(kind, type) and issubclass(kind, BaseException) for kind in kinds):
        raise TypeError(f"{setting} must be a class of exceptions or a tuple of them, not {given!r}")
    return kinds


def _checked_name(name: object) -> str:
    if not isinstance(name, str) or not name.isprintable() or not 1 <= len(name.encode()) <= _NAME_BYTES_MAX:
        raise ValueError(f"a task's name must be printable text of 1 to {_NAME_BYTES_MAX} bytes, not {name!r}")
    # A subclass, such as an enum's member, would make the supervisor import the application.
    return name.encode().decode()


def _caller(function: Callable[..., Any], arguments: Arguments) -> Callable[[Job[Values]], Any]:
    def call(job: Job[Values]) -> Any:
        bound = arguments.unbind(job.data, job)
        return function(*bound.args, **bound.kwargs)

    async def call_async(job: Job[Values]) -> Any:
        return await call(job)

    return call_async if is_async_function(function) else call
