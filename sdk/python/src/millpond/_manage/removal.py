"""Removes the selected dead jobs."""

from datetime import datetime
from itertools import islice

from .._job_edits import purge
from .listing import PAGE_MAX, rows_of
from .selection import Place, Selection


def remove_dead(place: Place, selection: Selection, before: datetime | None) -> int:
    """It names each dead letter by its offset, so no broker can remove one that was not selected."""
    removed = 0
    for home in place.clients:
        rows = rows_of(place, home, "dead", selection.tasks)
        old = (row.fields for row in rows if not before or datetime.fromisoformat(row.fields["dead_at"]) < before)
        chosen = islice(old, selection.limit - removed)
        if recording := home.recording:
            return sum(recording._edit(one["id"], {"action": "purge"}) == "changed" for one in chosen)
        while offsets := [one["offset"] for one in islice(chosen, PAGE_MAX)]:
            removed += purge(home, place.spec.path, offsets)
    return removed
