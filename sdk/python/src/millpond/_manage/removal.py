"""Removes the selected finished jobs."""

from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from itertools import islice
from typing import Literal, TypeAlias, get_args

from .._client import Client
from .._codec import to_json
from .._job_edits import purge
from .._messages import Fields
from .listing import OUTCOMES, PAGE_MAX, check_lists_jobs, rows_of
from .selection import Place, Selection, unless_missing

FinishedState: TypeAlias = Literal["succeeded", "cancelled", "removed", "dead"]
FinishedStates: TypeAlias = FinishedState | Iterable[FinishedState]


def remove_jobs(place: Place, selection: Selection, before: datetime | None) -> int:
    states, finished = selection.states, get_args(FinishedState)
    if states is None or not set(states) <= set(finished):
        raise ValueError(f"state must be one or more of {', '.join(finished)}; cancel an unfinished job first")
    if before is not None and not (isinstance(before, datetime) and before.tzinfo):
        raise TypeError(f"finished_before must be a datetime with a time zone, not {before!r}")
    outcomes = [outcome for state in states for outcome in OUTCOMES.get(state, ())]
    if recording := place.homes.first.recording:
        old = {row["id"]: state for state in states for row in _old(place, place.homes.first, state, selection, before)}
        ids = [row["id"] for row in reversed(recording._rows(place.queue)) if row["id"] in old]
        ids.sort(key=lambda id: old[id] == "dead")
        return sum(recording._edit(id, {"action": "purge"}) == "changed" for id in ids[: selection.limit])
    left = selection.limit
    # The history goes first, because a cluster that is not upgraded yet refuses only that.
    if outcomes:
        check_lists_jobs(place, "remove finished jobs other than dead ones")
        for home in place.clients:
            left -= _purge_history(place, home, outcomes, selection._replace(limit=left), before)
    if "dead" in states:
        for home in place.clients:
            # Each dead letter is named by its offset, so no broker can remove one that was not selected.
            chosen = islice(_old(place, home, "dead", selection, before), left)
            while offsets := [one["offset"] for one in islice(chosen, PAGE_MAX)]:
                left -= purge(home, place.spec.path, offsets)
    return selection.limit - left


def _old(place: Place, home: Client, state: str, selection: Selection, before: datetime | None) -> Iterator[Fields]:
    """Yields the dead jobs that ended before a time. A recorder gives every finished job a `dead_at`."""
    rows = rows_of(place, home, state, selection.tasks)
    return (row.fields for row in rows if not before or datetime.fromisoformat(row.fields["dead_at"]) < before)


def _purge_history(
    place: Place, home: Client, outcomes: list[str], selection: Selection, before: datetime | None
) -> int:
    url, removed, start = f"{place.spec.path}/finished/purge", 0, 0
    time = before and before.astimezone(UTC).isoformat()
    conditions = {"outcomes": outcomes, "tasks": selection.tasks, "finished_before": time}
    with unless_missing():
        while start is not None and removed < selection.limit:
            body = to_json({**conditions, "limit": selection.limit - removed, "from": start})
            step = home.transport.request("POST", url, body, expect="purged", repeatable=False).json()
            removed, start = removed + step["purged"], step["next"]
    return removed
