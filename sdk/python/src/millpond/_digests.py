"""Repeats an unchanged declaration as the digest that the broker has given it, which spares the broker its parsing."""

from ._codec import to_json
from ._errors import Refused
from ._http import Transport
from ._messages import Fields


class DeclareRoute:
    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._digest: str | None = None
        self._content = b""
        """The parts of a declaration for which the digest stands."""

    def post(self, body: Fields, timeout_s: float) -> object:
        """Makes one attempt, and returns the response's JSON."""
        worker = dict(body.get("worker", {}))
        content = to_json([body["topics"], body["subscriptions"], body["schedules"], worker.pop("subscriptions", None)])
        if self._digest and body["repeat"] and content == self._content:
            short = {"digest": self._digest, "repeat": True} | ({"worker": worker} if worker else {})
            try:
                return self._post(short, timeout_s)
            except Refused:
                self._digest = None  # The broker has restarted, or another one leads.
        response = self._post(body, timeout_s)
        self._content = content
        return response

    def _post(self, body: Fields, timeout_s: float) -> object:
        response = self._transport.request(
            "POST", "/v1/declare", to_json(body), timeout_s=timeout_s, retry=False, retry_proxy=False, reserved=True
        ).parsed
        self._digest = response.get("digest") if isinstance(response, dict) else None
        return response
