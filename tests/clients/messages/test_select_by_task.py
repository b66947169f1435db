"""Selects one task's jobs among those of others. The tests of `queue` compare the index with a scan."""

import json
import subprocess
import tarfile
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import ANY

import millpond
import pytest

from harness import Broker, wait_until
from http_support import Api
from released_tasks import TASK_QUEUES
from sdk_support import Proxy

TASKS = "/v1/topics/tasks"
RUN = f"{TASKS}/subscriptions/run"
OTHERS = 600
COUNT_AND_LIST = """
    import { Millpond } from "millpond";
    const [queue, options] = [new Millpond({ api: process.argv[1] }).queue("tasks"), JSON.parse(process.argv[2])];
    const ids = [];
    for await (const job of queue.jobs(options)) ids.push(job.id);
    console.log(JSON.stringify([await queue.countJobs(options), ids.length]));
"""
in_both = pytest.mark.parametrize("language", ["python", "typescript"])


def send(api: Api, *tasks: str) -> None:
    api.ok("POST", f"{TASKS}/messages/batch", [{"payload": "{}", "headers": {"millpond-task": one}} for one in tasks])


def work(api: Api, outcome: str) -> None:
    while jobs := api.ok("POST", f"{RUN}/take", {"count": 1000})["messages"]:
        api.ok("POST", f"{RUN}/settle", [{"receipt": job["receipt"], "outcome": outcome} for job in jobs])


def counted_and_listed(language: str, url: str, **options: Any) -> list[int]:
    if language == "python":
        queue = millpond.App(url).queue("tasks")
        return [queue.count_jobs(**options), len(list(queue.jobs(**options)))]
    command = ["node", "--input-type=module", "--eval", COUNT_AND_LIST, url, json.dumps(options)]
    return list(json.loads(subprocess.check_output(command, cwd=Path(__file__).parents[1])))


def test_each_count_equals_its_list_and_no_other_task_is_examined(secured: Broker) -> None:
    api = Api(secured)
    api.ok("PUT", TASKS, {"history": "1d"})
    api.ok("PUT", RUN, {"task_order": "fair"})
    for outcome in ("ack", "reject", None):
        send(api, "report", *["mail"] * OTHERS, "report", "export")
        if outcome:
            work(api, outcome)
    secured.kill()
    secured.start()
    reader = Api(secured, Api(secured).ok("PUT", "/v1/tokens/reader", {"allow": ["read:tasks"]})["token"])
    found = reader.ok("GET", "/v1/messages?topic=tasks&filter=millpond-task=report")
    assert (len(found["messages"]), found["examined"]) == (6, 6)

    count = {"outcomes": ["acked"], "tasks": ["report", "export"]}
    assert reader.ok("POST", f"{RUN}/finished/count", count) == {"count": 3, "next": None, "finished_before": ANY}
    first = reader.ok("POST", f"{RUN}/finished/count", count | {"limit": 1})
    assert first == {"count": 1, "next": OTHERS + 1, "finished_before": ANY}
    assert reader.ok("POST", f"{RUN}/finished/count", count | {"finished_before": "2020-01-01T00:00:00Z"})["count"] == 0
    reader.refused(400, "POST", f"{RUN}/finished/count", {"outcomes": ["purged"]})
    for dead, state in (("true", "dead"), ("false", "ready")):
        [counted] = reader.ok("GET", f"{RUN}/tasks?dead={dead}&filter=millpond-task=report")["tasks"]
        assert (counted["task"], counted[state]) == ("report", 2)


def test_the_library_counts_and_lists_the_history_of_several_tasks(broker: Broker) -> None:
    api, queue = Api(broker), millpond.App(broker.url).queue("tasks")
    api.ok("PUT", TASKS, {"history": "1d"})
    api.ok("PUT", RUN, {"task_order": "fair"})
    send(api, "report", *["mail"] * OTHERS, "export", "report")
    work(api, "ack")
    both = ["export", "report"]
    assert [job.task for job in queue.jobs(task=both, state="succeeded")] == ["report", "export", "report"]
    assert [queue.count_jobs(task=task) for task in (both, "mail", "unknown", None)] == [3, OTHERS, 0, OTHERS + 3]
    assert queue.count_jobs(task="mail", state=["succeeded", "cancelled"], limit=7) == 7


@in_both
def test_any_number_of_names_can_be_counted_and_listed(broker: Broker, proxy: Proxy, language: str) -> None:
    api, names = Api(broker), [f"läßt {number}" for number in range(1001)]
    api.ok("PUT", TASKS, {"history": "1d"})
    api.ok("PUT", RUN, {})
    for outcome in ("ack", "reject", None):
        send(api, names[0], "mail", names[999], names[1000])
        if outcome:
            work(api, outcome)
    assert counted_and_listed(language, proxy.url, task=names, state=["succeeded", "dead", "ready"]) == [9, 9]
    assert [name for name, _ in proxy._bodies].count("finished") == 1


@in_both
def test_a_corrupt_finished_job_is_listed_under_its_task(broker: Broker, proxy: Proxy, language: str) -> None:
    def corrupt(forward: Callable[[], tuple[int, bytes]]) -> tuple[int, bytes]:
        page = json.loads(forward()[1])
        page["messages"][0] |= dict.fromkeys(("published_at", "key", "task", "headers", "payload"))
        return 200, json.dumps(page).encode()

    api = Api(broker)
    api.ok("PUT", TASKS, {"history": "1d"})
    api.ok("PUT", RUN, {})
    send(api, "report", "mail", "report")
    work(api, "ack")
    proxy.faults["finished"] = [corrupt]
    assert counted_and_listed(language, proxy.url, task="report", state="succeeded") == [2, 2]


def test_a_message_that_names_two_tasks_is_selected_as_without_the_index(broker: Broker) -> None:
    api = Api(broker)
    api.ok("PUT", TASKS, {"history": "1d"})
    api.ok("PUT", RUN, {})
    api.ok("POST", f"{TASKS}/messages?header=millpond-task=first&header=millpond-task=last", b"{}")
    names = ("first", "last")
    assert [len(api.ok("GET", f"{RUN}/messages?filter=millpond-task={one}")["messages"]) for one in names] == [1, 0]
    work(api, "ack")
    assert [len(api.ok("GET", f"{RUN}/finished?task={one}")["messages"]) for one in names] == [0, 1]
    counts = (api.ok("POST", f"{RUN}/finished/count", {"outcomes": ["acked"], "tasks": [one]}) for one in names)
    assert [one["count"] for one in counts] == [0, 1]


def test_the_jobs_of_an_earlier_release_are_indexed(tmp_path: Path) -> None:
    with tarfile.open(Path(__file__).parents[1] / "compat/released/data-0.4.0.tar.xz") as archive:
        archive.extractall(tmp_path)
    broker = Broker(tmp_path, args=["--manual-clock"])

    def check(queue: str) -> None:
        path = f"/v1/messages?topic={queue}&limit=1000"
        stored = api.ok("GET", path)["messages"]
        task = stored[0]["task"]
        own = [one["offset"] for one in stored if one["task"] == task]
        assert len(own) < len(stored)

        def reads_no_other() -> bool:
            found = api.ok("GET", f"{path}&filter=millpond-task={task}")
            assert [one["offset"] for one in found["messages"]] == own
            return bool(found["examined"] == len(own))

        wait_until(reads_no_other)

    try:
        broker.start()
        api = Api(broker)
        for queue in TASK_QUEUES:
            check(queue)
    finally:
        broker.kill()
