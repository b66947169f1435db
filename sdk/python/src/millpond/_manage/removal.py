"""Removes finished jobs: dead ones by a selection, and the others only all together."""

from datetime import datetime
from itertools import islice

from .._client import Client
from .._codec import to_json
from .._errors import Error, Unavailable
from .._http import topic_path
from .._job_edits import purge
from .listing import PAGE_MAX, get, rows_of
from .selection import Place, Selection, unless_missing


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


def clear_history(home: Client, queue: str) -> None:
    """Switches the history off, which deletes it, and on again. A concurrent call finds it off, and leaves it."""
    with unless_missing():
        topic = get(home, path := topic_path(queue), {}, "config")
        if topic["config"]["retention_ms"] != 0:
            raise Error(f"the queue {queue} has a retention, which keeps its finished jobs; shorten that instead")
        if not (history_ms := topic.get("rules", {}).get("history_ms")):
            return
        try:
            try:
                home.transport.request("PATCH", path, to_json({"history": "0ms"}), repeatable=False)
            finally:
                home.transport.request("PATCH", path, to_json({"history": f"{history_ms}ms"}))
        except Unavailable as error:
            command = f"millpond topic update {queue} --history {history_ms}ms"
            error.args = (f"the queue {queue} may now keep no history; run `{command}`: {error}",)
            raise
