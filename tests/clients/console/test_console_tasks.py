"""Answers the questions of someone on call in the console, for an application with tasks."""

import re
from collections.abc import Callable
from typing import Literal
from urllib.parse import quote

import pytest
from playwright.sync_api import Locator, expect

from console_support import Console
from console_tasks import OUTAGE, RUN, TOPIC, Shop
from harness import Broker, wait_until
from http_support import Api

pytest_plugins = ["console_fixtures"]

Tab = Callable[..., Console]
NAMES = ["charge", "export", "mail", "report", "sync"]
AWKWARD = ['-<img src=x onerror=alert(1)> a/b?c#d%2F, "e" \\ $(touch injected)\n\'', "..", "é" * 100]


@pytest.fixture
def broker(start_broker: Callable[..., Broker]) -> Broker:
    return start_broker(args=["--manual-clock"])


def names(console: Console, section: str = "All tasks") -> Locator:
    return console.rows(section).locator(".task-name a")


def findings(console: Console) -> Locator:
    """The entries of "Needs attention" without the broker's own, which depend on this machine's disk."""
    entries = console.section("Needs attention").get_by_role("link")
    return entries.filter(has_not=console.page.locator(".subject:text-is('broker')"))


def follow(place: Locator, name: str) -> None:
    place.get_by_role("link", name=name, exact=True).click()


def bad_day(broker: Broker) -> Shop:
    """`report` is slow, `charge` has an outage, `sync` has a dead letter, `export` is paused and `mail` is running."""
    shop = Shop(broker, NAMES)
    shop.run("mail", "ack", 3)
    shop.run(None, "ack")
    shop.control("export", paused=True)
    shop.send("export", 2)
    shop.send("report")
    slow = shop.take()
    shop.advance("8s")
    shop.settle(slow, "ack")
    shop.run("sync", "reject", reason="no such contact")
    shop.send("mail")
    shop.take()
    shop.run("charge", "nack", 6, code=OUTAGE, reason="the bank is down")
    shop.advance("4s")
    return shop


def test_the_console_opens_on_the_tasks_and_finds_the_slow_the_failing_and_the_waiting(
    broker: Broker, tab: Tab
) -> None:
    shop = bad_day(broker)
    shop.api.with_billing().publish("unconsumed")
    console = tab(broker).open()
    expect(console.page).to_have_url(re.compile("#/tasks$"))
    expect(names(console)).to_have_text(["charge", "sync", "export", "mail", "report", "Other jobs"])
    expect(console.rows("All tasks").first).to_contain_text(re.compile("Outage.*for .*the bank is down"))
    expect(console.rows("All tasks").first.locator(".sparkline .red")).to_have_attribute("d", re.compile("^M"))
    expect(console.section("Needs attention")).to_contain_text(re.compile(r"charge \(outage\).*orders/billing"))
    for order, first in {"Slowest": "report", "Most failing": "charge", "Longest waiting": "export"}.items():
        follow(console.main, order)
        expect(names(console).first).to_have_text(first)
    console.search("Search tasks", "PORT")
    expect(names(console)).to_have_text(["export", "report"])

    follow(console.page.get_by_role("navigation", name="Sections"), "Overview")
    expect(findings(console).locator(".subject")).to_have_text(["charge", "sync", "export", "orders/billing"])
    findings(console).first.click()
    expect(console.section("Last failure")).to_contain_text(re.compile("the bank is down.*code 69.*Failing since"))
    expect(console.section("Limits and retries")).to_contain_text(re.compile("Attempts3,.*2h at first, and at most 4h"))
    expect(console.section("Alert on this task")).to_contain_text('task="charge"')
    follow(console.main, "Last day")
    expect(console.section("Attempts per hour")).to_contain_text("6 failed")
    console.press("End the outage now")
    console.confirm("Resume")
    assert shop.status("charge")["outage"] is None


def test_an_outage_by_the_rules_of_the_queue_holds_up_no_other_task(broker: Broker, tab: Tab) -> None:
    shop = Shop(broker, NAMES)
    broker.cli("subscription", "update", "tasks", "run", "--breaker-code", str(OUTAGE))
    shop.run("charge", "nack", 8, code=OUTAGE, reason="the bank is down")
    console = tab(broker).open("tasks/tasks/run/mail")
    expect(console.section("Limits and retries")).to_be_visible()
    expect(console.main).not_to_contain_text("Its whole queue is held up")
    follow(console.page.get_by_role("navigation", name="Sections"), "Overview")
    expect(findings(console).locator(".subject")).to_have_text(["charge"])


def test_a_task_whose_workers_are_all_dead_comes_first_and_can_be_alerted_on(broker: Broker, tab: Tab) -> None:
    shop = Shop(broker, NAMES)
    shop.run("charge", "reject")
    shop.send("mail")
    shop.api.ok("POST", "/v1/clock/advance", {"by": "20s"})
    console = tab(broker).open("tasks")
    expect(console.rows("All tasks").first).to_contain_text(re.compile("mail.*No workers"))
    follow(console.rows("All tasks").first, "mail")
    expect(console.main).to_contain_text("It has 1 ready job, but no live worker")
    expect(console.section("Alert on this task")).to_contain_text(re.compile(r'ready_age_seconds{.*"mail"} > 60'))


def test_an_outage_shows_its_cut_error_without_a_link_to_the_job(broker: Broker, tab: Tab) -> None:
    reason = "Error: no route" + "\n    at call (shop.js:1:1)" * 20
    Shop(broker, NAMES).run("sync", "nack", 6, code=OUTAGE, reason=reason)
    console = tab(broker).open("tasks")
    expect(console.rows("All tasks").first.locator(".failure")).to_have_text("Error: no route")
    follow(console.rows("All tasks").first, "sync")
    expect(console.section("Last failure").locator("pre")).to_have_text(reason[:256] + "…")
    expect(console.section("Last failure")).to_contain_text("Open the job")


def test_running_jobs_workers_and_schedules_lead_to_each_other(broker: Broker, tab: Tab) -> None:
    shop = Shop(broker, NAMES)
    for name, task in {"nightly": "report", "digest": "mail"}.items():
        schedule = {"topic": "tasks", "cron": "0 3 1 6 *", "payload": "{}", "headers": {"millpond-task": task}}
        shop.api.ok("PUT", f"/v1/schedules/{name}", schedule)
    shop.api.ok("POST", "/v1/schedules/nightly/run-now")
    shop.settle(shop.take(), "reject", reason="no rows")
    shop.send("mail")
    [job] = shop.take()
    shop.advance("7s")
    shop.register("web-2", "v42")

    console = tab(broker).open("tasks")
    follow(console.main, "Workers")
    expect(console.rows("Live workers")).to_contain_text([re.compile("web-1.*v41.*1 of 16"), re.compile("web-2.*v42")])
    console.rows("Live workers").first.get_by_text("5 tasks").click()
    expect(console.rows("Live workers").first.get_by_role("link", name="report")).to_be_visible()
    follow(console.rows("Live workers").first, "1 of 16")
    expect(console.rows("Running")).to_have_text([re.compile(rf"mail{job['id']}web-11 of 37(\.\d)?s")])
    follow(console.rows("Running"), job["id"])
    expect(console.section("Details")).to_contain_text(re.compile(f"TaskmailID{job['id']}.*Failures0 of 3"))
    follow(console.section("Details"), "mail")
    expect(console.rows("Running")).to_contain_text([job["id"]])
    expect(console.rows("Workers")).to_have_count(2)

    expect(console.open("tasks/tasks/run/report").rows("Schedules")).to_have_text(
        [re.compile("nightly.*Dead.*no rows")]
    )
    expect(console.open("schedules").rows("All schedules").last).to_contain_text(re.compile("nightly.*Dead.*no rows"))
    follow(console.main, "Dead")
    expect(console.main.get_by_role("heading", level=1)).to_have_text("Job of report")
    expect(console.section("Timeline")).to_contain_text("no rows")


def test_a_jobs_page_is_named_by_its_task_and_sits_under_it(broker: Broker, tab: Tab) -> None:
    shop = Shop(broker, NAMES)
    shop.api.ok("PUT", f"{TOPIC}/subscriptions/audit")
    jobs = {
        "Finished": shop.run("mail", "ack")[0],
        "Dead letters": shop.run("sync", "reject", reason="no such contact")[0],
        "Unfinished": shop.run("charge", "nack")[0],
    }
    [plain] = shop.run(None, "ack")
    console = tab(broker)
    trail = console.main.get_by_role("navigation", name="Breadcrumb")
    section = console.page.get_by_role("navigation", name="Sections").locator("[aria-current=page]")
    for listing, job in jobs.items():
        task = job["headers"]["millpond-task"]
        console.open(f"topics/tasks/run/messages/{job['offset']}")
        expect(console.main.get_by_role("heading", level=1)).to_have_text(f"Job of {task}")
        expect(console.page).to_have_title(f"Job of {task} · Millpond")
        expect(console.main.locator(".page-header")).to_contain_text(job["id"])
        expect(console.section("Details")).to_contain_text(f"Offset{job['offset']}")
        expect(trail.get_by_role("link")).to_have_text(["Tasks", "tasks/run", task, listing])
        expect(section).to_have_text("Tasks")
        follow(trail, listing)
        expect(console.main.get_by_role("heading", level=1)).to_have_text(task)
        expect(console.main.locator(".job-id")).to_have_text([job["id"]])

    # Neither a message without a task, nor a job in a subscription that runs no tasks, has a task's page above it.
    for name, offset in ("run", plain["offset"]), ("audit", 0):
        console.open(f"topics/tasks/{name}/messages/{offset}")
        expect(console.main.get_by_role("heading", level=1)).to_have_text(f"Message {offset}")
        expect(section).to_have_text("Topics")

    shop.api.ok("DELETE", f"{TOPIC}/subscriptions/audit")
    console.find(jobs["Dead letters"]["id"])
    follow(console.section("Job of sync, at offset 1 of tasks"), "Open")
    expect(console.main.get_by_role("heading", level=1)).to_have_text("Job of sync")
    assert console.accessibility_faults() == []
    console.press("Redrive")
    console.dialog.get_by_role("button", name="Redrive").click()
    expect(console.main.get_by_role("heading", level=1)).to_have_text("sync")


def test_a_task_is_paused_limited_and_retried_without_touching_another(broker: Broker, tab: Tab) -> None:
    shop = Shop(broker, NAMES, rate="100/s", max_in_flight=8)
    for task in ("charge", "mail"):
        shop.run(task, "reject", 2, reason=f"{task} was refused")
        shop.run(task, "nack")
    console = tab(broker).open("tasks/tasks/run/charge")
    console.press("Pause")
    console.confirm("Pause")
    expect(console.main.locator(".title")).to_contain_text("Paused")

    console.press("Limit")
    console.fill("Rate", "often")
    console.dialog.get_by_role("button", name="Save").click()
    expect(console.dialog.locator(".notice.bad")).to_contain_text("often")
    console.fill("Rate", "5/m")
    console.confirm("Save")
    expect(console.section("Limits and retries")).to_contain_text(re.compile("Rate5/m.*set by an operator"))
    assert shop.status("charge")["overridden"] == ["rate"]
    console.press("Limit")
    console.fill("Max running at once", "")
    console.confirm("Save")
    assert shop.status("charge")["max_in_flight"] is None
    console.press("Limit")
    console.fill("Outage errors are free for", "3d")
    console.confirm("Save")
    expect(console.section("Limits and retries")).to_contain_text("free for3d set by an operator")
    console.press("Reset limits")
    console.confirm("Reset")
    assert shop.status("charge").items() >= {"rate": "100/s", "max_in_flight": 8, "paused": True}.items()

    follow(console.main.get_by_role("navigation", name="Task"), "Dead letters")
    expect(console.rows("By error")).to_have_text([re.compile("charge was refused")])
    expect(console.main.get_by_role("button", name="Pause")).to_have_count(0)
    follow(console.main, "Summary")
    console.press("Retry failures")
    expect(console.dialog.get_by_role("button", name="Retry 2 jobs")).to_be_enabled()
    console.dialog.get_by_label("Also run the jobs").check()
    console.confirm("Retry 3 jobs")
    wait_until(lambda: shop.status("charge")["ready"] == 3)
    assert shop.status("mail").items() >= {"dead": 2, "retrying": 1, "paused": False, "rate": "100/s"}.items()
    console.press("Resume")
    console.confirm("Resume")
    shop.advance("1s")
    assert len(shop.take(5)) == 3


def test_any_name_stays_text_in_pages_links_and_commands(broker: Broker, tab: Tab) -> None:
    shop = Shop(broker, AWKWARD)
    jobs = {
        name: {outcome: shop.run(name, outcome)[0]["id"] for outcome in ("ack", "reject", "nack")} for name in AWKWARD
    }
    console = tab(broker, viewport={"width": 360, "height": 740})
    for name in AWKWARD:
        expect(names(console.open("tasks"))).to_have_count(3)
        assert console.page.evaluate("document.documentElement.scrollWidth") == 360
        names(console).get_by_text(name, exact=True).click()
        for label, section, outcomes in [
            ("Unfinished", "Messages", ["nack"]),
            ("Finished", "Finished messages", ["reject", "ack"]),
            ("Dead letters", "Dead letters", ["reject"]),
        ]:
            follow(console.main.get_by_role("navigation", name="Task"), label)
            expect(console.rows(section).locator(".job-id")).to_have_text([jobs[name][one] for one in outcomes])
            expect(console.rows(section).locator(".job-task").first).to_have_text(name)
            expect(console.main.locator("img")).to_have_count(0)
            assert console.page.evaluate("document.documentElement.scrollWidth") == 360, label

    name = AWKWARD[0]
    console.open(f"tasks/tasks/run/{quote(name, safe='')}").press("Pause")
    console.run_command()
    console.press("Limit")
    for label, text in {"Rate": "3/s", "Burst": "7", "Max running at once": "2"}.items():
        console.fill(label, text)
    console.run_command()
    assert shop.status(name).items() >= {"paused": True, "rate": "3/s", "burst": 7, "max_in_flight": 2}.items()
    console.press("Retry failures")
    console.dialog.get_by_label("Also run the jobs").check()
    expect(console.dialog).to_contain_text("--waiting")
    console.run_command()
    for button in ("Reset limits", "Resume"):
        console.press(button)
        console.run_command()
    assert shop.status(name).items() >= {"paused": False, "rate": None, "ready": 2, "dead": 0}.items()
    assert shop.status("..")["dead"] == 1
    assert not (broker.data.parent / "injected").exists()


def test_a_thousand_tasks_are_paged_and_searched_with_the_troubled_one_first(broker: Broker, tab: Tab) -> None:
    shop = Shop(broker, [f"task_{number}" for number in range(1_000)])
    shop.run("task_999", "reject")
    console = tab(broker)
    with_points: list[str] = []
    console.page.on("request", lambda request: with_points.extend(re.findall(r"task=(\w+).*points", request.url)))
    expect(names(console.open("tasks"))).to_have_text(["task_999", *(f"task_{number}" for number in range(49))])
    follow(console.section("All tasks"), "Next")
    expect(console.section("All tasks")).to_contain_text("51 to 100 of 1,000")
    assert with_points == ["task_999"]
    console.find("task_777")
    follow(console.section("Tasks"), "task_777")
    expect(console.page).to_have_title("task_777 · Millpond")


def test_no_page_promises_the_attempts_that_the_queue_has_for_old_workers(broker: Broker, tab: Tab) -> None:
    shop = Shop(broker, NAMES)
    shop.run("mail", "nack")
    console = tab(broker)
    requests: list[str] = []
    console.page.on("request", lambda request: requests.append(request.url))
    for path, text in {
        "topics/tasks/run": "Max attemptsset by each task",
        "topics/tasks/run/messages/0": "1 of its 3 attempts",
        "find?q=mail": "1 of its 3 attempts",
        "tasks/tasks/run/mail": "Attempts3",
    }.items():
        expect(console.open(path).main).to_contain_text(text)
        expect(console.main).not_to_contain_text(re.compile("65,?535"))
    assert not [url for url in requests if f"{RUN}/tasks" in url]
    shop.api.ok("PATCH", RUN, {"max_attempts": 2})
    expect(console.section("Limits and retries")).to_contain_text("Attempts2, the most that its queue allows")
    expect(console.open("tasks/tasks/run/absent").main).to_contain_text("knows no such task")


def test_each_token_gets_the_pages_that_it_may_see(start_broker: Callable[..., Broker], tab: Tab) -> None:
    broker = start_broker(tokens=True, args=["--manual-clock"])
    bad_day(broker)

    def signed_in(right: str) -> Console:
        return tab(broker).open(
            token=Api(broker).ok("PUT", f"/v1/tokens/{right}", {"allow": [f"{right}:tasks"]})["token"]
        )

    for right in ("read", "consume"):
        console = signed_in(right)
        follow(console.section("All tasks"), "sync")
        expect(console.section("Last failure")).to_contain_text("no such contact")
        assert set(console.main.get_by_role("button").all_inner_texts()) == {"Copy", "List"}
        expect(console.main.get_by_role("link", name="See the dead letters")).to_have_count(int(right == "read"))

    console = signed_in("publish")
    expect(console.section("Needs attention")).to_contain_text("Task outage")
    expect(console.main).not_to_contain_text("charge")
    for path in ("tasks", "workers", "tasks/tasks/run/charge"):
        expect(console.open(path).main).to_contain_text("needs the right to read or consume")


def test_a_token_for_one_queue_sees_and_changes_only_its_tasks(start_broker: Callable[..., Broker], tab: Tab) -> None:
    broker = start_broker(tokens=True, args=["--manual-clock"])
    shop = Shop(broker, ["charge"])
    shop.run("charge", "reject", reason="declined")
    shop.send("charge")
    [job] = shop.take()
    api = shop.api
    other = {"topic": "payroll", "subscription": "run", "slots": 1, "tasks": [{"task": "salaries"}]}
    api.ok("PUT", "/v1/topics/payroll")
    api.ok("PUT", "/v1/topics/payroll/subscriptions/run")
    worker = {"worker": "hr-1", "consumer": "hr-1", "uptime_ms": 0, "subscriptions": [other]}
    assert api.ok("POST", "/v1/workers", worker)["subscriptions"][0]["registered"]
    console = tab(broker).open(token=api.ok("PUT", "/v1/tokens/team", {"allow": ["admin:tasks"]})["token"])

    for path, text in {
        "tasks": "charge",
        "workers": "web-1",
        "running": job["id"],
        "overview": "tasks/run",
        "tasks/tasks/run/charge": "declined",
        "topics/tasks/run/messages?task=charge&state=leased": "state running",
        "topics/tasks/run/messages/1": "Running",
        "topics/tasks/run/finished?task=charge": "declined",
        "topics/tasks/run/dead/0": "declined",
    }.items():
        expect(console.open(path).main).to_contain_text(text)
        expect(console.main).not_to_contain_text(re.compile("payroll|salaries|hr-1|Not allowed|In flight|leased"))
    expect(console.open("tasks/payroll/run/salaries").main).to_contain_text("needs the right to read or consume")

    console.open("tasks/tasks/run/charge").press("Remove finished jobs")
    console.confirm("Remove 1 job")
    wait_until(lambda: shop.api.ok("POST", "/v1/clock/advance", {"by": "1s"}) and shop.status("charge")["dead"] == 0)
    expect(console.section("Last failure")).to_contain_text("Its job has been removed")


def test_axe_finds_no_fault_on_the_pages_of_tasks(broker: Broker, tab: Tab) -> None:
    bad_day(broker)
    console = tab(broker)
    faults: dict[str, list[str]] = {}
    pages: list[tuple[str, str, Literal["light", "dark"]]] = [
        ("tasks", "the bank is down", "light"),
        ("tasks/tasks/run/charge", "Last failure", "dark"),
        ("tasks/tasks/run", "name no task", "light"),
        ("topics/tasks/run/dead?task=sync", "no such contact", "light"),
        ("running", "web-1", "dark"),
        ("workers", "v41", "light"),
    ]
    for path, text, scheme in pages:
        console.page.emulate_media(color_scheme=scheme)
        expect(console.open(path).main).to_contain_text(text)
        if found := console.accessibility_faults():
            faults[path] = found
    assert faults == {}


def test_a_job_that_keeps_failing_shows_its_error_and_is_given_up(broker: Broker, tab: Tab) -> None:
    shop = Shop(broker, NAMES)
    shop.run("charge", "nack", code=OUTAGE, reason="<b>no such host</b>")
    shop.run("charge", "ack")
    shop.advance("11m")
    console = tab(broker).open("tasks/tasks/run/charge")
    console.main.get_by_role("link", name="See the failing jobs").click()
    expect(console.main).to_contain_text("outage errors for 10m or more")
    console.main.get_by_role("link", name="0", exact=True).click()
    expect(console.section("Timeline")).to_contain_text(re.compile("1 outage error, at no cost.*<b>no such host</b>"))
    console.open("tasks/tasks/run/charge")
    console.press("Give them up")
    console.confirm("Give up 1 job")
    expect(console.main).to_contain_text("New dead letters")
    console.main.get_by_role("link", name="Open the job").click()
    expect(console.section("Timeline")).to_contain_text(re.compile("1 outage error.*Became a dead letter"))
