"""Topics for the archives from 0.7.0 on: a subscription that has expired, two that will, and a row of an outbox."""

from typing import Any

from harness import Broker, wait_until
from http_support import Api
from released_messages import path

# Each topic has the same state: in the newest snapshot, and in the log after it.
EXPIRING_TOPICS = ["snapshotted-expiry", "logged-expiry"]


def send_row(broker: Broker, topic: str, row: int) -> None:
    """Sends a row as the relay does, through a producer. All rows have the same idempotency key."""
    broker.cli("send", topic, f"row {row}", "--idempotency-key", "row", "--header", f"millpond-send-id=row:7:{row}")


def fill_expiring(broker: Broker, topic: str) -> None:
    """Drops two messages, and leaves two. Only `brief` awaits the first of those, and `lasting` also the row."""
    api = Api(broker)
    api.ok("PUT", f"/v1/topics/{topic}", {"drop_unsubscribed": True})
    broker.cli("send", topic, "unsubscribed")
    api.ok("PUT", path(topic, "gone"))
    broker.cli("send", topic, "expired")
    api.ok("PATCH", path(topic, "gone"), {"expire_after": "1s"})
    wait_until(lambda: api.send("GET", path(topic, "gone")).status_code == 404)
    api.ok("PUT", path(topic, "brief"), {"expire_after": "1h"})
    broker.cli("send", topic, "abandoned")
    broker.cli("subscription", "create", topic, "lasting", "--from", "latest", "--expire-after", "30d")
    send_row(broker, topic, 1)


def report_expiring(broker: Broker, topic: str) -> dict[str, Any]:
    """Returns the state that `fill_expiring` has left."""
    api = Api(broker)

    def get(route: str) -> dict[str, Any]:
        found = api.ok("GET", route)
        return {field: found[field] for field in ["rules", "ledger"]}

    names = [one["name"] for one in api.ok("GET", f"/v1/topics/{topic}/subscriptions")]
    return get(f"/v1/topics/{topic}") | {"subscriptions": {name: get(path(topic, name)) for name in names}}
