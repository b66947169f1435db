"""The schedules that a program creates while it runs.

The broker knows each as QUEUE.run-time.NAME, so these calls never touch a declared schedule. A schedule stays on the
home that has it, because a second copy would double its jobs.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Literal
from urllib.parse import quote, urlencode

from .._client import Client
from .._codec import to_json
from .._errors import UNKNOWN_TOPIC, Error, Refused
from .._http import log
from .._job_record import content_of
from .._messages import Content, Fields
from .._pages import list_all
from .selection import Place, unless_missing

_ALREADY_EXISTS = 42
_UNKNOWN_SCHEDULE = 50
_NAME_BYTES_MAX = 200
_LAST_NAME = "z" * _NAME_BYTES_MAX
_TRIES_MAX = 5
# An update keeps whatever it does not mention.
_DEFAULTS: Fields = {"missed": "latest", "overlap": "allow", "key": "", "priority": None}


@dataclass(frozen=True, slots=True)
class ScheduleRecord:
    """A schedule from `Task.set_schedule`. The fields of its job are those of a `JobRecord`."""

    name: str
    queue: str
    cluster: str
    task: str | None
    data: Any
    payload: str
    key: str | None
    headers: dict[str, str]
    cron: str | None
    time_zone: str | None
    every: timedelta | None
    enabled: bool
    missed: Literal["latest", "skip"]
    overlap: Literal["allow", "skip"]
    priority: int | None
    next_at: datetime | None
    """The next occurrence, unless the schedule is off."""
    last_job_id: str | None


def set_schedule(place: Place, stored: str, given: Fields) -> ScheduleRecord:
    fields = _DEFAULTS | ({"time_zone": "UTC"} if "cron" in given else {}) | given
    for _ in range(_TRIES_MAX - 1):
        try:
            return _write(place, stored, fields)
        except Refused as error:
            if error.code == UNKNOWN_TOPIC:
                place.spec.declare(place.homes.first.transport)
            elif error.code not in (_ALREADY_EXISTS, _UNKNOWN_SCHEDULE):
                raise
    return _write(place, stored, fields)


def get_schedule(place: Place, name: str) -> ScheduleRecord | None:
    copies = _copies(place, stored_name(place, name))
    return next((_record(place, home, found) for home, found in copies if _is_own(place, found)), None)


def remove_schedule(place: Place, name: str) -> bool:
    stored = stored_name(place, name)
    homes = [home for home, found in _copies(place, stored) if _is_own(place, found)]
    for home in homes:
        _delete(place, home, stored)
    return bool(homes)


def switch_schedule(place: Place, name: str, *, paused: bool) -> bool:
    copies = [(home, found) for home, found in _copies(place, stored_name(place, name)) if _is_own(place, found)]
    for home, found in copies:
        if home.recording:
            found["paused"] = paused
        else:
            _call(place, home, "PATCH", found["name"], to_json({"paused": paused}))
    return bool(copies)


def list_schedules(place: Place) -> Iterator[ScheduleRecord]:
    for home in place.clients:
        # All names are read first, so that a loop does not meet the schedules that it adds.
        for name in sorted(home.recording._schedules if home.recording else _names_on(place, home)):
            # The broker's list leaves out each schedule's job.
            if (found := _read(place, home, name)) and _is_own(place, found):
                yield _record(place, home, found)


def stored_name(place: Place, name: str) -> str:
    """Checks a schedule's name, and returns the broker's."""
    limit = _NAME_BYTES_MAX - len(name_prefix(place.queue))
    if not isinstance(name, str) or not re.fullmatch(r"[A-Za-z0-9_.-]+", name) or len(name) > limit:
        raise ValueError(f"a schedule's name has 1 to {limit} letters, digits, '-', '_' and '.', unlike {name!r}")
    return name_prefix(place.queue) + name


def name_prefix(queue: str) -> str:
    return f"{queue}.run-time."


def _write(place: Place, stored: str, fields: Fields) -> ScheduleRecord:
    copies = _copies(place, stored)
    if not all(_is_own(place, found) for _, found in copies):
        raise Error(f"the schedule {stored} belongs to another task; remove it, or choose another name")
    home, old = copies[0] if copies else (place.homes.first, {})
    if recording := home.recording:
        every_ms = int(fields.get("every", "0").removesuffix("ms"))
        added = {"name": stored, "topic": place.queue, "every_ms": every_ms, "message": fields}
        new = recording._schedules[stored] = {"paused": old.get("paused"), **fields, **added}
    elif old:
        new = _call(place, home, "PATCH", stored, to_json(fields))
    else:
        new = _call(place, home, "PUT", stored, to_json(fields | {"topic": place.queue}))
    # Two senders with different first homes may have created it at once. Every caller keeps the same copy.
    for other, _ in copies[1:]:
        _delete(place, other, stored)
    for warning in new.get("warnings") or ():
        log.warning("the schedule %s: %s", stored, warning)
    return _record(place, home, new | {"message": fields})


def _names_on(place: Place, home: Client) -> Iterator[str]:
    with unless_missing():
        for one in list_all(home.transport, "/v1/schedules", urlencode({"topic": place.queue})):
            if one["name"].startswith(name_prefix(place.queue)) and place.task in (None, one.get("task", place.task)):
                yield one["name"]


def _copies(place: Place, stored: str) -> list[tuple[Client, Fields]]:
    homes = sorted(place.clients, key=lambda home: home.cluster)
    return [(home, found) for home in homes if (found := _read(place, home, stored))]


def _read(place: Place, home: Client, stored: str) -> Fields | None:
    with unless_missing(_UNKNOWN_SCHEDULE):
        return home.recording._schedules.get(stored) if home.recording else _call(place, home, "GET", stored)
    return None


def _delete(place: Place, home: Client, stored: str) -> None:
    if home.recording:
        home.recording._schedules.pop(stored, None)
        return
    with unless_missing(_UNKNOWN_SCHEDULE):
        _call(place, home, "DELETE", stored)


def _call(place: Place, home: Client, method: str, stored: str, body: bytes | None = None) -> Fields:
    """A change is not repeated, because its late copy could undo a later one."""
    path = f"/v1/schedules/{quote(stored, safe='')}"
    expect = "done" if method == "DELETE" else "name"
    try:
        return dict(home.transport.request(method, path, body, expect=expect, repeatable=method == "GET").json())
    except Refused as error:
        # The broker tells a scoped token that a missing schedule is forbidden. The list shows whether it really is.
        if error.status != 403 or method == "PUT" or (method != "GET" and _read(place, home, stored)):
            raise
        with unless_missing():
            home.transport.request("GET", "/v1/schedules?" + urlencode({"topic": place.queue, "after": _LAST_NAME}))
        raise Refused(f"there is no schedule {stored}", 404, _UNKNOWN_SCHEDULE) from error


def _is_own(place: Place, found: Fields) -> bool:
    return found["topic"] == place.queue and place.task in (None, Content(found["message"]).task)


def _record(place: Place, home: Client, found: Fields) -> ScheduleRecord:
    return ScheduleRecord(
        name=found["name"].removeprefix(name_prefix(place.queue)),
        queue=place.queue,
        cluster=home.cluster,
        **content_of(found["message"], place.codec),
        cron=found.get("cron"),
        time_zone=found.get("time_zone"),
        every=timedelta(milliseconds=found["every_ms"]) if found["every_ms"] else None,
        enabled=not found["paused"],
        missed=found["missed"],
        overlap=found["overlap"],
        priority=found["message"]["priority"],
        next_at=datetime.fromisoformat(found["next_at"]) if found.get("next_at") else None,
        last_job_id=(found.get("last_job") or {}).get("id"),
    )
