"""The features of Celery's own worker. test_celery.py has those that it shares with Millpond's."""

import base64
import hashlib
import json
import os
import signal
import sys
import threading
from contextlib import contextmanager
from pathlib import Path
from uuid import uuid4

import millpond
import pytest
from celery import group
from celery.concurrency import get_implementation
from celery.exceptions import TaskRevokedError, WorkerLostError
from kombu.exceptions import OperationalError
from millpond.celery import _bus
from millpond.celery._broker import Broker as BridgedBroker

from celery_support import WAIT_S, Site, fails, in_own, in_soak
from celery_support import shared as shared
from celery_support import site as site
from harness import wait_until
from http_support import Api
from sdk_support import stored

POOLS = ["prefork", "solo", "gevent", pytest.param("threads", marks=in_soak), pytest.param("eventlet", marks=in_soak)]
EXTENDED = """
from celery import bootsteps, signals
from celery.worker.control import control_command
from celery_jobs import app, emit

class Step(bootsteps.StartStopStep):
    def start(self, consumer):
        emit("step")

@control_command()
def disconnect(state):
    def fail():
        raise state.consumer.connection_errors[0]

    state.consumer.hub.call_later(0, fail)

app.steps["consumer"].add(Step)
signals.heartbeat_sent.connect(lambda **_: emit("heartbeat"), weak=False)
"""
STRATEGY = """
from celery.worker.request import Request
from celery_jobs import app

def strategy(task, app, consumer):
    def handle(message, body, ack, reject, callbacks):
        request = Request(message, on_ack=ack, app=app, task=task)
        if task.name == "read":
            ack(None, ())
        consumer.pool.apply_async(task, request.args, accept_callback=lambda *_: request.acknowledge())

    return handle

app.tasks["hold"].Strategy = app.tasks["read"].Strategy = strategy
"""
BUFFER = """
from celery_jobs import app, emit

app.tasks["add"].Strategy = lambda *_: lambda *_: emit("buffered")
"""
NEW_CELERY = """
from celery.worker.request import Request

Request._announce_revoked = lambda self, reason: None
"""


def ask(site, command, **arguments):
    """Returns the reply of the only worker."""
    [reply] = site.app.control.broadcast(command, arguments, reply=True, limit=1, timeout=WAIT_S)
    return next(iter(reply.values()))


def edit(site, result, **fields):
    path = f"/v1/topics/{site.topic()}/subscriptions/run/messages/edit"
    assert site.api.ok("POST", path, {"offsets": [site.jobs(result)[0]["offset"]], **fields})["changed"]


@contextmanager
def monitor(site):
    """Yields the list of the events that arrive."""
    events, is_listening = [], threading.Event()
    with site.app.connection() as connection:
        receiver = site.app.events.Receiver(connection, handlers={"*": events.append})
        receiver.on_iteration = is_listening.set
        (thread := threading.Thread(target=receiver.capture)).start()
        try:
            assert is_listening.wait(WAIT_S)
            yield events
        finally:
            receiver.should_stop = True
            thread.join()


@in_own
@pytest.mark.parametrize("pool", POOLS)
def test_each_pool_retries_keeps_its_leases_takes_only_for_free_slots_and_drains(site, programs, tmp_path, pool):
    own = site.another(programs, broker_transport_options={"queues": {"celery": {"lease": 5}}})
    worker = own.work("--pool", pool)
    assert pool.removesuffix("s") in ask(own, "stats")["pool"]["implementation"]
    assert (retried := own.flaky.delay(["fail", "end"])).get(WAIT_S) == [1, ""]
    assert [job["failures"] for job in own.ended(retried)] == [1]
    assert fails(own.misbehave.delay("exit"), WorkerLostError)
    (busy := own.hold_gil.delay(7)).get(WAIT_S)
    assert own.ended(busy)[0]["deliveries"] == 1

    held, waiting = own.hold.delay(str(tmp_path / "go")), own.add.delay()
    worker.wait_for("holding")
    assert [own.explained(one)[0]["state"] for one in (held, waiting)] == ["leased", "ready"]
    worker.process.terminate()
    worker.wait_for("signal", kind="worker_shutting_down")
    (tmp_path / "go").touch()
    assert worker.wait() == 0 and "Traceback" not in worker.log.partition("Warm shutdown")[2]
    assert [own.explained(one)[0]["state"] for one in (held, waiting)] == ["acked", "ready"]


@in_own
def test_inspect_and_events_follow_the_jobs(site, programs, tmp_path):
    def kinds(result):
        return sorted(one["type"].removeprefix("task-") for one in events if one.get("uuid") == result.id)

    sender = site.another(programs, prefix="", task_send_sent_event=True)
    assert "enabled" in ask(site, "enable_events")["ok"]
    with monitor(site) as events:
        held, failed = sender.hold.delay(str(tmp_path / "go")), site.flaky.delay(["fail"] * 3)
        waiting = site.dependent.delay(str(tmp_path / "go"))
        wait_until(lambda: held.id in [job["id"] for job in ask(site, "active")])
        wait_until(lambda: "retried" in kinds(waiting))
        (tmp_path / "go").touch()
        wait_until(lambda: kinds(held) == ["received", "sent", "started", "succeeded"])
        wait_until(lambda: "failed" in kinds(failed) and any(one["type"] == "worker-heartbeat" for one in events))
        assert kinds(failed).count("retried") == 2 and "failed" not in kinds(waiting)
    with monitor(site) as events:
        wait_until(lambda: events)
        assert not kinds(held)
    probe = ["-b", site.settings["broker_url"], "inspect", "ping", "-d", "one@here", "-t", "60"]
    check = programs.start([sys.executable, "-m", "celery", *probe], {})
    assert check.wait() == 0 and "pong" in check.output


@in_own
def test_heartbeats_are_stored_only_while_a_monitor_listens(site, programs, tmp_path):
    def is_quiet():
        before = len(stored(own.api, own.topic(_bus.EVENTS)))
        own.worker.wait_for("heartbeat", len(own.worker.events("heartbeat")) + 3)
        return len(stored(own.api, own.topic(_bus.EVENTS))) == before

    (tmp_path / "extended.py").write_text(EXTENDED)
    own = site.another(programs)
    own.work("--pool", "solo", "--include", "extended", "--heartbeat-interval", "1")
    wait_until(is_quiet, WAIT_S)
    with monitor(own) as events:
        # Its start asks for one, and the others show that it is known to listen.
        wait_until(lambda: [one["type"] for one in events].count("worker-heartbeat") > 4, WAIT_S)
    assert own.api.ok("GET", f"/v1/topics/{own.topic(_bus.EVENTS)}/subscriptions") == []


@in_own
def test_commands_and_results_do_not_make_the_status_warn(site):
    for _ in range(20):
        assert ask(site, "ping") and site.add.delay(1).get(WAIT_S)
    assert "filter" not in site.broker.run("status").stdout


@in_own
def test_a_blocked_worker_gives_its_jobs_back_and_does_not_start_them_later(site, programs):
    own = site.another(programs)
    worker, run = own.work("--pool", "gevent", "-c", "4"), f"/v1/topics/{own.topic()}/subscriptions/run"
    assert own.add.delay(1).get(WAIT_S) == 1
    worker.process.send_signal(signal.SIGSTOP)
    try:
        missed = own.add.delay(2)
        [job] = own.api.ok("POST", f"{run}/take", {"wait": "20s"})["messages"]
        own.api.ok("POST", f"{run}/settle", [{"receipt": job["receipt"], "outcome": "ack"}])
    finally:
        worker.process.send_signal(signal.SIGCONT)
    assert own.add.delay(3).get(WAIT_S) == 3 and not own.starts(missed)


@in_own
@pytest.mark.parametrize(
    ("source", "notice"),
    [(STRATEGY, "acked when it returns"), (NEW_CELERY, "relies on: celery.worker.request.Request._announce_revoked.")],
    ids=["strategy", "new_celery"],
)
def test_a_job_that_takes_an_unknown_way_to_the_pool_is_acked_after_its_run(site, programs, tmp_path, source, notice):
    (tmp_path / "changed.py").write_text(source)
    own = site.another(programs)
    held = own.hold.delay(str(tmp_path / "go"))
    own.work("--pool", "threads", "--include", "changed").wait_for("holding")
    assert ask(own, "ping") and own.explained(held)[0]["state"] == "leased"
    (tmp_path / "go").touch()
    assert own.ended(held)[0]["outcome"] == "acked" and notice in own.worker.log
    # Celery's tracer catches the exception, and the strategy does not.
    assert own.ended(own.read.delay("missing"))[0]["outcome"] == ("dead" if source == STRATEGY else "acked")


@in_own
def test_a_job_that_waits_for_its_batch_at_a_shutdown_is_not_lost(site, programs, tmp_path):
    (tmp_path / "buffer.py").write_text(BUFFER)
    own = site.another(programs, broker_transport_options={"rerun_lost_jobs": False})
    result = own.add.delay(1)
    own.work("--pool", "solo", "--include", "buffer").wait_for("buffered")
    own.worker.process.terminate()
    assert own.worker.wait() == 0
    own.work("--pool", "solo")
    assert result.get(WAIT_S) == 1


@in_own
def test_commands_change_the_queues_the_slots_and_the_rate_and_do_not_reach_a_later_worker(site, programs, tmp_path):
    def served():
        rows = own.api.ok("GET", f"/v1/workers?task={own.topic('celery.revoked')}")["workers"]
        return {row["topic"].partition(".")[2] for row in rows}

    own, go = site.another(programs), str(tmp_path / "go")
    held = [own.hold.delay(go) for _ in range(3)]
    own.work().wait_for("holding")
    ask(own, "pool_grow")
    own.worker.wait_for("holding", 2)
    ask(own, "rate_limit", task_name="echo", rate_limit="3/m")
    listing = f"/v1/tasks?topic={own.topic()}&task=echo"
    wait_until(lambda: own.api.ok("GET", listing)["tasks"][0]["rate_per_day"] == 3 * 60 * 24)
    assert [own.explained(one)[0]["state"] for one in held] == ["leased", "leased", "ready"]
    ask(own, "cancel_consumer", queue="celery")
    ask(own, "add_consumer", queue="extra")
    wait_until(lambda: "extra" in served())
    Path(go).touch()
    assert own.add.apply_async([1], queue="extra").get(WAIT_S) == 1
    wait_until(lambda: served() == {"extra", "feeds_all"})
    assert [own.explained(one)[0]["state"] for one in held] == ["acked", "acked", "ready"]

    own.app.control.shutdown()
    own.worker.wait()
    own.work()
    assert ask(own, "ping") == {"ok": "pong"} and held[2].get(WAIT_S) == "released"


@in_soak
@in_own
def test_bootsteps_and_custom_commands_run_and_a_job_outlasts_a_restart_of_the_consumer(site, programs, tmp_path):
    (tmp_path / "extended.py").write_text(EXTENDED)
    own = site.another(programs)
    held = own.hold.delay(str(tmp_path / "go"))
    own.work("--include", "extended").wait_for("heartbeat")
    wait_until(lambda: ask(own, "active"))
    ask(own, "disconnect")
    own.worker.wait_for("step", 2)
    (tmp_path / "go").touch()
    assert own.add.delay(1).get(WAIT_S) == 1
    assert [(job["outcome"], job["deliveries"]) for job in own.ended(held)] == [("acked", 1)]


def test_a_senders_token_can_inspect_but_neither_send_forge_nor_repeat_a_change(secured, programs):
    def with_scopes(*scopes):
        token = api.ok("PUT", f"/v1/tokens/{uuid4().hex}", {"allow": scopes})["token"]
        return Site(secured, programs, token, "shop", "celery"), token

    def publish(topic, payload, **options):
        millpond.App(secured.url, token=web_token).topic(f"shop.celery.bus.{topic}", str).send(payload, **options)

    def is_ignored(payload):
        before = admin.worker.log.count("has not shown the scope admin")
        _bus.publish(BridgedBroker.at([web.settings["broker_url"]], {}), _bus.COMMANDS, [payload])
        return ask(web, "ping") and admin.worker.log.count("has not shown the scope admin") == before + 1

    api = Api(secured)
    (admin, admin_token), (web, web_token) = with_scopes("admin:shop.*"), with_scopes("publish:shop.*", "read:shop.*")
    admin.work()
    assert ask(admin, "enable_events") == {"ok": "task events enabled"}
    approved = stored(api, "shop.celery.bus.commands")[0]["payload"]
    assert admin_token not in f"{ask(web, 'stats')} {ask(admin, 'conf')} {ask(admin, 'report')} {admin.worker.log}"
    assert len(with_scopes("read:shop.*")[0].app.control.ping()) == 1
    with pytest.raises(OperationalError, match="admin"):
        web.app.control.shutdown()
    for junk in ("[", "{}", json.dumps(json.loads(approved) | {"body": "?"})):
        publish("commands", junk)
    forged = json.dumps(json.loads(approved) | {"body": base64.b64encode(b'{"method": "shutdown"}').decode()})
    assert is_ignored(approved) and is_ignored(forged)
    publish("approvals", "", idempotency_key=hashlib.sha256(forged.encode()).hexdigest())
    assert is_ignored(forged)
    for options in ({"arguments": {"taskinfoitems": ["__dict__"]}}, {"pattern": "(.*)*!", "matcher": "pcre"}):
        with pytest.raises(OperationalError, match="admin"):
            web.app.control.broadcast("registered", **options)
        body = base64.b64encode(json.dumps({"method": "registered", **options}).encode()).decode()
        assert is_ignored(json.dumps(json.loads(approved) | {"body": body}))
    assert web.app.control.inspect(timeout=WAIT_S, limit=1, pattern="*", matcher="glob").registered()
    assert "flaky [max_retries=2]" in ask(admin, "registered", taskinfoitems=["max_retries"])
    admin.worker.kill()
    admin.work()
    assert is_ignored(approved)


@in_soak
def test_commands_are_limited_and_work_again_after_a_crash_of_the_broker(start_broker, programs):
    own = Site(broker := start_broker(args=["--manual-clock"]), programs, module="celery")
    own.work()
    with pytest.raises(millpond.Error, match="but the limit is 4194304"):
        own.app.control.broadcast("query_task", {"ids": "x" * (4 << 20)})
    broker.kill()
    broker.start()
    assert ask(own, "disable_events") and own.add.delay(1).get(WAIT_S) == 1
    assert own.worker.stop() == 0
    own.api.ok("POST", "/v1/clock/advance", {"by": "11m"})
    wait_until(lambda: not any(stored(own.api, name) for name in (_bus.COMMANDS, _bus.REPLIES, _bus.EVENTS)))
    assert "celery.bus" not in broker.run("doctor").stdout


@in_own
@pytest.mark.parametrize("pool", ["prefork", pytest.param("gevent", marks=in_soak)])
def test_a_terminated_job_is_announced_once_and_an_operator_can_cancel_or_hurry_one(site, programs, tmp_path, pool):
    if pool == "gevent" and "terminate_job" not in vars(get_implementation(pool)):
        pytest.skip("this Celery cannot terminate a greenlet")
    own = site.another(programs)
    terminated, cancelled = (own.hold.delay(str(tmp_path / "never")) for _ in range(2))
    own.work("--pool", pool).wait_for("holding")
    wait_until(lambda: ask(own, "active"))
    terminated.revoke(terminate=True)
    assert fails(terminated, TaskRevokedError) and own.ended(terminated)[0]["outcome"] == "cancelled"
    own.worker.wait_for("holding", id=cancelled.id)
    edit(own, cancelled, action="cancel", running=True)
    edit(own, hurried := own.add.apply_async([1], countdown=3600), action="run_now")
    assert hurried.get(WAIT_S) == 1
    assert [(one["id"], one["terminated"]) for one in own.worker.events("signal", kind="task_revoked")] == [
        (terminated.id, True)
    ]


@in_own
@pytest.mark.parametrize(
    ("pool", "name"),
    [
        ("prefork", "TERM"),
        pytest.param("prefork", "KILL", marks=in_soak),
        pytest.param("gevent", "TERM", marks=in_soak),
    ],
)
def test_a_job_that_holds_up_a_warm_shutdown_can_be_terminated_or_cancelled(site, programs, tmp_path, pool, name):
    if pool == "gevent" and "terminate_job" not in vars(get_implementation(pool)):
        pytest.skip("this Celery cannot terminate a greenlet")
    own = site.another(programs, broker_transport_options={"queues": {"celery": {"lease": 10}}})
    terminated, cancelled = (own.hold.delay(str(tmp_path / "never")) for _ in range(2))
    worker = own.work("--pool", pool, "-c", "2", "--loglevel", "DEBUG")
    wait_until(lambda: len(ask(own, "active")) == 2)
    worker.process.terminate()
    wait_until(lambda: "Stopping Pool" in worker.log)
    edit(own, cancelled, action="cancel", running=True)
    wait_until(lambda: "it was cancelled" in worker.log)
    terminated.revoke(terminate=True, signal=name)
    assert worker.wait() == 0 and fails(terminated, TaskRevokedError)
    assert own.ended(terminated)[0]["outcome"] == "cancelled"
    assert [one["id"] for one in worker.events("signal", kind="task_revoked")] == [terminated.id]


@in_own
def test_a_cancelled_job_keeps_its_slot_while_its_thread_runs(site, programs, tmp_path):
    own = site.another(programs, broker_transport_options={"queues": {"celery": {"lease": 5}}})
    cancelled = own.hold.delay(str(tmp_path / "go"))
    own.work("--pool", "threads").wait_for("holding")
    waiting = own.add.delay(1)
    edit(own, cancelled, action="cancel", running=True)
    wait_until(lambda: "did not stop" in own.worker.log, WAIT_S)
    assert not ask(own, "reserved") and own.explained(waiting)[0]["state"] == "ready"
    (tmp_path / "go").touch()
    assert waiting.get(WAIT_S) == 1


@in_own
@pytest.mark.parametrize("field", [f'"x": {"[" * 700}{"]" * 700}', f'"clock": {"9" * 4300}'], ids=["depth", "clock"])
def test_a_malformed_command_stops_neither_jobs_nor_replies(site, field):
    ask(site, "ping")
    payload = stored(site.api, _bus.COMMANDS)[-1]["payload"]
    malformed = f'{payload[:-1]}, "headers": {{{field}}}}}'
    _bus.publish(BridgedBroker.at([site.settings["broker_url"]], {}), _bus.COMMANDS, [malformed])
    assert ask(site, "ping") and site.add.delay(1).get(WAIT_S) == 1


@in_own
def test_a_rejection_whose_reason_cannot_be_unpickled_does_not_end_the_worker(site):
    assert site.ended(site.misbehave.delay("wrap"))[0]["outcome"] == "dead"
    assert site.add.delay(1).get(WAIT_S) == 1


@in_own
def test_both_workers_serve_one_queue_and_reply_to_one_ping(site, programs, tmp_path):
    own = site.another(programs)
    ours = site.another(programs, prefix=own.prefix, module="millpond.celery")
    held = group(own.hold.s(str(tmp_path / "go")) for _ in range(2)).delay()
    own.work("-n", "own@here").wait_for("holding")
    ours.work("-n", "ours@here").wait_for("holding")
    assert set(own.app.control.inspect(timeout=WAIT_S, limit=2).ping()) == {"own@here", "ours@here"}
    assert set(own.app.control.inspect(timeout=WAIT_S, limit=1).stats()) == {"own@here"}
    (tmp_path / "go").touch()
    assert held.get(WAIT_S) == ["released"] * 2


@in_soak
@in_own
@pytest.mark.parametrize(("send", "number"), [(os.kill, signal.SIGQUIT), (os.killpg, signal.SIGTERM)])
def test_a_shutdown_that_ends_a_job_returns_it_without_a_failure(site, programs, tmp_path, send, number):
    own = site.another(programs)
    result = own.hold.delay(str(tmp_path / "never"))
    own.work().wait_for("holding")
    wait_until(lambda: ask(own, "active"))
    send(own.worker.process.pid, number)
    own.worker.wait()
    assert not result.ready() and [(job["state"], job["failures"]) for job in own.explained(result)] == [("ready", 0)]


@in_soak
@in_own
def test_autoscaling_follows_the_backlog_and_its_command(site, programs, tmp_path):
    own = site.another(programs)
    group(own.hold.s(str(tmp_path / "never")) for _ in range(4)).delay()
    own.work("--autoscale", "2,1").wait_for("holding", 2)
    ask(own, "autoscale", max=3, min=1)
    own.worker.wait_for("holding", 3)


@in_soak
@in_own
def test_a_worker_ends_if_nothing_renews_its_leases(site, programs):
    worker = site.another(programs).work("--pool", "solo")
    os.kill(worker.tree()[1], signal.SIGKILL)
    assert worker.wait() == 1 and "the process that renews its leases has ended" in worker.log
