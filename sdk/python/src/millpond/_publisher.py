"""Publishes the messages of concurrent senders in shared batches.

Each topic has one request in flight, which keeps its messages in order. A sender whose topic is idle makes the first
attempt itself. A few threads do the rest, one attempt at a time, so a topic that waits for a retry holds up no other.
Topics that are ready together share a request.

Senders that block have no order among each other, unless their messages have keys. So if the broker is slow or far
away, a few of them make their attempts beside that request, as long as no other message of the topic is waiting.

Every message has an idempotency key, so a request can always be repeated. Senders wait for their results, which
limits the queue to one batch for each of them.
"""

import math
import threading
from collections import deque
from functools import partial
from typing import NamedTuple

from ._batches import BATCH_MESSAGES_MAX, BATCH_VALUES_MAX, Outgoing, as_json, as_query, batches
from ._clock import now
from ._codec import to_json
from ._crew import Crew, Work
from ._declaration import Declared, Declarer
from ._declare import TopicSpec
from ._errors import UNKNOWN_TOPIC, Refused, Unavailable
from ._http import RESPONSE_TIMEOUT_S, Backoff, SharedRoute, Transport, error_of_part, topic_path
from ._messages import Fields, Sent, read_bytes

_CALLERS_MAX = 4
_OVERLAPS_MAX = 8
_THREADS_MAX = 12
# If a send can be this quick, a shared request saves more CPU time than the wait for it costs.
_FAST_SEND_S = 0.002
_ORDERING_FIELDS = frozenset(["key", "key_base64", "coalesce_key"])
_DECLARE_TIMEOUT_S = 1.0
_DECLARERS_MAX = 10_000
_BODY_BYTES_MAX = 16 << 20
_SHARED_BYTES_MAX = 512 << 10  # Many proxies refuse 1 MiB.
_PART_VALUES = 3
# With `fail_fast`, a timeout shortens the later ones, until a send succeeds or none has failed for a while.
_QUICK_TIMEOUT_S = 0.05
_OUTAGE_MEMORY_S = 60.0


class _Backlog:
    """The messages of one topic that are in no request."""

    __slots__ = ("backoff", "declarer", "due_at", "goes_alone", "is_busy", "queue", "started", "topic")

    def __init__(self, topic: TopicSpec, declarer: Declarer | None) -> None:
        self.topic = topic
        self.declarer = declarer
        self.started: list[list[Outgoing]] = []
        """The batches that go before `queue`, and can no longer be withdrawn."""
        self.queue: deque[Outgoing] = deque()
        self.due_at = 0.0
        self.backoff: Backoff | None = None
        self.goes_alone = False
        self.is_busy = False
        """Whether one of the publisher's threads is sending for it."""

    def next_batch(self) -> list[Outgoing]:
        """Returns the first of `started`, or an empty list if all messages have been withdrawn."""
        while self.queue and not self.started:
            taken = [self.queue.popleft() for _ in next(batches(self.queue))]
            if batch := [message for message in taken if message.start()]:
                self.started.append(batch)
        return self.started[0] if self.started else []

    def remove_expired(self, time: float) -> list[Outgoing]:
        expired = [message for batch in self.started for message in batch if message.deadline <= time]
        if expired:
            left = ([message for message in batch if message.deadline > time] for batch in self.started)
            self.started = list(filter(None, left))
        while self.queue and self.queue[0].deadline <= time:
            if (message := self.queue.popleft()).start():
                expired.append(message)
        return expired


class _Part(NamedTuple):
    """One topic's part of a request. The messages that remain in `batch` without a result are sent again."""

    backlog: _Backlog
    batch: list[Outgoing]


class Publisher:
    def __init__(self, transport: Transport, declared: Declared) -> None:
        self._transport = transport
        self._shared = SharedRoute(transport, "/v1/messages/batch", "batches")
        self._declared = declared
        self._lock = threading.Lock()
        self._crew = Crew("send", _THREADS_MAX, self._lock, self._due_at, self._claim)
        self._backlogs: dict[str, _Backlog] = {}
        self._callers: dict[_Backlog, int] = {}
        """The threads that are making their own attempts."""
        self._overlaps: set[_Backlog] = set()
        """The further attempts beside those. Their backlogs are not in `_backlogs`."""
        self._quickest_s = math.inf
        self._declarers: dict[tuple[str, bytes], Declarer] = {}
        self._outages: dict[str | None, float] = {}
        """When a send last timed out: by topic if it was full, and otherwise under None."""

    def submit(self, topic: TopicSpec, messages: list[Outgoing]) -> None:
        """Queues `messages` and starts their send timeout. Cancelling a result withdraws a message that still waits."""
        deadline = now() + self.timeout_s(topic)
        declarer = self._declarer(topic)
        for message in messages:
            message.deadline = deadline
        with self._lock:
            if not (backlog := self._backlogs.get(topic.name) or _Backlog(topic, declarer)).is_busy:
                self._crew.wake()
            if self._callers.get(backlog) == threading.get_ident():
                backlog.due_at = 0.0  # A signal handler has interrupted this thread's attempt.
            self._backlogs[topic.name] = backlog
            backlog.declarer = declarer or backlog.declarer
            backlog.queue.extend(messages)

    def send(self, topic: TopicSpec, message: Outgoing) -> None:
        """Is `submit` for a caller that will block anyway. If it is interrupted, the message is still sent."""
        if self._may_overlap(topic, message):
            return self._send_beside(topic, message)
        if topic.name in self._backlogs or len(self._callers) >= _CALLERS_MAX:
            return self.submit(topic, [message])
        backlog = _Backlog(topic, self._declarer(topic))
        time = now()
        part = _Part(backlog, [message])
        message.deadline = time + self.timeout_s(topic)
        # A signal handler may suspend this thread and wait for other senders, so they must not wait for ever. They
        # have no order relative to a send that has not returned.
        backlog.due_at = held_until = min(message.deadline, time + RESPONSE_TIMEOUT_S)
        try:
            with self._lock:
                if topic.name not in self._backlogs and len(self._callers) < _CALLERS_MAX:
                    self._callers[backlog] = threading.get_ident()
                    self._backlogs[topic.name] = backlog
            if backlog in self._callers:
                self._send_alone(part)
                if isinstance(message.outcome, Sent):
                    self._quickest_s = min(self._quickest_s, now() - time)
            else:
                self.submit(topic, [message])
        finally:
            with self._lock:
                if self._callers.pop(backlog, None) is not None:
                    if backlog.due_at == held_until:
                        backlog.due_at = 0.0
                    if self._put_back(part):
                        self._crew.wake()

    def begin_outage(self) -> None:
        """Notes that a send which has bypassed this publisher has timed out."""
        self._outages[None] = now()

    def end_outage(self) -> None:
        self._outages.pop(None, None)

    def timeout_s(self, topic: TopicSpec) -> float:
        config = self._transport.config
        if config.fail_fast:
            failed_at = max(self._outages.get(scope, -math.inf) for scope in (None, topic.name))
            if now() - failed_at < _OUTAGE_MEMORY_S:
                return min(config.send_timeout_s, _QUICK_TIMEOUT_S)
        return config.send_timeout_s

    def _may_overlap(self, topic: TopicSpec, message: Outgoing) -> bool:
        """Returns whether the broker is slow, and the topic's only messages are in the attempts of other senders."""
        backlog = self._backlogs.get(topic.name)
        return (
            backlog is not None
            and backlog in self._callers
            and not (backlog.started or backlog.queue or backlog.is_busy or self._must_declare(backlog))
            and _FAST_SEND_S < self._quickest_s < math.inf
            and len(self._overlaps) < _OVERLAPS_MAX
            and _ORDERING_FIELDS.isdisjoint(message.fields)
        )

    def _send_beside(self, topic: TopicSpec, message: Outgoing) -> None:
        """Makes one attempt. If that gives no result, the message goes before the topic's later sends."""
        own = _Backlog(topic, self._declarer(topic))
        message.deadline = now() + self.timeout_s(topic)
        try:
            with self._lock:
                if self._may_overlap(topic, message):
                    self._overlaps.add(own)
            if own in self._overlaps:
                self._send_alone(_Part(own, [message]))
            else:
                self.submit(topic, [message])
        finally:
            with self._lock:
                if own in self._overlaps:
                    self._overlaps.remove(own)
                    if message.outcome is None:
                        self._backlogs.setdefault(topic.name, own).queue.appendleft(message)
                        self._crew.wake()

    def _due_at(self) -> float:
        due_at = math.inf
        time = now()
        for backlog in self._backlogs.values():
            if backlog.due_at < due_at and not backlog.is_busy and (backlog.started or backlog.queue):
                due_at = backlog.due_at
                if due_at <= time:
                    break
        return due_at

    def _claim(self) -> Work | None:
        """Takes the batch of the topic that has waited longest, and of the next ones that can share its request."""
        parts: list[_Part] = []
        time = now()
        may_share = self._shared.is_usable
        count = 0
        size = 0
        values = 0
        for backlog in self._backlogs.values():
            if backlog.is_busy or backlog.due_at > time or not (backlog.started or backlog.queue):
                continue
            batch = backlog.next_batch()
            count += len(batch)
            size += len(backlog.topic.name) + sum([len(message.encoded) for message in batch])
            values += _PART_VALUES + sum([message.values for message in batch])
            fits = count <= BATCH_MESSAGES_MAX and size <= _SHARED_BYTES_MAX and values <= BATCH_VALUES_MAX
            shares = may_share and fits and not backlog.goes_alone and not self._must_declare(backlog)
            if shares or not parts or not batch:
                backlog.is_busy = True
                del backlog.started[:1]
                parts.append(_Part(backlog, batch))
            if not shares:
                break
        return partial(self._run, parts) if parts else None

    def _run(self, parts: list[_Part]) -> None:
        try:
            if len(filled := [part for part in parts if part.batch]) > 1:
                self._send_together(filled)
            elif filled:
                self._send_alone(filled[0])
        except Exception as error:
            for part in parts:
                for message in part.batch:
                    if message.outcome is None:
                        message.finish(error)
        with self._lock:
            for part in parts:
                part.backlog.is_busy = False
                self._put_back(part)

    def _put_back(self, part: _Part) -> bool:
        """Moves a topic behind the others, or forgets it. Returns whether it has messages."""
        backlog = part.backlog
        if left := [message for message in part.batch if message.outcome is None]:
            backlog.started.insert(0, left)
        has_messages = bool(backlog.started or backlog.queue)
        self._backlogs.pop(backlog.topic.name, None)
        if has_messages or backlog.is_busy or backlog in self._callers:
            self._backlogs[backlog.topic.name] = backlog
        return has_messages

    def _send_alone(self, part: _Part) -> None:
        backlog, batch = part
        backlog.goes_alone = False
        try:
            entries = self._post_creating_topic(backlog, batch, min([message.deadline for message in batch]))
        except Unavailable as error:
            self._retry_later([part], error)
        except Refused as error:
            if len(batch) > 1 and error.status in (400, 413):
                # A batch is stored whole or not at all. Halving it finds the bad messages.
                with self._lock:
                    backlog.started.insert(0, batch[len(batch) // 2 :])
                del batch[len(batch) // 2 :]
                backlog.goes_alone = True
            else:
                for message in batch:
                    message.fail(error)
        else:
            self._succeed(part, entries)

    def _send_together(self, parts: list[_Part]) -> None:
        """A topic that is refused goes alone next time, which creates it or finds the cause."""
        messages = [message for part in parts for message in part.batch]
        items = [b'{"topic":%b,"messages":%b}' % (to_json(one.topic.name), as_json(batch)) for one, batch in parts]
        try:
            results = self._shared.post(b'{"batches":[%b]}' % b",".join(items), min([one.deadline for one in messages]))
        except (Refused, Unavailable) as error:
            _note_failure(messages, error)
            if isinstance(error, Unavailable) and self._shared.is_usable:
                return self._retry_later(parts, error)
            for part in parts:
                part.backlog.goes_alone = True
            return
        for part, result in zip(parts, results, strict=True):
            if not result.get("error"):
                self._succeed(part, result["messages"])
                continue
            _note_failure(part.batch, problem := error_of_part(result))
            part.backlog.goes_alone = problem.status != 429
            if isinstance(problem, Unavailable):
                self._retry_later([part], problem)

    def _succeed(self, part: _Part, entries: list[Fields]) -> None:
        backlog, batch = part
        backlog.backoff = None
        for scope in (None, backlog.topic.name) if self._outages else ():
            self._outages.pop(scope, None)
        for message, entry in zip(batch, entries, strict=True):
            message.succeed(entry)

    def _retry_later(self, parts: list[_Part], error: Unavailable) -> None:
        """Starts the pause before the next attempt, and fails the messages whose time is up."""
        time = now()
        is_full = error.status == 429
        first = parts[0].backlog
        backoff = first.backoff or Backoff(time)
        backoff.warn("POST", f"{topic_path(first.topic.name)}/messages/batch", error)
        due_at = time + backoff.pause_s(error)
        expired = []
        with self._lock:
            for backlog, batch in parts:
                deadline = min(message.deadline for message in batch)
                backlog.backoff = backoff
                backlog.due_at = min(due_at, deadline)
                if deadline <= time:
                    self._outages[backlog.topic.name if is_full else None] = time
                    expired += [message for message in batch if message.deadline <= time] + backlog.remove_expired(time)
            if expired and error.status is None:
                # The topics that are waiting for a thread would each spend another attempt on a silent broker.
                for backlog in [one for one in self._backlogs.values() if not one.is_busy]:
                    expired += backlog.remove_expired(time)
                    self._put_back(_Part(backlog, []))
        for message in expired:
            message.fail(error)

    def _post_creating_topic(self, backlog: _Backlog, batch: list[Outgoing], deadline: float) -> list[Fields]:
        topic = self._declared.merged(backlog.topic)
        declarer = backlog.declarer
        # This precedes the publish, because a changed limit may be what lets it through.
        if declarer and self._must_declare(backlog):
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

    def _must_declare(self, backlog: _Backlog) -> bool:
        return backlog.declarer is not None and now() >= backlog.declarer.due_at and None not in self._outages

    def _declarer(self, topic: TopicSpec) -> Declarer | None:
        if not (topic := self._declared.merged(topic)).settings:
            return None
        key = topic.name, to_json(topic.settings)
        if not (declarer := self._declarers.get(key)):
            if len(self._declarers) >= _DECLARERS_MAX:
                self._declarers.clear()
            declarer = self._declarers[key] = Declarer(self._transport, Declared({topic.name: topic}), ())
        return declarer

    def _post(self, topic: TopicSpec, batch: list[Outgoing], deadline: float) -> list[Fields]:
        path = f"{topic_path(topic.name)}/messages"
        body = as_json(batch)
        post = partial(self._transport.request, "POST", deadline=deadline, retry=False, reserved=True)
        try:
            if len(body) > _BODY_BYTES_MAX and (query := as_query(batch[0].fields)):
                payload = read_bytes(batch[0].fields, "payload")
                return [post(f"{path}?{query}", payload, expect="offset").json()]
            return list(post(f"{path}/batch", body, expect="messages").json()["messages"])
        except (Refused, Unavailable) as error:
            _note_failure(batch, error)
            raise


def _note_failure(messages: list[Outgoing], error: Refused | Unavailable) -> None:
    for message in messages:
        message.ambiguous |= error.ambiguous
