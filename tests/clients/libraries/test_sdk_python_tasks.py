"""Tasks in Python: their arguments, their types, long waits for a deployment, and tests without a broker."""

import asyncio
import sqlite3
import statistics
import subprocess
import time
from collections.abc import Callable
from contextlib import closing, nullcontext, suppress
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from unittest import mock

import millpond
import pytest
import sqlalchemy.orm
from django.db.backends.sqlite3.base import DatabaseWrapper
from millpond.testing import Broker, Recorder
from pydantic import BaseModel


@dataclass
class Line:
    id: int


class Patch(BaseModel):
    title: str = ""
    count: int = 0


@pytest.fixture
def app():
    return millpond.App()


def test_every_kind_of_parameter_arrives_with_its_type(app, millpond_recorder):
    calls = []

    @app.task
    def run(self: int, /, at: datetime, *lines: "Line", patch: Patch | None = None, **prices: Decimal) -> "Missing":  # noqa: F821
        calls.append((self, at, lines, patch and patch.model_dump(exclude_unset=True), prices))

    at = datetime.now(UTC)
    run.send(1, at)
    run.send(2, at, Line(1), Line(2), patch=Patch(count=0), tea=Decimal("1.10"))
    assert millpond_recorder.calls(run)[0] == {"self": 1, "at": at}
    millpond_recorder.run(app)
    assert calls == [(1, at, (), None, {}), (2, at, (Line(1), Line(2)), {"count": 0}, {"tea": Decimal("1.10")})]


def test_a_type_may_be_defined_after_its_task(app, millpond_recorder):
    module = {"app": app, "dataclass": dataclass}
    exec("@app.task\ndef early(value: 'Late'): ...\n@dataclass\nclass Late:\n id: int", module)
    module["early"].send(module["Late"](1))
    assert millpond_recorder.calls(module["early"]) == [{"value": module["Late"](1)}]


def test_a_default_that_cannot_be_sent_stops_only_a_send_that_passes_it(app, millpond_recorder):
    @app.task(name="index")
    def run(id: int, report: Callable[[str], None] | None = None, at: str | date = "") -> str:
        return repr((id, report, at))

    job = run.send(1, at=date.min)
    with pytest.raises(ValueError, match="the parameter 'report' of the task index cannot be sent"):
        run.send(2, print)
    assert len(millpond_recorder.run(app)) == 1
    assert job.result(1) == repr((1, None, date.min))


@pytest.mark.parametrize(
    ("arguments", "kind", "cause"),
    [
        ({"event": None}, ValueError, "event must be int"),
        ({"span": (1, 2)}, ValueError, "span"),
        ({"span": object()}, TypeError, "no JSON form"),
    ],
)
def test_a_refused_argument_names_its_task(app, millpond_recorder, arguments, kind, cause):
    @app.task(name="export")
    def run(event: int = 0, span=None): ...

    with pytest.raises(kind, match=f"^the task export cannot be sent: .*{cause}"):
        run.send(**arguments)
    assert millpond_recorder.calls(run) == []


@pytest.mark.parametrize("context", [nullcontext, Recorder])
def test_the_outbox_refuses_sqlite_with_or_without_a_recorder(app, context):
    @app.task
    def run(): ...

    engine = sqlalchemy.create_engine("sqlite://")
    with context(), closing(sqlite3.connect(":memory:")) as plain, engine.connect() as core:
        for connection in (plain, core, sqlalchemy.orm.Session(engine), DatabaseWrapper({})):
            with pytest.raises(TypeError, match=r"needs PostgreSQL, but this connection is to sqlite; .*on_commit"):
                run.options(outbox=connection).send()
    engine.dispose()


def test_mistakes_with_tasks_are_refused(app, millpond_recorder):
    @app.task
    def add(a: int, b=0): ...

    def opaque(lock: Recorder): ...

    def unimported(id: "UUID"): ...  # noqa: F821

    other = app.task(name="other")(add.function)
    app.queue("tasks", lease=60)
    mistakes = {
        "missing a required argument: 'a'": lambda: add.send(),
        "unexpected keyword argument 'delay'": lambda: add.send(1, delay=5),
        "data.a must be int": lambda: add.send("1"),
        "data.b would arrive as str": lambda: add.send(1, timedelta(1)),
        "from 1 to 65535, not 0": lambda: add.options(max_attempts=0),
        "'countdown' is not an option": lambda: add.options(countdown=3),
        "1 to 196 bytes, not ''": lambda: add.options(idempotency_key="").send(1),
        "1 to 196 bytes, not 'k": lambda: add.options(idempotency_key="k" * 197).send(1),
        "TYPE_CHECKING": lambda: app.task(unimported).send(1),
        "connection of your transaction": lambda: add.options(outbox=None).send(1),
        "no job is running": lambda: add.send_on_ack(1),
        "this task's method message": lambda: add.send_many([add.message(1), other.message(1)]),
        "already has a task 'add'": lambda: app.task(add.function),
        "'lock' of the task opaque cannot be sent: .* cannot be read from JSON": lambda: app.task(opaque).send(None),
        "generator": lambda: app.task(lambda: (yield)),
        "to name it": lambda: app.task("name"),
        "printable text": lambda: app.task(name="a\nb")(add.function),
        "'retries' is not a setting": lambda: app.task(retries=3),
        "from 1 to 65535": lambda: app.task(max_attempts=0),
        "to 12 hours": lambda: app.task(processing_timeout=timedelta(days=1)),
        "cannot have a filter": lambda: app.queue("tasks", filter=["a"]),
        "already has lease": lambda: app.queue("tasks", lease=30),
        "already has a handler": lambda: app.topic("tasks").handler("run")(print),
        "needs a broker": lambda: app.request("GET", "/v1/topics"),
    }
    for text, mistake in mistakes.items():
        with pytest.raises((TypeError, ValueError, NameError, millpond.Error), match=text):
            mistake()
    assert millpond_recorder.sent == []


MISTYPED = """
import sqlite3
from typing import assert_type

import millpond

app = millpond.App()

@app.task
def add(a: int, *, b: str = "") -> int:
    return a

@app.queue("slow").task(max_attempts=3)
async def fetch(url: str) -> bytes:
    return b""

async def use(connection: sqlite3.Connection) -> None:
    assert_type(add(1), int)
    assert_type(await fetch(""), bytes)
    assert_type(add.send(1, b="").result(5), int)
    assert_type(await (await fetch.options(delay=5, key="k").asend("")).aresult(5), bytes)
    assert_type(fetch.handle("id").result(5), bytes)
    assert_type(add.send_many(add.message(n) for n in range(3)), list[millpond.SentJob[int]])
    add.send("1")  # type: ignore[arg-type]
    add.send(1, delay=5)  # type: ignore[call-arg]
    fetch.send()  # type: ignore[call-arg]
    fetch.send_on_ack(1)  # type: ignore[arg-type]
    add.options(outbox=connection).send(1, b=2)  # type: ignore[arg-type]
    add.options(max_attempts=3).send(1)
    add.options(max_attempts="3")  # type: ignore[call-overload]
    await add.alimit(rate=None, max_in_flight=4)
    add.limit(rate=10)  # type: ignore[arg-type]
    app.queue("slow", task_order="random")  # type: ignore[arg-type]
    app.task(retries=3)  # type: ignore[call-overload]
"""


def test_mypy_checks_the_arguments_of_a_send(tmp_path):
    (tmp_path / "mistyped_tasks.py").write_text(MISTYPED)
    # In strict mode, an ignored error that does not occur is an error.
    done = subprocess.run(["mypy", "--strict", tmp_path / "mistyped_tasks.py"], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout


def test_an_unknown_task_outwaits_the_usual_limits_and_wrong_arguments_die_after_an_hour(app, millpond_broker):
    new, calls = millpond.App(), []
    old_greet = app.task(name="greet")(lambda name: calls.append(name))
    greet = new.task(name="greet")(lambda name, loud=False: calls.append((name, loud)))
    invoice = new.task(name="invoice")(lambda: calls.append(millpond.current_job().attempt))
    invoice.send()
    greet.send("ada", loud=True)

    assert {run.outcome for run in millpond_broker.drain(app, advance=timedelta(minutes=55))} == {"release"}
    millpond_broker.drain(app, advance=timedelta(minutes=10))
    [dead] = old_greet.dead_letters()
    assert (dead.reason, dead.task) == ("undecodable", "greet")
    assert "no parameter 'loud'" in dead.error and list(invoice.dead_letters()) == [] and calls == []

    assert (invoice.redrive(), greet.redrive()) == (0, 1)
    millpond_broker.drain(new, advance=30)
    assert sorted(calls, key=str) == [("ada", True), 1]


def test_a_job_that_has_polled_is_delayed_and_still_outwaits_a_rollback(app, millpond_broker):
    old = millpond.App()
    old.task(name="poll")(lambda: None)

    @app.task(name="poll")
    def poll(export: int) -> None:
        raise millpond.Release(after=10)

    job = poll.send(7)
    assert len(millpond_broker.drain(app, advance=1300)) > 124
    assert [record.id for record in poll.jobs(state="delayed")] == [job.id]
    assert (job.status().state, app.queue("tasks").counts()) == ("delayed", millpond.Counts(delayed=1))
    assert {run.outcome for run in millpond_broker.drain(old, advance=60)} == {"release"}


def test_a_task_from_any_sender_gets_the_workers_attempts(app, millpond_broker):
    sender = millpond.App()
    remote = sender.task(name="fail", remote=True, max_attempts=9)(lambda: None)
    app.task(name="fail")(lambda: 1 / 0)
    app.queue("tasks", max_attempts=3)
    asyncio.run(remote.asend_many([remote.message()]))
    assert millpond_broker.drain(sender) == []
    runs = millpond_broker.drain(app, advance=60)
    assert [(run.task, run.outcome) for run in runs] == [("fail", "nack"), ("fail", "nack"), ("fail", "reject")]

    # The limit also holds for failures that no worker of the task has seen.
    remote.send()
    for _ in range(3):
        [message] = app.request("POST", "/v1/topics/tasks/subscriptions/run/take", {})["messages"]
        settlement = {"receipt": message["receipt"], "outcome": "nack", "delay_ms": 0}
        app.request("POST", "/v1/topics/tasks/subscriptions/run/settle", [settlement])
    assert [(dead.reason, dead.attempts) for dead in remote.dead_letters()] == [("max_attempts", 3)] * 2


@pytest.mark.parametrize("is_async", [False, True])
def test_a_job_whose_exception_a_hook_suppresses_still_fails(app, millpond_broker, is_async):
    app.around(lambda job: suppress(ConnectionError, millpond.Reject))

    def handle(job):
        if job.data < 2:
            raise millpond.Reject("bad") if job.data else ConnectionError("down")

    async def handle_async(job):
        handle(job)

    orders = app.topic("orders")
    orders.handler("billing")(handle_async if is_async else handle)
    orders.send_many([0, 1, 2])
    assert [run.outcome for run in millpond_broker.drain(app)] == ["nack", "reject", "ack"]


def test_a_job_fails_if_one_hook_suppresses_the_exception_of_another(app, millpond_broker):
    app.around(lambda job: suppress(ZeroDivisionError))
    app.around(lambda job: 1 / 0)
    app.task(name="never")(lambda: None).send()
    assert [run.outcome for run in millpond_broker.drain(app)] == ["nack"]


def test_each_task_has_its_own_idempotency_keys(app, millpond_broker):
    keys = []
    charge, mail = (app.task(name=name)(lambda: keys.append(millpond.current_job().idempotency_key)) for name in "ab")
    chain = app.task(name="chain")(lambda: mail.options(idempotency_key="7").send_on_ack())
    sent = [task.options(idempotency_key="7").send() for task in (charge, mail, chain, mail)]
    assert [one.duplicate for one in sent] == [False, False, False, True]
    assert [run.task for run in millpond_broker.drain(app)] == ["a", "b", "chain"] and keys == ["7", "7"]

    # The generated key in an error serves to repeat the send.
    with pytest.raises(millpond.SendError) as refused:
        mail.options(priority=99).send()
    mail.send()
    millpond_broker.drain(app)
    assert len(refused.value.idempotency_key) == 36 and mail.options(idempotency_key=keys[-1]).send().duplicate

    connection = mock.AsyncMock()
    connection.cursor = mock.MagicMock()
    asyncio.run(mail.options(outbox=connection, idempotency_key="7").asend())
    assert '"idempotency_key":"7@b"' in str(connection.mock_calls).replace(" ", "")


def test_an_async_task_can_have_a_second_name_whose_dead_letters_take_a_filter(app, millpond_broker):
    @app.task
    async def new():
        raise millpond.Reject("it ran")

    old = app.task(name="old")(new)
    old.send_many(old.options(headers={"tenant": tenant}).message() for tenant in "ab")
    millpond_broker.drain(app)
    assert [dead.error for dead in old.dead_letters(filter="tenant=a")] == ["it ran"]


def test_a_recorder_takes_every_kind_of_send_and_applies_no_rule_of_the_queue(app, millpond_recorder):
    seen, lines, elsewhere = [], app.topic("lines", Line), app.topic("elsewhere")

    @app.task
    async def first(id: int):
        seen.append((id, millpond.current_job().idempotency_key))
        millpond.current_job().send_on_ack(lines, Line(id))

    lines.handler("a")(lambda job: seen.append(job.data))
    later = first.options(delay=60, key="k", priority=9, idempotency_key="same", headers={"tenant": "acme"})
    assert [(job.offset, job.duplicate) for job in (later.send(1), later.send(2))] == [(0, False), (1, False)]
    elsewhere.send("no handler")
    assert first.options(outbox=mock.Mock()).send(3) is None
    with pytest.raises(ValueError, match="no column for ttl"):
        first.options(outbox=mock.Mock(), ttl=5).send(4)
    asyncio.run(first.asend_many([first.message(4)], outbox=mock.AsyncMock()))

    expected = "tasks", "first", {"id": 1}, "k", {"tenant": "acme"}, timedelta(minutes=1), 9, "same", False
    assert millpond_recorder.sent[0] == millpond.testing.Recorded(*expected)
    assert [one.outbox for one in millpond_recorder.sent] == [False, False, False, True, True] and seen == []
    assert len(asyncio.run(millpond_recorder.arun(app))) == 8
    assert seen == [(1, "same"), (2, "same"), (3, None), (4, None), *map(Line, [1, 2, 3, 4])]
    assert millpond_recorder.sent[-1].data == Line(4) and millpond_recorder.run(app) == []


def test_a_recorder_raises_a_failure_and_refuses_what_needs_a_broker(app, millpond_recorder):
    @app.task
    def divide(by: int):
        divide.send_on_ack(by + 1)
        return 1 / by

    divide.send_many([divide.message(0), divide.message(1)])
    with pytest.raises(ZeroDivisionError):
        millpond_recorder.run(app)
    assert millpond_recorder.calls(divide) == [{"by": 0}, {"by": 1}]
    with pytest.raises(millpond.Error, match="after 5 jobs"):
        millpond_recorder.run(app, max_jobs=5)

    millpond_recorder.clear()
    app.topic("orders").handler("eu", filter=["region=eu"])(print)
    app.topic("orders").send(1)
    with pytest.raises(millpond.Error, match="has a filter"):
        millpond_recorder.run(app)

    with Broker():
        divide.send(7)
        assert len(app.request("GET", "/v1/topics/tasks/messages")["messages"]) == 1
    divide.send(8)
    assert millpond_recorder.calls(divide) == [{"by": 8}]


def test_a_test_without_a_broker_costs_under_5_ms(app):
    tasks = [app.task(name=f"kind-{kind}")(lambda id: None) for kind in range(50)]

    def cost():
        began = time.process_time()
        with Recorder() as recorder:
            tasks[7].send(1)
            assert len(recorder.run(app)) == 1
        return time.process_time() - began

    median = statistics.median(cost() for _ in range(200))
    print(f"{median * 1000:.2f} ms")
    assert median < 0.005
