"""The kombu transport. It publishes jobs, commands and events, and consumes replies and events.

Exchanges exist only in the sender, which routes by the bindings in the application's `task_queues`. A worker gets
its jobs and commands from its `Feed`.
"""

import inspect
import json
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any, Protocol
from uuid import uuid4

from celery import signals
from celery.utils.saferepr import saferepr
from kombu.common import maybe_declare
from kombu.exceptions import OperationalError
from kombu.serialization import loads
from kombu.transport import virtual
from kombu.transport.virtual.base import queue_declare_ok_t
from kombu.utils import json as typed_json
from kombu.utils.encoding import ensure_bytes

from .._clock import now
from .._config import VERSION
from .._errors import Error, Refused, SendError, Unavailable
from .._http import log
from .._messages import Fields
from . import _bus, _control
from ._broker import Broker, Unsupported, application_of, urls_in, without_tokens
from ._envelope import Envelope, Send, priority_of
from ._protocol1 import to_protocol2
from ._retries import running

_MAILBOX = ".pidbox"
_SHARED_WAIT_S = 0.1
_CONNECT_TIMEOUT_S = 4.0
_NO_RETRY_TIMEOUT_S = 2.0


class _ThreadState(threading.local):
    def __init__(self) -> None:
        self.sending: tuple[object, Any] = None, None
        """The headers and the body of the task that is being sent, before it is serialized."""


_thread = _ThreadState()


class Feed(Protocol):
    def serves(self, channel: Any) -> bool: ...

    def replan(self) -> None: ...

    def drain(self, timeout_s: float) -> None: ...


@dataclass
class _Inbox:
    reader: _bus.Reader | None
    wants: Callable[[Fields], bool]
    messages: deque[Fields] = field(default_factory=deque)
    announce: Callable[[], None] | None = None
    """Tells the workers that a monitor is listening."""
    announce_at: float = 0.0

    def fill(self, wait_s: float) -> None:
        if self.announce:
            if now() >= self.announce_at:
                self.announce_at = now() + _bus.MONITOR_INTERVAL_S
                self.announce()
            wait_s = min(wait_s, self.announce_at - now())
        if self.reader and not self.messages:
            self.messages.extend(message for _, message in self.reader.read(wait_s) if self.wants(message))


_replies: ContextVar[_Inbox | None] = ContextVar("millpond_replies", default=None)
"""The replies to the last command, which Celery may read through another connection."""


def _note_send(headers: Fields, body: Any, **_: object) -> None:
    _thread.sending = headers, body


signals.before_task_publish.connect(_note_send)


class Channel(virtual.Channel):
    from_transport_options = ()

    def basic_publish(self, message: Fields, exchange: str, routing_key: str, **_: object) -> None:
        with _as_operational():
            app = self.connection.app
            if "task" in message["headers"]:
                self._publish_task(message, exchange, routing_key, _is_masked(app, message["headers"]))
            elif exchange.endswith(_MAILBOX) and exchange.startswith("reply."):
                self._publish_reply(message, exchange, routing_key)
            elif exchange.endswith(_MAILBOX):
                self._publish_command(message, exchange)
            elif exchange != app.conf.event_exchange:
                self._publish_task(to_protocol2(message), exchange, routing_key, "argsrepr" in message["headers"])
            elif routing_key == "worker.heartbeat" and not self.connection.is_watched():
                pass
            elif not self.connection.broker.app._client.recording:
                self._inplace_augment_message(message, exchange, routing_key)
                self.connection.send_event(typed_json.dumps(message))

    def basic_consume(self, queue: str, *arguments: Any, **options: Any) -> None:
        transport = self.connection
        if queue.endswith(_MAILBOX):
            if ".reply." in queue:
                transport.inboxes[queue] = _replies.get() or _Inbox(None, bool)
        elif any(one.exchange == transport.app.conf.event_exchange for one in self.state.queue_bindings(queue)):
            reader = _bus.Reader(transport.broker, _bus.EVENTS)
            transport.inboxes[queue] = _Inbox(reader, partial(self._is_for, queue), announce=self._ask_for_heartbeats)
        elif transport.feed and transport.feed.serves(self):
            transport.feed.replan()
        else:
            self._get(queue)
        super().basic_consume(queue, *arguments, **options)

    def basic_cancel(self, consumer_tag: str) -> None:
        transport = self.connection
        queue = self._tag_to_queue.get(consumer_tag)
        super().basic_cancel(consumer_tag)
        if queue and not transport.inboxes.pop(queue, None) and transport.feed and transport.feed.serves(self):
            transport.feed.replan()

    def queue_declare(self, queue: str | None = None, passive: bool = False, **options: Any) -> Any:
        queue = queue or f"amq.gen-{uuid4()}"
        if maximum := (options.get("arguments") or {}).get("x-max-priority"):
            self.connection.priority_maxima[queue] = int(maximum)
        # This call precedes sends and discards the counts, so it must not wait for the broker.
        caller = _caller_in("kombu.entity", "declare")
        if queue.endswith(_MAILBOX) or (caller and not caller["self"].on_declared):
            return queue_declare_ok_t(queue, 0, 0)
        with _as_operational():
            return queue_declare_ok_t(queue, self._size(queue), _control.count_workers(self.connection.broker, queue))

    def _size(self, queue: str) -> int:
        with _as_operational():
            return _control.count_ready(self.connection.broker, queue)

    def _get(self, queue: str, timeout: float | None = None) -> None:
        raise Unsupported(
            f"kombu cannot consume {queue} from Millpond, except in a worker that has imported millpond.celery before "
            "its start. Replace the result backend rpc:// with millpond://, and a consumer of your own with App.topic"
        )

    def _purge(self, queue: str) -> int:
        with _as_operational():
            return 0 if queue.endswith(_MAILBOX) else _control.purge(self.connection.app, self.connection.broker, queue)

    def _publish_task(self, message: Fields, exchange: str, routing_key: str, is_masked: bool) -> None:
        app = self.connection.app
        broker = self.connection.broker_for_send()
        job = running.get()
        headers = message["headers"]
        body = ensure_bytes(message["body"])
        properties = message["properties"] | {"delivery_info": {"exchange": exchange, "routing_key": routing_key}}
        envelope = Envelope(headers, properties, body, message["content-type"], message["content-encoding"], is_masked)
        for queue in self._route(exchange, routing_key):
            priority = priority_of(properties.get("priority"), self.connection.rabbitmq_max(queue))
            own = properties.get("millpond") or {}
            send = Send(broker.topic_of_queue(queue), envelope, priority, envelope.due_at(app.timezone), own)
            if not (job and job.holds_back(broker, send)):
                broker.queue(send.topic).send(envelope.encode(), **send.options(broker.prefix))

    def _route(self, exchange: str, routing_key: str) -> list[str]:
        if not exchange:
            return [routing_key]
        for queue in list(self.connection.app.amqp.queues.values()):
            maybe_declare(queue, self)
        if (kind := self.state.exchanges.get(exchange, {}).get("type", "direct")) not in ("direct", "topic"):
            raise Unsupported(f"{exchange} is a {kind} exchange; use App.topic, with a subscription for each recipient")
        if not (queues := sorted(self._lookup(exchange, routing_key))):
            raise Error(f"no queue in task_queues is bound to the exchange {exchange} with the key {routing_key!r}")
        return queues

    def _is_for(self, queue: str, message: Fields) -> bool:
        address = message["properties"]["delivery_info"]
        return queue in self._lookup(address["exchange"], address["routing_key"])

    def _ask_for_heartbeats(self) -> None:
        replies = _replies.get()
        # The read that follows reports a broker that is down.
        with suppress(OperationalError):
            self.connection.app.control.broadcast("heartbeat", connection=self.connection.client, channel=self)
        _replies.set(replies)

    def _publish_command(self, message: Fields, exchange: str) -> None:
        # This process has just serialized the command.
        kind = message["content-type"]
        command = loads(message["body"], kind, message["content-encoding"], accept=[kind])
        self._inplace_augment_message(message, exchange, "")
        known, reader = _control.execute(self.connection.app, self.connection.broker, command, message)
        _replies.set(inbox := _Inbox(reader, lambda reply: reply["headers"].get("ticket") == command["ticket"]))
        for reply in known:
            fields = self.prepare_message(json.dumps(reply), 0, "application/json", "utf-8")
            self._inplace_augment_message(fields, "", "")
            inbox.messages.append(fields)

    def _publish_reply(self, message: Fields, exchange: str, routing_key: str) -> None:
        # A worker's statistics and settings have its URL, and a token with fewer rights may read them.
        message["body"] = without_tokens(self.connection.app, ensure_bytes(message["body"]))
        self._inplace_augment_message(message, exchange, routing_key)
        try:
            _bus.publish(self.connection.broker, _bus.REPLIES, [typed_json.dumps(message)])
        except Error as error:
            log.warning("cannot reply to a remote control command: %s", error)

    def message_to_python(self, raw_message: Any) -> Any:
        message = super().message_to_python(raw_message)
        # Decoding it now spares the application from having JSON in `accept_content`.
        if message.content_type == "application/json":
            message.decode()
        return message


class Transport(virtual.Transport):
    Channel = Channel
    can_parse_url = True
    driver_type = driver_name = "millpond"
    connection_errors = (*virtual.Transport.connection_errors, Unavailable)
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(["direct", "topic", "fanout"])
    )

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        self.priority_maxima: dict[str, int] = {}
        self.inboxes: dict[str, _Inbox] = {}
        self.feed: Feed | None = None
        self.send_event: Callable[[str], None] = lambda payload: _bus.send_event(self.broker, payload)
        self.is_watched: Callable[[], bool] = lambda: True
        self._urls = urls_in(list(dict.fromkeys(client.alt or [client.hostname])))

    @cached_property
    def app(self) -> Any:
        return application_of(self._urls)

    @property
    def broker(self) -> Broker:
        return Broker.at(self._urls, self.client.transport_options)

    def broker_for_send(self) -> Broker:
        brief = {} if _wants_retry() else {"send_timeout": _NO_RETRY_TIMEOUT_S}
        return Broker.at(self._urls, {**self.client.transport_options, **brief})

    def driver_version(self) -> str:
        return VERSION

    def establish_connection(self) -> Any:
        """Contacts the broker only for an explicit call, as in a health check. A send has its own timeout."""
        if _caller_in("kombu.connection", "connect", "ensure_connection") and not self.broker.app._client.recording:
            try:
                self.broker.get("/v1/whoami", deadline=now() + (self.client.connect_timeout or _CONNECT_TIMEOUT_S))
            except Refused as error:
                raise OperationalError(str(error)) from error
        return super().establish_connection()

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        deadline = now() + (math.inf if timeout is None else timeout)
        if not self.inboxes:
            wait_s = min(max(deadline - now(), 0), _bus.WAIT_S_MAX)
            if self.feed:
                return self.feed.drain(wait_s)
            time.sleep(wait_s)
        while inboxes := {queue: one for queue, one in self.inboxes.items() if one.reader or one.messages}:
            for queue, inbox in reversed(inboxes.items()):
                # A receiver of events reconnects after a connection error.
                with _as_operational() if queue.endswith(_MAILBOX) else nullcontext():
                    inbox.fill(min(deadline - now(), _SHARED_WAIT_S if len(inboxes) > 1 else math.inf))
                if inbox.messages:
                    self._deliver(inbox.messages.popleft(), queue)
                    return
            if now() >= deadline:
                break
        raise TimeoutError

    def rabbitmq_max(self, queue: str) -> int | None:
        """Returns a queue's highest priority, or None if its priorities are those of Redis."""
        order = self.client.transport_options.get("priorities")
        maximum = self.priority_maxima.get(queue)
        if order not in (None, "redis", "rabbitmq"):
            raise ValueError(f'the transport option priorities must be "redis" or "rabbitmq", not {order!r}')
        return None if order == "redis" else maximum or (9 if order else None)


def _caller_in(module: str, *functions: str) -> Mapping[str, Any] | None:
    """Returns the variables of the nearest such call on the stack. Kombu tells a transport too little of its caller."""
    frame = inspect.currentframe()
    while frame and not (frame.f_code.co_name in functions and frame.f_globals.get("__name__") == module):
        frame = frame.f_back
    return frame.f_locals if frame else None


def _wants_retry() -> bool:
    given = _caller_in("kombu.messaging", "publish") or {}
    return bool(given.get("retry", True)) and (given.get("retry_policy") or {}).get("max_retries") != 0


def _is_masked(app: Any, headers: Fields) -> bool:
    """Returns whether the application has replaced Celery's text for the arguments. In doubt, it has."""
    noted, body = _thread.sending
    _thread.sending = (None, None)
    if noted is not headers:
        return True
    levels = app.conf.get("task_repr_maxlevels", 3)
    args = saferepr(body[0], app.amqp.argsrepr_maxsize, levels)
    kwargs = headers.get("kwargsrepr")
    return bool(headers.get("argsrepr") != args or kwargs != saferepr(body[1], app.amqp.kwargsrepr_maxsize, levels))


@contextmanager
def _as_operational() -> Iterator[None]:
    """Raises the error that applications catch. Kombu does not retry it, which could store a job twice."""
    try:
        yield
    except (SendError, Refused, Unavailable) as error:
        raise OperationalError(str(error)) from error
