"""Checks the schedule of a task, and gives it the form in which it is declared."""

import json
import re
from collections.abc import Mapping
from typing import Any, Literal, TypedDict

from .._codec import to_json
from .._durations import Duration, milliseconds
from .._messages import CHECKED_HEADER, TASK_HEADER, Fields
from .arguments import Arguments


class Timing(TypedDict, total=False):
    cron: str
    """Runs it at the times of a cron expression, such as "0 3 * * *"."""
    time_zone: str
    """The IANA zone of `cron`. Default: Django's `TIME_ZONE`, and without Django UTC."""
    every: Duration
    """Runs it at an interval, in place of `cron`."""
    enabled: bool
    """False switches the schedule off, which removing it from the code does not. Default: True."""


class ScheduleSettings(Timing, total=False):
    missed: Literal["latest", "skip"]
    """Whether the newest occurrence that the broker has missed still runs. Default: "latest", which it does."""
    overlap: Literal["allow", "skip"]
    """Whether an occurrence runs while an earlier job is unfinished. Default: "allow"."""
    headers: Mapping[str, str]
    key: str
    priority: int


def to_schedule(
    name: str, task: str, codec: Arguments, arguments: Mapping[str, Any], settings: Mapping[str, Any]
) -> Fields:
    """Returns the fields of a schedule, apart from its name and its topic. The broker checks their values."""
    if not isinstance(name, str) or not re.fullmatch(r"[A-Za-z0-9_.-]{1,200}", name):
        raise ValueError(
            f"a schedule's name has 1 to 200 letters, digits, '-', '_' and '.', unlike {name!r}; "
            "choose one with task.schedule(name, ...)"
        )
    if unknown := settings.keys() - ScheduleSettings.__optional_keys__:
        known = ", ".join(sorted(ScheduleSettings.__optional_keys__))
        raise TypeError(f"{min(unknown)!r} is not a setting of a schedule, which has {known} and arguments")
    fields = {name: value for name, value in settings.items() if value is not None}
    if ("cron" in fields) == ("every" in fields) or fields.keys() >= {"every", "time_zone"}:
        raise TypeError(f"the schedule {name} needs either cron, with an optional time_zone, or every")
    if "every" in fields:
        fields["every"] = f"{milliseconds(fields['every'], 'every')}ms"
    if not isinstance(enabled := fields.pop("enabled", True), bool):
        raise TypeError(f"enabled of the schedule {name} must be True or False, not {enabled!r}")
    fields["paused"] = not enabled
    headers = fields.get("headers", {})
    if not isinstance(headers, Mapping) or not all(isinstance(text, str) for pair in headers.items() for text in pair):
        raise TypeError(f"the headers of the schedule {name} must be a mapping from str to str")
    try:
        values = codec.bind((), arguments)
    except TypeError as error:
        raise TypeError(f"the schedule {name} cannot call {task}: {error}; use task.schedule(arguments=...)") from None
    payload = b"{}"
    headers = {**headers, TASK_HEADER: task}
    if values:
        payload = codec.encode(values)
        if codec.has_records:
            headers[CHECKED_HEADER] = "1"
        headers |= codec.headers(values, payload)
    # The round trip leaves only plain values, which the supervisor can receive without importing the application.
    return dict(json.loads(to_json(fields | {"payload": payload.decode(), "headers": headers})))
