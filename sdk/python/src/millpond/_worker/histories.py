"""Asks the broker whether a message has crashed another worker's process, which a take does not say.

Each question is a request, so they have a limited share of the time. Beyond it, a retry counts as harmless.
"""

from .._clock import now
from .._errors import Refused, Unavailable
from .._http import Transport
from .leases import Lease

_CRASH_SUFFIX = " while it ran only this job"
_PERIOD_S = 10.0
_ALLOWANCE_S = 0.5


def crash_reason(cause: str) -> str:
    return f"the worker process {cause}{_CRASH_SUFFIX}"


class Histories:
    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._period_ends_at = 0.0
        self._spent_s = 0.0

    def has_crashed(self, lease: Lease) -> bool:
        if lease.message["attempt"] == 1:
            return False
        if (started_at := now()) >= self._period_ends_at:
            self._period_ends_at = started_at + _PERIOD_S
            self._spent_s = 0.0
        if self._spent_s >= _ALLOWANCE_S:
            return False
        path = f"{lease.subscription.spec.path}/messages/{lease.message['offset']}/explain"
        try:
            response = self._transport.request(
                "GET", path, timeout_s=2 * _ALLOWANCE_S, retry=False, expect="history", reserved=True
            )
        except (Refused, Unavailable):
            return False
        finally:
            self._spent_s += now() - started_at
        return any(failure["error"].endswith(_CRASH_SUFFIX) for failure in response.json()["history"])
