"""Checks the routes that dashboards poll, and the console's files."""

import os
import subprocess

import requests

from harness import wait_until
from http_support import BILLING, ORDERS, Api


def test_the_overview_puts_the_most_urgent_problems_first(broker):
    api = Api(broker).with_billing()
    for name, settings in {"idle": {}, "paused": {}, "tripped": {"breaker_codes": [69]}}.items():
        api.ok("PUT", f"{ORDERS}/subscriptions/{name}", settings)
    api.ok("POST", f"{ORDERS}/subscriptions/paused/pause")
    api.publish("a", "b")
    first, second = api.take(count=2)
    api.settle(first, "ack")
    api.settle(second, "reject")
    (taken,) = api.ok("POST", f"{ORDERS}/subscriptions/tripped/take")["messages"]
    api.ok(
        "POST", f"{ORDERS}/subscriptions/tripped/settle", [{"receipt": taken["receipt"], "outcome": "nack", "code": 69}]
    )

    overview = api.ok("GET", "/v1/overview?with_dead=true")
    assert [(row["name"], row["problems"]) for row in overview["attention"]] == [
        ("tripped", ["breaker_open"]),
        ("billing", ["new_dead_letters"]),
        ("idle", ["no_consumers"]),
        ("paused", ["paused"]),
    ]
    assert overview["totals"].items() >= {"topics": 1, "published": 2, "backlog": 6, "dead": 1}.items()
    (billing,) = overview["subscriptions"]
    assert billing["counters"] == {"delivered": 2, "acked": 1, "failed": 1, "dead": 1}
    ledger = api.ok("GET", f"{ORDERS}/subscriptions/billing")["ledger"]
    assert ledger.items() >= {"entered": 2, "unfinished": 0, "acked": 1, "dead_lettered": 1}.items()
    assert api.ok("GET", f"{ORDERS}/subscriptions/billing/activity")["ledger"] == ledger


def test_the_overview_searches_sorts_and_pages(broker):
    api = Api(broker)
    for number in range(30):
        api.ok("PUT", f"/v1/topics/Shop-{number:02}")
        api.ok("PUT", f"/v1/topics/Shop-{number:02}/subscriptions/work")
        api.ok("POST", f"/v1/topics/Shop-{number:02}/messages/batch", [{"payload": "a"}] * (number + 1))

    overview = api.ok("GET", "/v1/overview")
    assert (len(overview["subscriptions"]), overview["matches"]) == (25, 30)
    assert (len(overview["attention"]), overview["attention_total"]) == (20, 30)
    found = api.ok("GET", "/v1/overview?search=shop-1&sort=backlog&skip=1&limit=2")
    assert ([row["topic"] for row in found["subscriptions"]], found["matches"]) == (["Shop-18", "Shop-17"], 10)
    topics = api.ok("GET", "/v1/overview/topics?search=P-29")["topics"]
    assert [(topic["name"], topic["backlog"]) for topic in topics] == [("Shop-29", 30)]
    assert api.ok("GET", "/v1/overview/topics?search=P-29&dead_letter_topics=true")["matches"] == 2
    assert "200" in api.refused(400, "GET", "/v1/overview?limit=201")
    api.refused(400, "GET", "/v1/overview?sort=size")


def test_a_token_sees_only_its_own_topics_and_learns_its_scopes(secured):
    api = Api(secured).with_billing()
    api.publish("a")
    api.ok("PUT", "/v1/topics/emails")
    scoped = Api(secured, api.ok("PUT", "/v1/tokens/mailer", {"allow": ["read:emails"]})["token"])

    caller = {
        "token": "mailer",
        "allow": ["read:emails"],
        "expires_at": None,
        "tokens_required": True,
        "cluster": False,
        "api_level": 7,
        "manual_clock": False,
    }
    assert scoped.ok("GET", "/v1/whoami") == caller
    assert api.ok("GET", "/v1/whoami")["allow"] == ["admin:*"]
    overview = scoped.ok("GET", "/v1/overview")
    assert (overview["attention"], overview["subscriptions"], overview["totals"]["published"]) == ([], [], 0)
    assert [topic["name"] for topic in scoped.ok("GET", "/v1/overview/topics")["topics"]] == ["emails"]
    scoped.refused(403, "GET", f"{BILLING}/activity")
    for path in ["/v1/whoami", "/v1/overview", "/v1/overview/topics", f"{BILLING}/activity"]:
        assert requests.get(secured.url + path, timeout=30).status_code == 401
    page = requests.get(secured.url, timeout=30)
    assert page.ok and "default-src 'none'" in page.headers["Content-Security-Policy"]


def test_the_activity_of_a_subscription_lists_its_consumers(broker):
    api = Api(broker).with_billing()
    assert api.ok("GET", f"{BILLING}/activity")["sessions"] == []
    command = [os.environ["MILLPOND_BINARY"], "receive", "orders", "billing"]
    with subprocess.Popen(command, env=broker.env(), stdin=subprocess.DEVNULL) as consumer:
        try:
            (session,) = wait_until(lambda: api.ok("GET", f"{BILLING}/activity")["sessions"])
        finally:
            consumer.kill()
    assert session["name"] and session["in_flight"] == 0


def test_a_subscription_needs_attention_from_repeated_failures_until_an_ack(start_broker):
    api = Api(start_broker(args=["--manual-clock"])).with_billing(max_attempts=1000)
    api.publish("a", "b")

    def attention_after(outcome):
        api.ok("POST", "/v1/clock/advance", {"by": "20s"})
        for message in api.take(count=1):
            api.settle(message, outcome, **({"delay": "1s"} if outcome == "nack" else {}))
        return api.ok("GET", "/v1/overview")["attention"]

    [row] = wait_until(lambda: attention_after("nack"))
    assert (row["problems"], row["dead"]) == (["failing"], 0)
    assert 5 <= row["failing"]["attempts"] <= row["counters"]["failed"]
    api.ok("POST", "/v1/clock/advance", {"by": "20s"})
    api.settle(api.take(count=1)[0], "ack")
    wait_until(lambda: "failing" not in api.ok("GET", f"{BILLING}/activity"))
