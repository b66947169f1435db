"""Helpers for the tests of the SQS API."""

import json
import os
import signal
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import boto3
import pytest
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials
from botocore.exceptions import ClientError
from requests import Response, request

from harness import Broker

NO_QUEUE = "AWS.SimpleQueueService.NonExistentQueue"


class Keys(NamedTuple):
    access_key_id: str
    secret_access_key: str


def keys_of(broker: Broker) -> Keys:
    """Returns the key pair of the broker's first token, or any pair if it has none."""
    return Keys(**broker.cli("token", "sqs")) if broker.token else Keys("test", "test")


def new_keys(broker: Broker, name: str, *scopes: str, options: Sequence[str] = ()) -> Keys:
    """Creates a token and returns its key pair."""
    return Keys(**broker.cli("token", "new", name, *(f"--allow={scope}" for scope in scopes), *options)["sqs"])


def connect(broker: Broker, keys: Keys | None = None) -> Any:
    """Returns a boto3 client that does not retry."""
    access_key, secret = keys or keys_of(broker)
    config = Config(retries={"total_max_attempts": 1}, parameter_validation=False, read_timeout=30)
    return boto3.client(
        "sqs", endpoint_url=broker.url, aws_access_key_id=access_key, aws_secret_access_key=secret, config=config
    )


def environment(broker: Broker, keys: Keys) -> dict[str, str]:
    """Returns an environment in which AWS clients reach this broker."""
    return os.environ | {"AWS_ENDPOINT_URL": broker.url, "AWS_ACCESS_KEY_ID": keys[0], "AWS_SECRET_ACCESS_KEY": keys[1]}


class Queue:
    """A queue whose methods are the client's, with `QueueUrl` filled in."""

    def __init__(self, sqs: Any, name: str, **attributes: object) -> None:
        """Creates the queue if necessary. An attribute that is not text is written as JSON."""
        texts = {key: value if isinstance(value, str) else json.dumps(value) for key, value in attributes.items()}
        self.sqs = sqs
        self.url: str = sqs.create_queue(QueueName=name, Attributes=texts)["QueueUrl"]
        self.arn = f"arn:aws:sqs:us-east-1:123456789012:{name}"

    def __getattr__(self, action: str) -> Any:
        return lambda **parameters: getattr(self.sqs, action)(QueueUrl=self.url, **parameters)

    def send(self, *bodies: str) -> None:
        for first in range(0, len(bodies), 10):
            entries = [{"Id": str(n), "MessageBody": body} for n, body in enumerate(bodies[first : first + 10])]
            assert not self.send_message_batch(Entries=entries)["Failed"]

    def receive(self, **parameters: object) -> list[Any]:
        defaults = {"MaxNumberOfMessages": 10, "AttributeNames": ["All"], "MessageAttributeNames": ["All"]}
        return list(self.receive_message(**defaults | parameters).get("Messages", []))

    def drain(self) -> list[str]:
        """Receives and deletes the visible messages, and returns their bodies."""
        bodies = []
        while messages := self.receive():
            bodies += [message["Body"] for message in messages]
            entries = [{"Id": str(n), "ReceiptHandle": message["ReceiptHandle"]} for n, message in enumerate(messages)]
            assert not self.delete_message_batch(Entries=entries)["Failed"]
        return bodies

    def attributes(self) -> dict[str, str]:
        return dict(self.get_queue_attributes(AttributeNames=["All"])["Attributes"])

    def counts(self) -> tuple[int, ...]:
        """Returns the numbers of visible, hidden and delayed messages."""
        attributes = self.attributes()
        return tuple(int(attributes[f"ApproximateNumberOfMessages{kind}"]) for kind in ("", "NotVisible", "Delayed"))


@contextmanager
def refused(code: str, message: str | None = None) -> Iterator[None]:
    """Asserts that the block fails with an SQS error of this code, whose message matches the pattern."""
    with pytest.raises(ClientError, match=message) as caught:
        yield
    assert caught.value.response["Error"]["Code"] == code, caught.value.response


def signed(keys: Keys, url: str, body: str | bytes = b"", action: str | None = None, method: str = "POST") -> Any:
    """Returns a signed request: in the JSON protocol if `action` is given, or else in the Query protocol."""
    headers = {"Content-Type": "application/x-amz-json-1.0" if action else "application/x-www-form-urlencoded"}
    if action:
        headers["X-Amz-Target"] = f"AmazonSQS.{action}"
    unsigned = AWSRequest(method, url, headers, body.encode() if isinstance(body, str) else body)
    SigV4Auth(Credentials(*keys), "sqs", "us-east-1").add_auth(unsigned)
    return unsigned.prepare()


def fetch(prepared: Any) -> Response:
    """Sends a request that `signed` has built."""
    return request(prepared.method, prepared.url, headers=dict(prepared.headers), data=prepared.body, timeout=30)


def error_code(response: Response) -> tuple[int, str]:
    return response.status_code, response.headers["x-amzn-query-error"].split(";")[0]


@contextmanager
def running(command: Sequence[str], env: dict[str, str], directory: Path, log: Path) -> Iterator[None]:
    """Runs a command in its own process group, which is killed with SIGKILL at the end of the block."""
    with log.open("ab") as output:
        process = subprocess.Popen(command, env=env, cwd=directory, stdout=output, stderr=output, process_group=0)
    try:
        yield
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        print(log.read_text())
