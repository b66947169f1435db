"""Compares the rates of subscriptions with known loads, over HTTP and in the console."""

from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Any

from playwright.sync_api import expect

from console_support import Console
from harness import Broker, wait_until
from http_support import Api

pytest_plugins = ["console_fixtures"]

Tab = Callable[..., Console]
LONG_NAME = "customer-notifications.transactional-email.europe-west.order-confirmations1"


class Load:
    """Topics with the subscription `work`, on a manual clock. `elapsed_ms` is the time that the start has used."""

    def __init__(self, broker: Broker) -> None:
        self.api = Api(broker)
        # The first collection only marks the start, and a broker collects nothing while its clock stands still.
        wait_until(lambda: self._tick("1ms") and self._points())
        elapsed = self._tick("1ms") - datetime.fromisoformat(self._points()[0]["start"])
        self.elapsed_ms = elapsed // timedelta(milliseconds=1)

    def create(self, name: str, topic: dict[str, Any] | None = None, **subscription: Any) -> None:
        self.api.ok("PUT", f"/v1/topics/{name}", topic or {})
        self.api.ok("PUT", self.path(name), subscription)

    def publish(self, name: str, count: int, **options: Any) -> None:
        self.api.ok("POST", f"/v1/topics/{name}/messages/batch", [{"payload": "m"} | options] * count)

    def consume(self, name: str, count: int) -> None:
        taken = self.api.ok("POST", f"{self.path(name)}/take", {"count": count, "wait": "20s"})["messages"]
        acks = [{"receipt": one["receipt"], "outcome": "ack"} for one in taken]
        assert self.api.ok("POST", f"{self.path(name)}/settle", acks)["settled"] == count

    def advance(self, by: str) -> None:
        """Moves the clock, and waits for the next collection."""
        end = self._tick(by)
        wait_until(lambda: datetime.fromisoformat(self._points()[-1]["end"]) >= end)

    def path(self, name: str) -> str:
        return f"/v1/topics/{name}/subscriptions/work"

    def _tick(self, by: str) -> datetime:
        return datetime.fromisoformat(self.api.ok("POST", "/v1/clock/advance", {"by": by})["now"])

    def _points(self) -> Any:
        return self.api.ok("GET", "/v1/stats")["points"]


def test_the_rates_are_those_of_the_load_while_messages_are_cancelled_expired_and_evicted(
    start_broker: Callable[..., Broker], tab: Tab
) -> None:
    broker = start_broker(args=["--manual-clock"])
    load = Load(broker)
    api = load.api
    load.create("expiring", {"ttl": "5s"}, drop_expired=True)
    load.create("evicting", {"max_messages": 200, "on_limit": "drop"})
    load.create("cancelled")
    load.create("filtered", filter=["wanted"])
    load.create("burst")
    load.create(LONG_NAME)
    assert api.ok("GET", f"{load.path('burst')}/activity")["rates"] is None

    # This is the load of 20 s, collected in two parts.
    for name, count in {"expiring": 400, "evicting": 500, "cancelled": 100, "filtered": 100, "burst": 490}.items():
        load.publish(name, count)
    load.publish("burst", 110, delay="1d")
    load.consume("expiring", 100)
    load.consume("evicting", 100)
    api.ok("POST", f"{load.path('cancelled')}/messages/edit", {"action": "cancel", "offsets": list(range(100))})
    load.advance(f"{9_000 - load.elapsed_ms}ms")
    load.publish("cancelled", 100)
    load.publish("filtered", 20, headers={"wanted": "1"})
    load.consume("filtered", 20)
    load.consume("burst", 200)
    wait_until(lambda: api.ok("GET", load.path("expiring"))["backlog"] == 0)
    load.advance("11s")

    expected = {
        "burst": ["30/s", "10/s", "0", "16s"],
        "cancelled": ["10/s", "0", "0", "growing"],
        "evicting": ["25/s", "5/s", "15/s", "dropping"],
        "expiring": ["20/s", "5/s", "15/s", "\N{EN DASH}"],
        "filtered": ["1/s", "1/s", "0", "\N{EN DASH}"],
    }
    console = tab(broker, viewport={"width": 1280, "height": 900}).open("overview")
    rows = console.rows("Subscriptions")
    for name, texts in expected.items():
        cells = rows.filter(has_text=f"{name}/work").locator("td")
        assert cells.all_inner_texts()[3:7] == texts, name
    dropping = console.section("Needs attention").get_by_role("link").filter(has_text="Dropping")
    expect(dropping).to_contain_text(["300 unfinished messages"] * 2)
    problems = api.ok("GET", "/v1/status")["problems"]
    assert {one["topic"] for one in problems if one["code"] == "dropping"} == {"expiring", "evicting"}

    table = console.section("Subscriptions").locator(".table")
    assert table.evaluate("(table) => table.scrollWidth - table.clientWidth") == 0
    expect(table.locator("th a")).to_have_count(table.locator("th").count())
    for label, first in {"In": "burst", "Dropped": "evicting", "Out": "burst", "Empty in": "cancelled"}.items():
        table.get_by_role("link", name=label, exact=True).click()
        expect(rows.first).to_contain_text(f"{first}/work")

    tiles = console.open("topics/evicting/work").main.locator(".stats").last.locator("strong")
    expect(tiles).to_have_text(expected["evicting"])
    load.advance("1m")
    assert api.ok("GET", f"{load.path('evicting')}/activity")["rates"]["dropped_per_s"] == 0
    expect(console.main.locator(".title")).not_to_contain_text("Dropping")


def test_the_time_to_empty_is_a_minimum_if_scheduled_messages_come_due_within_it(
    start_broker: Callable[..., Broker], tab: Tab
) -> None:
    broker = start_broker(args=["--manual-clock"])
    load = Load(broker)
    load.create("reminders")
    load.publish("reminders", 70)
    load.publish("reminders", 100, delay="30s")
    load.advance("1s")
    load.consume("reminders", 10)
    load.advance("10s")
    expect(tab(broker).open("overview").rows("Subscriptions").locator("td").nth(6)).to_have_text("over 1m")
