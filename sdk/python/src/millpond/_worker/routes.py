"""Sends the takes and settlements of a whole worker."""

import math
import threading
from contextlib import suppress
from functools import partial

from .._codec import to_json
from .._errors import Refused, Unavailable
from .._http import RESPONSE_TIMEOUT_S, Transport
from .._messages import Fields
from .access import Access


class Routes:
    def __init__(self, transport: Transport, consumer: str) -> None:
        self.transport = transport
        self.access = Access(transport)
        self.consumer = consumer
        self._request = partial(transport.request, deadline=math.inf, reserved=True)

    def take(self, request: Fields) -> Fields:
        """Makes one attempt, because no two takes may have the same sequence number."""
        return self._post("/v1/take", request, "subscriptions", request["wait_ms"] / 1000 + RESPONSE_TIMEOUT_S, None)

    def settle(self, request: Fields, timeout_s: float, stop: threading.Event | None) -> list[Fields]:
        """Returns the result of each settlement. With `stop`, an outage is waited out until that is set."""
        return list(self._post("/v1/settle", request, "results", timeout_s, stop)["results"])

    def wait_for_broker(self, timeout_s: float, stop: threading.Event) -> None:
        """Returns when a request without a body has reached the broker, or `stop` is set."""
        with suppress(Refused, Unavailable):
            self._request("GET", "/v1/whoami", timeout_s=timeout_s, stop=stop, expect="allow")

    def _post(self, path: str, request: Fields, expect: str, timeout_s: float, stop: threading.Event | None) -> Fields:
        body = to_json({"consumer": self.consumer, **request})
        return dict(
            self._request("POST", path, body, timeout_s=timeout_s, stop=stop, retry=bool(stop), expect=expect).json()
        )
