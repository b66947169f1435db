"""The messages, push secrets and seeks that every archive has: how they are written, and what is compared."""

import json
from typing import Any

from harness import Broker, wait_until
from http_support import Api

# The directory has each kind of state twice: in its snapshot, and in the log after it.
TOPICS = ["snapshotted", "logged"]
# Enough for a seek of several steps.
SOUGHT = 30_000
TARGET = 100
FOREVER = {"retention": "36500d"}
# Nothing is sent to it, because its subscriptions are paused.
ORIGIN = "http://127.0.0.1:1"


def path(topic: str, subscription: str = "billing") -> str:
    return f"/v1/topics/{topic}/subscriptions/{subscription}"


def fill(broker: Broker, topic: str) -> None:
    """Leaves messages with different histories, and a paused push subscription whose secret is rotated."""
    api = Api(broker)
    api.ok("PUT", f"/v1/topics/{topic}", FOREVER)
    api.ok("PUT", path(topic), {"backoff": "1ms"})
    api.ok("PUT", path(topic, "hook"), {"push_url": f"{ORIGIN}/hook"})
    broker.cli("subscription", "pause", topic, "hook")
    broker.cli("subscription", "push-secret", topic, "hook", "--rotate")
    for outcomes in ["ack", "nack ack", "reject", "nack reject"]:
        api.ok("POST", f"/v1/topics/{topic}/messages/batch", [{"payload": outcomes}])
        for outcome in outcomes.split():
            (message,) = api.ok("POST", f"{path(topic)}/take", {"wait": "30s"})["messages"]
            failure = {} if outcome == "ack" else {"code": 7, "reason": "card declined"}
            api.ok("POST", f"{path(topic)}/settle", [{"receipt": message["receipt"], "outcome": outcome, **failure}])
    api.ok("POST", f"/v1/topics/{topic}/messages/batch", [{"payload": "cancelled"}, {"payload": "waiting"}])
    broker.cli("message", "cancel", topic, "billing", "--offset", "4")


def report(broker: Broker, topic: str) -> dict[str, Any]:
    """Returns the state that `fill` has left, without the parts that depend on the time."""
    api = Api(broker)
    return {
        "ledger": api.ok("GET", path(topic))["ledger"],
        "finished": json.loads(broker.run("message", "finished", topic, "billing", "--output", "json").stdout),
        "failures": [api.ok("GET", f"{path(topic)}/messages/{offset}/explain")["history"] for offset in range(4)],
        "secrets": broker.cli("subscription", "push-secret", topic, "hook")["secrets"],
    }


def report_all(broker: Broker) -> dict[str, Any]:
    """Waits until the seeks have skipped their messages, and reports on the whole directory."""

    def ledgers() -> list[Any] | None:
        found = [Api(broker).ok("GET", path("sought", name))["ledger"] for name in TOPICS]
        return found if all(ledger["unfinished"] == SOUGHT - TARGET for ledger in found) else None

    return {"sought": wait_until(ledgers, 60)} | {topic: report(broker, topic) for topic in TOPICS}
