"""The rates of subscriptions, and dead letters by age and after their subscription: over HTTP and in the console."""

import re
from collections.abc import Callable

from playwright.sync_api import expect

from console_support import SUBSCRIPTION, Console, fail
from harness import Broker, wait_until
from http_support import BILLING, ORDERS, Api

pytest_plugins = ["console_fixtures"]

Tab = Callable[..., Console]


def test_the_table_has_the_rates_and_the_time_until_the_backlog_is_empty(
    start_broker: Callable[..., Broker], tab: Tab
) -> None:
    broker = start_broker(args=["--manual-clock"])
    api = Api(broker).with_billing()
    api.publish(*["old"] * 100)

    def has_points() -> bool:
        # The broker collects nothing while its clock stands still.
        api.ok("POST", "/v1/clock/advance", {"by": "1ms"})
        return bool(api.ok("GET", "/v1/stats")["points"])

    wait_until(has_points)
    assert api.ok("GET", f"{BILLING}/activity")["rates"] is None
    end = api.ok("POST", "/v1/clock/advance", {"by": "15s"})["now"]
    wait_until(lambda: api.ok("GET", "/v1/stats")["points"][-1]["end"] == end)
    api.publish(*["new"] * 35)
    acks = [{"receipt": one["receipt"], "outcome": "ack"} for one in api.take(count=105)]
    assert api.ok("POST", f"{BILLING}/settle", acks)["settled"] == 105
    api.ok("POST", "/v1/clock/advance", {"by": "20s"})
    row = tab(broker).open("overview").rows("Subscriptions")
    for label, text in {"In": "1/s", "Out": "3/s", "Empty in": re.compile("^1[56]s")}.items():
        expect(row.locator(f"[data-label='{label}']")).to_have_text(text)


def test_dead_letters_are_paged_newest_first(broker: Broker, tab: Tab) -> None:
    api = Api(broker).with_billing()
    fail(api, "rare", *["common"] * 598, "rare")
    for query, expected in {"limit=250": range(599, -1, -1), "limit=1&error=rare": [599, 0]}.items():
        listed, link = [], f"?order=newest&{query}"
        while link:
            response = api.send("GET", f"{BILLING}/dead{link}")
            listed += [letter["offset"] for letter in response.json()]
            link = response.links.get("next", {}).get("url", "")
        assert listed == list(expected)

    console = tab(broker).open(f"{SUBSCRIPTION}/dead")
    offsets = console.rows("Dead letters").locator(".main")
    for label, first in ("Newest first", 599), ("Next", 574):
        console.section("Dead letters").get_by_role("link", name=label).click()
        expect(offsets).to_have_text([str(first - at) for at in range(25)])


def test_dead_letters_stay_listed_after_a_purge_of_the_newest_and_after_their_subscription(
    secured: Broker, tab: Tab
) -> None:
    api = Api(secured).with_billing()
    fail(api, "older", "newer")
    api.ok("POST", f"{BILLING}/dead/purge", {"offsets": [1]})
    row = api.ok("GET", f"{BILLING}/activity")
    assert row["last_dead_at"] == api.ok("GET", f"{BILLING}/dead/0")["dead_at"]
    assert "new_dead_letters" in row["problems"]

    api.ok("PUT", f"{ORDERS}/subscriptions/audit", {"from": "latest"})
    api.ok("DELETE", BILLING)
    stranger = Api(secured, api.ok("PUT", "/v1/tokens/stranger", {"allow": ["read:other"]})["token"])
    assert stranger.ok("GET", "/v1/overview")["deleted_with_dead"] == []
    console = tab(secured).open("dead", token=secured.token)
    console.rows("Of deleted subscriptions").get_by_role("link", name="billing").click()
    expect(console.rows("Dead letters")).to_contain_text(["older"])
    console.rows("Dead letters").get_by_role("link", name="0", exact=True).click()
    console.press("Redrive")
    expect(console.dialog).to_contain_text("redrive them to the topic")
    console.dialog.get_by_label("Deliver to").select_option("topic")
    console.confirm("Redrive 1 dead letter")
    wait_until(lambda: api.ok("GET", f"{ORDERS}/subscriptions/audit")["backlog"] == 1)
