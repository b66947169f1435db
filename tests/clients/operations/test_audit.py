"""The entries that the HTTP and SQS APIs write to the audit log."""

from harness import audit_entries
from http_support import BILLING, ORDERS, Api
from sqs_support import Queue, connect, new_keys, refused


def test_a_token_without_admin_rights_cannot_fill_the_log_of_changes(secured):
    admin = Api(secured).with_billing()
    worker = Api(secured, admin.ok("PUT", "/v1/tokens/worker", {"allow": ["consume:orders"]})["token"])
    worker.ok("GET", "/v1/sqs-key")
    assert not worker.ok("PUT", BILLING)["created"]
    assert worker.ok("PUT", f"{ORDERS}/subscriptions/mail")["created"]
    assert [entry["target"] for entry in audit_entries(secured, "actions.jsonl", "worker", 1)] == ["orders/mail"]
    others = [(entry["action"], entry["outcome"]) for entry in audit_entries(secured, "denied.jsonl", "worker", 2)]
    assert others == [("token.sqs", "done"), ("subscription.create", "failed")]


def test_a_searched_text_is_recorded_only_as_a_digest(secured):
    api = Api(secured, Api(secured).with_billing().ok("PUT", "/v1/tokens/ops")["token"])
    address = "ann@example.com"
    api.publish(address)
    api.ok("POST", f"{BILLING}/messages/jobs", {"action": "cancel", "search": address})
    api.ok("POST", f"{BILLING}/dead/purge", {"error_contains": address, "filter": [f"@key={address}"]})
    cancelled, purged = (entry["detail"]["selection"] for entry in audit_entries(secured, "actions.jsonl", "ops", 2))
    digest = cancelled["search"]
    assert purged == {"error_contains": digest, "filter": [f"@key={digest}"]}
    assert address not in (secured.data / "audit/actions.jsonl").read_text()


def test_sqs_denials_and_parameters_are_recorded(secured):
    owner = connect(secured, new_keys(secured, "owner", "admin:*"))
    dead = Queue(owner, "dead")
    policy = {"deadLetterTargetArn": dead.arn, "maxReceiveCount": 3}
    jobs = Queue(owner, "jobs", RedrivePolicy=policy, MessageRetentionPeriod="60")
    owner.start_message_move_task(SourceArn=dead.arn, DestinationArn=jobs.arn)
    _, created, moved = (entry["detail"] for entry in audit_entries(secured, "actions.jsonl", "owner", 3))
    assert (created["dead_letter"], created["max_age_ms"]) == ({"topic": "dead", "max_deliveries": 3}, 60_000)
    assert moved["destination"] == "jobs"

    other = connect(secured, new_keys(secured, "other", "admin:other"))
    for action, parameters in [
        (other.create_queue, {"QueueName": "jobs"}),
        (other.purge_queue, {"QueueUrl": jobs.url}),
        (other.tag_queue, {"QueueUrl": jobs.url, "Tags": {"a": "b"}}),
        (other.add_permission, {"QueueUrl": jobs.url, "Label": "a", "AWSAccountIds": ["1" * 12], "Actions": ["*"]}),
        (other.get_queue_url, {"QueueName": "jobs"}),
    ]:
        with refused("AccessDenied"):
            action(**parameters)
    denied = [entry["action"] for entry in audit_entries(secured, "denied.jsonl", "other", 5)]
    assert denied == ["queue.create", "subscription.seek", "queue.update", "queue.update", "queue.show"]
