"""Asks a broker for the level of its HTTP API, and refuses one that is older than the library supports."""

from ._errors import UPGRADE, Error
from ._http import Transport
from ._messages import Fields

_API_LEVEL = 7
"""The oldest that is supported, that of version 0.7.0. A cluster of that version reports it after `cluster upgrade`."""


def whoami(transport: Transport, timeout_s: float) -> Fields:
    """Makes one attempt, which does not wait behind other requests."""
    response = transport.request("GET", "/v1/whoami", timeout_s=timeout_s, retry=False, expect="allow", reserved=True)
    return dict(response.json())


def check_version(caller: Fields) -> None:
    """Raises unless the broker that gave this response to `/v1/whoami` is new enough."""
    if caller.get("api_level", 1) < _API_LEVEL:
        raise Error(UPGRADE)
