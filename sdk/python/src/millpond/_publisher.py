"""Publishes the messages of concurrent senders in shared batches.

Each topic has one request in flight, which keeps its messages in order, and a thread while it has messages to send.
Every message has an idempotency key, so a request can always be repeated. Senders wait for their results, which
limits the queue to one batch for each of them.
"""

import math
import threading
from collections import deque
from collections.abc import Iterable, Iterator
from concurrent.futures import Future
from functools import partial
from urllib.parse import urlencode

from ._clock import now
from ._codec import to_json
from ._compat import check_attempts_of_sends
from ._declaration import Declared, Declarer
from ._declare import TopicSpec
from ._errors import UNKNOWN_TOPIC, Refused, SendError, Unavailable
from ._http import Transport, topic_path
from ._messages import Fields, Sent, new_idempotency_key, read_bytes, stored_key

_DECLARE_TIMEOUT_S = 1.0
_DECLARERS_MAX = 10_000
_BATCH_MESSAGES_MAX = 1_000
_BATCH_BYTES_MAX = 4 << 20
_BATCH_VALUES_MAX = 30_000  # The broker accepts 32,768 JSON values in a request.
_BODY_BYTES_MAX = 16 << 20
_IDLE_S = 1.0
# With `fail_fast`, a timeout shortens the later ones, until a send succeeds or none has failed for a while.
_QUICK_TIMEOUT_S, _OUTAGE_MEMORY_S = 0.05, 60.0


class Outgoing:
    """A message on its way to the broker."""

    __slots__ = ("ambiguous", "deadline", "encoded", "fields", "has_own_key", "result", "task", "values")

    def __init__(self, fields: Fields, task: str | None) -> None:
        self.has_own_key = "idempotency_key" in fields
        if not self.has_own_key:
            # After an error, the caller may repeat the send with this key as its own.
            fields["idempotency_key"] = stored_key(new_idempotency_key(), task)
        self.task = task
        self.fields = fields
        self.encoded = to_json(fields)
        self.values = 1 + len(fields) + 3 * len(fields.get("header_list", ()))
        self.ambiguous = False
        self.deadline = 0.0
        self.result: Future[Sent] = Future()

    def fail(self, cause: Refused | Unavailable) -> None:
        key = self.fields["idempotency_key"]
        if self.task:
            key = key.removesuffix(f"@{self.task}")
        self.result.set_exception(SendError(cause, ambiguous=self.ambiguous, idempotency_key=key))


def batches(messages: Iterable[Outgoing]) -> Iterator[list[Outgoing]]:
    """Splits `messages` into lists that each fit in one request."""
    batch: list[Outgoing] = []
    size = values = 0
    for message in messages:
        size, values = size + len(message.encoded), values + message.values
        if batch and (len(batch) == _BATCH_MESSAGES_MAX or size > _BATCH_BYTES_MAX or values > _BATCH_VALUES_MAX):
            yield batch
            batch, size, values = [], len(message.encoded), message.values
        batch.append(message)
    if batch:
        yield batch


class Publisher:
    def __init__(self, transport: Transport, declared: Declared) -> None:
        self._transport = transport
        self._declared = declared
        self._lock = threading.Lock()
        self._queues: dict[str, tuple[deque[Outgoing], threading.Condition]] = {}
        self._declarers: dict[tuple[str, bytes], Declarer] = {}
        self._outages: dict[str | None, float] = {}
        """When a send last timed out: by topic if it was full, and otherwise under None."""
        self._has_checked_attempts = False

    def submit(self, topic: TopicSpec, messages: list[Outgoing]) -> None:
        """Queues `messages` and starts their send timeout. Cancelling a result withdraws a message that still waits."""
        deadline = now() + self._timeout_s(topic)
        for message in messages:
            message.deadline = deadline
        with self._lock:
            if topic.name not in self._queues:
                threading.Thread(target=self._run, args=(topic,), name=f"millpond {topic.name}", daemon=True).start()
                self._queues[topic.name] = deque(), threading.Condition(self._lock)
            queue, arrived = self._queues[topic.name]
            queue.extend(messages)
            arrived.notify()

    def _timeout_s(self, topic: TopicSpec) -> float:
        config = self._transport.config
        failed_at = max(self._outages.get(scope, -math.inf) for scope in (None, topic.name))
        if config.fail_fast and now() - failed_at < _OUTAGE_MEMORY_S:
            return min(config.send_timeout_s, _QUICK_TIMEOUT_S)
        return config.send_timeout_s

    def _run(self, topic: TopicSpec) -> None:
        while True:
            with self._lock:
                queue, arrived = self._queues[topic.name]
                if not arrived.wait_for(queue.__len__, _IDLE_S):
                    del self._queues[topic.name]
                    return
                batch = next(batches(queue))
                for _ in batch:
                    queue.popleft()
            batch = [message for message in batch if message.result.set_running_or_notify_cancel()]
            try:
                self._publish(topic, batch)
            except Exception as error:
                for message in batch:
                    if not message.result.done():
                        message.result.set_exception(error)

    def _publish(self, topic: TopicSpec, batch: list[Outgoing]) -> None:
        """Gives every message of `batch` its result."""
        while batch:
            deadline = min(message.deadline for message in batch)
            try:
                entries = self._post_creating_topic(topic, batch, deadline)
            except Unavailable as error:
                self._fail_expired(topic, batch, error)
                batch = [message for message in batch if not message.result.done()]
                continue
            except Refused as error:
                if len(batch) > 1 and error.status in (400, 413):
                    # A batch is stored whole or not at all. Halving it finds the bad messages.
                    self._publish(topic, batch[: len(batch) // 2])
                    self._publish(topic, batch[len(batch) // 2 :])
                else:
                    for message in batch:
                        message.fail(error)
                return
            for scope in (None, topic.name):
                self._outages.pop(scope, None)
            if not self._has_checked_attempts and any(one.task and "max_attempts" in one.fields for one in batch):
                self._has_checked_attempts = True
                check_attempts_of_sends(self._transport)
            for message, entry in zip(batch, entries, strict=True):
                # A repeat of a generated key can only be the publisher's own resend.
                may_coalesce = "coalesce_key" in message.fields and "debounce" not in message.fields
                sent = Sent(entry["offset"], entry["duplicate"] and (message.has_own_key or may_coalesce))
                message.result.set_result(sent._with_id(entry.get("id")))
            return

    def _fail_expired(self, topic: TopicSpec, batch: list[Outgoing], error: Unavailable) -> None:
        failed_at = self._outages[topic.name if error.status == 429 else None] = now()
        expired = [message for message in batch if message.deadline <= failed_at]
        with self._lock:
            queue, _ = self._queues[topic.name]
            while queue and queue[0].deadline <= failed_at:
                if (message := queue.popleft()).result.set_running_or_notify_cancel():
                    expired.append(message)
        for message in expired:
            message.fail(error)

    def _post_creating_topic(self, topic: TopicSpec, batch: list[Outgoing], deadline: float) -> list[Fields]:
        topic = self._declared.merged(topic)
        declarer = self._declarer(topic)
        # This precedes the publish, because a changed limit may be what lets it through.
        if declarer and now() >= declarer.due_at and None not in self._outages:
            timeout_s = min(deadline - now(), _DECLARE_TIMEOUT_S)
            declarer.send(max(timeout_s, 0.1), lambda: topic.declare(self._transport, deadline))
        try:
            return self._post(topic, batch, deadline)
        except Refused as error:
            if error.code != UNKNOWN_TOPIC:
                raise
        problems = topic.declare(self._transport, deadline)
        if declarer:
            declarer.send(_DECLARE_TIMEOUT_S, lambda: problems)
        return self._post(topic, batch, deadline)

    def _declarer(self, topic: TopicSpec) -> Declarer | None:
        if not topic.settings:
            return None
        key = topic.name, to_json(topic.settings)
        if not (declarer := self._declarers.get(key)):
            if len(self._declarers) >= _DECLARERS_MAX:
                self._declarers.clear()
            declarer = self._declarers[key] = Declarer(self._transport, Declared({topic.name: topic}), ())
        return declarer

    def _post(self, topic: TopicSpec, batch: list[Outgoing], deadline: float) -> list[Fields]:
        path = f"{topic_path(topic.name)}/messages"
        body = b"[%b]" % b",".join(message.encoded for message in batch)
        post = partial(self._transport.request, "POST", deadline=deadline)
        try:
            if len(body) > _BODY_BYTES_MAX and (query := _as_query(batch[0].fields)):
                payload = read_bytes(batch[0].fields, "payload")
                return [post(f"{path}?{query}", payload, expect="offset").json()]
            return list(post(f"{path}/batch", body, expect="messages").json()["messages"])
        except (Refused, Unavailable) as error:
            for message in batch:
                message.ambiguous |= error.ambiguous
            raise


def _as_query(fields: Fields) -> str | None:
    """Returns the options of a message whose payload fits in a request only as raw bytes, if a URL can hold them."""
    pairs = []
    for name, value in fields.items():
        if name == "header_list":
            if any("value" not in header or "=" in header["name"] for header in value):
                return None
            pairs += [("header", f"{header['name']}={header['value']}") for header in value]
        elif not name.startswith("payload"):
            pairs.append((name, str(value).lower() if isinstance(value, bool) else value))
    return urlencode(pairs)
