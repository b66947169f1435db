"""Uses the web console in a real browser."""

import json
import re

import pytest
from playwright.sync_api import expect

from console_support import SUBSCRIPTION, await_counts, fail
from http_support import BILLING, ORDERS, Api

pytest_plugins = ["console_fixtures"]

MARKUP = "<img src=x onerror=alert(1)><script>alert(2)</script>"


def test_a_new_user_finds_why_a_message_died_and_redrives_it(broker, tab):
    api = Api(broker).with_billing(max_attempts=2)
    fail(api, "gateway timed out", outcome="nack", delay_ms=0)
    api.settle(api.take(wait="20s")[0], "nack", reason="card declined", code=402)

    console = tab(broker).open()
    console.section("Needs attention").get_by_role("link", name="New dead letters").click()
    expect(console.rows("By error")).to_contain_text(["card declined"])
    console.rows("Dead letters").get_by_role("link", name="0", exact=True).click()
    expect(console.main.locator(".notice")).to_contain_text(re.compile("failed on every attempt.*402.*card declined"))
    steps = ["Published", "gateway timed out", "card declined", "Became a dead letter"]
    expect(console.section("Timeline").get_by_role("listitem")).to_contain_text(steps)

    console.press("Redrive")
    expect(console.dialog).to_contain_text("millpond dead-letters redrive orders billing --offset 0")
    console.confirm("Redrive 1 dead letter")
    expect(console.rows("Bulk actions")).to_contain_text(["Finished"])
    expect(console.main).to_contain_text("No dead letters")
    assert [message["payload"] for message in api.take(wait="20s")] == ['{"order": 0}']


def test_a_subscription_shows_its_ledger_and_warns_of_a_filter_without_a_match(broker, tab):
    api = Api(broker).with_billing(filter=["region=eu"])
    api.publish(*["x"] * 25)

    console = tab(broker).open(SUBSCRIPTION)
    expect(console.section("Ledger")).to_contain_text(re.compile("Entered25Unfinished0.*Filtered25"))
    expect(console.main.locator(".notice")).to_contain_text("matched none of 25 messages")


def test_a_refused_client_of_a_broker_without_tokens_is_told_why(broker, tab):
    console = tab(broker)
    console.page.set_extra_http_headers({"X-Forwarded-For": "203.0.113.7"})
    console.page.goto(broker.url)
    expect(console.page.get_by_role("alert")).to_contain_text("a proxy has forwarded")


def test_signing_in_keeps_the_page_and_a_revoked_token_signs_out(secured, tab):
    api = Api(secured).with_billing()
    console = tab(secured).open("tokens")
    console.search("Token", "hunter2")
    expect(console.page.get_by_role("alert")).to_contain_text("not a token")
    console.open("tokens", token=f"API token, shown only once: {secured.token}")
    assert console.page.url == f"{secured.url}/#/tokens"
    assert console.page.evaluate("localStorage.length") == 0

    console.press("New token")
    console.fill("Name", "night-shift")
    console.fill("Scopes", "admin:*")
    console.dialog.get_by_role("button", name="Create").click()
    token = console.dialog.get_by_text(re.compile("^mp_")).inner_text()
    console.confirm("Done")
    assert Api(secured, token).ok("GET", "/v1/whoami")["token"] == "night-shift"

    console.page.get_by_role("button", name="Sign out").click()
    console.open("tokens", token=token)
    console.rows("All tokens").filter(has_text="night-shift").get_by_role("button", name="Revoke").click()
    console.confirm("Revoke 1 token")
    expect(console.page.get_by_role("alert")).to_contain_text("revoked")
    assert [one["name"] for one in api.ok("GET", "/v1/tokens")] == ["admin"]


@pytest.mark.parametrize("by", ["token", "switch"])
def test_a_read_only_user_sees_everything_but_no_action(secured, tab, by):
    api = Api(secured).with_billing()
    fail(api, "no such customer")
    fail(api, "try later", outcome="nack", delay="1h")
    viewer = api.ok("PUT", "/v1/tokens/viewer", {"allow": ["read:*"]})["token"]
    console = tab(secured).open(token=viewer if by == "token" else secured.token)
    if by == "switch":
        console.page.get_by_label("Read-only mode").check()
    methods = set()
    console.page.on("request", lambda request: methods.add(request.method))
    for path, text in {
        "topics": "All topics",
        "topics/orders": "Stored messages",
        "topics/orders/offset/1": "Its state in",
        SUBSCRIPTION: "Retry schedule",
        f"{SUBSCRIPTION}/messages": "try later",
        f"{SUBSCRIPTION}/messages/1": "waits for a retry",
        f"{SUBSCRIPTION}/finished": "keeps no history",
        "find?q=order": "waits for a retry",
        f"{SUBSCRIPTION}/dead": "no such customer",
        f"{SUBSCRIPTION}/dead/0": "it was rejected",
        "dead": "orders/billing",
        "jobs": "No bulk action is running",
        "cluster": "single broker",
        "tokens": "permission denied" if by == "token" else "viewer",
    }.items():
        expect(console.open(path).main).to_contain_text(text, ignore_case=True)
        assert set(console.main.get_by_role("button").all_inner_texts()) <= {"Copy", "Download", "Export", "Refresh"}
        expect(console.main.get_by_role("checkbox")).to_have_count(0)
    assert methods == {"GET"}


def test_markup_stays_text_and_large_numbers_stay_exact(broker, tab):
    api = Api(broker).with_billing()
    api.ok("PATCH", ORDERS, {"max_bytes": 2**64 - 1, "description": MARKUP})
    payload = f'{{"id":18446744073709551615,"price":1.10,"note":"{MARKUP}"}}'
    messages = [
        {"payload": payload, "key": MARKUP, "headers": {"a": f"\u202e{MARKUP}"}},
        {"payload_base64": "/wBBQg=="},
    ]
    api.ok("POST", f"{ORDERS}/messages/batch", messages)
    console = tab(broker).open("topics/orders")
    expect(console.section("Settings")).to_contain_text("18,446,744,073,709,551,615")
    for message in api.take(count=2):
        api.settle(message, "reject", reason=MARKUP)

    for path in [
        "topics/orders",
        f"{SUBSCRIPTION}/dead",
        f"{SUBSCRIPTION}/dead?search={MARKUP}",
        f"find?q={MARKUP}",
        f"{SUBSCRIPTION}/dead/0",
    ]:
        expect(console.open(path).page.locator("[aria-busy]")).to_have_count(0)
        expect(console.main).to_contain_text(MARKUP)
        expect(console.main.locator("img, script")).to_have_count(0)
    expect(console.section("Body")).to_contain_text('"id": 18446744073709551615, "price": 1.10,')
    expect(console.section("Headers")).to_contain_text("U+202E")
    console.section("Body").get_by_role("link", name="Text").click()
    console.page.reload()
    expect(console.section("Body").locator("pre")).to_have_text(payload)
    expect(console.open(f"{SUBSCRIPTION}/dead/1").section("Body")).to_contain_text("00000000 ff 00 41 42 ..AB")

    console.open("topics/orders").press("Edit")
    console.fill("Max messages", str(2**53 + 1))
    console.confirm("Save")
    assert api.ok("GET", ORDERS)["config"].items() >= {"max_messages": 2**53 + 1, "max_bytes": 2**64 - 1}.items()


def test_a_group_of_dead_letters_is_exported_purged_or_redriven_at_a_rate(broker, tab):
    api = Api(broker).with_billing()
    fail(api, *["timeout"] * 40, *["bad address"] * 3, "")
    console = tab(broker).open(f"{SUBSCRIPTION}/dead")
    expect(console.rows("By error")).to_contain_text(
        [re.compile("timeout.*40"), re.compile("bad address.*3"), "no error"]
    )
    expect(console.rows("Dead letters")).to_have_count(25)
    console.section("Dead letters").get_by_role("link", name="Next").click()
    expect(console.rows("Dead letters")).to_have_count(19)
    console.section("By error").get_by_role("link", name="(no error text)").click()
    expect(console.rows("Dead letters")).to_have_count(1)

    console.section("By error").get_by_role("link", name="Reason and code").click()
    expect(console.rows("By error")).to_have_text([re.compile("timeout.*rejected.*44")])
    console.section("By error").get_by_role("link", name="Error", exact=True).click()

    console.section("By error").get_by_role("link", name="bad address").click()
    expect(console.rows("Dead letters")).to_have_count(3)
    console.press("Export")
    with console.page.expect_download() as download:
        console.confirm("Export")
    assert [json.loads(line)["offset"] for line in download.value.path().read_text().splitlines()] == [40, 41, 42]

    console.press("Purge all matches")
    expect(console.dialog).to_contain_text("3 dead letters will be deleted")
    fail(api, "bad address")
    console.confirm("Purge 3 dead letters")
    expect(console.rows("Bulk actions")).to_contain_text(["Finished"])
    await_counts(api, dead=42)

    console.rows("By error").filter(has_text="timeout").get_by_role("button", name="Redrive").click()
    console.fill("Rate", "1")
    expect(console.dialog).to_contain_text("takes about 40s")
    console.confirm("Redrive 40 dead letters")
    expect(console.section("Bulk actions").get_by_role("progressbar")).to_be_visible()
    console.press("Stop")
    console.confirm("Stop it")
    job = api.ok("GET", "/v1/jobs")[-1]
    assert (job["state"], job["rate_per_s"], job["selection"]["error"]) == ("cancelled", 1, "timeout")


def test_one_message_is_found_and_all_matches_are_changed(broker, tab):
    api = Api(broker).with_billing()
    fail(api, *["timeout"] * 3, *["overloaded"] * 4, outcome="nack", delay="1h")
    console = tab(broker).open(f"{SUBSCRIPTION}/messages?state=retrying")
    console.search("Search key, headers and body", '"order": 1')
    expect(console.rows("Messages")).to_have_count(1)
    console.rows("Messages").get_by_role("link").click()
    expect(console.main.locator(".notice")).to_contain_text("Its retry is due in")
    console.press("Run now")
    console.confirm("Run 1 message")
    await_counts(api, ready=1)

    console.open(f"{SUBSCRIPTION}/messages").search("Error contains", "overloaded")
    expect(console.rows("Messages")).to_have_count(4)
    console.main.get_by_label("Select message 6").check()
    console.press("Dead-letter selected")
    console.confirm("Dead-letter 1 message")
    console.press("Cancel all matches")
    console.confirm("Cancel 3 messages")
    await_counts(api, backlog=3, dead=1)


@pytest.mark.parametrize(
    ("page", "title", "action", "verb"),
    [("dead", "Dead letters", "purge", "Purge"), ("messages", "Messages", "cancel", "Cancel")],
)
def test_ticked_rows_stay_ticked_when_a_job_renews_the_list(broker, tab, page, title, action, verb):
    api = Api(broker).with_billing()
    failure = {"outcome": "nack", "delay": "1h"} if page == "messages" else {}
    fail(api, "timeout", "timeout", "overloaded", **failure)
    console = tab(broker).open(f"{SUBSCRIPTION}/{page}")
    console.main.get_by_label("Select message 1").check()
    jobs = f"{BILLING}/dead/jobs" if page == "dead" else f"{BILLING}/messages/jobs"
    api.ok("POST", jobs, {"action": action, "error_contains": "overloaded"})
    expect(console.rows(title)).to_have_count(2)
    assert console.main.get_by_label("Select message 1").is_checked()
    console.press(f"{verb} selected")
    expect(console.dialog).to_contain_text("Message 1 of orders/billing.")


def test_an_edited_copy_keeps_the_parts_that_were_not_touched(broker, tab):
    api = Api(broker).with_billing()
    original = {"payload": "typo", "key_base64": "/Q==", "headers": {"lines": "a\r\nb", "raw_base64": "/g=="}}
    api.ok("POST", f"{ORDERS}/messages/batch", [original, original])
    api.settle(api.take()[0], "reject")
    console = tab(broker)
    for path, text in [("dead/0", "from the dead letter"), ("messages/1", "from the message")]:
        console.open(f"{SUBSCRIPTION}/{path}")
        expect(console.page).to_have_title(re.compile(f" {path[-1]} of"))
        console.press("Send an edited copy")
        console.fill("Body", text)
        if path == "messages/1":
            console.dialog.get_by_label("cancel the original").check()
        console.confirm("Send copy")
    await_counts(api, backlog=2, dead=0)
    for copy, text in zip(api.take(count=2), ["from the dead letter", "from the message"], strict=True):
        assert (copy["payload"], copy["key_base64"]) == (text, "/Q==")
        assert copy["headers"].items() >= original["headers"].items()


def test_a_message_with_an_idempotency_key_is_sent_once(broker, tab):
    api = Api(broker).with_billing()
    console = tab(broker).open("topics/orders")
    for body in ("first", "repeat", "command"):
        console.press("Send a message")
        console.fill("Body", body)
        console.fill("Idempotency key", "order 7")
        if body == "command":
            console.run_command()
        else:
            console.confirm("Send")
        if body == "repeat":
            expect(console.page.get_by_text("Sent nothing: message 0 has claimed")).to_be_visible()
    assert [one["payload"] for one in api.take(count=3)] == ["first"]


def test_a_subscription_is_created_paused_edited_and_moved(broker, tab):
    api = Api(broker)
    console = tab(broker).open()
    console.press("New topic")
    console.fill("Name", "orders")
    console.confirm("Create")
    console.press("Send a message")
    console.fill("Body", "hello")
    console.fill("Headers", "no equals sign")
    console.dialog.get_by_role("button", name="Send").click()
    expect(console.dialog).to_contain_text("must have the form NAME=VALUE")
    console.fill("Headers", "source=console")
    console.confirm("Send")
    console.press("New subscription")
    console.fill("Name", "billing")
    console.confirm("Create")
    expect(console.main.locator(".notice")).to_contain_text("it has no consumers, with 1 ready message")

    console.press("Pause")
    console.confirm("Pause")
    expect(console.main.locator(".notice")).to_contain_text("the subscription is paused")
    console.press("Resume")
    console.confirm("Resume")

    console.press("Edit")
    console.fill("Or a list of waits", "10s,1m")
    console.fill("Max attempts", "4")
    console.fill("Max age", "1 week")
    console.fill("Rate limit", "100 per minute")
    api.ok("PATCH", BILLING, {"jitter": "none"})
    console.confirm("Save")
    expect(console.rows("Retry schedule")).to_have_text(["210s10s", "31m1m 10s", "41m2m 10s"])
    edited = api.ok("GET", BILLING)
    assert (edited["config"]["max_age_ms"], edited["rules"]["rate_per_hour"]) == (7 * 86_400_000, 6_000)

    console.press("Edit")
    for label, text in {"Or a list of waits": "", "Max age": "", "Rate limit": "", "Max attempts": "200"}.items():
        console.fill(label, text)
    console.fill("Max deliveries", "50")
    expect(console.dialog).to_contain_text("allows only 50 of the 200 attempts")
    console.confirm("Save")
    edited = api.ok("GET", BILLING)
    assert (edited["config"]["max_age_ms"], edited["rules"]["rate_per_hour"]) == (None, None)
    assert edited["config"]["backoff"]["exponential"]["initial_ms"] == 1_000

    console.press("Replay")
    console.fill("From", "latest")
    expect(console.dialog).to_contain_text("Starts at offset 1. No message is lost.")
    console.confirm("Replay")
    await_counts(api, backlog=1)

    console.press("Seek")
    console.fill("Position", "latest")
    expect(console.dialog).to_contain_text("Moves from offset 0 to 1. Skips 1 unfinished message.")
    await_counts(api, backlog=1, paused=False)
    console.confirm("Seek")
    await_counts(api, backlog=0)


def test_an_ordered_subscription_lists_its_blocked_keys(broker, tab):
    api = Api(broker)
    api.ok("PUT", ORDERS)
    api.ok("POST", f"{ORDERS}/messages/batch", [{"key": key, "payload": "x"} for key in [MARKUP, MARKUP, "b", "no"]])
    console = tab(broker).open("topics/orders")
    console.press("New subscription")
    console.fill("Name", "billing")
    console.dialog.get_by_label("Order", exact=True).select_option("key")
    console.dialog.get_by_label("After a dead letter", exact=True).select_option("block")
    console.fill("Filter", "@key!=no\n")
    console.confirm("Create")
    for text in ("by key; a dead letter blocks its key", "@key!=no", re.compile(r"Filtered since .*:\d\d\D*1")):
        expect(console.section("Settings")).to_contain_text(text)
    api.settle(api.take(wait="20s")[0], "nack", delay="1h")

    console.main.get_by_role("link", name="Keys 2").click()
    expect(console.rows("Keys")).to_have_count(2)
    console.main.get_by_role("link", name="Blocked").click()
    expect(console.rows("Keys")).to_have_text([re.compile(f"{re.escape(MARKUP)}Retrying20offset 0")])
    console.rows("Keys").get_by_role("link", name="offset 0").click()
    expect(console.page).to_have_url(re.compile("messages/0$"))


def test_fairness_priorities_and_the_filter_are_edited_by_the_form_or_its_command(broker, tab):
    api = Api(broker).with_billing()
    api.publish("a")
    console = tab(broker).open(SUBSCRIPTION)
    console.press("Edit")
    for label in ("Fair sharing", "Priorities"):
        console.dialog.get_by_label(label, exact=True).select_option("true")
    console.fill("Filter", "!a\nb!=1,2")
    console.confirm("Save")
    expect(console.rows("Priorities")).to_have_text(["41"])
    assert {"fair": True, "filter": ["!a", "b!=1,2"]}.items() <= api.ok("GET", BILLING)["rules"].items()

    console.press("Edit")
    console.dialog.get_by_label("Fair sharing", exact=True).select_option("false")
    console.fill("Filter", "")
    console.run_command()
    assert {"fair": None, "priorities": True, "filter": None}.items() <= api.ok("GET", BILLING)["rules"].items()


def test_the_commands_that_dialogs_show_do_the_same(broker, tab):
    api = Api(broker).with_billing()
    awkward = '-it\'s $(touch injected)\n\x1b[2J "é"!'
    fail(api, awkward, awkward, "other", "other")
    fail(api, "busy", "busy", outcome="nack", delay="1h")
    console = tab(broker).open(f"{SUBSCRIPTION}/dead")
    console.rows("By error").filter(has_text="injected").get_by_role("button", name="Redrive").click()
    console.run_command()
    await_counts(api, dead=2, ready=2)
    assert not (broker.data.parent / "injected").exists()
    console.press("Export")
    console.run_command()
    assert len((broker.data.parent / "orders.billing.dead.jsonl").read_text().splitlines()) == 2

    console.open(f"{SUBSCRIPTION}/dead/2").press("Send an edited copy")
    console.fill("Body", awkward)
    console.fill("Headers", "a=1")
    console.run_command()
    await_counts(api, dead=1, ready=3)

    console.open(f"{SUBSCRIPTION}/messages?state=retrying&error_contains=busy").press("Reschedule all matches")
    console.run_command()
    console.press("Cancel all matches")
    console.run_command()
    await_counts(api, scheduled=0)

    console.press("Edit")
    for label, text in {"First wait": "3s", "Rate limit": "20/m", "Open the breaker at codes": "69, 75"}.items():
        console.fill(label, text)
    console.run_command()
    edited = api.ok("GET", BILLING)
    assert edited["config"]["backoff"]["exponential"]["initial_ms"] == 3000
    assert (edited["rules"]["rate_per_hour"], edited["rules"]["breaker_codes"]) == (1200, [69, 75])

    console.open("topics/orders").press("Send a message")
    console.fill("Body", awkward)
    console.run_command()
    sent = api.ok("GET", f"{ORDERS}/messages?from=6")["messages"]
    assert [(one["payload"], one["headers"].get("a")) for one in sent] == [(awkward, "1"), (awkward, None)]


def test_the_keyboard_alone_redrives_and_polling_keeps_the_focus(broker, tab):
    api = Api(broker).with_billing()
    fail(api, "no such customer")
    console = tab(broker).open()
    keyboard, focused = console.page.keyboard, console.page.locator(":focus")

    def tab_to(text):
        for _ in range(30):
            keyboard.press("Tab")
            if console.page.evaluate("document.activeElement.textContent") == text:
                return
        pytest.fail(f"Tab does not reach {text!r}")

    expect(console.section("Subscriptions")).to_be_visible()
    keyboard.press("g")
    keyboard.type("bill")
    keyboard.press("Enter")
    expect(console.section("Topics and subscriptions")).to_be_visible()
    tab_to("orders/billing")
    keyboard.press("Enter")
    expect(console.section("Retry schedule")).to_be_visible()
    tab_to("Dead letters 1")
    keyboard.press("Enter")
    expect(console.section("By error")).to_be_visible()

    keyboard.press("/")
    keyboard.type("half typed")
    fail(api, "no such customer")
    expect(console.main.get_by_role("link", name="Dead letters 2")).to_be_visible()
    expect(focused).to_have_value("half typed")
    focused.fill("")

    tab_to("Purge all")
    keyboard.press("Enter")
    expect(focused).to_have_text("Close")
    keyboard.press("Escape")
    expect(focused).to_have_text("Purge all")
    keyboard.press("Shift+Tab")
    keyboard.press("Enter")
    expect(console.dialog.get_by_role("button", name="Redrive 2 dead letters")).to_be_enabled()
    tab_to("Redrive 2 dead letters")
    keyboard.press("Enter")
    await_counts(api, dead=0, ready=2)


def test_pages_fit_a_phone_and_follow_its_theme(broker, tab):
    api = Api(broker).with_billing()
    api.ok("PUT", f"{ORDERS}/subscriptions/{'long' * 40}")
    fail(api, "x" * 1000)
    console = tab(broker, viewport={"width": 360, "height": 740}, color_scheme="dark")
    for path, title in {
        "": "Subscriptions",
        "topics/orders": "Stored messages",
        SUBSCRIPTION: "Retry schedule",
        f"{SUBSCRIPTION}/dead": "By error",
        "find?q=order": "Message 0 of orders",
        f"{SUBSCRIPTION}/dead/0?view=hex": "Timeline",
    }.items():
        expect(console.open(path).section(title)).to_be_visible()
        assert console.page.evaluate("document.documentElement.scrollWidth") == 360, path
    expect(console.page.locator("body")).to_have_css("background-color", "rgb(13, 18, 21)")
    console.page.get_by_label("Theme").select_option("Light")
    console.page.reload()
    expect(console.page.locator("body")).to_have_css("background-color", "rgb(245, 247, 248)")


def test_a_follower_serves_the_console_and_reports_a_lost_member(cluster, tab):
    follower, other = cluster.followers()
    api = Api(follower).with_billing()
    fail(api, "no such customer")
    console = tab(follower).open(f"{SUBSCRIPTION}/dead", token=follower.token)
    console.press("Redrive all")
    console.confirm("Redrive 1 dead letter")
    await_counts(api, dead=0, ready=1)

    expect(console.open("cluster").rows("Members")).to_have_count(3)
    other.kill()
    expect(console.rows("Members").filter(has_text=other.listen)).to_contain_text("Unreachable")
    expect(console.open().section("Needs attention")).to_contain_text(other.listen)


def test_a_schedule_is_created_edited_run_paused_and_deleted(tab, broker):
    api = Api(broker).with_billing()
    console = tab(broker).open("schedules")
    console.press("New schedule")
    for label, text in [("Name", "report"), ("Topic", "orders"), ("When", "0 9 * *"), ("Body", MARKUP)]:
        console.fill(label, text)
    console.dialog.get_by_role("button", name="Create").click()
    expect(console.dialog).to_contain_text("needs 5 fields")
    console.fill("When", "0 9 29 2 *")
    console.fill("Time zone", "Asia/Tokyo")
    console.confirm("Create")
    expect(console.rows("Next occurrences")).to_have_count(5)
    expect(console.rows("Next occurrences").first).to_contain_text(re.compile("February 29.*9:00:00"))
    expect(console.section("Body")).to_contain_text(MARKUP)

    console.press("Edit")
    console.fill("When", "90d")
    console.fill("Headers", "a=b")
    console.run_command()
    expect(console.section("Settings")).to_contain_text("every 90d")
    console.press("Edit")
    console.fill("Key", "k")
    console.confirm("Save")
    console.press("Run now")
    console.confirm("Publish 1 message")
    (message,) = api.take()
    assert (message["payload"], message["key"], message["headers"]["a"]) == (MARKUP, "k", "b")

    console.press("Pause")
    console.confirm("Pause")
    console.open("topics/orders").main.get_by_role("link", name="Schedules").click()
    expect(console.rows("Schedules of orders")).to_contain_text("Paused")
    console.main.get_by_role("link", name="report").click()
    console.press("Delete schedule")
    console.confirm("Delete 1 schedule")
    expect(console.main).to_contain_text("No schedules yet")
