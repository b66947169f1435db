"""Counts the jobs of a queue by task and state, from the broker's own counts wherever it keeps them."""

from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, fields
from itertools import islice, product

from .._client import Client
from .._codec import to_json
from .._job_edits import OUTCOMES
from .._messages import Content, Fields
from .listing import check_brokers, get, paged, rows_of
from .selection import STATES, Place, Selection, Tasks, filter_groups, task_filter, unless_missing

_COUNTED_TASKS_MAX = 1000  # The broker's limit for one count of the history.


@dataclass(frozen=True, slots=True)
class TaskCounts:
    """The unfinished and the dead jobs of one task."""

    ready: int = 0
    running: int = 0
    delayed: int = 0
    retrying: int = 0
    dead: int = 0

    @property
    def unfinished(self) -> int:
        return self.ready + self.running + self.delayed + self.retrying


_LIVE_STATES = frozenset(field.name for field in fields(TaskCounts))


def count_jobs(place: Place, selection: Selection) -> int:
    if not (limit := selection.limit):
        return 0
    check_brokers(place)
    states = frozenset(selection.states or STATES)
    total = 0
    for home in place.clients:
        for tally in _tallies(place, home, live := states & _LIVE_STATES, selection.tasks):
            if (total := total + sum(tally.get(state, 0) for state in live)) >= limit:
                return limit
        if (total := total + _count_history(place, home, states - live, selection.tasks, limit - total)) >= limit:
            return limit
    return total


def count_by_task(place: Place) -> dict[str, TaskCounts]:
    check_brokers(place)
    tasks = defaultdict[str, Counter[str]](Counter)
    for home in place.clients:
        for tally in _tallies(place, home, _LIVE_STATES, None):
            tasks[tally["task"] or ""].update({state: tally.get(state, 0) for state in _LIVE_STATES})
    return {name: TaskCounts(**counts) for name, counts in tasks.items() if counts.total()}


def _count_history(place: Place, home: Client, states: frozenset[str], tasks: Tasks, limit: int) -> int:
    if not states or home.recording:
        rows = (row for state in states for row in rows_of(place, home, state, tasks))
        return sum(1 for _ in islice(rows, limit))
    url = f"{place.spec.path}/finished/count"
    count = 0
    outcomes = [outcome for state in states for outcome in OUTCOMES[state]]
    with unless_missing():
        for first in range(0, len(tasks) if tasks else 1, _COUNTED_TASKS_MAX):
            group = tasks and tasks[first : first + _COUNTED_TASKS_MAX]
            start = 0
            while start is not None and count < limit:
                body = to_json({"outcomes": outcomes, "tasks": group, "limit": limit - count, "from": start})
                part = home.transport.request("POST", url, body, expect="count").json()
                count += part["count"]
                start = part["next"]
    return count


def _tallies(place: Place, home: Client, states: frozenset[str], tasks: Tasks) -> Iterator[Fields]:
    """Yields parts of the counts, each with its task."""
    if not states or home.recording or (kept := _kept_counts(place, home)) is None:
        for state in states:
            yield from ({"task": Content(row.fields).task, state: 1} for row in rows_of(place, home, state, tasks))
        return
    if kept:
        yield from (one for one in kept if tasks is None or one["task"] in tasks)
        return
    # The broker keeps no counts before a worker has registered. The other route scans if it must.
    groups = filter_groups(tasks) if tasks else []
    queries = [{"filter": task_filter(group)} for group in groups] or [{}]
    for query, dead in product(queries, {"true" if state == "dead" else "false" for state in states}):
        for part in paged(home, f"{place.spec.path}/tasks", query | {"dead": dead}, "tasks"):
            if tasks is None or part["task"] in tasks:
                yield part | {"running": part["leased"]}


def _kept_counts(place: Place, home: Client) -> list[Fields] | None:
    """Returns None if the subscription does not exist."""
    tasks: list[Fields] = []
    with unless_missing():
        while True:
            page = get(home, "/v1/tasks", place.spec.address | {"skip": len(tasks), "limit": 200}, "tasks")
            tasks += page["tasks"]
            if not page["tasks"] or len(tasks) >= page["total"]:
                return tasks
    return None
