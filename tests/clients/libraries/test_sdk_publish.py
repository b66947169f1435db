"""The rules that the publishers of every library follow."""

import time
from uuid import UUID

import pytest

from harness import Broker, free_address
from http_support import BILLING, ORDERS, Api
from sdk_support import Proxy, encode, environment, lose_response, refuse, stored


def numbered(count):
    return [b"%d" % number for number in range(count)]


def payloads(api):
    return [message["payload"].encode() for message in stored(api, "orders")]


def test_a_send_creates_its_topic_and_passes_every_option_on(library, broker):
    api, hello = Api(broker), {"payload_base64": encode(b"hello")}
    results = library.send(
        environment(broker),
        [
            hello | {"key": "customer-7", "headers": {"source": "shop"}, "priority": 7, "max_attempts": 1},
            hello | {"idempotency_key": "once", "backoff_initial_ms": 3_600_000},
            hello | {"idempotency_key": "once"},
            hello | {"idempotency_key": "job", "unique": True},
            hello | {"delay_ms": 3_600_000},
            hello | {"delay_ms": 2_000, "ttl_ms": 1_000},
        ],
    )
    offsets = [(result["offset"], result["duplicate"]) for result in results[:5]]
    assert offsets == [(0, False), (1, False), (1, True), (2, False), (3, False)]
    assert (results[5]["status"], results[5]["ambiguous"]) == (400, False) and "ttl" in results[5]["message"]
    api.ok("PUT", BILLING)
    first, second, third = api.take(count=10)
    assert (first["key"], first["headers"]["source"], first["headers"]["mp-priority"]) == ("customer-7", "shop", "7")
    assert (first["last_attempt"], second["last_attempt"]) == (True, False)
    assert third["headers"]["mp-unique-key"] == "job"
    api.settle(second, "nack")
    assert api.take(wait="1100ms") == [], "the default backoff would have ended"


def test_a_new_topic_keeps_a_day_of_history_that_a_new_handler_does_not_run(library, broker):
    api = Api(broker)
    library.send(environment(broker), [b"order-4711"])
    assert api.ok("GET", ORDERS)["rules"]["history_ms"] == 86_400_000
    api.ok("PUT", ORDERS)
    api.ok("PUT", BILLING)
    api.settle(api.take()[0], "ack")
    (found,) = api.ok("GET", "/v1/messages?search=order-4711")["messages"]
    assert found["subscriptions"][0]["outcome"] == "acked"
    api.ok("PUT", f"{ORDERS}/subscriptions/audit")
    assert api.ok("GET", f"{ORDERS}/subscriptions/audit/activity")["backlog"] == 0

    # The broker keeps the claims of such keys in the order of their time.
    key = UUID(found["headers"]["mp-idempotency-key"])
    assert key.version == 7 and abs((key.int >> 80) / 1_000 - time.time()) < 600


def test_lost_responses_and_refusals_are_retried_and_each_send_is_stored_once(library, broker, proxy):
    api = Api(broker).with_billing()

    def stored_but_504(forward):
        forward()
        return refuse(504, 20)(forward)

    proxy.faults["batch"] = [lose_response, refuse(503, 3), stored_but_504, refuse(429, 11), lambda forward: None]
    env = {"MILLPOND_API": f"http://{free_address()},{proxy.url}"}
    results = library.send(env, numbered(3))
    assert [(result["offset"], result["duplicate"]) for result in results] == [(0, False), (1, False), (2, False)]
    assert not proxy.faults["batch"]
    assert payloads(api) == numbered(3)


def test_a_proxys_own_pages_are_not_taken_for_the_brokers_responses(library, broker, proxy):
    api = Api(broker).with_billing()

    def page(status, body):
        return lambda forward: (status, body)

    pages = [page(500, b"<html>"), page(404, b'{"message": "no route"}'), page(200, b"<html>"), page(200, b"{}")]
    proxy.faults["batch"] = [*pages, lambda forward: (forward(), (500, b""))[1]]
    assert [result["event"] for result in library.send(environment(proxy), numbered(1))] == ["sent"]
    assert payloads(api) == numbered(1) and not proxy.faults["batch"]


def test_a_send_that_times_out_says_whether_it_may_have_been_stored(library, broker, proxy):
    Api(broker).with_billing()
    [unreachable] = library.send({"MILLPOND_API": f"http://{free_address()}"}, [b"x"], send_timeout_ms=300)
    assert (unreachable["event"], unreachable["ambiguous"]) == ("failed", False)
    proxy.faults["batch"] = [lose_response] + [refuse(503, 3)] * 1000
    [lost] = library.send(environment(proxy), [b"x"], send_timeout_ms=2_000)
    assert (lost["event"], lost["ambiguous"]) == ("failed", True)


def test_concurrent_sends_share_batches_and_only_the_bad_message_fails(library, broker, proxy):
    api = Api(broker).with_billing()

    def slowly(forward):
        time.sleep(1)
        return forward()

    proxy.faults["batch"] = [slowly]
    messages = [*numbered(150), {"payload_base64": encode(b"bad"), "headers": {"mp-reserved": "x"}}, *numbered(50)]
    results = library.send(environment(proxy), messages, "concurrent")
    assert [(result["index"], result["status"]) for result in results if result["event"] == "failed"] == [(150, 400)]
    assert sorted(payloads(api)) == sorted(numbered(150) + numbered(50))
    assert max(map(len, proxy.bodies("batch"))) > 1


def test_send_many_keeps_the_order_across_every_limit_of_a_request(library, broker):
    api = Api(broker).with_billing()
    headers = {f"header-{number}": "x" for number in range(50)}
    messages = [
        *numbered(1_500),
        {"payload_base64": encode(b"bad"), "key": "k" * 2_000},
        *[{"payload_base64": encode(b"many headers"), "headers": headers}] * 800,
        *[b"x" * (3 << 20)] * 6,
    ]
    results = library.send(environment(broker), messages, "many")
    assert results.pop(1_500)["event"] == "failed"
    assert [result["offset"] for result in results] == list(range(2_306))
    assert api.ok("GET", ORDERS)["next_offset"] == 2_306


def test_a_binary_payload_of_the_largest_size_is_sent(library, broker):
    api, payload = Api(broker).with_billing(), encode(b"\xff" * (16 << 20))
    message = {"payload_base64": payload, "key": "a&b", "headers": {"source": "x=y z"}}
    assert [result["event"] for result in library.send(environment(broker), [message])] == ["sent"]
    [taken] = api.take()
    assert (taken["key"], taken["headers"]["source"]) == ("a&b", "x=y z")
    assert taken["payload_base64"] == payload


@pytest.fixture
def remote(start_broker) -> Broker:
    """A broker that is set up as for other machines, with TLS and tokens."""
    broker = start_broker(tokens=True, args=["--api-tls", "always"])
    broker.url = broker.url.replace("http:", "https:")
    return broker


def test_tls_needs_the_brokers_ca(library, remote):
    trusting = environment(remote) | {"MILLPOND_CA": str(remote.data / "tls/ca.pem")}
    assert [result["event"] for result in library.send(trusting, [b"x"])] == ["sent"]
    [result] = library.send(environment(remote), [b"x"], send_timeout_ms=2_000)
    assert (result["event"], result["ambiguous"]) == ("failed", False)
    assert "certificate" in result["message"]


def test_a_token_file_wins_and_is_read_again_when_its_token_is_refused(library, secured, tmp_path):
    api = Api(secured).with_billing()
    file, proxy = tmp_path / "token", Proxy(secured)
    file.write_text(secured.run("token", "create", "old", "--allow", "publish:orders").stdout)

    def rotate(forward):
        reply = forward()
        file.write_text(secured.run("token", "create", "new", "--allow", "publish:orders").stdout)
        api.ok("DELETE", "/v1/tokens/old")
        return reply

    proxy.faults["batch"] = [rotate]
    env = {"MILLPOND_API": proxy.url, "MILLPOND_TOKEN": "mp_wrong", "MILLPOND_TOKEN_FILE": str(file)}
    try:
        assert [result["event"] for result in library.send(env, numbered(2))] == ["sent", "sent"]
    finally:
        proxy.close()
    assert len(proxy.bodies("batch")) == 3, "the second send was refused once"
