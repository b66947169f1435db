"""Converts the durations that callers give."""

import math
from datetime import UTC, datetime, timedelta
from typing import TypeAlias

Duration: TypeAlias = timedelta | float
"""A `timedelta`, or a number of seconds."""

_AHEAD_MAX = timedelta(days=366)


def seconds(duration: Duration, name: str) -> float:
    """Returns the length of `duration`. `name` is the argument that an error blames."""
    value = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise TypeError(f"{name} must be a timedelta or a number of seconds, not {duration!r}")
    if not 0 <= value < math.inf:
        raise ValueError(f"{name} must be finite and not negative, but is {duration!r}")
    return value


def milliseconds(duration: Duration, name: str) -> int:
    """Rounds up, so that a delay never ends early."""
    return math.ceil(round(seconds(duration, name) * 1000, 3))


def milliseconds_until(at: datetime) -> int:
    """Returns the delay of a message that is due at `at`, by this machine's clock."""
    if not isinstance(at, datetime):
        raise TypeError(f"at must be a datetime, not {at!r}")
    if at.utcoffset() is None:
        raise ValueError(f"at must have a time zone, but is {at!r}")
    if (delay := at - datetime.now(UTC)) > _AHEAD_MAX:
        raise ValueError(f"at is {at.isoformat()}, but the limit is 366 days ahead")
    return delay_milliseconds(delay, "at")


def delay_milliseconds(delay: Duration, name: str) -> int:
    """Is `milliseconds` for the time until a moment. If the moment has passed, it means now."""
    value = delay.total_seconds() if isinstance(delay, timedelta) else delay
    return 0 if isinstance(value, int | float) and -math.inf < value < 0 else milliseconds(delay, name)
