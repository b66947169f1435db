"""Sends the takes and settlements of a whole worker, over whichever routes the broker has."""

import math
import threading
from contextlib import suppress
from functools import partial

from .._clock import now
from .._codec import to_json
from .._errors import Refused, Unavailable
from .._http import RESPONSE_TIMEOUT_S, Transport
from .._messages import Fields
from .access import Access
from .single_routes import SingleRoutes

_PROBE_INTERVAL_S = 10.0


class Routes:
    def __init__(self, transport: Transport, consumer: str) -> None:
        self.transport = transport
        self.access = Access(transport)
        self.consumer = consumer
        self._request = partial(transport.request, reserved=True)
        self._single = SingleRoutes(transport, consumer)
        self._probe_at: float | None = None
        """Is set while the older routes are in use."""

    def take(self, request: Fields) -> Fields:
        """Makes one attempt, because no two takes may have the same sequence number."""
        timeout_s = request["wait_ms"] / 1000 + RESPONSE_TIMEOUT_S
        if self._probe_at and self._probe_at <= now():
            self._probe_at = now() + _PROBE_INTERVAL_S if self._is_blocked() else None
        try:
            return self._post("/v1/take", request, "subscriptions", timeout_s, None) or self._single.take(request)
        except Unavailable as error:
            if not self._probe_at and _is_proxys_refusal(error) and self._is_blocked():
                self._probe_at = now() + _PROBE_INTERVAL_S
            raise

    def settle(self, request: Fields, timeout_s: float, stop: threading.Event | None) -> list[Fields]:
        """Returns the result of each settlement. With `stop`, an outage is waited out until that is set."""
        if response := self._post("/v1/settle", request, "results", timeout_s, stop):
            return list(response["results"])
        return self._single.settle(request, timeout_s, stop)

    def look_for_upgrade(self) -> None:
        """Has the next take try the newer routes again."""
        if self._probe_at:
            self._probe_at = now()

    def wait_for_broker(self, timeout_s: float, stop: threading.Event) -> None:
        """Returns when a request without a body has reached the broker, or `stop` is set."""
        with suppress(Refused, Unavailable):
            self._request("GET", "/v1/whoami", deadline=math.inf, timeout_s=timeout_s, stop=stop, expect="allow")

    def _post(
        self, path: str, request: Fields, expect: str, timeout_s: float, stop: threading.Event | None
    ) -> Fields | None:
        """Returns None if the broker lacks the route. During the upgrade of a cluster that can change at any time."""
        if self._probe_at:
            return None
        body = to_json({"consumer": self.consumer, **request})
        try:
            response = self._request(
                "POST", path, body, deadline=math.inf, timeout_s=timeout_s, stop=stop, retry=bool(stop), expect=expect
            )
        except Refused as error:
            if error.code is None or error.status not in (404, 413):
                raise
            self._probe_at = now() + _PROBE_INTERVAL_S
            return None
        return dict(response.json())

    def _is_blocked(self) -> bool:
        """Returns whether a proxy passes on only the paths of version 0.2. Raises `Unavailable` in an outage."""
        self._request("GET", "/v1/whoami", retry=False, expect="allow")
        try:
            self._request("POST", "/v1/settle", b'{"settlements":[]}', retry=False, expect="results")
        except Unavailable as error:
            if _is_proxys_refusal(error):
                return True
            raise
        except Refused:
            pass  # The request has reached an older broker.
        return False


def _is_proxys_refusal(error: Unavailable) -> bool:
    return error.code is None and error.status is not None and error.status < 500 and error.status not in (408, 429)
