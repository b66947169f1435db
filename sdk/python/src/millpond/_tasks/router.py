"""Finds the handler for each job of a queue, and makes a job wait if this worker cannot run it.

During a deployment, senders and workers have different code. A broker keeps a job from the registered workers that
lack its task. Any other job that does not fit is released with a delay, which costs no attempt.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from .._clock import now
from .._codec import needing_every_field
from .._declare import SubscriptionSpec, TaskLimits, TopicSpec
from .._handler import Handler, HomeOn, Hook, Result
from .._http import log
from .._job import Job
from .._messages import CHECKED_HEADER, DEFAULTS_HEADER, TASK_HEADER, Content, Fields, job_label
from .._outages import Unreachable, is_unreachable, outage_errors
from .._outcomes import missing_task, summarize, wait_for_handler
from .._signal import Signal
from .._unregistered import MISFIT_WAIT_MS_MAX, misfit_wait_ms, reject_if_used_up
from .arguments import Arguments
from .results import Results

SUBSCRIPTION = "run"

_ATTEMPTS_MAX = 65_535
# The broker's highest limits. Lower ones would cap every task, and each wait for a deployment is a delivery.
_UNLIMITED = {"max_attempts": _ATTEMPTS_MAX, "max_deliveries": 1_000_000}
_ATTEMPTS_DEFAULT = 16
# The codec and validators raise these for data of the wrong shape.
_MISMATCHES = (ValueError, TypeError, RecursionError)
_WARNING_INTERVAL_S = 60.0
_WARNED_NAMES_MAX = 1_000


class Router:
    """The consumer of a queue's subscription."""

    def __init__(self, topic: TopicSpec, hooks: Sequence[Hook], home_on: HomeOn) -> None:
        self.topic = topic
        self.settings: Fields = {}
        """The subscription's settings, in which `max_attempts` is the default of the tasks."""
        self.concurrency: int | None = None
        self.initial_task_order: str | None = None
        self.handlers: dict[str, _TaskHandler] = {}
        self._address = SubscriptionSpec(topic, SUBSCRIPTION, {}, None)
        self._hooks = hooks
        self._home_on = home_on
        self._warn_at: dict[str, float] = {}
        self._stranger = _Stranger(self, self._address)

    def add(
        self,
        name: str,
        arguments: Arguments,
        function: Callable[[Job[Any]], Any],
        limits: "Limits",
        results: Results | None,
    ) -> None:
        rest = self._address, arguments, function, self._hooks, self._home_on
        self.handlers[name] = _TaskHandler(self, name, limits, results, *rest)

    @property
    def spec(self) -> SubscriptionSpec:
        return self.subscription({name: handler.limits for name, handler in self.handlers.copy().items()})

    def subscription(self, tasks: dict[str, TaskLimits] | None = None) -> SubscriptionSpec:
        """Returns the queue's subscription. Creating it needs no tasks."""
        settings = _UNLIMITED | {name: value for name, value in self.settings.items() if name != "max_attempts"}
        return SubscriptionSpec(
            self.topic, SUBSCRIPTION, settings, self.concurrency, tasks, self.default_attempts, self.initial_task_order
        )

    @property
    def default_attempts(self) -> int:
        return self.settings.get("max_attempts") or _ATTEMPTS_DEFAULT

    @property
    def has_async(self) -> bool:
        return any(handler.is_async for handler in self.handlers.values())

    def serves(self, message: Fields) -> bool:
        return Content(message).task in self.handlers

    def select(self, message: Fields) -> Handler:
        return self.handlers.get(Content(message).task or "", self._stranger)

    def postpone(self, name: str, message: Fields, problem: str, error: Exception) -> Result:
        """Releases a job for as long as the broker says. One whose task is missing goes on waiting after its hour."""
        if now() >= self._warn_at.get(name, 0):
            if len(self._warn_at) >= _WARNED_NAMES_MAX:
                self._warn_at.clear()
            self._warn_at[name] = now() + _WARNING_INTERVAL_S
            log.warning("%s: %s waits for a deployment: %s", self._address, job_label(message), problem)
        return Result(wait_for_handler(name, problem, misfit_wait_ms(message) or MISFIT_WAIT_MS_MAX), error)


class Limits(NamedTuple):
    """What a task states. None stands for the default."""

    max_attempts: int | None
    timeout_s: float | None
    backoff_ms: tuple[int, int] | None = None
    retry_for: tuple[type[BaseException], ...] | None = None
    outage_for: tuple[type[BaseException], ...] = ()
    pace: Fields | None = None
    outage_max_ms: int | None = None


def checked_attempts(max_attempts: int | None) -> int | None:
    if max_attempts is not None and (type(max_attempts) is not int or not 1 <= max_attempts <= _ATTEMPTS_MAX):
        raise ValueError(f"max_attempts must be a whole number from 1 to {_ATTEMPTS_MAX}, not {max_attempts!r}")
    return max_attempts


class _TaskHandler(Handler):
    is_task = True

    def __init__(self, router: Router, name: str, limits: Limits, results: Results | None, *rest: Any) -> None:
        super().__init__(*rest)
        self._router = router
        self._name = name
        self._stated = limits
        self._results = results

    @property
    def limits(self) -> TaskLimits:
        stated = self._stated
        return TaskLimits(
            stated.max_attempts or self._router.default_attempts,
            stated.timeout_s,
            stated.backoff_ms,
            bool(stated.outage_for),
            stated.pace or {},
            outage_max_ms=stated.outage_max_ms,
            # A base class such as OSError is there for the errors of calls, and must not excuse an endless loop.
            is_timeout_an_outage=TimeoutError in stated.outage_for,
        )

    def _open(self, message: Fields, signal: Signal, extend: Callable[[], None]) -> Job[Any] | Result:
        if outcome := reject_if_used_up(self.spec, self._name, message):
            return Result(outcome)
        return super()._open(message, signal, extend)

    def _decode(self, content: Content) -> Any:
        if not (isinstance(self._codec, Arguments) and self._codec.has_records and _needs_every_field(content)):
            return self._arguments_of(content)
        # Running without a field could be harmful, as with `dry_run=True`.
        with needing_every_field(content._all_headers().get(DEFAULTS_HEADER)):
            return self._arguments_of(content)

    def _arguments_of(self, content: Content) -> Any:
        try:
            return super()._decode(content)
        except ValueError:
            if not isinstance(self._codec, Arguments) or not (payload := self._codec.without_unused(content)):
                raise
        return self._codec.decode(payload)

    def _retries(self, error: BaseException) -> bool:
        kinds = self._stated.retry_for
        return kinds is None or _matches(error, kinds) or (Unreachable in kinds and is_unreachable(error))

    def _is_outage(self, error: BaseException) -> bool:
        return any(True for _ in outage_errors(error, self._stated.outage_for))

    def _fault_in(self, error: Exception) -> Exception | None:
        if not isinstance(error, _MISMATCHES):
            return error
        # The error of a union has those of its members as its cause.
        members = error.__cause__.exceptions if isinstance(error.__cause__, ExceptionGroup) else ()
        return next((fault for fault in map(self._fault_in, members) if fault is not None), None)

    def _result_fields(self, job: Job[Any], returned: object) -> Fields:
        return self._results.fields(job, returned) if self._results else {}

    def _undecodable(self, message: Fields, error: Exception) -> Result:
        if message.get("damaged") or misfit_wait_ms(message) == 0:
            return super()._undecodable(message, error)
        problem = f"its arguments do not fit the task {self._name}: {summarize(error)}"
        return self._router.postpone(self._name, message, problem, error)


class _Stranger(Handler):
    """Settles the messages that name no task of this worker."""

    is_task = True

    def __init__(self, router: Router, spec: SubscriptionSpec) -> None:
        self.spec = spec
        self.is_async = False
        self._router = router

    def _open(self, message: Fields, signal: Signal, extend: Callable[[], None]) -> Result:
        if name := Content(message).task:
            problem = missing_task(name)
            return self._router.postpone(name[:200], message, problem, LookupError(problem))
        problem = "the stored message is corrupt" if message.get("damaged") else f"the header {TASK_HEADER} is missing"
        return self._undecodable(message, ValueError(problem))


def _needs_every_field(job: Content) -> bool:
    """Returns false for a job that was stored before 0.7.0, or whose schedule was and has not been checked since.

    Their senders relied on unknown fields being ignored.
    """
    headers = job._all_headers()
    return "strict_fields" in job._fields and ("mp-schedule" not in headers or CHECKED_HEADER in headers)


def _matches(error: BaseException, kinds: tuple[type[BaseException], ...]) -> bool:
    """Returns whether `error`, or any exception in its group, is of one of `kinds`."""
    members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    return isinstance(error, kinds) or any(_matches(member, kinds) for member in members)
