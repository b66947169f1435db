"""One application on several clusters. Single brokers stand in for the clusters."""

import json
import os
import re
import signal
import subprocess
import sys
import time
from collections import Counter

import millpond
import pytest

from harness import wait_until
from http_support import Api
from postgres_support import schema
from sdk_support import SCENARIOS, blocks, stored

CLUSTERS = ["default", "eu", "us"]
# Python's two workers differ only in where the handlers run.
EACH_LANGUAGE = pytest.mark.parametrize("library", ["python", "typescript"], indirect=True)


def variable(cluster, setting):
    return f"MILLPOND_{setting}" if cluster == "default" else f"MILLPOND_CLUSTER_{cluster.upper()}_{setting}"


class Site:
    """Three brokers, and the programs of one library that use them."""

    def __init__(self, library, programs, start_broker, tokens=("default", "eu")):
        self.brokers = {name: start_broker(tokens=name in tokens) for name in CLUSTERS}
        self.library = library.name
        self._programs = programs

    def start(self, *arguments, **env):
        for name, broker in self.brokers.items():
            env = {variable(name, "API"): broker.url, variable(name, "TOKEN"): broker.token or ""} | env
        program = ["node", "clusters.js"] if self.library == "typescript" else [sys.executable, "clusters.py"]
        return self._programs.start([program[0], SCENARIOS / program[1], *arguments], env)

    def work(self, **env):
        return self.start("work-in-process" if self.library == "asyncio" else "work", **env)

    def publish(self, cluster, count=1, **data):
        api = Api(self.brokers[cluster])
        api.ok("PUT", f"/v1/topics/jobs-{cluster}")
        api.ok("POST", f"/v1/topics/jobs-{cluster}/messages/batch", [{"payload": json.dumps(data)}] * count)

    def wait_until_finished(self, cluster):
        api, path = Api(self.brokers[cluster]), f"/v1/topics/jobs-{cluster}/subscriptions/run/activity"
        wait_until(lambda: api.send("GET", path).json().get("backlog") == 0)

    def counters(self, cluster):
        return Api(self.brokers[cluster]).ok("GET", f"/v1/topics/jobs-{cluster}/subscriptions/run/activity")["counters"]

    def signal(self, cluster, number):
        self.brokers[cluster].process.send_signal(number)


@pytest.fixture
def site(library, programs, start_broker):
    return Site(library, programs, start_broker)


def test_clusters_that_are_down_at_the_start_join_later_and_each_gets_only_its_own_topics(site):
    site.brokers["default"].kill()
    site.signal("eu", signal.SIGSTOP)
    worker, sender = site.work(), site.start("send", *CLUSTERS, "mail")
    worker.wait_for("end", topic="jobs-us")
    assert [sent["to"] for sent in sender.wait_for("sent")] == ["us"]
    site.brokers["default"].start()
    site.signal("eu", signal.SIGCONT)
    assert sender.wait() == 0
    worker.wait_for("end", 3)

    site.publish("eu", then="us")
    site.publish("eu", then="eu")
    worker.wait_for("welcome")
    assert Counter(end["topic"] for end in worker.wait_for("end", 6)) == {"jobs-default": 1, "jobs-eu": 4, "jobs-us": 1}
    [refused] = worker.events("refused")
    assert "to jobs-us on the cluster us with the ack of a job on eu; put both on one cluster" in refused["error"]
    for name, broker in site.brokers.items():
        topics = {topic["name"] for topic in Api(broker).ok("GET", "/v1/topics")}
        assert {one for one in topics if not one.endswith(".dead")} == {f"jobs-{name}", *["mail"] * (name == "eu")}
    assert worker.stop() == 0


@EACH_LANGUAGE
def test_clusters_that_are_idle_or_hang_keep_no_slot_and_do_not_use_up_the_drain(site, tmp_path):
    worker = site.work(SLOTS="4")
    site.publish("default")
    site.wait_until_finished("default")
    # One cluster hangs during a waiting take, and the other with a backlog and outcomes that it has not confirmed.
    site.publish("eu", 50, hold=str(tmp_path / "eu"))
    worker.wait_for("start", 4, topic="jobs-eu")
    site.signal("default", signal.SIGSTOP)
    site.signal("eu", signal.SIGSTOP)
    (tmp_path / "eu").touch()
    worker.wait_for("end", 4, topic="jobs-eu")
    started_at = time.monotonic()
    site.publish("us", 20, hold=str(tmp_path / "us"))
    assert worker.wait_for("start", 4, topic="jobs-us")[-1]["running"] == 4
    (tmp_path / "us").touch()
    site.wait_until_finished("us")
    # A request to a hanging cluster takes 10 s to fail, and the drain timeout is 25 s.
    assert time.monotonic() - started_at < 9
    assert worker.stop() == 0
    assert time.monotonic() - started_at < 18
    assert "unconfirmed on the cluster eu" in worker.log or "jobs-eu/run: stopping with 4 messages" in worker.log


@EACH_LANGUAGE
@pytest.mark.parametrize("slots", [1, 6])
def test_clusters_with_a_backlog_take_turns_within_the_limit(site, slots):
    worker = site.work(SLOTS=str(slots))
    for cluster in CLUSTERS:
        site.publish(cluster)
    worker.wait_for("end", 3)
    for cluster in CLUSTERS:
        site.publish(cluster, 1_000, ms=20)
    for cluster in CLUSTERS:
        worker.wait_for("start", 2, topic=f"jobs-{cluster}")
    first = len(worker.events("start"))
    starts = worker.wait_for("start", first + 30 * slots)[first:]
    counts = Counter(start["topic"] for start in starts)
    assert min(counts[f"jobs-{cluster}"] for cluster in CLUSTERS) >= len(starts) / 8, counts
    assert max(start["running"] for start in worker.events("start")) == slots
    assert {start["deliveries"] for start in worker.events("start")} == {1}


@EACH_LANGUAGE
def test_a_cluster_gets_neither_the_address_nor_the_token_of_another(library, programs, secured):
    site = Site(library, programs, lambda tokens: secured)
    worker = site.work(MILLPOND_CLUSTER_EU_API="")
    assert worker.wait() != 0
    assert "the cluster eu has no address; set MILLPOND_CLUSTER_EU_API" in worker.log
    worker = site.work(MILLPOND_CLUSTER_EU_TOKEN="")
    wait_until(lambda: re.search("no jobs from the cluster eu .*requires a token", worker.log), 60)


@EACH_LANGUAGE
def test_a_refused_token_stops_only_its_cluster_until_every_cluster_refuses(library, programs, start_broker, tmp_path):
    site, hold = Site(library, programs, start_broker, tokens=CLUSTERS), tmp_path / "hold"

    def issue(cluster):
        token = site.brokers[cluster].cli("token", "create", "worker", "--allow", "admin:*")["token"]
        (tmp_path / cluster).write_text(token)

    def revoke(cluster):
        Api(site.brokers[cluster]).ok("DELETE", "/v1/tokens/worker")

    def wait_for_complaint(cluster):
        wait_until(lambda: f"no jobs from the cluster {cluster}" in worker.log or worker.process.poll(), 60)
        assert worker.process.poll() is None, worker.log

    for cluster in CLUSTERS:
        issue(cluster)
    revoke("default")
    worker = site.work(**{variable(cluster, "TOKEN_FILE"): str(tmp_path / cluster) for cluster in CLUSTERS})
    wait_for_complaint("default")
    site.publish("eu", hold=str(hold))
    site.publish("eu", hold=str(hold), then="eu")
    worker.wait_for("start", 2, topic="jobs-eu")
    revoke("eu")
    hold.touch()
    wait_for_complaint("eu")
    wait_until(lambda: "publish" in worker.log)
    site.publish("us")
    site.wait_until_finished("us")

    # The plain ack is kept. The job whose message could not be published runs again, and has not failed.
    issue("eu")
    site.wait_until_finished("eu")
    assert (len(worker.events("start", topic="jobs-eu")), site.counters("eu")["failed"]) == (4, 0)
    revoke("us")
    site.publish("us")
    wait_for_complaint("us")
    issue("default")
    site.publish("default")
    site.wait_until_finished("default")

    for cluster in ("default", "eu"):
        revoke(cluster)
        site.publish(cluster)
    assert worker.wait() == 1


@EACH_LANGUAGE
def test_a_cluster_with_a_rate_gets_a_turn_beside_one_with_a_backlog(site, tmp_path):
    worker, api = site.work(SLOTS="2"), Api(site.brokers["eu"])
    site.publish("eu")
    site.wait_until_finished("eu")
    api.ok("PATCH", "/v1/topics/jobs-eu/subscriptions/run", {"rate": "1/h"})
    site.publish("us", 100, ms=100, hold=str(tmp_path / "hold"))
    worker.wait_for("start", 2, topic="jobs-us")
    site.publish("eu")
    wait_until(lambda: site.counters("eu")["delivered"] == 2)
    (tmp_path / "hold").touch()
    worker.wait_for("end", 2, topic="jobs-eu")
    assert len(worker.events("start", topic="jobs-us")) < 50
    assert max(start["running"] for start in worker.events("start")) == 2


def test_each_cluster_has_its_own_outbox_table_and_relay(database, outbox, start_broker):
    home, europe = start_broker(), start_broker()
    database.execute(schema("--table", "outbox_eu"))
    app = millpond.App(clusters={"eu": {"outbox_table": "outbox_eu"}, "us": {}})
    with database.connect() as connection:
        app.topic("orders").send(1, outbox=connection)
        app.topic("mail", cluster="eu").send(2, outbox=connection)
        with pytest.raises(millpond.Error, match=r"the cluster us has no outbox.*give it an outbox_table"):
            app.topic("reports", cluster="us").send(3, outbox=connection)
    for broker, topic, table in [(home, "orders", "millpond_outbox"), (europe, "mail", "outbox_eu")]:
        Api(broker).ok("PUT", f"/v1/topics/{topic}", {"retention": "1h"})
        outbox.drain(database, broker, "--table", table)
        assert (len(stored(Api(broker), topic)), database.count(table=table)) == (1, 0)


def test_python_refuses_mistakes_before_any_request():
    for clusters, problem in [
        (["eu"], "must be a dict"),
        ({"eu": "http://127.0.0.1:1"}, "must be a dict"),
        ({"EU": {}}, "a cluster's name is"),
        ({"default": {}}, "choose another name"),
        ({"eu": {"url": ""}}, "not a setting of a cluster"),
        ({"eu": {"outbox_table": "public.millpond_outbox"}}, "cannot share the outbox table"),
        ({"eu": {"outbox_table": "far"}, "us": {"outbox_table": "far"}}, "cannot share the outbox table"),
    ]:
        with pytest.raises((TypeError, ValueError), match=problem):
            millpond.App(clusters=clusters)
    app = millpond.App(clusters={"eu": {}})
    with pytest.raises(ValueError, match="no cluster 'ue', only default, eu"):
        app.topic("orders", cluster="ue")
    app.queue("mail")
    with pytest.raises(ValueError, match="mail is already on the cluster default"):
        app.queue("mail", cluster="eu")
    app.topic("shop.orders", cluster="eu")
    for name in ["shop.orders", "shop.orders.billing.dead"]:
        with pytest.raises(millpond.Error, match="set MILLPOND_CLUSTER_EU_API"):
            app.topic(name).send(1)
    app.topic("refunds.billing.dead")
    with pytest.raises(ValueError, match=r"refunds\.billing\.dead is already on the cluster default"):
        app.topic("refunds", cluster="eu")


def test_a_request_goes_to_the_cluster_that_it_names(start_broker):
    home, europe = start_broker(), start_broker(tokens=True)
    app = millpond.App(home.url, clusters={"eu": {"api": europe.url, "token": europe.token}})
    app.request("PUT", "/v1/topics/mail", cluster="eu")
    assert [len(app.request("GET", "/v1/topics", cluster=name)) for name in (None, "eu")] == [0, 1]


@pytest.mark.parametrize("fixture", ["millpond_broker", "millpond_recorder"])
def test_the_fixtures_serve_every_cluster_and_refuse_what_production_would(request, fixture, monkeypatch):
    monkeypatch.setenv("MILLPOND_CLUSTER_EU_API", "http://127.0.0.1:1")
    app = millpond.App(clusters={"eu": {}})
    orders, mail = app.topic("orders", int), app.topic("mail", int, cluster="eu")
    orders.handler("run")(lambda job: mail.send(job.data) and None)
    mail.handler("run", max_attempts=1)(lambda job: job.send_on_ack(orders, 1) if job.data else None)
    tool = request.getfixturevalue(fixture)
    run = tool.drain if fixture == "millpond_broker" else tool.run
    orders.send(0)
    assert [(one.topic, one.outcome) for one in run(app)] == [("orders", "ack"), ("mail", "ack")]
    mail.send(1)
    if fixture == "millpond_broker":
        assert "put both on one cluster" in str(run(app)[0].error)
        assert os.environ["MILLPOND_CLUSTER_EU_API"] == tool.url
    else:
        with pytest.raises(millpond.Error, match="put both on one cluster"):
            run(app)
        with pytest.raises(millpond.Error, match="the cluster eu has no outbox"):
            mail.send(1, outbox=None)


@pytest.mark.parametrize(("language", "command"), [("python", ["-c"]), ("js", ["--input-type=module", "--eval"])])
def test_the_guides_example_sends_to_its_second_cluster(broker, language, command):
    [source] = blocks("sdk/CLUSTERS.md", language)
    program = sys.executable if language == "python" else "node"
    env = os.environ | {"MILLPOND_API": "http://127.0.0.1:1", "MILLPOND_CLUSTER_BULK_API": broker.url}
    subprocess.run([program, *command, source], env=env, cwd=SCENARIOS, check=True)
    assert len(stored(Api(broker), "imports")) == 1
