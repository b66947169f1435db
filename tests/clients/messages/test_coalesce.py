"""Coalesce keys from every kind of sender: messages that are unique until they start, and debounced ones."""

import json
from datetime import timedelta

import millpond
import millpond.testing
import pytest

from http_support import BILLING, ORDERS, Api
from sdk_support import encode, environment

MESSAGES = f"{ORDERS}/messages"


@pytest.fixture
def timed(start_broker):
    return start_broker(args=["--manual-clock"])


def advance(api, seconds):
    api.ok("POST", "/v1/clock/advance", {"by_ms": int(seconds * 1000)})


def taken(api):
    return [message["payload"] for message in api.take(count=100)]


def test_an_update_during_a_run_gets_a_run_of_its_own(broker):
    api = Api(broker).with_billing()

    def send():
        response = api.ok("POST", f"{MESSAGES}?coalesce_key=index", b"rebuild")
        return response["offset"], response["duplicate"]

    assert [send(), send()] == [(0, False), (0, True)]
    [running] = api.take()
    assert [send(), send()] == [(1, False), (1, True)]

    # The outputs of an ack follow the same rule.
    outputs = [{"topic": "orders", "payload": "rebuild", "coalesce_key": key} for key in ["index", "other", "other"]]
    done = api.ok("POST", f"{BILLING}/ack-and-publish", {"receipt": running["receipt"], "messages": outputs})
    assert [(one["offset"], one["duplicate"]) for one in done["messages"]] == [(1, True), (2, False), (2, True)]

    # A worker may have begun a job that it gives back.
    api.settle(api.take()[0], "give_back")
    assert send() == (3, False)


@pytest.mark.parametrize("options", [{}, {"delay": 60}])
def test_the_newest_arguments_run_once_and_every_handle_gets_that_result(options):
    with millpond.testing.Broker() as broker:
        app = millpond.App()
        set_price = app.task(name="set_price")(lambda cents: cents)
        broker.drain(app)
        jobs = [set_price.options(coalesce_key="7", **options).send(cents) for cents in [100, 200, 300, 300]]
        assert [job.duplicate for job in jobs] == [False, False, False, True]
        assert len(broker.drain(app, advance=62)) == 1
        assert [job.result(0) for job in jobs] == [300] * 4


def test_a_debounced_job_gets_the_newest_payload_and_keeps_its_deadline_across_a_restart(timed):
    api = Api(timed).with_billing()
    api.ok("PATCH", ORDERS, {"history": "1d"})

    def save(draft):
        return api.ok("POST", f"{MESSAGES}?coalesce_key=doc&debounce=10m&debounce_max=25m", draft)

    first = save(b"1")
    advance(api, 9 * 60)
    save(b"2")
    timed.kill()
    timed.start()
    api = Api(timed)
    advance(api, 9 * 60)
    assert (save(b"3")["offset"], taken(api)) == (2, [])
    advance(api, 6 * 60)
    assert taken(api) == []
    advance(api, 61)
    [running] = api.take(count=10)
    assert running["payload"] == "3"

    save(b"4")
    assert api.settle(running, "ack")
    advance(api, 601)
    assert taken(api) == ["4"]

    explanation = api.ok("GET", f"{BILLING}/messages/{first['offset']}/explain")
    assert (explanation["outcome"], explanation["replaced_by"]) == ("replaced", 2)
    assert "replaced by  offset 2" in timed.run("message", "explain", "orders", "billing", "0").stdout
    assert [one["offset"] for one in api.ok("GET", f"{BILLING}/finished?outcome=replaced")["messages"]] == [1, 0]
    shown = [api.ok("GET", path) for path in [ORDERS, BILLING, f"{BILLING}/activity"]]
    shown.append(timed.cli("subscription", "show", "orders", "billing"))
    assert [(one["ledger"]["replaced"], one["ledger"]["cancelled"]) for one in shown] == [(2, 0)] * 4


def test_a_send_keeps_its_time_to_live_due_time_priority_attempts_and_place(timed):
    api = Api(timed).with_billing()

    def is_stored(name, **options):
        message = {"payload": "x", "coalesce_key": name, **options}
        return not api.ok("POST", f"{MESSAGES}/batch", [message])["messages"][0]["duplicate"]

    api.ok("PATCH", BILLING, {"priorities": True})
    for name, values in [("ttl", ["1m", "1h"]), ("priority", [2, 7]), ("max_attempts", [1, 30])]:
        less, more = ({name: value} for value in values)
        assert [is_stored(name, **less), is_stored(name, **more), is_stored(name, **less)] == [True, True, False], name
    assert [is_stored("delay", delay="1d"), is_stored("delay"), is_stored("delay", delay="2d")] == [True] * 3
    assert sorted(message["offset"] for message in api.take(count=100)) == [1, 3, 5, 7]

    api.ok("PUT", f"{ORDERS}/subscriptions/ordered", {"order_by_key": True})
    assert [is_stored(name, key="7") for name in ["put", "put", "remove", "put"]] == [True, False, True, True]


def test_a_failing_key_keeps_one_job_whose_success_ends_the_wait_of_every_send(timed):
    api = Api(timed).with_billing()
    api.ok("PATCH", ORDERS, {"history": "1d"})
    ids = []
    for draft in range(30):
        ids.append(api.ok("POST", f"{MESSAGES}?coalesce_key=doc&debounce=1s", b"%d" % draft)["id"])
        advance(api, 2)
        [running] = api.take(count=10)
        assert (running["payload"], running["attempt"]) == (str(draft), 1)
        api.settle(running, "nack")
    assert api.ok("GET", BILLING)["backlog"] == 1

    advance(api, 2)
    api.settle(api.take()[0], "ack")
    states = [api.ok("GET", f"/v1/messages/state?id={id}") for id in ids]
    assert {(state["id"], state["state"]) for state in states} == {(ids[-1], "succeeded")}


def test_a_prefetching_consumer_gets_a_successor_only_after_the_run_before_it(broker):
    api = Api(broker).with_billing()
    api.ok("POST", f"{MESSAGES}?coalesce_key=index", b"first")
    [running] = api.take()
    api.ok("POST", f"{MESSAGES}?coalesce_key=index", b"second")
    api.ok("POST", MESSAGES, b"other")

    def receive():
        return broker.run("receive", "orders", "billing", "--limit", "1").stdout.split()

    assert receive() == ["other"]
    assert "coalesce_key" in [reason["code"] for reason in api.ok("GET", f"{BILLING}/messages/1/explain")["reasons"]]
    api.settle(running, "ack")
    assert receive() == ["second"]


def test_wrong_options_are_refused(broker):
    api = Api(broker).with_billing(max_age="1h")
    for query, problem in [
        ("coalesce_key=", "1 to 200 bytes"),
        ("debounce=1s", "needs a coalesce key"),
        ("coalesce_key=k&debounce_max=1s", "needs a debounce"),
        ("coalesce_key=k&debounce=0", "from 1ms to 30d"),
        ("coalesce_key=k&debounce=31d", "the limit is 30d"),
        ("coalesce_key=k&debounce=2s&debounce_max=1s", "from the debounce time"),
        ("coalesce_key=k&debounce=1s&delay=1s", "cannot be combined with a delay"),
        ("coalesce_key=k&idempotency_key=i&unique=true", "cannot be combined with a unique key"),
        ("coalesce_key=k&debounce=2h", "would never be delivered"),
    ]:
        assert problem in api.refused(400, "POST", f"{MESSAGES}?{query}", b"x"), query
    assert api.ok("GET", ORDERS)["next_offset"] == 0


def test_an_id_follows_its_redriven_copy_to_the_later_send_that_replaces_it(timed):
    api = Api(timed).with_billing()
    api.ok("PATCH", ORDERS, {"history": "1d"})

    def run(payload, outcome, **fields):
        (job,) = api.take()
        assert job["payload"] == payload
        api.ok("POST", f"{BILLING}/settle", [{"receipt": job["receipt"], "outcome": outcome, **fields}])

    old = api.ok("POST", f"{MESSAGES}?coalesce_key=price", b"old")["id"]
    run("old", "reject")
    new = api.ok("POST", f"{MESSAGES}?coalesce_key=price", b"new")["id"]
    run("new", "nack", delay="1m")
    timed.cli("dead-letters", "redrive", "orders", "billing", "--all", "--to-topic")
    run("old", "nack", delay="1h")
    advance(api, 61)
    run("new", "ack", result=7)
    state = api.ok("GET", f"/v1/messages/state?id={old}")
    assert (state["id"], state["state"], state["result"]) == (new, "succeeded", 7)


def test_the_command_line_takes_flags_and_fields_and_imports_no_key(timed, tmp_path):
    api, file = Api(timed).with_billing(), tmp_path / "input.jsonl"
    assert timed.cli("send", "orders", "a", "b", "b", "--coalesce-key", "index")["duplicates"] == 1
    timed.cli("send", "orders", "draft 1", "--coalesce-key", "doc", "--debounce", "5s")
    exported = {"payload": "copy", "headers": {"mp-coalesce-key": "index"}}
    file.write_text(json.dumps(exported))
    assert timed.cli("send", "orders", "-i", "jsonl", "-f", str(file))["duplicates"] == 0
    for arguments in [["x"], ["-i", "jsonl", "-f", str(file)]]:
        assert "needs a coalesce key" in timed.run("send", "orders", *arguments, "--debounce", "5s").stderr
    file.write_text(json.dumps({"payload": "draft 2", "coalesce_key": "doc"}))
    timed.cli("send", "orders", "-i", "jsonl", "-f", str(file), "--debounce", "5s")
    assert taken(api) == ["b", "copy"]
    advance(api, 6)
    assert taken(api) == ["draft 2"]


def test_a_request_that_arrives_late_does_not_replace_a_newer_one(library, broker, proxy):
    api, late = Api(broker).with_billing(), []
    # The first request seems lost. It reaches the broker only after the second send.
    proxy.faults["batch"] = [late.append]
    debounced = {"coalesce_key": "doc", "debounce_ms": 3_600_000}
    drafts = [{"payload_base64": encode(text), **debounced} for text in [b"1", b"2"]]
    rebuild = {"payload_base64": encode(b"rebuild"), "coalesce_key": "index"}
    results = library.send(environment(proxy), [*drafts, rebuild, rebuild])
    assert [(one["offset"], one["duplicate"]) for one in results] == [(0, False), (1, False), (2, False), (2, True)]
    assert late[0]()[0] == 200
    assert [one["payload"] for one in api.ok("GET", f"{BILLING}/messages")["messages"]] == ["2", "rebuild"]


def test_python_tasks_keep_their_keys_apart(millpond_broker):
    app, seen = millpond.App(), []

    @app.task
    def save(draft: int) -> None:
        seen.append((draft, millpond.current_job().headers.keys() - {"millpond-task"}))

    @app.task
    def index(draft: int) -> None:
        seen.append("index")

    options = {"coalesce_key": "doc-7", "debounce": timedelta(seconds=5)}
    save.options(**options).send(1)
    index.options(**options).send(1)
    save.options(**options).send(2)
    millpond_broker.drain(app, advance=6)
    assert sorted(seen, key=str) == [(2, set()), "index"]

    with millpond.testing.Recorder() as recorder:
        save.options(**options).send(3)
    assert (recorder.sent[0].coalesce_key, recorder.sent[0].debounce) == ("doc-7", timedelta(seconds=5))
