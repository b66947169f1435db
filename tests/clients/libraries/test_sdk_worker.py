"""The rules that the workers of every library follow."""

import json
import os
import signal
import threading
import time
from collections import Counter
from datetime import datetime
from pathlib import Path

import pytest

from harness import wait_until
from http_support import BILLING, ORDERS, Api
from sdk_support import (
    activity,
    encode,
    environment,
    holding,
    lose_response,
    proxy_page,
    publish,
    publish_kind,
    refuse,
    stored,
    wait_until_finished,
)

TRACEPARENT = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"
# Long enough to outlast the stalls of a busy machine.
LEASE_S = 4
LEASE = f"{LEASE_S}s"


def explain(api, offset):
    return api.ok("GET", f"{BILLING}/messages/{offset}/explain")


def test_a_worker_creates_what_is_missing_and_runs_each_job_once_inside_the_hook(library, secured):
    api = Api(secured)
    worker = library.work(secured, hook=True, settings={"max_attempts": 7, "lease_ms": 20_000})
    wait_until(lambda: api.send("GET", BILLING).ok)
    config = api.ok("GET", BILLING)["config"]
    assert (config["max_attempts"], config["lease_ms"]) == (7, 20_000)
    api.ok("POST", f"{ORDERS}/messages?key=customer-7&header=source=shop", b'{"id": 0}')
    publish(api, *({"id": number} for number in range(1, 200)))
    assert wait_until_finished(api) == {"acked": 200, "dead": 0, "delivered": 200, "failed": 0}
    assert sorted(event["id"] for event in worker.events("start")) == list(range(200))
    assert len({event["message_id"] for event in worker.events("start")}) == 200
    [first] = worker.events("start", offset=0, attempt=1, deliveries=1, last_attempt=False)
    assert (first["key"], first["headers"]) == ("customer-7", {"source": "shop"})
    events = map(json.loads, worker.output.splitlines())
    names = [event["event"] for event in events if event.get("id", event.get("offset")) == 0]
    assert names == ["before", "start", "end", "after"]


def test_each_ending_of_a_handler_has_its_outcome(library, broker):
    api = Api(broker).with_billing(max_attempts=2, backoff="10ms")
    publish(
        api,
        {"id": 0, "do": "fail"},
        {"id": 1, "do": "reject"},
        {"id": 2, "do": "release", "ms": 10},
        {"id": 3, "do": "fail", "times": 1},
        {"no": "id"},
    )
    api.publish("not JSON")
    publish(api, {"id": 6, "do": "retry", "ms": 3_600_000})
    worker = library.work(broker, hook=True)
    wait_until(lambda: activity(api)["backlog"] == 1 and explain(api, 6)["failures"])

    dead = {letter["source_offset"]: letter for letter in api.ok("GET", f"{BILLING}/dead")}
    causes = {offset: (letter["reason"], letter["deliveries"]) for offset, letter in dead.items()}
    assert causes == {0: ("max_attempts", 2), 1: ("rejected", 1), 4: ("undecodable", 1), 5: ("undecodable", 1)}
    assert dead[0]["error"].splitlines()[0].endswith("Error: card declined")
    assert "scenario." in dead[0]["error"], "the stack is part of the reason"
    assert dead[0]["consumer"].endswith(f":{worker.process.pid}")
    assert (dead[1]["error"], dead[1]["error_code"]) == ("nothing to charge", 422)
    assert "an order needs an id" in dead[4]["error"]

    def runs(number):
        return [(e["attempt"], e["deliveries"], e["last_attempt"]) for e in worker.events("start", id=number)]

    assert runs(0) == runs(3) == [(1, 1, False), (2, 2, True)]
    assert runs(2) == [(1, 1, False), (1, 2, False)]
    assert len({event["message_id"] for event in worker.events("start", id=0)}) == 1
    assert len(worker.events("before")) == len(worker.events("after")) == len(worker.events("start")) == 8
    waiting = explain(api, 6)
    [failure] = waiting["history"]
    assert (failure["error"], failure["code"]) == ("busy", 503)
    assert (
        round((datetime.fromisoformat(waiting["due"]) - datetime.fromisoformat(failure["at"])).total_seconds()) == 3600
    )


def test_a_handler_that_blocks_for_three_leases_runs_once(library, broker):
    api = Api(broker).with_billing(lease=LEASE)
    publish(api, {"id": 0, "do": "block", "ms": 3_000 * LEASE_S})
    worker = library.work(broker)
    assert wait_until_finished(api) == {"acked": 1, "dead": 0, "delivered": 1, "failed": 0}
    assert len(worker.events("start")) == 1


def test_a_worker_takes_only_for_its_free_slots(library, broker, proxy, tmp_path):
    api = Api(broker).with_billing()
    publish(api, *({"id": number, "do": "hold", "path": str(tmp_path / str(number))} for number in range(10)))
    worker = library.work(proxy, concurrency=3)
    worker.wait_for("start", 3)
    (tmp_path / "0").touch()
    worker.wait_for("start", 4)
    wait_until(lambda: activity(api)["counters"]["acked"] == 1)
    assert [take["count"] for take in proxy.bodies("take")] == [3, 1]
    assert activity(api)["in_flight"] == 3


def test_settlements_share_requests_and_survive_lost_responses(library, broker, proxy):
    api = Api(broker).with_billing()
    publish(api, *({"id": number} for number in range(320)))
    proxy.faults["settle"] = [lose_response, lambda forward: None]
    proxy.faults["take"] = [lambda forward: forward(), lose_response, lambda forward: None]
    worker = library.work(proxy, concurrency=32)
    counters = wait_until_finished(api, 25)
    assert (counters["acked"], counters["failed"]) == (320, 0)
    assert len(worker.events("start")) == len(worker.events("start", deliveries=1)) == 320
    assert len(proxy.bodies("settle") + proxy.bodies("take")) < 160


def test_a_message_that_kills_its_worker_is_the_only_dead_letter_among_50(library, broker):
    api = Api(broker).with_billing(lease="2s", max_attempts=2, backoff="10ms")
    orders = [{"id": number, "do": "sleep", "ms": 50} for number in range(50)]
    orders[20]["do"] = "crash"
    publish(api, *orders)
    workers = [library.work(broker)]

    def is_finished():
        if workers[-1].process.poll() is not None:
            workers.append(library.work(broker))
        return activity(api)["backlog"] == 0

    wait_until(is_finished, 90)
    assert [letter["source_offset"] for letter in api.ok("GET", f"{BILLING}/dead")] == [20]
    assert activity(api)["counters"]["acked"] == 49
    if library.name == "python":
        assert len(workers) == 1
        assert activity(api)["counters"]["failed"] == 2, "the supervisor charges no healthy message"


def make_two_suspects(api):
    # The first lost worker is no evidence against its jobs, but the second is.
    request = {"count": 2, "wait_ms": 30_000, "subscriptions": [{"topic": "orders", "subscription": "billing"}]}
    request["subscriptions"][0]["lease_ms"] = 1_000
    for _ in range(2):
        [taken] = api.ok("POST", "/v1/take", request)["subscriptions"]
        assert [message["offset"] for message in taken["messages"]] == [0, 1]
        wait_until(lambda: activity(api)["in_flight"] == 0)


def test_a_stuck_suspect_does_not_hold_up_the_next(library, broker, tmp_path):
    api = Api(broker).with_billing(backoff="10ms", processing_timeout="1s", max_attempts=1)
    publish(api, *holding(tmp_path / "never", "suspect", 2))
    make_two_suspects(api)
    worker = library.work(broker)
    worker.wait_for("start")
    # The first gives up its slot after 5 s, but may keep its lease for 30 s.
    wait_until(lambda: len(worker.events("start")) == 2, 28)


def test_suspects_run_one_at_a_time_beside_the_other_jobs(library, broker, tmp_path):
    api = Api(broker).with_billing(backoff="10ms")
    publish(api, *holding(tmp_path / "go", "suspect", 2))
    make_two_suspects(api)
    publish(api, *holding(tmp_path / "never", "running"))
    worker = library.work(broker)
    [running], [suspect] = worker.wait_for("start", id="running"), worker.wait_for("start", id="suspect")
    publish(api, {"id": "later"})
    worker.wait_for("end", id="later")
    assert len(worker.events("start", id="suspect")) == 1
    assert library.name != "python" or suspect["pid"] != running["pid"]
    (tmp_path / "go").touch()
    wait_until(lambda: len(worker.events("end", id="suspect")) == 2, 20)


def test_the_jobs_of_a_killed_worker_run_again_together_and_lose_no_attempt(library, broker, tmp_path):
    api = Api(broker).with_billing(lease="2s", max_attempts=1)
    publish(api, *holding(tmp_path / "never", "video", 4))
    first = library.work(broker)
    first.wait_for("start", 4)
    first.kill()
    library.work(broker).wait_for("start", 4, attempt=1)


def test_handlers_share_32_slots_and_a_stated_concurrency_comes_on_top(library, broker, tmp_path):
    api = Api(broker).with_billing()
    publish(api, *holding(tmp_path / "never", "stated", 45))
    for kind in range(34):
        publish_kind(api, kind, *holding(tmp_path / "never", kind, 3))
    worker = library.work(broker, kinds=34, concurrency=40)
    worker.wait_for("start", 72)
    time.sleep(0.3)
    counts = Counter(event["id"] for event in worker.events("start"))
    assert counts.pop("stated") == 40
    assert list(counts.values()) == [1] * 32


def test_slow_handlers_with_backlogs_leave_slots_for_the_others(library, broker, tmp_path):
    api = Api(broker).with_billing()
    for kind in range(3):
        publish_kind(api, kind, *holding(tmp_path / "never", kind, 40))
    worker = library.work(broker, kinds=3)
    worker.wait_for("start", 24)
    publish(api, *[{"id": "mail"}] * 20)
    wait_until_finished(api, 20)
    assert len(worker.events("start")) - 20 < 32


def test_a_stated_limit_of_the_worker_covers_all_handlers_and_is_shared_fairly(library, broker, tmp_path):
    api = Api(broker).with_billing()
    publish(api, *holding(tmp_path / "never", "stated", 10))
    for kind in range(2):
        publish_kind(api, kind, *holding(tmp_path / "never", kind, 10))
    worker = library.work(broker, kinds=2, concurrency=10, worker_concurrency=6)
    worker.wait_for("start", 6)
    time.sleep(0.3)
    assert Counter(event["id"] for event in worker.events("start")) == {"stated": 2, 0: 2, 1: 2}


def test_an_idle_worker_has_one_waiting_take_for_its_chosen_handlers_and_stops_at_once(library, broker, proxy):
    api = Api(broker).with_billing()
    worker = library.work(proxy, kinds=20, only=["kind-1*", "orders/billing"], exclude=["kind-12"])
    wait_until(lambda: any(len(take["subscriptions"]) == 11 for take in proxy.bodies("take")), 60)
    takes = proxy.bodies("take")
    publish_kind(api, 12, {"id": "excluded"})
    time.sleep(0.5)
    assert proxy.bodies("take") == takes and takes[-1]["wait_ms"] >= 30_000
    publish_kind(api, 13, {"id": "chosen"})
    worker.wait_for("end", id="chosen")
    worker.process.terminate()
    assert worker.process.wait(15) == 0
    assert not worker.events("start", id="excluded")


def test_a_wait_that_a_proxy_has_cut_is_shortened_and_grows_back(library, broker, proxy):
    def cut(forward):
        time.sleep(1.5)
        return 504, b"timeout"

    proxy.faults["take"] = [cut]
    worker = library.work(proxy)
    wait_until(lambda: len(proxy.bodies("take")) >= 3, 60)
    first, shortened, grown, *_ = (take["wait_ms"] for take in proxy.bodies("take"))
    assert shortened < grown < first
    assert "status 504" not in worker.log


def test_the_page_of_a_proxy_is_logged_as_one_line_of_text(library, broker, proxy):
    page = b"<html>\r\n<head><style>p {}</style></head>\r\n<h1>Bad Gateway</h1>\r\n<p>nginx</p></html>"
    proxy.faults["take"] = [proxy_page(502, page)] * 100
    worker = library.work(proxy)
    wait_until(lambda: "status 502" in worker.log, 60)
    assert "status 502: Bad Gateway nginx" in worker.log


def test_a_worker_goes_on_if_a_proxy_briefly_has_no_route_at_all(library, broker, proxy):
    api = Api(broker).with_billing()
    publish(api, {"id": 0})
    missing = [proxy_page(404)] * 3
    proxy.faults = {"whoami": [lambda forward: forward(), *missing], "take": missing}
    library.work(proxy)
    assert wait_until_finished(api)["acked"] == 1


def test_a_reason_that_a_proxy_forbids_is_left_out(library, broker, proxy):
    api = Api(broker).with_billing(lease="1h", max_attempts=1)
    publish(api, {"id": 0, "do": "fail"}, {"id": 1, "do": "reject"}, {"id": 2, "do": "sleep", "ms": 200})
    proxy.forbidden_text = b"card declined"
    library.work(proxy).wait_for("start", 3)
    assert wait_until_finished(api, 20)["acked"] == 1
    errors = {letter["source_offset"]: letter["error"] for letter in api.ok("GET", f"{BILLING}/dead")}
    assert "a proxy refused" in errors[0] and "nothing to" in errors[1]


def test_an_ack_is_repeated_after_the_broker_has_failed_the_whole_request(library, broker, proxy):
    api = Api(broker).with_billing(lease="1h")
    publish(api, {"id": 0})
    failure = proxy_page(500, b'{"code": 1, "class": "request_fatal", "message": "injected"}')
    proxy.faults = {"take": [lambda forward: forward(), failure], "settle": [failure]}
    library.work(proxy)
    assert wait_until_finished(api, 30)["acked"] == 1


def test_the_responses_of_a_proxy_are_not_taken_for_the_brokers(library, broker, proxy, tmp_path):
    api = Api(broker).with_billing(lease="9s", max_attempts=1)
    publish(api, *holding(tmp_path / "go", 0), {"id": 1, "do": "forward"})
    gateway = proxy_page(403, b'{"code": 403, "message": "no route"}')
    proxy.faults = {"whoami": [proxy_page(500)], "billing": [proxy_page(404)]}
    proxy.faults["take"] = [proxy_page(404), proxy_page(401), proxy_page(200, b"{}"), gateway]
    for name in ("settle", "ack-and-publish"):
        proxy.faults[name] = [proxy_page(500), proxy_page(200), gateway]
    worker = library.work(proxy)
    wait_until(lambda: not any(proxy.faults.values()) or worker.process.poll(), 60)
    assert worker.process.poll() is None
    (tmp_path / "go").touch()
    assert wait_until_finished(api) == {"acked": 2, "dead": 0, "delivered": 2, "failed": 0}
    assert len(stored(api, "invoices")) == 1


def test_a_deleted_subscription_stops_only_its_handler_until_it_is_back(library, broker):
    api = Api(broker).with_billing()
    publish(api, {"id": "before"})
    worker = library.work(broker, kinds=1)
    wait_until_finished(api)
    api.ok("DELETE", BILLING)
    wait_until(lambda: "ERROR" in worker.log or worker.process.poll())
    publish_kind(api, 0, {"id": "other"})
    worker.wait_for("end", id="other")
    assert api.send("GET", BILLING).status_code == 404
    api.ok("PUT", BILLING)
    publish(api, {"id": "after"})
    worker.wait_for("end", id="after")


def test_a_worker_keeps_its_subscription_alive_and_does_not_create_it_again_once_it_has_expired(library, broker):
    api = Api(broker)
    worker = library.work(broker, kinds=1, settings={"expire_after_ms": 2_000, "lease_ms": 1_000})
    wait_until(lambda: api.send("GET", BILLING).ok)
    api.ok("PUT", f"{ORDERS}/subscriptions/idle", {"expire_after": "3s"})
    wait_until(lambda: api.send("GET", f"{ORDERS}/subscriptions/idle").status_code == 404)
    assert api.send("GET", BILLING).ok
    # The broker cannot tell this from a broken network.
    os.killpg(worker.process.pid, signal.SIGSTOP)
    try:
        # This ends its waiting take.
        publish(api, {"id": "unread"})
        wait_until(lambda: api.send("GET", BILLING).status_code == 404, 60)
    finally:
        os.killpg(worker.process.pid, signal.SIGCONT)
    wait_until(lambda: "ERROR" in worker.log)
    publish_kind(api, 0, {"id": "other"})
    worker.wait_for("end", id="other")
    assert api.send("GET", BILLING).status_code == 404


def test_a_handler_that_ignores_its_timeout_keeps_its_key_but_not_its_slot(library, broker, tmp_path):
    api = Api(broker).with_billing(order="key", processing_timeout="1s", lease=LEASE, backoff="10ms")
    publish_kind(api, 0, *holding(tmp_path / "never", "neighbor"))
    worker = library.work(broker, kinds=1, worker_concurrency=2, hook=True)
    worker.wait_for("start", id="neighbor")
    for order in (*holding(tmp_path / "go", "old"), {"id": "new"}):
        api.ok("POST", f"{ORDERS}/messages?key=k", json.dumps(order).encode())
    worker.wait_for("start", id="old")
    api.ok("PATCH", BILLING, {"processing_timeout": "1h"})
    publish_kind(api, 0, {"id": "other"})
    worker.wait_for("end", id="other")
    assert activity(api)["counters"] == {"acked": 0, "dead": 0, "delivered": 1, "failed": 0}
    (tmp_path / "go").touch()
    assert wait_until_finished(api)["failed"] == 1
    assert [event["id"] for event in worker.events("end")] == ["other", "old", "old", "new"]
    assert [event["ok"] for event in worker.events("after", offset=0)] == [False, True]
    assert len(worker.events("start", id="neighbor")) == 1


def test_an_internal_error_of_the_broker_costs_no_lease(library, broker, proxy, tmp_path):
    api = Api(broker).with_billing(lease=LEASE)
    publish(api, *holding(tmp_path / "go", 0))
    proxy.faults["settle"] = [refuse(500, 1)]
    worker = library.work(proxy)
    wait_until(lambda: len(proxy.bodies("settle")) >= 2, 60)
    (tmp_path / "go").touch()
    assert wait_until_finished(api)["acked"] == len(worker.events("start")) == 1


def test_only_a_failure_that_makes_a_dead_letter_is_logged_as_an_error(library, broker):
    api = Api(broker).with_billing(max_attempts=2, backoff="10ms")
    publish(api, {"id": 0, "do": "fail", "times": 1})
    worker = library.work(broker)
    wait_until_finished(api)
    assert "ERROR" not in worker.log
    causes = {"card declined": {"id": 1, "do": "fail"}, "nothing to": {"id": 2, "do": "reject"}, "needs an id": {}}
    for count, (cause, order) in enumerate(causes.items(), 1):
        publish(api, order)
        wait_until_finished(api)
        errors = worker.log.split("ERROR")[1:]
        assert len(errors) == count and cause in errors[-1]
    assert "becomes a dead letter" in errors[0]


def test_sigterm_renews_the_running_jobs_until_they_end_and_charges_no_attempt(library, broker):
    api = Api(broker).with_billing(lease=LEASE)
    publish(api, *({"id": number, "do": "sleep", "ms": 1_500 * LEASE_S} for number in range(5)))
    worker = library.work(broker, concurrency=2)
    worker.wait_for("start", 2)
    assert worker.stop() == 0
    assert len(worker.events("start")) == len(worker.events("end")) == 2
    assert activity(api)["counters"] == {"acked": 2, "dead": 0, "delivered": 2, "failed": 0}


def test_sigterm_gives_back_the_messages_of_the_pending_take(library, broker, proxy):
    api = Api(broker).with_billing(lease="1h")
    publish(api, {"id": 0})
    is_leased, may_respond = threading.Event(), threading.Event()

    def delay_response(forward):
        reply = forward()
        is_leased.set()
        may_respond.wait(60)
        return reply

    proxy.faults["take"] = [delay_response]
    worker = library.work(proxy)
    assert is_leased.wait(60)
    worker.process.terminate()
    time.sleep(1.5)
    may_respond.set()
    assert worker.wait() == 0
    # On a stalled machine the response can overtake the signal, and the job then simply runs.
    if worker.events("start"):
        assert activity(api)["backlog"] == 0
    else:
        assert [(message["attempt"], message["deliveries"]) for message in api.take()] == [(1, 1)]


def test_jobs_that_outlast_the_drain_are_signalled_and_released(library, broker, tmp_path):
    api = Api(broker).with_billing(lease="1h")
    publish(api, {"id": 0, "do": "await_signal"}, {"id": 1, "do": "hold", "path": str(tmp_path / "never")})
    worker = library.work(broker, drain_timeout_ms=200)
    worker.wait_for("start", 2)
    assert worker.stop() == 0
    assert len(worker.events("signalled", reason="shutdown")) == 1
    assert activity(api)["counters"]["acked"] == 0
    assert [message["attempt"] for message in api.take(count=2, wait="10s")] == [1, 1]


def test_the_processing_timeout_signals_the_handler_and_fails_the_attempt_unless_it_is_extended(library, broker):
    api = Api(broker).with_billing(processing_timeout="4s", max_attempts=1)
    publish(api, {"id": 0, "do": "await_signal"}, {"id": 1, "do": "touch", "ms": 5_500})
    worker = library.work(broker)
    assert wait_until_finished(api) == {"acked": 1, "dead": 1, "delivered": 2, "failed": 1}
    worker.wait_for("signalled", id=0, reason="timeout")
    [letter] = api.ok("GET", f"{BILLING}/dead")
    assert letter["source_offset"] == 0 and "processing timeout" in letter["error"]


def test_a_lost_lease_signals_the_handler(library, broker):
    api = Api(broker).with_billing(lease=LEASE)
    publish(api, {"id": 0, "do": "await_signal"})
    worker = library.work(broker, concurrency=1)
    worker.wait_for("start")
    api.ok("POST", f"{BILLING}/seek", {"to": "latest"})
    worker.wait_for("signalled", reason="lease_lost")
    publish(api, {"id": 1})
    worker.wait_for("end", id=1)


def test_send_on_ack_publishes_once_and_only_with_the_ack(library, broker, proxy):
    api = Api(broker).with_billing(max_attempts=2, backoff="10ms")
    api.ok("PUT", "/v1/topics/tiny", {"max_bytes": 1})
    proxy.faults["ack-and-publish"] = [lose_response] * 4
    publish(
        api,
        {"id": 0, "do": "forward"},
        {"id": 1, "do": "forward", "fail_times": 1},
        {"id": 2, "do": "forward", "fail_times": 2},
        {"id": 3, "do": "forward", "topic": "tiny"},
    )
    library.work(proxy)
    assert wait_until_finished(api)["acked"] == 2
    assert sorted(json.loads(message["payload"])["id"] for message in stored(api, "invoices")) == [0, 1]
    errors = {letter["source_offset"]: letter["error"] for letter in api.ok("GET", f"{BILLING}/dead")}
    assert set(errors) == {2, 3} and "holds at most" in errors[3]


def test_a_full_topic_drains_although_its_jobs_send_more_with_their_acks(library, broker):
    api = Api(broker).with_billing(max_attempts=1, max_in_flight=1)
    api.ok("PATCH", ORDERS, {"max_messages": 4})
    publish(api, *({"id": number, "do": "forward", "topic": "orders", "copies": 3} for number in range(4)))
    library.work(broker, concurrency=1)
    # Two jobs take the topic to twice its limit, and the death of the third makes too little room for the fourth.
    assert wait_until_finished(api) == {"acked": 8, "dead": 2, "delivered": 10, "failed": 2}
    assert all("twice its limit" in letter["error"] for letter in api.ok("GET", f"{BILLING}/dead"))


def test_messages_that_a_job_sends_carry_its_trace_context(library, broker):
    api = Api(broker).with_billing()
    headers = {"traceparent": TRACEPARENT, "tracestate": "shop=1"}
    traced = [{"payload": json.dumps({"id": 0, "do": do}), "headers": headers} for do in ("send", "forward")]
    api.ok("POST", f"{ORDERS}/messages/batch", traced)
    publish(api, {"id": 1, "do": "send"})
    worker = library.work(broker, concurrency=1)
    wait_until_finished(api)
    assert [event["traceparent"] for event in worker.events("start")] == [TRACEPARENT, TRACEPARENT, None]
    sent = [(json.loads(one["payload"])["id"], *map(one["headers"].get, headers)) for one in stored(api, "invoices")]
    assert sorted(sent) == [(0, TRACEPARENT, "shop=1"), (0, TRACEPARENT, "shop=1"), (1, None, None)]


def test_binary_data_is_unchanged(library, broker):
    api = Api(broker).with_billing()
    payloads = [bytes(range(256)), b"", "\ufeffcafé 🌊\0".encode(), b"\xed\xa0\x80", b"\1" * 100_000, b'"text"']
    headers = {"raw": encode(b"\xff\0"), "text": encode("é".encode()), "odd_base64": encode(b"not base64!")}
    messages = [{"payload_base64": encode(payload), "key_base64": encode(b"\xfekey")} for payload in payloads]
    messages[0]["headers_base64"] = headers
    messages[1]["headers_base64"] = {"raw": headers["raw"]}
    assert [event["event"] for event in library.send(environment(broker), messages, "many")] == ["sent"] * len(payloads)
    assert stored(api, "orders")[0]["payload_base64"] == encode(payloads[0])
    received = library.work(broker, raw=True, concurrency=1).wait_for("start", len(payloads))
    for message, event in zip(messages, received, strict=True):
        assert (event["data_base64"], event["key_base64"]) == (message["payload_base64"], message["key_base64"])
        assert message.get("headers_base64", {}).items() <= event["headers_base64"].items()


def test_a_job_outlasts_a_broker_outage_that_is_longer_than_its_lease(library, broker, tmp_path):
    api = Api(broker).with_billing(lease=LEASE)
    publish(api, {"id": 0, "do": "hold", "path": str(tmp_path / "go")})
    broker.kill()
    worker = library.work(broker)
    wait_until(lambda: broker.api in worker.log)
    broker.start()
    worker.wait_for("start")
    broker.kill()
    time.sleep(LEASE_S + 0.5)
    broker.start()
    publish(api, {"id": 1})
    worker.wait_for("end", id=1)
    (tmp_path / "go").touch()
    wait_until_finished(api)
    assert [(event["id"], event["attempt"]) for event in worker.events("start")] == [(0, 1), (1, 1)]


def test_workers_and_senders_follow_a_failover_and_each_send_is_stored_once(library, cluster, tmp_path):
    leader, followers = cluster.leader(), cluster.followers()
    api = Api(followers[0]).with_billing(lease="10s")
    # The second subscription keeps the finished messages for the count.
    api.ok("PUT", f"{ORDERS}/subscriptions/audit")
    publish(api, {"id": "held", "do": "hold", "path": str(tmp_path / "go")})
    worker = library.work(leader, *followers)
    worker.wait_for("start")
    payloads = [json.dumps({"id": number}) for number in range(60)]
    sender = library.start_sending(environment(leader, *followers), [text.encode() for text in payloads], "each")
    sender.wait_for("sent", 10)
    leader.kill()
    assert sender.wait() == 0
    assert len(sender.events("sent", duplicate=False)) == 60
    cluster.leader()
    (tmp_path / "go").touch()
    wait_until_finished(api)
    assert [message["payload"] for message in stored(api, "orders")[1:]] == payloads
    assert {event["id"] for event in worker.events("end")} == {"held", *range(60)}
    assert len(worker.events("start", id="held")) == 1


def test_differing_settings_and_a_token_that_may_only_consume_do_not_stop_a_worker(library, secured):
    api = Api(secured).with_billing(max_attempts=9)
    token = secured.run("token", "create", "worker", "--allow", "consume:orders").stdout.strip()
    publish(api, {"id": 0})
    worker = library.start("work", environment(secured) | {"MILLPOND_TOKEN": token}, settings={"max_attempts": 3})
    worker.wait_for("end")
    assert "max_attempts is 9, not 3" in worker.log
    assert api.ok("GET", BILLING)["config"]["max_attempts"] == 9


def test_a_worker_exits_with_the_cause_if_it_cannot_work(library, secured, proxy):
    proxy.faults["whoami"] = [lambda forward: (200, b'{"allow": ["admin:*"], "cluster": false, "api_level": 6}')]
    workers = {
        "requires a token": library.start("work", {"MILLPOND_API": secured.url}),
        "0.7.0 or later, at feature level 7; upgrade the broker": library.work(proxy),
        "max_attempts": library.work(secured, settings={"max_attempts": 0}),
    }
    for cause, worker in workers.items():
        assert worker.wait() == 1
        assert cause in worker.output + worker.log


def test_a_worker_refuses_a_cluster_below_feature_level_7(library, broker, proxy):
    proxy.faults["whoami"] = [lambda forward: (200, b'{"allow": ["admin:*"], "cluster": true, "api_level": 6}')]
    worker = library.work(proxy)
    assert worker.wait() == 1
    assert "at feature level 7" in worker.output + worker.log


def test_a_settlement_that_exceeds_the_limit_of_the_broker_goes_without_its_text(library, broker, proxy):
    too_large = json.dumps({"code": 43, "class": "request_fatal", "message": "the body is too large"}).encode()
    limited = [lambda forward: (413, too_large) if b"card declined" in proxy.last_body else forward()]
    proxy.faults = {"take": limited * 1_000, "settle": limited * 1_000}
    api = Api(broker).with_billing(lease="1h", max_attempts=1)
    publish(api, {"id": 0, "do": "fail"}, {"id": 1})
    worker = library.work(proxy)
    assert wait_until_finished(api, 20)["acked"] == 1
    assert worker.stop() == 0 and len(worker.events("start")) == 2


def test_a_worker_exits_if_tls_fails_at_its_start_unless_another_url_works(library, broker, start_broker):
    untrusted = start_broker(args=["--api-tls", "always"]).url.replace("http:", "https:")
    causes = {"MILLPOND_CA": untrusted, "version": broker.url.replace("http:", "https:")}
    workers = {cause: library.start("work", {"MILLPOND_API": url}) for cause, url in causes.items()}
    publish(Api(broker).with_billing(), {"id": 1})
    library.start("work", {"MILLPOND_API": f"{untrusted},{broker.url}"}).wait_for("end", id=1)
    for cause, worker in workers.items():
        assert worker.wait() == 1
        assert cause in worker.output + worker.log


def test_dead_letters_are_listed_across_pages_and_redriven(library, broker):
    api, env = Api(broker).with_billing(), environment(broker)
    for first in (0, 600):
        api.publish(*(str(number) for number in range(first, first + 600)))
        fields = {"outcome": "reject", "reason": "bad", "code": 7}
        api.ok("POST", f"{BILLING}/settle", [{"receipt": one["receipt"], **fields} for one in api.take(count=600)])
    letters = library.run("dead", env).events("dead", reason="rejected", error="bad", code=7)
    assert [letter["data_base64"] for letter in letters] == [encode(b"%d" % number) for number in range(1200)]
    library.run("redrive", env)
    wait_until(lambda: activity(api)["backlog"] == 1200)
    [response] = library.run("request", env, method="GET", path=BILLING).events("response")
    assert response["body"]["backlog"] == 1200
    missing = library.start("request", env, method="GET", path="/v1/topics/missing")
    assert missing.wait() == 1 and missing.events("error", status=404)


@pytest.mark.skipif("SDK_SOAK_JOBS" not in os.environ, reason="takes minutes; .ci/soak runs it")
@pytest.mark.timeout(3600)
def test_memory_stays_flat(library, broker):
    api, jobs = Api(broker).with_billing(backoff="1ms"), int(os.environ["SDK_SOAK_JOBS"])
    worker = library.work(broker, concurrency=64)
    orders = [{"id": number} for number in range(998)] + [{"id": 0, "do": "fail", "times": 1}, {"id": 0, "do": "send"}]
    resident_mib = []
    for _ in range(10):
        for _ in range(jobs // 10_000):
            publish(api, *orders)
        wait_until_finished(api, 600)
        pages = sum(int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in worker.tree())
        resident_mib.append(pages * os.sysconf("SC_PAGE_SIZE") >> 20)
    print("resident MiB after each tenth of the jobs:", resident_mib)
    # The heaps grow to their working size at first, and a garbage collector makes single readings vary.
    assert min(resident_mib[-3:]) <= max(resident_mib[:3]) + 8
