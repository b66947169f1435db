"""How push delivery settles a message after each kind of response, and after none."""

import html
import json
import threading
import time
from datetime import datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import quote

import pytest

from harness import Broker, wait_until
from push_support import CONNECT, DNS, TIMEOUT, TLS, Endpoint, Hook, allowing, disconnect, hang, respond

MINUTE, HOUR, DAY = 60, 3_600, 86_400


class Endless:
    """A response whose body never ends."""

    def __init__(self, status):
        self.status = status
        self.sent_bytes = 0
        self.closed = threading.Event()

    def __call__(self, handler):
        handler.close_connection = True
        try:
            handler.wfile.write(f"HTTP/1.1 {self.status} Endless\r\nTransfer-Encoding: chunked\r\n\r\n".encode())
            while True:
                self.sent_bytes += handler.wfile.write(b"4000\r\n" + b"x" * 0x4000 + b"\r\n")
        finally:
            self.closed.set()


def unfinished(status, then):
    """Returns a response that stops in the middle of its body."""

    def write(handler):
        respond(status, b"so far", {"Content-Length": "100"})(handler)
        then(handler)

    return write


def seconds(timestamp):
    return datetime.fromisoformat(timestamp).timestamp()


def fail_once(hook, status, retry_after):
    """Returns the times at which a message with a backoff of a minute has failed and is due."""
    billing = hook(backoff="1m", breaker_code="none")
    billing.endpoint.response = respond(status, headers={"Retry-After": retry_after})
    billing.publish("a")
    return seconds(billing.wait_for_failure()["at"]), seconds(billing.explain()["due"])


def test_any_2xx_is_an_ack_whatever_happens_to_its_body(hook):
    billing = hook(push_timeout="5s")
    responses = [respond(200, b"error"), respond(202), respond(204), respond(299), unfinished(200, disconnect)]
    billing.endpoint.first = [*responses, unfinished(200, hang)]
    billing.publish(*"abcdef")
    billing.wait_for_acks(6)
    assert len(billing.endpoint.calls) == 6


@pytest.mark.parametrize("status", [400, 401, 404, 422, 500])
def test_another_status_is_a_nack_with_the_start_of_the_body(hook, status):
    billing = hook()
    billing.endpoint.response = respond(status, b"card declined " + b"x" * 1_000)
    billing.publish("a")
    failure = billing.wait_for_failure()
    assert (failure["outcome"], failure["code"]) == ("nack", status)
    assert "card declined xxx" in failure["error"] and len(failure["error"].encode()) <= 256
    assert billing.show()["scheduled"] == 1


def test_a_failure_keeps_its_status_if_the_body_is_cut_off_or_not_text(hook):
    billing = hook(breaker_code="none")
    billing.endpoint.first = [unfinished(500, disconnect), respond(500, b"\xff\x00" * 500), respond(500)]
    billing.publish(*"abc")
    assert [billing.wait_for_failure(offset)["code"] for offset in range(3)] == [500] * 3


def test_a_reject_code_dead_letters_at_once(hook):
    billing = hook(push_reject_codes=[400, 422])
    billing.endpoint.response = respond(422, b"no such customer")
    billing.publish("a")
    (letter,) = wait_until(lambda: billing.api.ok("GET", f"{billing.path}/dead"))
    assert (letter["reason"], letter["error_code"], letter["attempts"]) == ("rejected", 422, 1)
    assert "no such customer" in letter["error"]


def test_410_gives_the_message_back_and_pauses_the_subscription(hook, pusher):
    billing = hook(max_attempts=1)
    billing.endpoint.first = [respond(410)]
    billing.publish("a")
    wait_until(lambda: (state := billing.show())["paused"] and state["ready"] == 1)
    assert "410 Gone" in billing.show()["stalled"] and "410 Gone" in json.dumps(billing.explain()["reasons"])
    assert (billing.explain()["failures"], billing.explain()["deliveries"], len(billing.endpoint.calls)) == (0, 0, 1)

    def pauses():
        entries = map(json.loads, (pusher.data / "audit/actions.jsonl").read_text().split("\n")[:-1])
        return [entry for entry in entries if entry["action"] == "subscription.pause"]

    (entry,) = wait_until(pauses)
    assert (entry["target"], entry["token"], entry["outcome"]) == (f"{billing.topic}/billing", None, "done")
    billing.api.ok("POST", f"{billing.path}/resume")
    billing.wait_for_acks()


def test_one_tenants_410_stops_only_that_tenant(hook):
    billing = hook(fair=True, max_attempts=1, breaker_probe="100ms")
    billing.endpoint.response = lambda handler: respond(410 if handler.headers["millpond-key"] == "a" else 200)(handler)
    billing.publish({"payload": "gone", "key": "a"})
    billing.endpoint.wait_for(2)
    billing.publish(*[{"payload": "good", "key": "b"}] * 5)
    billing.wait_for_acks(5)
    assert not billing.show()["paused"]
    billing.endpoint.response = respond(200)
    billing.wait_for_acks(6)


@pytest.mark.parametrize("status", [301, 302, 303, 307, 308])
def test_a_redirect_is_a_nack_and_is_not_followed(hook, receiver, status):
    billing, target = hook(), receiver.endpoint()
    billing.endpoint.response = respond(status, headers={"Location": target.url})
    billing.publish("a")
    failure = billing.wait_for_failure()
    assert failure["code"] == status and failure["error"].startswith(f"Location: {receiver.origin}")
    assert target.calls == []


def test_failures_to_reach_the_receiver_have_codes_of_their_own(start_broker, receiver, stopped_receiver):
    origins = {
        # The label is too long for DNS, so the lookup fails before it can send a query.
        DNS: f"http://{'x' * 64}.localhost:{receiver.port}",
        CONNECT: stopped_receiver.origin,
        # This receiver does not speak TLS.
        TLS: f"https://127.0.0.1:{receiver.port}",
    }
    broker = start_broker(args=allowing(*origins.values()))
    for code, origin in origins.items():
        endpoint = receiver.endpoint("?key=hunter2")
        endpoint.url = endpoint.url.replace(receiver.origin, origin)
        billing = Hook(broker, endpoint, breaker_code="none")
        billing.publish("a")
        failure = billing.wait_for_failure()
        assert (failure["outcome"], failure["code"]) == ("nack", code), failure
        assert failure["error"] and "hooks" not in failure["error"] and "hunter2" not in failure["error"]
    assert "hunter2" not in broker.log.read_text()


def test_a_request_ends_at_its_timeout(hook):
    billing = hook(push_timeout="1s")
    billing.endpoint.response = hang
    started = time.monotonic()
    billing.publish("a")
    assert billing.wait_for_failure()["code"] == TIMEOUT
    assert time.monotonic() - started >= 1


def test_a_request_is_repeated_uncharged_if_a_reused_connection_closes(hook):
    billing = hook(max_attempts=1, push_concurrency=1)
    used, closed = set(), set()

    def close_if_reused(handler):
        """Each connection has a handler of its own."""
        (closed if handler in used else used).add(handler)
        (disconnect if handler in closed else respond(200))(handler)

    billing.endpoint.response = close_if_reused
    billing.publish(*"abcdef")
    billing.wait_for_acks(6)
    calls = billing.endpoint.calls
    assert closed and len(calls) == 6 + len(closed)
    assert {(call.body.decode(), call.attempt) for call in calls} == {(payload, 1) for payload in "abcdef"}


def test_a_receiver_that_always_disconnects_costs_an_attempt(hook):
    billing = hook(breaker_code="none")
    billing.endpoint.response = disconnect
    billing.publish("a")
    assert billing.wait_for_failure()["code"] == CONNECT
    assert len(billing.endpoint.calls) == 1


def test_an_endless_body_is_cut_off(hook):
    billing, responses = hook(push_concurrency=1, push_timeout="15m"), [Endless(200), Endless(500)]
    billing.endpoint.first = list(responses)
    billing.publish("a", "b")
    billing.wait_for_acks(1)
    assert billing.wait_for_failure(1)["code"] == 500
    for response in responses:
        assert response.closed.wait(60)
        # The sockets' buffers hold far more than the broker reads.
        assert response.sent_bytes < 32 << 20


@pytest.mark.parametrize(("status", "value"), [(500, "3600"), (503, "3600"), (500, "3600.0")])
def test_retry_after_in_seconds_delays_the_retry(hook, status, value):
    failed, due = fail_once(hook, status, value)
    assert round(due - failed) == HOUR


@pytest.mark.parametrize("form", ["%a, %d %b %Y %H:%M:%S GMT", "%A, %d-%b-%y %H:%M:%S GMT", "%a %b %e %H:%M:%S %Y"])
def test_retry_after_as_a_date_delays_the_retry(hook, form):
    date = int(time.time()) + HOUR
    _, due = fail_once(hook, 500, time.strftime(form, time.gmtime(date)))
    assert date <= round(due) <= date + MINUTE


@pytest.mark.parametrize("value", ["999999999", "9" * 30, "Fri, 31 Dec 9999 23:59:59 GMT"])
def test_retry_after_counts_for_a_day_at_most(hook, value):
    failed, due = fail_once(hook, 500, value)
    assert round(due - failed) == DAY


@pytest.mark.parametrize("value", ["0", "5", "Sun, 06 Nov 1994 08:49:37 GMT", "", "soon", "-3600", "3600.", "1h"])
def test_a_short_or_invalid_retry_after_leaves_the_backoff(hook, value):
    failed, due = fail_once(hook, 500, value)
    assert round(due - failed) == MINUTE


def test_jitter_only_lengthens_retry_after(hook):
    billing = hook(backoff="1m", jitter="full", breaker_code="none")
    billing.endpoint.response = respond(500, headers={"Retry-After": "3600"})
    billing.publish(*"a" * 20)
    failed = [seconds(billing.wait_for_failure(offset)["at"]) for offset in range(20)]
    waits = {round(seconds(billing.explain(offset)["due"]) - at) for offset, at in enumerate(failed)}
    assert len(waits) > 1 and min(waits) >= HOUR and max(waits) <= 1.1 * HOUR


def test_429_with_retry_after_also_holds_back_other_messages(hook):
    billing = hook()
    billing.endpoint.first = [respond(429, headers={"Retry-After": "2"})]
    billing.publish("a")
    billing.wait_for_deferral()
    billing.publish("b")
    first, *later = billing.endpoint.wait_for(3)
    assert all(call.monotonic_s - first.monotonic_s >= 2 and call.attempt == 1 for call in later)


def test_an_echo_of_the_url_is_redacted_however_it_is_quoted(pusher, receiver):
    endpoint = receiver.endpoint("?token=Hunter2%2Bx&v=1")
    target = endpoint.url.removeprefix(receiver.origin)
    echoes = [
        quote(target, safe=""),
        html.escape(target).replace("/", "&#x2F;").replace("=", "&#61;"),
        target.replace("&", "\\u0026").upper(),
        "invalid token Hunter2+x",
    ]
    endpoint.first = [respond(404, echo.encode()) for echo in echoes]
    billing = Hook(pusher, endpoint, breaker_code="none")
    for offset in range(len(echoes)):
        billing.publish("a")
        failure = json.dumps(billing.wait_for_failure(offset)).lower()
        assert "[redacted]" in failure and "hunter" not in failure and "hooks" not in failure


def test_a_response_counts_although_the_receiver_closes_without_reading_a_large_body(only_loopback, tmp_path):
    class Refuse(BaseHTTPRequestHandler):
        def do_POST(self):
            respond(401)(self)

    with ThreadingHTTPServer(("127.0.0.1", 0), Refuse) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        origin = f"http://127.0.0.1:{server.server_port}"
        broker = Broker(tmp_path, tokens=True, args=allowing(origin))
        try:
            broker.start()
            billing = Hook(broker, Endpoint(origin), breaker_code="none")
            codes = []
            for offset in range(16):
                billing.publish("x" * 900_000)
                codes.append(billing.wait_for_failure(offset)["code"])
        finally:
            broker.kill()
            server.shutdown()
    # A receiver that stalls for a second can still lose the race with the body.
    assert codes.count(401) >= 15, codes
