"""A topic with the type of its messages: publishing, registering handlers, and dead letters."""

import asyncio
import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import wait
from typing import Any, Generic, TypeVar, Unpack, overload

from ._batches import Outgoing, batches
from ._client import Recording
from ._codec import Codec, to_json
from ._dead_letters import DeadLetter, DeadLetterConditions, list_dead_letters
from ._declare import SubscriptionSpec, TopicSpec, checked_concurrency
from ._errors import MALFORMED, Error, Refused, SendError, SendManyError, Unavailable
from ._group_sends import OutgoingGroup
from ._groups import GROUP_OPTIONS, Declaration, Group, prepare_group
from ._handle import Handle, Scope, count, job_name
from ._handler import Consumer, Handler, Hook, register
from ._homes import Homes
from ._http import subscription_path
from ._job import Job
from ._limits import check_message, check_together
from ._manage.selection import OMITTED, stated
from ._messages import (
    KEYWORDS_HEADER,
    Fields,
    KeywordCall,
    Message,
    SendOptions,
    Sent,
    new_idempotency_key,
    stored_key,
    to_fields,
)
from ._outbox import AsyncConnection, Connection
from ._settings import SubscriptionSettings, to_body
from ._status import Counts

T = TypeVar("T")
R = TypeVar("R")

# Not None, because a connection that is None by mistake must not make a send leave its transaction.
DIRECT = object()


class Topic(Generic[T]):
    """A topic whose messages have the type `T`. Get one from `App.topic`. It is safe to share between threads."""

    def __init__(
        self,
        spec: TopicSpec,
        codec: Codec[T],
        homes: Homes,
        handlers: list[Consumer],
        hooks: Sequence[Hook],
        task: str | None = None,
        queue: Callable[[], SubscriptionSpec] | None = None,
    ) -> None:
        self.name = spec.name
        self._task = task
        self._queue = queue
        self._spec = spec
        self._codec = codec
        self._homes = homes
        self._client = homes.first
        self._handlers = handlers
        self._hooks = hooks
        homes.add_destination(spec.name, task, self)

    def __repr__(self) -> str:
        return f"<Topic {self.name}>"

    def handler(
        self, subscription: str, *, concurrency: int | None = None, **settings: Unpack[SubscriptionSettings]
    ) -> Callable[[Callable[[Job[T]], R]], Callable[[Job[T]], R]]:
        """Returns a decorator that makes a function or a coroutine function the handler of `subscription`.

        With `concurrency`, each worker process runs up to that many of its jobs at once. Without, the handler shares
        the worker's slots. The subscription follows `settings`, except where an operator has changed them. The
        function is returned unchanged.
        """
        if not isinstance(subscription, str):
            raise TypeError('handler takes the name of a subscription, as in @orders.handler("billing")')
        self._spec.check_order(settings.get("order"))
        spec = SubscriptionSpec(self._spec, str(subscription), to_body(settings), checked_concurrency(concurrency))

        def decorate(function: Callable[[Job[T]], R]) -> Callable[[Job[T]], R]:
            register(self._handlers, Handler(spec, self._codec, function, self._hooks, self._homes.on))
            return function

        return decorate

    @overload
    def send(self, data: T, **options: Unpack[SendOptions]) -> Sent: ...

    @overload
    def send(self, data: T, *, outbox: Connection, **options: Unpack[SendOptions]) -> None: ...

    def send(self, data: T, *, outbox: Any = DIRECT, **options: Unpack[SendOptions]) -> Sent | None:
        """Publishes a message, and returns when it is durable. Raises `SendError` otherwise.

        With `outbox`, it instead inserts the message in that PostgreSQL connection's transaction, and does not contact
        the broker. The relay publishes it after the commit.
        """
        if outbox is not DIRECT:
            self.send_many([Message(data, **options)], outbox=outbox)
            return None
        if recording := self._client.recording:
            sent = self._record_one(recording, data, options)
            recording._run_eagerly([sent.id])
            return sent
        message = self._outgoing(self._prepare_send(data, options))
        if isinstance(message, OutgoingGroup):
            message.send(self._client)
        else:
            self._client.publisher.send(self._spec, message)
        return message.sent()

    @overload
    async def asend(self, data: T, **options: Unpack[SendOptions]) -> Sent: ...

    @overload
    async def asend(self, data: T, *, outbox: AsyncConnection, **options: Unpack[SendOptions]) -> None: ...

    async def asend(self, data: T, *, outbox: Any = DIRECT, **options: Unpack[SendOptions]) -> Sent | None:
        """Is `send` for async code. If it is cancelled, the message may still be stored."""
        if outbox is not DIRECT:
            await self.asend_many([Message(data, **options)], outbox=outbox)
            return None
        if recording := self._client.recording:
            sent = self._record_one(recording, data, options)
            await recording._arun_eagerly([sent.id])
            return sent
        self._submit([message := self._outgoing(self._prepare_send(data, options))])
        return await asyncio.wrap_future(message.result)

    def message(self, data: T, **options: Unpack[SendOptions]) -> Message[T]:
        """Returns a message of this topic for `after` or `send_many`, and does not send it."""
        message = Message(data, **options)
        message._topic = self
        return message

    @overload
    def send_many(self, messages: Iterable[T | Message[T]]) -> list[Sent]: ...

    @overload
    def send_many(self, messages: Iterable[T | Message[T]], *, outbox: Connection) -> None: ...

    def send_many(self, messages: Iterable[T | Message[T]], *, outbox: Any = DIRECT) -> list[Sent] | None:
        """Publishes messages in order, in as few requests as possible. Wrap data in `Message` to give it options.

        The result of another topic's `message` goes to that topic.

        It is not atomic. If some messages fail, it raises `SendManyError`, which has the result of each. With `outbox`,
        as in `send`, one statement inserts all of them or none.
        """
        if recording := self._client.recording:
            results = self._record(recording, messages, outbox, is_async=False)
            recording._run_eagerly([one.id for one in results if isinstance(one, Sent)])
            return _all_sent(results) if outbox is DIRECT else None
        if outbox is not DIRECT:
            self._client.outbox.insert(outbox, self.name, self._for_outbox(self._prepare_all(messages)))
            return None
        outgoing = [(topic, topic._outgoing(fields)) for topic, fields in self._prepare_all(messages)]
        for batch in _submit_by_topic(outgoing):
            # The last usually ends after the others.
            for message in reversed(batch):
                if message.outcome is None:
                    wait([message.result])
        return _results(outgoing)

    @overload
    async def asend_many(self, messages: Iterable[T | Message[T]]) -> list[Sent]: ...

    @overload
    async def asend_many(self, messages: Iterable[T | Message[T]], *, outbox: AsyncConnection) -> None: ...

    async def asend_many(self, messages: Iterable[T | Message[T]], *, outbox: Any = DIRECT) -> list[Sent] | None:
        """Is `send_many` for async code. If it is cancelled, some of the messages may still be stored."""
        if recording := self._client.recording:
            results = self._record(recording, messages, outbox, is_async=True)
            await recording._arun_eagerly([one.id for one in results if isinstance(one, Sent)])
            return _all_sent(results) if outbox is DIRECT else None
        if outbox is not DIRECT:
            await self._client.outbox.ainsert(outbox, self.name, self._for_outbox(self._prepare_all(messages)))
            return None
        outgoing = [(topic, topic._outgoing(fields)) for topic, fields in self._prepare_all(messages)]
        for batch in _submit_by_topic(outgoing):
            await asyncio.gather(*(asyncio.wrap_future(message.result) for message in batch), return_exceptions=True)
        return _results(outgoing)

    def handle(
        self, id: str | None = None, *, idempotency_key: str | None = None, subscription: str | None = None
    ) -> Handle[Any]:
        """Returns the handle of the message with this ID, or of the last one with this idempotency key or unique key.

        `subscription` is needed if the topic has several.
        """
        scope = Scope(self._client, self.name, subscription, homes=self._homes)
        return Handle(scope.unlocated(), job_name(id, idempotency_key))

    def counts(self, subscription: str) -> Counts:
        """Returns the messages of `subscription` by state."""
        return count(self._homes, self.name, subscription)

    async def acounts(self, subscription: str) -> Counts:
        """Is `counts` for async code."""
        return await asyncio.to_thread(self.counts, subscription)

    def dead_letters(self, subscription: str, **conditions: Unpack[DeadLetterConditions]) -> Iterator[DeadLetter[T]]:
        """Yields the dead letters of `subscription`, oldest first, and fetches them page by page."""
        path = subscription_path(self.name, subscription)
        return list_dead_letters(self._homes, path, conditions, self._codec)

    def redrive(
        self,
        subscription: str,
        *,
        offsets: Iterable[int] = OMITTED,
        reason: str = OMITTED,
        limit: int | None = None,
        rate: str | float | None = None,
        cluster: str | None = None,
    ) -> int:
        """Starts returning dead letters to `subscription`, all of them by default. Returns how many were selected.

        `offsets` are those of `DeadLetter.offset`, and `rate` is a number a second, or text such as "100/min". A topic
        with several homes needs `cluster`, because each has its own offsets.
        """
        options = stated(offsets=offsets, reason=reason)
        if "offsets" in options:
            options["offsets"] = list(offsets)
            if not options["offsets"]:
                return 0
        rate = f"{rate}/s" if isinstance(rate, int | float) else rate
        options |= {name: value for name, value in (("limit", limit), ("rate", rate)) if value is not None}
        path = f"{subscription_path(self.name, subscription)}/dead/redrive"
        home = self._homes.choose(cluster)
        return int(home.transport.request("POST", path, to_json(options), repeatable=False).json()["total"])

    def _prepare(self, data: T, options: SendOptions) -> tuple[TopicSpec, Fields]:
        payload = self._codec.encode(data)
        if headers := self._codec.headers(data, payload):
            options = {**options, "headers": {**(options.get("headers") or {}), **headers}}
        if isinstance(data, KeywordCall):
            options = {**options, "headers": {**(options.get("headers") or {}), KEYWORDS_HEADER: data.keywords}}
        if (key := options.get("coalesce_key")) is not None:
            self._homes.warn_of_keys(self.name)
            options = {**options, "coalesce_key": stored_key(key, self._task, "coalesce_key")}
        if (key := options.get("idempotency_key")) is not None:
            self._homes.warn_of_keys(self.name)
            options = {**options, "idempotency_key": stored_key(key, self._task)}
        return self._spec, to_fields(payload, options, self._client.trace_headers())

    def _prepare_send(self, data: T, options: SendOptions) -> Fields:
        if GROUP_OPTIONS.isdisjoint(options):
            return self._prepare(data, options)[1]
        if isinstance(fields := prepare_group(self, data, options), Group):
            if "join" in fields:
                raise Error("join needs send_on_ack, so that a part that runs again does not add its parts twice")
            fields.check_home(self._spec.cluster)
        return fields

    def _declaration(self) -> Declaration:
        return self._queue() if self._queue else self._client.declared.merged(self._spec)

    def _outgoing(self, fields: Fields) -> Outgoing:
        return OutgoingGroup(fields, self._task) if isinstance(fields, Group) else Outgoing(fields, self._task)

    def _submit(self, batch: list[Outgoing]) -> None:
        if isinstance(first := batch[0], OutgoingGroup):
            first.submit(self._client)
        else:
            self._client.publisher.submit(self._spec, batch)

    def _record(
        self, recording: Recording, messages: Iterable[T | Message[T]], outbox: Any, *, is_async: bool
    ) -> list[Sent | SendError]:
        """Gives the messages to a test's recorder, in place of the broker or the outbox."""
        prepared = list(self._prepare_all(messages))
        if outbox is not DIRECT:
            self._client.outbox.check(outbox, self.name, self._for_outbox(prepared), is_async=is_async)
        return [
            (outbox is DIRECT and topic._refusal_of(fields))
            or recording._record(topic.name, fields, topic._codec, outbox=outbox is not DIRECT)
            for topic, fields in prepared
        ]

    def _record_one(self, recording: Recording, data: T, options: SendOptions) -> Sent:
        if refusal := self._refusal_of(fields := self._prepare_send(data, options)):
            raise refusal
        return recording._record(self.name, fields, self._codec)

    def _refusal_of(self, fields: Fields) -> SendError | None:
        """Returns the error that this send would get from any broker."""
        # A broker sees the JSON form of an option, such as the value of an enum's member.
        encoded = to_json({"idempotency_key": stored_key(new_idempotency_key(), self._task)} | fields)
        keyed = json.loads(encoded)
        try:
            if isinstance(fields, Group):
                check_together([keyed], len(encoded))
            else:
                check_message(self.name, keyed)
        except ValueError as error:
            key = str(keyed["idempotency_key"]).removesuffix(f"@{self._task}" if self._task else "")
            return SendError(Refused(str(error), 400, MALFORMED), ambiguous=False, idempotency_key=key)
        return None

    def _prepare_all(self, messages: Iterable[T | Message[T]]) -> Iterator[tuple["Topic[Any]", Fields]]:
        if isinstance(messages, str | bytes | Mapping):
            raise TypeError(f"send_many takes a list of messages, not one {type(messages).__name__}; use send")
        for one in messages:
            message: Message[Any] = one if isinstance(one, Message) else Message(one)
            topic = self._destination_of(message)
            yield topic, topic._prepare_send(message.data, message.options)

    def _destination_of(self, message: Message[Any]) -> "Topic[Any]":
        own: Topic[Any] | None = message._topic
        return own if own and own.name != self.name else self

    def _for_outbox(self, prepared: Iterable[tuple["Topic[Any]", Fields]]) -> Iterator[Fields]:
        for topic, fields in prepared:
            if topic._spec.cluster != self._spec.cluster:
                raise ValueError(f"{topic.name} is on another cluster than {self.name}, so send its messages apart")
            yield fields | {"topic": topic.name}

    def _submit_in_batches(self, messages: list[Outgoing]) -> Iterator[list[Outgoing]]:
        """Yields each batch for the caller to wait for. After one has timed out, the rest fail without an attempt."""
        outage: Unavailable | None = None
        for batch in batches(messages):
            if outage:
                for message in batch:
                    message.fail(outage)
                continue
            self._submit(batch)
            yield batch
            error = batch[-1].result.exception()
            if error and isinstance(error.__cause__, Unavailable):
                outage = error.__cause__


def _submit_by_topic(messages: list[tuple[Topic[Any], Outgoing]]) -> Iterator[list[Outgoing]]:
    by_name: dict[str, tuple[Topic[Any], list[Outgoing]]] = {}
    for topic, message in messages:
        by_name.setdefault(topic.name, (topic, []))[1].append(message)
    for topic, own in by_name.values():
        yield from topic._submit_in_batches(own)


def _results(messages: list[tuple[Topic[Any], Outgoing]]) -> list[Sent]:
    return _all_sent([one.outcome if isinstance(one.outcome, SendError) else one.sent() for _, one in messages])


def _all_sent(results: list[Sent | SendError]) -> list[Sent]:
    sent = [result for result in results if isinstance(result, Sent)]
    if len(sent) < len(results):
        raise SendManyError(results)
    return sent
