"""The clusters of an application, and those on which each of its topics lives."""

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import ClassVar, TypedDict

from ._client import Client, TraceSource
from ._config import DEFAULT_CLUSTER, Config
from ._declaration import Declared
from ._headers import checked_headers
from ._homes import Homes
from ._hosts import in_project_time_zone
from ._outbox import Outbox


class ClusterSettings(TypedDict, total=False):
    """How to reach a further cluster. For one named "eu", the defaults are `MILLPOND_CLUSTER_EU_API` and so on."""

    api: str | Sequence[str] | None
    token: str | None
    token_file: str | os.PathLike[str] | None
    ca: str | os.PathLike[str] | None
    headers: Mapping[str, str] | None
    outbox_table: str | None
    """A table for this cluster alone, with its own relay. Without one, a send with `outbox` is refused."""


class Clusters:
    names: ClassVar[set[str]] = set()
    """The further clusters of every application in this process, for the test fixture."""

    def __init__(
        self, config: Config, trace: TraceSource | None, outbox_table: str, further: Mapping[str, ClusterSettings]
    ) -> None:
        if not isinstance(further, Mapping):
            raise TypeError('clusters must be a dict from names to settings, such as {"eu": {}}')
        self._clients = {DEFAULT_CLUSTER: Client(config, trace, Outbox(outbox_table))}
        self._homes: dict[str, Homes] = {}
        self._orphans: list[str] = []
        """The dead-letter topics that are on the default cluster only because their source was unknown."""
        tables = {DEFAULT_CLUSTER: outbox_table}
        for name, given in further.items():
            _check(name, given)
            outbox = None
            if (table := given.get("outbox_table")) is not None:
                outbox = Outbox(table)
                _check_unshared(name, table, tables)
                tables[name] = table
            api = given.get("api")
            token = given.get("token")
            token_file = given.get("token_file")
            ca = given.get("ca")
            own = replace(config, api=api, token=token, token_file=token_file, ca=ca, cluster=str(name))
            own = replace(own, headers=checked_headers(given.get("headers")))
            self._clients[own.cluster] = Client(own, trace, outbox)
        Clusters.names.update(further)

    def client(self, cluster: str | None) -> Client:
        if (client := self._clients.get(DEFAULT_CLUSTER if cluster is None else cluster)) is None:
            known = ", ".join(self._clients)
            raise ValueError(f"the application has no cluster {cluster!r}, only {known}; add it to App(clusters=...)")
        return client

    def place(self, topic: str, cluster: str | None, also_on: Sequence[str] | None) -> Homes:
        """Returns the homes of a topic. Its first mention decides them, because a send may follow at once."""
        if isinstance(also_on, str):
            raise TypeError(f"also_on must be a list of clusters, such as [{also_on!r}]")
        known = self._homes.get(topic) or self._homes_of_source(topic)
        first = known.first if known and cluster is None else self.client(cluster)
        if also_on is None:
            also_on = known.names if known and known.first is first else ()
        names = dict.fromkeys([first.cluster, *(self.client(name).cluster for name in also_on)])
        homes = Homes(tuple(names), self._clients)
        if len(self._clients) == 1:
            return homes
        if topic not in self._homes:
            if homes.names != (DEFAULT_CLUSTER,):
                self._check_orphans(topic, homes)
            elif cluster is None and not known and topic.endswith(".dead"):
                self._orphans.append(topic)
        placed = self._homes.setdefault(topic, homes)
        if placed.first is not first or set(placed.names) != set(names):
            raise ValueError(
                f"{topic} is already on the cluster {placed}, so it cannot be on {homes}; "
                "give cluster= and also_on= where the application first mentions it, or use another name"
            )
        return placed

    def clients(self) -> tuple[Client, ...]:
        return tuple(self._clients.values())

    def configs(self) -> dict[str, Config]:
        return {name: client.config for name, client in self._clients.items()}

    def declared(self) -> dict[str, Declared]:
        """Returns the declarations of a worker, in which every home of a topic has it."""
        declared = {}
        for cluster, client in self._clients.items():
            schedules = {name: in_project_time_zone(one) for name, one in client.declared.schedules.copy().items()}
            declared[cluster] = Declared(dict(client.declared.topics), schedules)
        for topic, homes in self._homes.copy().items():
            for client in homes.clients()[1:]:
                declared[client.cluster].add_guest(topic, declared[homes.first.cluster])
        return declared

    def _check_orphans(self, topic: str, homes: Homes) -> None:
        for orphan in self._orphans:
            if orphan.removesuffix(".dead").startswith(f"{topic}.") and not self._homes_of_source(orphan):
                raise ValueError(
                    f"{orphan} is already on the cluster {DEFAULT_CLUSTER}, but its source {topic} is on {homes}; "
                    "mention the source first, or give both cluster="
                )

    def _homes_of_source(self, topic: str) -> Homes | None:
        """Returns the homes of TOPIC for the dead-letter topic TOPIC.SUBSCRIPTION.dead."""
        parts = topic.split(".")
        sources = (".".join(parts[:end]) for end in range(len(parts) - 2, 0, -1)) if parts[-1] == "dead" else ()
        return next((self._homes[source] for source in sources if source in self._homes), None)


def _check(name: object, settings: object) -> None:
    if name == DEFAULT_CLUSTER:
        raise ValueError(f"the cluster {DEFAULT_CLUSTER} is the one of App's own arguments; choose another name")
    if not isinstance(name, str) or not re.fullmatch("[a-z][a-z0-9_]{0,63}", name):
        raise ValueError(f"a cluster's name is a-z, then up to 63 of a-z, 0-9 and _, not {name!r}")
    known = ", ".join(sorted(ClusterSettings.__optional_keys__))
    if not isinstance(settings, Mapping):
        raise TypeError(f"the settings of the cluster {name} must be a dict with any of {known}")
    if unknown := settings.keys() - ClusterSettings.__optional_keys__:
        raise TypeError(f"{min(unknown)!r} is not a setting of a cluster, which has {known}")


def _check_unshared(cluster: str, table: str, tables: Mapping[str, str]) -> None:
    for other, known in tables.items():
        # A name without a schema may mean the table in any schema.
        if f".{table}".endswith(f".{known}") or known.endswith(f".{table}"):
            raise ValueError(
                f"the clusters {other} and {cluster} cannot share the outbox table {table}, "
                "because a relay publishes all its rows to one cluster; give each its own"
            )
