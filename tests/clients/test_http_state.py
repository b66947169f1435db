"""Looks messages up by their IDs and keys over HTTP, waits for them, and counts them by state."""

import select
import socket
from collections.abc import Callable
from typing import Any
from urllib.parse import urlencode

import pytest

from harness import Broker, Cluster
from http_support import BILLING, ORDERS, Api, connect, head, read_response

STATE = "/v1/messages/state"


@pytest.fixture
def manual(start_broker: Callable[..., Broker]) -> Broker:
    return start_broker(args=["--manual-clock"])


def with_history(broker: Broker, **settings: Any) -> Api:
    api = Api(broker)
    api.ok("PUT", ORDERS, {"history": "1d"})
    api.ok("PUT", BILLING, settings)
    return api


def send(api: Api, **options: Any) -> str:
    return str(api.ok("POST", f"{ORDERS}/messages", b"{}", params=options)["id"])


def look(api: Api, **query: Any) -> Any:
    return api.ok("GET", STATE, params=query)


def start_waiting(broker: Broker, **query: Any) -> socket.socket:
    return connect(broker, head(broker, f"GET {STATE}?{urlencode(query | {'wait': '1m'})}"))


def still_wait(*waits: socket.socket) -> bool:
    poll = select.poll()
    for one in waits:
        poll.register(one, select.POLLIN)
    return not poll.poll(300)


def woken(wait: socket.socket) -> Any:
    """Returns the response, which must come well before the wait would have ended by itself."""
    wait.settimeout(30)
    status, summary = read_response(wait)
    assert status == 200, summary
    return summary


def test_a_message_passes_through_the_states_and_is_counted_in_each(manual: Broker) -> None:
    api = Api(manual)
    assert set(api.ok("GET", f"{BILLING}/counts").values()) == {0}
    api.ok("PUT", ORDERS, {"history": "1d"})
    id = send(api, delay="1m")

    def check(state: str, **fields: Any) -> None:
        summary = look(api, id=id)
        assert summary == summary | fields | {"state": state, "id": id, "topic": "orders", "offset": 0}
        assert (summary["due"] is not None) == (state in ("delayed", "retrying"))
        assert {name: count for name, count in api.ok("GET", f"{BILLING}/counts").items() if count} == {state: 1}

    check("delayed", subscription=None, finished=False)
    assert "does not exist" in look(api, id=id)["reason"]
    api.ok("PUT", BILLING, {"max_attempts": 2})
    check("delayed", subscription="billing")
    api.ok("POST", "/v1/clock/advance", {"by": "1m"})
    check("ready", reason="the subscription has no consumers")
    [message] = api.take()
    check("running")
    api.settle(message, "nack", reason="busy", delay="1m")
    check("retrying", failures=1, error="busy")
    api.ok("POST", "/v1/clock/advance", {"by": "1m"})
    api.settle(api.take()[0], "nack", reason="broken")
    check("dead", finished=True, failures=2, error="broken", dead_reason="max_attempts")
    api.ok("POST", f"{BILLING}/dead/redrive")
    [message] = api.take(wait="30s")
    api.settle(message, "extend", progress={"result": None})
    check("running", progress={"result": None}, result=None)
    api.settle(message, "ack", result={"z": 10**30, "progress": None})
    check("succeeded", finished=True, outcome="acked", result={"z": 10**30, "progress": None}, progress=None)
    api.ok("POST", "/v1/clock/advance", {"by": "2d"})
    assert [look(api, id=id, wait="1m")[name] for name in ("state", "finished")] == ["forgotten", True]


def test_a_key_finds_its_message_for_as_long_as_the_history_lasts(manual: Broker) -> None:
    api = with_history(manual)
    done, waiting = send(api, idempotency_key="done"), send(api, idempotency_key="later", delay="20d")
    api.settle(api.take()[0], "ack")

    def found() -> list[Any]:
        summaries = [look(api, topic="orders", idempotency_key=key) for key in ("done", "later")]
        return [(summary["id"], summary["state"]) for summary in summaries]

    api.ok("POST", "/v1/clock/advance", {"by": "20h"})
    assert found() == [(done, "succeeded"), (waiting, "delayed")]
    api.ok("POST", "/v1/clock/advance", {"by": "3d"})
    assert found() == [(None, "unknown"), (waiting, "delayed")]
    again = send(api, idempotency_key="later")
    assert found()[1] == (again, "ready")


def test_a_wait_ends_when_its_own_message_does_in_any_way(broker: Broker) -> None:
    api = with_history(broker)
    ids = [send(api) for _ in range(5)]
    crowd = [start_waiting(broker, id=ids[0]) for _ in range(300)]
    dead, cancelled, skipped, orphan = (start_waiting(broker, id=id) for id in ids[1:])
    first, second = api.take(count=2)
    assert look(api, id=ids[0], wait="50ms")["state"] == "running"
    assert still_wait(*crowd, dead)
    api.settle(first, "ack")
    assert {woken(wait)["state"] for wait in crowd} == {"succeeded"}
    assert still_wait(dead, cancelled, skipped)
    api.settle(second, "reject", reason="no")
    assert woken(dead)["error"] == "no"
    api.ok("POST", f"{BILLING}/messages/edit", {"action": "cancel", "offsets": [2]})
    assert woken(cancelled)["state"] == "cancelled"
    api.ok("POST", f"{BILLING}/seek", {"to": 4})
    assert [look(api, id=ids[3])["state"], woken(skipped)["outcome"]] == ["removed", "skipped"]
    assert still_wait(orphan)
    api.ok("DELETE", f"{ORDERS}?force=true")
    assert woken(orphan)["state"] == "unknown"


def test_a_wait_by_key_begins_before_the_topic_exists_and_stays_with_its_message(broker: Broker) -> None:
    wait = start_waiting(broker, topic="orders", idempotency_key="7")
    assert look(Api(broker), topic="orders", idempotency_key="7", wait="50ms")["state"] == "unknown"
    api = with_history(broker)
    assert still_wait(wait)
    id = send(api, idempotency_key="7", unique="true")
    [message] = api.take()
    assert still_wait(wait)
    outputs = [{"topic": "orders", "payload": "", "idempotency_key": "7", "unique": True}]
    published = api.ok("POST", f"{BILLING}/ack-and-publish", {"receipt": message["receipt"], "messages": outputs})
    assert not published["messages"][0]["duplicate"]
    summary = woken(wait)
    assert (summary["id"], summary["state"]) == (id, "succeeded")


def test_a_wait_by_key_follows_a_send_that_is_coalesced_into_a_waiting_message(broker: Broker) -> None:
    api = with_history(broker)
    id = send(api, coalesce_key="k")
    wait = start_waiting(broker, topic="orders", idempotency_key="second")
    assert still_wait(wait)
    assert send(api, coalesce_key="k", idempotency_key="second") == id
    api.settle(api.take()[0], "ack")
    summary = woken(wait)
    assert (summary["id"], summary["state"]) == (id, "succeeded")


def test_a_lookup_needs_a_clear_name_and_the_right_to_read(secured: Broker) -> None:
    api = with_history(secured)
    id = send(api)
    for query in ("", "idempotency_key=7", f"id={id}&topic=orders&idempotency_key=7"):
        assert "give either" in api.refused(400, "GET", f"{STATE}?{query}")
    assert "not a UUID" in api.refused(400, "GET", f"{STATE}?id=7")
    assert "1 to 200" in api.refused(400, "GET", f"{STATE}?topic=orders&idempotency_key={'k' * 201}")
    api.refused(400, "GET", f"{STATE}?id={id}&wait=2m")
    for name in ({"id": id[:-1] + "9"}, {"id": "f" * 8 + id[8:]}, {"id": id, "topic": "other"}):
        assert woken(start_waiting(secured, **name))["state"] == "unknown"

    api.ok("PUT", f"{ORDERS}/subscriptions/mail")
    assert "billing and mail" in api.refused(400, "GET", f"{STATE}?id={id}")
    api.settle(api.take()[0], "ack")
    assert [look(api, id=id, subscription=name)["state"] for name in ("billing", "mail")] == ["succeeded", "ready"]

    def client(name: str, *allow: str) -> Api:
        return Api(secured, api.ok("PUT", f"/v1/tokens/{name}", {"allow": allow})["token"])

    worker = client("worker", "publish:orders", "consume:orders", "read:other")
    assert "orders" not in worker.refused(403, "GET", f"{STATE}?id={id}")
    worker.refused(403, "GET", f"{STATE}?topic=orders&idempotency_key=7")
    assert worker.ok("GET", f"{BILLING}/counts")["succeeded"] == 1
    client("stranger", "read:other").refused(403, "GET", f"{BILLING}/counts")
    assert look(client("reader", "read:orders"), id=id, subscription="mail")["state"] == "ready"


def test_a_wait_passes_through_a_follower_and_ends_with_its_leader(cluster: Cluster) -> None:
    leader, (first, second) = cluster.leader(), cluster.followers()
    api = with_history(second)
    ids = [send(api), send(api)]
    waits = [start_waiting(first, id=id) for id in ids]
    assert still_wait(*waits)
    api.settle(api.take()[0], "ack")
    assert woken(waits[0])["state"] == "succeeded"
    api.ok("POST", "/v1/cluster/transfer", {"to": first.listen})
    waits[1].settimeout(30)
    status, error = read_response(waits[1])
    assert (status, error["class"]) == (503, "retriable")
    assert cluster.leader() is not leader
    wait = start_waiting(leader, id=ids[1])
    api.settle(api.take(wait="30s")[0], "ack")
    assert woken(wait)["state"] == "succeeded"
