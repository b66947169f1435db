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
