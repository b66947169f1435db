"""Cancels the selected unfinished jobs. It names each by its offset, so it cancels only what the listing shows."""

from collections.abc import Iterable
from functools import partial
from itertools import islice, product
from typing import Literal, TypeAlias, get_args

from .._client import Client
from .._codec import to_json
from .._errors import UNKNOWN_SUBSCRIPTION
from .listing import PAGE_MAX, Row, check_brokers, rows_of
from .selection import Place, Selection, unless_missing

# Jobs pass through the states in this order, so one that moves on meanwhile is still found.
UnfinishedState: TypeAlias = Literal["delayed", "retrying", "ready", "running"]
UnfinishedStates: TypeAlias = UnfinishedState | Iterable[UnfinishedState] | None


def cancel_jobs(place: Place, selection: Selection) -> int:
    unfinished = get_args(UnfinishedState)
    states = set(selection.states or set(unfinished) - {"running"})
    if not states <= set(unfinished):
        raise ValueError(f"state must be one or more of {', '.join(unfinished)}; for finished jobs, use remove_jobs")
    check_brokers(place)
    left = selection.limit
    for state, home in product(sorted(states, key=unfinished.index), place.clients):
        rows = rows_of(place, home, state, selection.tasks)
        while batch := list(islice(map(_without_content, rows), min(left, PAGE_MAX))):
            left -= _cancel(place, home, batch, running="running" in states)
    return selection.limit - left


def _without_content(row: Row) -> tuple[str, int]:
    return row.fields["id"], row.fields["offset"]


def _cancel(place: Place, home: Client, jobs: list[tuple[str, int]], *, running: bool) -> int:
    if recording := home.recording:
        return sum(recording._edit(id, {"action": "cancel"}) == "changed" for id, _ in jobs)
    body = to_json({"action": "cancel", "running": running, "offsets": [offset for _, offset in jobs]})
    edit = partial(home.transport.change, "POST", f"{place.spec.path}/messages/edit", body, expect="changed")
    with unless_missing(UNKNOWN_SUBSCRIPTION):
        return int(edit().json()["changed"])
    # No worker has run yet.
    place.spec.declare(home.transport)
    return int(edit().json()["changed"])
