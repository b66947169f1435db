"""The settings of topics and subscriptions. The names are the keys of a topic file."""

import json
from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import Any, Literal, TypedDict

from ._codec import to_json
from ._durations import Duration, milliseconds


class TopicSettings(TypedDict, total=False):
    description: str
    retention: Duration
    history: Duration
    ttl: Duration
    max_bytes: int | str
    max_messages: int
    on_limit: Literal["refuse_publish", "dead_letter", "drop"]
    drop_unsubscribed: bool
    idempotency_window: Duration
    unique_max: Duration


class SubscriptionSettings(TypedDict, total=False):
    description: str
    start: Literal["earliest", "latest"] | int
    expire_after: Duration
    max_attempts: int
    max_deliveries: int
    max_age: Duration
    drop_expired: bool
    dead_letter: str
    backoff_initial: Duration
    backoff_multiplier: float
    backoff_max: Duration
    backoff_list: Sequence[Duration]
    backoff_fixed: Duration
    jitter: Literal["equal", "full", "none"]
    lease: Duration
    processing_timeout: Duration
    max_in_flight: int
    max_retrying: int
    rate: str
    burst: int
    breaker_after: int
    breaker_code: Sequence[int]
    breaker_probe: Duration
    breaker_max: Duration
    order: Literal["none", "key"]
    on_key_dead: Literal["continue", "block"]
    fair: bool
    max_in_flight_per_key: int
    rate_per_key: str
    burst_per_key: int
    priorities: bool
    filter: Sequence[str]


_TYPES = TopicSettings.__annotations__ | SubscriptionSettings.__annotations__


def to_body(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the body of the PUT that creates a topic or a subscription.

    A setting that is not declared above is passed on, because a newer broker may know it.
    """
    body: dict[str, Any] = {}
    for name, value in settings.items():
        if _TYPES.get(name) == Duration or isinstance(value, timedelta):
            body[name] = f"{milliseconds(value, name)}ms"
        elif name == "backoff_list":
            body[name] = [f"{milliseconds(wait, name)}ms" for wait in value]
        else:
            body["from" if name == "start" else name] = value
    # The round trip leaves only plain values, which the supervisor can receive without importing the application.
    return dict(json.loads(to_json(body)))
