"""Lists and changes waiting messages and dead letters, through the HTTP API and the command line."""

import hmac
import json
import os
import pty
import subprocess
from pathlib import Path
from unittest.mock import ANY

import pytest

from harness import audit_entries, wait_until
from http_support import BILLING, ORDERS, Api


def publish(api, count, **fields):
    messages = [{"payload": f"order {n}", "headers": {"odd": str(n % 2)}, **fields} for n in range(count)]
    api.ok("POST", f"{ORDERS}/messages/batch", messages)


def reject_all(api, count):
    publish(api, count)
    for message in api.take(count=count):
        api.settle(message, "reject", reason="a & b" if message["offset"] < 3 else "down", code=503)


def offsets(api, path):
    return [message["offset"] for message in api.ok("GET", path)["messages"]]


def ended(api, job):
    def read():
        status = api.ok("GET", f"/v1/jobs/{job['job']}")
        return status if status["state"] != "running" else None

    return wait_until(read, seconds=60)


def test_delayed_messages_are_searched_and_edited_for_the_whole_topic(broker):
    api = Api(broker).with_billing()
    publish(api, 6, delay="1h")
    assert offsets(api, f"{ORDERS}/delayed?filter=odd%3D1&filter=!other&search=ORDER") == [1, 3, 5]
    cancel = {"action": "cancel", "offsets": [0, 9]}
    preview = api.ok("POST", f"{ORDERS}/delayed/edit?preview=true", cancel)
    assert [one["result"] for one in preview["results"]] == ["changed", "not_found"]
    assert api.ok("POST", f"{ORDERS}/delayed/edit", cancel) == preview | {"done": True}
    broker.cli("message", "reschedule", "orders", "--offset", "1,2", "--at", "2001-01-01T00:00:00Z")
    assert broker.cli("message", "run-now", "orders", "--all", "--filter", "odd=1", "--dry-run")["matched"] == 2
    assert broker.cli("message", "run-now", "orders", "--all", "--filter", "odd=1")["changed"] == 2
    assert sorted(message["offset"] for message in api.take(count=10)) == [1, 2, 3, 5]
    listed = api.ok("GET", f"{BILLING}/messages")["messages"]
    assert [message["state"] for message in listed] == ["leased", "leased", "leased", "delayed", "leased"]
    assert listed == json.loads(broker.run("--output", "json", "message", "list", "orders", "billing").stdout)


def test_a_job_survives_a_kill(broker):
    api = Api(broker).with_billing()
    publish(api, 100)
    job = api.ok("POST", f"{BILLING}/messages/jobs", {"action": "cancel", "filter": ["odd=1"], "rate_per_s": 25})
    broker.kill()
    broker.start()
    assert broker.cli("bulk", "wait", str(job["job"]))["changed"] == 50
    assert offsets(api, f"{BILLING}/messages") == list(range(0, 100, 2))
    assert api.ok("GET", "/v1/jobs?topic=orders") == broker.cli("bulk", "list")


def test_bad_selections_and_edits_are_refused(broker):
    api = Api(broker).with_billing()
    api.ok("PUT", f"{ORDERS}/subscriptions/log", {"mode": "stream"})
    assert "NAME=A,B" in api.refused(400, "GET", f"{BILLING}/messages?filter=a+!%3D+b")
    assert "empty" in api.refused(400, "GET", f"{BILLING}/messages?search=")
    assert "stream mode" in api.refused(409, "GET", f"{ORDERS}/subscriptions/log/messages")
    for path, body, expected in [
        (f"{BILLING}/messages/edit", {"action": "cancel"}, "no offsets"),
        (f"{BILLING}/messages/edit", {"action": "reschedule", "offsets": [0]}, "a time or a delay"),
        (f"{BILLING}/messages/jobs", {"action": "purge"}, "must be one of cancel"),
        (f"{BILLING}/messages/jobs", {"action": "cancel", "offsets": [1]}, "not known"),
        (f"{BILLING}/messages/jobs?from=5", {"action": "cancel"}, "preview"),
        (f"{BILLING}/dead/jobs", {"action": "purge", "state": "ready"}, "by state"),
        (f"{ORDERS}/delayed/jobs", {"action": "cancel", "code": 5}, "name a subscription"),
        (f"{ORDERS}/delayed/jobs", {"action": "dead_letter"}, "name the subscription"),
    ]:
        assert expected in api.refused(400, "POST", path, body)
    assert api.ok("GET", "/v1/jobs") == []


def test_dead_letters_are_grouped_paged_and_purged_by_error(broker):
    api = Api(broker).with_billing()
    reject_all(api, 5)
    groups = api.ok("GET", f"{BILLING}/dead/groups")["groups"]
    assert [(group["count"], group["error"]) for group in groups] == [(3, "a & b"), (2, "down")]
    assert groups == broker.cli("dead-letters", "groups", "orders", "billing")
    first = api.send("GET", f"{BILLING}/dead", params={"error": "a & b", "filter": "odd=0", "limit": 1})
    second = api.ok("GET", f"{BILLING}/dead{first.links['next']['url']}")
    assert [letter["offset"] for letter in first.json() + second] == [0, 2]
    assert second[0]["history"][0]["error"] == "a & b"
    assert broker.cli("dead-letters", "purge", "orders", "billing", "--error-contains", "&")["purged"] == 3
    assert ended(api, api.ok("POST", f"{BILLING}/dead/jobs", {"action": "redrive", "code": 503}))["changed"] == 2
    assert offsets(api, f"{BILLING}/messages") == [3, 4]


def test_an_edited_export_is_sent_back_once(broker, tmp_path):
    api = Api(broker).with_billing()
    reject_all(api, 5)
    lines = api.send("GET", f"{BILLING}/dead/export?error=down").text.splitlines()
    assert broker.cli("dead-letters", "export", "orders", "billing", "--error", "down", "-n", "1") == json.loads(
        lines[0]
    )
    # As an editor on Windows may save it.
    edited = tmp_path / "dead.jsonl"
    edited.write_text("\r\n".join(lines).replace("order ", "fixed "), encoding="utf-16", newline="")
    resend = ["dead-letters", "resend", "orders", "billing"]
    assert broker.cli(*resend, "--export", str(edited)) == {"sent": 2, "gone": 0}
    assert broker.cli(*resend, "--export", str(edited)) == {"sent": 0, "gone": 2}
    assert broker.cli(*resend, "0", "-H", "fixed=1", "--remove-header", "odd") == {"offset": 7, "dead_letter": 0}
    assert api.ok("POST", f"{BILLING}/dead/1/resend", {"payload": "new"}) == {"offset": 8}
    assert [(message["payload"], message["headers"]) for message in api.take(count=10)] == [
        ("fixed 3", {"odd": "1"}),
        ("fixed 4", {"odd": "0"}),
        ("order 0", {"fixed": "1"}),
        ("new", {"odd": "1"}),
    ]


def test_an_export_does_not_replace_an_unrelated_or_handled_dead_letter(broker, tmp_path):
    api = Api(broker).with_billing()
    reject_all(api, 3)
    first, second, third = broker.cli("dead-letters", "export", "orders", "billing")
    path = tmp_path / "dead.jsonl"
    resend = ["dead-letters", "resend", "orders", "billing", "--export", str(path)]
    for other in [{"source_offset": 99}, {"dead_at": "2001-01-01T00:00:00.000000Z"}]:
        path.write_text(json.dumps(first | other | {"id": third["id"]}))
        assert "another message" in broker.run(*resend).stderr
    path.write_text(json.dumps({name: value for name, value in first.items() if name != "offset"}))
    assert '"offset"' in broker.run(*resend).stderr

    handler = "/v1/topics/orders.billing.dead/subscriptions/handler"
    api.ok("PUT", handler, {"from": "earliest"})
    api.ok("POST", f"{handler}/messages/edit", {"action": "cancel", "offsets": [second["offset"]]})
    path.write_text("\n".join(json.dumps(letter) for letter in [first, second, third]))
    assert broker.cli(*resend) == {"sent": 2, "gone": 1}


def test_no_job_starts_unconfirmed_on_a_terminal_when_nothing_matches(broker):
    api = Api(broker).with_billing()
    command = [os.environ["MILLPOND_BINARY"], "message", "cancel", "orders", "billing", "--all"]
    keyboard, terminal = pty.openpty()
    with open(keyboard, "rb"), open(terminal, "rb"):
        printed = subprocess.check_output(command, env=broker.env(), stdin=terminal, stderr=terminal, timeout=60)
    assert printed == b"cancelled 0 messages\n"
    assert api.ok("GET", "/v1/jobs") == []


def test_jobs_follow_the_scopes_of_their_topic_and_are_audited(secured):
    admin = Api(secured).with_billing()
    publish(admin, 2)

    def with_scope(name, scope):
        return Api(secured, admin.ok("PUT", f"/v1/tokens/{name}", {"allow": [scope]})["token"])

    ops, viewer = with_scope("ops", "admin:orders"), with_scope("viewer", "read:orders")
    other = with_scope("other", "admin:other")
    body = {"action": "dead_letter", "filter": ["odd=1"]}
    preview = ops.ok("POST", f"{BILLING}/messages/jobs?preview=true", body)
    assert preview == {"matched": 1, "skipped": 0, "next": None, "counted": ANY}
    job = ended(viewer, ops.ok("POST", f"{BILLING}/messages/jobs", body))
    assert viewer.ok("GET", f"{BILLING}/dead/0")["error"] == "dead-lettered by ops"
    viewer.refused(403, "POST", f"/v1/jobs/{job['job']}/cancel")
    other.refused(403, "GET", f"/v1/jobs/{job['job']}")
    assert (viewer.ok("GET", "/v1/jobs"), other.ok("GET", "/v1/jobs")) == ([job], [])
    ops.ok("POST", f"{BILLING}/dead/0/resend", {"payload": "private"})
    started, resent = audit_entries(secured, "actions.jsonl", "ops", 2)
    digest = hmac.new((secured.data / "tls/sqs.key").read_bytes(), b"audit/1", "sha256").hexdigest()[:32]
    assert started["action"] == "message.dead_letter"
    assert started["detail"]["selection"] == {"filter": [f"odd=hmac:{digest}"]}
    assert (resent["action"], resent["detail"]) == ("dead_letters.resend", {"offset": 0, "target": "subscription"})


def test_dead_letters_are_grouped_and_selected_by_the_shape_of_their_errors(broker):
    api = Api(broker).with_billing()
    api.publish("a", "b", "c")
    for message, error in zip(api.take(count=3), ["no user 17", "no user 4711", "no address"], strict=True):
        api.settle(message, "reject", reason=error)
    groups = api.ok("GET", f"{BILLING}/dead/groups?by=shape")["groups"]
    assert [(group["count"], group["error"], group["shape"], group["varies"]) for group in groups] == [
        (2, "no user 17", "no user *", True),
        (1, "no address", "no address", False),
    ]
    command = ["dead-letters", "groups", "orders/billing"]
    assert broker.cli(*command, "--by", "shape") == groups
    assert "no user *" in broker.run(*command).stdout
    # Scripts that name no grouping still get one group for each text.
    assert len(broker.cli(*command)) == len(api.ok("GET", f"{BILLING}/dead/groups")["groups"]) == 3
    broker.cli("dead-letters", "purge", "orders/billing", "--error-shape", "no user 1")
    assert [letter["error"] for letter in api.ok("GET", f"{BILLING}/dead")] == ["no address"]


def test_both_redrive_routes_take_every_selection_and_rate_and_return_the_same_fields(broker):
    api = Api(broker).with_billing()
    reject_all(api, 5)
    options = {"code": 503, "rate": "10/min"}
    first = api.ok("POST", f"{BILLING}/dead/redrive", options | {"offsets": [3]})
    second = api.ok("POST", f"{BILLING}/dead/jobs", options | {"offsets": [4], "action": "redrive"})
    assert first.keys() == second.keys()
    for job in (first, second):
        assert (job["total"], ended(api, job)["done"]) == (1, 1)
    assert offsets(api, f"{BILLING}/messages") == [3, 4]


def test_a_due_time_in_the_past_gets_a_warning(broker):
    api = Api(broker).with_billing()
    edit = {"action": "reschedule", "at": "2020-01-01T00:00:00Z"}
    for route, body in [("jobs", edit), ("jobs?preview=true", edit), ("edit", edit | {"offsets": [0]})]:
        assert "due at once" in api.ok("POST", f"{BILLING}/messages/{route}", body)["warnings"][0]


def test_the_purge_route_takes_every_selection(broker):
    api = Api(broker).with_billing()
    reject_all(api, 5)
    body = {"filter": "odd=0", "search": "order", "limit": 2}
    assert api.ok("POST", f"{BILLING}/dead/purge?preview=true", body) == {"done": False, "exact": True, "purged": 2}
    assert api.ok("POST", f"{BILLING}/dead/purge", body) == {"done": True, "exact": True, "purged": 2}
    assert [letter["offset"] for letter in api.ok("GET", f"{BILLING}/dead")] == [1, 3, 4]


@pytest.mark.parametrize("topic", ["orders", "orders.billing.dead"])
def test_a_peek_reads_neighboring_messages_together(broker, topic):
    def waits():
        """Counts how often the broker's threads have slept. A read of the log is handed from one to another."""
        files = Path(f"/proc/{broker.process.pid}/task").glob("*/status")
        return sum(int(file.read_text().partition("voluntary_ctxt_switches:")[2].split()[0]) for file in files)

    api = Api(broker).with_billing()
    broker.cli("subscription", "create", "orders", "audit")
    publish(api, 1000)
    broker.cli("message", "dead-letter", "orders", "billing", "--all")
    # A restart empties the cache.
    broker.stop()
    broker.start()
    before = waits()
    assert [row["payload"] for row in broker.cli("peek", topic, "-n", "1000")] == [f"order {n}" for n in range(1000)]
    assert waits() - before < 1000


def test_a_topic_file_gives_a_dead_letter_topic_to_a_subscription_with_dead_messages(broker, tmp_path):
    reject_all(Api(broker).with_billing(), 1)
    dead = "orders.billing.dead"
    broker.cli("subscription", "create", dead, "audit", "--from", "earliest")
    assert broker.cli("message", "dead-letter", dead, "audit", "--all")["changed"] == 1
    file = tmp_path / "topics.toml"
    file.write_text(f'[topics."{dead}".subscriptions.audit]\ndead_letter = "spill"\n')
    broker.cli("apply", "--file", str(file))
    assert broker.cli("subscription", "show", dead, "audit")["dead_letter"] == "spill"
