"""The HTTP API of a cluster of three processes, through its followers."""

import contextlib
import functools
import itertools
import json
import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests

from harness import wait_until
from http_support import BILLING, NOTHING_TAKEN, ORDERS, Api, connect, head, metric, read_response, start_take
from sqs_support import fetch, keys_of, signed


def test_a_follower_forwards_everything(cluster):
    first, second = cluster.followers()
    api = Api(first).with_billing()
    payload = "é" * (3 << 20)
    api.ok("POST", f"{ORDERS}/messages", payload.encode())
    (message,) = Api(second).take()
    assert message["payload"] == payload
    assert api.settle(message, "ack")["settled"]
    api.refused(404, "GET", "/v1/topics/missing")
    assert metric(first, "millpond_api_forwarded_total") == 5

    # A new token works at once, although followers learn of it after the leader.
    token = Api(cluster.leader()).ok("PUT", "/v1/tokens/shop", {"allow": ["publish:orders"]})["token"]
    Api(second, token).refused(403, "POST", f"{BILLING}/take")
    api.ok("DELETE", "/v1/tokens/shop")
    Api(second, token).refused(401, "POST", f"{ORDERS}/messages", b"a")
    Api(first, token).refused(401, "POST", f"{ORDERS}/messages", b"a" * 100_000)

    # The leader ends a long poll whose client has left the follower.
    with start_take(second):
        time.sleep(0.5)
    time.sleep(0.5)
    polls = [start_take(first) for _ in range(100)]
    api.publish(*["a"] * 100)
    assert [read_response(poll)[1]["messages"][0]["attempt"] for poll in polls] == [1] * 100

    assert api.ok("GET", "/v1/cluster")["leader"] == cluster.leader().listen
    assert api.ok("POST", "/v1/cluster/invite")["token"]
    assert api.ok("POST", "/v1/cluster/upgrade")["done"]
    assert api.ok("POST", "/v1/cluster/transfer", {"to": first.listen})["member"]["address"] == first.listen
    wait_until(lambda: api.send("GET", "/v1/cluster").json().get("leader") == first.listen)
    assert api.ok("DELETE", f"/v1/cluster/members/{second.listen}")["member"]["address"] == second.listen


def test_a_failover_neither_loses_nor_repeats_a_request(cluster):
    leader, followers = cluster.leader(), cluster.followers()
    api = Api(followers[0]).with_billing()
    api.publish("leased")
    (leased,) = api.take(lease="1h")
    statuses, numbers, done = {}, itertools.count(), threading.Event()

    def publish(member):
        client = Api(member)
        while not done.is_set():
            payload = str(next(numbers))
            statuses[payload] = client.send("POST", f"{ORDERS}/messages", payload.encode()).status_code

    def with_status(status):
        return {payload for payload, found in list(statuses.items()) if found == status}

    with ThreadPoolExecutor() as pool:
        publishers = [pool.submit(publish, member) for member in followers * 2]
        try:
            wait_until(lambda: len(with_status(200)) > 50)
            leader.kill()
            before = len(with_status(200))
            wait_until(lambda: len(with_status(200)) > before + 50)
        finally:
            done.set()
    for publisher in publishers:
        publisher.result()

    assert set(statuses.values()) <= {200, 503, 504}
    assert api.settle(leased, "ack")["settled"]
    stored = []
    while messages := api.take(count=1000, lease="1h"):
        stored += [message["payload"] for message in messages]
    assert len(stored) == len(set(stored))
    assert with_status(200) <= set(stored) <= with_status(200) | with_status(504)


@pytest.mark.parametrize("event", ["transfer", "stop"])
def test_a_planned_handover_leaves_no_lease_that_nobody_has_received(cluster, event):
    leader, follower = cluster.leader(), cluster.followers()[0]
    api, keys = Api(follower).with_billing(), keys_of(leader)
    api.ok("PUT", f"{ORDERS}/subscriptions/sqs")
    payloads = [str(number) for number in range(3000)]
    for start in range(0, len(payloads), 1000):
        api.publish(*payloads[start : start + 1000])
    received, done = {"billing": [], "sqs": []}, threading.Event()

    def take(member, subscription="billing", count=1):
        body = {"lease": "1h", "count": count}
        response = Api(member).send("POST", f"{ORDERS}/subscriptions/{subscription}/take", body)
        received[subscription] += [message["payload"] for message in response.json().get("messages", [])]
        return response.ok and not response.json()["messages"]

    def take_as_worker(member):
        wanted = {"topic": "orders", "subscription": "billing", "lease": "1h"}
        response = Api(member).send("POST", "/v1/take", {"count": 1, "wait": "1s", "subscriptions": [wanted]})
        for part in response.json().get("subscriptions", []):
            received["billing"] += [message["payload"] for message in part["messages"]]

    def receive(member):
        body = json.dumps({"QueueUrl": "orders", "VisibilityTimeout": 3600})
        response = fetch(signed(keys, member.url, body, "ReceiveMessage"))
        received["sqs"] += [message["Body"] for message in response.json().get("Messages", [])]

    def repeat(request, member):
        # The old leader may stop listening.
        with contextlib.suppress(requests.ConnectionError):
            while not done.is_set():
                request(member)

    kinds = list(itertools.product([take, take_as_worker, receive], [leader, follower])) * 2
    with ThreadPoolExecutor(len(kinds)) as pool:
        takers = [pool.submit(repeat, *kind) for kind in kinds]
        try:
            wait_until(lambda: min(map(len, received.values())) > 20)
            leader.stop() if event == "stop" else leader.cli("cluster", "transfer")
        finally:
            done.set()
    for taker in takers:
        taker.result()

    for subscription in received:
        wait_until(functools.partial(take, follower, subscription, 1000))
    assert {name: set(payloads) - set(got) for name, got in received.items()} == {"billing": set(), "sqs": set()}


def test_a_planned_handover_ends_long_polls_with_no_messages(cluster):
    leader, follower = cluster.leader(), cluster.followers()[0]
    Api(leader).with_billing()
    with start_take(leader) as direct, start_take(follower) as forwarded:
        time.sleep(1)
        leader.cli("cluster", "transfer")
        assert [read_response(direct), read_response(forwarded)] == [(200, NOTHING_TAKEN)] * 2


def test_a_member_without_a_majority_refuses_and_recovers(cluster):
    leader, (survivor, other) = cluster.leader(), cluster.followers()
    api = Api(survivor).with_billing()
    with start_take(survivor) as poll:
        time.sleep(0.2)
        for member in [leader, other]:
            os.kill(member.process.pid, signal.SIGSTOP)
        assert read_response(poll)[0] == 503
    assert "cannot reach a leader" in api.refused(503, "POST", f"{ORDERS}/messages", b"refused")
    # A request that waited for a leader would take 4 s, so these would take two minutes.
    began = time.monotonic()
    for _ in range(30):
        api.refused(503, "POST", f"{ORDERS}/messages", b"refused")
    assert time.monotonic() - began < 60
    os.kill(other.process.pid, signal.SIGCONT)
    wait_until(lambda: api.send("GET", ORDERS).ok)
    assert api.ok("GET", ORDERS)["next_offset"] == 0


def test_a_member_without_a_leader_closes_its_connections_but_backpressure_does_not(cluster):
    leader, (survivor, other) = cluster.leader(), cluster.followers()
    api = Api(survivor).with_billing()
    api.ok("PUT", "/v1/topics/full", {"max_messages": 1})
    api.ok("POST", "/v1/topics/full/messages", b"a")
    full = api.send("POST", "/v1/topics/full/messages", b"a")
    assert (full.status_code, full.headers.get("connection")) == (429, None)
    listing = signed(keys_of(leader), survivor.url, "{}", "ListQueues")

    with connect(survivor, head(survivor, "GET /v1/whoami")) as idle, start_take(survivor) as poll:
        assert read_response(idle)[0] == 200
        for member in [leader, other]:
            os.kill(member.process.pid, signal.SIGSTOP)
        assert read_response(poll)[0] == 503
        for connection in (idle, poll):
            connection.settimeout(20)
            assert connection.recv(1) == b""
    refused = fetch(listing)
    assert (refused.status_code, refused.headers.get("connection")) == (503, "close")


def patient_follower(cluster):
    """Returns a follower whose shutdown would wait for a long poll to end by itself."""
    follower = cluster.followers()[0]
    follower.stop()
    follower.config.write_text('shutdown_grace_ms = "10m"\n' + follower.config.read_text())
    follower.start()
    wait_until(lambda: Api(follower).send("GET", "/v1/topics").ok)
    return follower


def test_a_follower_that_shuts_down_ends_its_long_polls_with_no_messages(cluster):
    follower = patient_follower(cluster)
    api = Api(follower).with_billing()
    with start_take(follower, "1m") as poll:
        wait_until(lambda: api.ok("GET", f"{BILLING}/activity")["consumed"])
        began = time.monotonic()
        assert follower.stop() == 0
        assert time.monotonic() - began < 30
        assert read_response(poll) == (200, NOTHING_TAKEN)


@pytest.mark.parametrize("api", ["native", "sqs"])
def test_a_follower_that_shuts_down_relays_the_messages_of_its_long_polls(cluster, api):
    leader, follower = cluster.leader(), patient_follower(cluster)
    Api(leader).with_billing()
    Api(leader).ok("PUT", f"{ORDERS}/subscriptions/sqs")
    body = json.dumps({"QueueUrl": "orders", "WaitTimeSeconds": 20})
    receive = signed(keys_of(leader), follower.url, body, "ReceiveMessage")

    def poll():
        if api == "sqs":
            return fetch(receive).json().get("Messages", [])
        with start_take(follower) as take:
            return read_response(take)[1]["messages"]

    def has_stopped_listening():
        with contextlib.suppress(ConnectionError), connect(follower, b""):
            return False
        return True

    path = BILLING if api == "native" else f"{ORDERS}/subscriptions/sqs"
    Api(leader).ok("POST", f"{path}/pause")
    Api(leader).ok("POST", f"{ORDERS}/messages", b"x" * (8 << 20))
    with ThreadPoolExecutor(1) as pool:
        polled = pool.submit(poll)
        wait_until(lambda: Api(leader).ok("GET", f"{path}/activity")["consumed"])
        # The follower begins to shut down while the large response is on its way, and is then held up.
        Api(leader).ok("POST", f"{path}/resume")
        wait_until(lambda: Api(leader).ok("GET", path)["in_flight"] == 1)
        follower.process.terminate()
        wait_until(has_stopped_listening)
        follower.process.send_signal(signal.SIGSTOP)
        time.sleep(0.3)
        follower.process.send_signal(signal.SIGCONT)
        assert len(polled.result()) == 1
