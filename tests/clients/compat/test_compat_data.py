"""Every release's data directory and outbox table keep working, and the latest release's cluster upgrades.

The files in `released/` never change. `released_data.py` has written the data directories.
"""

import json
import os
import re
import subprocess
import tarfile
import time
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

import millpond
import pytest
import requests
from standardwebhooks import Webhook

from harness import Broker, Cluster, wait_until
from http_support import Api
from outbox_support import create_topics, insert
from push_support import allowing
from released_backups import EARLIER, LATER, Site, payload_of
from released_celery import CELERY_QUEUES, CELERY_STATES, PRICE, celery_worker, create
from released_flows import FLOW_QUEUES, REMOVED, Studio, report_flows
from released_jobs import QUEUES, STATES, Invoice, Shop, report_queue, work_until
from released_messages import ORIGIN, TARGET, TOPICS, fill, path, report, report_all
from released_sends import COALESCED, HEALTHY, HOPELESS, PAGES, SEND_QUEUES, Mailroom, report_sends
from released_tasks import NOTICES, TASK_QUEUES, Office, report_tasks
from released_topics import EXPIRING_TOPICS, report_expiring, send_row
from releases import RELEASED_BINARY, RELEASES, since
from sdk_support import stored
from test_sdk_outbox import DRIVERS, transact

RELEASED = Path(__file__).parent / "released"


def without_new_fields(value, released):
    if isinstance(value, dict) and isinstance(released, dict):
        return {key: without_new_fields(value[key], released[key]) for key in value if key in released}
    if isinstance(value, list) and isinstance(released, list) and len(value) == len(released):
        return list(map(without_new_fields, value, released))
    return value


@pytest.fixture
def archived(release, tmp_path):
    """A broker, not yet started, with the release's archive unpacked in `tmp_path`."""
    with tarfile.open(RELEASED / f"data-{release}.tar.xz") as archive:
        archive.extractall(tmp_path)
    broker = Broker(tmp_path)
    yield broker
    broker.kill()


@pytest.mark.parametrize("release", RELEASES)
def test_a_directory_keeps_its_history_ledgers_and_secrets_and_finishes_its_seek(release, archived, tmp_path, receiver):
    broker, expected = archived, json.loads((tmp_path / "report.json").read_text())
    broker.args += allowing(ORIGIN, receiver.origin)
    # The second start replays the old records together with the new ones.
    for _ in range(2):
        broker.kill()
        broker.start()
        assert without_new_fields(report_all(broker), expected) == expected

    api = Api(broker)
    # A seek of 0.2.0 reset the messages after its target. A later one leaves them in their backoff.
    keeps_retries = release != "0.2.0"
    for name in TOPICS:
        if keeps_retries:
            broker.cli("message", "run-now", "sought", name, "--offset", str(TARGET))
        (first,) = api.ok("POST", f"{path('sought', name)}/take", {"wait": "30s"})["messages"]
        assert (first["offset"], first["attempt"]) == (TARGET, 2 if keeps_retries else 1)
        endpoint = receiver.endpoint()
        broker.cli("subscription", "update", name, "hook", "--push", endpoint.url)
        broker.cli("subscription", "resume", name, "hook")
        new, old = expected[name]["secrets"]
        for call in endpoint.wait_for(6):
            for entry in (new, old):
                Webhook(entry["secret"]).verify(call.body, dict(call.headers), json_parse=False)


def corrupt_last_confirmed_entry(broker):
    items = broker.cli("log", "dump")
    entry = [item for item in items if item["type"] == "entry"][-2]
    with max(broker.data.glob("log/seg-*.log")).open("r+b") as segment:
        segment.seek(entry["position"])
        segment.write(bytes(8))


@pytest.mark.parametrize("release", RELEASES)
def test_a_corrupt_directory_can_be_read_and_then_salvaged(archived, tmp_path):
    expected = json.loads((tmp_path / "report.json").read_text())
    expected.pop("sought")
    corrupt_last_confirmed_entry(archived)
    api = Api(archived)

    def start():
        archived.start(*allowing(ORIGIN))
        assert without_new_fields({topic: report(archived, topic) for topic in TOPICS}, expected) == expected
        # The level of 0.2.0 had no such ledger.
        assert api.ok("GET", f"/v1/topics/{TOPICS[0]}")["ledger"]["entered"] > 0

    start()
    assert "corrupt" in archived.run("send", TOPICS[0], "refused").stderr
    assert archived.stop() == 0

    archived.cli("log", "salvage", "--accept-loss")
    start()
    archived.cli("send", TOPICS[0], "salvaged")
    taken = api.ok("POST", f"{path(TOPICS[0])}/take", {"count": 10, "wait": "30s"})["messages"]
    assert [message["payload"] for message in taken] == ["waiting", "salvaged"]


def check_handles(shop, ids):
    jobs = {job: shop.app.handle(job_id) for job, job_id in ids.items()}
    assert {job: handle.status().state for job, handle in jobs.items()} == STATES
    assert {job: handle.status().id for job, handle in jobs.items()} == ids | {"replaced": ids["debounced"]}
    for handle in (shop.bill.handle(ids["succeeded"]), shop.bill.handle(idempotency_key="order-7")):
        assert handle.result(0) == Invoice("succeeded")
    with pytest.raises(millpond.JobFailed, match="ConnectionError: the bank is down"):
        jobs["dead"].result(0)
    assert shop.bill.options(idempotency_key="order-7").send("repeated").id == ids["succeeded"]


def finish(shop, ids, succeeded, **results):
    """Runs a worker until that many of the queue's jobs have succeeded, and checks the results of the named ones."""
    work_until(shop.app, lambda: shop.queue.counts().succeeded >= succeeded)
    assert {job: shop.bill.handle(ids[job]).result(0) for job in results} == results
    counts = shop.queue.counts()
    assert (counts.succeeded, counts.ready, counts.dead) == (succeeded, 0, 1)


@pytest.mark.parametrize("release", since("0.3.0"))
def test_a_directory_keeps_its_jobs_and_declarations_and_a_worker_finishes_them(archived, tmp_path):
    ids, expected = (json.loads((tmp_path / f"job-{name}.json").read_text()) for name in ("ids", "report"))
    # The clock passes 40 days, in which the default deadline would rewrite the files eleven times.
    archived.config.write_text(archived.config.read_text() + 'erasure.within_ms = "60d"\n')
    archived.args += ["--manual-clock", *allowing(ORIGIN)]

    def start():
        archived.kill()
        archived.start()
        found = {name: report_queue(archived, name, ids[name]) for name in QUEUES}
        assert without_new_fields(found, expected) == expected

    start()
    # The jobs must also survive being rewritten in today's format.
    cause_snapshot(archived)
    start()

    api, shops = Api(archived), {name: Shop(archived, name, max_in_flight=60) for name in QUEUES}
    for name, shop in shops.items():
        check_handles(shop, ids[name])

    api.ok("POST", "/v1/clock/advance", {"by": "90m"})
    for name, shop in shops.items():
        newest = shop.debouncing.send("newest")
        assert shop.bill.handle(ids[name]["replaced"]).status().id == newest.id

    # The quiet time has not passed, but the longest wait since the first archived send has.
    api.ok("POST", "/v1/clock/advance", {"by": "91m"})
    for name, shop in shops.items():
        finish(
            shop, ids[name], 4, waiting=Invoice("waiting"), coalesced=Invoice("coalesced"), debounced=Invoice("newest")
        )
        # Only the stored declaration tells the code's earlier value, which changes, from the operator's, which stays.
        config = api.ok("GET", shop.path)["config"]
        assert (config["max_in_flight"], config["lease_ms"]) == (60, 40_000)

    # This ends the lease, the backoff and the delay, and passes one slot of the schedule.
    # On a slow machine, one request for all 40 days would time out.
    for _ in range(8):
        api.ok("POST", "/v1/clock/advance", {"by": "5d"})
    for name, shop in shops.items():
        finish(
            shop,
            ids[name],
            8,
            running=Invoice("running", 2),
            retrying=Invoice("retrying", 2),
            delayed=Invoice("delayed"),
        )
        offset = api.ok("GET", f"/v1/schedules/{name}")["last_offset"]
        assert api.ok("GET", f"{shop.path}/messages/{offset}/explain")["result"]["job"] == "scheduled"


def as_time_passes(api, condition):
    """Returns a probe that advances the manual clock until the condition holds, but lets no worker's lease end."""

    def probe():
        tasks = api.ok("GET", "/v1/tasks")["tasks"]
        if not any(task["running"] for task in tasks if task["topic"] not in QUEUES):
            api.ok("POST", "/v1/clock/advance", {"by": "5s"})
        return condition()

    return probe


def check_outage_and_controls(office, ids):
    def states(*texts):
        return {office.app.handle(ids[text]).status().state for text in texts}

    def work(condition):
        work_until(office.app, as_time_passes(office.api, condition))

    # The probes fail, and cost nothing although each job has only one attempt.
    work(lambda: sum(text in NOTICES for text in office.calls) >= 2)
    office.failing = {"bad"}
    work(lambda: states(*NOTICES) == {"succeeded"})

    assert states("paused", "limited") == {"ready"}
    office.mail.resume()
    office.export.reset_limits()
    assert office.statuses()["export"]["max_in_flight"] == 4
    work(lambda: states("paused", "limited") == {"succeeded"})

    def run_bad_job():
        """Moves past its backoff, and returns its status after one more failure."""
        before = bad.status()
        office.api.ok("POST", "/v1/clock/advance", {"by": "1h"})
        work(lambda: ((now := bad.status()).failures, now.outage_failures) != (before.failures, before.outage_failures))
        return bad.status()

    # It keeps the failures that the release has counted. Further ones count only after `outage_max`.
    bad = office.app.handle(ids["bad"])
    counted = bad.status().failures
    assert run_bad_job().failures == counted
    office.api.ok("POST", f"{office.path}/tasks/control", {"task": "fetch", "outage_max": "1m"})
    for failures in range(counted + 1, 3):
        assert run_bad_job().failures == failures
    assert states("bad") == {"dead"}


@pytest.mark.parametrize("release", since("0.4.0"))
def test_a_directory_keeps_its_outage_its_bad_job_and_its_overrides(archived, tmp_path):
    ids, expected = (json.loads((tmp_path / f"{name}.json").read_text()) for name in ("job-ids", "task-report"))
    archived.args += ["--manual-clock", *allowing(ORIGIN)]

    def start():
        archived.kill()
        archived.start()
        assert {name: report_tasks(archived, name, ids[name]) for name in TASK_QUEUES} == expected

    start()
    cause_snapshot(archived)
    start()
    for name in TASK_QUEUES:
        check_outage_and_controls(Office(archived, name), ids[name])


@pytest.mark.parametrize("release", since("0.4.0"))
def test_a_directory_keeps_celerys_results_and_a_worker_finishes_its_jobs(archived, tmp_path):
    ids = json.loads((tmp_path / "job-ids.json").read_text())
    archived.args += ["--manual-clock", *allowing(ORIGIN)]
    archived.start()
    api, app = Api(archived), create(archived.api, CELERY_QUEUES[0])
    for queue in CELERY_QUEUES:
        jobs = {name: app.AsyncResult(ids[queue][name]) for name in CELERY_STATES}
        assert {name: job.state for name, job in jobs.items()} == CELERY_STATES
        assert jobs["succeeded"].result == PRICE + 1
        assert repr(jobs["failed"].result) == "ConnectionError('the bank is down')"
        assert app.GroupResult.restore(ids[queue]["group"], app=app).get(60) == [1, 2]
        archived.cli("dead-letters", "redrive", queue, "run", "--all")

    api.ok("POST", "/v1/clock/advance", {"by": "2h"})
    expected = {"failed": 0, "retrying": 1, "waiting": PRICE + 2, "delayed": 3, "chain": 7, "chord": 9}

    def results():
        return [{name: app.AsyncResult(ids[queue][name]).result for name in expected} for queue in CELERY_QUEUES]

    with celery_worker(archived, CELERY_QUEUES):
        wait_until(as_time_passes(api, lambda: results() == [expected] * 2), 60)


@pytest.mark.parametrize("release", since("0.5.0"))
def test_a_directory_keeps_its_group_its_saved_values_its_outage_and_what_its_hook_has_seen(archived, tmp_path):
    ids, expected = (json.loads((tmp_path / f"{name}.json").read_text()) for name in ("job-ids", "flow-report"))
    archived.args += ["--manual-clock", *allowing(ORIGIN)]

    def start():
        archived.kill()
        archived.start()
        found = {name: report_flows(archived, name, ids[name]) for name in FLOW_QUEUES}
        assert without_new_fields(found, expected) == expected

    def finish_flows(studio, jobs):
        def work(condition):
            work_until(studio.app, as_time_passes(studio.api, condition))

        # The outage goes on, and still costs no attempt.
        before = jobs["outage"].status().outage_failures
        work(lambda: jobs["outage"].status().outage_failures != before)
        studio.is_down = False
        # The hook gets this dead letter, and not the earlier one again.
        later = studio.upload_once.send("broken")
        work(lambda: studio.deaths and all(job.status().finished for job in jobs.values()))
        assert jobs["group"].result(0) == ["small/a.jpg", "small/b.jpg"]
        assert (jobs["steps"].result(0), studio.scanned) == ("text of 7.pdf from page 3", [])
        assert jobs["outage"].result(0) == "c.jpg"
        assert (studio.deaths, jobs["dead"].status().state) == ([later.id], "dead")

    start()
    cause_snapshot(archived)
    start()
    Api(archived).ok("POST", "/v1/clock/advance", {"by": "2h"})
    for name in FLOW_QUEUES:
        studio = Studio(archived, name)
        finish_flows(studio, {job: studio.app.handle(job_id) for job, job_id in ids[name].items()})


@pytest.mark.parametrize("release", since("0.5.0"))
def test_a_job_that_the_release_has_removed_is_erased_by_its_deadline(archived):
    def is_erased():
        # The status is 2 if a file vanishes meanwhile.
        return subprocess.run(["grep", "-rqsF", REMOVED, archived.data]).returncode == 1

    archived.start("--manual-clock", *allowing(ORIGIN))
    assert not is_erased()
    Api(archived).ok("POST", "/v1/clock/advance", {"by": "7d"})
    wait_until(is_erased, 60)


def finish_sends(room, jobs):
    def states(texts):
        return {jobs[text].status().state for text in texts}

    def work(condition):
        work_until(room.app, as_time_passes(room.api, condition))

    # The time without workers has not counted, so the next probes cost no job its only attempt.
    room.failing.remove("page 2")
    work(lambda: set(HEALTHY) & set(room.calls) and set(HOPELESS) & set(room.calls))
    assert "dead" not in states(HEALTHY + HOPELESS)
    room.failing -= set(HEALTHY)
    work(lambda: states(["export", *HEALTHY, *COALESCED]) == {"succeeded"} and states(HOPELESS) == {"dead"})
    sent = ["opening", "cover", *(f"letter {page}" for page in range(PAGES)), "closing"]
    work(lambda: set(sent) <= set(room.calls))

    assert sorted(sent, key=room.offsets.get) == sent
    assert {jobs[text].result(0) for text in [*COALESCED, "fourth"]} == {"fourth"}
    pages = [f"page {page}" for page in range(2, PAGES)]
    assert sorted(text for text in room.calls if text not in HEALTHY + HOPELESS) == sorted(["fourth", *pages, *sent])


@pytest.mark.parametrize("release", since("0.6.0"))
def test_a_directory_keeps_its_stored_sends_its_held_tasks_and_its_coalesced_job(release, archived, tmp_path):
    ids, expected = (json.loads((tmp_path / f"{name}.json").read_text()) for name in ("job-ids", "send-report"))
    archived.args += ["--manual-clock", *allowing(ORIGIN)]

    def start():
        archived.kill()
        archived.start()
        found = {name: report_sends(archived, name, ids[name]) for name in SEND_QUEUES}
        assert without_new_fields(found, expected) == expected

    start()
    cause_snapshot(archived)
    start()
    rooms = [Mailroom(archived, name) for name in SEND_QUEUES]
    for room in rooms:
        if release in since("0.7.0"):
            # The stored digest of the waiting job's content makes this a repeat.
            third = room.app.handle(ids[room.name]["third"]).status()
            now = datetime.fromisoformat(room.api.ok("POST", "/v1/clock/advance", {"by": "1s"})["now"])
            assert room.post.options(coalesce_key="index", delay=third.due - now).send("third").id == third.id
        ids[room.name]["fourth"] = room.coalescing.send("fourth").id
    Api(archived).ok("POST", "/v1/clock/advance", {"by": "2h"})
    for room in rooms:
        finish_sends(room, {job: room.app.handle(job_id) for job, job_id in ids[room.name].items()})


@pytest.mark.parametrize("release", since("0.7.0"))
def test_a_directory_keeps_its_outbox_rows_and_its_subscriptions_expire(archived, tmp_path):
    expected = json.loads((tmp_path / "expiry-report.json").read_text())
    archived.args += ["--manual-clock", *allowing(ORIGIN)]

    def reports():
        return {name: report_expiring(archived, name) for name in EXPIRING_TOPICS}

    def start():
        archived.kill()
        archived.start()
        assert without_new_fields(reports(), expected) == expected

    start()
    cause_snapshot(archived)
    start()
    api = Api(archived)
    api.ok("POST", "/v1/clock/advance", {"by": "59m"})
    assert without_new_fields(reports(), expected) == expected
    # This also passes the idempotency window.
    api.ok("POST", "/v1/clock/advance", {"by": "2d"})
    wait_until(lambda: all(one["subscriptions"].keys() == {"lasting"} for one in reports().values()))
    for name in EXPIRING_TOPICS:
        for row in (1, 2):
            send_row(archived, name, row)
        taken = api.ok("POST", f"{path(name, 'lasting')}/take", {"count": 10, "wait": "30s"})["messages"]
        assert [message["payload"] for message in taken] == ["row 1", "row 2"]
        assert report_expiring(archived, name)["ledger"]["dropped"] == 3


def drain(broker):
    """Acks every order that the broker serves, and returns their payloads."""
    api, served = Api(broker), []

    def is_empty():
        messages = api.ok("POST", f"{path('orders')}/take", {"count": 100})["messages"]
        served.extend(message["payload"] for message in messages)
        if acks := [{"receipt": message["receipt"], "outcome": "ack"} for message in messages]:
            api.ok("POST", f"{path('orders')}/settle", acks)
        return api.ok("GET", path("orders"))["backlog"] == 0

    wait_until(is_empty, 60)
    return sorted(served)


@pytest.mark.parametrize("release", since("0.7.0"))
def test_held_backups_restore_and_are_not_pruned_until_the_loss_is_accepted(archived, tmp_path, request):
    site, held = Site(tmp_path / "held"), json.loads((tmp_path / "hold-report.json").read_text())
    request.addfinalizer(site.broker.kill)
    numbers, intact = site.numbers(), held["intact"]
    surviving = [payload_of(name) for name in EARLIER + LATER if name not in held["lost"]]

    def restore(number, *flags):
        restored = Broker(tmp_path / f"restored-{number}")
        request.addfinalizer(restored.kill)
        restored.cli("backup", "restore", "--from", site.url, "--backup", str(number), *flags)
        restored.start()
        return drain(restored)

    # No broker of today has seen the loss yet, so only the release's hold can prevent this.
    prune = ["backup", "prune", "--from", site.url, "--keep", "1"]
    refused = site.broker.run(*prune)
    assert refused.returncode == 1 and "--accept-loss" in refused.stderr
    site.broker.cli("backup", "verify", "--from", site.url, "--backup", str(intact))
    assert restore(max(numbers), "--accept-loss") == surviving

    site.broker.start()
    assert f"backup {intact} of" in wait_until(site.loss)["problem"]
    site.send("today")
    continued = site.back_up()
    assert drain(site.broker) == [*surviving, payload_of("today")]
    assert numbers <= site.numbers()
    assert restore(intact) == list(map(payload_of, EARLIER))
    assert restore(continued, "--accept-loss") == [*surviving, payload_of("today")]

    site.broker.cli(*prune, "--accept-loss")
    wait_until(lambda: not site.loss())
    assert not (site.backups / "hold").exists()


@pytest.mark.parametrize("release", since("0.6.0"))
def test_only_the_jobs_and_schedules_from_before_0_7_0_may_run_without_a_field(release, archived):
    archived.start("--manual-clock", *allowing(ORIGIN))
    api, is_strict = Api(archived), release in since("0.7.0")

    def take(shop):
        taken = api.ok("POST", f"{shop.path}/take", {"count": 100, "wait": "30s"})["messages"]
        return {json.loads(job["payload"])["job"]: job for job in taken}

    for name in QUEUES:
        shop = Shop(archived, name)
        shop.bill.send("today")
        archived.cli("schedule", "run-now", name)
        jobs = take(shop)
        assert jobs["today"]["strict_fields"]
        assert jobs["waiting"].get("strict_fields", False) == is_strict
        assert ("millpond-checked" in jobs["scheduled"]["headers"]) == is_strict


@dataclass
class Order:
    id: int


def refund(order: Order) -> int:
    return order.id


def test_a_worker_runs_such_a_job_without_the_field(broker, proxy):
    def as_stored_before_0_7_0(forward):
        status, body = forward()
        return status, re.sub(rb',"strict_fields":true', b"", body)

    proxy.faults["take"] = [as_stored_before_0_7_0] * 1000
    job = {"payload": json.dumps({"order": {"id": 7, "gift": True}}), "headers": {"millpond-task": "refund"}}
    Api(broker).ok("PUT", "/v1/topics/tasks", {"history": "1d"})
    Api(broker).ok("POST", "/v1/topics/tasks/messages/batch", [job])
    app = millpond.App(proxy.url)
    app.task(name="refund")(refund)
    work_until(app, lambda: list(app.queue("tasks").jobs(state="succeeded")))
    assert [job.result for job in app.queue("tasks").jobs(state="succeeded")] == [7]


@pytest.mark.parametrize("file", sorted(file.name for file in RELEASED.glob("outbox-*.sql")))
def test_the_libraries_and_the_relay_use_the_released_outbox_table(file, empty_database, broker, outbox):
    database, api = empty_database, create_topics(broker, "orders")
    database.execute((RELEASED / file).read_text())
    options = {"key": "k", "headers": {"tenant": "a"}, "priority": 3}
    insert(database, "sql", idempotency_key="sql", deliver_at="2020-01-01", **options)
    for driver in DRIVERS:
        assert transact(driver, database, [{"data": driver.encode(), "idempotency_key": driver, **options}]) == [None]
    insert(database, "set aside", error="an earlier relay has refused it")
    outbox.drain(database, broker)

    messages = stored(api, "orders")
    assert [(message["payload"], message["key"]) for message in messages] == [(name, "k") for name in ["sql", *DRIVERS]]
    for message in messages:
        headers = {"tenant": "a", "mp-priority": "3", "mp-idempotency-key": message["payload"]}
        assert headers.items() <= message["headers"].items()
    assert database.execute("SELECT payload FROM millpond_outbox") == [(b"set aside",)]


def restart(member, binary):
    assert member.stop() == 0
    member.binary = binary
    member.start()


def lead(cluster, member):
    (row,) = [row for row in cluster.leader().cli("cluster", "status")["members"] if row["address"] == member.listen]

    def leads():
        member.run("cluster", "transfer", str(row["id"]))
        return cluster.leader() is member

    wait_until(leads, 60)


def cause_snapshot(member):
    before = set(member.data.glob("log/snapshot-*"))

    def has_two_more():
        Api(member).ok("POST", "/v1/topics/filler/messages", bytes(1 << 20))
        return len(set(member.data.glob("log/snapshot-*")) - before) >= 2

    wait_until(has_two_more, 60)


def operate(leader, topic):
    """Fills a topic, and runs commands whose rules or records depend on the feature level."""
    fill(leader, topic)
    leader.cli("dead-letters", "redrive", topic, "billing", "--offset", "0")
    leader.cli("dead-letters", "purge", topic, "billing", "--all")
    leader.cli("subscription", "create", topic, "late", "--from", "latest")
    leader.cli("subscription", "seek", topic, "billing", "1")
    leader.cli("subscription", "delete", topic, "late")
    return report(leader, topic)


def check_states_agree(cluster):
    def digests(name):
        texts = [requests.get(f"http://{member.http}/metrics", timeout=60).text for member in cluster.members]
        return [float(re.findall(rf"^millpond_cluster_digest_{name}_total (\S+)", text, re.M)[0]) for text in texts]

    def has_compared_everything():
        # An idle cluster stops hashing after a whole pass, and a slice is judged within 5 s.
        before = digests("microseconds")
        time.sleep(7)
        assert digests("mismatches") == [0, 0, 0]
        return digests("microseconds") == before and all(digests("matches"))

    wait_until(has_compared_everything, 180)


@pytest.mark.skipif(not RELEASED_BINARY, reason="run .ci/released")
@pytest.mark.timeout(600)
def test_a_member_can_go_back_to_the_release_until_the_cluster_is_upgraded(tmp_path, only_loopback, request):
    cluster, today = Cluster(tmp_path), os.environ["MILLPOND_BINARY"]
    for member in cluster.members:
        member.binary = RELEASED_BINARY
        member.args += allowing(ORIGIN)
        request.addfinalizer(member.kill)
    cluster.start()
    level = cluster.leader().cli("cluster", "status")["level"]
    create_topics(cluster.leader(), "filler")
    for member in cluster.members:
        restart(member, today)

    returning = cluster.leader()
    written = {"snapshotted": operate(returning, "snapshotted")}
    cause_snapshot(returning)
    written["logged"] = operate(returning, "logged")

    def check():
        lead(cluster, returning)
        read = {topic: report(returning, topic) for topic in written}
        assert read == without_new_fields(written, read)

    # It starts first, so that it cannot replace unreadable files with a copy from another member.
    for member in cluster.members:
        assert member.stop() == 0
    returning.binary = RELEASED_BINARY
    returning.cli("log", "verify")
    for member in sorted(cluster.members, key=lambda member: member is not returning):
        member.start()
    check()
    returning.run("cluster", "upgrade")
    assert returning.cli("cluster", "status")["level"] == level

    restart(returning, today)
    check()

    def is_upgraded():
        returning.run("cluster", "upgrade")
        return returning.cli("cluster", "status")["level"] > level

    wait_until(is_upgraded, 60)
    cause_snapshot(returning)
    with pytest.raises(RuntimeError, match=r"newer Millpond|upgraded to feature level"):
        restart(returning, RELEASED_BINARY)
    returning.kill()
    returning.binary = today
    returning.start()
    check()


@pytest.mark.skipif(not RELEASED_BINARY, reason="run .ci/released")
@pytest.mark.timeout(600)
def test_members_that_were_upgraded_at_different_times_have_the_same_state(tmp_path, only_loopback, request):
    cluster = Cluster(tmp_path)
    for member in cluster.members:
        member.binary = RELEASED_BINARY
        member.args += allowing(ORIGIN)
        request.addfinalizer(member.kill)
    cluster.start()
    level = cluster.leader().cli("cluster", "status")["level"]
    create_topics(cluster.leader(), "filler")
    # Each member loads a snapshot of the release from another time, and each version applies what the other has logged.
    for number, member in enumerate(cluster.members):
        operate(cluster.leader(), f"snapshotted{number}")
        cause_snapshot(cluster.leader())
        operate(cluster.leader(), f"logged{number}")
        restart(member, os.environ["MILLPOND_BINARY"])
        lead(cluster, cluster.members[0])

    def is_upgraded():
        cluster.leader().run("cluster", "upgrade")
        return cluster.leader().cli("cluster", "status")["level"] > level

    wait_until(is_upgraded, 60)
    check_states_agree(cluster)
