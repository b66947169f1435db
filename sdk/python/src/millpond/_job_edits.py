"""The requests that change one job, and those that return or remove dead letters.

Only a cancellation is repeated after a lost response. The late copy of any other request could undo a later call.
"""

import threading
from contextlib import suppress
from typing import Any
from urllib.parse import unquote

from ._client import Client
from ._codec import to_json
from ._declare import DEAD_HOOK
from ._errors import Error
from ._http import log, subscription_path
from ._messages import Fields

OUTCOMES = {
    "succeeded": ["acked"],
    "cancelled": ["cancelled"],
    "removed": ["replaced", "expired", "skipped", "filtered"],
}
"""The broker's outcomes for each state of a job that has finished and is not dead."""
_NOT_DEAD = [outcome for outcomes in OUTCOMES.values() for outcome in outcomes]
_POLL_S = 0.1


def edit_job(home: Client, path: str, offset: int, edit: Fields) -> str:
    """Edits a job of the subscription at `path`, or its dead letter. Returns a result as the broker's edits do."""
    if (action := edit["action"]) not in ("redrive", "purge"):
        url = f"{path}/messages/edit"
        body = to_json(edit | {"offsets": [offset]})
        response = home.transport.request("POST", url, body, expect="results", repeatable=action == "cancel")
        return str(response.json()["results"][0]["result"])

    if action == "purge" and not edit["is_dead"]:
        return "changed" if erase(home, path, {"offset": offset, "outcomes": _NOT_DEAD}, 1) else "not_found"

    def find_letter() -> Any:
        return home.transport.request("GET", f"{path}/messages/{offset}/explain", expect="state").json()["dead_letter"]

    letter = find_letter()
    if action == "purge":
        purged = 0 if letter is None else purge(home, path, [letter])
        return "changed" if purged + erase_dead(home, path, {"offset": offset}, 1) else "not_found"
    if letter is None:
        return "not_found"
    if redrive(home, path, {"offsets": [letter]})[0]:
        return "changed"
    return "no_room" if find_letter() == letter else "not_found"


def redrive(home: Client, path: str, selection: Fields) -> tuple[int, int]:
    """Returns how many of the selected dead letters it has returned, and how many not."""
    progress = home.transport.request("POST", f"{path}/dead/redrive", to_json(selection), repeatable=False).json()
    while not progress["finished"]:
        threading.Event().wait(_POLL_S)
        progress = home.transport.request("GET", f"/v1/redrives/{progress['job']}").json()
    return int(progress["done"]), int(progress["total"] - progress["done"])


def purge(home: Client, path: str, offsets: list[int]) -> int:
    _warn_of_unseen(home, path, offsets)
    url = f"{path}/dead/purge"
    body = to_json({"offsets": offsets})
    return int(home.transport.request("POST", url, body, expect="purged", repeatable=False).json()["purged"])


def _warn_of_unseen(home: Client, path: str, offsets: list[int]) -> None:
    """Warns if the hook `on_dead` has yet to get some of these dead letters. A token may not let it find out."""
    *_, topic, _, name = map(unquote, path.split("/"))
    hook = subscription_path(f"{topic}.{name}.dead", DEAD_HOOK)
    chosen = set(offsets)
    unseen = 0
    start = min(chosen)
    with suppress(Error):
        while start is not None and start <= max(chosen):
            page = home.transport.request("GET", f"{hook}/messages?from={start}&limit={len(chosen)}").json()
            start = page["next"]
            unseen += sum(one["offset"] in chosen for one in page["messages"])
    if unseen:
        remedy = "remove dead jobs only after a worker has run the hook"
        log.warning("%s: on_dead has not seen %d of the dead jobs that are being removed; %s", topic, unseen, remedy)


def erase(home: Client, path: str, conditions: Fields, limit: int) -> int:
    """Removes finished jobs from the history, and returns their number."""
    url = f"{path}/finished/purge"
    removed = 0
    start = 0
    while start is not None and removed < limit:
        body = to_json({**conditions, "limit": limit - removed, "from": start})
        step = home.transport.request("POST", url, body, expect="purged", repeatable=False).json()
        removed += step["purged"]
        start = step["next"]
    return removed


def erase_dead(home: Client, path: str, conditions: Fields, limit: int) -> int:
    """Is `erase` for the dead jobs that have no dead letter any more."""
    return erase(home, path, conditions | {"outcomes": ["dead"]}, limit)
