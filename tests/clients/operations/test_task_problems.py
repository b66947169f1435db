"""Checks that the overview, `status`, `doctor` and the metrics report the same problems of subscriptions and tasks."""

import json
import re
from collections.abc import Callable
from typing import Any

import pytest
import requests

from harness import Broker, Cluster, wait_until
from http_support import BILLING, Api, metric
from test_runbooks import Runbook

TASKS = "/v1/topics/tasks"
RUN = f"{TASKS}/subscriptions/run"
QUEUE = {"topic": "tasks", "subscription": "run"}
LABELS = 'topic="tasks",subscription="run"'
AWKWARD = "-a \"b\" \\ '$(touch made)'"
Problems = set[tuple[str, str | None]]


class Shop:
    """The queue `tasks`, and a worker that speaks plain HTTP. Without `tasks`, it does not register."""

    def __init__(self, broker: Broker, *tasks: str) -> None:
        self.broker, self.api, self.tasks = broker, Api(broker), tasks
        self.api.ok("PUT", TASKS, {})
        self.api.ok("PUT", RUN, {"max_attempts": 65535})
        self.register()

    def register(self) -> None:
        if self.tasks:
            policies = [{"task": task, "max_attempts": 50, "breaker_codes": [69]} for task in self.tasks]
            worker = {"worker": "w", "consumer": "w", "subscriptions": [QUEUE | {"slots": 16, "tasks": policies}]}
            assert self.api.ok("POST", "/v1/workers", worker)["subscriptions"][0]["registered"]

    def send(self, *tasks: str) -> None:
        jobs = [{"payload": "{}", "headers": {"millpond-task": task}} for task in tasks]
        self.api.ok("POST", f"{TASKS}/messages/batch", jobs)

    def run(self, task: str, /, outcome: str, **fields: Any) -> None:
        """Sends a job, takes it and settles it."""
        self.send(task)
        take = {"consumer": "w", "wait": "10s", "subscriptions": [QUEUE | {"count": 1}]}
        taken = self.api.ok("POST", "/v1/take", take | ({"registered_as": "w"} if self.tasks else {}))
        [message] = taken["subscriptions"][0]["messages"]
        assert message["headers"]["millpond-task"] == task
        self.api.ok(
            "POST",
            "/v1/settle",
            {"settlements": [QUEUE | {"receipt": message["receipt"], "outcome": outcome} | fields]},
        )

    def advance(self, seconds: int) -> None:
        """Moves the clock, while the worker stays alive."""
        for _ in range(0, seconds, 4):
            self.api.ok("POST", "/v1/clock/advance", {"by": "4s"})
            self.register()

    def pause(self, task: str) -> None:
        self.api.ok("POST", f"{RUN}/tasks/control", {"task": task, "paused": True})

    def problems(self) -> Problems:
        """Returns the codes and tasks of the problems, after checking that every view has the same ones."""
        status = self.api.ok("GET", "/v1/status")
        listed = status["problems"]
        found = {(one["code"], one["task"]) for one in listed}
        assert self.broker.cli("status")["problems"] == listed
        # A health warning may come or go between the two requests.
        wait_until(lambda: self.printed_problems() == [one["text"] for one in listed])
        findings = [(one["code"], one["problem"]) for one in self.findings()]
        assert findings == [(one["code"], one["text"]) for one in listed]
        assert exported(self.broker) == found
        rows = self.api.ok("GET", "/v1/overview")["attention"]
        of_tasks = {(f"task_{one['kind']}", one["task"]) for row in rows for one in row["task_problems"]}
        assert of_tasks == {one for one in found if one[0].startswith("task_")}
        assert requests.get(f"http://{self.broker.http}/ready", timeout=30).text == "ready\n"
        return found

    def printed_problems(self) -> list[str]:
        remarks = self.api.ok("GET", "/v1/status")["remarks"]
        lines = self.broker.run("status").stdout.splitlines()
        return [line[2:] for line in lines if line.startswith("! ")][len(remarks) :]

    def findings(self) -> Any:
        findings = json.loads(self.broker.run("doctor", "--output", "json").stdout)["findings"]
        return [one for one in findings if one["code"] not in ("file_system", "clock_wrong", "socket_buffers_small")]


@pytest.fixture
def manual(start_broker: Callable[..., Broker]) -> Broker:
    return start_broker(args=["--manual-clock"])


def scrape(broker: Broker) -> str:
    return requests.get(f"http://{broker.http}/metrics", timeout=30).text


def exported(broker: Broker) -> Problems:
    """Returns the problems in the metrics, with the codes that `status` gives them."""
    text = scrape(broker)
    own = re.findall(r'^millpond_subscription_problem{.*,problem="(\w+)"} 1.0$', text, re.MULTILINE)
    of_tasks = re.findall(r'^millpond_task_problem{.*?,task=(".*"),problem="(\w+)"} 1.0$', text, re.MULTILINE)
    return {(code, None) for code in own} | {(f"task_{kind}", json.loads(task) or None) for task, kind in of_tasks}


def test_a_task_that_always_fails_is_named_although_another_succeeds(manual: Broker) -> None:
    shop = Shop(manual, "charge", "welcome")
    assert shop.problems() == set() and manual.run("doctor").stdout.endswith("all is well\n")
    for _ in range(6):
        shop.run("charge", "nack", reason="the card service is down", delay="1h")
        shop.run("welcome", "ack")
        shop.advance(4)
    assert shop.problems() == {("task_failing", "charge")}
    assert shop.api.ok("GET", f"{RUN}/activity")["problems"] == ["failing"]

    plain = manual.run("doctor")
    assert plain.returncode == 0 and "all is well" not in plain.stdout
    assert "`millpond task show charge --queue tasks/run`" in plain.stdout
    assert manual.run("doctor", "--strict").returncode == 1

    book = Runbook(manual, "troubleshooting.md", "A task is failing", TASK="charge")
    assert "the card service is down" in book.run("task show")
    book.run("task pause", "task resume")
    shop.run("charge", "ack")
    assert shop.problems() == set()


def test_jobs_that_fail_together_are_reported_during_a_long_backoff(manual: Broker) -> None:
    shop = Shop(manual, "charge")
    for _ in range(5):
        shop.run("charge", "nack", delay="1h")
    assert shop.problems() == set()
    shop.advance(64)
    assert shop.problems() == {("task_failing", "charge")}


def test_an_outage_and_a_death_are_listed_under_their_tasks_only(manual: Broker) -> None:
    shop = Shop(manual, "sync", "charge")
    shop.run("charge", "reject")
    for _ in range(5):
        shop.run("sync", "nack", code=69, reason="no route to host")
    assert shop.problems() == {("task_outage", "sync"), ("task_new_dead_letters", "charge")}
    activity = shop.api.ok("GET", f"{RUN}/activity")
    assert activity["problems"] == ["breaker_open", "new_dead_letters"]
    assert [one["task"] for one in activity["task_problems"]] == ["sync", "charge"]
    assert metric(manual, f'millpond_task_breaker_open{{{LABELS},task="sync"}}') == 1


def test_an_outage_by_the_rules_of_the_subscription_is_counted_there_but_listed_under_its_task(manual: Broker) -> None:
    shop = Shop(manual, "charge", "mail")
    manual.cli("subscription", "update", "tasks", "run", "--breaker-code", "75", "--max-in-flight", "1")
    for _ in range(5):
        shop.run("charge", "nack", code=75, delay="1h")
    assert shop.problems() == {("task_outage", "charge")}
    assert shop.api.ok("GET", RUN)["breaker"]["state"] == "open"

    shop.send("mail", "mail")
    assert len(shop.api.ok("POST", f"{RUN}/take", {"wait": "10s"})["messages"]) == 1
    assert shop.problems() == {("task_outage", "charge")}
    assert shop.api.ok("GET", RUN)["stalled"] == "max_in_flight messages are leased"


@pytest.mark.parametrize(("code", "openings"), [("69", 1), (None, 0)])
def test_a_subscription_with_a_breaker_counts_the_opening_of_a_tasks(
    manual: Broker, code: str | None, openings: int
) -> None:
    shop = Shop(manual, "charge")
    if code:
        manual.cli("subscription", "update", "tasks", "run", "--breaker-code", code)
    for _ in range(5):
        shop.run("charge", "nack", code=69, delay="1h")
    assert metric(manual, f'millpond_task_breaker_open{{{LABELS},task="charge"}}') == 1
    assert metric(manual, f"millpond_subscription_breaker_openings_total{{{LABELS}}}") == openings


def test_a_task_that_the_registered_workers_lack_is_named_until_one_has_it(manual: Broker) -> None:
    shop = Shop(manual, "welcome")
    shop.send("invoice")
    shop.run("welcome", "ack")
    shop.advance(12)
    assert shop.problems() == {("task_no_handler", "invoice")}
    assert [one["task"] for one in shop.api.ok("GET", f"{RUN}/activity")["waiting_tasks"]] == ["invoice"]
    assert metric(manual, f'millpond_task_jobs{{{LABELS},task="invoice",state="ready"}}') == 1
    shop.tasks += ("invoice",)
    shop.register()
    assert shop.problems() == set()


def test_a_task_that_an_older_worker_releases_is_named(manual: Broker) -> None:
    shop = Shop(manual)
    shop.run("invoice", "release", delay="10m", task="invoice", reason="this worker has no such task")
    assert shop.problems() == {("task_no_handler", "invoice")}
    assert "this worker has no such task" in manual.run("status").stdout


def test_the_jobs_of_a_paused_task_are_neither_stalled_nor_unserved(manual: Broker) -> None:
    shop = Shop(manual)
    shop.pause(AWKWARD)
    shop.send(AWKWARD, AWKWARD)
    wait_until(lambda: re.search(r'^millpond_task_jobs.*"ready"} 2$', scrape(manual), re.MULTILINE))
    assert shop.problems() == {("task_paused", AWKWARD)}
    assert shop.api.ok("GET", RUN)["stalled"] is None and metric(manual, f"millpond_stalled{{{LABELS}}}") == 0
    assert manual.run("doctor", "--strict").returncode == 0

    shop.send("welcome")
    assert shop.problems() == {("task_paused", AWKWARD), ("no_consumers", None)}

    # The remedy works as printed, and the shell takes the name as text.
    book = Runbook(manual, "troubleshooting.md", "A task is failing")
    book.commands = re.findall("`(.*)`", shop.findings()[-1]["remedy"])
    book.run("task resume")
    assert shop.problems() == {("no_consumers", None)} and not (book.directory / "made").exists()


def test_a_name_cannot_forge_a_line_of_the_output(manual: Broker) -> None:
    Shop(manual).pause("a\n! forged\x1b[2J")
    for command in ("status", "doctor"):
        text = manual.run(command).stdout
        assert 'task "a ! forged [2J" of tasks/run' in text and "\x1b" not in text and "\n! forged" not in text
    assert f'millpond_task_paused{{{LABELS},task="a\\n! forged\x1b[2J"}} 1\n' in scrape(manual)


def test_a_remedy_names_a_task_with_control_characters_exactly(manual: Broker) -> None:
    shop = Shop(manual)
    shop.pause("a\tb\x1b")
    [finding] = shop.findings()
    assert finding["remedy"] == r"to start its jobs, run `millpond task resume $'a\tb\x1b' --queue tasks/run`"


def test_the_problems_of_a_subscription_without_tasks_are_in_the_same_list(manual: Broker) -> None:
    shop = Shop(manual)
    api = Api(manual).with_billing()
    api.publish("a", "b")
    api.settle(api.take(count=1)[0], "reject")
    api.ok("POST", f"{BILLING}/pause")
    assert shop.problems() == {("new_dead_letters", None), ("paused", None)}
    assert "! orders/billing is stalled: the subscription is paused" in manual.run("status").stdout
    api.ok("POST", f"{BILLING}/resume")
    api.ok("POST", "/v1/clock/advance", {"by": "61m"})
    assert shop.problems() == {("dead_letters", None), ("late", None), ("no_consumers", None)}


def test_the_figures_of_each_task_are_exported(manual: Broker) -> None:
    shop = Shop(manual, "charge", "welcome")
    for outcome in ("ack", "ack", "reject"):
        shop.run("charge", outcome)
    shop.run("charge", "nack", delay="1h")
    shop.send("charge")
    shop.advance(4)
    lines = re.findall(rf'^millpond_task_(\w+){{{LABELS},task="charge"(?:,state="(\w+)")?}} (.*)', scrape(manual), re.M)
    figures = {state or name: float(value) for name, state, value in lines}
    assert figures.pop("last_success_timestamp_seconds") > 1e9
    assert figures.pop("wait_seconds_sum") < 1 and figures.pop("run_seconds_sum") < 1
    assert 3 <= figures.pop("oldest_ready_age_seconds") <= 5
    assert figures == {
        **{"ready": 1, "running": 0, "delayed": 0, "retrying": 1, "dead": 1},
        **{"acked_total": 2, "failed_total": 2, "dead_total": 1, "run_seconds_count": 4, "wait_seconds_count": 4},
        **{"paused": 0, "breaker_open": 0, "workers": 1},
    }
    assert f'last_success_timestamp_seconds{{{LABELS},task="welcome"}}' not in scrape(manual)


def test_the_lists_of_a_thousand_missing_tasks_are_bounded(manual: Broker) -> None:
    shop = Shop(manual, "welcome")
    shop.run("welcome", "ack")
    shop.send(*(f"{number:0200}" for number in range(999)))
    shop.advance(12)
    wait_until(lambda: len(exported(manual)) == 999)
    activity = shop.api.ok("GET", f"{RUN}/activity")
    assert len(activity["task_problems"]) == len(activity["waiting_tasks"]) == 100
    assert manual.cli("status")["problems_total"] == 999
    *named, rest = shop.findings()
    assert len(named) == 20 and rest["problem"].startswith("979 more")


def test_the_names_of_tasks_need_the_right_to_their_messages(secured: Broker) -> None:
    shop = Shop(secured, "secret_task")
    shop.run("secret_task", "reject", reason="secret error")
    for scope, expected in [("consume:tasks", ["secret_task"]), ("publish:tasks", [None]), ("read:other", [])]:
        token = shop.api.ok("PUT", f"/v1/tokens/{scope.split(':')[0]}", {"allow": [scope]})["token"]
        api = Api(secured, token)
        for status in (api.ok("GET", "/v1/status"), secured.cli("status", "--token", token)):
            assert [one["task"] for one in status["problems"]] == expected
            shown = json.dumps([status, api.ok("GET", "/v1/overview")])
            assert ("secret" in shown) == (expected == ["secret_task"])


def test_a_new_leader_reports_a_paused_task(cluster: Cluster) -> None:
    old = cluster.leader()
    Shop(old).pause("export")
    old.kill()
    leader = cluster.leader()
    assert [one["task"] for one in leader.cli("status")["problems"]] == ["export"]
    assert exported(leader) == {("task_paused", "export")}
