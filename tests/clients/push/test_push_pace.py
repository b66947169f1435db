"""Push delivery tells a bad message, an overloaded receiver and an outage apart. Unit tests check the rates."""

import itertools
import socket
import threading
import time
from http.server import BaseHTTPRequestHandler

import pytest

from harness import wait_until
from push_support import CONNECT, Endpoint, Held, Hook, Response, allowing, hang, respond


def limited(per_s: float, status: int) -> Response:
    """Refuses a request that follows the last accepted one too closely."""
    lock, free_at = threading.Lock(), 0.0

    def write(handler: BaseHTTPRequestHandler) -> None:
        nonlocal free_at
        with lock:
            is_accepted = time.monotonic() >= free_at
            if is_accepted:
                free_at = time.monotonic() + 1 / per_s
        respond(200 if is_accepted else status)(handler)

    return write


def test_rare_502s_neither_open_the_breaker_nor_cost_attempts(hook):
    billing, count = hook(max_attempts=1, breaker_probe="1h"), itertools.count(1)
    billing.endpoint.response = lambda handler: respond(502 if next(count) in range(5, 300, 50) else 200)(handler)
    billing.publish(*"a" * 300)
    billing.wait_for_acks(300)
    assert len(billing.endpoint.calls) == 306


def test_a_message_that_always_gets_502_becomes_a_dead_letter(hook):
    billing = hook(max_attempts=2, backoff="10ms", breaker_probe="1h")
    billing.endpoint.response = lambda handler: respond(502 if handler.headers["millpond-key"] else 200)(handler)
    billing.publish({"payload": "bad", "key": "bad"})
    wait_until(lambda: "code 502" in (billing.show()["stalled"] or ""))
    billing.publish(*"a" * 20)
    billing.wait_for_acks(20)
    (letter,) = wait_until(lambda: billing.api.ok("GET", f"{billing.path}/dead"), 60)
    assert [failure["code"] for failure in letter["history"]] == [502, 502]


def test_a_lone_message_that_always_gets_502_shows_its_error_and_frees_its_key(hook):
    billing = hook(order="key", max_attempts=2, backoff="10ms", breaker_probe="1s")
    by_offset = {"0": respond(502), "1": respond(200)}
    billing.endpoint.response = lambda handler: by_offset[handler.headers["millpond-offset"]](handler)
    billing.publish({"payload": "bad", "key": "a"}, {"payload": "good", "key": "a"})
    wait_until(lambda: any("code 502" in reason["text"] for reason in billing.explain()["reasons"]))
    billing.wait_for_acks()
    (letter,) = billing.api.ok("GET", f"{billing.path}/dead")
    assert [failure["code"] for failure in letter["history"]] == [502, 502]


def test_good_messages_pass_a_batch_of_bad_ones(hook):
    billing = hook()
    billing.endpoint.response = lambda handler: respond(502 if handler.headers["millpond-key"] else 200)(handler)
    billing.publish(*[{"payload": "bad", "key": "bad"}] * 150, *"a" * 30)
    billing.wait_for_acks(30)


def test_a_connection_that_never_completes_costs_no_attempt(start_broker):
    # Once its queue is full, the kernel ignores further connections.
    with socket.create_server(("127.0.0.1", 0), backlog=0) as full, socket.create_connection(full.getsockname()):
        origin = f"http://127.0.0.1:{full.getsockname()[1]}"
        broker = start_broker(args=allowing(origin))
        billing = Hook(broker, Endpoint(origin), max_attempts=1, push_timeout="300ms", breaker_probe="100ms")
        billing.publish("a")
        assert (billing.wait_for_breaker()["code"], billing.show()["dead"]) == (CONNECT, 0)


def test_an_outage_with_500_opens_the_breaker_and_kills_no_backlog(hook):
    billing = hook(max_attempts=2, backoff="2s", breaker_probe="100ms")
    billing.endpoint.response = respond(500)
    billing.publish(*"a" * 20)
    assert billing.wait_for_breaker()["code"] == 500
    billing.endpoint.response = respond(200)
    billing.wait_for_acks(20)


def test_a_chosen_code_opens_the_breaker_at_once(hook):
    billing = hook(breaker_code=[502], breaker_probe="1h")
    billing.endpoint.response = respond(502)
    billing.publish("a")
    assert (billing.wait_for_breaker()["code"], len(billing.endpoint.calls)) == (502, 1)


@pytest.mark.parametrize("status", [429, 503])
def test_a_limiter_slows_the_pace_and_makes_no_dead_letters(hook, status):
    billing = hook(max_attempts=1, max_deliveries=1, breaker_probe="1h")
    billing.endpoint.response = limited(50, status)
    billing.publish(*"a" * 100)
    billing.wait_for_acks(100)
    assert len(billing.endpoint.calls) < 400


def test_requests_that_time_out_together_cost_no_attempts_and_halve_the_concurrency(hook):
    billing, held = hook(max_attempts=1, push_concurrency=8, push_timeout="2s"), Held()
    billing.endpoint.first = [hang] * 8
    billing.endpoint.response = held
    billing.publish(*"a" * 8)
    billing.endpoint.wait_for(9)
    time.sleep(0.5)
    assert len(billing.endpoint.calls) <= 8 + 4
    held.release()
    billing.wait_for_acks(8)


@pytest.mark.parametrize("headers", [{}, {"Retry-After": "60"}])
def test_a_tenant_that_is_refused_delays_no_other(hook, headers):
    billing = hook(fair=True, max_attempts=1)
    refuse = respond(429, headers=headers)
    billing.endpoint.response = lambda handler: (refuse if handler.headers["millpond-key"] else respond(200))(handler)
    billing.publish(*[{"payload": "limited", "key": "a"}] * 500)
    billing.endpoint.wait_for(16)
    billing.publish(*"b" * 300)
    wait_until(lambda: billing.show()["ledger"]["acked"] == 300, 30)
    assert billing.show()["dead"] == 0
    assert sum(call.body == b"limited" for call in billing.endpoint.calls) < 250


def test_a_slowed_tenant_gets_all_its_messages(hook):
    billing = hook(fair=True, max_attempts=1, max_deliveries=1)
    billing.endpoint.response = limited(20, 429)
    billing.publish(*[{"payload": "limited", "key": "a"}] * 40)
    billing.wait_for_acks(40)
