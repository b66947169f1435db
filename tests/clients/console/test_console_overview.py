"""Dead letters by age and after their subscription: over HTTP and in the console."""

from collections.abc import Callable

from playwright.sync_api import expect

from console_support import SUBSCRIPTION, Console, fail
from harness import Broker, wait_until
from http_support import BILLING, ORDERS, Api

pytest_plugins = ["console_fixtures"]

Tab = Callable[..., Console]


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
    console.confirm("Redrive 1 dead letter")
    wait_until(lambda: api.ok("GET", f"{ORDERS}/subscriptions/audit")["backlog"] == 1)
