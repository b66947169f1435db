"""Counts jobs by task, and shows those that wait for a handler: over HTTP, on the command line and in the console."""

import json

from playwright.sync_api import expect

from http_support import Api

pytest_plugins = ["console_fixtures"]

TASKS = "/v1/topics/tasks"
RUN = f"{TASKS}/subscriptions/run"
AWKWARD = 'sales, "EMEA"'
ZEROS = dict.fromkeys(["ready", "leased", "delayed", "retrying", "dead", "no_handler"], 0)


def settle(api, task, outcome, fields=None):
    """Sends a job, takes it and settles it as a library's worker does. Returns its offset."""
    api.ok("POST", f"{TASKS}/messages/batch", [{"payload": "{}", "headers": {"millpond-task": task}}])
    [message] = api.ok("POST", f"{RUN}/take", {})["messages"]
    if outcome:
        item = {"topic": "tasks", "subscription": "run", "receipt": message["receipt"], "outcome": outcome}
        assert api.ok("POST", "/v1/settle", {"settlements": [item | (fields or {})]})["settled"] == 1
    return message["offset"]


def filled(broker):
    """Returns the API of a broker with jobs in every state. The one at offset 0 waits for a handler."""
    api = Api(broker)
    api.ok("PUT", TASKS, {})
    api.ok("PUT", RUN, {})
    settle(api, "invoice", "release", {"delay": "10m", "task": "invoice", "reason": "this worker has no task"})
    settle(api, "mail", "release", {"delay": "10m"})
    settle(api, "mail", "nack", {"delay": "10m"})
    settle(api, "mail", "ack")
    settle(api, AWKWARD, "reject")
    settle(api, "mail", None)
    later = {"payload": "{}", "headers": {"millpond-task": "invoice"}, "delay": "1h"}
    api.ok("POST", f"{TASKS}/messages/batch", [later, later | {"delay": 0}, {"payload": "no name"}])
    return api


def test_jobs_are_counted_by_task_and_state(broker):
    api = filled(broker)
    unfinished = [
        ZEROS | {"task": None, "ready": 1},
        ZEROS | {"task": "invoice", "ready": 1, "delayed": 2, "no_handler": 1},
        ZEROS | {"task": "mail", "leased": 1, "delayed": 1, "retrying": 1},
    ]
    dead = [ZEROS | {"task": AWKWARD, "dead": 1}]
    assert api.ok("GET", f"{RUN}/tasks") == {"tasks": unfinished, "next": None}
    assert api.ok("GET", f"{RUN}/tasks?from=8")["tasks"] == unfinished[:1]
    assert api.ok("GET", f"{RUN}/tasks?dead=true")["tasks"] == dead
    assert json.loads(broker.run("message", "tasks", "tasks", "--output", "json").stdout) == unfinished + dead
    assert broker.run("message", "tasks", "tasks").stdout.splitlines()[2].split() == ["invoice", *"102001"]
    api.refused(404, "GET", f"{TASKS}/subscriptions/missing/tasks")


def test_only_a_job_that_a_worker_cannot_run_waits_for_a_handler_and_only_while_that_is_reported(start_broker):
    api = filled(start_broker(args=["--manual-clock"]))

    def reasons(offset):
        return {one["code"]: one["text"] for one in api.ok("GET", f"{RUN}/messages/{offset}/explain")["reasons"]}

    assert '"invoice"' in reasons(0)["no_handler"] and "this worker has no task" in reasons(0)["no_handler"]
    # One was released by its own handler, and the other has not been tried yet.
    assert "no_handler" not in reasons(1) | reasons(6)
    stale = {"topic": "tasks", "subscription": "run", "receipt": "none", "outcome": "release", "task": "mail"}
    assert api.ok("POST", "/v1/settle", {"settlements": [stale]})["settled"] == 0
    [row] = api.ok("GET", "/v1/overview")["attention"]
    assert "no_handler" in row["problems"] and [one["task"] for one in row["waiting_tasks"]] == ["invoice"]

    api.ok("POST", "/v1/clock/advance", {"by": "11m"})
    assert "no_handler" not in reasons(0)
    assert "no_handler" not in api.ok("GET", f"{RUN}/activity")["problems"]


def test_the_names_of_tasks_need_the_right_to_their_messages(secured):
    api = filled(secured)
    sender, worker = (
        Api(secured, api.ok("PUT", f"/v1/tokens/{right}", {"allow": [f"{right}:tasks"]})["token"])
        for right in ("publish", "consume")
    )
    sender.refused(403, "GET", f"{RUN}/tasks")
    assert sender.ok("GET", f"{RUN}/activity")["waiting_tasks"] == []
    assert len(worker.ok("GET", f"{RUN}/tasks")["tasks"]) == 3
    worker.refused(403, "GET", f"{RUN}/tasks?dead=true")


def test_the_console_leads_from_a_missing_handler_to_its_queue(broker, tab):
    filled(broker)
    console = tab(broker).open()
    finding = console.section("Needs attention").get_by_role("link").filter(has_text="No handler")
    expect(finding.locator(".subject")).to_have_text("invoice")
    finding.click()
    expect(console.main.locator(".notice", has_text="invoice: this worker has no task")).to_be_visible()
    console.main.get_by_role("link", name="Messages").click()
    expect(console.rows("Messages").first).to_contain_text("No handler")
