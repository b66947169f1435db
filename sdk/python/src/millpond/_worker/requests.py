"""The requests that a consumer makes."""

import math
import threading
from typing import NamedTuple

from .._codec import to_json
from .._declare import SubscriptionSpec
from .._errors import UNKNOWN_TOPIC, Error, Refused, Unavailable
from .._http import RESPONSE_TIMEOUT_S, Transport, log
from .._messages import Fields
from .._outcomes import Outcome, nack

API_LEVEL = 2
_LEASE_LOST = 60
_TAKE_MESSAGES_MAX = 1_000


class Taken(NamedTuple):
    messages: list[Fields]
    lease_ms: int
    processing_timeout_ms: int


def prepare(
    transport: Transport, specs: list[SubscriptionSpec], deadline: float | None, stop: threading.Event | None = None
) -> None:
    """Checks the broker's version, and creates the missing subscriptions.

    Call it before the first take. A message that one subscription has finished may be gone before the next is created.
    """
    # At startup, a refused handshake means wrong settings. Later it may be a change of certificates, which passes.
    caller = transport.request("GET", "/v1/whoami", deadline=deadline, stop=stop, retry_tls=False).json()
    if (level := caller.get("api_level", 1)) < API_LEVEL:
        raise Error(
            f"the broker's HTTP API is at level {level}, but workers need level {API_LEVEL}; "
            "upgrade the broker to Millpond 0.2.0 or later"
        )
    for spec in sorted(specs, key=lambda spec: spec.topic.holds_dead_letters):
        spec.declare(transport, deadline, stop)


def take(
    transport: Transport,
    spec: SubscriptionSpec,
    consumer: str,
    count: int,
    wait_s: float = 0.0,
    stop: threading.Event | None = None,
) -> Taken:
    """Leases up to `count` messages. With `stop`, an outage is waited out until that is set."""
    body = to_json({"count": min(count, _TAKE_MESSAGES_MAX), "wait_ms": int(wait_s * 1000), "consumer": consumer})
    deadline, timeout_s = math.inf if stop else None, wait_s + RESPONSE_TIMEOUT_S
    response = transport.request("POST", f"{spec.path}/take", body, deadline=deadline, timeout_s=timeout_s, stop=stop)
    fields = response.json()
    return Taken(fields["messages"], fields.get("lease_ms") or 0, fields.get("processing_timeout_ms") or 0)


def ack_and_publish(transport: Transport, spec: SubscriptionSpec, message: Fields, outcome: Outcome) -> Outcome | None:
    """Acks `message` and publishes the outputs of `outcome`. Returns the settlement to make instead, if any."""
    path, outputs = f"{spec.path}/ack-and-publish", b",".join(encoded for _, encoded in outcome.outputs)
    body = b'{"receipt":%b,"messages":[%b]}' % (to_json(message["receipt"]), outputs)
    try:
        try:
            transport.request("POST", path, body)
        except Refused as error:
            if error.code != UNKNOWN_TOPIC:
                raise
            for topic in {topic.name: topic for topic, _ in outcome.outputs}.values():
                topic.declare(transport)
            transport.request("POST", path, body)
    except Unavailable as error:
        # If a lost attempt took effect, the broker refuses this release.
        log.warning("%s: releasing offset %d, whose messages were not published: %s", spec, message["offset"], error)
        return Outcome({"outcome": "release", "delay_ms": 1_000})
    except Refused as error:
        log.warning("%s: offset %d could not publish its messages: %s", spec, message["offset"], error)
        return None if error.code == _LEASE_LOST else nack(f"cannot publish with the ack: {error}")
    return None
