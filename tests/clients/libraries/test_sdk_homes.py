"""A queue with several homes. Single brokers with manual clocks stand in for the clusters."""

import json
import re
import signal
import sys
import threading
from itertools import groupby

import millpond
import pytest

from harness import wait_until
from http_support import Api
from sdk_support import SCENARIOS, Proxy

EACH_LANGUAGE = pytest.mark.parametrize("library", ["python", "typescript"], indirect=True)
RUN = "/v1/topics/imports/subscriptions/run"


class Site:
    """The old cluster `default`, the new cluster `bulk`, and the programs of one library."""

    def __init__(self, library, programs, start_broker):
        self.brokers = [start_broker(args=["--manual-clock"]) for _ in range(2)]
        self.old, self.new = map(Api, self.brokers)
        self._library, self._programs = library.name, programs

    def start(self, homes, *arguments, **env):
        urls = {"MILLPOND_API": self.brokers[0].url, "MILLPOND_CLUSTER_BULK_API": self.brokers[1].url}
        program, file = ("node", "homes.js") if self._library == "typescript" else (sys.executable, "homes.py")
        return self._programs.start([program, SCENARIOS / file, *arguments], urls | {"HOMES": homes} | env)

    def work(self, homes, **env):
        return self.start(homes, "work-in-process" if self._library == "asyncio" else "work", **env)

    def call(self, homes, *calls, **env):
        program = self.start(homes, *calls, **env)
        assert program.wait() == 0, program.log
        return [event["value"] for event in program.events("call")]

    def paused(self):
        return [api.send("GET", "/v1/schedules/hourly").json().get("paused") for api in (self.old, self.new)]


@pytest.fixture
def site(library, programs, start_broker):
    return Site(library, programs, start_broker)


def send(api, label, count=1, **options):
    """Returns the ID of the last job."""
    api.ok("PUT", "/v1/topics/imports", {"history": "1d"})
    job = {"payload": json.dumps({"label": label}), "headers": {"millpond-task": "row"}, **options}
    return api.ok("POST", "/v1/topics/imports/messages/batch", [job] * count)["messages"][-1]["id"]


def advance(api, seconds):
    api.ok("POST", "/v1/clock/advance", {"by_ms": 1000 * seconds})


@EACH_LANGUAGE
def test_a_schedule_runs_on_one_home_through_a_move_and_its_rollback(site, request):
    proxies = [Proxy(broker) for broker in site.brokers]
    for proxy in proxies:
        request.addfinalizer(proxy.close)

    def repeat_old_declarations():
        for api, proxy in zip((site.old, site.new), proxies, strict=True):
            body = [body for body in proxy.bodies("declare") if "subscriptions" in body][-1]
            api.ok("POST", "/v1/declare", body | {"repeat": True, "worker": None})

    before = site.work("default bulk", MILLPOND_API=proxies[0].url, MILLPOND_CLUSTER_BULK_API=proxies[1].url)
    delayed = send(site.old, "delayed", delay="30m")
    for api in (site.old, site.new):
        send(api, "first")
    before.wait_for("row", 2, label="first")
    wait_until(lambda: site.paused() == [False, True], 60)
    before.kill()

    after = site.work("bulk default")
    wait_until(lambda: site.paused() == [True, False], 60)
    repeat_old_declarations()
    assert site.paused() == [True, False]
    assert after.stop() == 0 and "also runs" not in after.log
    for api in (site.old, site.new):
        advance(api, 3700)
    later = site.work("bulk default")
    later.wait_for("row", label="slot")
    assert site.call("bulk default", f"result={delayed}") == ["delayed"]
    assert [api.ok("GET", "/v1/schedules/hourly")["fired"] for api in (site.old, site.new)] == [0, 1]
    assert later.stop() == 0

    for _ in range(5):
        repeat_old_declarations()
        assert site.paused().count(False) == 1
        for api in (site.old, site.new):
            advance(api, 15)
    assert site.paused() == [False, True]


@EACH_LANGUAGE
def test_a_move_without_the_old_home_warns_of_its_schedule_and_still_finds_its_jobs(site):
    left, _ = send(site.old, "left", delay="1d"), send(site.new, "other", delay="1d")
    site.old.ok("PUT", "/v1/schedules/hourly", {"topic": "imports", "every": "1h"})
    worker = site.work("bulk")
    wait_until(lambda: "the schedule hourly also runs on the cluster default" in worker.log, 60)
    # A cluster that is no home gets only one short try.
    wait_until(lambda: site.call("bulk", f"cancel={left}", f"state={'f' * 8}{left[8:]}") == [True, "unknown"])
    assert site.old.ok("GET", f"{RUN}/counts")["cancelled"] == 1


@EACH_LANGUAGE
def test_a_worker_warns_once_of_the_run_time_schedules_on_a_former_home(site):
    for api, name in [(site.new, "a"), (site.old, "b"), (site.old, "c"), (site.old, "d")]:
        api.ok("PUT", "/v1/topics/imports")
        schedule = {"topic": "imports", "every": "1h", "paused": name == "b"}
        api.ok("PUT", f"/v1/schedules/imports.run-time.{name}", schedule)
    worker = site.work("bulk", NO_SCHEDULE="1")
    wait_until(lambda: "run-time" in worker.log, 60)
    found = re.findall(r"run-time schedules on the cluster (\w+), .* \((.*)\)", worker.log)
    assert found == [("default", "2, such as c")]


@EACH_LANGUAGE
def test_jobs_dead_letters_and_controls_cover_every_home(site):
    worker, dead = site.work("bulk default"), []
    for api, seconds in [(site.old, 1), (site.new, 600), (site.old, 1200)]:
        advance(api, seconds)
        dead.append(send(api, "bad"))
        worker.wait_for("dead", id=dead[-1])
    keyed = send(site.old, "keyed", idempotency_key="k@row")
    send(site.old, "parent")
    worker.wait_for("row", label="child")
    for api in (site.old, site.new):
        wait_until(lambda api=api: api.ok("GET", f"{RUN}/activity")["backlog"] == 0, 60)
    assert worker.stop() == 0
    assert [api.ok("GET", f"{RUN}/counts")["succeeded"] for api in (site.old, site.new)] == [3, 0]
    assert re.search("each of its 2 homes applies max_?in_?flight separately", worker.log, re.IGNORECASE)

    *results, ambiguous = site.call("bulk default", "dead", "redrive=2", "unfinished", "key=k", "pause", "offset")
    assert results == [["default", "bulk", "default"], 2, 2, keyed, None]
    assert "name one of its homes" in ambiguous
    for broker in site.brokers:
        assert broker.cli("task", "list")[0]["paused"]


@EACH_LANGUAGE
def test_a_home_that_hangs_delays_no_other_and_gives_no_partial_result(site):
    sender = site.start("bulk default", "send=a", "send=b", "order", "also_on=unused", "also_on=ulk", "also_on=default")
    _, _, order, other, unknown, same = (event["value"] for event in sender.wait_for("call", 6))
    assert "cannot have both order and" in order and "already on the cluster bulk and also on default" in other
    assert "has no cluster" in unknown and same == "imports"
    assert sender.log.count("each of its homes has its own idempotency") == 1

    job = send(site.new, "waiting")
    site.brokers[0].process.send_signal(signal.SIGSTOP)
    # If each lookup waited 10 s for the first cluster, the program would not end in time.
    assert site.call("default bulk", *[f"find={job}", f"state={job}"] * 10, f"cancel={job}") == ["ready"] * 20 + [True]
    site.brokers[0].kill()
    errors = site.call("default bulk", "pause", "unfinished", "dead", f"state={'f' * 8}{job[8:]}", TIMEOUT_S="2")
    assert all(error.startswith("error: ") for error in errors)
    assert re.search("not confirmed on the cluster (bulk, )?default", errors[0])

    def is_paused():
        return site.brokers[1].cli("task", "list")[0]["paused"]

    # The short timeout may also have ended the request to the healthy home.
    wait_until(lambda: is_paused() or (site.call("default bulk", "pause", TIMEOUT_S="2") and is_paused()), 60)


@pytest.mark.parametrize("library", ["typescript"], indirect=True)
def test_a_wait_by_key_keeps_asking_every_home(site, request):
    proxy = Proxy(site.brokers[0])
    request.addfinalizer(proxy.close)
    site.work("bulk default")
    for api in (site.old, site.new):
        send(api, "first")
    proxy.faults["state"] = looks = [lambda forward: forward()] * 5
    waiter = site.start("bulk default", "wait=k", MILLPOND_API=proxy.url)
    # With a full long poll of the first home between them, these looks would take 80 s.
    wait_until(lambda: not looks, 60)
    send(site.old, "late", idempotency_key="k@row")
    waiter.wait_for("call", value="succeeded")


@pytest.mark.parametrize(
    ("library", "slots", "limit"),
    [("python", 1, 0), ("asyncio", 3, 8), ("typescript", 1, 8), ("typescript", 3, 0)],
    indirect=["library"],
)
def test_the_homes_share_a_stated_concurrency_and_take_turns(site, slots, limit):
    send(site.old, "old", 1000)
    send(site.new, "new", 1000)
    worker = site.work("bulk default", SLOTS=str(slots), LIMIT=str(limit))
    wait_until(lambda: len(list(groupby(event["label"] for event in worker.events("row")))) > 10, 60)
    # A claim of a home that hangs must end.
    site.brokers[0].process.send_signal(signal.SIGSTOP)
    worker.wait_for("row", len(worker.events("row", label="new")) + 10, label="new")
    assert max(event["running"] for event in worker.events("row")) <= slots


@EACH_LANGUAGE
def test_one_broker_can_stand_in_for_both_homes(site):
    same = {"MILLPOND_CLUSTER_BULK_API": site.brokers[0].url}
    worker = site.work("bulk default", **same)
    send(site.old, "later", delay="1d")
    send(site.old, "bad")
    worker.wait_for("dead")
    assert site.call("bulk default", "unfinished", "dead", **same) == [1, ["bulk"]]
    assert site.paused() == [False, None] and "also runs" not in worker.log


def test_lookups_beside_a_frozen_cluster_need_few_threads(start_broker):
    frozen, healthy = start_broker(), start_broker()
    app = millpond.App(frozen.url, clusters={"bulk": {"api": healthy.url}})
    job, before = send(Api(healthy), "waiting"), threading.active_count()
    frozen.process.send_signal(signal.SIGSTOP)
    assert {app.handle(job).status().state for _ in range(50)} == {"ready"}
    assert threading.active_count() - before < 20


@pytest.mark.parametrize("fixture", ["millpond_broker", "millpond_recorder"])
def test_the_fixtures_run_each_job_once(request, fixture):
    app, tool = millpond.App(clusters={"bulk": {}}), request.getfixturevalue(fixture)
    queue = app.queue("imports", cluster="bulk", also_on=["default"])
    row = queue.task(lambda: 7, name="row")
    app.task(lambda: row.send_on_ack(), name="start").send()
    job = row.send()
    row.resume()
    runs = tool.drain(app) if fixture == "millpond_broker" else tool.run(app)
    assert sorted(run.task for run in runs) == ["row", "row", "start"]
    assert row.handle(job.id).result(60) == 7
    assert queue.counts().succeeded == 2 if fixture == "millpond_broker" else len(tool.controls) == 1
