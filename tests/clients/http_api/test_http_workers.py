"""What a worker on the HTTP API can rely on: leases, names, poison messages, error texts and a manual clock."""

import json
from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from harness import Broker, Cluster
from http_support import BILLING, ORDERS, Api

DAY_MS = 86_400_000
BATCH = f"{ORDERS}/messages/batch"


@pytest.fixture
def manual(start_broker: Callable[..., Broker]) -> Broker:
    return start_broker(args=["--manual-clock"])


def advance(api: Api, **fields: Any) -> Any:
    return api.ok("POST", "/v1/clock/advance", fields)


def drain(api: Api, handle: Callable[[list[Any]], object]) -> None:
    """Calls `handle` with the messages of each take during one day."""
    remaining_ms = DAY_MS
    while True:
        while messages := api.take(count=10, consumer="worker-1"):
            handle(messages)
        if remaining_ms == 0:
            return
        remaining_ms = advance(api, by_ms=remaining_ms, until_ready=["orders/billing"])["remaining_ms"]


@pytest.mark.parametrize("limit", ["rate", "rate_per_key"])
def test_a_rate_limit_passes_in_a_few_advances(manual: Broker, limit: str) -> None:
    api = Api(manual).with_billing(**{limit: "1/min"})
    for _ in range(2):
        api.ok("POST", f"{ORDERS}/messages?key=a", b"x")
    [first] = api.take()
    assert api.settle(first, "ack")["settled"]
    stops = [DAY_MS]
    while not api.take():
        assert len(stops) < 10, stops
        stops.append(advance(api, by_ms=stops[-1], until_ready=["orders/billing"])["remaining_ms"])
    assert 59_000 < DAY_MS - stops[-1] < 61_000


def test_a_day_of_retries_follows_the_settings_of_the_message(manual: Broker) -> None:
    api = Api(manual).with_billing(max_attempts=9, backoff="1s", jitter="none")
    published = api.ok("POST", f"{ORDERS}/messages?delay=2h&max_attempts=3&backoff_initial=1h", b"x")
    seen: list[tuple[Any, str]] = []

    def fail(messages: list[Any]) -> None:
        seen.append((messages[0], advance(api)["now"]))
        assert api.settle(messages[0], "nack")["settled"]

    drain(api, fail)
    start = datetime.fromisoformat(published["published_at"])
    assert [round((datetime.fromisoformat(now) - start).total_seconds()) for _, now in seen] == [7200, 10800, 14400]
    assert [message["last_attempt"] for message, _ in seen] == [False, False, True]
    assert len({message["id"] for message, _ in seen}) == 1
    (letter,) = api.ok("GET", f"{BILLING}/dead")
    assert [failure["consumer"] for failure in letter["history"]] == ["worker-1"] * 3


def test_the_clock_passes_messages_that_are_held_back(manual: Broker) -> None:
    api = Api(manual).with_billing(rate="1/min")
    api.publish("a", "b", "c")
    drain(api, lambda messages: [api.settle(message, "ack") for message in messages])
    assert api.ok("GET", BILLING)["backlog"] == 0
    assert api.take(wait="50ms") == []


@pytest.mark.parametrize("max_attempts", [1, 4])
def test_a_message_that_crashes_its_worker_dies_alone(manual: Broker, max_attempts: int) -> None:
    api = Api(manual).with_billing(max_attempts=max_attempts)
    api.publish("poison", *"abcdefghi")

    def crash_on_poison(messages: list[Any]) -> None:
        assert [message["suspect"] for message in messages] in ([False] * 10, [True])
        if all(message["payload"] != "poison" for message in messages):
            api.settle(messages[0], "ack")

    drain(api, crash_on_poison)
    (letter,) = api.ok("GET", f"{BILLING}/dead")
    assert (letter["payload"], letter["history"][-1]["consumer"]) == ("poison", "worker-1")
    assert api.ok("GET", BILLING)["backlog"] == 0


def test_a_worker_that_only_renews_keeps_its_message_and_counts_as_a_consumer(manual: Broker) -> None:
    api = Api(manual).with_billing(lease="1s", processing_timeout="2h")
    api.publish("slow", "waiting")
    taken = api.ok("POST", f"{BILLING}/take", {"lease": "1h", "consumer": "worker-1"})
    assert (taken["lease_ms"], taken["processing_timeout_ms"]) == (3_600_000, 7_200_000)
    # The other message is late after an hour, but its subscription never lacks a consumer.
    for problems in ([], ["late"], ["late"]):
        advance(api, by="50m")
        assert api.ok("GET", f"{BILLING}/activity")["problems"] == problems
        assert api.settle(taken["messages"][0], "extend")["settled"]
    activity = api.ok("GET", f"{BILLING}/activity")
    (taker,) = activity["takers"]
    assert (activity["consumers"], taker["name"], taker["in_flight"]) == (1, "worker-1", 1)
    assert api.ok("GET", f"{BILLING}/messages/0/explain")["consumer"] == "worker-1"


def test_a_lease_that_ended_during_an_outage_can_be_extended(manual: Broker) -> None:
    api = Api(manual).with_billing()
    api.publish("slow")
    (message,) = api.take(lease="1s")
    manual.kill()
    manual.start()
    api = Api(manual)
    advance(api, by="9s")
    assert api.settle(message, "extend")["settled"]


def test_a_message_that_is_given_back_counts_no_delivery_and_a_token_names_its_worker(secured: Broker) -> None:
    api = Api(secured).with_billing()
    api.publish("x")
    assert api.settle(api.take()[0], "give_back")["settled"]
    (message,) = api.take()
    assert message["deliveries"] == 1
    api.settle(message, "nack", delay=0)
    api.settle(api.take(wait="20s")[0], "reject", consumer="other")
    assert [failure["consumer"] for failure in api.ok("GET", f"{BILLING}/dead")[0]["history"]] == ["admin", "other"]


def test_no_reason_and_no_malformed_item_costs_the_others_their_effect(broker: Broker) -> None:
    api = Api(broker).with_billing()
    api.publish(*"abcde")
    items: list[dict[str, Any]] = [
        {"outcome": "reject", "reason": "cut \ud83d"},
        {"outcome": "reject", "reason": {"status": 502}},
        {"outcome": "nack", "delay": "soon"},
        {"outcome": "ack", "consumer": "a"},
        {"outcome": "ack", "consumer": "b"},
    ]
    items = [item | {"receipt": message["receipt"]} for item, message in zip(items, api.take(count=5), strict=True)]
    response = api.ok("POST", f"{BILLING}/settle", items)
    assert [result["settled"] for result in response["results"]] == [True, True, False, True, False]
    assert '"delay" of item 2' in response["results"][2]["error"]["message"]
    assert [letter["error"] for letter in api.ok("GET", f"{BILLING}/dead")] == ["cut \ufffd", '{"status": 502}']
    assert '"delay" of item 0' in api.refused(400, "POST", f"{BILLING}/settle", items[2:3])


def test_dead_letters_are_found_by_the_exception_of_python_and_node(broker: Broker) -> None:
    api = Api(broker).with_billing(max_attempts=1)
    api.publish("python", "node")
    frames = '  File "tasks.py", line 41, in charge\n    return gateway.charge(order)\n' * 40
    api.settle(api.take()[0], "nack", reason=f"Traceback (most recent call last):\n{frames}CardDeclined: no funds\n")
    script = "node -e 'throw new Error(\"gateway timed out\")'"
    broker.cli("receive", "orders", "billing", "--limit", "1", "--exec", script)
    groups = api.ok("GET", f"{BILLING}/dead/groups")["groups"]
    assert {group["error"] for group in groups} == {"CardDeclined: no funds", "Error: gateway timed out"}
    assert len(api.ok("GET", f"{BILLING}/dead?error_contains=carddeclined")) == 1


def test_a_json_payload_is_stored_as_it_is_written(broker: Broker) -> None:
    api = Api(broker).with_billing()
    payload = '{"z": 12345678901234567890123, "a": ' + "[" * 50 + "1.50" + "]" * 50 + "}"
    message = f'"payload": {payload}, "headers": {{"none": null, "n": 7}}'
    api.ok("POST", BATCH, f"[{{{message}}}]".encode())
    receipt = json.dumps(api.take()[0]["receipt"])
    body = f'{{"receipt": {receipt}, "messages": [{{"topic": "orders", {message}}}]}}'
    api.ok("POST", f"{BILLING}/ack-and-publish", body.encode())
    (taken,) = api.take()
    assert (taken["payload"], taken["headers"]) == (payload, {"n": "7"})
    api.ok("PUT", "/v1/schedules/s", f'{{"topic": "orders", "cron": "@yearly", {message}}}'.encode())
    api.ok("POST", "/v1/schedules/s/run-now")
    api.settle(taken, "reject")
    api.ok("POST", f"{BILLING}/dead/0/resend", {"payload": [1]})
    assert {api.take(wait="20s")[0]["payload"] for _ in range(2)} == {payload, "[1]"}


def test_only_a_test_broker_has_a_manual_clock(broker: Broker, manual: Broker, tmp_path: Path) -> None:
    assert [Api(one).ok("GET", "/v1/whoami")["manual_clock"] for one in (broker, manual)] == [False, True]
    assert Api(broker).ok("GET", "/v1/whoami")["api_level"] == 7
    assert "--manual-clock" in Api(broker).refused(409, "POST", "/v1/clock/advance", {"by": "1s"})
    assert "TOPIC/SUBSCRIPTION" in Api(manual).refused(400, "POST", "/v1/clock/advance", {"until_ready": ["a"]})
    Api(manual).refused(404, "POST", "/v1/clock/advance", {"until_ready": ["a/b"]})
    with pytest.raises(RuntimeError, match="conflicts with the manual clock"):
        Broker(tmp_path / "proxied", args=["--manual-clock", "--api-tls", "proxy"]).start()


def test_a_member_of_a_cluster_refuses_a_manual_clock(cluster: Cluster) -> None:
    member = cluster.followers()[0]
    member.kill()
    with pytest.raises(RuntimeError, match="conflicts with the manual clock"):
        member.start("--manual-clock")
