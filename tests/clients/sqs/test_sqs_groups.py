"""Message groups: FIFO queues and fair queues."""

import hashlib

import pytest

from harness import wait_until
from sqs_support import Queue, connect, new_keys, refused


@pytest.fixture
def sqs(broker):
    return connect(broker)


def fifo(sqs, name="orders.fifo", **attributes):
    return Queue(sqs, name, FifoQueue=True, ContentBasedDeduplication=True, **attributes)


def send(queue, *bodies):
    """Sends a batch in which each message's group is its first letter, and returns the results."""
    entries = [{"Id": str(n), "MessageBody": body, "MessageGroupId": body[0]} for n, body in enumerate(bodies)]
    result = queue.send_message_batch(Entries=entries)
    assert not result["Failed"]
    return result["Successful"]


def bodies(messages):
    return [message["Body"] for message in messages]


def test_a_group_waits_for_its_messages_in_flight_even_after_a_kill(sqs, broker):
    queue = fifo(sqs, VisibilityTimeout=600)
    sent = send(queue, "a1", "b1", "a2", "a3")
    numbers = [one["SequenceNumber"] for one in sent]
    assert numbers == sorted(set(numbers), key=int) == sorted(numbers)
    first, second = queue.receive(MaxNumberOfMessages=2)
    assert bodies([first, second]) == ["a1", "a2"]
    assert first["Attributes"]["SequenceNumber"] == numbers[0]
    assert first["Attributes"]["MessageDeduplicationId"] == hashlib.sha256(b"a1").hexdigest()
    assert "MessageAttributes" not in first
    broker.kill()
    broker.start()
    queue.sqs = connect(broker)

    assert queue.drain() == ["b1"]
    queue.change_message_visibility(ReceiptHandle=second["ReceiptHandle"], VisibilityTimeout=0)
    assert queue.receive() == []
    queue.change_message_visibility(ReceiptHandle=first["ReceiptHandle"], VisibilityTimeout=0)
    with refused("InvalidParameterValue", "has expired"):
        queue.delete_message(ReceiptHandle=first["ReceiptHandle"])
    assert send(queue, "b1")[0]["MessageId"] == sent[1]["MessageId"]
    assert queue.drain() == ["a1", "a2", "a3"]


@pytest.mark.parametrize("seconds", [0, 1])
def test_a_first_message_that_is_visible_again_returns_while_later_ones_are_in_flight(sqs, seconds):
    queue = fifo(sqs, VisibilityTimeout=600)
    send(queue, "a1", "a2", "a3")
    first, second = queue.receive(MaxNumberOfMessages=2)
    queue.change_message_visibility(ReceiptHandle=first["ReceiptHandle"], VisibilityTimeout=seconds)
    [again] = queue.receive(WaitTimeSeconds=20)
    assert again["Body"] == "a1"
    queue.delete_message(ReceiptHandle=again["ReceiptHandle"])
    assert queue.receive() == []
    queue.delete_message(ReceiptHandle=second["ReceiptHandle"])
    assert queue.drain() == ["a3"]


def test_a_recreated_queue_has_neither_the_messages_nor_the_ids_of_the_deleted_one(sqs, broker):
    queue = fifo(sqs)
    broker.cli("subscription", "create", "orders.fifo", "audit")
    send(queue, "done")
    assert queue.drain() == ["done"]
    send(queue, "waiting")
    queue.delete_queue()
    broker.cli("subscription", "delete", "orders.fifo", "audit")
    broker.kill()
    broker.start()
    queue = fifo(connect(broker))
    assert queue.counts() == (0, 0, 0)
    send(queue, "done")
    assert queue.drain() == ["done"]


def test_order_and_deduplication_survive_a_failover(cluster):
    queue = fifo(connect(cluster.followers()[0]), VisibilityTimeout=600)
    sent = send(queue, "a1", "a2", "b1")
    [held] = queue.receive(MaxNumberOfMessages=1)
    cluster.leader().kill()
    queue.sqs = connect(cluster.leader())
    assert send(queue, "a1", "a2", "b1") == sent
    assert queue.drain() == ["b1"]
    queue.delete_message(ReceiptHandle=held["ReceiptHandle"])
    assert queue.drain() == ["a2"]


@pytest.mark.parametrize(("scope", "expected"), [("queue", ["a1"]), ("messageGroup", ["a1", "b1"])])
def test_an_id_is_deduplicated_within_its_scope_until_a_purge(sqs, broker, scope, expected):
    queue = fifo(sqs, DeduplicationScope=scope)
    assert broker.cli("topic", "show", "orders.fifo")["rules"]["idempotency_window_ms"] == 300_000
    longest = "x" * 128
    for body in ("a1", "a2", "b1"):
        queue.send_message(MessageBody=body, MessageGroupId=body[0] * 128, MessageDeduplicationId=longest)
    messages = queue.receive()
    assert bodies(messages) == expected
    assert {message["Attributes"]["MessageDeduplicationId"] for message in messages} == {longest}
    queue.purge_queue()
    queue.send_message(MessageBody="a3", MessageGroupId="a" * 128, MessageDeduplicationId=longest)
    assert queue.drain() == ["a3"]


def test_a_dead_letter_frees_its_group_and_keeps_its_order_in_the_dead_letter_queue(sqs):
    dead = fifo(sqs, "dead.fifo")
    queue = fifo(sqs, RedrivePolicy={"deadLetterTargetArn": dead.arn, "maxReceiveCount": 1})
    sent = send(queue, "a1", "a2", "a3")
    for body in ("a1", "a2"):
        assert bodies(queue.receive(MaxNumberOfMessages=1, VisibilityTimeout=0, WaitTimeSeconds=20)) == [body]
    wait_until(lambda: dead.counts()[0] == 2)
    assert queue.drain() == ["a3"]
    [letter] = dead.receive(MaxNumberOfMessages=1, WaitTimeSeconds=20)
    assert (letter["Body"], letter["Attributes"]["MessageDeduplicationId"]) == ("a1", sent[0]["MessageId"])
    assert dead.receive() == []

    dead.change_message_visibility(ReceiptHandle=letter["ReceiptHandle"], VisibilityTimeout=0)
    with refused("InvalidParameterValue", "same type"):
        sqs.start_message_move_task(SourceArn=dead.arn, DestinationArn=Queue(sqs, "standard").arn)
    sqs.start_message_move_task(SourceArn=dead.arn)
    wait_until(lambda: queue.counts()[0] == 2)
    assert queue.drain() == ["a1", "a2"]


@pytest.mark.parametrize("names_destination", [False, True])
def test_a_move_task_keeps_the_order_of_a_group(sqs, names_destination):
    dead = fifo(sqs, "dead.fifo")
    queue = fifo(sqs, RedrivePolicy={"deadLetterTargetArn": dead.arn, "maxReceiveCount": 1})

    def move():
        sqs.start_message_move_task(SourceArn=dead.arn, **({"DestinationArn": queue.arn} if names_destination else {}))
        wait_until(lambda: sqs.list_message_move_tasks(SourceArn=dead.arn)["Results"][0]["Status"] == "COMPLETED")

    for body in ("a1", "a2", "b1"):
        send(queue, body)
        assert bodies(queue.receive(VisibilityTimeout=0, WaitTimeSeconds=20)) == [body]
    wait_until(lambda: dead.counts()[0] == 3)
    [letter] = dead.receive(MaxNumberOfMessages=1, VisibilityTimeout=600)
    assert letter["Body"] == "a1"
    move()
    assert queue.drain() == ["b1"]

    send(queue, "a3")
    dead.change_message_visibility(ReceiptHandle=letter["ReceiptHandle"], VisibilityTimeout=0)
    move()
    assert queue.drain() == ["a1", "a2", "a3"]


def test_the_two_types_of_queue_keep_their_own_attributes_and_parameters(sqs, broker):
    queue, standard = fifo(sqs, DelaySeconds=900), Queue(sqs, "standard")
    assert fifo(sqs, FifoThroughputLimit="perQueue").url == queue.url
    assert "FifoQueue" not in standard.attributes()
    broker.cli("topic", "create", "native.fifo")
    broker.cli("subscription", "create", "native.fifo", "sqs")
    link = {"deadLetterTargetArn": queue.arn, "maxReceiveCount": 1}
    message = {"MessageBody": "a", "MessageGroupId": "a"}
    for code, text, action in [
        ("InvalidParameterValue", "end with .fifo", lambda: fifo(sqs, "orders")),
        ("InvalidParameterValue", "1 to 80", lambda: fifo(sqs, "x" * 76 + ".fifo")),
        ("InvalidParameterValue", "alphanumeric", lambda: Queue(sqs, "other.fifo")),
        ("InvalidParameterValue", "same type", lambda: Queue(sqs, "other", RedrivePolicy=link)),
        ("QueueAlreadyExists", "DeduplicationScope", lambda: fifo(sqs, DeduplicationScope="messageGroup")),
        ("QueueAlreadyExists", "FifoQueue", lambda: fifo(sqs, "native.fifo")),
        ("InvalidAttributeName", "DeduplicationScope", lambda: Queue(sqs, "other", DeduplicationScope="queue")),
        ("InvalidParameterValue", "queue type", lambda: queue.send_message(**message, DelaySeconds=1)),
        ("InvalidParameterValue", "1 to 128", lambda: queue.send_message(**message, MessageDeduplicationId="a b")),
    ]:
        with refused(code, text):
            action()
    for name, value in [
        ("FifoQueue", "false"),
        ("DeduplicationScope", "x"),
        ("FifoThroughputLimit", "perMessageGroupId"),
    ]:
        with refused("InvalidAttributeValue", name):
            queue.set_queue_attributes(Attributes={name: value})
    queue.send_message(**message, DelaySeconds=0)
    assert queue.counts() == (0, 0, 1)
    queue.set_queue_attributes(Attributes={"ContentBasedDeduplication": "false"})
    with refused("InvalidParameterValue", "ContentBasedDeduplication"):
        send(queue, "a1")


def test_a_quiet_group_does_not_wait_behind_a_loud_one_in_a_standard_queue(secured):
    queue = Queue(connect(secured), "jobs")
    queue.send(*(f"none-{number}" for number in range(20)))
    publisher = Queue(connect(secured, new_keys(secured, "app", "publish:jobs")), "jobs")
    for _ in range(3):
        send(publisher, *["loud"] * 10)
    send(publisher, "quiet")
    wait_until(lambda: secured.cli("subscription", "show", "jobs", "sqs")["lanes"]["unsorted"] == 0)
    assert "quiet" in bodies(queue.receive(MaxNumberOfMessages=3))

    secured.cli("subscription", "update", "jobs", "sqs", "--fair=false")
    send(publisher, "quiet")
    assert secured.cli("subscription", "show", "jobs", "sqs")["rules"]["fair"] is None
