"""Lists the jobs of a queue over all its homes, a page at a time.

The broker has a listing for each kind of state, and a search over all. Those supply what was sent. The status comes
from the lookup that handles use, so a listed job and its handle agree.
"""

import heapq
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import NamedTuple
from urllib.parse import urlencode

from .._api_level import check_version
from .._client import Client
from .._codec import to_json
from .._errors import UNKNOWN_SUBSCRIPTION, UNKNOWN_TOPIC, Refused
from .._job_edits import OUTCOMES
from .._job_record import JobRecord, record_of
from .._listing_ends import present_dead_letters, present_messages
from .._messages import Content, Fields
from .selection import Place, Selection, Tasks, filter_groups, task_filter, unless_missing

PAGE_MAX = 1000
_PAGE_MIN = 20
_PAGE_DEFAULT = 200
_BATCH_CHARACTERS_MAX = 4 << 20
_SEPARATE_HISTORIES_MAX = 3


class Row(NamedTuple):
    home: Client
    fields: Fields

    def time(self) -> str:
        """Returns its place in a listing. The broker's timestamps sort as text."""
        return self.fields.get("dead_at") or self.fields["published_at"] or ""


def list_jobs(place: Place, selection: Selection) -> Iterator[JobRecord]:
    return islice(_records(place, selection), selection.limit)


def check_brokers(place: Place) -> None:
    """Raises if a broker is too old. Its listings could lack fields, with no error."""
    for home in place.clients:
        if not home.recording:
            check_version(get(home, "/v1/whoami", {}, "allow"))


def rows_of(place: Place, home: Client, state: str | None, tasks: Tasks, size: int = PAGE_MAX) -> Iterator[Row]:
    """Yields the jobs of one home that have a state, or all of them."""
    with unless_missing(UNKNOWN_TOPIC):
        if state and not home.recording:
            with unless_missing(UNKNOWN_SUBSCRIPTION):
                yield from (Row(home, fields) for fields in _in_state(place, home, state, tasks, size))
                return
            # Until the first worker has run, there is no subscription, and every job waits.
            if state not in ("ready", "delayed"):
                return
        stored = home.recording._rows(place.queue) if home.recording else _search(place, home, tasks, size)
        rows = (Row(home, fields) for fields in _of_tasks(stored, tasks))
        if state:
            rows = (row for row, summary in _with_summaries(place, rows, size) if summary["state"] == state)
        yield from rows


def paged(home: Client, path: str, query: Fields, field: str = "messages", cursor: str = "from") -> Iterator[Fields]:
    """Yields the items in `field` of each page. The parameter `cursor` takes a page's `next`."""
    while True:
        page = get(home, path, query, field)
        yield from page[field]
        if page["next"] is None:
            return
        query = query | {cursor: page["next"]}


def get(home: Client, path: str, query: Fields, expect: str) -> Fields:
    return dict(home.transport.request("GET", f"{path}?{urlencode(query)}" if query else path, expect=expect).json())


def _records(place: Place, selection: Selection) -> Iterator[JobRecord]:
    check_brokers(place)
    skip = selection.skip
    wanted = min(selection.limit, _PAGE_DEFAULT)
    size = max(_PAGE_MIN, min(skip + wanted, PAGE_MAX))
    states: Iterable[str | None] = selection.states or (None,)
    for state in states:
        lists = [rows_of(place, home, state, selection.tasks, size) for home in place.clients]
        rows = iter(heapq.merge(*lists, key=Row.time, reverse=state is None or state in OUTCOMES))
        skip -= sum(1 for _ in islice(rows, skip))
        for row, summary in _with_summaries(place, rows, wanted):
            if _is_still(summary["state"], state):
                yield record_of(row.fields, summary, place.queue, row.home.cluster, place.codec)


def _of_tasks(listed: Iterable[Fields], tasks: Tasks) -> Iterator[Fields]:
    return (fields for fields in listed if tasks is None or Content(fields).task in tasks)


def _search(place: Place, home: Client, tasks: Tasks, size: int) -> Iterator[Fields]:
    for found in paged(home, "/v1/messages", {"topic": place.queue, **_query(tasks, size)}):
        fates = (one for one in found["subscriptions"] if one["subscription"] == place.spec.name)
        # The topic may still store a job whose history has ended, or whose dead letter was removed.
        if not any(fate["state"] == "acked" and fate["outcome"] in (None, "dead") for fate in fates):
            yield found


def _in_state(place: Place, home: Client, state: str, tasks: Tasks, size: int) -> Iterable[Fields]:
    path = place.spec.path
    query = _query(tasks, size)
    if state == "dead":
        return _of_tasks(present_dead_letters(home.transport, path, urlencode(query)), tasks)
    if state not in OUTCOMES:
        rows = paged(home, f"{path}/messages", query | {"state": "leased" if state == "running" else state})
        return _of_tasks(present_messages(home.transport, place.queue, rows), tasks)
    # This route selects only one task.
    if tasks and len(tasks) > _SEPARATE_HISTORIES_MAX:
        return _of_tasks(_finished(home, path, state, [{"limit": PAGE_MAX}]), tasks)
    # Only the broker knows the task of a corrupt job, so its selection is not checked.
    return _finished(home, path, state, [{"limit": size, "task": task} for task in tasks] if tasks else [query])


def _finished(home: Client, path: str, state: str, queries: list[Fields]) -> Iterable[Fields]:
    queries = [one | {"outcome": outcome} for one in queries for outcome in OUTCOMES[state]]
    lists = (paged(home, f"{path}/finished", one, cursor="before") for one in queries)
    return heapq.merge(*lists, key=lambda fields: -fields["offset"])


def _query(tasks: Tasks, size: int) -> Fields:
    """Has no filter if the names do not fit into one."""
    if tasks and len(filter_groups(tasks)) == 1:
        return {"limit": size, "filter": task_filter(tasks)}
    return {"limit": size}


def _with_summaries(place: Place, rows: Iterable[Row], size: int) -> Iterator[tuple[Row, Fields]]:
    batch = []
    characters = 0
    for row in rows:
        batch.append(row)
        characters += len(row.fields.get("payload") or row.fields.get("payload_base64", ""))
        if len(batch) >= size or characters >= _BATCH_CHARACTERS_MAX:
            yield from _look_up(place, batch)
            batch = []
            characters = 0
    yield from _look_up(place, batch)


def _look_up(place: Place, rows: list[Row]) -> Iterator[tuple[Row, Fields]]:
    names = [{"id": row.fields["id"], "subscription": place.spec.name} for row in rows]
    found: dict[int, Fields] = {}
    for nth, row in enumerate(rows):
        if recording := row.home.recording:
            found[nth] = recording._summary({**names[nth], "task": None})
        # A response with large results leaves some jobs out.
        while nth not in found:
            asked = [index for index, one in enumerate(rows) if one.home is row.home and index not in found]
            body = to_json({"messages": [names[index] for index in asked]})
            response = row.home.transport.request("POST", "/v1/messages/state", body, expect="results")
            for result in response.json()["results"]:
                if error := result.get("error"):
                    raise Refused(error["message"], result["status"], error["code"])
                found[asked[result["index"]]] = result["message"]
        if (other := found[nth]["id"]) not in (None, id := row.fields["id"]):
            # A lookup follows a replaced job to its replacement, which has a row of its own.
            found[nth] = {"id": id, "state": "removed", "finished": True, "reason": f"the job {other} has replaced it"}
        yield row, found[nth]


def _is_still(state: str, listed: str | None) -> bool:
    """A job may change between its listing and its lookup. One released below level 6 reads as retrying."""
    if listed is None:
        return state not in ("unknown", "forgotten")
    return state == listed or (state, listed) == ("retrying", "delayed")
