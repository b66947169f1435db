"""The recipes that use tasks, with a real broker."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from types import ModuleType
from unittest import mock

import pytest

from harness import REPOSITORY, wait_until
from http_support import Api
from sdk_support import blocks, environment, stored

PAGE = "docs/use/recipes.md"
EXAMPLE = Path(__file__).parent / "examples/python/albums.py"

# Every job of the recipe ends badly once, after its transaction has committed and before its ack.
FAULTS = """
import os
from contextlib import contextmanager
from pathlib import Path

import millpond
from albums import app

@app.around
@contextmanager
def faults(job):
    photo = job.data.get("photo")
    if photo == "corrupt":
        raise millpond.Reject("not a photo")
    yield
    mark = Path(f"ran-{job.id}")
    if job.task != "publish" and not mark.exists():
        mark.touch()
        if photo == "last" or (job.task == "close" and job.data["batch"] == 1):
            os._exit(1)
        raise millpond.Release()
"""


def test_a_cancelled_reminder_does_not_run_and_the_nightly_job_does(broker, programs, tmp_path):
    (tmp_path / "recipes.py").write_text("".join(one for one in blocks(PAGE, "python") if one != EXAMPLE.read_text()))
    env = environment(broker) | {"PYTHONUNBUFFERED": "1"}
    worker = programs.start([sys.executable, "-m", "millpond", "work", "recipes:app"], env)
    script = "from recipes import *; cancel_reminder(remind_tomorrow(8)); remind_tomorrow(7)"
    assert programs.start([sys.executable, "-c", script], env).wait() == 0
    wait_until(lambda: Api(broker).send("GET", "/v1/schedules/nightly").ok, 60)
    broker.cli("message", "run-now", "tasks", "run", "--all")
    wait_until(lambda: "reminding of 7" in worker.output, 60)
    broker.cli("schedule", "run-now", "nightly")
    wait_until(lambda: "cleaning up for 2" in worker.output, 60)
    assert "reminding of 8" not in worker.output


@pytest.fixture
def recipes(millpond_broker):
    """The page's module, on a broker with a manual clock. A test adds the functions that the page leaves out."""
    module = ModuleType("recipes")
    exec("".join(one for one in blocks(PAGE, "python") if one != EXAMPLE.read_text()), vars(module))
    return module


def test_changes_are_debounced_and_a_backfill_repeats_only_its_failed_page(recipes, millpond_broker, capsys):
    recipes.fill_page = mock.Mock(side_effect=[100, OSError(), 200, None])
    recipes.backfill.send(0)
    for product in (7, 7, 8, 7):
        recipes.product_changed(product)
    millpond_broker.drain(recipes.app, advance=29)
    assert [call.args for call in recipes.fill_page.mock_calls] == [(0,), (100,), (100,), (200,)]
    assert capsys.readouterr().out == ""
    millpond_broker.drain(recipes.app, advance=2)
    assert sorted(capsys.readouterr().out.splitlines()) == ["reindexing 7", "reindexing 8"]


def test_a_small_tenant_does_not_wait_for_a_large_one(recipes, millpond_broker, capsys):
    for tenant in ["large"] * 5 + ["small"]:
        recipes.export(tenant, "sales")
    assert len(millpond_broker.drain(recipes.app)) == 6
    assert "rendering sales for small" in capsys.readouterr().out.splitlines()[:3]


def test_each_response_of_the_api_has_its_stated_cost_and_the_commands_retry_the_dead(recipes, millpond_broker):
    for status, attempts in {429: [1, 1], 503: [1, 1], 500: [1, 2], 422: [1]}.items():
        recipes.post_to_crm = mock.Mock(side_effect=[status, 200])
        job = recipes.sync_contact.send(7)
        assert [run.attempt for run in millpond_broker.drain(recipes.app, advance=61)] == attempts
        assert job.status().state == ("dead" if status == 422 else "succeeded")

    commands = re.findall(r"^    millpond (.*sync_contact.*)", (REPOSITORY / PAGE).read_text(), re.MULTILINE)
    binary = [os.environ["MILLPOND_BINARY"], "--server", millpond_broker.url]
    groups, retried, _ = (subprocess.check_output(binary + one.split(), text=True, timeout=60) for one in commands)
    assert "the CRM refuses" in groups and "redrove 1 of 1" in retried
    millpond_broker.drain(recipes.app, advance=1)
    assert job.status().state == "succeeded"


def test_the_recipe_for_batches_is_the_example():
    assert EXAMPLE.read_text() in blocks(PAGE, "python")


@pytest.mark.timeout(300)
def test_each_batch_is_published_once_despite_repeats_crashes_and_a_dead_part(
    start_broker, database, programs, outbox, tmp_path
):
    broker = start_broker(args=["--manual-clock"])
    api = Api(broker)
    api.ok("PUT", "/v1/topics/tasks")
    api.ok("PUT", "/v1/topics/tasks/subscriptions/unread", {})  # This keeps every job in the topic.
    database.execute(*blocks(PAGE, "sql"))
    (tmp_path / "faults.py").write_text(FAULTS)
    env = environment(broker) | {"DATABASE_URL": database.url, "PYTHONPATH": str(EXAMPLE.parent)}
    batches = [["last"], [f"photo-{number}" for number in range(20)], [], ["good", "corrupt"]]
    starter = programs.start([sys.executable, "-c", f"import albums; list(map(albums.start, {batches}))"], env)
    worker = programs.start([sys.executable, "-m", "millpond", "work", "faults:app"], env | {"PYTHONUNBUFFERED": "1"})
    outbox.relay(database, broker)
    assert starter.wait() == 0, starter.log

    def published():
        """Returns the jobs that were sent, which a repeated delivery does not change."""
        messages = stored(api, "tasks")
        jobs = [json.loads(one["payload"]) for one in messages if one["headers"]["millpond-task"] == "publish"]
        return sorted((job["batch"], job["missing"]) for job in jobs)

    def settle(**expected):
        """Moves the clock through the backoffs, until the queue has these counts and the outbox is empty."""

        def is_settled():
            counts = api.send("GET", "/v1/topics/tasks/subscriptions/run/counts").json()
            if counts.get("retrying"):
                api.ok("POST", "/v1/clock/advance", {"by_ms": 200})
            wanted = {"ready": 0, "running": 0, "retrying": 0} | expected
            return counts | wanted == counts and database.count() == 0

        wait_until(is_settled, 120)

    settle(delayed=3, dead=1)
    wait_until(lambda: len(published()) >= 3, 60)
    assert published() == [(1, []), (2, []), (3, [])]
    assert "exited" in worker.log

    api.ok("POST", "/v1/clock/advance", {"by_ms": 2 * 3_600_000})
    settle(delayed=0, dead=1)
    assert published() == [(1, []), (2, []), (3, []), (4, ["corrupt"])]
    assert database.count(table="batches") == 0
    wait_until(lambda: "['corrupt']" in worker.output, 60)
