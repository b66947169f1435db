"""Subscriptions that expire, as a client with a scoped token and an operator see them."""

from harness import audit_entries, wait_until
from http_support import BILLING, ORDERS, Api


def test_an_expiry_is_audited_and_a_late_take_is_refused(secured):
    admin = Api(secured)
    admin.ok("PUT", ORDERS)
    admin.publish("a", "b")
    instance = Api(secured, admin.ok("PUT", "/v1/tokens/web", {"allow": ["consume:orders"]})["token"])
    instance.refused(403, "PATCH", ORDERS, {"drop_unsubscribed": True})
    instance.ok("PUT", BILLING, {"expire_after": "1s"})
    wait_until(lambda: admin.send("GET", BILLING).status_code == 404)
    assert "billing" in instance.refused(404, "POST", f"{BILLING}/take", {})
    assert admin.ok("GET", ORDERS)["ledger"]["dropped"] == 2
    [entry] = [one for one in audit_entries(secured, "actions.jsonl", None, 1) if one["target"] == "orders/billing"]
    assert (entry["action"], entry["outcome"]) == ("subscription.expire", "done")
    assert entry["detail"] == {"expire_after_ms": 1_000, "backlog": 2, "dropped": 2}


def test_dead_letters_do_not_return_to_a_topic_that_would_drop_them(broker):
    api = Api(broker).with_billing()
    api.ok("PATCH", ORDERS, {"drop_unsubscribed": True})
    api.publish("a")
    api.settle(api.take()[0], "reject")
    api.ok("DELETE", BILLING)
    redrive = ["dead-letters", "redrive", "orders", "billing", "--all", "--to-topic", "--wait"]
    refused = broker.run(*redrive)
    assert refused.returncode != 0 and "create a subscription first" in refused.stderr
    api.ok("PUT", BILLING)
    broker.cli(*redrive)
    assert len(api.take()) == 1
