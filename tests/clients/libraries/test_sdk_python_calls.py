"""A Python task runs as a direct call would: with the same shape, values, receivers and trace."""

import functools
import json
import sys
from dataclasses import dataclass
from datetime import UTC, date, datetime, time
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import millpond
import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider

from harness import wait_until
from sdk_support import environment

VALUES = [UUID(int=7), date(2030, 1, 2), datetime(2030, 1, 2, tzinfo=UTC), time(9), Decimal("2.50")]
VALUES += [datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))]
PUBLISH = "/v1/topics/tasks/messages?header=millpond-task=run"


@dataclass
class Event:
    id: UUID
    detail: Any


@pytest.fixture
def app():
    return millpond.App()


def spied(function, calls):
    return functools.wraps(function)(lambda *args, **kwargs: calls.append((args, kwargs)))


@pytest.mark.parametrize(
    ("args", "kwargs"),
    [((1,), {}), ((1, 2), {"c": 3}), ((1,), {"b": 2, "d": 4}), ((1, 2, 3, 4), {"e": 5}), ((), {"c": 3})],
)
def test_a_decorator_sees_the_shape_of_the_send(app, millpond_recorder, args, kwargs):
    calls = []
    run = app.task(spied(lambda a=0, /, b=0, c=0, *rest, d=0, **more: None, calls), name="run")
    run.send(*args, **kwargs)
    run.send_many([run.message(*args, **kwargs)])
    app.task(lambda: run.send_on_ack(*args, **kwargs), name="chain").send()
    millpond_recorder.run(app)
    assert calls == [(args, kwargs)] * 3
    assert millpond_recorder.sent[0].headers == {}


def test_a_schedule_passes_options_by_keyword_and_other_senders_by_position(app, millpond_broker):
    calls = []
    app.task(spied(lambda id, tenant="": None, calls), name="run")
    millpond_broker.drain(app)
    app.request("POST", PUBLISH, {"id": 1, "tenant": "a"})
    schedule = {
        "topic": "tasks",
        "every": "1d",
        "payload": '{"id":2,"tenant":"b"}',
        "headers": {"millpond-task": "run"},
    }
    app.request("PUT", "/v1/schedules/daily", schedule)
    app.request("POST", "/v1/schedules/daily/run-now")
    millpond_broker.drain(app)
    assert calls == [((1, "a"), {}), ((2,), {"tenant": "b"})]


def test_a_wrapper_without_keywords_still_gets_its_arguments(app, millpond_recorder):
    inner = functools.wraps(lambda id: None)(lambda *args: args)
    job = app.task(functools.wraps(inner)(lambda *args, **kwargs: inner(*args, **kwargs)), name="run").send(id=7)
    millpond_recorder.run(app)
    assert job.result(1) == [7]


@pytest.mark.parametrize("value", [*VALUES, ["millpond-typed", "1", "decimal"], {"$type": "date", "$value": "2030"}])
def test_a_value_arrives_as_it_was_sent_wherever_no_type_is_declared(app, millpond_recorder, value):
    calls = []

    def run(bare, context: dict | None, event: Event, marked: str | Path, day: str | date, *rest, **more): ...

    args = value, {"0": [str(value), value]}, Event(UUID(int=1), value), Path("a"), date.min, value
    app.task(spied(run, calls)).send(*args, last=value)
    millpond_recorder.run(app)
    assert repr(calls) == repr([(args, {"last": value})])


def test_typed_values_survive_a_new_annotation_and_a_death(app, millpond_broker):
    seen = []

    @app.task
    def run(id: UUID):
        raise millpond.Reject(repr(id))

    app.queue("tasks").on_dead(lambda dead: seen.append(json.loads(dead.payload)))
    millpond.App().task(lambda id: None, name="run").send(VALUES[0])
    app.request("POST", PUBLISH, ["millpond-typed", {"id": str(VALUES[0])}, {"id": "pickle"}])
    assert [one.outcome for one in millpond_broker.drain(app) if one.task] == ["reject", "release"]
    [dead] = run.dead_letters()
    assert (dead.data, dead.error, seen) == ({"id": VALUES[0]}, repr(VALUES[0]), [{"id": str(VALUES[0])}])
    assert [job.data for job in millpond.App().queue("tasks").jobs(state="dead")] == seen
    # A worker of 0.3.0 runs only objects.
    assert isinstance(json.loads(dead.payload), list)
    with pytest.raises(ValueError, match="declare the type"):
        app.task(lambda id: None, name="elsewhere", remote=True).send(VALUES[0])


def test_declaring_a_task_evaluates_no_annotation(app, monkeypatch):
    evaluated = []
    monkeypatch.setitem(globals(), "kind", lambda: evaluated.append(1) or int)

    @dataclass
    class Book:
        pages: "kind()"  # noqa: F821

    @app.task
    def store(id: "kind()", book: Book, others: list[Book]) -> "kind()": ...  # noqa: F821

    assert evaluated == []


def test_a_task_continues_its_senders_trace_without_a_hook(app, millpond_recorder):
    seen = []
    run = app.task(lambda: seen.append(trace.get_current_span().get_span_context().trace_id), name="run")
    with TracerProvider().get_tracer("shop").start_as_current_span("checkout") as checkout:
        run.send()
    run.send()
    millpond_recorder.run(app)
    assert seen == [checkout.context.trace_id, 0]


WITH_SENTRY = """
import json, os, millpond, sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration

def emit(**fields):
    os.write(1, json.dumps(fields).encode() + b"\\n")

class Local(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            task, trace = event.get("tags", {}).get("millpond.task"), event["contexts"]["trace"]["trace_id"]
            emit(event="error", task=task, user=event.get("user", {}).get("id"), trace=trace, text=event.get("message"))

logs = [LoggingIntegration(event_level=40)] if os.environ["LOGS"] else []
sentry_sdk.init("http://key@127.0.0.1:1/1", transport=Local, integrations=logs, default_integrations=False)
app = millpond.App()
crash = app.task(lambda: os._exit(3), name="crash", max_attempts=1)

@app.task(max_attempts=2, backoff_initial=0.01)
def fail(user):
    if user:
        sentry_sdk.set_user({"id": user})
    raise OSError("down")

@app.task
async def refuse():
    raise millpond.Reject("bad")

if __name__ == "__main__":
    emit(event="sender", trace=sentry_sdk.get_traceparent()[:32])
    fail.send("ada"), fail.send(None), refuse.send()
"""


@pytest.mark.parametrize("logs", ["", "make events"])
def test_sentry_gets_one_event_for_each_dead_job_with_its_own_scope(programs, broker, tmp_path, logs):
    (tmp_path / "shop.py").write_text(WITH_SENTRY)
    variables = environment(broker) | {"LOGS": logs}
    [sender] = programs.start([sys.executable, "shop.py"], variables).wait_for("sender")
    worker = programs.start([sys.executable, "-m", "millpond", "work", "shop", "--concurrency=1"], variables)
    events = worker.wait_for("error", 3)
    assert {(one["task"], one["user"]) for one in events} == {("fail", "ada"), ("fail", None), ("refuse", None)}
    assert {one["trace"] for one in events} == {sender["trace"]}
    millpond.App(broker.url).task(lambda: None, name="crash").send()
    assert "of crash is dead" in worker.wait_for("error", 4)[3]["text"]
    assert worker.stop() == 0 and len(worker.events("error")) == 4


SETTINGS = 'INSTALLED_APPS = ["millpond.django"]\nROOT_URLCONF = "urls"\nTIME_ZONE = "Europe/London"'
URLS = """
from millpond.django import app

urlpatterns = []
app.queue("forgotten")
app.task(lambda: None, name="often", every=3600)
vague = app.task(lambda: None, name="vague", cron="0 9 * * *")
app.task(lambda: None, name="exact", cron="0 9 * * *", time_zone="UTC")
"""


def test_a_django_worker_loads_the_urlconf_and_reports_what_would_surprise(programs, broker, tmp_path):
    (tmp_path / "settings.py").write_text(SETTINGS)
    (tmp_path / "urls.py").write_text(URLS)
    worker = programs.start(
        [sys.executable, "-m", "django", "millpond_work", "--settings=settings"], environment(broker)
    )
    wait_until(lambda: "is working on tasks/run" in worker.log or worker.process.poll(), 60)
    assert "does not serve the queue forgotten" in worker.log
    listed = {one["name"]: one["time_zone"] for one in millpond.App(broker.url).request("GET", "/v1/schedules")}
    assert listed == {"tasks.vague": "Europe/London", "tasks.exact": "UTC", "tasks.often": None}


def test_a_schedule_that_django_sets_at_run_time_gets_its_time_zone(programs, broker, tmp_path):
    (tmp_path / "settings.py").write_text(SETTINGS)
    (tmp_path / "urls.py").write_text(URLS)
    code = 'from urls import vague; print(vague.set_schedule("own", cron="0 9 * * *").time_zone)'
    shell = programs.start(
        [sys.executable, "-m", "django", "shell", "--settings=settings", "-c", code], environment(broker)
    )
    assert shell.wait() == 0 and "Europe/London" in shell.output
