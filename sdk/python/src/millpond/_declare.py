"""Creates missing topics and subscriptions. `_declaration.py` makes existing ones follow the code.

Each `declare` returns the warnings about settings that it could not apply, in case a proxy blocks declarations.
"""

import re
import threading
from typing import NamedTuple

from ._codec import to_json
from ._config import DEFAULT_CLUSTER
from ._errors import UNKNOWN_SUBSCRIPTION, UNKNOWN_TOPIC, Refused, Unavailable
from ._http import Transport, log, subscription_path, topic_path
from ._messages import Content, Fields

_ALREADY_EXISTS = 42
HISTORY_DEFAULT = "1d"
HISTORY_DEFAULT_MS = 86_400_000
_POLL_S = 1.0
CONCURRENCY_MAX = 10_000
DEAD_HOOK = "on_dead"
"""The subscription of a queue's hook of that name."""


class TopicSpec(NamedTuple):
    name: str
    settings: Fields
    cluster: str = DEFAULT_CLUSTER
    also_on: tuple[str, ...] = ()

    @property
    def homes(self) -> tuple[str, ...]:
        return self.cluster, *self.also_on

    def on(self, home: str) -> "TopicSpec":
        """Returns the topic as one of its homes has it."""
        return self._replace(cluster=home, also_on=tuple(other for other in self.homes if other != home))

    def check_order(self, order: object) -> None:
        if self.also_on and order not in (None, "none"):
            raise ValueError(
                f"{self.name} cannot have both order and also_on, because each cluster keeps its own order; "
                "let it drain, and then change its cluster"
            )

    @property
    def holds_dead_letters(self) -> bool:
        """Whether the name is that of a default dead-letter topic."""
        return re.fullmatch(r".+\..+\.dead", self.name) is not None

    def declare(
        self, transport: Transport, deadline: float | None = None, stop: threading.Event | None = None
    ) -> list[str]:
        path = topic_path(self.name)
        if not self.holds_dead_letters and not self.settings.keys() & {"history", "retention"}:
            try:
                body = to_json(self.settings | {"history": HISTORY_DEFAULT})
                transport.request("PUT", path, body, deadline=deadline, stop=stop)
                return []
            except Refused as error:
                # The topic may exist with another history.
                if error.status == 403:
                    return _unapplied(path, self.settings, error)
                if error.code != _ALREADY_EXISTS:
                    raise
        return _create(transport, path, self.settings, deadline, stop)


class TaskLimits(NamedTuple):
    max_attempts: int
    timeout_s: float | None
    """None for the subscription's."""
    backoff_ms: tuple[int, int] | None
    """The first and the longest wait before a retry, or None for the subscription's backoff."""
    has_outages: bool
    pace: Fields
    """Any of `rate`, `burst` and `max_in_flight`."""
    timeout_header: str | None = None
    """The header in which a job may state its own timeout, in milliseconds."""
    is_on_demand: bool = False
    """Whether a worker states the task only once its queue has a job of it."""
    outage_max_ms: int | None = None
    """None for the queue's `breaker_max`."""
    is_timeout_an_outage: bool = False

    def timeout_s_of(self, message: Fields) -> float | None:
        own = Content(message).headers.get(self.timeout_header) if self.timeout_header else None
        return int(own) / 1000 if own and re.fullmatch("[0-9]{1,8}", own) else self.timeout_s


class SubscriptionSpec(NamedTuple):
    """Everything that a worker needs to know about a handler, apart from its code."""

    topic: TopicSpec
    name: str
    settings: Fields
    concurrency: int | None
    tasks: dict[str, TaskLimits] | None = None
    default_attempts: int | None = None
    """Those of a task that states none."""
    initial_task_order: str | None = None
    """The `task_order` of a new queue. An existing one keeps its own."""
    needs_only_topic: bool = False
    """Whether the worker creates only its topic, and deletes the subscription."""

    def __str__(self) -> str:
        return f"{self.topic.name}/{self.name}"

    @property
    def path(self) -> str:
        return subscription_path(self.topic.name, self.name)

    @property
    def is_dead_hook(self) -> bool:
        return self.name == DEAD_HOOK and self.topic.holds_dead_letters

    @property
    def address(self) -> Fields:
        """Its name in a request about several subscriptions."""
        return {"topic": self.topic.name, "subscription": self.name}

    def with_task_order(
        self, transport: Transport, deadline: float | None = None, stop: threading.Event | None = None
    ) -> "SubscriptionSpec":
        """States `initial_task_order` if the queue is missing or has it, so that later code can state another."""
        if not self.initial_task_order or "task_order" in self.settings:
            return self
        try:
            shown = transport.request("GET", self.path, deadline=deadline, stop=stop, expect="config").json()
            if shown.get("rules", {}).get("task_order") != self.initial_task_order:
                return self
        except Refused as error:
            if error.code not in (UNKNOWN_TOPIC, UNKNOWN_SUBSCRIPTION):
                return self
        return self._replace(settings=self.settings | {"task_order": self.initial_task_order})

    def declare(
        self, transport: Transport, deadline: float | None = None, stop: threading.Event | None = None
    ) -> list[str]:
        if self.topic.holds_dead_letters:
            # If this worker made it an ordinary topic, the broker would refuse the subscription that needs it.
            _wait_for_topic(transport, self.topic.name, deadline, stop)
        of_topic = self.topic.declare(transport, deadline, stop)
        return of_topic + _create(transport, self.path, self.settings, deadline, stop)


def checked_concurrency(concurrency: int | None) -> int | None:
    if concurrency is None:
        return None
    if not isinstance(concurrency, int) or not 1 <= concurrency <= CONCURRENCY_MAX:
        raise ValueError(f"concurrency must be a whole number from 1 to {CONCURRENCY_MAX}, not {concurrency!r}")
    return int(concurrency)


def _wait_for_topic(transport: Transport, name: str, deadline: float | None, stop: threading.Event | None) -> None:
    """Returns once a dead-letter topic exists. Raises `Unavailable` when `stop` is set, or at once without `stop`."""
    problem = f"the dead-letter topic {name} does not exist until its source subscription does"
    has_warned = False
    while True:
        try:
            transport.request("GET", topic_path(name), deadline=deadline, stop=stop)
            return
        except Refused as error:
            if error.status == 403 and error.code is not None:
                # As with any forbidden subscription, the worker serves the others.
                log.warning("cannot handle dead letters; restart with a token that has the scope consume:%s", name)
                return
            if error.code != UNKNOWN_TOPIC:
                raise
            if stop and not has_warned:
                log.warning("%s; waiting for it", problem)
                has_warned = True
            if not stop or stop.wait(_POLL_S):
                raise Unavailable(problem, error.status, error.code) from None


def _create(
    transport: Transport, path: str, settings: Fields, deadline: float | None, stop: threading.Event | None
) -> list[str]:
    try:
        transport.request("PUT", path, to_json(settings), deadline=deadline, stop=stop)
    except Refused as error:
        # A token may be allowed to use a topic but not to create it. If the topic is missing, its use will fail.
        if error.code != _ALREADY_EXISTS and error.status != 403:
            raise
        return _unapplied(path, settings, error)
    return []


def _unapplied(path: str, settings: Fields, error: Refused) -> list[str]:
    return [f"keeping the broker's settings of {path}: {error}"] if settings.keys() - {"from"} else []
