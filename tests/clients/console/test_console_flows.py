"""Shows groups, steps and saved values in the console, and retries and cancels follow-ups."""

import re
from collections.abc import Callable
from typing import Any

import pytest
from playwright.sync_api import Locator, expect

from console_support import SUBSCRIPTION, Console
from harness import Broker, wait_until
from http_support import BILLING, ORDERS, Api

pytest_plugins = ["console_fixtures"]

Tab = Callable[..., Console]
MARKUP = "<img src=x onerror=alert(1)>"


@pytest.fixture
def broker(start_broker: Callable[..., Broker]) -> Broker:
    return start_broker(tokens=True, args=["--manual-clock"])


@pytest.fixture
def api(broker: Broker) -> Api:
    api = Api(broker).with_billing(task_order="fair")
    api.ok("PATCH", ORDERS, {"history": "1d"})
    return api


def job(task: str, topic: str = "orders") -> dict[str, Any]:
    return {"topic": topic, "subscription": "billing", "headers": {"millpond-task": task}, "payload": {}}


def start_group(api: Api, parts: list[dict[str, Any]], **options: Any) -> Any:
    return api.ok("POST", "/v1/groups", job("publish") | {"after": {"parts": parts, "timeout": "2h", **options}})


def settle(api: Api, count: int, outcome: str, **fields: Any) -> None:
    settlements = [
        {"receipt": one["receipt"], "outcome": outcome, **fields} for one in api.take(count=count, wait="20s")
    ]
    assert api.ok("POST", f"{BILLING}/settle", settlements)["settled"] == count


def await_state(api: Api, sent: Any, state: str, **parts: int) -> None:
    def is_reached() -> bool:
        found = api.ok("GET", "/v1/messages/state", params={"id": sent["id"]})
        return found["state"] == state and parts.items() <= found["parts"].items()

    wait_until(is_reached)


def open_job(tab: Tab, broker: Broker, sent: Any, token: str | None = None) -> Console:
    return tab(broker).open(f"{SUBSCRIPTION}/messages/{sent['offset']}", token=token or broker.token)


def buttons(console: Console) -> Locator:
    return console.main.locator(".page-header").get_by_role("button")


def test_a_follow_up_lists_its_parts_by_state_and_each_links_back(broker: Broker, api: Api, tab: Tab) -> None:
    sent = start_group(api, [job("resize")] * 200)
    settle(api, 1, "reject", reason=MARKUP)
    settle(api, 197, "ack")
    console = open_job(tab, broker, sent)
    parts = console.section("Parts")
    expect(parts.locator(".parts-summary strong")).to_have_text("197 of 200, 1 dead")
    expect(parts).to_contain_text(re.compile(r"Its deadline is .*, in (2h|1h 59m)\. It will become a dead letter"))
    expect(console.main.locator(".notice")).to_contain_text("It waits for its parts")
    expect(buttons(console)).to_have_text(["Dead-letter", "Cancel", "Retry dead parts"])
    assert console.accessibility_faults() == []

    listed = [
        part["id"] for part in api.ok("GET", "/v1/messages/parts", params={"id": sent["id"], "limit": 200})["parts"]
    ]
    expect(parts.locator(".job-id")).to_have_text(listed[:25])
    parts.get_by_role("link", name="Next").click()
    expect(parts.locator(".job-id")).to_have_text(listed[25:50])
    parts.get_by_role("link", name="Unfinished 2").click()
    expect(parts.locator(".job-id")).to_have_text(listed[198:])
    settle(api, 1, "ack")
    expect(parts.locator(".job-id")).to_have_text(listed[199:])
    parts.get_by_role("link", name="Dead 1").click()
    expect(parts.locator(".failure")).to_have_text([MARKUP])

    parts.get_by_role("link", name="resize").click()
    expect(console.main.get_by_role("heading", level=1)).to_have_text("Job of resize")
    console.section("Details").get_by_role("link", name=sent["id"]).click()
    expect(parts.locator(".parts-summary strong")).to_have_text("198 of 200, 1 dead")


def test_retrying_a_dead_follow_up_retries_its_dead_parts(broker: Broker, api: Api, tab: Tab) -> None:
    sent = start_group(api, [job("resize")] * 3)
    settle(api, 2, "reject", reason="not a photo")
    settle(api, 1, "ack")
    await_state(api, sent, "dead")
    console = open_job(tab, broker, sent)
    expect(console.main.locator(".notice")).to_contain_text(re.compile("before it could run.*2 of 3 parts died"))
    expect(console.section("Timeline")).to_contain_text("Stopped waiting for its parts")
    expect(buttons(console)).to_have_text(["Send an edited copy", "Purge", "Redrive"])
    console.press("Redrive")
    expect(console.dialog).to_contain_text("This also retries its 2 dead parts, and no other. It then waits")
    expect(console.dialog.get_by_label("Deliver to")).to_have_count(0)
    console.confirm("Redrive 1 dead letter")
    await_state(api, sent, "delayed", succeeded=1, unfinished=2)


def test_a_task_shows_why_its_follow_up_died_and_lists_count_the_parts(broker: Broker, api: Api, tab: Tab) -> None:
    sent = start_group(api, [job("resize")] * 5)
    settle(api, 5, "reject", reason="not a photo")
    await_state(api, sent, "dead")
    assert "5 of 5 parts died" in broker.run("task", "show", "publish").stdout
    console = tab(broker).open("tasks/orders/billing/publish", token=broker.token)
    expect(console.section("Last failure")).to_contain_text("5 of 5 parts died")
    console.press("Retry failures")
    expect(console.dialog).to_contain_text("This also retries 5 dead parts")

    console.open(f"{SUBSCRIPTION}/dead").rows("By error").filter(has_text="parts died").get_by_role("button").click()
    expect(console.dialog).to_contain_text("This also retries 5 dead parts")
    console.confirm("Redrive 1 dead letter")
    await_state(api, sent, "delayed", unfinished=5)
    console.open(f"{SUBSCRIPTION}/messages").main.get_by_label(f"Select message {sent['offset']}").check()
    console.press("Cancel selected")
    expect(console.dialog).to_contain_text("This also cancels 5 unfinished parts")
    console.page.keyboard.press("Escape")
    console.main.get_by_label("Select this page").check()
    console.press("Cancel selected")
    expect(console.dialog).to_contain_text(re.compile("6 messages .* 5 unfinished parts .* less any already counted"))


def test_cancelling_a_follow_up_cancels_its_unfinished_parts(broker: Broker, api: Api, tab: Tab) -> None:
    sent = start_group(api, [job("resize")] * 3, partial=True)
    settle(api, 1, "ack")
    console = open_job(tab, broker, sent)
    expect(console.section("Parts")).to_contain_text("It then runs, even if parts have failed or are unfinished.")
    console.press("Cancel")
    expect(console.dialog).to_contain_text("This also cancels its 2 unfinished parts")
    console.confirm("Cancel 1 job")
    await_state(api, sent, "cancelled", removed=2)
    expect(console.section("Parts").locator(".parts-summary")).to_have_text("1 of 3, 2 removed")
    console.press("Run again")
    expect(console.dialog).to_contain_text("No part runs again.")


def test_the_dead_tab_follows_its_parts_although_their_count_stays(broker: Broker, api: Api, tab: Tab) -> None:
    sent = start_group(api, [job("resize") | {"payload": {"photo": name}} for name in "abc"])
    first, second, _ = api.take(count=3, lease="12h")
    api.settle(first, "reject", reason="too dark")
    console = tab(broker).open(f"{SUBSCRIPTION}/messages/{sent['offset']}?state=dead", token=broker.token)
    expect(console.rows("Parts")).to_have_text([re.compile('^0resizeDead.*"a"}too dark')])
    api.ok("POST", f"{BILLING}/dead/jobs", {"action": "redrive"})
    settle(api, 1, "ack")
    api.settle(second, "reject", reason="too large")
    expect(console.rows("Parts")).to_have_text([re.compile('^1resizeDead.*"b"}too large')])

    console.press("Retry dead parts")
    console.confirm("Retry 1 dead part")
    await_state(api, sent, "delayed", succeeded=1, unfinished=2)
    api.ok("POST", "/v1/clock/advance", {"by": "3h"})
    await_state(api, sent, "dead")
    console.press("Cancel parts")
    console.confirm("Cancel 2 unfinished parts")
    await_state(api, sent, "dead", removed=2)


def test_a_token_without_the_right_to_a_parts_queue_sees_only_the_counts(broker: Broker, api: Api, tab: Tab) -> None:
    api.ok("PUT", "/v1/topics/private")
    api.ok("PUT", "/v1/topics/private/subscriptions/billing")
    sent = start_group(api, [job("resize", "private")])
    console = open_job(tab, broker, sent, broker.cli("token", "new", "orders", "--allow", "admin:orders")["token"])
    expect(console.section("Parts")).to_contain_text(re.compile("0 of 1.*cannot be listed.*read:private"))
    console.press("Cancel")
    expect(console.dialog).to_contain_text("admin:private")
    expect(console.dialog.get_by_role("button", name="Cancel")).to_be_disabled()


def test_a_job_shows_its_steps_and_saved_values_even_when_dead(broker: Broker, api: Api, tab: Tab) -> None:
    [sent] = api.ok("POST", f"{ORDERS}/messages/batch", [{"payload": {}}])["messages"]
    [taken] = api.take(wait="20s")
    values = [
        {"name": "ocr", "value": "x" * 2046, "step": True},
        {"name": MARKUP, "value": MARKUP, "step": True},
        {"name": "notify", "value": None, "step": True},
        {"name": "page", "value": {"after": 7}},
    ]
    assert api.settle(taken, "extend", save=values)["settled"]
    console = open_job(tab, broker, sent)
    for state in ("Running", "Dead"):
        expect(console.main.locator(".title .badge")).to_have_text(state)
        steps = console.rows("Finished steps")
        expect(steps.locator(".main")).to_have_text(["ocr", MARKUP, "notify"])
        expect(steps.locator(".text")).to_have_text(["2.0 KiB, not shown", f'"{MARKUP}"', "null"])
        expect(console.rows("Saved values")).to_have_text([re.compile(r'page\{"after":7\}')])
        expect(console.section("Parts")).to_have_count(0)
        assert console.accessibility_faults() == []
        api.settle(taken, "reject")


def test_a_dialog_about_the_parts_never_changes_the_follow_up(broker: Broker, api: Api, tab: Tab) -> None:
    sent = start_group(api, [job("resize")], partial=True)
    settle(api, 1, "reject")
    [follow_up] = api.take(wait="20s")
    console = open_job(tab, broker, sent)
    console.press("Retry dead parts")
    retry = console.dialog.get_by_role("button", name="Retry 1 dead part")
    expect(retry).to_be_enabled()
    api.settle(follow_up, "ack")
    retry.click()
    expect(console.dialog).to_contain_text("The follow-up has ended")
    await_state(api, sent, "succeeded", dead=1)
