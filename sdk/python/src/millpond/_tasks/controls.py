"""Pauses and limits one task, and checks the limits that its code states."""

import asyncio
import re
from enum import Enum
from fractions import Fraction

from .._client import Client
from .._codec import to_json
from .._declare import SubscriptionSpec
from .._errors import UNKNOWN_SUBSCRIPTION, UNKNOWN_TOPIC, Refused
from .._handle import Scope
from .._messages import Fields

_RATE_PER_S_MAX = _BURST_MAX = 1_000_000
_IN_FLIGHT_MAX = 100_000
_DAY_MS = 86_400_000
_NUMBER = r"[0-9]{1,18}(?:\.[0-9]{1,6})?"
_RATE = re.compile(rf"({_NUMBER})(?:(?: ?/ ?| per )({_NUMBER})? ?([a-z]+))?")
_UNITS_MS = {
    "ms": 1,
    **dict.fromkeys(["s", "sec", "secs", "second", "seconds"], 1_000),
    **dict.fromkeys(["m", "min", "mins", "minute", "minutes"], 60_000),
    **dict.fromkeys(["h", "hr", "hrs", "hour", "hours"], 3_600_000),
    **dict.fromkeys(["d", "day", "days"], _DAY_MS),
}


class _Omitted(Enum):
    UNCHANGED = 0


_UNCHANGED = _Omitted.UNCHANGED


class Controls:
    """Changes how the broker delivers a task's jobs, to all workers and until it is changed again.

    These calls go to every home of its queue, and need the right `admin`. A `Recorder` notes them, and applies none.
    """

    def __init__(self, name: str, scope: Scope) -> None:
        self.name = name
        self._scope = scope

    def pause(self) -> None:
        """Starts no more of its jobs. Running ones finish, sends are accepted, and the other tasks go on."""
        self._control({"paused": True})

    async def apause(self) -> None:
        """Is `pause` for async code."""
        await asyncio.to_thread(self.pause)

    def resume(self) -> None:
        """Ends a pause, closes the task's circuit breaker, and gives its failing jobs their `outage_max` anew."""
        self._control({"paused": False})

    async def aresume(self) -> None:
        """Is `resume` for async code."""
        await asyncio.to_thread(self.resume)

    def limit(
        self,
        *,
        rate: str | _Omitted | None = _UNCHANGED,
        burst: int | None = None,
        max_in_flight: int | _Omitted | None = _UNCHANGED,
    ) -> None:
        """Overrides the limits in the task's declaration. None removes a limit, and one that is left out stays.

        `burst` belongs to the `rate` of the same call, and is one second's worth by default.
        """
        limits = {"rate": rate, "max_in_flight": max_in_flight}
        given: Fields = {name: value for name, value in limits.items() if value is not _UNCHANGED}
        pace = checked_pace(given.get("rate"), burst, given.get("max_in_flight"))
        if not given:
            raise TypeError("limit needs a rate or max_in_flight; to return to those in the code, call reset_limits")
        self._control(given | pace)

    async def alimit(
        self,
        *,
        rate: str | _Omitted | None = _UNCHANGED,
        burst: int | None = None,
        max_in_flight: int | _Omitted | None = _UNCHANGED,
    ) -> None:
        """Is `limit` for async code."""
        await asyncio.to_thread(self.limit, rate=rate, burst=burst, max_in_flight=max_in_flight)

    def reset_limits(self) -> None:
        """Returns to the limits in the task's declaration. A pause stays."""
        self._control({"reset": True})

    async def areset_limits(self) -> None:
        """Is `reset_limits` for async code."""
        await asyncio.to_thread(self.reset_limits)

    def _control(self, change: Fields) -> None:
        assert self._scope.spec and self._scope.homes, "a task's scope has its queue"
        spec = self._scope.spec()
        if recording := self._scope.client.recording:
            return recording._control(spec.topic.name, self.name, change)
        self._scope.homes.change(lambda client: self._control_on(client, spec, change))

    def _control_on(self, client: Client, spec: SubscriptionSpec, change: Fields) -> None:
        path = f"{spec.path}/tasks/control"
        body = to_json({"task": self.name} | {name: "none" if one is None else one for name, one in change.items()})
        try:
            client.transport.change("POST", path, body)
        except Refused as error:
            if error.code not in (UNKNOWN_TOPIC, UNKNOWN_SUBSCRIPTION):
                raise
            # No worker has run yet, and the first must already find the control in force.
            spec.declare(client.transport)
            client.transport.change("POST", path, body)


def checked_pace(rate: object, burst: object, max_in_flight: object) -> Fields:
    """Returns the limits that are not None, as the broker takes them."""
    pace: Fields = {} if rate is None else {"rate": _checked_rate(rate)}
    for name, value, maximum in (("burst", burst, _BURST_MAX), ("max_in_flight", max_in_flight, _IN_FLIGHT_MAX)):
        if value is None:
            continue
        if type(value) is not int or not 1 <= value <= maximum:
            raise ValueError(f"{name} must be a whole number from 1 to {maximum}, not {value!r}")
        pace[name] = value
    if burst is not None and rate is None:
        raise ValueError('burst needs a rate beside it, as in rate="10/s", burst=20')
    return pace


def _checked_rate(rate: object) -> str:
    """The broker would refuse the policies of a whole queue for one bad rate, and only when a worker starts."""
    problem = f'rate must be text such as "10/s", "100/min", "5/h" or "1/10s", not {rate!r}'
    if not isinstance(rate, str):
        raise TypeError(problem)
    text = " ".join(rate.split())
    if not (match := _RATE.fullmatch(text)) or (match[3] or "s") not in _UNITS_MS:
        raise ValueError(problem)
    events = Fraction(match[1])
    period_ms = Fraction(match[2] or 1) * _UNITS_MS[match[3] or "s"]
    if period_ms < 1 or not 1 <= events * _DAY_MS / period_ms <= _RATE_PER_S_MAX * _DAY_MS / 1_000:
        raise ValueError(f"rate must be from 1/d to {_RATE_PER_S_MAX}/s, not {rate!r}")
    return text
