"""Celery applications on Millpond, as docs/use/celery.md describes them. `.ci/celery` adds the oldest Celery."""

import json
import os
import re
import signal
import sys
import threading
import time
from contextlib import closing
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from uuid import uuid4

import millpond
import pytest
from celery import chord, group
from celery.exceptions import ChordError, SoftTimeLimitExceeded, TaskRevokedError, TimeLimitExceeded, WorkerLostError
from celery.exceptions import TimeoutError as ResultTimeout
from kombu.exceptions import ContentDisallowed, OperationalError
from millpond._job import Signal
from millpond.celery import Unsupported, _starts
from millpond.celery._broker import Broker as BridgedBroker
from millpond.celery._envelope import Envelope
from millpond.celery._node import Node
from millpond.celery._notices import notices
from millpond.celery._queues import build
from millpond.celery._run import Run

import celery_jobs
from celery_support import RUN, WAIT_S, Site, fails, in_both, in_both_if_soak, in_own, in_soak, wait_for_end
from celery_support import shared as shared
from celery_support import site as site
from harness import REPOSITORY, wait_until
from http_support import Api
from sdk_support import Proxy, blocks, environment, lose_response, stored

DJANGO_SETTINGS = """
import json, os, sentry_sdk
from sentry_sdk.integrations.celery import CeleryIntegration

DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db", "CONN_MAX_AGE": None}}

def show(event, hint):
    found = {"id": event["tags"]["celery_task_id"], "error": event["exception"]["values"][-1]["type"]}
    os.write(1, json.dumps({"event": "sentry", **found}).encode() + b"\\n")

integrations = {"integrations": [CeleryIntegration()], "auto_enabling_integrations": False}
sentry_sdk.init(dsn="http://key@127.0.0.1:1/1", before_send=show, send_client_reports=False, **integrations)
"""
DJANGO_TASKS = """
from celery import shared_task
from django.db import OperationalError, connection

@shared_task(autoretry_for=[OperationalError], max_retries=1, default_retry_delay=0)
def query():
    connection.cursor().execute("SELECT * FROM missing")
"""
MANY_TASKS = """
from celery_jobs import app

def nothing(): ...

for number in range(1_000):
    app.task(name=f"task{number}", queue="elsewhere", shared=False)(nothing)
"""

STATEFUL = """
import os, socket, sys
from concurrent.futures import ThreadPoolExecutor
from celery import signals
from celery_jobs import app, millpond

millpond.celery.use_worker(app)
(port := socket.socket(socket.AF_UNIX)).bind("\\0" + os.getcwd()[-90:])
(runtime := ThreadPoolExecutor(1)).submit(int).result()
loaded = []
signals.worker_ready.connect(lambda **_: loaded.append("model"), weak=False)

@app.task(name="infer")
def infer(uses_thread):
    return runtime.submit(list, loaded).result(30) if uses_thread else loaded

if __name__ == "__main__":
    app.start(sys.argv[sys.argv.index("worker") :])
"""


# Jobs


@in_both
def test_a_job_has_its_name_its_id_and_readable_arguments_which_arrive_equal(site):
    values = {"when": datetime(2030, 1, 2, tzinfo=UTC), "price": Decimal("1.10"), "big": 2**70, "odd": "\udc80"}
    result = site.echo.delay("Zoë", (1, 2), **values)
    assert result.get(WAIT_S) == [["Zoë", [1, 2]], values]
    [job] = site.jobs(result)
    assert job["task"] == "echo" and job["payload"].startswith('{"args":["Zoë",[1,2]],"kwargs":{"when":')
    assert site.ended(site.add.delay(2, 3))[0]["result"] == 5
    assert site.echo.apply_async([7], compression="gzip").get(WAIT_S) == [[7], {}]
    is_on_main_thread, headers = site.describe.apply_async(headers={"at": values["when"]}).get(WAIT_S)
    assert is_on_main_thread and headers["at"] == values["when"]


@in_both_if_soak
def test_protocol_1_carries_a_chain_a_chord_and_a_retry(site, programs):
    old = site.another(programs, prefix="", task_protocol=1)
    assert (old.add.s(1) | old.add.s(2)).delay().get(WAIT_S) == 3
    assert chord([old.add.s(1), old.add.s(2)], old.add.s(4)).delay().get(WAIT_S) == 7
    assert old.echo.apply_async([7], countdown=0.1, compression="gzip").get(WAIT_S) == [[7], {}]
    (whole := site.another(programs, task_protocol=1)).work()
    assert (retried := whole.flaky.delay(["fail", "end"])).get(WAIT_S) == [1, ""]
    assert [job["failures"] for job in whole.ended(retried)] == [1]


def test_a_result_that_only_the_backend_can_keep_does_not_read_as_null(site):
    result = site.echo.delay(text := "x" * 70_000)
    assert result.get(WAIT_S) == [[text], {}]
    assert "result backend" in site.ended(result)[0]["result_error"]


@in_both
def test_masked_arguments_stay_masked_through_a_retry(site):
    result = site.flaky.apply_async([["change", "secret"]], argsrepr="(***)")
    assert result.get(WAIT_S) == [1, "changed"]
    payloads = [job["payload"] for job in site.jobs(result)]
    assert [json.loads(one)["args"] for one in payloads] == ["(***)"] * 2 and "secret" not in str(payloads)


@in_both
def test_an_id_does_not_deduplicate(site):
    result = site.add.delay(1)
    site.add.apply_async([2], task_id=result.id)
    assert [job["result"] for job in site.ended(result)] == [1, 2]
    assert site.replaced.delay().get(WAIT_S) == 3


@in_both
def test_any_program_can_send_a_job_and_a_malformed_one_dies(site):
    def send(payload):
        sent = millpond.App(site.broker.url).topic("celery").send(payload, headers={"millpond-task": "add"})
        return site.app.AsyncResult(sent.id)

    assert send({"args": [1, 2]}).get(WAIT_S) == 3
    assert fails(send({"numbers": [1, 2]}), ValueError) and fails(send({"args": "12"}), ValueError)


@in_both
def test_nothing_is_unpickled_unless_the_application_allows_it(site, programs, tmp_path):
    class Directory:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "unpickled"),)

    assert fails(result := site.echo.apply_async([Directory()], serializer="pickle"), ContentDisallowed)
    assert site.ended(result)[0]["dead_reason"] == "undecodable" and not (tmp_path / "unpickled").exists()

    formats = {"accept_content": ["pickle"], "task_serializer": "pickle", "result_serializer": "pickle"}
    trusting = site.another(programs, prefix="trusting", result_expires=None, **formats)
    trusting.work()
    assert trusting.echo.delay({b"\xff"}).get(WAIT_S) == [({b"\xff"},), {}]
    assert len(wait_until(trusting.app.control.ping)) == len(wait_until(site.app.control.ping)) == 1


@in_both
def test_routing_follows_the_bindings_and_loses_no_job_silently(site):
    assert site.add.apply_async([1], exchange="news", routing_key="feed.sport").get(WAIT_S) == 1
    assert site.api.ok("GET", "/v1/topics/feeds_all")["next_offset"] == 1
    with pytest.raises(millpond.Error, match="no queue in task_queues is bound"):
        site.add.apply_async([1], exchange="news", routing_key="weather")


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, [9, 9, 6, 0, 0]),
        ({"task_queue_max_priority": 10}, [0, 0, 3, 8, 9]),
        ({"broker_transport_options": {"priorities": "rabbitmq"}}, [0, 0, 3, 9, 9]),
    ],
)
def test_priorities_run_in_the_direction_of_the_old_broker(site, programs, settings, expected):
    sender = Site(site.broker, programs, prefix=(prefix := uuid4().hex), **settings)
    for priority in (None, 0, 3, 9, 10):
        sender.add.apply_async(priority=priority)
    assert [int(job["headers"]["mp-priority"]) for job in stored(site.api, f"{prefix}.celery")] == expected
    with sender.app.connection() as connection:
        assert connection.default_channel.queue_declare("celery", passive=True).message_count == 5
    assert sender.app.control.purge() == 5


def test_a_queue_has_its_length_however_kombu_asks(site, programs):
    sender = Site(site.broker, programs, prefix=uuid4().hex)
    group(sender.add.s(), sender.add.s()).delay()
    with sender.app.connection() as connection:
        channel = connection.default_channel
        (queue := sender.app.amqp.queues["celery"](channel)).declare()
        queue.delete(if_empty=True)
        assert queue.queue_declare() == channel.queue_declare("celery", durable=True) == ("celery", 2, 0)
        assert channel._size("celery") == connection.SimpleQueue("celery").qsize() == 2
        assert channel._size("missing") == 0
    with site.app.connection() as connection:
        assert connection.default_channel.queue_declare("celery").consumer_count == 1


def test_only_a_new_queue_gets_the_order_of_sends_and_one_setting_makes_it_fair(site, programs):
    def orders():
        paths = (f"/v1/topics/{prefix}.{queue}/subscriptions/run" for queue in ("celery", "feeds_all"))
        return [site.api.ok("GET", path)["rules"]["task_order"] or "auto" for path in paths]

    own = site.another(programs, prefix=(prefix := uuid4().hex))
    own.add.delay()
    own.app.control.purge()  # This creates the queue.
    site.api.ok("PUT", f"/v1/topics/{prefix}.feeds_all")
    site.api.ok("PUT", f"/v1/topics/{prefix}.feeds_all/subscriptions/run")
    own.work()
    assert own.add.delay(1).get(WAIT_S) == 1 and orders() == ["sent", "auto"]
    assert site.api.ok("GET", RUN)["rules"]["task_order"] == "sent"
    own.worker.kill()
    site.another(
        programs, prefix=prefix, broker_transport_options={"queues": {"celery": {"task_order": "fair"}}}
    ).work()
    wait_until(lambda: orders() == ["fair", "auto"])


@in_both_if_soak
def test_a_job_keeps_its_place_in_a_queue_that_its_send_has_chosen(site, programs):
    own = site.another(programs, task_routes={"echo": {"queue": "feeds:all"}})
    results = [task.apply_async(queue="feeds:all") for task in (own.add, own.echo)]
    own.work().wait_for("start", 2)
    assert [one["id"] for one in own.worker.events("start")] == [one.id for one in results]
    rows = own.api.ok("GET", f"/v1/tasks?topic={own.topic('feeds_all')}&task=flaky")["tasks"]
    assert [(row["workers"], row["max_attempts"]) for row in rows] == [(1, 3)]


@in_both_if_soak
def test_with_too_many_tasks_one_is_stated_for_its_usual_queue_and_for_one_that_gets_its_job(site, programs, tmp_path):
    def tasks():
        rows = site.api.ok("GET", f"/v1/tasks?topic={prefix}.feeds_all")["tasks"]
        return {row["task"]: (row["workers"], row["max_attempts"]) for row in rows if "revoked" not in row["task"]}

    (tmp_path / "many.py").write_text(MANY_TASKS)
    routes = {"ec*": {"queue": "feeds:all"}}
    own = site.another(programs, prefix=(prefix := uuid4().hex), task_routes=routes, imports=["many"])
    own.work()
    assert own.echo.delay().get(WAIT_S) and tasks() == {"echo": (1, 4)}
    assert own.flaky.apply_async([["end"]], queue="feeds:all").get(WAIT_S) == [0, ""]
    assert "waits for a deployment" not in own.worker.log
    own.work("-n", "second")
    wait_until(lambda: tasks() == {"echo": (2, 4), "flaky": (2, 3)}, WAIT_S)


def test_two_queues_with_one_topic_get_one_warning_and_are_served_as_one(site, programs, caplog):
    own = site.another(programs)
    node = Node(own.app, BridgedBroker.at([own.settings["broker_url"]], {}), {"hostname": "w", "pool": None})
    _, served = build(node, ["feeds_all", "feeds:all"], Run)
    own.add.apply_async(queue="feeds:all")
    assert served.count(f"{own.topic('feeds_all')}/run") == 1
    assert caplog.text.count("the queues 'feeds:all' and 'feeds_all' are one topic") == 1


def test_the_url_of_a_cluster_is_shown_without_its_token():
    backend = celery_jobs.create(result_backend="millponds://:secret@a:1/shop;millponds://b:1").backend
    assert backend.as_uri() == "millponds://:**@a:1/shop;millponds://b:1/"


def test_a_purge_that_is_cancelled_raises(site, monkeypatch):
    monkeypatch.setattr(BridgedBroker, "post", lambda *_: {"job": 7, "state": "cancelled", "changed": 2})
    with pytest.raises(millpond.Error, match="cancelled after 2 jobs"):
        site.app.control.purge()


# Failures


@in_both
def test_a_failure_is_not_retried_and_its_dead_letter_can_be_redriven(site, tmp_path):
    result = site.read.delay(str(tmp_path / "file"))
    assert fails(result, FileNotFoundError)
    [job] = site.ended(result)
    assert job["outcome"] == "dead" and "in read" in job["stacks"][0]["text"] and site.starts(result) == [0]
    (tmp_path / "file").write_text("repaired")
    site.broker.cli("dead-letters", "redrive", "celery", "run", "--all", "--filter", f"celery-id={result.id}")
    wait_until(lambda: site.app.AsyncResult(result.id).result == "repaired")
    assert len(site.worker.events("failure", id=result.id)) == 1


@in_both
def test_retries_keep_their_count_and_their_changes(site, tmp_path):
    assert fails(plain := site.flaky.delay(["fail"] * 3), KeyError) and site.starts(plain) == [0, 1, 2]
    assert [[one["error"][:11] for one in job["history"]] for job in site.ended(plain)] == [
        ["KeyError: 0", "KeyError: 1", "KeyError: 2"]
    ]
    assert site.flaky.delay(["fail", "change", "end"]).get(WAIT_S) == [2, "changed"]
    assert site.flaky.delay(["fail"] * 7 + ["end"], max_retries=7).get(WAIT_S) == [7, ""]
    crashing = site.flaky.delay(["fail", str(tmp_path / "crashed")])
    assert crashing.get(WAIT_S) == [1, ""] and site.starts(crashing) == [0, 1, 1]


@pytest.mark.parametrize("how", ["crash", "exit"])
@in_both
def test_a_job_that_dies_outside_celery_fails_its_result_and_its_chain(site, how):
    result = (site.misbehave.si(how) | site.add.si(1)).delay()
    assert fails(result, WorkerLostError) and site.ended(result.parent)[0]["outcome"] == "dead"
    assert [one["error"] for one in site.worker.wait_for("failure", id=result.parent.id)] == ["WorkerLostError"]
    assert f"'misbehave[{result.parent.id}]'" in site.worker.log


@in_both
def test_a_rejected_job_is_a_dead_letter(site):
    assert site.ended(site.misbehave.delay("reject"))[0]["dead_reason"] == "rejected"


@in_both
def test_an_outage_fires_no_failure_callback_until_its_job_dies(site, tmp_path):
    survivor, victim = (site.dependent.delay(str(tmp_path / name)) for name in ("service", "never"))
    site.worker.wait_for("start", 2, id=survivor.id)
    wait_until(lambda: survivor.state == victim.state == "RETRY")
    edit = {"action": "dead_letter", "offsets": [site.jobs(victim)[0]["offset"]]}
    wait_until(lambda: site.api.ok("POST", f"{RUN}/messages/edit", edit)["changed"])
    site.worker.wait_for("failure", id=victim.id)
    (tmp_path / "service").touch()
    site.broker.cli("task", "resume", "dependent", "--queue", "celery")
    assert survivor.get(WAIT_S) == "" and not site.worker.events("failure", id=survivor.id)
    assert victim.state == "FAILURE"


@in_both
def test_time_limits_raise_and_then_end_the_job_without_a_retry(site, tmp_path):
    stubborn, never = site.stubborn.apply_async(time_limit=2), [str(tmp_path / "never")]
    soft = site.hold.apply_async(never, soft_time_limit=2).get(WAIT_S, propagate=False)
    # On an overloaded machine, a limit may pass before the task has begun.
    assert soft == "soft" or isinstance(soft, SoftTimeLimitExceeded)
    # In Celery's own worker, a task that catches SystemExit may still store a result, as on any broker.
    other = site.hold.s(*never) if site.module == "celery" else site.careless
    for result in (other.apply_async(time_limit=2), stubborn):
        assert fails(result, TimeLimitExceeded) and site.ended(result)[0]["outcome"] == "dead"
        starts = site.worker.events("start", id=result.id)
        assert len(starts) <= 1
        for start in starts:
            wait_for_end(start["pid"])
        if starts and site.module != "celery":
            task = "stubborn" if result is stubborn else "careless"
            letter = site.api.ok("GET", f"{RUN}/dead/{site.ended(result)[0]['dead_letter']}")
            assert letter["error"].startswith("TimeLimitExceeded") and f"  at {task} (" in letter["error"]
            assert re.search(
                rf"task {task}, ID {letter['id']}.* timed out here:\n(.+\n)*.*in {task}\n", site.worker.log
            )


def test_a_job_that_exceeds_its_time_limit_on_a_thread_shows_where_it_hung(site, programs, tmp_path):
    own = site.another(programs)
    own.work("--pool", "threads")
    result = own.hold.apply_async([str(tmp_path / "go")], time_limit=2)
    wait_until(lambda: "in hold\n" in own.worker.log, WAIT_S)
    (tmp_path / "go").touch()
    assert fails(result, TimeLimitExceeded) and own.ended(result)
    [letter] = own.api.ok("GET", f"/v1/topics/{own.topic()}/subscriptions/run/dead")
    assert re.match(r"TimeLimitExceeded.*\n  at hold \(", letter["error"])


@in_both
def test_one_line_adds_the_job_to_the_logs_of_a_task(site, programs, tmp_path):
    (tmp_path / "logs.py").write_text("import millpond; millpond.add_job_to_logs()")
    own = site.another(programs)
    own.work("--include", "logs", "--loglevel", "INFO")
    result = own.add.delay(1, 2)
    assert result.get(WAIT_S) == 3
    [job] = own.ended(result)
    assert re.search(rf"\[task \S*add, ID {job['id']}\] Task add\S+ succeeded", own.worker.log)


@pytest.mark.parametrize("reruns", [True, False])
@in_both
def test_a_killed_workers_job_runs_again_unless_that_is_turned_off(site, programs, tmp_path, reruns):
    options = {"rerun_lost_jobs": reruns, "queues": {"celery": {"lease": 6}}}
    own = site.another(programs, broker_transport_options=options)
    result = own.hold.delay(str(tmp_path / "go"))
    [start] = own.work().wait_for("start")
    children = own.worker.tree()
    own.worker.process.kill()
    for pid in children[1:]:
        wait_for_end(pid)
    wait_for_end(start["pid"])
    (tmp_path / "go").touch()
    own.work()
    assert result.get(WAIT_S) == "released" if reruns else fails(result, WorkerLostError)
    assert set(own.starts(result)) == ({0} if reruns else set())


@in_both
def test_a_job_outlasts_its_lease_and_its_success_replaces_the_failure(site, programs, tmp_path):
    own = site.another(
        programs, broker_transport_options={"rerun_lost_jobs": False, "queues": {"celery": {"lease": 5}}}
    )
    result = own.hold.delay(str(tmp_path / "go"))
    own.work().wait_for("holding")
    cut_off = own.worker
    os.killpg(cut_off.process.pid, signal.SIGSTOP)
    try:
        own.work("-n", "second")
        assert fails(result, WorkerLostError)
    finally:
        os.killpg(cut_off.process.pid, signal.SIGCONT)
    wait_until(lambda: "so another worker may run it too" in cut_off.log)
    (tmp_path / "go").touch()
    wait_until(lambda: own.app.AsyncResult(result.id).result == "released")


@pytest.mark.parametrize("is_dead", [False, True])
@in_own
def test_the_retry_of_a_job_that_has_lost_its_lease_runs(site, programs, tmp_path, is_dead):
    options = {"rerun_lost_jobs": False, "queues": {"celery": {"lease": 5}}}
    own = site.another(programs, broker_transport_options=options)
    result = own.hold_and_retry.delay(str(tmp_path / "go"))
    own.work().wait_for("holding")
    os.killpg(own.worker.process.pid, signal.SIGSTOP)
    try:
        wait_until(lambda: own.explained(result)[0]["state"] != "leased", WAIT_S)
        if is_dead:
            run = f"/v1/topics/{own.topic()}/subscriptions/run"
            [job] = own.api.ok("POST", f"{run}/take", {"wait": "20s"})["messages"]
            own.api.ok("POST", f"{run}/settle", [{"receipt": job["receipt"], "outcome": "reject", "code": 70}])
    finally:
        os.killpg(own.worker.process.pid, signal.SIGCONT)
    (tmp_path / "go").touch()
    assert result.get(WAIT_S) == "retried" and own.starts(result) == [0, 1]
    assert [job["outcome"] for job in own.ended(result)] == ["dead" if is_dead else "acked", "acked"]


@in_own
def test_reject_on_worker_lost_reruns_a_last_retry_but_not_for_ever(site, programs, tmp_path):
    late = {"*": {"acks_late": True, "reject_on_worker_lost": True}}
    options = {"queues": {"celery": {"backoff_initial": 0.01}}}
    own = site.another(programs, task_annotations=late, broker_transport_options=options)
    once, always = own.flaky.delay(["fail", "fail", str(tmp_path / "crashed")]), own.misbehave.delay("crash")
    own.work("-c", "2")
    assert once.get(WAIT_S) == [2, ""] and fails(always, WorkerLostError)
    assert (own.starts(once), own.starts(always)) == ([0, 1, 2, 2], [0] * 4)


def test_a_job_that_has_never_started_is_not_lost(broker, programs, tmp_path):
    own = Site(broker, programs, broker_transport_options={"rerun_lost_jobs": False})
    own.add.delay()
    own.app.control.purge()  # This creates the queue.
    released = own.read.delay(str(tmp_path / "file"))
    taken = own.api.ok("POST", f"{RUN}/take", {"wait": "20s"})["messages"]
    own.api.ok("POST", f"{RUN}/settle", [{"receipt": job["receipt"], "outcome": "release"} for job in taken])
    assert own.explained(released)[0]["deliveries"] == 1
    own.work()
    assert fails(released, FileNotFoundError) and own.ended(released)
    (tmp_path / "file").write_text("repaired")
    broker.cli("task", "retry", "read", "--queue", "celery")
    wait_until(lambda: own.explained(released)[0].get("result") == "repaired")

    os.kill(pid := own.worker.events("start")[0]["pid"], signal.SIGSTOP)
    try:
        unread = own.add.delay(1, 2)
        wait_until(lambda: own.explained(unread)[0]["state"] == "leased")
    finally:
        os.kill(pid, signal.SIGKILL)
    assert unread.get(WAIT_S) == 3 and own.ended(unread)[0]["failures"] == 0


class Deliveries:
    """Takes one job again and again, in place of a worker that has `rerun_lost_jobs` off."""

    def __init__(self, broker, api):
        url = api.replace("http", "millpond")
        site = Site(broker, None, broker_url=url, broker_transport_options={"rerun_lost_jobs": False})
        self._api, bridged = site.api, BridgedBroker.at([url], {})
        self._node = Node(site.app, bridged, {"hostname": "", "pool": None})
        _starts.declare(bridged.app, bridged).send(None)
        site.api.ok("PUT", "/v1/topics/celery.started/subscriptions/keep", {"filter": ["celery-never"]})
        site.add.delay()
        site.api.ok("PUT", RUN, {"from": "earliest"})

    def end(self, outcome):
        self._settle(self._take(), outcome)

    def start_and_lose(self):
        """Returns "started", or the error of a job that may not start."""
        taken = self._take()
        job = millpond.Job(b"", taken, "celery", "run", Signal(), lambda: None)
        envelope = Envelope.decode(job.payload, "add", job.id, "celery", self._node.accepted())
        refusal = Run(self._node, job, envelope)._refusal()
        self._settle(taken, "release")
        return refusal.fields["reason"].partition(":")[0] if refusal else "started"

    def _take(self):
        return self._api.ok("POST", f"{RUN}/take", {"wait": "20s"})["messages"][0]

    def _settle(self, taken, outcome):
        self._api.ok("POST", f"{RUN}/settle", [{"receipt": taken["receipt"], "outcome": outcome}])


def test_a_released_job_starts_once_although_its_start_record_is_resent(broker):
    with closing(Proxy(broker)) as proxy:
        job = Deliveries(broker, proxy.url)
        job.end("release")
        proxy.faults["batch"] = faults = [lose_response]
        assert (job.start_and_lose(), faults) == ("started", [])
        assert job.start_and_lose() == "WorkerLostError"


def test_a_released_job_starts_once_whenever_it_is_redriven_or_run_again(broker):
    job = Deliveries(broker, broker.url)
    assert job.start_and_lose() == "started"
    for outcome, command in [("reject", "dead-letters redrive"), *[("ack", "message run-again")] * 2]:
        job.end(outcome)
        broker.cli(*command.split(), "celery", "run", "--offset", "0")
        job.end("release")
        assert [job.start_and_lose(), job.start_and_lose()] == ["started", "WorkerLostError"]


# Revocation


@in_both
def test_a_waiting_job_an_unsent_one_and_an_expired_one_are_revoked(site):
    waiting = site.add.apply_async(countdown=timedelta(days=90).total_seconds())
    unsent = site.app.AsyncResult(str(uuid4()))
    site.app.control.revoke([waiting.id, unsent.id])
    site.add.apply_async(task_id=unsent.id)
    site.app.control.revoke_by_stamped_headers({"import": "7"})
    (stamped := site.add.si()).stamp(**{"import": "7"})
    for result in (waiting, unsent, stamped.delay(), site.add.apply_async(countdown=3600, expires=0.1)):
        site.worker.wait_for("signal", kind="task_revoked", id=result.id, terminated=False)
        assert fails(result, TaskRevokedError) and not site.starts(result)
        assert site.ended(result)[0]["outcome"] == "cancelled"


def test_a_running_job_is_stopped_only_by_terminate(site, tmp_path):
    def revoked(name=None, **options):
        result = site.hold.delay(str(tmp_path / name)) if name else site.careless.delay()
        site.worker.wait_for("holding", id=result.id)
        result.revoke(**options)
        return result

    spared, terminated = revoked("go"), revoked(terminate=True)
    wait_for_end(site.worker.events("start", id=terminated.id)[0]["pid"])
    assert fails(terminated, TaskRevokedError)
    assert revoked("never", terminate=True, signal="SIGUSR1").get(WAIT_S) == "soft"
    (tmp_path / "go").touch()
    assert spared.get(WAIT_S) == "released" and site.starts(terminated) == [0]


# Results


@in_both
def test_chains_groups_and_chords_work(site):
    add = site.add
    assert (add.s(1) | group(add.s(1), add.s(2)) | add.s(10)).delay().get(WAIT_S) == 15
    (results := group(add.s(number) for number in range(3)).delay()).save()
    assert site.app.GroupResult.restore(results.id, app=site.app).get(WAIT_S) == [0, 1, 2]
    failed = chord([add.s(1), add.s("x").set(task_id="culprit")], add.s()).delay()
    with pytest.raises(ChordError, match="Dependency culprit raised TypeError"):
        site.app.AsyncResult(failed.id).get(WAIT_S)


@in_both_if_soak
def test_a_chord_finishes_although_its_members_results_are_ignored_or_have_expired(site, programs, tmp_path):
    ignored = [site.add.s(number).set(ignore_result=True) for number in (1, 2)]
    assert chord(ignored, site.add.s()).delay().get(WAIT_S) == 3

    own = site.another(programs, result_expires=1)
    result = chord([own.add.s(1).set(task_id="early"), own.hold.s(str(tmp_path / "go"))], own.echo.s()).delay()
    own.work().wait_for("holding")
    wait_until(lambda: own.app.AsyncResult("early").state == "PENDING")
    (tmp_path / "go").touch()
    own.worker.wait_for("start", id=result.id)


@in_both
def test_the_last_of_many_updates_is_the_state_and_the_jobs_progress(site, tmp_path):
    result = site.hold.delay(str(tmp_path / "go"), steps=40)
    wait_until(lambda: (result.state, result.info) == ("PROGRESS", {"done": 40}))
    progress = {"state": "PROGRESS", "meta": {"done": 40}}
    wait_until(lambda: site.explained(result)[0].get("progress") == progress)
    with pytest.raises(ResultTimeout):
        result.get(0.05)
    (tmp_path / "go").touch()
    assert result.get(WAIT_S) == "released"
    result.forget()
    assert site.app.AsyncResult(result.id).state == "PENDING"


def test_a_result_outlasts_a_crash_until_it_expires(start_broker, programs):
    own = Site(start_broker(args=["--manual-clock"]), programs, result_expires=3 * 86400)
    own.work()
    wait_until(own.app.control.ping)
    own.worker.kill()
    own.app.control.revoke("6")
    own.app.backend.mark_as_retry("7", KeyError())
    own.app.backend.mark_as_done("7", large := "x" * 200_000)
    own.api.ok("POST", "/v1/clock/advance", {"by": "71h"})
    own.app.backend.mark_as_done("8", "a write also stores the time")
    own.broker.kill()
    own.broker.start()
    assert own.app.AsyncResult("7").get(WAIT_S) == large
    assert "unclaimed" not in own.broker.run("doctor").stdout
    own.api.ok("POST", "/v1/clock/advance", {"by": "2h"})
    wait_until(lambda: own.app.AsyncResult("7").state == "PENDING")


# Operation


def test_ping_knows_the_live_workers_and_other_commands_name_their_replacement(site):
    wait_until(lambda: site.app.control.inspect(["one@here"]).ping() == {"one@here": {"ok": "pong"}})
    assert site.app.control.inspect(["other@here"]).ping() is None
    check = site.command("inspect", "ping", "-d", "one@here", module="celery")
    assert check.wait() == 0 and "pong" in check.output
    with pytest.raises(Unsupported, match="millpond task running"):
        site.app.control.inspect().active()
    with pytest.raises(Unsupported, match="millpond task limit"):
        site.app.control.rate_limit("add", "1/s")


def test_a_worker_names_unused_settings_sends_its_signals_runs_beat_and_drains(site, programs, tmp_path):
    settings = {"worker_prefetch_multiplier": 1, "broker_transport_options": {"visibility_timeout": 5}}
    settings["beat_schedule"] = {"often": {"task": "add", "schedule": 1, "options": {"task_id": "beat"}}}
    own = Site(site.broker, programs, prefix="whole", **settings)
    worker = own.work("-E", "--beat", "--max-tasks-per-child", "1")
    named = [line.partition(" has no effect")[0] for line in worker.log.splitlines() if line.startswith("warning: ")]
    unused = ["--task-events", "the setting worker_prefetch_multiplier", "the transport option visibility_timeout"]
    assert named == [f"warning: {one}" for one in unused]
    assert len({start["pid"] for start in worker.wait_for("start", 2, id="beat")[:2]}) == 2

    result = own.hold.delay(str(tmp_path / "go"))
    worker.wait_for("holding")
    worker.process.terminate()
    worker.wait_for("signal", kind="worker_shutting_down")
    (tmp_path / "go").touch()
    assert worker.wait() == 0 and result.get(WAIT_S) == "released"
    names = [event["kind"] for event in worker.events("signal")]
    once = ["celeryd_init", "worker_init", "celeryd_after_setup", "worker_ready", "worker_shutting_down"]
    assert [name for name in names if "process" not in name] == [*once, "worker_shutdown"]
    assert min(names.count("worker_process_init"), names.count("worker_process_shutdown")) >= 3


def test_recycling_spares_the_program_of_a_finished_job_but_not_of_an_interrupted_one(site, programs, tmp_path):
    own = site.another(programs)
    own.launch.delay()
    interrupted = own.launch.delay(waits=True)
    launched = own.work("--max-tasks-per-child", "1").wait_for("launched", 2)
    wait_for_end(own.worker.events("start")[0]["pid"])
    interrupted.revoke(terminate=True)
    wait_for_end(launched[1]["pid"])
    (tmp_path / "go").touch()
    wait_until((tmp_path / "gone").exists)


@pytest.mark.parametrize(
    ("module", "pool"),
    [
        ("millpond.celery", "solo"),
        pytest.param("stateful", "threads", marks=in_soak),
        pytest.param("celery", "threads", marks=in_soak),
    ],
)
def test_solo_and_threads_keep_the_state_of_their_process_also_after_a_crash(site, programs, tmp_path, module, pool):
    (tmp_path / "stateful.py").write_text(STATEFUL)
    own, is_spawned = site.another(programs), module != "stateful"
    worker = own.command("-A", "stateful", "worker", "-P", pool, "--purge", "--pidfile", "pid", module=module)
    worker.wait_for("signal", kind="worker_ready")
    assert own.flaky.delay([str(tmp_path / "crashed")]).get(WAIT_S) == [0, ""]
    assert own.app.send_task("infer", [is_spawned]).get(WAIT_S) == ["model"]
    assert ("its jobs lack the threads" in worker.log) != is_spawned
    assert int((tmp_path / "pid").read_text()) == worker.process.pid and worker.stop() == 0
    names = [event["kind"] for event in worker.events("signal") if event["kind"] != "worker_process_shutdown"]
    start = ["celeryd_init", "worker_init", "celeryd_after_setup", "worker_process_init", "worker_ready"]
    assert names[-7:] == [*start, "worker_shutting_down", "worker_shutdown"] and not (tmp_path / "pid").exists()


@in_soak
def test_a_solo_worker_runs_beat_and_restarts_at_sighup(site, programs):
    own = site.another(programs, beat_schedule={"often": {"task": "add", "schedule": 1}})
    previous = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    try:
        worker = own.work("-P", "solo", "--beat")
    finally:
        signal.signal(signal.SIGHUP, previous)
    worker.wait_for("start")
    worker.process.send_signal(signal.SIGHUP)
    worker.wait_for("signal", 2, kind="worker_ready")
    children = worker.tree()[1:]
    assert own.add.delay(2).get(WAIT_S) == 2 and worker.stop() == 0
    for pid in children:
        wait_for_end(pid)


def test_sighup_drains_and_restarts_a_worker_whose_receivers_block(site, programs, tmp_path):
    own = Site(site.broker, programs, prefix=uuid4().hex)
    (tmp_path / "block-worker_ready").touch()
    (blocker := tmp_path / "block-worker_shutting_down").touch()
    # Under nohup, the worker would inherit an ignored signal.
    previous = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    try:
        worker = own.work("--max-tasks-per-child", "1")
    finally:
        signal.signal(signal.SIGHUP, previous)
    assert own.add.delay(1).get(WAIT_S) == 1
    result = own.hold.delay(str(tmp_path / "go"))
    worker.wait_for("holding")
    os.killpg(worker.process.pid, signal.SIGHUP)
    worker.wait_for("signal", kind="worker_shutting_down")
    (tmp_path / "go").touch()
    assert result.get(WAIT_S) == "released" and not worker.events("signal", kind="worker_shutdown")
    blocker.unlink()
    worker.wait_for("signal", 2, kind="worker_ready")
    assert own.add.delay(2).get(WAIT_S) == 2 and worker.stop() == 0


def test_sigquit_ends_a_worker_whose_last_receiver_blocks(site, programs, tmp_path):
    (tmp_path / "block-worker_shutting_down").touch()
    worker = Site(site.broker, programs, prefix=uuid4().hex).work()
    worker.process.send_signal(signal.SIGQUIT)
    worker.wait_for("signal", kind="worker_shutdown")
    assert worker.process.wait(WAIT_S) == 0


def test_an_untested_version_gets_a_warning(site, monkeypatch):
    node = Node(site.app, BridgedBroker.at([site.settings["broker_url"]], {}), {"hostname": "", "pool": None})
    assert not list(notices(node, set(), has_threads=False))
    monkeypatch.setattr("celery.VERSION", (6, 0, 0))
    assert "is untested" in next(notices(node, set(), has_threads=False))


def test_the_scopes_in_the_guide_suffice_and_a_failed_send_raises_kombus_error(secured, programs):
    def with_scopes(*scopes):
        token = Api(secured).ok("PUT", f"/v1/tokens/{uuid4().hex}", {"allow": scopes})["token"]
        return Site(secured, programs, token, "shop")

    admin, web = with_scopes("admin:shop.*"), with_scopes("publish:shop.*", "read:shop.*")
    admin.work()
    wait_until(web.app.control.ping)
    assert web.add.delay(1, 2).get(WAIT_S) == 3 and fails(web.misbehave.delay("exit"), WorkerLostError)
    admin.app.control.revoke((later := web.add.apply_async(countdown=600)).id)
    assert fails(later, TaskRevokedError)
    with pytest.raises(OperationalError, match="publish"):
        with_scopes("read:shop.*").add.delay()
    secured.kill()
    started_at = time.monotonic()
    with pytest.raises(OperationalError):
        web.add.apply_async(retry=False)
    with pytest.raises(OperationalError):
        web.app.control.ping()
    assert time.monotonic() - started_at < 25, "the send timeout is 30 s"
    with pytest.raises(OperationalError), web.app.connection(connect_timeout=0.1) as connection:
        connection.ensure_connection(max_retries=1, interval_start=0)
    # A send on a new connection is not bound by the connection's timeout.
    (restart := threading.Timer(3, secured.start)).start()
    try:
        with web.app.connection(connect_timeout=0.1) as connection:
            result = web.add.apply_async([7], connection=connection)
    finally:
        restart.join()
    assert result.get(WAIT_S) == 7


@in_both_if_soak
def test_the_guides_application_runs_from_code_with_django_and_sentry(site, programs, tmp_path):
    source = blocks("docs/use/celery.md", "python")[0].replace("127.0.0.1:7480", f"{site.broker.api}/guide")
    (tmp_path / "proj.py").write_text(source)
    (tmp_path / "settings.py").write_text(DJANGO_SETTINGS)
    (tmp_path / "reports.py").write_text(DJANGO_TASKS)
    variables = {"DJANGO_SETTINGS_MODULE": "settings"}
    choice = "sys.__stdout__ = sys.stderr" if site.module == "celery" else "millpond.celery.use_worker(app)"
    start = f"import sys; from proj import *; {choice}; app.worker_main('worker -c 1 -I reports'.split())"
    worker = programs.start([sys.executable, "-c", start], variables)
    script = "import proj, reports; failed = reports.query.delay(); failed.get(60, propagate=False); "
    script += "print(failed.id, proj.add.delay(2, 3).get(60))"
    sender = programs.start([sys.executable, "-c", "import settings; " + script], variables)
    assert sender.wait() == 0 and worker.stop() == 0
    id, total = sender.output.split()
    assert total == "5" and worker.events("sentry") == [{"event": "sentry", "id": id, "error": "OperationalError"}]
    # Sentry's headers do not make its retry another job.
    assert len(site.api.ok("GET", f"/v1/messages?topic=guide.celery&key={id}")["messages"]) == 1


def test_one_command_starts_the_example(broker, programs):
    example = programs.start([REPOSITORY / "examples/celery-shop/run"], environment(broker))
    try:
        wait_until(lambda: "mailed a receipt for 650 cents" in example.output, WAIT_S)
    finally:
        assert example.stop() == 0


@in_soak
@in_both
def test_a_redrive_runs_a_job_that_has_expired_since(site, tmp_path):
    expiry = datetime.now(UTC) + timedelta(seconds=5)
    result = site.read.apply_async([str(tmp_path / "file")], expires=expiry)
    assert site.ended(result)[0]["outcome"] == "dead"
    wait_until(lambda: datetime.now(UTC) > expiry)
    (tmp_path / "file").write_text("repaired")
    site.broker.cli("task", "retry", "read", "--queue", "celery")
    wait_until(lambda: site.app.AsyncResult(result.id).result == "repaired")


@in_soak
@pytest.mark.parametrize(("number", "options"), [(signal.SIGTERM, ["--drain-timeout", "0"]), (signal.SIGQUIT, [])])
def test_a_job_that_catches_the_end_of_the_drain_is_not_finished(broker, programs, number, options):
    own = Site(broker, programs)
    result = own.careless.delay()
    own.work(*options).wait_for("holding")
    own.worker.process.send_signal(number)
    assert own.worker.wait() == 0 and not result.ready()
    assert [(job["outcome"], job["failures"]) for job in own.explained(result)] == [(None, 0)]


@in_soak
def test_an_application_moves_and_goes_back_with_its_old_result_backend(broker, programs, tmp_path):
    (spool := tmp_path / "spool").mkdir()
    folders = {"data_folder_in": str(spool), "data_folder_out": str(spool), "control_folder": str(tmp_path / "control")}
    kept = {"result_backend": f"file://{tmp_path}", "broker_transport_options": folders}
    old, new = Site(broker, programs, broker_url="filesystem://", **kept), Site(broker, programs, **kept)
    moved = (old.add.s(1) | group(old.add.s(1), old.add.s(2)) | old.add.s(10)).delay()
    new.work()
    draining = Site(broker, programs, broker_read_url="filesystem://", **kept)
    old_worker = draining.command("-q", "worker", "-P", "solo", "--without-mingle", "--without-gossip", module="celery")
    assert moved.get(WAIT_S) == 15 and len(old_worker.events("start")) == 1
    assert old_worker.stop() == new.worker.stop() == 0

    returned = new.flaky.delay(["fail", "end"])
    old.command("worker", "-P", "solo", "--without-mingle", "--without-gossip", module="celery")
    draining = Site(broker, programs, broker_url="filesystem://", broker_read_url=new.settings["broker_url"], **kept)
    draining.work()
    assert returned.get(WAIT_S) == [1, ""] and draining.starts(returned) == [0]


@in_soak
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("module", ["millpond.celery", "celery"])
def test_every_result_arrives_through_kills_of_the_worker_and_the_broker(broker, programs, module):
    own, count = Site(broker, programs, module=module), int(os.environ.get("CELERY_SOAK_JOBS", 10_000))
    results = group(own.flaky.s(["fail", "end"], str(number)) for number in range(count)).delay()
    for fifth in range(1, 5):
        own.work("-c", "4", "--max-tasks-per-child", "200").wait_for("start")
        left = count - count * fifth / 5
        wait_until(lambda left=left: own.api.ok("GET", f"{RUN}/activity")["backlog"] < left, 600)
        if fifth % 2:
            broker.kill()
            broker.start()
        own.worker.kill()
    own.work("-c", "4")
    assert results.get(600, interval=5) == [[1, str(number)] for number in range(count)]
    assert not own.api.ok("GET", f"{RUN}/dead")
