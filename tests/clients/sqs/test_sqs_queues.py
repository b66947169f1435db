"""Queues, messages, dead-letter queues and move tasks, through boto3 and next to native clients."""

import base64
import hashlib
import json
import time
from typing import Any

import pytest

from harness import Broker, wait_until
from http_support import Api
from sqs_support import NO_QUEUE, Queue, connect, refused


@pytest.fixture
def sqs(broker):
    return connect(broker)


def with_dead_letters(sqs, name, dead, count):
    """Creates a queue and lets `count` messages run out of receives on it."""
    queue = Queue(sqs, name, RedrivePolicy={"deadLetterTargetArn": dead.arn, "maxReceiveCount": 1})
    expected = dead.counts()[0] + count
    queue.send(*(f"{name}-{number}" for number in range(count)))
    while queue.receive(VisibilityTimeout=0):
        pass
    wait_until(lambda: dead.counts()[0] == expected)
    return queue


def last_move(sqs, queue, status):
    def find():
        [task] = sqs.list_message_move_tasks(SourceArn=queue.arn)["Results"]
        return task if task["Status"] == status else None

    return wait_until(find)


def test_a_message_arrives_with_its_attributes_group_and_trace(sqs):
    queue = Queue(sqs, "jobs")
    attributes = {
        "count": {"DataType": "Number.int", "StringValue": "7"},
        "image": {"DataType": "Binary", "BinaryValue": b"\0\xff"},
        "mp-own": {"DataType": "String", "StringValue": '<&"\r\n😀'},
    }
    trace = {"AWSTraceHeader": {"DataType": "String", "StringValue": "Root=1"}}
    sent = queue.send_message(
        MessageBody="é", MessageAttributes=attributes, MessageSystemAttributes=trace, MessageGroupId="tenant"
    )
    [message] = queue.receive(VisibilityTimeout=0)
    assert message["MessageId"] == sent["MessageId"]
    assert message["MD5OfBody"] == sent["MD5OfMessageBody"] == hashlib.md5("é".encode()).hexdigest()
    assert message["MD5OfMessageAttributes"] == sent["MD5OfMessageAttributes"]
    assert message["MessageAttributes"] == attributes
    system = message["Attributes"]
    assert (system["MessageGroupId"], system["AWSTraceHeader"]) == ("tenant", "Root=1")
    assert abs(int(system["SentTimestamp"]) / 1000 - time.time()) < 60

    [again] = queue.receive(MessageAttributeNames=["im.*"], AttributeNames=["ApproximateFirstReceiveTimestamp"])
    assert list(again["MessageAttributes"]) == ["image"]
    assert again["Attributes"] == {"ApproximateFirstReceiveTimestamp": system["ApproximateFirstReceiveTimestamp"]}


def test_a_bad_batch_entry_fails_alone(sqs):
    queue = Queue(sqs, "jobs")
    large = {"big": {"DataType": "String", "StringValue": "x" * 70_000}}
    queue.set_queue_attributes(Attributes={"MaximumMessageSize": "65536"})
    entries = {
        "control": {"MessageBody": "\0"},
        "first": {"MessageBody": "first"},
        "empty": {"MessageBody": ""},
        "large": {"MessageBody": "a", "MessageAttributes": large},
        "fifo": {"MessageBody": "a", "MessageDeduplicationId": "a"},
        "second": {"MessageBody": "second"},
    }
    result = queue.send_message_batch(Entries=[{"Id": name, **entry} for name, entry in entries.items()])
    assert {entry["Id"]: entry["Code"] for entry in result["Failed"]} == {
        "control": "InvalidMessageContents",
        "empty": "MissingParameter",
        "large": "InvalidParameterValue",
        "fifo": "InvalidParameterValue",
    }
    received = {message["Body"]: message["MessageId"] for message in queue.receive()}
    assert received == {entry["Id"]: entry["MessageId"] for entry in result["Successful"]}


def test_attributes_may_fill_a_message_and_survive_its_death_and_return(sqs, broker):
    def filling(size):
        return {"errors": {"DataType": "String", "StringValue": "x" * (size - len("a" + "errors" + "String"))}}

    dead = Queue(sqs, "dead")
    queue = Queue(sqs, "jobs", RedrivePolicy={"deadLetterTargetArn": dead.arn, "maxReceiveCount": 1})
    with refused("InvalidParameterValue", "shorter than"):
        queue.send_message(MessageBody="a", MessageAttributes=filling((1 << 20) + 1))
    attributes = filling(1 << 20)
    queue.send_message(MessageBody="a", MessageAttributes=attributes)
    broker.kill()
    broker.start()
    for source in (queue, dead):
        [message] = source.receive(MessageAttributeNames=["All"], VisibilityTimeout=0, WaitTimeSeconds=20)
        assert message["MessageAttributes"] == attributes
    wait_until(lambda: dead.counts() == (1, 0, 0))
    [letter] = Api(broker).ok("GET", "/v1/topics/jobs/subscriptions/sqs/dead")
    assert letter["headers"] == {"errors": attributes["errors"]["StringValue"]}
    Api(broker).ok("POST", "/v1/topics/jobs/subscriptions/sqs/dead/0/resend", {"payload": "b"})
    command = 'test -z "$MILLPOND_HEADER_ERRORS" && grep -q b'
    broker.cli("receive", "jobs", "sqs", "--limit", "1", "--exec", command)
    assert queue.counts() == (0, 0, 0)


def test_a_receive_hides_the_headers_with_which_a_send_is_recognized(sqs, broker):
    queue = Queue(sqs, "jobs")
    message = {"payload": "a", "idempotency_key": "k", "headers": {"millpond-send-id": "1", "tenant": "t"}}
    Api(broker).ok("POST", "/v1/topics/jobs/messages/batch", [message])
    [received] = queue.receive(MessageAttributeNames=["All"])
    assert list(received["MessageAttributes"]) == ["tenant"]


def test_a_receipt_works_only_on_its_own_queue(sqs):
    queue, other = Queue(sqs, "jobs"), Queue(sqs, "other")
    queue.send("a")
    other.send("b")
    receipt = {"ReceiptHandle": queue.receive()[0]["ReceiptHandle"]}
    with refused("ReceiptHandleIsInvalid"):
        other.delete_message(**receipt)
    queue.delete_message(**receipt)
    queue.delete_message(**receipt)
    with refused("InvalidParameterValue", "Message does not exist"):
        queue.change_message_visibility(**receipt, VisibilityTimeout=5)
    queue.delete_queue()
    with refused(NO_QUEUE):
        queue.send("a")
    with refused("ReceiptHandleIsInvalid"):
        Queue(sqs, "jobs").delete_message(**receipt)


def test_a_purge_removes_visible_hidden_and_delayed_messages_once_a_minute(sqs):
    queue = Queue(sqs, "jobs")
    queue.send("hidden", "visible")
    queue.receive(MaxNumberOfMessages=1, VisibilityTimeout=2)
    queue.send_message(MessageBody="delayed", DelaySeconds=2)
    assert queue.counts() == (1, 1, 1)
    queue.purge_queue()
    assert queue.counts() == (0, 0, 0)
    assert queue.receive(WaitTimeSeconds=3) == []
    with refused("AWS.SimpleQueueService.PurgeQueueInProgress"):
        queue.purge_queue()


def test_queues_are_created_once_and_listed_in_pages(sqs):
    urls = [Queue(sqs, f"q-{number}", DelaySeconds=1).url for number in range(3)]
    assert Queue(sqs, "q-0", VisibilityTimeout=30).url == sqs.get_queue_url(QueueName="q-0")["QueueUrl"] == urls[0]
    with refused("QueueAlreadyExists", "DelaySeconds"):
        Queue(sqs, "q-0", DelaySeconds=2)
    Queue(sqs, "r")
    pages = sqs.get_paginator("list_queues").paginate(QueueNamePrefix="q", PaginationConfig={"PageSize": 2})
    assert [page["QueueUrls"] for page in pages] == [urls[:2], urls[2:]]


def test_policy_and_encryption_are_stored_and_reported_as_unenforced(sqs, broker):
    queue = Queue(sqs, "jobs", KmsMasterKeyId="key")
    for label in ("a", "b"):
        queue.add_permission(Label=label, AWSAccountIds=["111111111111"], Actions=["SendMessage"])
    queue.remove_permission(Label="a")
    attributes = queue.attributes()
    assert [statement["Sid"] for statement in json.loads(attributes["Policy"])["Statement"]] == ["b"]
    assert (attributes["KmsMasterKeyId"], attributes["KmsDataKeyReusePeriodSeconds"]) == ("key", "300")
    warnings = " ".join(broker.cli("status")["remarks"])
    assert "Policy" in warnings and "KmsMasterKeyId" in warnings

    queue.remove_permission(Label="b")
    queue.set_queue_attributes(Attributes={"KmsMasterKeyId": ""})
    assert not {"Policy", "KmsMasterKeyId"} & queue.attributes().keys()
    assert "jobs" not in " ".join(broker.cli("status")["remarks"])


def test_a_queue_has_at_most_50_tags(sqs):
    queue = Queue(sqs, "jobs")
    queue.tag_queue(Tags={f"{number:é>128}": "€" * 256 for number in range(50)})
    with refused("InvalidParameterValue", "Too many tags"):
        queue.tag_queue(Tags={"more": ""})
    first, *rest = queue.list_queue_tags()["Tags"]
    queue.tag_queue(Tags={first: "changed"})
    queue.untag_queue(TagKeys=rest)
    assert queue.list_queue_tags()["Tags"] == {first: "changed"}


def test_a_dead_letter_keeps_its_id_and_goes_on_counting_receives(sqs):
    dead = Queue(sqs, "dead")
    queue = Queue(sqs, "jobs", RedrivePolicy={"deadLetterTargetArn": dead.arn, "maxReceiveCount": "2"})
    sent = queue.send_message(MessageBody="a")
    assert [len(queue.receive(VisibilityTimeout=0)) for _ in range(3)] == [1, 1, 0]
    [message] = dead.receive(WaitTimeSeconds=5)
    assert message["MessageId"] == sent["MessageId"]
    assert message["Attributes"]["ApproximateReceiveCount"] == "3"
    assert message["Attributes"]["DeadLetterQueueSourceArn"] == queue.arn
    assert "MessageAttributes" not in message

    queue.set_queue_attributes(Attributes={"RedrivePolicy": ""})
    queue.send("b")
    assert [len(queue.receive(VisibilityTimeout=0)) for _ in range(30)] == [1] * 30
    assert dead.list_dead_letter_source_queues()["queueUrls"] == []


def test_a_redrive_policy_needs_a_target_that_exists_allows_it_and_forms_no_cycle(sqs):
    def link(name, target):
        policy = json.dumps({"deadLetterTargetArn": f"arn:aws:sqs:us-east-1:1:{target}", "maxReceiveCount": 1})
        Queue(sqs, name).set_queue_attributes(Attributes={"RedrivePolicy": policy})

    with refused("InvalidParameterValue", "does not exist"):
        link("jobs", "dead")
    allow = {"redrivePermission": "byQueue", "sourceQueueArns": [Queue(sqs, "jobs").arn]}
    Queue(sqs, "dead", RedriveAllowPolicy=allow)
    with refused("InvalidParameterValue", "RedriveAllowPolicy"):
        link("other", "dead")
    link("jobs", "dead")
    with refused("InvalidParameterValue"):
        link("dead", "jobs")


def test_a_move_task_returns_messages_to_their_sources_or_to_a_destination(sqs):
    dead, elsewhere = Queue(sqs, "dead"), Queue(sqs, "elsewhere")
    with refused("InvalidParameterValue", "Dead Letter Queue"):
        sqs.start_message_move_task(SourceArn=dead.arn)
    first, second = with_dead_letters(sqs, "a", dead, 2), with_dead_letters(sqs, "b", dead, 1)
    page = dead.list_dead_letter_source_queues(MaxResults=1)
    assert dead.list_dead_letter_source_queues(NextToken=page["NextToken"])["queueUrls"] == [second.url]
    sqs.start_message_move_task(SourceArn=dead.arn)
    task = last_move(sqs, dead, "COMPLETED")
    assert (task["ApproximateNumberOfMessagesMoved"], task["ApproximateNumberOfMessagesToMove"]) == (3, 3)
    assert (sorted(first.drain()), second.drain(), dead.counts()) == (["a-0", "a-1"], ["b-0"], (0, 0, 0))

    with_dead_letters(sqs, "a", dead, 1)
    with refused("ResourceNotFoundException", "DestinationArn"):
        sqs.start_message_move_task(SourceArn=dead.arn, DestinationArn=dead.arn + "-missing")
    sqs.start_message_move_task(SourceArn=dead.arn, DestinationArn=elsewhere.arn)
    assert last_move(sqs, dead, "COMPLETED")["DestinationArn"] == elsewhere.arn
    assert elsewhere.drain() == ["a-0"]
    assert len(sqs.list_message_move_tasks(SourceArn=dead.arn, MaxResults=10)["Results"]) == 2


def test_a_move_task_survives_a_kill_and_leaves_the_rest_when_cancelled(sqs, broker):
    dead = Queue(sqs, "dead")
    queue = with_dead_letters(sqs, "jobs", dead, 100)
    handle = sqs.start_message_move_task(SourceArn=dead.arn, MaxNumberOfMessagesPerSecond=2)["TaskHandle"]
    with refused("InvalidParameterValue", "already a task running"):
        sqs.start_message_move_task(SourceArn=dead.arn)
    broker.kill()
    broker.start()
    before = last_move(sqs, dead, "RUNNING")
    assert before["TaskHandle"] == handle
    wait_until(lambda: queue.counts()[0] > before["ApproximateNumberOfMessagesMoved"])
    moved = sqs.cancel_message_move_task(TaskHandle=handle)["ApproximateNumberOfMessagesMoved"]
    time.sleep(1.2)
    assert last_move(sqs, dead, "CANCELLED")["ApproximateNumberOfMessagesMoved"] == moved
    with refused("InvalidParameterValue", "Only active tasks"):
        sqs.cancel_message_move_task(TaskHandle=handle)
    returned, left = queue.drain(), dead.drain()
    assert 0 < moved == len(returned) < 100
    assert sorted(returned + left) == sorted(f"jobs-{number}" for number in range(100))


def test_native_and_sqs_clients_share_a_topic(sqs, broker, tmp_path):
    broker.cli("topic", "create", "orders")
    with refused(NO_QUEUE):
        sqs.get_queue_url(QueueName="orders")
    for name in ("sqs", "audit"):
        broker.cli("subscription", "create", "orders", name)
    queue = Queue(sqs, "orders")
    assert queue.attributes()["VisibilityTimeout"] == "30"
    broker.cli("subscription", "update", "orders", "sqs", "--max-age", "1h")
    assert queue.attributes()["MessageRetentionPeriod"] == "3600"

    queue.send_message(MessageBody="from sqs", MessageAttributes={"a": {"DataType": "String", "StringValue": "b"}})
    for name in ("sqs", "audit"):
        native = broker.cli("receive", "orders", name, "--limit", "1")
        assert (native["payload"], native["headers"]) == ("from sqs", {"a": "b"})

    (tmp_path / "binary").write_bytes(b"\xff\0")
    broker.cli("send", "orders", "text", "--key", "k", "--header", "c=d")
    broker.cli("send", "orders", "--whole-file", str(tmp_path / "binary"))
    text, binary = queue.receive(MessageAttributeNames=["c"])
    assert (text["Body"], text["Attributes"]["MessageGroupId"]) == ("text", "k")
    assert text["MessageAttributes"] == {"c": {"DataType": "String", "StringValue": "d"}}
    assert base64.b64decode(binary["Body"]) == b"\xff\0"
    assert binary["MessageAttributes"] == {"millpond.encoding": {"DataType": "String", "StringValue": "base64"}}

    queue.delete_queue()
    assert broker.cli("receive", "orders", "audit", "--limit", "1")["payload"] == "text"


def test_a_native_consumer_of_a_queue_backs_off_and_a_receiver_does_not(broker):
    queue, api = Queue(connect(broker), "jobs"), Api(broker)
    queue.send("a")
    for _ in range(3):
        [message] = queue.receive()
        queue.change_message_visibility(ReceiptHandle=message["ReceiptHandle"], VisibilityTimeout=0)
    path = "/v1/topics/jobs/subscriptions/sqs"
    [taken] = api.ok("POST", f"{path}/take")["messages"]
    failed_at = time.monotonic()
    api.ok("POST", f"{path}/settle", [{"receipt": taken["receipt"], "outcome": "nack"}])
    assert queue.receive(WaitTimeSeconds=20)
    assert time.monotonic() - failed_at > 0.4


def test_the_trace_id_of_a_request_is_the_default_trace_header(broker):
    queue, trace = Queue(connect(broker), "jobs"), "Root=1-6b330000-0123456789abcdef01234567;Sampled=1"
    headers = {"X-Amzn-Trace-Id": trace}
    queue.sqs.meta.events.register("before-send", lambda request, **_: request.headers.update(headers))
    assert "MD5OfMessageSystemAttributes" not in queue.send_message(MessageBody="single")
    own = {"AWSTraceHeader": {"DataType": "String", "StringValue": "Root=own"}}
    queue.send_message_batch(
        Entries=[{"Id": "a", "MessageBody": "batch"}, {"Id": "b", "MessageBody": "own", "MessageSystemAttributes": own}]
    )
    headers["X-Amzn-Trace-Id"] = "x" * 1_025
    queue.send("too long")
    traces = {message["Body"]: message["Attributes"].get("AWSTraceHeader") for message in queue.receive()}
    assert traces == {"single": trace, "batch": trace, "own": "Root=own", "too long": None}


def test_attributes_follow_native_changes(broker: Broker, sqs: Any) -> None:
    arn = "arn:aws:sqs:us-east-1:123456789012:"
    created = {"RedrivePolicy": json.dumps({"deadLetterTargetArn": arn + "dead", "maxReceiveCount": 10})}
    sqs.create_queue(QueueName="dead")
    sqs.create_queue(QueueName="jobs", Attributes=created)
    changes = ["--max-deliveries", "2", "--dead-letter", "other", "--max-age", "none"]
    broker.cli("subscription", "update", "jobs", "sqs", *changes)
    now = Queue(sqs, "jobs").attributes()
    assert json.loads(now["RedrivePolicy"]) == {"deadLetterTargetArn": arn + "other", "maxReceiveCount": 2}
    assert now["MessageRetentionPeriod"] == "1209600"
    for attributes in (created, {"RedrivePolicy": now["RedrivePolicy"]}):
        sqs.create_queue(QueueName="jobs", Attributes=attributes)


def test_a_dead_letter_queue_needs_no_consumer_until_it_is_sent_a_message(sqs, broker):
    def problems():
        return {(one["topic"], one["code"]) for one in Api(broker).ok("GET", "/v1/status")["problems"]}

    dead = Queue(sqs, "dead")
    queue = Queue(sqs, "jobs", RedrivePolicy={"deadLetterTargetArn": dead.arn, "maxReceiveCount": 1})
    queue.send("a")
    assert queue.receive(VisibilityTimeout=0)
    wait_until(lambda: dead.counts()[0] == 1)
    assert problems() == {("jobs", "new_dead_letters")}
    assert Api(broker).ok("GET", "/v1/topics/dead/subscriptions/sqs")["stalled"] is None
    dead.send("b")
    wait_until(lambda: ("dead", "no_consumers") in problems())
