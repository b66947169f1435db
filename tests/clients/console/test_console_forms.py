"""Checks that a form saves only its edited fields, and that a dialog refuses what it cannot do as it was asked."""

import re
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from typing import Any

import pytest
from playwright.sync_api import expect

from console_support import SUBSCRIPTION, Console, await_counts, fail
from console_tasks import RUN, TOPIC, Shop
from harness import Broker
from http_support import BILLING, ORDERS, Api

pytest_plugins = ["console_fixtures"]

Tab = Callable[..., Console]
CHARGE = "tasks/tasks/run/charge"
SCHEDULE = "/v1/schedules/report"


@pytest.fixture
def broker(start_broker: Callable[..., Broker]) -> Broker:
    return start_broker(args=["--manual-clock"])


@dataclass
class Form:
    """`fields` has each field's label, its name in a request, and two values. `save` sends such a request."""

    page: str
    button: str
    fields: list[tuple[str, str, Any, Any]]
    save: Callable[[dict[str, Any]], Any]
    read: Callable[[], Any]


def forms(shop: Shop) -> dict[str, Form]:
    api = shop.api
    api.ok("PUT", SCHEDULE, {"topic": "tasks", "cron": "0 3 1 6 *", "payload": "{}"})

    def patched(page: str, path: str, fields: list[tuple[str, str, Any, Any]], *keys: str) -> Form:
        def read() -> Any:
            return [api.ok("GET", path)[key] for key in keys]

        return Form(page, "Edit", fields, lambda change: api.ok("PATCH", path, change), read)

    topic = [
        ("Keep history for", "history", "2d", "3d"),
        ("Max bytes", "max_bytes", "1GiB", "2GiB"),
        ("Max messages", "max_messages", 500, 600),
    ]
    subscription = [
        ("Rate limit", "rate", "50/s", "5/s"),
        ("Burst", "burst", 7, 9),
        ("First wait", "backoff_initial", "2s", "3s"),
        ("Longest wait", "backoff_max", "2h", "3h"),
    ]
    schedule = [
        ("When", "cron", "0 4 1 6 *", "0 5 1 6 *"),
        ("Time zone", "time_zone", "Asia/Tokyo", "Europe/Oslo"),
        ("Body", "payload", "one", "two"),
        ("Key", "key", "a", "b"),
    ]
    task = [
        ("Rate", "rate", "50/s", "5/s"),
        ("Burst", "burst", 7, 9),
        ("Max running at once", "max_in_flight", 2, 3),
        ("Outage errors are free for", "outage_max", "2d", "3d"),
    ]
    return {
        "topic": patched("topics/tasks", TOPIC, topic, "config", "rules"),
        "subscription": patched("topics/tasks/run", RUN, subscription, "config", "rules"),
        "schedule": patched("schedules/report", SCHEDULE, schedule, "cron", "time_zone", "message"),
        "task": Form(
            CHARGE,
            "Limit",
            task,
            lambda change: shop.control("charge", **change),
            lambda: [shop.status("charge")[key] for key in ("rate", "burst", "max_in_flight", "outage_max_ms")],
        ),
    }


@pytest.mark.parametrize("name", ["topic", "subscription", "schedule", "task"])
def test_a_form_keeps_the_other_fields_that_were_changed_elsewhere(broker: Broker, tab: Tab, name: str) -> None:
    form = forms(Shop(broker, ["charge"]))[name]
    old = {field: value for _, field, value, _ in form.fields}
    new = {field: value for _, field, _, value in form.fields}
    form.save(new)
    expected = form.read()
    console = tab(broker).open(form.page)
    for label, field, _, value in form.fields:
        form.save(old)
        console.page.reload()
        console.press(form.button)
        expect(console.dialog.get_by_role("button", name="Save")).to_be_disabled()
        form.save(new | {field: old[field]})
        console.fill(label, str(value))
        console.confirm("Save")
        assert form.read() == expected, label


def test_an_emptied_body_needs_a_tick(broker: Broker, tab: Tab) -> None:
    api = Api(broker).with_billing()
    api.ok("PUT", SCHEDULE, {"topic": "orders", "every": "1d", "payload": "{}"})
    fail(api, "typo")
    console = tab(broker)
    for page, button, confirm in (
        (f"{SUBSCRIPTION}/dead/0", "Send an edited copy", "Send copy"),
        (
            "schedules/report",
            "Edit",
            "Save",
        ),
    ):
        console.open(page).press(button)
        console.fill("Body", "")
        console.dialog.get_by_role("button", name=confirm).click()
        expect(console.dialog.locator(".notice.bad")).to_contain_text("The new body is empty")
        console.dialog.get_by_label("Allow an empty body").check()
        console.run_command()
    assert [message["payload"] for message in api.take()] == [""]
    assert api.ok("GET", SCHEDULE)["message"]["payload"] == ""


def test_an_interval_refuses_a_time_zone_but_may_replace_a_cron_expression(broker: Broker, tab: Tab) -> None:
    api = Api(broker).with_billing()
    api.ok("PUT", SCHEDULE, {"topic": "orders", "cron": "0 3 * * *", "time_zone": "Asia/Tokyo", "payload": "{}"})
    console = tab(broker).open("schedules/report")
    console.press("Edit")
    console.fill("When", "5m")
    console.confirm("Save")
    expect(console.section("Settings")).to_contain_text("every 5m")
    console.press("Edit")
    console.fill("Time zone", "Europe/Oslo")
    console.dialog.get_by_role("button", name="Save").click()
    expect(console.dialog.locator(".notice.bad")).to_contain_text("applies only to a cron expression")


def test_a_dialog_says_that_it_does_not_apply_to_the_chosen_state(broker: Broker, tab: Tab) -> None:
    Shop(broker, ["charge"]).run("charge", "reject")
    console = tab(broker).open(CHARGE)
    for state, button, done in [
        ("Retrying", "Remove finished jobs", "removed"),
        ("Running", "Retry failures", "retried"),
        ("Succeeded", "Cancel jobs", "cancelled"),
    ]:
        console.section("Jobs").get_by_label("State").select_option(state)
        console.press(button)
        expect(console.dialog).to_contain_text(f"Jobs that are {state.lower()} cannot be {done}.")
        expect(console.dialog.get_by_role("button").last).to_be_disabled()
        console.page.keyboard.press("Escape")


def test_a_cancel_that_comes_too_late_says_so(broker: Broker, tab: Tab) -> None:
    api = Api(broker).with_billing()
    api.publish("order")
    console = tab(broker).open(f"{SUBSCRIPTION}/messages/0")
    console.press("Cancel")
    expect(console.dialog).to_contain_text("1 message will never be delivered")
    api.settle(api.take()[0], "ack")
    console.confirm("Cancel 1 message")
    expect(console.page.locator(".toast")).to_contain_text("Nothing was changed. It was too late for 1 message")


def test_a_first_topic_gets_a_history_and_is_sought_by_the_time_of_day(broker: Broker, tab: Tab) -> None:
    console = tab(broker, timezone_id="Asia/Kolkata").open("overview")
    expect(console.main.get_by_role("button", name="New topic")).to_be_in_viewport()
    console.press("New topic")
    console.fill("Name", "orders")
    console.fill("Keep history for", "1d")
    console.confirm("Create")
    api = Api(broker)
    assert api.ok("GET", ORDERS)["rules"]["history_ms"] == 86_400_000

    api.ok("PUT", BILLING)
    api.publish("old", "older")
    now = datetime.fromisoformat(api.ok("POST", "/v1/clock/advance", {"by": "5m"})["now"])
    api.publish("new")
    console.open(SUBSCRIPTION).press("Seek")
    console.fill("Position", f"{(now - timedelta(minutes=2)).astimezone(timezone(timedelta(hours=5.5))):%H:%M}")
    expect(console.dialog).to_contain_text(re.compile(r"Skips 2 unfinished messages.*:00\+05:30"))
    console.confirm("Seek")
    await_counts(api, backlog=1)
