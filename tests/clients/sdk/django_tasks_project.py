"""Checks the backend for Django's tasks framework against its documented behavior. test_sdk_django.py runs it.

It uses `django.tasks` where Django has that, and otherwise the backport.
"""

import importlib
import importlib.util
import json
import os
import sys
import tempfile
import unittest
from datetime import timedelta
from pathlib import Path
from typing import Any

import django
from asgiref.sync import async_to_sync
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import connection, transaction
from django.utils import timezone
from millpond import JobCancelled, ResultLost
from millpond.testing import Broker, Recorder

FRAMEWORK = "django.tasks" if importlib.util.find_spec("django.tasks") else "django_tasks"
BACKEND = "millpond.django.backends.MillpondBackend"
TASKS = f"""
from {FRAMEWORK} import task

calls = []

@task
def add(a: int, b=0, *rest, **named):
    calls.append((a, b, rest, named))
    return a + b

@task(takes_context=True, max_attempts=3)
async def flaky(context, passes_at):
    calls.append((context.attempt, context.task_result.id, context.task_result.task.queue_name))
    if context.attempt != passes_at:
        raise ConnectionError("down")
    return (context.attempt, b"runs")

@task(takes_context=True, max_attempts=1)
def peek(context, size):
    import json
    own = context.task_result.task.get_result(context.task_result.id)
    calls.append((own.status, own.attempts))
    return "x" * size if size else json.loads("no")

@task(max_attempts=1, outage_for=ConnectionError, rate="10/s", max_in_flight=2)
def sync(name):
    if "up" not in calls:
        raise ConnectionError("down")

@task(backend="immediate")
def foreign():
    calls.append("foreign")
"""


class BackendTests(unittest.TestCase):
    def setUp(self) -> None:
        self.app = importlib.import_module("millpond.django").app
        self.tasks = importlib.import_module("chores.tasks")
        self.framework = importlib.import_module(FRAMEWORK)
        self.tasks.calls.clear()
        self.events: list[tuple[str, Any]] = []
        self.results: list[Any] = []
        for name in ("task_enqueued", "task_started", "task_finished"):
            signal = getattr(importlib.import_module(f"{FRAMEWORK}.signals"), name)
            signal.connect(self.note)
            self.addCleanup(signal.disconnect, self.note)

    def note(self, task_result: Any, **_: object) -> None:
        self.events.append((str(task_result.status), task_result.attempts))
        self.results.append(task_result)

    def test_the_features_are_declared(self) -> None:
        backend = self.framework.task_backends["default"]
        flags = [getattr(backend, f"supports_{one}") for one in ("defer", "async_task", "get_result", "priority")]
        self.assertEqual(flags, [True, True, True, False])
        self.assertRaisesRegex(Exception, "priority", self.tasks.add.using, priority=1)
        self.tasks.add.using(run_after=timezone.now() + timedelta(366))
        self.assertRaisesRegex(Exception, "366 days", self.tasks.add.using, run_after=timezone.now() + timedelta(367))
        mistakes: list[object] = [{"QUEUES": []}, {"OPTIONS": {"outbox": "other"}}, {"OPTIONS": {"max_attempts": 0}}]
        for params in mistakes:
            self.assertRaises(ImproperlyConfigured, type(backend), "bad", params)

    def test_arguments_arrive_as_json_and_the_signals_follow_the_task(self) -> None:
        with Recorder() as recorder:
            result = self.tasks.add.enqueue(1, 2, (3,), tag=b"x")
            self.assertRaises(TypeError, self.tasks.add.enqueue, timezone.now())
            self.assertEqual((result.status, result.backend, len(result.id) < 64), ("READY", "default", True))
            self.assertEqual([(one.topic, one.task) for one in recorder.sent], [("tasks", "chores.tasks.add")])
            recorder.run(self.app)
            found = self.tasks.add.get_result(result.id)
        self.assertEqual(self.tasks.calls, [(1, 2, ([3],), {"tag": "x"})])
        self.assertEqual(self.events, [("READY", 0), ("RUNNING", 1), ("SUCCESSFUL", 1)])
        self.assertEqual((self.results[-1].id, self.results[-1].return_value), (result.id, 3))
        self.assertEqual((found.return_value, found.args, found.kwargs), (3, [1, 2, [3]], {"tag": "x"}))

    def test_a_broker_defers_retries_and_prioritizes(self) -> None:
        with Broker() as broker:
            later = self.tasks.flaky.using(queue_name="slow", run_after=timezone.now() + timedelta(hours=1))
            result = async_to_sync(later.aenqueue)(passes_at=2)
            self.assertEqual(broker.drain(self.app, advance=timedelta(minutes=55)), [])
            broker.drain(self.app, advance=timedelta(minutes=10))
            self.assertEqual(self.tasks.calls, [(1, result.id, "slow"), (2, result.id, "slow")])

            self.events.clear()
            self.tasks.flaky.enqueue(0)
            broker.drain(self.app, advance=60)
            self.assertEqual(self.events, [("READY", 0), ("RUNNING", 1), ("RUNNING", 2), ("RUNNING", 3), ("FAILED", 3)])
            self.assertIs(self.results[-1].errors[0].exception_class, ConnectionError)

            self.tasks.calls.clear()
            for priority in (-100, -1, 0, 1, 100):
                self.tasks.add.using(backend="ranked", queue_name="ranked", priority=priority).enqueue(priority)
            broker.drain(self.app)
            self.assertEqual([call[0] for call in self.tasks.calls], [100, 1, 0, -1, -100])

    def test_a_result_is_refreshed_and_retrieved_by_its_id(self) -> None:
        exceptions = importlib.import_module(f"{FRAMEWORK}.exceptions")
        with Broker() as broker:
            result = self.tasks.flaky.using(queue_name="slow").enqueue(passes_at=2)
            result.refresh()
            self.assertEqual((result.status, result.started_at, result.attempts), ("READY", None, 0))
            self.assertRaises(ValueError, lambda: result.return_value)
            large, broken = self.tasks.peek.enqueue(70_000), self.tasks.peek.enqueue(0)
            broker.drain(self.app, advance=60)
            self.assertEqual(self.tasks.calls.count(("RUNNING", 1)), 2)
            async_to_sync(result.arefresh)()
            found = self.tasks.flaky.get_result(result.id)
            for one in (result, found):
                self.assertEqual((one.status, one.return_value, one.attempts), ("SUCCESSFUL", [2, "runs"], 2))
                self.assertTrue(one.enqueued_at <= one.started_at < one.last_attempted_at <= one.finished_at)
                self.assertEqual([error.exception_class for error in one.errors], [ConnectionError])
            self.assertEqual((found.args, found.kwargs, found.task.queue_name), ([2], {}, "slow"))
            self.assertRaises(exceptions.TaskResultMismatch, self.tasks.add.get_result, result.id)

            large.refresh()
            self.assertRaisesRegex(ResultLost, "not kept", lambda: large.return_value)
            broken.refresh()
            self.assertEqual((broken.status, broken.errors[0].exception_class), ("FAILED", json.JSONDecodeError))
            self.assertIn("Traceback", broken.errors[0].traceback)

            unwanted = self.tasks.add.enqueue(1)
            self.assertTrue(self.app.topic("tasks").handle(idempotency_key=unwanted.id).cancel())
            unwanted.refresh()
            self.assertEqual((unwanted.status, unwanted.errors[0].exception_class), ("FAILED", JobCancelled))
            broker.drain(self.app, advance=timedelta(days=2))
            for id in (result.id, "1", "", "é" * 300):
                self.assertRaises(exceptions.TaskResultDoesNotExist, self.tasks.flaky.get_result, id)

    def test_an_outage_does_not_finish_a_task_and_a_pause_holds_it(self) -> None:
        controls = importlib.import_module("millpond.django.backends").controls(self.tasks.sync)
        with Broker() as broker:
            self.tasks.sync.enqueue("ada")
            self.assertEqual({run.outcome for run in broker.drain(self.app, advance=60)}, {"nack"})
            self.tasks.calls.append("up")
            controls.pause()
            self.assertEqual(broker.drain(self.app, advance=120), [])
            controls.resume()
            broker.drain(self.app, advance=120)
        finished = [status for status, _ in self.events if status not in ("READY", "RUNNING")]
        self.assertEqual(finished, ["SUCCESSFUL"])

    def test_the_outbox_option_uses_the_transaction(self) -> None:
        def enqueue(a: int) -> Any:
            return self.tasks.add.using(backend="outbox").enqueue(a)

        with transaction.atomic():
            undone = enqueue(1)
            transaction.set_rollback(True)
        kept = enqueue(2)
        with Broker():
            found = kept.task.get_result(kept.id)
            self.assertEqual((found.status, found.args), ("READY", [2]))
            self.assertRaisesRegex(Exception, undone.id, undone.refresh)
        with connection.cursor() as cursor:
            cursor.execute(
                "SELECT topic, convert_from(payload, 'utf8'), headers->>'millpond-task' FROM millpond_outbox"
            )
            self.assertEqual(cursor.fetchall(), [("tasks", '{"a":2}', "chores.tasks.add")])

    def test_a_worker_knows_a_task_that_only_using_sends_here(self) -> None:
        with Recorder() as recorder:
            self.app.topic("tasks").send({}, headers={"millpond-task": "chores.tasks.foreign"})
            recorder.run(self.app)
        self.assertEqual(self.tasks.calls, ["foreign"])


def main(directory: Path) -> None:
    (directory / "chores").mkdir()
    (directory / "chores/tasks.py").write_text(TASKS)
    sys.path.insert(0, str(directory))
    settings.configure(
        INSTALLED_APPS=["millpond.django", "chores"],
        DATABASES={"default": importlib.import_module("dj_database_url").parse(os.environ["DATABASE_URL"])},
        TASKS={
            "default": {"BACKEND": BACKEND, "QUEUES": ["default", "slow"]},
            "ranked": {"BACKEND": BACKEND, "QUEUES": ["ranked"], "OPTIONS": {"priorities": True}},
            "outbox": {"BACKEND": BACKEND, "OPTIONS": {"outbox": "default"}},
            "immediate": {"BACKEND": f"{FRAMEWORK}.backends.immediate.ImmediateBackend"},
        },
    )
    django.setup()
    unittest.main()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(Path(temporary))
