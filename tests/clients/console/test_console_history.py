"""Uses the console to find out what has happened: to one message, to a subscription, and to many dead letters."""

import re
from collections.abc import Callable
from typing import Any

from playwright.sync_api import Route, expect

from console_support import SUBSCRIPTION, Console, await_counts, fail
from harness import Broker, wait_until
from http_support import BILLING, ORDERS, Api

pytest_plugins = ["console_fixtures"]

Tab = Callable[..., Console]


def retaining(broker: Broker, **settings: Any) -> Api:
    api = Api(broker).with_billing(**settings)
    api.ok("PATCH", ORDERS, {"retention": "1h"})
    return api


def test_in_the_demo_a_new_user_types_an_orders_key_and_sees_what_happened(demo: dict[str, Any], tab: Tab) -> None:
    console = tab(demo["site"]).open(token=demo["read_only_token"])
    console.find(demo["key"])
    billing = console.rows("Message 5 of orders").filter(has_text="billing")
    story = re.compile(r"It failed twice, and then succeeded (just now|.* ago) on billing-worker-\d")
    expect(billing).to_contain_text(story, timeout=10_000)

    billing.get_by_role("link").click()
    steps = console.section("Timeline").get_by_role("listitem")
    failures = [re.compile(f"Attempt {number} failed.*gateway timed out.*on billing-worker") for number in (1, 2)]
    expect(steps).to_have_text([re.compile("Published"), *failures, re.compile("Succeeded.*on billing-worker")])
    times = [time.get_attribute("datetime") or "" for time in steps.locator("time").all()]
    assert len(set(times)) == 4
    assert times == sorted(times)


def test_a_search_follows_its_results_and_can_be_narrowed_to_the_key(broker: Broker, tab: Tab) -> None:
    api = retaining(broker)
    api.ok("POST", f"{ORDERS}/messages/batch", [{"key": "4711", "payload": "a"}, {"payload": "about 4711"}])
    console = tab(broker).open()
    console.find("4711")
    expect(console.main.get_by_role("heading", level=2)).to_have_text(["Message 1 of orders", "Message 0 of orders"])
    expect(console.rows("Message 0 of orders")).to_contain_text("ready for delivery")
    api.settle(api.take()[0], "ack")
    expect(console.rows("Message 0 of orders")).to_contain_text("It succeeded")
    console.main.get_by_role("link", name="Key", exact=True).click()
    expect(console.main.get_by_role("heading", level=2)).to_have_text(["Message 0 of orders"])
    console.find("4712")
    expect(console.main).to_contain_text("No message matches")


def test_a_message_that_only_its_history_keeps_can_be_opened(broker: Broker, tab: Tab) -> None:
    api = Api(broker).with_billing()
    api.ok("PATCH", ORDERS, {"history": "1h"})
    api.publish("about 4711")
    api.settle(api.take()[0], "ack")
    console = tab(broker).open()
    console.find("4711")
    console.main.get_by_role("link", name="Open", exact=True).click()
    expect(console.section("Body")).to_contain_text("about 4711")
    console.main.get_by_role("link", name="billing").click()
    expect(console.main.get_by_role("button", name="Run again")).to_be_visible()


def test_a_message_shows_its_progress_result_and_stacks_as_text(broker: Broker, tab: Tab) -> None:
    api, markup = retaining(broker), "<img src=x onerror=alert(1)>"
    api.publish("a", "b")
    good, bad = api.take(count=2)
    api.settle(bad, "reject", reason="no", stack=f"fatal {markup}")
    api.settle(good, "nack", reason="later", stack=f"first {markup}", delay_ms=0)
    [good] = api.take(wait="30s")
    api.settle(good, "extend", progress={"step": markup})
    console = tab(broker).open(f"{SUBSCRIPTION}/messages/0")
    expect(console.section("Progress")).to_contain_text(markup)
    expect(console.section("Details")).to_contain_text("Running for")
    api.settle(good, "ack", result=[markup])
    expect(console.section("Result")).to_contain_text(markup, timeout=15_000)
    expect(console.section("Details")).to_contain_text("Ran for")
    for offset, name in enumerate(["first", "fatal"]):
        console = tab(broker).open(f"{SUBSCRIPTION}/messages/{offset}")
        console.main.get_by_text("Stack trace").click()
        expect(console.main.get_by_text(f"{name} {markup}")).to_be_visible()
        expect(console.main.locator("img")).to_have_count(0)


def test_a_search_shows_its_progress_and_can_be_stopped_and_continued(broker: Broker, tab: Tab) -> None:
    Api(broker).with_billing().publish(*["needle"] * 25)
    console = tab(broker)
    held: list[Route] = []
    console.page.route("**/v1/messages?*from=*", lambda route: held.append(route))
    console.open("find?q=needle")
    results, status = console.main.get_by_role("region"), console.main.get_by_role("status")
    expect(results).to_have_count(20)
    console.press("Keep searching")
    expect(status.get_by_role("progressbar")).to_be_visible()
    console.press("Stop")
    expect(status).to_have_text(re.compile("^20 results"))
    console.page.unroute_all()
    console.press("Keep searching")
    expect(results).to_have_count(25)


def test_a_finished_message_is_listed_and_run_again(broker: Broker, tab: Tab) -> None:
    api = retaining(broker)
    fail(api, "timeout", outcome="nack", delay_ms=0)
    api.settle(api.take(wait="20s")[0], "ack")
    api.publish("unwanted")
    api.ok("POST", f"{BILLING}/messages/edit", {"action": "cancel", "offsets": [1]})
    console = tab(broker).open(f"{SUBSCRIPTION}/finished")
    rows = console.rows("Finished messages")
    expect(rows).to_have_text([re.compile("1Cancelled"), re.compile("0Succeeded.*timeout")])
    console.main.get_by_label("Select message 1").check()
    console.press("Run selected again")
    console.run_command()
    await_counts(api, ready=1)

    console.main.get_by_role("link", name="Succeeded").click()
    expect(rows).to_have_count(1)
    rows.get_by_role("link").click()
    console.press("Run again")
    console.confirm("Run 1 message again")
    steps = ["Published", "Attempt 1 failed", "Succeeded", "Queued again", "Ready"]
    expect(console.section("Timeline").get_by_role("listitem")).to_contain_text(steps)
    assert sorted(message["offset"] for message in api.take(count=2)) == [0, 1]


def test_without_a_retention_the_console_says_how_to_keep_the_history(broker: Broker, tab: Tab) -> None:
    api = Api(broker).with_billing()
    api.publish("a")
    api.settle(api.take()[0], "ack")
    console = tab(broker)
    for page in ("messages/0", "finished"):
        expect(console.open(f"{SUBSCRIPTION}/{page}").main.locator(".notice")).to_contain_text("--history")


def test_a_running_message_is_cancelled_only_on_request(broker: Broker, tab: Tab) -> None:
    api = retaining(broker)
    api.publish("a", "b")
    first, _ = api.take(count=2, lease="12h")
    console = tab(broker).open(f"{SUBSCRIPTION}/messages/0")
    console.press("Cancel")
    expect(console.dialog).to_contain_text("A running handler loses its lease")
    console.confirm("Cancel 1 message")
    expect(console.main.locator(".notice")).to_contain_text("It was cancelled")
    expect(console.section("Details")).to_contain_text("Deliveries1")
    assert api.settle(first, "extend")["error"]["class"] == "lease_lost"

    console.open(f"{SUBSCRIPTION}/messages").press("Cancel all")
    expect(console.dialog.get_by_role("button", name="Cancel 0 messages")).to_be_disabled()
    console.dialog.get_by_label("even if it is running").check()
    expect(console.dialog.get_by_role("button", name="Cancel 1 message")).to_be_enabled()
    console.run_command()
    await_counts(api, backlog=0)


def test_errors_that_differ_only_in_an_id_are_one_group(broker: Broker, tab: Tab) -> None:
    api = Api(broker).with_billing()
    fail(api, *(f"no order A-{number}" for number in range(7)), "status 404", "status 500", "status 500")
    console = tab(broker).open(f"{SUBSCRIPTION}/dead")
    groups = [re.compile(text) for text in (r"no order A-\*.*7", "status 500.*2", "status 404.*1")]
    expect(console.rows("By error")).to_have_text(groups)
    console.section("By error").get_by_role("link", name="no order").click()
    expect(console.rows("Dead letters")).to_have_count(7)
    console.press("Redrive all matches")
    console.run_command()
    await_counts(api, dead=3, ready=7)


def test_an_open_breaker_shows_its_error(broker: Broker, tab: Tab) -> None:
    fail(Api(broker).with_billing(breaker_codes=[69]), "the database is down", outcome="nack", code=69)
    console = tab(broker).open()
    console.section("Needs attention").get_by_role("link", name="the database is down").click()
    expect(console.main.locator(".notice")).to_contain_text(re.compile("with code 69.*the database is down"))


def test_charts_open_with_what_happened_before(broker: Broker, tab: Tab) -> None:
    api = Api(broker).with_billing()
    wait_until(lambda: api.ok("GET", "/v1/stats")["points"])
    api.publish("a", "b", "c")
    api.settle(api.take()[0], "ack")
    wait_until(lambda: any(point["running"] for point in api.ok("GET", "/v1/stats")["points"]))
    console = tab(broker)
    for path in (f"{SUBSCRIPTION}?span=day", "?span=day"):
        console.open(path)
        expect(console.section("Backlog")).to_contain_text("2 unfinished")
        for title in ("Waiting time", "Run time"):
            expect(console.section(title)).to_contain_text(re.compile(r"\ds mean|\dms mean|0 mean"))
            expect(console.section(title).locator("path.line")).to_have_count(3)


def test_the_search_box_looks_up_an_id(broker: Broker, tab: Tab) -> None:
    api = retaining(broker)
    api.publish("a", "b")
    console = tab(broker).open()
    console.find(api.take(count=2)[1]["id"])
    expect(console.main.get_by_role("heading", level=2)).to_have_text(["Message 1 of orders"])


def test_a_token_is_replaced_with_the_same_rights_and_limits(broker: Broker, tab: Tab) -> None:
    api = Api(broker)
    api.ok(
        "PUT", "/v1/tokens/shop", {"allow": ["publish:orders", "read:a*"], "expires_in": "90d", "publish_rate": "50/s"}
    )
    console = tab(broker).open("tokens")
    console.press("Replace")
    expect(console.dialog.get_by_label("Expires in")).to_have_value("90d")
    console.fill("Name", "shop-2")
    console.dialog.get_by_role("button", name="Create").click()
    expect(console.dialog.get_by_text(re.compile("^mp_"))).to_be_visible()
    old, new = api.ok("GET", "/v1/tokens")
    assert (new["allow"], new["publish_rate_per_s"]) == (old["allow"], 50)
    assert new["expires_at"] > old["expires_at"]
