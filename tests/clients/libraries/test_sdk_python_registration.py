"""What the Python library tells the broker of its tasks, its slots for each, and its rules without them."""

import asyncio
import logging
import socket
import sys
import threading
import time
import urllib.request
from contextlib import contextmanager

import httpx
import millpond
import pytest
import requests
import urllib3

from harness import wait_until
from http_support import Api
from sdk_support import environment, proxy_page, refuse

RUN = "/v1/topics/tasks/subscriptions/run"

APPLICATION = """
import json, os, pathlib, time
import millpond

os.environ["MILLPOND_APP_VERSION"] = "from dotenv"
app = millpond.App()
app.queue("tasks", concurrency=json.loads(os.environ.get("QUEUE_CONCURRENCY", "null")))

def report(name):
    os.write(1, json.dumps({"event": name}).encode() + b"\\n")

@app.task
def export():
    report("export")
    while not pathlib.Path("go").exists():
        time.sleep(0.1)

@app.task
def mail():
    report("mail")

@app.task
def load():
    app.task(name="late")(lambda: None).send().result(20)
    report("late")

@app.task(max_attempts=1)
def fail():
    raise ValueError("bad input")
"""


@contextmanager
def working(app, **options):
    """Runs a worker on another thread, and raises its error."""
    loop, stop = asyncio.new_event_loop(), asyncio.Event()
    work = loop.create_task(app.work(stop, **options))
    thread = threading.Thread(target=loop.run_until_complete, args=(asyncio.wait([work]),))
    thread.start()
    try:
        yield
    finally:
        loop.call_soon_threadsafe(stop.set)
        thread.join()
        loop.close()
    work.result()


@pytest.fixture
def supervise(programs, tmp_path):
    (tmp_path / "shop.py").write_text(APPLICATION)
    command = [sys.executable, "-m", "millpond", "work", "shop"]
    return lambda broker, *options, **env: programs.start([*command, *options], environment(broker) | env)


def send(api, task, count=1):
    api.send("PUT", "/v1/topics/tasks")
    api.ok("POST", "/v1/topics/tasks/messages/batch", [{"payload": "{}", "headers": {"millpond-task": task}}] * count)


def workers(broker):
    return Api(broker).ok("GET", "/v1/workers")["workers"]


def logged(caplog, level):
    return [record.getMessage() for record in caplog.records if record.levelno == level]


def test_a_supervisor_registers_before_its_first_take_and_says_when_it_ends(supervise, broker, proxy):
    worker = supervise(proxy, "--processes", "2")
    [listed] = wait_until(lambda: proxy.bodies("take") and workers(broker), 60)
    assert listed["name"] == f"{socket.gethostname()}:{worker.process.pid}"
    assert (listed["version"], listed["slots"]) == ("from dotenv", 28) and listed["library"].startswith("python 0.")
    assert sorted(listed["tasks"]) == ["export", "fail", "load", "mail"]
    first, heartbeat, *_ = wait_until(lambda: len(proxy.bodies("workers")) > 1 and proxy.bodies("workers"))
    assert heartbeat["subscriptions"] == [{"topic": "tasks", "subscription": "run"}]
    assert {(take["registered_as"], take["consumer"]) for take in proxy.bodies("take")} == {
        (first["worker"], listed["name"])
    }

    send(Api(broker), "fail")
    wait_until(lambda: "failed, so it becomes a dead letter\nTraceback" in worker.log)
    assert worker.stop() == 0 and worker.log.count(" ERROR ") == 1
    assert proxy.bodies("workers")[-1]["stopping"] and not any(one["library"] for one in workers(broker))


def test_each_cluster_learns_only_of_its_own_queues_and_again_after_a_restart(start_broker):
    home, far = start_broker(), start_broker()
    app = millpond.App(home.url, version="1.4.2", clusters={"far": {"api": far.url}})
    app.task(name="near")(lambda: None)
    app.queue("videos", cluster="far").task(name="encode")(lambda: None)

    def stated(broker):
        return [(one["topic"], one["tasks"], one["version"]) for one in workers(broker) if one["library"]]

    with working(app):
        assert wait_until(lambda: stated(home)) == [("tasks", ["near"], "1.4.2")]
        wait_until(lambda: stated(far))
        far.kill()
        far.start()
        assert wait_until(lambda: stated(far)) == [("videos", ["encode"], "1.4.2")]


def test_failing_heartbeats_neither_stop_a_worker_nor_change_its_rules(broker, proxy):
    app = millpond.App(proxy.url)
    fail = app.task(name="fail", max_attempts=1)(lambda: 1 / 0)
    # The first registration is repeated before any take.
    proxy.faults["workers"] = [refuse(503, 5)]
    first = fail.send()
    with working(app):
        wait_until(lambda: first.status().state == "dead")
        proxy.faults["workers"] = [proxy_page(403), proxy_page(200, b"{}"), refuse(500, 1), lambda forward: None]
        sent = 1
        while proxy.faults["workers"]:
            with pytest.raises(millpond.JobFailed):
                fail.send().result(30)
            sent += 1
            time.sleep(0.3)
    assert [dead.reason for dead in fail.dead_letters()] == ["max_attempts"] * sent


@pytest.mark.parametrize("fault", [proxy_page(502), proxy_page(401), lambda forward: None], ids=["502", "401", "cut"])
def test_a_worker_that_cannot_register_says_once_what_is_not_applied(proxy, caplog, monkeypatch, fault):
    monkeypatch.setattr("millpond._worker.registration._START_S", 0.5)
    app = millpond.App(proxy.url)
    task = app.task(name="sync", rate="1/min")(lambda: None)
    proxy.faults["workers"] = [fault] * 1_000
    with working(app):
        task.send().result(30)
        count = len(proxy.bodies("workers"))
        wait_until(lambda: len(proxy.bodies("workers")) > count + 1)
    [error] = logged(caplog, logging.ERROR)
    assert "nothing applies rate of sync" in error and "will keep trying" in error


def test_a_worker_that_is_not_registered_reports_no_outage(proxy):
    proxy.hidden.add("/v1/workers")
    app = millpond.App(proxy.url)
    sync = app.task(name="sync", max_attempts=2, backoff_initial=0.01, outage_for=ArithmeticError, retry_for=())(
        lambda: 1 / 0
    )
    with working(app), pytest.raises(millpond.JobFailed):
        sync.send().result(30)
    sent = [one for body in proxy.bodies("take") + proxy.bodies("settle") for one in body["settlements"]]
    assert {(one["outcome"], one.get("code")) for one in sent} == {("nack", None), ("reject", None)}


def test_a_running_job_can_declare_a_task_and_wait_for_its_result(supervise, broker):
    send(Api(broker), "load")
    worker = supervise(broker)
    worker.wait_for("late")
    assert "Traceback" not in worker.log


def test_a_worker_withdraws_its_registration_if_a_further_task_is_refused(broker):
    app = millpond.App(broker.url)
    for number in range(1_000):
        app.task(name=f"task-{number}")(lambda: None)
    with working(app):
        wait_until(lambda: workers(broker))
        late = app.task(name="late")(lambda: "done")
        # Without a control, the broker would know no further name, and give the job to any worker.
        late.limit(max_in_flight=5)
        assert late.send().result(20) == "done"
        assert not any(one["library"] for one in workers(broker))


@pytest.mark.parametrize(
    ("options", "env", "slow"),
    [
        ([], {}, 16),
        (["--processes", "2"], {}, 28),
        (["--concurrency", "8"], {}, 7),
        (["--processes", "2"], {"QUEUE_CONCURRENCY": "4"}, 7),
    ],
)
def test_the_slow_jobs_of_one_task_leave_slots_for_the_others(supervise, broker, proxy, tmp_path, options, env, slow):
    api = Api(broker)
    send(api, "export", 40)
    worker = supervise(proxy, *options, **env)
    worker.wait_for("export", slow)
    send(api, "mail", 5)
    worker.wait_for("mail", 5)
    assert len(worker.events("export")) == slow

    # The take for the reserve waits, and makes way when an ordinary slot is free.
    wait_until(lambda: proxy.bodies("take")[-1]["subscriptions"][0].get("except_tasks") == ["export"])
    takes = len(proxy.bodies("take"))
    time.sleep(0.5)
    assert len(proxy.bodies("take")) <= takes + 2
    (tmp_path / "go").touch()
    wait_until(lambda: len(worker.events("export")) == 40, 20)


def test_with_one_job_per_process_no_process_is_reserved(supervise, broker):
    send(Api(broker), "export", 8)
    supervise(broker, "--one-job-per-process", "--processes", "8").wait_for("export", 8)


@pytest.mark.parametrize(("limit", "job_s"), [(16, 0.05), (16, 0), (None, 0)])
def test_a_busy_handler_does_not_keep_a_quiet_task_from_the_reserve(broker, limit, job_s):
    app, go, started = millpond.App(broker.url, concurrency=limit), threading.Event(), []
    export = app.task(name="export")(lambda: started.append("export") or go.wait(60))
    mail = app.task(name="mail")(lambda: None)
    events = app.topic("events")

    @events.handler("count")
    def count(job):
        started.append("event")
        if job_s:
            job.send_on_ack(events, 1)
        time.sleep(job_s)

    with working(app):
        try:
            export.send_many(export.message() for _ in range(12))
            wait_until(lambda: len(started) == 12)
            backlog = 100 if job_s else 5_000
            events.send_many(range(backlog))
            wait_until(lambda: len(started) > 40)
            mail.send().result(10)
            assert job_s or len(started) < backlog
        finally:
            go.set()


def test_a_stated_limit_includes_the_reserve_which_serves_every_cluster(start_broker):
    home, far, go, started = start_broker(), start_broker(), threading.Event(), []
    app = millpond.App(home.url, concurrency=16, clusters={"far": {"api": far.url}})
    names = ("export", "backup", "report", "mail")
    export, backup, report, mail = (
        app.task(name=name)(lambda name=name: started.append(name) or go.wait(60)) for name in names
    )
    events = app.topic("events", cluster="far")
    events.handler("count")(lambda job: started.append("event"))
    export.send_many(export.message() for _ in range(30))
    with working(app):
        try:
            wait_until(lambda: len(started) == 14)
            events.send(1)
            wait_until(lambda: "event" in started)
            for task in (backup, backup, report, mail):
                task.send()
            wait_until(lambda: len(started) == 17)
            time.sleep(0.5)
            assert len(started) == 17 and len(set(started[14:])) == 3
        finally:
            go.set()
        wait_until(lambda: len(started) == 35)


@pytest.mark.parametrize("settings", [{"task_order": "sent"}, {"fair": True}, None])
def test_a_queue_whose_tasks_cannot_pass_each_other_uses_all_its_slots(broker, proxy, settings):
    app, go, started = millpond.App(proxy.url, concurrency=8), threading.Event(), []
    if settings is None:
        proxy.hidden.add("/v1/workers")
    queue = app.queue("tasks", **settings or {})
    export, _ = (queue.task(name=name)(lambda: started.append(1) or go.wait(60)) for name in ("export", "mail"))
    export.send_many(export.options(key=str(key)).message() for key in range(8))
    with working(app):
        try:
            wait_until(lambda: len(started) == 8)
        finally:
            go.set()


def test_the_reserve_follows_the_order_that_an_operator_sets(broker):
    app, go, started = millpond.App(broker.url, concurrency=8), threading.Event(), []
    export = app.task(name="export")(lambda: started.append(1) or go.wait(60))
    mail = app.task(name="mail")(lambda: None)

    def set_order(order, slots):
        broker.cli("subscription", "update", "tasks", "run", "--task-order", order)
        wait_until(lambda: workers(broker)[0]["slots"] == slots)

    with working(app):
        try:
            wait_until(lambda: workers(broker))
            set_order("sent", 8)
            set_order("fair", 7)
            # A take for eight jobs may still be waiting, and this job ends it.
            mail.send().result(30)
            export.send_many(export.message() for _ in range(9))
            mail.send().result(30)
            wait_until(lambda: len(started) == 7)
            set_order("sent", 8)
            wait_until(lambda: len(started) == 8)
        finally:
            go.set()


def test_hooks_and_logs_tell_an_excused_last_attempt_from_a_death(broker, caplog):
    app, settled = millpond.App(broker.url), []
    errors = [ExceptionGroup("", [KeyError(), ConnectionResetError()]), OSError("bad input")]

    @app.task(max_attempts=1, outage_for=ConnectionError, retry_for=OSError)
    def sync():
        assert millpond.current_job().last_attempt
        raise errors.pop(0)

    app.on_settled(lambda job, outcome, error: settled.append((outcome, job.last_attempt)))
    sync.send()
    with working(app):
        wait_until(lambda: len(settled) == 2)
    assert settled == [("nack", False), ("reject", True)]
    [death] = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert "becomes a dead letter" in death.getMessage() and str(death.exc_info[1]) == "bad input"
    assert [dead.reason for dead in sync.dead_letters()] == ["max_attempts"]


def test_an_outage_implies_a_retry_and_a_drain_goes_through_it(millpond_broker):
    app, is_down = millpond.App(), True

    @app.task(max_attempts=2, outage_for=(TimeoutError, ConnectionError), retry_for=())
    def sync():
        if is_down:
            raise ConnectionError

    sync.send_many(sync.message() for _ in range(10))
    assert {run.outcome for run in millpond_broker.drain(app, advance=600)} == {"nack"}
    is_down = False
    assert [run.outcome for run in millpond_broker.drain(app, advance=120)] == ["ack"] * 10
    assert not any(one["library"] for one in app.request("GET", "/v1/workers")["workers"])


def failure_code(broker, function):
    """Runs a job of a task that has `outage_for=ConnectionError`, and returns the code of its failure."""
    app = millpond.App()
    app.task(name="call", outage_for=ConnectionError)(function).send()
    assert len(broker.drain(app)) == 1
    [task] = app.request("GET", "/v1/tasks")["tasks"]
    return task["last_failure"]["code"]


def get_with_async_httpx(url):
    asyncio.run(httpx.AsyncClient().get(url))


@pytest.mark.parametrize(
    "get",
    [urllib.request.urlopen, requests.get, httpx.get, lambda url: urllib3.request("GET", url), get_with_async_httpx],
    ids=["urllib", "requests", "httpx", "urllib3", "async_httpx"],
)
def test_a_refused_connection_is_an_outage_with_any_http_client(millpond_broker, get):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{closed.getsockname()[1]}"
        assert failure_code(millpond_broker, lambda: get(url)) == 69


def caused(error, cause):
    error.__cause__ = cause
    return error


def in_a_cycle():
    first = KeyError()
    return caused(first, caused(ValueError(), first))


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (caused(KeyError(), ExceptionGroup("", [ValueError(), caused(OSError(), ConnectionError())])), 69),
        (caused(KeyError(), TimeoutError()), 0),
        (in_a_cycle(), 0),
        (caused(millpond.Retry(), ConnectionError()), 0),
        (caused(millpond.Reject(), ConnectionError()), 0),
        (ExceptionGroup("", [KeyError(), caused(millpond.Retry(), ConnectionError())]), 0),
    ],
    ids=["nested", "other", "cycle", "retry", "reject", "grouped_retry"],
)
def test_the_causes_of_an_error_can_make_it_an_outage_unless_it_is_a_verdict(millpond_broker, error, code):
    def call():
        raise error

    assert failure_code(millpond_broker, call) == code


def test_a_sends_attempts_and_backoff_win_over_its_tasks(millpond_broker):
    app = millpond.App()
    fail = app.queue("tasks", jitter="none").task(name="fail", max_attempts=2, backoff_initial=1)(lambda: 1 / 0)
    fail.options(max_attempts=3, backoff_initial=100).send()
    assert [len(millpond_broker.drain(app, advance=seconds)) for seconds in (95, 10, 190, 600)] == [1, 1, 0, 1]
    assert [dead.attempts for dead in fail.dead_letters()] == [3]


@pytest.mark.parametrize(("order", "places"), [(None, [3]), ("fair", [0, 1])])
def test_a_drain_keeps_the_order_of_sends_unless_the_queue_is_fair(millpond_broker, order, places):
    app = millpond.App()
    a, b = (app.queue("tasks", task_order=order).task(name=name)(lambda: None) for name in "ab")
    for task in (a, a, a, b):
        task.send()
    assert [run.task for run in millpond_broker.drain(app)].index("b") in places


def test_code_pauses_and_limits_a_task_even_before_its_first_worker(millpond_broker):
    app = millpond.App()
    sync = app.task(name="sync", rate="1/min", burst=2, max_in_flight=4)(lambda: None)
    mail = app.task(name="mail")(lambda: None)

    def limits():
        [task] = app.request("GET", "/v1/tasks", query={"task": "sync"})["tasks"]
        return task["rate_per_day"], task["burst"] if task["rate_per_day"] else None, task["max_in_flight"]

    sync.pause()
    sync.send_many(sync.message() for _ in range(3))
    mail.send()
    assert [run.task for run in millpond_broker.drain(app, advance=600)] == ["mail"]
    asyncio.run(sync.aresume())
    assert [len(millpond_broker.drain(app, advance=seconds)) for seconds in (30, 40)] == [2, 1]

    sync.limit(rate="1/d", burst=7)
    assert limits() == (1, 7, 4)
    asyncio.run(sync.alimit(max_in_flight=None))
    millpond_broker.drain(app)
    assert limits() == (1, 7, None)
    sync.limit(rate=None, max_in_flight=1)
    assert limits() == (None, None, 1)
    sync.reset_limits()
    assert limits() == (1440, 2, 4)


def test_the_broker_accepts_every_form_of_rate_that_the_library_does(millpond_broker):
    app = millpond.App()
    words = ["sec", "second", "min", "minute", "hr", "hour", "day"]
    units = ["ms", "s", "m", "h", "d", *words, *(f"{word}s" for word in words)]
    rates = [f"2/{unit}" for unit in units] + ["5", "0.5/s", "1/10s", "3 / 1.5 h", "100 per second", "1000000/s"]
    for rate in rates:
        app.task(name=rate, rate=rate)(lambda: None)
    millpond_broker.drain(app)
    assert {one["task"] for one in app.request("GET", "/v1/tasks")["tasks"] if one["rate"]} == set(rates)


def test_a_recorder_notes_controls_and_applies_none(millpond_recorder):
    app = millpond.App()
    last = app.task(name="last")(lambda: millpond.current_job().last_attempt)
    last.pause()
    last.limit(rate=None, max_in_flight=2)
    last.send()
    last.options(max_attempts=1).send()
    assert [run.result for run in millpond_recorder.run(app)] == [False, True]
    changes = [{"paused": True}, {"rate": None, "max_in_flight": 2}]
    assert millpond_recorder.controls == [{"topic": "tasks", "task": "last"} | change for change in changes]


def test_mistaken_limits_are_refused_where_they_are_stated(millpond_recorder):
    app = millpond.App()
    task = app.task(name="task")(lambda: None)
    mistakes = [
        ("outage_for must be a class", lambda: app.task(outage_for=[OSError])),
        ("outage_max must be from 1 s to 30 days", lambda: app.task(outage_max=0)),
        ("outage_max must be from 1 s to 30 days", lambda: app.task(outage_max=31 * 86_400)),
        ('such as "10/s"', lambda: app.task(rate=10)),
        ('such as "10/s"', lambda: app.task(rate="10/fortnight")),
        ("from 1/d to", lambda: app.task(rate="0/s")),
        ("from 1/d to", lambda: app.task(rate="1/0s")),
        ("from 1/d to", lambda: task.limit(rate="1001/ms")),
        ("burst needs a rate", lambda: app.task(burst=5)),
        ("burst needs a rate", lambda: task.limit(rate=None, burst=5)),
        ("from 1 to 100000, not 0", lambda: app.task(max_in_flight=0)),
        ("from 1 to 100000, not True", lambda: task.limit(max_in_flight=True)),
        ("reset_limits", task.limit),
        ("task_order must be", lambda: app.queue("tasks", task_order="")),
        ("version must be text", lambda: millpond.App(version=3)),
        ("the limit is 200", lambda: millpond.App(version="é" * 101)),
    ]
    for text, mistake in mistakes:
        with pytest.raises((TypeError, ValueError), match=text):
            mistake()
    assert millpond_recorder.controls == []


def test_the_worker_counts_attempts_while_a_proxy_blocks_its_registration(broker, proxy, caplog, monkeypatch):
    monkeypatch.setattr("millpond._worker.registration._PROBE_S", 0)
    proxy.blocked |= {"/v1/workers", "/v1/declare"}
    app = millpond.App(proxy.url)
    queue = app.queue("tasks", backoff_fixed=3600)
    fail = queue.task(name="fail", max_attempts=2, backoff_initial=0.01, rate="100/s", outage_for=OSError)(
        lambda: 1 / 0
    )

    def deaths(count):
        wait_until(lambda: len(list(fail.dead_letters())) == count)
        return [(dead.reason, dead.attempts) for dead in fail.dead_letters()]

    with working(app):
        wait_until(lambda: len(proxy.bodies("workers")) > 1)
        for _ in range(2):
            fail.options(max_attempts=3).send()
        assert deaths(2) == [("rejected", 2)] * 2
        assert not any("registered_as" in take for take in proxy.bodies("take"))

        caplog.set_level(logging.INFO, "millpond")
        proxy.blocked.clear()
        wait_until(lambda: "the broker now applies" in caplog.text)
        fail.options(max_attempts=3).send()
        assert deaths(3)[2] == ("max_attempts", 3)
    [error] = [text for text in logged(caplog, logging.ERROR) if "a proxy must let" in text]
    assert "outage_for of fail, rate of fail" in error


def test_a_queue_that_the_broker_refuses_has_its_attempts_counted_beside_one_that_it_accepts(broker, caplog):
    app = millpond.App(broker.url)
    crowded = [app.task(name=f"task-{number}", max_attempts=1)(lambda: 1 / 0) for number in range(1_001)]
    other = app.queue("other").task(name="other", max_attempts=1)(lambda: 1 / 0)
    tasks = crowded[-1], other
    with working(app):
        for task in tasks:
            with pytest.raises(millpond.JobFailed):
                task.send().result(30)
    assert [dead.reason for task in tasks for dead in task.dead_letters()] == ["rejected", "max_attempts"]
    assert sum("does not know its tasks" in text for text in logged(caplog, logging.WARNING)) == 1
