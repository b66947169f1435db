"""The Python library's types, publisher, test support and package, and the examples in its guide."""

import ast
import asyncio
import dataclasses
import enum
import importlib.metadata
import json
import pickle
import runpy
import subprocess
import sys
import threading
import time
import tomllib
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Literal, NotRequired, TypedDict

import millpond
import millpond.testing
import pydantic
import pytest
import requests
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider

from harness import EXAMPLES, REPOSITORY, free_address, wait_until
from http_support import BILLING, Api
from sdk_support import blocks, environment, lose_response, refuse, stored

GUIDE_EXAMPLES = EXAMPLES / "python"


class Color(enum.Enum):
    RED = "red"


class Extras(TypedDict):
    note: str
    weight: "NotRequired[float]"


@dataclasses.dataclass
class Order:
    id: int
    color: Color = Color.RED
    state: Literal["new", "paid"] = "new"
    price: Decimal | None = None
    times: tuple[datetime, date] | None = None
    tags: frozenset[uuid.UUID] = frozenset()
    extras: dict[str, Extras] = dataclasses.field(default_factory=dict)
    parts: list["Order"] = dataclasses.field(default_factory=list)


class Model(pydantic.BaseModel):
    id: int


FULL_ORDER = Order(
    id=2**70,
    price=Decimal("2.50"),
    times=(datetime(2030, 1, 2, 3, tzinfo=UTC), date(2030, 1, 2)),
    tags=frozenset([uuid.uuid4()]),
    extras={"a": {"note": "café \udcff"}, "b": {"note": "", "weight": 1.5}},
    parts=[Order(1, state="paid")],
)


def receive(broker, app, topic):
    """Returns the runs of the topic's messages, and the data that reached a handler."""
    received = []
    topic.handler("test")(lambda job: received.append(job.data))
    return broker.drain(app), received


def test_each_kind_of_data_arrives_as_it_was_sent(millpond_broker):
    samples = [(Order, FULL_ORDER), (Model, Model(id=7)), (bytes, b"\xff"), (str, "é"), (list[int], [1]), (object, "7")]
    for number, (kind, data) in enumerate(samples):
        app = millpond.App()
        topic = app.topic(f"topic-{number}", kind)
        topic.send(data)
        assert receive(millpond_broker, app, topic)[1] == [data]


def test_a_payload_of_the_wrong_shape_is_rejected_with_its_path(millpond_broker):
    problems = {
        "[]": "data must be dict, not list",
        "{}": "data.id is missing",
        '{"id": true}': "data.id must be int, not bool",
        '{"id": 1, "color": "blue"}': "data.color is not a valid Color",
        '{"id": 1, "state": "old"}': "data.state must be one of ['new', 'paid']",
        '{"id": 1, "price": "x"}': "data.price is not a valid Decimal",
        '{"id": 1, "times": []}': "data.times must have 2 items",
        '{"id": 1, "extras": {"a": {}}}': "data.extras.a.note is missing",
        '{"id": 1, "parts": [{"id": "2"}]}': "data.parts[0].id must be int, not str",
        "[" * 100_000: "RecursionError",
    }
    app = millpond.App()
    app.topic("orders", str).send_many([*problems, '{"id": 1, "newer": "field"}'])
    orders = app.topic("orders", Order)
    assert receive(millpond_broker, app, orders)[1] == [Order(1)]
    letters = list(orders.dead_letters("test", reason="undecodable"))
    for letter, problem in zip(letters, problems.values(), strict=True):
        assert problem in letter.error
    assert orders.redrive("test", offsets=[]) == 0
    assert orders.redrive("test", offsets=[letters[0].offset], rate="100/s") == 1


def test_a_schedule_needs_no_payload_and_any_jobs_headers_can_be_sent_on(millpond_broker):
    app, received = millpond.App(), []
    nightly, reports = app.topic("nightly"), app.topic("reports")

    @nightly.handler("run")
    def run(job):
        reports.send(job.headers["mp-schedule"], headers=job.headers | {"tenant": "7"}, priority=1)

    @reports.handler("print")
    def print_report(job):
        received.append((job.data, job.headers))
        if job.data == "cleanup":
            raise millpond.Reject("no paper")

    @app.topic("reports.print.dead").handler("again")
    def again(job):
        job.send_on_ack(reports, "again", headers=job.headers, priority=2)

    millpond_broker.drain(app)
    app.request("PUT", "/v1/schedules/cleanup", {"topic": "nightly", "every": "1h"})
    assert [run.outcome for run in millpond_broker.drain(app, advance=3_600)] == ["ack", "reject", "ack", "ack"]
    assert received == [
        (data, {"tenant": "7", "mp-priority": rank}) for data, rank in [("cleanup", "1"), ("again", "2")]
    ]
    assert millpond.Job.example(None, headers={"mp-schedule": "cleanup"}).headers == {"mp-schedule": "cleanup"}


def test_a_delay_that_has_passed_means_now(millpond_broker):
    app = millpond.App()
    orders = app.topic("orders")
    orders.send(1, delay=-0.005)
    orders.send(2, delay=timedelta(days=-1))
    assert receive(millpond_broker, app, orders)[1] == [1, 2]


def test_the_exceptions_of_a_group_decide_the_outcome_and_the_reason(millpond_broker):
    groups: list[list[Exception]] = [
        [ValueError("first"), ExceptionGroup("inner", [KeyError("second")])],
        [ExceptionGroup("inner", [millpond.Reject("no such user", code=404)])],
        [millpond.Reject("no such user"), ConnectionError("down")],
    ]
    app = millpond.App()
    orders = app.topic("orders")

    @orders.handler("billing", max_attempts=1)
    def handle(job):
        raise ExceptionGroup("tasks", groups[job.offset])

    orders.send_many(range(3))
    assert [run.outcome for run in millpond_broker.drain(app)] == ["nack", "reject", "nack"]
    failed, rejected, _ = orders.dead_letters("billing")
    assert failed.error.split("\n")[1:3] == ["caused by ValueError: first", "caused by KeyError: 'second'"]
    assert (rejected.error, rejected.code) == ("no such user", 404)


def test_a_returned_exception_counts_as_raised(millpond_broker):
    results = [millpond.Reject("no such user"), ValueError("declined"), "done"]
    app = millpond.App()
    orders = app.topic("orders")

    async def mail(job):
        return results[job.offset]

    orders.handler("billing", max_attempts=1)(lambda job: results[job.offset])
    orders.handler("mail", max_attempts=1)(mail)
    orders.send_many(range(3))
    assert sorted(run.outcome for run in millpond_broker.drain(app)) == sorted(["reject", "nack", "ack"] * 2)
    assert orders.redrive("billing", rate=5) == 2


def test_mistakes_are_refused_before_any_request():
    app = millpond.App(f"http://{free_address()}")
    orders, anything = app.topic("orders", Order), app.topic("anything")
    orders.handler("billing")(print)
    mistakes = {
        "takes Order, not dict": lambda: orders.send({"id": 1}),
        "no JSON form": lambda: anything.send(b"bytes"),
        "not JSON compliant": lambda: anything.send(float("nan")),
        "'countdown' is not an option": lambda: anything.send(1, countdown=5),
        "delay must be a timedelta": lambda: anything.send(1, delay="5m"),
        "'retries' must be str or bytes": lambda: anything.send(1, headers={"retries": 1}),
        "unique needs an idempotency_key": lambda: anything.send(1, unique=True),
        "the limit is 16777216": lambda: app.topic("big", bytes).send(bytes(16 << 20) + b"x"),
        "cannot be read from JSON": lambda: app.topic("numbers", complex),
        "already has a handler": lambda: orders.handler("billing")(print),
        "name of a subscription": lambda: orders.handler(print),
        "concurrency must be": lambda: orders.handler("other", concurrency=0),
        "generator function": lambda: orders.handler("other")(lambda job: (yield)),
        "not one dict; use send": lambda: anything.send_many({"id": 1}),
        "sync context manager": lambda: app.around(lambda job: (yield)),
        "at most 30 days": lambda: millpond.Release(after=timedelta(days=31)),
        "code must be": lambda: millpond.Reject(code=-1),
    }
    for message, mistake in mistakes.items():
        with pytest.raises((TypeError, ValueError), match=message):
            mistake()


def test_every_declared_setting_is_accepted(millpond_broker):
    durations = ["retention", "history", "ttl", "idempotency_window", "unique_max"]
    of_topic = {"description": "d", "max_bytes": "1GiB", "max_messages": 10, "on_limit": "dead_letter"}
    of_topic |= dict.fromkeys(durations, timedelta(hours=1)) | {"drop_unsubscribed": True}
    of_subscriptions = [
        {"description": "d", "start": "latest", "max_attempts": 3, "max_deliveries": 9, "max_age": 600.5},
        {"drop_expired": True, "dead_letter": "graveyard", "jitter": "none", "lease": 20, "processing_timeout": 60},
        {"backoff_initial": 0.5, "backoff_multiplier": 1.5, "backoff_max": 60, "max_in_flight": 5, "max_retrying": 9},
        {"backoff_list": (1, timedelta(minutes=1)), "rate": "100/min", "burst": 3, "filter": ["region=eu"]},
        {"backoff_fixed": 2, "breaker_after": 5, "breaker_code": [503], "breaker_probe": 1, "breaker_max": 60},
        {"order": "key", "on_key_dead": "block", "start": 0},
        {"fair": True, "max_in_flight_per_key": 2, "priorities": True},
        {"rate_per_key": "10/min", "burst_per_key": 3, "expire_after": 600},
    ]
    assert set(of_topic) == set(millpond.TopicSettings.__annotations__)
    assert set().union(*of_subscriptions) == set(millpond.SubscriptionSettings.__annotations__)
    app = millpond.App()
    orders = app.topic("orders", **of_topic)
    for number, settings in enumerate(of_subscriptions):
        orders.handler(f"s{number}", **settings)(print)
    millpond_broker.drain(app)
    assert app.request("GET", "/v1/topics/orders")["config"]["retention_ms"] == 3_600_000
    assert app.request("GET", "/v1/topics/orders/subscriptions/s0")["config"]["max_age_ms"] == 600_500
    assert app.request("POST", "/v1/topics/orders/purge", query={"preview": True})
    assert app.request("GET", "/v1/topics/orders/subscriptions/s0/dead/export") == []


def test_an_ambiguous_send_can_be_repeated_with_the_key_in_its_error(broker, proxy):
    api, orders = Api(broker).with_billing(), millpond.App(proxy.url, send_timeout=2).topic("orders")
    proxy.faults["batch"] = [lose_response] * 100
    with pytest.raises(millpond.SendError) as caught:
        orders.send(1)
    error = pickle.loads(pickle.dumps(caught.value))
    assert error.ambiguous and error.retriable and str(error) == str(caught.value)
    assert millpond.App(broker.url).topic("orders").send(1, idempotency_key=error.idempotency_key).offset == 0
    assert len(stored(api, "orders")) == 1


def test_a_request_that_changes_something_is_not_repeated_after_a_lost_response(broker, proxy):
    api, app = Api(broker).with_billing(), millpond.App(proxy.url)
    proxy.faults["messages"] = [lose_response] * 2
    with pytest.raises(millpond.Unavailable) as caught:
        app.request("POST", "/v1/topics/orders/messages", b"once")
    assert caught.value.ambiguous
    assert len(app.request("GET", "/v1/topics/orders/messages")["messages"]) == len(stored(api, "orders")) == 1


def test_a_topic_that_says_how_long_finished_messages_stay_gets_no_default_history(broker):
    app = millpond.App(broker.url)
    for topic in [app.topic("off", history=0), app.topic("replayed", retention=60)]:
        topic.send(1)
        assert app.request("GET", f"/v1/topics/{topic.name}")["rules"]["history_ms"] is None


def test_an_idle_connection_to_a_restarted_broker_is_not_used(broker):
    app = millpond.App(broker.url)
    app.request("PUT", "/v1/topics/first")
    broker.kill()
    broker.start()
    assert app.request("PUT", "/v1/topics/second")["created"]


def test_send_many_gives_up_after_one_timeout():
    orders, started = millpond.App(f"http://{free_address()}", send_timeout=1).topic("orders"), time.monotonic()
    with pytest.raises(millpond.SendManyError, match="30000 of 30000 messages failed") as caught:
        orders.send_many(range(30_000))
    assert all(error.retriable and not error.ambiguous for error in caught.value.results)
    assert time.monotonic() - started < 30, "each of the 30 batches waited for itself"


@pytest.mark.parametrize(("status", "affects_others"), [(503, True), (429, False)])
def test_with_fail_fast_only_the_first_send_of_an_outage_waits(broker, proxy, status, affects_others):
    app = millpond.App(proxy.url, send_timeout=3, fail_fast=True)
    Api(broker).with_billing().ok("PUT", "/v1/topics/mail")

    def outlasts(topic, refusals):
        proxy.faults["batch"] = [refuse(status, 3)] * refusals
        try:
            return bool(app.topic(topic).send(1))
        except millpond.SendError:
            return False

    assert not outlasts("orders", 1_000)
    assert not outlasts("orders", 5)
    assert outlasts("mail", 5) != affects_others
    assert outlasts("orders", 0) and outlasts("orders", 5)


def test_a_cancelled_asend_that_still_waits_is_withdrawn(broker, proxy):
    api, orders = Api(broker).with_billing(), millpond.App(proxy.url).topic("orders")
    may_respond = threading.Event()
    proxy.faults["batch"] = [lambda forward: (may_respond.wait(60), forward())[1]]

    async def main():
        first = asyncio.create_task(orders.asend("first"))
        await asyncio.to_thread(wait_until, lambda: proxy.bodies("batch"))
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(orders.asend("cancelled"), 0.05)
        await asyncio.sleep(0)
        may_respond.set()
        await asyncio.gather(first, orders.asend("last"))

    asyncio.run(main())
    assert [message["payload"] for message in stored(api, "orders")] == ['"first"', '"last"']


WEB = """
import os
import millpond

orders = millpond.App().topic("orders")
orders.send("preloaded")

def application(environ, start_response):
    sent = orders.send(environ["PATH_INFO"])
    start_response("200 OK", [])
    return [b"%d" % sent.offset]
"""


@pytest.mark.parametrize("kind", ["gthread", "gevent"])
def test_gunicorn_publishes_after_it_has_preloaded_and_forked(programs, broker, tmp_path, kind):
    (tmp_path / "web.py").write_text(WEB)
    address = free_address()
    options = ["--preload", "--workers", "2", "--worker-class", kind, "--threads", "4", "--bind", address]
    server = programs.start(
        [sys.executable, "-m", "gunicorn", *options, "web"], environment(broker) | {"HOME": str(tmp_path)}
    )
    wait_until(lambda: "Booting worker" in server.log, 60)
    with ThreadPoolExecutor(8) as pool:
        offsets = list(pool.map(lambda n: int(requests.get(f"http://{address}/{n}", timeout=60).text), range(40)))
    payloads = [json.loads(message["payload"]) for message in stored(Api(broker), "orders")]
    assert [payloads[offset] for offset in offsets] == [f"/{number}" for number in range(40)]
    assert len(payloads) == 41


def test_drain_runs_chains_and_delays_in_the_order_of_time_and_in_this_thread(millpond_broker):
    app, seen = millpond.App("http://127.0.0.1:1", token="production"), []
    orders, mail = app.topic("orders"), app.topic("mail")

    @orders.handler("billing")
    def bill(job):
        seen.append((job.data, threading.current_thread()))
        job.send_on_ack(mail, f"mail {job.data}", delay=timedelta(hours=2), headers=job.headers)

    @mail.handler("send")
    async def send(job):
        seen.append((job.data, threading.current_thread()))
        assert job.idempotency_key is None and job.headers == {}

    orders.send("late", delay=timedelta(hours=1))
    orders.send("early")
    assert len(millpond_broker.drain(app)) == 1
    assert len(millpond_broker.drain(app, advance=timedelta(hours=2, minutes=59))) == 2
    [last] = millpond_broker.drain(app, advance=61)
    assert last == millpond.testing.Run("mail", "send", 1, 1, "ack", None)
    assert seen == [(data, threading.current_thread()) for data in ("early", "late", "mail early", "mail late")]


def test_drain_and_adrain_call_on_settled(millpond_broker):
    app, seen = millpond.App(), []
    orders = app.topic("orders")
    orders.handler("billing", max_attempts=1)(lambda job: 1 / job.data)
    app.on_settled(lambda job, outcome, error: seen.append(job.data))

    @app.on_settled
    async def count(job, outcome, error):
        seen.append(outcome)

    orders.send(0)
    millpond_broker.drain(app)
    orders.send(1)
    asyncio.run(millpond_broker.adrain(app))
    assert seen == [0, "nack", 1, "ack"]


def test_adrain_runs_on_the_tests_loop_and_stops_an_endless_chain(millpond_broker):
    app = millpond.App()
    orders = app.topic("orders")

    async def main():
        loop = asyncio.get_running_loop()

        @orders.handler("billing")
        async def bill(job):
            assert asyncio.get_running_loop() is loop
            await orders.asend(job.data + 1)

        await orders.asend(0)
        with pytest.raises(millpond.Error, match="still ready after 5 jobs"):
            await millpond_broker.adrain(app, max_jobs=5)

    asyncio.run(main())
    assert app.request("GET", f"{BILLING}/activity")["counters"]["acked"] == 5
    assert app.request("GET", BILLING)["in_flight"] == 0


def test_the_test_broker_can_be_an_external_one(secured, monkeypatch):
    monkeypatch.setenv("MILLPOND_TEST_API", secured.url)
    monkeypatch.setenv("MILLPOND_TEST_TOKEN", secured.token)
    app = millpond.App()
    with millpond.testing.Broker() as external:
        app.topic("orders").send(1)
        assert receive(external, app, app.topic("orders"))[1] == [1]
        with pytest.raises(millpond.Refused, match="manual"):
            external.drain(app, advance=1)
    with pytest.raises(millpond.Error, match="cannot run"):
        millpond.testing.Broker("/no/such/binary").__enter__()


def test_an_example_job_has_every_field():
    job = millpond.Job.example(Model(id=7), key=b"\xff", headers={"traceparent": "t"}, attempt=3, last_attempt=True)
    assert (job.payload, job.key, job.trace_context) == (b'{"id":7}', "\udcff", {"traceparent": "t"})
    assert (job.attempt, job.deliveries, job.last_attempt, job.offset) == (3, 3, True, 0)
    assert uuid.UUID(job.id) and job.published_at <= datetime.now(UTC)
    assert not job.signal.wait(0)
    job.signal.set("timeout")
    assert job.signal.wait() and job.signal.reason == "timeout"


def test_the_package_has_the_workspaces_version_and_no_command():
    version = tomllib.loads((REPOSITORY / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    package = importlib.metadata.distribution("millpond")
    assert package.version == millpond._config.VERSION == version
    assert package.requires == ["celery<6,>=5.3; extra == 'celery'", f"millpond-server=={version}; extra == 'server'"]
    assert {entry.group for entry in package.entry_points} == {"celery.commands", "pytest11"}
    assert "site-packages" in millpond.__file__
    assert (Path(millpond.__file__).parent / "py.typed").exists()


def packed_assignments(file):
    """Yields the places of `a, b = x, y`, for which Ruff has no rule."""
    for node in ast.walk(ast.parse(file.read_text())):
        is_display = isinstance(node, ast.Assign) and isinstance(node.value, ast.Tuple | ast.List)
        if is_display and any(isinstance(target, ast.Tuple | ast.List) for target in node.targets):
            yield f"{file.relative_to(REPOSITORY)}:{node.lineno}"


@pytest.mark.parametrize("directory", ["sdk/python/src", "examples"])
def test_each_value_has_its_own_assignment(directory):
    files = [file for file in (REPOSITORY / directory).rglob("*.py") if not {".venv", "node_modules"} & set(file.parts)]
    assert files
    assert [place for file in files for place in packed_assignments(file)] == []


MISTYPED = """
import millpond
orders = millpond.App().topic("orders", int)
orders.send("text")  # type: ignore[call-overload]
orders.send(1, dealy=5)  # type: ignore[call-overload]
orders.send(1, outbox=None)  # type: ignore[call-overload]
orders.handler("billing", order="random")  # type: ignore[arg-type]

@orders.handler("billing")  # type: ignore[arg-type]
def wrong(job: millpond.Job[str]) -> None:
    job.send_on_ack(orders, "text")  # type: ignore[misc]

@orders.handler("audit")
async def right(job: millpond.Job[int]) -> None:
    await right(millpond.Job.example(job.data + 1))
"""


def test_a_type_checker_catches_mistakes(tmp_path):
    (tmp_path / "mistyped.py").write_text(MISTYPED)
    # In strict mode, an ignored error that does not occur is an error.
    done = subprocess.run(["mypy", "--strict", tmp_path / "mistyped.py"], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout


def test_the_pages_show_the_example_files():
    shown = blocks("docs/use/python.md", "python")
    shown += blocks("docs/use/library-topics.md", "python") + blocks("sdk/python/REFERENCE.md", "python")
    names = ["mail", "signup", "test_mail", "shop", "checkout", "test_shop", "tracing"]
    assert shown == [(GUIDE_EXAMPLES / f"{name}.py").read_text() for name in names]
    assert blocks("README.md", "python") == [(GUIDE_EXAMPLES / "readme.py").read_text()]


def test_the_guides_test_of_a_delayed_job_passes(millpond_broker, monkeypatch):
    page = (REPOSITORY / "docs/use/python.md").read_text()
    lines = page[page.index("    def test_a_delayed_job_waits") :].split("\n\n")[0].splitlines()
    monkeypatch.syspath_prepend(GUIDE_EXAMPLES)
    scope = {"mail": importlib.import_module("mail")}
    del sys.modules["mail"]
    exec("\n".join(line.removeprefix("    ") for line in lines), scope)
    scope["test_a_delayed_job_waits"](millpond_broker)


def test_the_readmes_commands_run_its_worker(programs, broker, tmp_path):
    (tmp_path / "shop.py").write_text(blocks("README.md", "python")[0])
    lines = (REPOSITORY / "README.md").read_text().replace("http://127.0.0.1:7480", broker.url).splitlines()
    commands = [line for line in lines if line.startswith(("    python ", "    curl "))]
    worker = programs.start(["sh", "-ec", "\n".join(commands)], environment(broker) | {"PYTHONUNBUFFERED": "1"})

    def charged():
        # The two handlers run at once, so their words may be mixed. curl's response comes before them.
        return sorted(filter(str.isdigit, worker.output.partition("charging order")[2]))

    wait_until(lambda: charged() == ["7", "8"], 60)
    assert "already exists with other settings" not in worker.log


@pytest.mark.parametrize(
    ("arguments", "charged"), [(["-m", "millpond", "work", "shop:app"], {1, 4}), (["-m", "embedded"], {1, 4, 5})]
)
def test_the_guides_workers_bill_its_orders(programs, secured, arguments, charged):
    api, env = Api(secured), environment(secured) | {"PYTHONPATH": str(GUIDE_EXAMPLES)}
    checkout = programs.start([sys.executable, "-m", "checkout"], env)
    assert checkout.wait() == 0 and checkout.output == "the first order has offset 0\n"
    worker = programs.start([sys.executable, *arguments], env)
    wait_until(lambda: api.send("GET", "/v1/topics/invoices").json().get("next_offset") == len(charged), 60)
    assert worker.stop() == 0
    assert {json.loads(message["payload"])["order"] for message in stored(api, "invoices")} == charged
    assert [letter["error"] for letter in api.ok("GET", f"{BILLING}/dead")] == ["nothing to charge"]


def test_the_guides_task_welcomes_its_users(programs, secured):
    env = environment(secured) | {"PYTHONPATH": str(GUIDE_EXAMPLES), "PYTHONUNBUFFERED": "1"}
    assert programs.start([sys.executable, "-m", "signup"], env).wait() == 0
    worker = programs.start([sys.executable, "-m", "millpond", "work", "mail:app", "--concurrency", "1"], env)
    wait_until(lambda: "di@example.com in en" in worker.output, 60)
    assert worker.output.startswith("welcoming ada@example.com in de\nwelcoming cy@")


def test_the_tracing_example_continues_the_senders_trace(millpond_broker):
    trace.set_tracer_provider(TracerProvider())
    example, spans = runpy.run_path(str(GUIDE_EXAMPLES / "tracing.py")), []
    orders = example["app"].topic("orders")
    orders.handler("billing")(lambda job: spans.append(trace.get_current_span()))
    with example["tracer"].start_as_current_span("checkout") as checkout:
        orders.send(1)
    millpond_broker.drain(example["app"])
    assert [(span.name, span.parent.span_id) for span in spans] == [("process orders", checkout.context.span_id)]


def test_a_sender_does_not_load_the_worker():
    code = "import millpond, sys; millpond.App(); print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert "millpond._app" in loaded and not {"millpond._worker.executor", "millpond._worker.worker"} & set(loaded)
