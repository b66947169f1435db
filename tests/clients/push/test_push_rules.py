"""The rules of a subscription apply to push delivery as to any consumer, and subscriptions do not delay each other."""

import json
import os
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from harness import wait_until
from push_support import CONNECT, Held, Hook, allowing, hang, respond


def test_each_key_stays_in_order_through_failures(hook):
    billing = hook(order="key", backoff="10ms", breaker_code="none")

    def fail_some(handler):
        offset, attempt = int(handler.headers["millpond-offset"]), int(handler.headers["millpond-attempt"])
        respond(500 if attempt <= offset % 3 else 200)(handler)

    billing.endpoint.response = fail_some
    billing.publish(*({"payload": str(offset), "key": str(offset % 4)} for offset in range(40)))
    billing.wait_for_acks(40)
    seen = defaultdict(list)
    for call in billing.endpoint.calls:
        seen[int(call.headers["millpond-key"])].append((int(call.body), call.attempt))
    for key in range(4):
        assert seen[key] == [(offset, 1 + failed) for offset in range(key, 40, 4) for failed in range(offset % 3 + 1)]


def test_the_rate_limit_applies(hook):
    billing = hook(rate="10/s", burst=1)
    started = time.monotonic()
    billing.publish(*"a" * 11)
    assert billing.endpoint.wait_for(11)[-1].monotonic_s - started >= 0.95


def test_the_concurrency_limits_the_requests_in_flight(hook):
    billing = hook(push_concurrency=3)
    billing.endpoint.response = held = Held()
    billing.publish(*"a" * 10)
    billing.endpoint.wait_for(3)
    assert billing.wait_until_saturated() == 3
    held.release()
    billing.wait_for_acks(10)


def test_an_outage_opens_the_breaker_and_costs_no_attempts(start_broker, stopped_receiver):
    broker = start_broker(args=allowing(stopped_receiver.origin))
    billing = Hook(broker, stopped_receiver.endpoint(), max_attempts=1, backoff="10ms", breaker_probe="100ms")
    assert billing.show()["rules"]["breaker_codes"] == [1, 2, 3, 502, 503]
    billing.publish(*"abcde")
    assert billing.wait_for_breaker()["code"] == CONNECT
    billing.endpoint.first = [respond(502), respond(503)]
    stopped_receiver.start()
    billing.wait_for_acks(5)
    assert {call.attempt for call in billing.endpoint.calls} == {1}


def test_the_doctor_reports_an_open_breaker_until_it_closes(start_broker, receiver):
    broker = start_broker(args=allowing(receiver.origin))
    billing = Hook(broker, receiver.endpoint(), breaker_code=[502], breaker_probe="1h")

    def codes():
        return [one["code"] for one in json.loads(broker.run("doctor", "--output", "json").stdout)["findings"]]

    billing.endpoint.first = [respond(502)]
    billing.publish("a")
    billing.wait_for_breaker()
    assert "push_failing" in codes()
    billing.api.ok("POST", f"{billing.path}/resume")
    assert "push_failing" not in codes()


def test_a_dead_letter_has_its_history_and_keeps_its_id_when_it_is_redriven(hook):
    billing = hook(max_attempts=2, backoff="10ms")
    billing.endpoint.first = [respond(500, b"database locked"), respond(404, b"no such route")]
    billing.publish("a")
    (letter,) = wait_until(lambda: billing.api.ok("GET", f"{billing.path}/dead"))
    assert (letter["reason"], letter["payload"]) == ("max_attempts", "a")
    assert [failure["code"] for failure in letter["history"]] == [500, 404]

    billing.api.ok("POST", f"{billing.path}/dead/redrive", {})
    wait_until(lambda: billing.explain()["outcome"] == "acked")
    assert [call.attempt for call in billing.endpoint.calls] == [1, 2, 1]
    assert len({call.headers["webhook-id"] for call in billing.endpoint.calls}) == 1
    explanation = billing.explain()
    assert explanation["finished_by"] == "push"
    assert [outcome["outcome"] for outcome in explanation["earlier"]] == ["dead"]


def test_the_url_can_be_changed_and_removed(hook, receiver):
    billing, moved = hook(), receiver.endpoint()
    billing.publish("a")
    billing.wait_for_acks(1)
    billing.api.ok("PATCH", billing.path, {"push_url": moved.url})
    billing.publish("b")
    billing.wait_for_acks(2)
    billing.broker.cli("subscription", "update", billing.topic, "billing", "--push", "none")
    billing.publish("c")
    (message,) = billing.api.ok("POST", f"{billing.path}/take", {"wait": "30s"})["messages"]
    assert (message["payload"], message["attempt"]) == ("c", 1)
    assert [[call.body for call in endpoint.calls] for endpoint in (billing.endpoint, moved)] == [[b"a"], [b"b"]]


def test_a_hanging_endpoint_outlasts_its_lease_and_delays_no_other(hook):
    slow, healthy = hook(max_attempts=1, push_timeout="15m"), hook()
    slow.endpoint.response = held = Held()
    slow.publish(*"a" * 16)
    last = slow.endpoint.wait_for(16)[-1]
    healthy.publish(*"a" * 200)
    healthy.wait_for_acks(200)
    # The broker leases a message for 9 s at a time.
    wait_until(lambda: time.monotonic() > last.monotonic_s + 10)
    held.release()
    slow.wait_for_acks(16)
    assert len(slow.endpoint.calls) == 16


@pytest.mark.skipif("PUSH_SOAK" not in os.environ, reason="writes 400 MiB; .ci/soak runs it")
@pytest.mark.timeout(600)
def test_a_hundred_hanging_endpoints_with_large_messages_stay_within_the_memory_budget(start_broker, receiver):
    broker = start_broker(config='memory.budget_bytes = "256MiB"\n', args=allowing(receiver.origin))
    peak_bytes = 0

    def scenario():
        stuck = [Hook(broker, receiver.endpoint(), push_timeout="15m") for _ in range(100)]
        for one in stuck:
            one.endpoint.response = hang
            one.publish(*["a" * (1 << 20)] * 4)
        for one in stuck:
            one.endpoint.wait_for()
        healthy = Hook(broker, receiver.endpoint())
        healthy.publish(*"a" * 1_000)
        healthy.wait_for_acks(1_000)

    with ThreadPoolExecutor() as pool:
        running = pool.submit(scenario)
        while wait([running], timeout=0.02).not_done:
            peak_bytes = max(peak_bytes, broker.resident_bytes())
    running.result()
    print(f"peak memory: {peak_bytes >> 20} MiB")
    assert 0 < peak_bytes < 256 << 20
