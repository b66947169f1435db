"""What the SQS API has confirmed survives a killed broker, a failover and a client that leaves."""

import itertools
import json
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from botocore.exceptions import BotoCoreError, ClientError

from harness import wait_until
from sqs_support import Queue, connect, fetch, keys_of, refused, signed


def test_a_broker_killed_under_load_loses_nothing(broker):
    queue = Queue(connect(broker), "load", VisibilityTimeout=1)
    sent, received, deleted, returned = set(), set(), set(), set()
    numbers, stop = itertools.count(), threading.Event()

    def produce():
        entries = [{"Id": str(number), "MessageBody": str(number)} for number in itertools.islice(numbers, 10)]
        sent.update(entry["Id"] for entry in queue.send_message_batch(Entries=entries)["Successful"])

    def consume():
        gone = set(deleted)
        messages = {message["Body"]: message["ReceiptHandle"] for message in queue.receive(MaxNumberOfMessages=5)}
        received.update(messages)
        returned.update(gone & messages.keys())
        if entries := [{"Id": body, "ReceiptHandle": handle} for body, handle in messages.items()]:
            deleted.update(entry["Id"] for entry in queue.delete_message_batch(Entries=entries)["Successful"])

    def repeat(step):
        while not stop.is_set():
            try:
                step()
            except (BotoCoreError, ClientError):
                time.sleep(0.02)

    with ThreadPoolExecutor(4) as pool:
        loops = [pool.submit(repeat, step) for step in (produce, produce, consume, consume)]
        try:
            for _ in range(3):
                target = len(deleted) + 100
                wait_until(lambda target=target: len(deleted) >= target)
                broker.kill()
                broker.start()
        finally:
            stop.set()
    for loop in loops:
        loop.result()

    rest = set()
    wait_until(lambda: rest.update(queue.drain()) or queue.counts() == (0, 0, 0))
    assert sent <= received | rest
    assert not returned
    assert not deleted & rest


def hide_three(queue):
    """Hides one message for 6 s and two for long. Returns when the first is due, and the receipts by body."""
    queue.send("short", "long", "extended")
    receipts = {message["Body"]: message["ReceiptHandle"] for message in queue.receive(VisibilityTimeout=600)}
    due = time.monotonic() + 6
    queue.change_message_visibility(ReceiptHandle=receipts["short"], VisibilityTimeout=6)
    queue.change_message_visibility(ReceiptHandle=receipts["extended"], VisibilityTimeout=1200)
    return due, receipts


def check_three(queue, due, receipts):
    [message] = queue.receive(WaitTimeSeconds=20)
    assert time.monotonic() >= due - 0.05
    assert (message["Body"], message["Attributes"]["ApproximateReceiveCount"]) == ("short", "2")
    assert queue.counts() == (0, 3, 0)
    queue.delete_message(ReceiptHandle=receipts["long"])
    queue.change_message_visibility(ReceiptHandle=receipts["extended"], VisibilityTimeout=0)
    assert queue.drain() == ["extended"]
    assert queue.counts() == (0, 1, 0)


def test_visibility_timeouts_receipts_and_settings_survive_a_kill(broker):
    queue = Queue(connect(broker), "jobs", MaximumMessageSize=2048)
    queue.tag_queue(Tags={"team": "ops"})
    hidden = hide_three(queue)
    before = queue.attributes()
    broker.kill()
    broker.start()
    assert queue.list_queue_tags()["Tags"] == {"team": "ops"}
    assert queue.attributes()["MaximumMessageSize"] == "2048"
    assert queue.attributes()["CreatedTimestamp"] == before["CreatedTimestamp"]
    check_three(queue, *hidden)


def test_visibility_timeouts_and_receipts_survive_a_failover_behind_a_follower(cluster):
    leader = cluster.leader()
    queue = Queue(connect(cluster.followers()[0], keys_of(leader)), "jobs")
    assert leader.api not in queue.url
    hidden = hide_three(queue)
    leader.kill()

    def is_served():
        try:
            return queue.counts()
        except ClientError as error:
            assert error.response["Error"]["Code"] == "ServiceUnavailable"

    wait_until(is_served)
    check_three(queue, *hidden)


def test_a_worker_keeps_a_message_whose_timeout_ended_while_the_broker_was_away(broker):
    queue = Queue(connect(broker), "jobs.fifo", FifoQueue=True, ContentBasedDeduplication=True)
    queue.send_message(MessageBody="a", MessageGroupId="a")
    [message] = queue.receive(VisibilityTimeout=3)
    broker.kill()
    time.sleep(3)
    broker.start()
    assert queue.receive(WaitTimeSeconds=1) == []
    queue.change_message_visibility(ReceiptHandle=message["ReceiptHandle"], VisibilityTimeout=600)
    queue.delete_message(ReceiptHandle=message["ReceiptHandle"])
    assert queue.counts() == (0, 0, 0)


def test_a_message_cannot_be_hidden_for_more_than_12_hours_from_its_receive(broker):
    queue = Queue(connect(broker), "jobs")
    queue.send("a")
    with refused("InvalidParameterValue"):
        queue.receive(VisibilityTimeout=43_201)
    [message] = queue.receive(VisibilityTimeout=43_200)
    time.sleep(1.1)
    broker.kill()
    broker.start()
    with refused("InvalidParameterValue", "beyond the limit"):
        queue.change_message_visibility(ReceiptHandle=message["ReceiptHandle"], VisibilityTimeout=43_200)
    queue.change_message_visibility(ReceiptHandle=message["ReceiptHandle"], VisibilityTimeout=43_000)
    assert queue.counts() == (0, 1, 0)


def test_an_abandoned_long_poll_takes_no_message(broker):
    queue = Queue(connect(broker), "jobs", VisibilityTimeout=600)
    body = json.dumps({"QueueUrl": queue.url, "WaitTimeSeconds": 20})
    headers = dict(signed(keys_of(broker), broker.url, body, "ReceiveMessage").headers, Host=broker.api)
    head = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    with socket.create_connection(("127.0.0.1", int(broker.api.split(":")[1])), timeout=0.5) as poll:
        poll.sendall(f"POST / HTTP/1.1\r\n{head}\r\n{body}".encode())
        time.sleep(0.5)
    time.sleep(0.5)
    queue.send("a")
    [message] = queue.receive(WaitTimeSeconds=5)
    assert message["Attributes"]["ApproximateReceiveCount"] == "1"


def test_a_long_poll_ends_with_a_send_a_delete_or_a_shutdown(broker):
    sqs = connect(broker)
    queues = [Queue(sqs, name, ReceiveMessageWaitTimeSeconds=20) for name in ("sent", "deleted", "drained")]
    with ThreadPoolExecutor(3) as pool:
        sent, deleted, drained = (pool.submit(queue.receive) for queue in queues)
        time.sleep(1)
        queues[0].send("a")
        assert [message["Body"] for message in sent.result(10)] == ["a"]
        queues[1].delete_queue()
        with refused("AWS.SimpleQueueService.NonExistentQueue"):
            deleted.result(10)
        assert broker.stop() == 0
        assert drained.result(10) == []


@pytest.mark.parametrize("event", ["transfer", "kill", "stop"])
def test_long_polls_end_with_no_messages_when_the_leader_changes(cluster, event):
    leader = cluster.leader()
    keys = keys_of(leader)
    Queue(connect(leader), "jobs")
    members = cluster.members if event == "transfer" else cluster.followers()
    requests = [
        request
        for member in members
        for request in (
            signed(keys, member.url, json.dumps({"QueueUrl": "jobs", "WaitTimeSeconds": 20}), "ReceiveMessage"),
            signed(keys, member.url, "Action=ReceiveMessage&QueueUrl=jobs&WaitTimeSeconds=20"),
        )
    ]
    with ThreadPoolExecutor(len(requests)) as pool:
        polls = [pool.submit(fetch, request) for request in requests]
        time.sleep(1)
        {"transfer": lambda: leader.cli("cluster", "transfer"), "kill": leader.kill, "stop": leader.stop}[event]()
    responses = [poll.result() for poll in polls]
    assert [response.status_code for response in responses] == [200] * len(polls)
    assert all(response.json() == {} for response in responses[::2])
    assert all("<ReceiveMessageResult></ReceiveMessageResult>" in response.text for response in responses[1::2])
