"""Workers that drain or are lost: in the list of workers, and as the cause of a job's failure."""

import sys
from collections.abc import Callable
from pathlib import Path

import millpond
import pytest

from celery_support import Site
from console_tasks import QUEUE, RUN, Shop
from harness import CLIENTS, Broker, wait_until
from http_support import Api
from sdk_support import Program, Programs, Proxy, environment

LOST = "the worker was lost while it ran the job: it was killed, frozen or disconnected"
NODE = {"NODE_PATH": str(CLIENTS / "node_modules")}

# A job runs until the file `go` exists.
PYTHON = """
import os, time, millpond

app = millpond.App()

@app.task(name="hold")
def hold():
    os.write(1, b'{"event": "start"}\\n')
    while not os.path.exists("go"):
        time.sleep(0.02)
"""
TYPESCRIPT = """
new (require("millpond").Millpond)().queue("tasks").task("hold").work(async () => {
  console.log(JSON.stringify({ event: "start" }));
  while (!require("fs").existsSync("go")) await require("timers/promises").setTimeout(20);
});
"""
LIST_DEAD_LETTERS = """
(async () => {
  const app = new (require("millpond").Millpond)();
  for await (const { history } of app.topic("tasks").deadLetters("run")) console.log(history.at(-1).cause);
})();
"""


@pytest.fixture
def manual(start_broker: Callable[..., Broker]) -> Broker:
    return start_broker(args=["--manual-clock"])


def listed(broker: Broker, **query: object) -> list[tuple[str, bool]]:
    return [(one["name"], one["draining"]) for one in Api(broker).ok("GET", "/v1/workers", params=query)["workers"]]


def lose_worker(shop: Shop, times: int) -> None:
    """Takes the only job again and again, and lets its lease run out."""
    take = {"consumer": "web-1", "registered_as": "web-1", "count": 1, "suspects": 1, "subscriptions": [QUEUE]}
    for _ in range(times):
        assert shop.api.ok("POST", "/v1/take", take)["subscriptions"]
        shop.advance("1m")


@pytest.mark.parametrize("limit", ["max_attempts", "max_deliveries"])
def test_a_job_that_dies_with_its_worker_names_that_cause(manual: Broker, programs: Programs, limit: str) -> None:
    shop = Shop(manual, ["export"], max_attempts=1)
    if limit == "max_deliveries":
        shop.api.ok("PATCH", RUN, {"max_attempts": 1, "max_deliveries": 1})
    shop.send("export")
    lose_worker(shop, 3 if limit == "max_attempts" else 1)
    manual.kill()
    manual.start()

    [letter] = manual.cli("dead-letters", "list", "tasks", "run")
    assert (letter["reason"], letter["error"]) == (limit, LOST)
    for history in (letter["history"], shop.api.ok("GET", f"{RUN}/messages/0/explain")["history"]):
        assert [(one["outcome"], one["cause"], one["error"]) for one in history] == [
            ("processing_timeout", "worker_lost", LOST)
        ]
    assert [group["error"] for group in manual.cli("dead-letters", "groups", "tasks", "run")] == [LOST]
    for command in (["message", "explain"], ["dead-letters", "show"]):
        text = manual.run(*command, "tasks", "run", "0").stdout
        assert "worker_lost" in text and "processing_timeout" not in text

    letters = millpond.App(manual.url).topic("tasks").dead_letters("run")
    assert [(one.cause, one.error) for one in letters] == [("worker_lost", LOST)]
    node = programs.start(["node", "--eval", LIST_DEAD_LETTERS], environment(manual) | NODE)
    assert (node.wait(), node.output) == (0, "worker_lost\n")


def test_a_retrying_job_and_its_task_name_the_lost_worker_but_a_timeout_stays_one(manual: Broker) -> None:
    shop = Shop(manual, ["export"])
    shop.send("export")
    lose_worker(shop, 3)
    assert shop.status("export")["last_failure"]["error"] == LOST

    # The lease of a plain take is its handler's time limit.
    shop.advance("5h")
    assert shop.api.ok("POST", f"{RUN}/take", {"count": 1})["messages"]
    shop.advance("1m")
    history = shop.api.ok("GET", f"{RUN}/messages/0/explain")["history"]
    assert [(one["outcome"], one.get("cause")) for one in history] == [
        ("processing_timeout", "worker_lost"),
        ("processing_timeout", None),
    ]


def test_lost_workers_are_listed_apart_for_an_hour(manual: Broker) -> None:
    shop = Shop(manual, ["export"])
    for name in ("killed", "slow", "stopped", "back"):
        shop.register(name)
    for name, word in [("slow", "draining"), ("stopped", "draining"), ("stopped", "stopping")]:
        shop.api.ok("POST", "/v1/workers", {"worker": name, word: True, "subscriptions": [QUEUE]})
    shop.register("slow")
    assert ("slow", True) in listed(manual) and listed(manual, lost=True) == []
    assert " draining " in manual.run("task", "workers").stdout

    shop.advance("59m")
    shop.register("back")
    assert listed(manual) == [("back", False), ("web-1", False)] and shop.status("export")["workers"] == 2
    assert sorted(listed(manual, lost=True)) == [("killed", False), ("slow", True)]
    assert listed(manual, lost=True, task="other") == []
    assert [one["name"] for one in manual.cli("task", "workers")] == ["back", "web-1"]
    assert sorted(one["name"] for one in manual.cli("task", "workers", "--lost")) == ["killed", "slow"]
    live, _, lost = manual.run("task", "workers").stdout.partition("Workers lost within the last hour:")
    assert "killed" not in live and "killed" in lost and "lost while draining" in lost

    shop.advance("2m")
    assert listed(manual, lost=True) == [("back", False)]


def test_a_worker_that_was_lost_while_it_drained_starts_afresh(manual: Broker) -> None:
    shop = Shop(manual, ["export"])
    shop.api.ok("POST", "/v1/workers", {"worker": "web-1", "draining": True, "subscriptions": [QUEUE]})
    assert listed(manual) == [("web-1", True)]
    shop.advance("1m")
    assert listed(manual) == [("web-1", False)]


def start_holding(language: str, broker: Broker, proxy: Proxy, programs: Programs) -> Program:
    (programs.directory / "holds.py").write_text(PYTHON)
    python = [sys.executable, "-m", "millpond", "work", "holds"]
    Api(broker).ok("PUT", "/v1/topics/tasks")
    Api(broker).ok("POST", "/v1/topics/tasks/messages?header=millpond-task=hold", {})
    command = python if language == "python" else ["node", "--eval", TYPESCRIPT]
    worker = programs.start(command, environment(proxy) | NODE)
    worker.wait_for("start")
    return worker


def check_drain(broker: Broker, worker: Program, go: Path) -> None:
    """Stops a worker whose job runs until `go` exists."""
    assert not any(is_draining for _, is_draining in listed(broker))
    worker.process.terminate()
    wait_until(lambda: {is_draining for _, is_draining in listed(broker)} == {True})
    go.touch()
    assert worker.wait() == 0
    # Only a worker that the broker still counts as alive could be listed as lost later.
    assert listed(broker) == listed(broker, lost=True) == []


@pytest.mark.parametrize("language", ["python", "typescript"])
def test_a_worker_says_that_it_drains_and_is_not_lost_afterwards(
    language: str, broker: Broker, proxy: Proxy, programs: Programs, tmp_path: Path
) -> None:
    check_drain(broker, start_holding(language, broker, proxy, programs), tmp_path / "go")


@pytest.mark.parametrize("module", ["millpond.celery", "celery"])
def test_a_worker_of_celery_says_that_it_drains(
    module: str, broker: Broker, programs: Programs, tmp_path: Path
) -> None:
    site = Site(broker, programs, module=module)
    site.hold.delay(str(tmp_path / "go"))
    site.work().wait_for("holding")
    check_drain(broker, site.worker, tmp_path / "go")
