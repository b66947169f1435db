"""The clusters that hold one topic, and the calls that cover them all. The first home gets the sends."""

from collections.abc import Callable
from concurrent.futures import wait
from functools import partial
from typing import TypeVar

from ._background import submit
from ._client import Client
from ._config import distinct
from ._declare import TopicSpec
from ._errors import UNKNOWN_TOPIC, Refused
from ._groups import Target
from ._http import log
from ._messages import Fields
from ._parts import Decoder

T = TypeVar("T")


class Homes:
    def __init__(self, names: tuple[str, ...], configured: dict[str, Client]) -> None:
        self.names = names
        self.first = configured[names[0]]
        self.candidates = tuple(configured.values()) if len(configured) > 1 else ()
        """The clusters that may have one of its jobs, if there are several. The topic may have left any of them."""
        self._configured = configured
        self._has_warned = False

    def __str__(self) -> str:
        return self.names[0] + (f" and also on {', '.join(self.names[1:])}" if self.names[1:] else "")

    def spec(self, topic: str, settings: Fields) -> TopicSpec:
        return TopicSpec(topic, settings, self.names[0], self.names[1:])

    def clients(self) -> list[Client]:
        configs = {name: self._configured[name].config for name in self.names}
        return [self._configured[name] for name in distinct(self.names, configs)]

    def on(self, cluster: str) -> Client:
        return self._configured[cluster]

    def add_decoder(self, topic: str, task: str, decode: Decoder) -> None:
        for client in self._configured.values():
            client.decoders[topic, task] = decode

    def add_destination(self, topic: str, task: str | None, destination: Target) -> None:
        for client in self._configured.values():
            client.destinations.setdefault((topic, task), destination)

    def choose(self, cluster: str | None) -> Client:
        """Returns the home for a call that cannot cover several."""
        if cluster is None and len(self.names) == 1:
            return self.first
        if cluster is None or cluster not in self.names:
            raise ValueError(f"the topic is on the cluster {self}; name one of its homes as cluster=, not {cluster!r}")
        return self._configured[cluster]

    def gather(self, call: Callable[[Client], T]) -> list[T]:
        """Calls each home in turn. One that lacks the topic has none of its jobs, so it is left out unless all do."""
        results = []
        refusals = []
        for client in self.clients():
            try:
                results.append(call(client))
            except Refused as error:
                if error.code != UNKNOWN_TOPIC:
                    raise
                refusals.append(error)
        if not results:
            raise refusals[0]
        return results

    def change(self, call: Callable[[Client], None]) -> None:
        """Calls all homes at once, so that one that is down keeps the change from no other."""
        if len(clients := self.clients()) == 1:
            return call(self.first)
        calls = {client.cluster: submit(client, partial(call, client)) for client in clients}
        wait(calls.values())
        if errors := {cluster: error for cluster, one in calls.items() if (error := one.exception())}:
            first = next(iter(errors.values()))
            first.args = (f"the change is not confirmed on the cluster {', '.join(errors)}, so repeat it: {first}",)
            raise first

    def warn_of_keys(self, topic: str) -> None:
        if len(self.names) > 1 and not self._has_warned:
            self._has_warned = True
            log.warning("%s: each of its homes has its own idempotency, unique and coalesce keys", topic)
