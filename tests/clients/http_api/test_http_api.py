"""The routes of the HTTP API."""

import base64
import json
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import wait_until
from http_support import BILLING, ORDERS, Api

NO_BACKOFF = {"backoff": {"fixed": {"wait_ms": 0}}}


@pytest.fixture
def api(broker):
    return Api(broker).with_billing()


def test_a_taken_message_is_what_receive_prints_plus_its_lease(broker, api):
    api.ok("PUT", f"{ORDERS}/subscriptions/audit")
    published = api.ok("POST", f"{ORDERS}/messages?key=k%C3%A9&header=a=1=2&header=a=3", b'<b>\r\n\x00"\\')
    api.ok("POST", f"{ORDERS}/messages", b"\xff\xfe")
    taken = api.take(count=10)
    assert published.pop("id") == taken[0]["id"]
    for message in taken:
        assert message.pop("receipt") and message.pop("id")
        assert [message.pop(name) for name in ["deliveries", "last_attempt", "suspect"]] == [1, False, False]
    assert taken == broker.cli("receive", "orders", "audit", "--limit", "2")
    assert published == {"offset": 0, "duplicate": False, "published_at": taken[0]["published_at"]}
    assert (taken[0]["key"], taken[0]["payload"]) == ("ké", '<b>\r\n\x00"\\')
    assert taken[0]["header_list"] == [{"name": "a", "value": "1=2"}, {"name": "a", "value": "3"}]
    assert taken[1]["payload_base64"] == "//4="


def test_a_peeked_message_can_be_published_again_unchanged(api):
    message = {"payload_base64": "/wA=", "key_base64": "/Q==", "headers": {"a": "1", "b_base64": "/g=="}}
    api.ok("POST", f"{ORDERS}/messages/batch", [message])
    page = api.ok("GET", f"{ORDERS}/messages")
    assert (page["next"], page["more"]) == (1, False)
    assert {name: page["messages"][0][name] for name in message} == message


@pytest.mark.parametrize(
    ("bad", "status", "problem"),
    [
        ({"payload": "a", "max_attempts": 0}, 400, '"max_attempts" of item 1 must be a whole number from 1 to 65535'),
        ({"payload": "a", "backoff_initial": "0s"}, 400, "must be at least 1ms"),
        ({"payload": "cut \ud83d"}, 400, "not valid JSON"),
        ({}, 400, '"payload" of item 1 is missing'),
        ({"payload": "a", "dealy": "1s"}, 400, '"dealy" of item 1 is not known'),
        ({"payload": "a", "ttl_ms": 0}, 400, "must be at least 1ms"),
        ({"payload": "a", "delay": "1m", "ttl": "1s"}, 400, "must be longer than the delay"),
        ({"payload": "a", "headers": {"mp-x": "1"}}, 400, "reserved"),
        ({"payload": "a", "key": "k" * 1025}, 413, "the limit is 1024"),
    ],
)
def test_a_batch_with_a_bad_message_stores_nothing(api, bad, status, problem):
    assert problem in api.refused(status, "POST", f"{ORDERS}/messages/batch", [{"payload": "good"}, bad])
    assert api.ok("GET", ORDERS)["next_offset"] == 0


def test_requests_that_would_be_misread_are_refused(api):
    api.publish("kept")
    messages = f"{ORDERS}/messages"
    assert "1 to 200 bytes" in api.refused(400, "POST", messages, b"a", headers={"Idempotency-Key": "1" * 201})
    assert "compressed" in api.refused(415, "POST", messages, b"a", headers={"Content-Encoding": "gzip"})
    assert "has no unit" in api.refused(400, "POST", f"{messages}?delay=5", b"a")
    assert "not valid UTF-8" in api.refused(400, "POST", f"{messages}?key=%ff", b"a")
    assert "given twice" in api.refused(400, "POST", f"{messages}?key=a&key=b", b"a")
    assert "this route takes preview" in api.refused(400, "POST", f"{ORDERS}/purge?dry_run=true")
    assert '"preview" is not known' in api.refused(400, "POST", f"{ORDERS}/purge", {"preview": True})
    assert "is empty" in api.refused(400, "POST", f"{BILLING}/dead/purge", {"offsets": []})
    assert "is empty" in api.refused(400, "PUT", "/v1/tokens/nothing", {"allow": []})
    assert "unknown parts" in api.refused(400, "PATCH", BILLING, {"backoff": {"fixed": {"wait_ms": 1, "max_ms": 2}}})
    assert "past the end" in api.refused(400, "POST", f"{BILLING}/seek", {"to": 1769851800})
    assert "the limit is 1000" in api.refused(413, "POST", f"{messages}/batch", [{"payload": ""}] * 1001)
    assert "nests" in api.refused(400, "POST", f"{messages}/batch", b"[" * 1_000_000)
    assert "no such route" in api.refused(404, "GET", "/v1/queues")
    for method, prefix in ("GET", "/0"), ("POST", "/0"), ("POST", "/v1"):
        assert f"ends in the path {prefix}," in api.refused(400, method, f"{prefix}{messages}")
    assert "Allow" in api.refused(405, "DELETE", "/v1/status")
    assert api.ok("GET", BILLING)["backlog"] == 1


def test_a_body_may_be_saved_as_windows_does(api):
    text = json.dumps([{"payload": "café"}], indent=2, ensure_ascii=False).replace("\n", "\r\n")
    for encoding in ["utf-8-sig", "utf-16"]:
        api.ok("POST", f"{ORDERS}/messages/batch", text.encode(encoding))
    assert [message["payload"] for message in api.take(count=10)] == ["café", "café"]


def test_the_largest_payload_comes_back_whole(api):
    payload = b"\x01" * (16 << 20)
    api.ok("POST", f"{ORDERS}/messages", payload)
    assert base64.b64decode(api.take()[0]["payload_base64"]) == payload


def test_a_long_poll_ends_with_the_first_message_or_empty(broker, api):
    started = time.monotonic()
    assert api.take(wait="200ms") == []
    assert time.monotonic() - started >= 0.2
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(Api(broker).take, wait="50s", count=10)
        api.ok("POST", f"{ORDERS}/messages?delay=200ms", b"late")
        assert [message["payload"] for message in waiting.result(timeout=20)] == ["late"]


def test_failures_are_retried_then_dead_lettered_and_can_be_redriven(broker):
    api = Api(broker).with_billing(max_attempts=2, **NO_BACKOFF)
    api.publish("bad")
    (expiring,) = api.take(lease="100ms")
    (message,) = api.take(wait="20s")
    assert message["attempt"] == 2
    late = api.settle(expiring, "ack")
    assert (late["settled"], late["state"], late["error"]["class"]) == (False, "leased", "lease_lost")
    assert api.settle(message, "nack", reason="card declined", code=7) == {"settled": True}

    (letter,) = api.ok("GET", f"{BILLING}/dead")
    assert (letter["reason"], letter["error"], letter["error_code"]) == ("max_attempts", "card declined", 7)
    assert [letter] == broker.cli("dead-letters", "list", "orders", "billing")
    assert letter == api.ok("GET", f"{BILLING}/dead/{letter['offset']}")
    assert api.ok("GET", f"{BILLING}/messages/0")["state"] == "dead"
    api.refused(404, "GET", f"{BILLING}/dead/99")

    job = api.ok("POST", f"{BILLING}/dead/redrive", {"reason": "max_attempts"})["job"]
    wait_until(lambda: api.ok("GET", f"/v1/redrives/{job}")["finished"])
    assert api.ok("GET", "/v1/redrives?topic=orders") == broker.cli("dead-letters", "redrives")
    (message,) = api.take(wait="20s")
    assert api.settle(message, "reject", kind="undecodable")["settled"]
    assert api.ok("POST", f"{BILLING}/dead/purge?preview=true") == {"done": False, "exact": True, "purged": 1}
    assert api.ok("POST", f"{BILLING}/dead/purge", {"reason": "undecodable"})["purged"] == 1


def test_a_preview_sees_the_rules_of_its_update(api):
    api.publish("old")
    change = {"max_age": "1ms", "drop_expired": True}
    wait_until(lambda: api.ok("PATCH", f"{BILLING}?preview=true", change)["dropped"] == 1)
    api.refused(400, "PATCH", f"{BILLING}?preview=true", {"order_by_key": True})
    done = api.ok("PATCH", BILLING, change)
    assert (done["dropped"], done["dead_lettered"], done["exact"]) == (1, 0, True)


def test_a_batch_above_its_topics_limit_is_too_large(api):
    api.ok("PATCH", ORDERS, {"max_messages": 2})
    assert "smaller batches" in api.refused(413, "POST", f"{ORDERS}/messages/batch", [{"payload": "x"}] * 3)


def test_a_release_is_no_failure_and_an_extended_lease_survives_a_kill(broker, api):
    api.publish("slow")
    assert api.settle(api.take()[0], "release")["settled"]
    (message,) = api.take(lease="2s")
    assert message["attempt"] == 1
    assert api.settle(message, "extend", lease="1h")["settled"]
    broker.kill()
    broker.start()
    api = Api(broker)
    assert api.take(wait="2.5s") == []
    settlements = [{"receipt": receipt, "outcome": "ack"} for receipt in ["nonsense", message["receipt"]]]
    response = api.ok("POST", f"{BILLING}/settle", settlements)
    assert [result["settled"] for result in response["results"]] == [False, True]
    assert (response["settled"], response["failed"], api.ok("GET", BILLING)["backlog"]) == (1, 1, 0)


def test_settings_are_created_shown_and_changed_as_on_the_command_line(broker):
    api = Api(broker)
    settings = {"retention": "1h", "max_messages": 5, "description": "Orders"}
    assert api.send("PUT", ORDERS, settings).status_code == 201
    assert api.ok("PUT", ORDERS, settings)["created"] is False
    assert "max_messages is 5, not 6" in api.refused(409, "PUT", ORDERS, settings | {"max_messages": 6})
    config = api.ok("PATCH", ORDERS, {"max_messages": None})["config"]
    assert (config["max_messages"], config["retention_ms"]) == (None, 3_600_000)
    assert api.ok("GET", ORDERS) == broker.cli("topic", "show", "orders")

    created = api.ok("PUT", BILLING, {"max_attempts": 500, "description": "Bills", **NO_BACKOFF})
    assert api.ok("PUT", BILLING, created["config"] | {"description": "Bills"})["created"] is False
    assert api.ok("PATCH", BILLING, {"lease": "1m"})["config"]["lease_ms"] == 60_000
    api.ok("PATCH", BILLING, {"drop_expired": True})
    assert api.ok("GET", BILLING)["rules"]["drop_expired"] is True
    assert "lease" in api.refused(400, "PATCH", BILLING, {"lease": "1ms"})
    assert api.ok("GET", BILLING) == broker.cli("subscription", "show", "orders", "billing")
    assert api.ok("GET", f"{ORDERS}/subscriptions") == broker.cli("subscription", "list", "orders")
    assert api.ok("GET", "/v1/status").keys() == broker.cli("status").keys()
    assert "not a member" in api.refused(409, "GET", "/v1/cluster")


def test_an_open_breaker_survives_a_kill_and_explains_why_messages_wait(broker):
    api = Api(broker).with_billing(max_attempts=1, breaker_codes=[503], breaker_probe="1h", rate_per_hour=360_000)
    api.publish("order")
    (message,) = api.take()
    assert api.settle(message, "nack", reason="down", code=503)["settled"]
    broker.kill()
    broker.start()
    assert api.take() == []
    shown = api.ok("GET", BILLING)
    assert (shown["breaker"]["state"], shown["dead"]) == ("open", 0)
    assert shown["breaker"] == broker.cli("subscription", "show", "orders", "billing")["breaker"]
    explanation = api.ok("GET", f"{BILLING}/messages/0/explain")
    assert "breaker_open" in [reason["code"] for reason in explanation["reasons"]]
    assert explanation == broker.cli("message", "explain", "orders", "billing", "0")
    api.ok("POST", f"{BILLING}/resume")
    assert [message["attempt"] for message in api.take()] == [1]


def test_new_messages_wait_at_max_retrying_until_the_limit_is_raised(broker):
    api = Api(broker).with_billing(max_retrying=1)
    api.publish("fails")
    (message,) = api.take()
    assert api.settle(message, "nack", reason="down", delay="1h")["settled"]
    api.publish("new")
    assert api.take() == []
    assert "max_retrying" in [reason["code"] for reason in api.ok("GET", f"{BILLING}/messages/1/explain")["reasons"]]
    broker.cli("subscription", "update", "orders", "billing", "--max-retrying", "2")
    assert api.ok("GET", BILLING)["rules"]["max_retrying"] == 2
    assert [message["offset"] for message in api.take()] == [1]


def test_a_preview_counts_what_the_change_then_does(api):
    api.publish("a", "b", "c")
    api.ok("POST", f"{BILLING}/pause")
    assert api.take() == []
    api.ok("POST", f"{BILLING}/resume")
    assert [message["offset"] for message in api.ok("GET", f"{BILLING}/ready")] == [0, 1, 2]
    for method, path, body, name, count in [
        ("POST", f"{BILLING}/replay", {"from": 1}, "replayed", 0),
        ("POST", f"{BILLING}/seek", {"to": 1}, "skipped", 1),
        ("POST", f"{ORDERS}/purge", None, "dropped", 2),
        ("DELETE", BILLING, None, "dropped", 0),
        ("DELETE", ORDERS, None, "removed", 0),
    ]:
        preview = api.ok(method, f"{path}?preview=true", body)
        assert (preview["done"], preview[name]) == (False, count)
        preview.pop("position", None)
        assert api.ok(method, path, body) == preview | {"done": True}
    api.refused(404, "GET", ORDERS)


def test_a_long_list_links_to_its_next_page(broker):
    api = Api(broker)
    for name in "abc":
        api.ok("PUT", f"/v1/topics/{name}")
    first = api.send("GET", "/v1/topics?limit=2")
    last = api.send("GET", "/v1/topics" + first.links["next"]["url"])
    assert [topic["name"] for topic in first.json() + last.json()] == ["a", "b", "c"]
    assert last.links == {}


def test_a_full_topic_pushes_back(api):
    api.ok("PATCH", ORDERS, {"max_messages": 1})
    api.publish("fits")
    response = api.send("POST", f"{ORDERS}/messages", b"too many")
    assert (response.status_code, response.json()["class"]) == (429, "backpressure")
    assert int(response.headers["Retry-After"]) >= 1


def test_a_token_has_only_its_scopes_until_it_is_revoked(secured):
    admin = Api(secured).with_billing()
    created = admin.ok("PUT", "/v1/tokens/worker", {"allow": ["consume:orders"], "expires_in": "1h"})
    assert admin.ok("GET", "/v1/tokens") == secured.cli("token", "list")
    assert admin.ok("GET", "/v1/tokens/worker")["allow"] == ["consume:orders"]
    admin.refused(404, "GET", "/v1/tokens/work")
    admin.refused(409, "PUT", "/v1/tokens/worker")

    worker = Api(secured, created["token"])
    assert worker.ok("GET", "/v1/sqs-key") == created["sqs"]
    assert "publish:orders" in worker.refused(403, "POST", f"{ORDERS}/messages", b"a")
    worker.refused(403, "POST", f"{ORDERS}/purge")
    worker.refused(403, "PUT", "/v1/tokens/mine")
    assert worker.take() == []
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(worker.refused, 401, "POST", f"{BILLING}/take", {"wait": "50s"})
        time.sleep(0.2)
        admin.ok("DELETE", "/v1/tokens/worker")
        assert "revoked" in waiting.result(timeout=20)
