"""Removes the selected finished jobs."""

from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from itertools import islice
from typing import Literal, TypeAlias, get_args

from .._client import Client
from .._job_edits import OUTCOMES, erase, erase_dead, purge
from .._messages import Fields
from .listing import PAGE_MAX, check_brokers, rows_of
from .selection import Place, Selection, unless_missing

FinishedState: TypeAlias = Literal["succeeded", "cancelled", "removed", "dead"]
FinishedStates: TypeAlias = FinishedState | Iterable[FinishedState]


def remove_jobs(place: Place, selection: Selection, before: datetime | None) -> int:
    states = selection.states
    finished = get_args(FinishedState)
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
    path = place.spec.path
    conditions: Fields = {} if selection.tasks is None else {"tasks": selection.tasks}
    if before:
        conditions["finished_before"] = before.astimezone(UTC).isoformat()
    if outcomes:
        check_brokers(place)
        for home in place.clients:
            with unless_missing():
                left -= erase(home, path, conditions | {"outcomes": outcomes}, left)
    if "dead" in states:
        for home in place.clients:
            # Those that are already without a dead letter go first, so the later erasure finds only the counted ones.
            with unless_missing():
                left -= erase_dead(home, path, conditions, left)
            # Each dead letter is named by its offset, so no broker can remove one that was not selected.
            chosen = islice(_old(place, home, "dead", selection, before), left)
            purged = 0
            while offsets := [one["offset"] for one in islice(chosen, PAGE_MAX)]:
                purged += purge(home, path, offsets)
            with unless_missing():
                erase_dead(home, path, conditions, purged)
            left -= purged
    return selection.limit - left


def _old(place: Place, home: Client, state: str, selection: Selection, before: datetime | None) -> Iterator[Fields]:
    """Yields the dead jobs that ended before a time. A recorder gives every finished job a `dead_at`."""
    rows = rows_of(place, home, state, selection.tasks)
    return (row.fields for row in rows if not before or datetime.fromisoformat(row.fields["dead_at"]) < before)
