"""Checks that an action changes only what its page and its dialog name, and that pages show exact facts."""

import re
from collections.abc import Callable

import pytest
from playwright.sync_api import expect

from console_support import SUBSCRIPTION, Console, await_counts, fail
from console_tasks import QUEUE, RUN, Shop
from harness import Broker, wait_until
from http_support import BILLING, ORDERS, Api

pytest_plugins = ["console_fixtures"]

Tab = Callable[..., Console]


@pytest.fixture
def manual(start_broker: Callable[..., Broker]) -> Broker:
    return start_broker(args=["--manual-clock"])


def test_filters_searches_and_ticks_bound_an_action_on_dead_letters(broker: Broker, tab: Tab) -> None:
    api = Api(broker).with_billing()
    fail(api, *["timeout"] * 27)
    console = tab(broker).open(f"{SUBSCRIPTION}/dead")
    console.search("Header, as NAME=VALUE", "amount>100")
    expect(console.section("Dead letters").locator(".notice")).to_contain_text("ambiguous")
    console.search("Header, as NAME=VALUE", "region!=eu|us")
    console.press("Purge all matches")
    expect(console.dialog).to_contain_text("is ambiguous")

    console.open(f"{SUBSCRIPTION}/dead?search=26")
    console.rows("By error").get_by_role("button", name="Redrive").click()
    console.confirm("Redrive 1 dead letter")
    await_counts(api, dead=26)

    console.open(f"{SUBSCRIPTION}/dead").main.get_by_label("Select message 3").check()
    console.section("Dead letters").get_by_role("link", name="Next").click()
    console.main.get_by_label("Select message 25").check()
    console.press("Purge selected")
    expect(console.dialog).to_contain_text("Messages 3, 25 of")
    console.confirm("Purge 2 dead letters")
    await_counts(api, dead=24)


def test_the_lists_and_buttons_of_a_task_keep_to_its_jobs(manual: Broker, tab: Tab) -> None:
    shop = Shop(manual, ["charge", "mail"])
    for task in ("charge", "mail", None):
        shop.run(task, "reject", reason=f"refused {task}")
    shop.run("charge", "nack")
    shop.api.ok("POST", f"{RUN}/dead/jobs", {"action": "purge", "filter": ["millpond-task=mail"]})
    console = tab(manual).open("topics/tasks/run/dead?task=charge&search=absent")
    console.main.get_by_role("link", name="Clear").click()
    expect(console.rows("Dead letters")).to_contain_text(["refused charge"])
    expect(console.rows("Dead letters")).to_have_count(1)
    expect(console.section("Bulk actions")).to_have_count(0)

    console.open("tasks/tasks/run").main.get_by_role("link", name="Finished", exact=True).click()
    expect(console.rows("Finished messages")).to_have_text([re.compile("^2Dead")])
    console.main.get_by_role("link", name="Dead letters").click()
    console.press("Purge all matches")
    console.confirm("Purge 1 dead letter")

    console.open("tasks/tasks/run/charge").section("Jobs").get_by_label("State").select_option("Retrying")
    console.press("Retry failures")
    expect(console.dialog.get_by_role("button", name="Retry 1 job")).to_be_enabled()
    console.run_command()
    console.press("Retry failures")
    expect(console.dialog.get_by_role("button", name="Retry 0 jobs")).to_be_disabled()
    assert shop.status("charge").items() >= {"dead": 1, "ready": 1}.items()


def test_a_form_saves_only_what_was_edited_and_refuses_in_its_own_words(manual: Broker, tab: Tab) -> None:
    shop = Shop(manual, ["charge"], rate="100/s", burst=1)
    console = tab(manual).open("tasks/tasks/run/charge")
    console.press("Limit")
    expect(console.dialog.get_by_label("Burst")).to_have_value("1")
    console.fill("Rate", "50/s")
    console.confirm("Save")
    assert shop.status("charge").items() >= {"rate": "50/s", "burst": 1}.items()
    console.press("Send a job")
    console.fill("Delay", "soon")
    console.dialog.get_by_role("button", name="Send").click()
    expect(console.dialog.locator(".notice")).to_contain_text("The field “Delay” ")

    path = "/v1/schedules/report"
    shop.api.ok("PUT", path, {"topic": "tasks", "cron": "0 3 * * *", "time_zone": "Asia/Tokyo", "payload": "{}"})
    console.open("schedules/report").press("Edit")
    shop.api.ok("PATCH", path, {"cron": "0 4 * * *"})
    console.fill("Time zone", "Europe/Oslo")
    console.confirm("Save")
    assert shop.api.ok("GET", path).items() >= {"cron": "0 4 * * *", "time_zone": "Europe/Oslo"}.items()
    expect(console.section("Settings")).to_contain_text("Europe/Oslo")
    console.press("Edit")
    console.fill("When", "5 parsecs")
    console.dialog.get_by_role("button", name="Save").click()
    expect(console.dialog.locator(".notice")).to_contain_text("The field “When” ")
    console.fill("When", "0 5 * * *")
    console.confirm("Save")
    assert shop.api.ok("GET", path).items() >= {"cron": "0 5 * * *", "time_zone": "Europe/Oslo"}.items()

    console.open("topics/tasks").press("New subscription")
    console.fill("Name", "run")
    console.dialog.get_by_role("button", name="Create").click()
    expect(console.dialog.locator(".notice")).to_contain_text("open it and press Edit")


def test_a_replaced_dead_letter_says_so_and_warns_before_it_runs_again(broker: Broker, tab: Tab) -> None:
    api = Api(broker).with_billing()
    api.ok("PATCH", ORDERS, {"history": "1h"})
    fail(api, "typo")
    api.ok("POST", f"{BILLING}/dead/0/resend", {"payload": "corrected"})
    console = tab(broker).open(f"{SUBSCRIPTION}/messages/0")
    expect(console.main.locator(".title .badge")).to_have_text("Dead letter gone")
    console.press("Run again")
    expect(console.dialog.locator(".notice.warn")).to_contain_text("with its original body")


def test_a_message_without_a_history_that_may_have_died_warns_too(broker: Broker, tab: Tab) -> None:
    api = Api(broker).with_billing()
    api.ok("PATCH", ORDERS, {"history": "0s", "retention": "1h"})
    fail(api, "typo")
    api.ok("POST", f"{BILLING}/dead/0/resend", {"payload": "corrected"})
    console = tab(broker).open(f"{SUBSCRIPTION}/messages/0")
    console.press("Run again")
    expect(console.dialog.locator(".notice.warn")).to_contain_text("with its original body")


def test_a_dialog_spares_what_has_come_to_match_since_its_count(broker: Broker, tab: Tab) -> None:
    api = Api(broker).with_billing()
    fail(api, "timeout", "timeout")
    console = tab(broker).open(f"{SUBSCRIPTION}/dead")
    console.press("Purge all")
    expect(console.dialog).to_contain_text("2 dead letters will be deleted")
    api.ok("POST", f"{BILLING}/dead/purge", {"offsets": [0]})
    fail(api, "unseen")
    console.confirm("Purge 2 dead letters")
    await_counts(api, dead=1)
    assert [letter["error"] for letter in api.ok("GET", f"{BILLING}/dead")] == ["unseen"]

    api.publish("a")
    console.open("topics/orders").press("Purge topic")
    expect(console.dialog).to_contain_text("Loses 1 unfinished message.")
    api.publish("b")
    console.dialog.get_by_role("button", name=re.compile("^Purge")).click()
    expect(console.dialog).to_contain_text("Messages have arrived")
    expect(console.dialog).to_contain_text("Loses 2 unfinished messages.")
    await_counts(api, ready=2)
    api.publish("c")
    console.dialog.get_by_role("button", name=re.compile("^Purge")).click()
    await_counts(api, ready=0)


def test_results_and_steps_are_shown_as_they_were_written(broker: Broker, tab: Tab) -> None:
    api = Api(broker).with_billing()
    api.ok("PATCH", ORDERS, {"history": "1h"})
    api.publish("a")
    value = '{"2":1234567890123456789,"1":10.0,"value":[{"result":"}"}]}'
    start = f'[{{"receipt":"{api.take()[0]["receipt"]}","outcome":'
    api.ok("POST", f"{BILLING}/settle", f'{start}"extend","save":[{{"name":"a","value":{value}}}]}}]'.encode())
    console = tab(broker).open(f"{SUBSCRIPTION}/messages/0")
    expect(console.rows("Saved values").locator("code")).to_have_text(value)
    api.ok("POST", f"{BILLING}/settle", f'{start}"ack","result":{value}}}]'.encode())
    expect(console.section("Result")).to_contain_text('"2": 1234567890123456789, "1": 10.0,')


def test_tables_count_each_job_once_and_lead_to_all_of_them(manual: Broker, tab: Tab) -> None:
    shop = Shop(manual, ["charge"])
    shop.run("charge", "nack", reason="now and then")
    shop.run("charge", "ack", 5)
    shop.api.ok("POST", "/v1/topics/tasks/messages/batch", [{"payload": "{}", "delay": "1h"}])
    console = tab(manual).open("tasks")
    expect(console.rows("All tasks").locator(".failure")).to_have_text(["now and then"])
    console.open("topics/tasks/run").main.get_by_role("link", name="Scheduled 2").click()
    expect(console.rows("Messages")).to_contain_text(["Retrying", "Delayed"])

    queue = {"topic": "tasks", "subscription": "run", "slots": 16, "tasks": shop.tasks}
    shop.api.ok("POST", "/v1/workers", {"worker": "twin", "consumer": "web-1", "subscriptions": [queue]})
    shop.send("charge")
    [job] = wait_until(shop.take)
    expect(console.open("workers").rows("Live workers")).to_contain_text(["0 of 16", "1 of 16"])
    shop.send("charge")
    take = {"consumer": "web-1", "registered_as": "twin", "subscriptions": [QUEUE], "wait": "5s"}
    shop.api.ok("POST", "/v1/take", take)
    expect(console.rows("Live workers")).to_contain_text(["1 of 16", "1 of 16"])
    console.main.get_by_role("link", name="1 of 16").last.click()
    expect(console.rows("Running")).to_contain_text([job["id"]])
    expect(console.rows("Running")).to_have_count(1)
    console.open(f"topics/tasks/run/messages/{job['offset']}").press("Cancel")
    expect(console.dialog).to_contain_text(f"Job {job['id']} in tasks/run.")
    console.confirm("Cancel 1 job")


def test_ticks_last_until_an_action_and_a_typed_search_bounds_a_group(broker: Broker, tab: Tab) -> None:
    api = Api(broker).with_billing()
    fail(api, *["timeout"] * 3)
    console = tab(broker).open(f"{SUBSCRIPTION}/dead")
    console.main.get_by_label("Select message 0").check()
    console.main.get_by_role("link", name="Newest first").click()
    expect(console.rows("Dead letters").locator(".main")).to_have_text(["2", "1", "0"])
    console.press("Refresh")
    expect(console.page.locator("#app[aria-busy]")).to_have_count(0)
    expect(console.main.get_by_label("Select message 0")).to_be_checked()
    console.press("Purge selected")
    console.confirm("Purge 1 dead letter")
    expect(console.main.get_by_role("button", name="Purge all")).to_be_visible()

    console.main.get_by_label("Search key, headers and body").fill(": 2")
    redrive = console.rows("By error").get_by_role("button", name="Redrive")
    redrive.click()
    expect(console.rows("Dead letters")).to_have_count(1)
    redrive.click()
    console.confirm("Redrive 1 dead letter")
    await_counts(api, dead=1, ready=1)


@pytest.mark.parametrize("is_created_again", [False, True])
def test_all_dead_letters_of_a_deleted_subscription_are_purged(
    broker: Broker, tab: Tab, is_created_again: bool
) -> None:
    api = Api(broker).with_billing()
    fail(api, "first", "second")
    api.ok("DELETE", BILLING)
    if is_created_again:
        api.ok("PUT", BILLING)
    console = tab(broker).open("dead?search=audit")
    expect(console.section("By subscription")).to_be_visible()
    expect(console.section("Of deleted subscriptions")).to_have_count(0)
    console.search("Search subscriptions", "S/Bill")
    console.rows("Of deleted subscriptions").get_by_role("link", name="billing").click()
    console.press("Purge all")
    console.confirm("Purge 2 dead letters")
    wait_until(lambda: api.ok("GET", "/v1/overview")["deleted_with_dead"] == [])
