"""Removes finished messages over HTTP. `test_sdk_manage.py` has the libraries' selections."""

from unittest.mock import ANY

import millpond

from harness import Broker, audit_entries
from http_support import BILLING, ORDERS, Api

PURGE = f"{BILLING}/finished/purge"


def test_a_purge_applies_its_whole_selection_is_audited_and_survives_a_kill(secured: Broker) -> None:
    api = Api(secured).with_billing()
    api.ok("PATCH", ORDERS, {"history": "1d"})
    operator = Api(secured, api.ok("PUT", "/v1/tokens/ops", {"allow": ["admin:orders"]})["token"])
    for _ in range(4):
        api.publish("order")
        api.settle(api.take()[0], "ack")
    acked = {"outcomes": ["acked"]}
    for outcomes in (None, [], ["acked", "purged"], ["acked", "done"]):
        api.refused(400, "POST", PURGE, {"outcomes": outcomes})
    api.refused(400, "POST", PURGE, {**acked, "task": "a"})
    assert [api.ok("POST", PURGE, {**acked, "tasks": tasks})["purged"] for tasks in ([], ["a"])] == [0, 0]

    preview = operator.ok("POST", f"{PURGE}?preview=true", acked)
    assert preview == {"done": False, "purged": 4, "next": None, "finished_before": ANY}
    step = {**acked, "from": 1, "limit": 2}
    assert operator.ok("POST", PURGE, step) == {"done": True, "purged": 2, "next": 3}
    [entry] = audit_entries(secured, "actions.jsonl", "ops", 1)
    assert (entry["action"], entry["detail"]) == ("message.purge_finished", step)
    secured.kill()
    secured.start()
    for listing in (f"{BILLING}/finished", "/v1/messages?topic=orders"):
        assert [one["offset"] for one in Api(secured).ok("GET", listing)["messages"]] == [3, 0]


def test_a_removal_goes_on_after_a_step_without_matches(broker: Broker) -> None:
    api, queue = Api(broker), millpond.App(broker.url).queue("tasks")
    queue.pause()
    for task in "aaaaab":
        api.ok("POST", "/v1/topics/tasks/messages/batch", [{"payload": "", "headers": {"millpond-task": task}}] * 900)
    api.ok("POST", "/v1/topics/tasks/subscriptions/run/seek", {"to": "latest"})
    assert queue.remove_jobs(state="removed", task="b") == 900
    assert (queue.remove_jobs(state="removed", limit=4_490), queue.count_jobs()) == (4_490, 10)
