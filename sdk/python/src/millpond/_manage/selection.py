"""Says which jobs a call selects. A condition that cannot be applied is refused, because the call would cover more."""

import json
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Literal, NamedTuple, TypeAlias, get_args

from .._client import Client
from .._codec import Codec
from .._declare import SubscriptionSpec
from .._errors import UNKNOWN_SUBSCRIPTION, UNKNOWN_TOPIC, Refused
from .._homes import Homes
from .._messages import TASK_HEADER

ListedState: TypeAlias = Literal["running", "ready", "retrying", "delayed", "dead", "succeeded", "cancelled", "removed"]
States: TypeAlias = ListedState | Iterable[ListedState] | None
Names: TypeAlias = str | Iterable[str] | None
Tasks: TypeAlias = list[str] | None

STATES: tuple[str, ...] = get_args(ListedState)
# The broker allows a filter of 4 KiB, which includes the name of the header.
_FILTER_NAMES_BYTES_MAX = 4000


class _Omitted:
    def __repr__(self) -> str:
        return "..."


OMITTED: Any = _Omitted()
"""The default of a condition in a call that changes jobs. There, None is more likely a variable that lacks a value."""


class Place(NamedTuple):
    """A queue, or one task of it."""

    homes: Homes
    spec: SubscriptionSpec
    task: str | None = None
    codec: Codec[Any] | None = None

    @property
    def queue(self) -> str:
        return self.spec.topic.name

    @property
    def clients(self) -> list[Client]:
        """One recorder stands in for all homes."""
        return [self.homes.first] if self.homes.first.recording else self.homes.clients()


class Selection(NamedTuple):
    tasks: Tasks
    states: list[str] | None
    limit: int
    skip: int


def select(place: Place, task: Names, state: States, limit: int | None, skip: int = 0) -> Selection:
    if place.task is not None and task is not None:
        raise TypeError(f"the task {place.task} has only its own jobs; pass task= to its queue instead")
    tasks = _names(place.task or task, "task")
    states = _names(state, "state")
    if unknown := set(states or ()) - set(STATES):
        raise ValueError(f"state is {min(unknown)!r}, but the states are {', '.join(STATES)}")
    limit = sys.maxsize if limit is None else limit
    for name, count in (("limit", limit), ("skip", skip)):
        if type(count) is not int or not 0 <= count <= sys.maxsize:
            raise ValueError(f"{name} must be a whole number that is not negative, not {count!r}")
    return Selection(tasks, states, 0 if [] in (tasks, states) else limit, skip)


def stated(**conditions: Any) -> dict[str, Any]:
    """Returns the conditions of a change that the caller has given. Raises for one that would narrow nothing."""
    given = {name: value for name, value in conditions.items() if value is not OMITTED}
    for name, value in given.items():
        if value is None or value == "" or (name == "filter" and not value):
            raise TypeError(f"{name} is {value!r}, which would select every job; to do that, leave it out")
    return given


def task_filter(tasks: list[str]) -> str:
    return f"{TASK_HEADER}==" + ",".join(json.dumps(name, ensure_ascii=False) for name in tasks)


def filter_groups(tasks: list[str]) -> list[list[str]]:
    """Splits the names so that each group fits into a filter."""
    groups: list[list[str]] = []
    room = 0
    for name in tasks:
        if (size := len(json.dumps(name, ensure_ascii=False).encode()) + 1) > room:
            groups.append([])
            room = _FILTER_NAMES_BYTES_MAX
        groups[-1].append(name)
        room -= size
    return groups


@contextmanager
def unless_missing(*codes: int) -> Iterator[None]:
    """Suppresses the refusals with these codes, which by default are those of a queue that does not exist yet."""
    try:
        yield
    except Refused as error:
        if error.code not in (codes or (UNKNOWN_TOPIC, UNKNOWN_SUBSCRIPTION)):
            raise


def _names(given: Names, option: str) -> list[str] | None:
    if given is None:
        return None
    names = list(given) if isinstance(given, Iterable) and not isinstance(given, str) else [given]
    if not all(isinstance(name, str) and name for name in names):
        raise TypeError(f"{option} must be a name or a list of names, not {given!r}")
    # An enum's member would be written into a query by its own name.
    return list(dict.fromkeys(name.encode().decode() for name in names))
