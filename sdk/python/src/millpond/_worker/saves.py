"""Carries a job's saved values from its handler to the broker, and the outcome back.

    handler -> SaveRelay (in the handler's process) -> dispatcher -> Saver -> broker

Each save has its own request, so that its refusal holds up no settlement.
"""

import itertools
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial

from .._api_level import whoami
from .._clock import now
from .._errors import Refused, Unavailable
from .._http import Backoff, may_concern_body
from .._messages import Fields
from .._saved_values import Refusal
from .leases import Lease, Leases, response_timeout_s
from .requests import is_temporary, is_verdict, refusal_of_save
from .routes import Routes
from .runner import InStep, Report, Save
from .threads import Quota, Threads

_IN_FLIGHT_MAX = 32
_PROXY_REFUSALS_MAX = 3


class SaveRelay:
    """Holds the saves for which the jobs of one process wait. Any thread may use it."""

    def __init__(self, report: Callable[[Report], None]) -> None:
        self.report = report
        self._tickets = itertools.count()
        self._waiting: dict[int, Future[Refusal | None]] = {}
        """The future of each ticket. Its operations are atomic."""

    def begin(self, number: int, entries: list[Fields]) -> Future[Refusal | None]:
        ticket = next(self._tickets)
        future = Future[Refusal | None]()
        # A task that is cancelled cannot withdraw the request.
        future.set_running_or_notify_cancel()
        self._waiting[ticket] = future
        self.report((number, Save(ticket, entries)))
        return future

    def end(self, ticket: int, refusal: Refusal | None) -> None:
        self._waiting.pop(ticket).set_result(refusal)


class JobStore:
    """The `Store` of a job in a worker."""

    __slots__ = ("_number", "_relay")

    def __init__(self, relay: SaveRelay, number: int) -> None:
        self._relay = relay
        self._number = number

    def save(self, entries: list[Fields]) -> Future[Refusal | None]:
        # The supervisor has not imported the application, so it cannot receive a subclass such as an enum's member.
        return self._relay.begin(self._number, [entry | {"name": _plain(entry["name"])} for entry in entries])

    def note_step(self, name: str | None) -> None:
        self._relay.report((self._number, InStep(name and _plain(name))))


class Saver:
    """Stores values on one cluster. It waits out an outage or a lack of room."""

    def __init__(self, routes: Routes, leases: Leases, threads: Threads) -> None:
        self._routes = routes
        self._leases = leases
        self._threads = threads
        self._quota = Quota(leases.pool, _IN_FLIGHT_MAX)

    def submit(
        self,
        lease: Lease,
        entries: list[Fields],
        is_wanted: Callable[[], bool],
        on_end: Callable[[Refusal | None], None],
    ) -> None:
        """Tries once, and again while `is_wanted` returns true. It does not block."""
        self._quota.submit(partial(self._threads.guard, lambda: on_end(self._save(lease, entries, is_wanted))))

    def _save(self, lease: Lease, entries: list[Fields], is_wanted: Callable[[], bool]) -> Refusal | None:
        item = {"receipt": lease.message["receipt"], "outcome": "extend", "lease_ms": lease.length_ms, "save": entries}
        request = {"settlements": [lease.subscription.spec.address | item]}
        timeout_s = response_timeout_s(lease.length_ms)
        closed = self._leases.closed
        backoff = Backoff(now())
        proxy_refusals = 0
        while not lease.is_lost:
            try:
                [result] = self._routes.settle(request, timeout_s, None)
                if result["settled"]:
                    lease.confirmed_at = now()
                    return None
                if not is_temporary(result["error"]):
                    return _refused(lease, result)
                problem = Unavailable(result["error"]["message"])
            except (Refused, Unavailable) as error:
                # The renewals decide whether a refused token ends the worker.
                if is_verdict(error) and error.status != 401:
                    return _refused(lease, {"error": {"code": error.code, "message": str(error)}})
                # A firewall may take the value for an attack, and no wait would end that.
                proxy_refusals += may_concern_body(error) and self._reaches_broker(timeout_s)
                if proxy_refusals == _PROXY_REFUSALS_MAX:
                    return Refusal("fails_attempt", str(error))
                problem = error if isinstance(error, Unavailable) else Unavailable(str(error))
            backoff.warn("a save of", str(lease), problem)
            if closed.wait(backoff.pause_s(problem)) or not is_wanted():
                return Refusal("fails_attempt", str(problem))
        return Refusal("lease_lost")

    def _reaches_broker(self, timeout_s: float) -> bool:
        try:
            whoami(self._routes.transport, timeout_s)
        except (Refused, Unavailable):
            return False
        return True


def _refused(lease: Lease, result: Fields) -> Refusal:
    if (refusal := refusal_of_save(result["error"])).effect == "lease_lost":
        lease.note_refusal(result)
    return refusal


def _plain(text: str) -> str:
    return text.encode().decode()
