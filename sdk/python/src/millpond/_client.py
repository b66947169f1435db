"""Holds an application's connections to one cluster, and replaces them after a fork."""

import os
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, ClassVar, NamedTuple, Protocol, TypeAlias

from ._codec import Codec
from ._config import Config
from ._declaration import Declared
from ._errors import Error
from ._http import Transport, log
from ._job import running_job
from ._messages import Fields, Sent
from ._outbox import Outbox
from ._publisher import Publisher

TraceSource: TypeAlias = Callable[[], Mapping[str, str] | None]


class Redirect(NamedTuple):
    """The broker that every application uses during a test."""

    api: str
    token: str | None


class Recording(Protocol):
    """Takes the sends of every application during a test without a broker."""

    def _record(self, topic: str, fields: Fields, codec: Codec[Any], *, outbox: bool = False) -> Sent: ...

    def _summary(self, query: Fields) -> Fields: ...

    def _cancel(self, id: str) -> str: ...

    def _control(self, queue: str, task: str, change: Fields) -> None: ...


class _Session(NamedTuple):
    owner: tuple[int, object]
    transport: Transport
    publisher: Publisher


class Client:
    redirect: ClassVar[Redirect | Recording | None] = None

    def __init__(self, config: Config, trace_source: TraceSource | None, outbox: Outbox | None) -> None:
        self.cluster = config.cluster
        self.declared = Declared()
        self._outbox = outbox
        self._config = config
        self._trace_source = trace_source
        self._session: _Session | None = None

    @property
    def config(self) -> Config:
        if (redirect := Client.redirect) is None:
            return self._config
        if not isinstance(redirect, Redirect):
            raise Error("this call needs a broker, but a Recorder is active; test it with millpond_broker or Broker")
        return replace(self._config, api=redirect.api, token=redirect.token or "", token_file=None, ca=None)

    @property
    def outbox(self) -> Outbox:
        if self._outbox is None:
            raise Error(
                f"the cluster {self.cluster} has no outbox, and a relay publishes to only one cluster; "
                "give it an outbox_table in App(clusters=...), and run a relay for that table"
            )
        return self._outbox

    @property
    def recording(self) -> Recording | None:
        return None if isinstance(redirect := Client.redirect, Redirect) else redirect

    @property
    def transport(self) -> Transport:
        return self._current().transport

    @property
    def publisher(self) -> Publisher:
        return self._current().publisher

    def trace_headers(self) -> Mapping[str, str]:
        """Returns the trace context for a new message: that of the source, or else that of the running job."""
        context: Mapping[str, str] | None = None
        if self._trace_source:
            try:
                context = self._trace_source()
            except Exception:
                log.exception("the trace_context function failed")
        if not context and (job := running_job.get()):
            context = job.trace_context
        return context or {}

    def _current(self) -> _Session:
        # A forked process has none of its parent's threads, and must not share its sockets. Comparing process IDs also
        # covers servers that fork from C, where Python's fork hooks may not run.
        owner = os.getpid(), Client.redirect
        session = self._session
        if session is None or session.owner != owner:
            transport = Transport(self.config)
            session = self._session = _Session(owner, transport, Publisher(transport, self.declared))
        return session
