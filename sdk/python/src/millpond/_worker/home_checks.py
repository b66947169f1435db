"""Warns of the limits that several homes multiply, and of the schedules that a move has left running."""

import threading
from collections.abc import Iterable, Mapping
from contextlib import closing, suppress
from functools import partial
from urllib.parse import urlencode

from .._config import Config
from .._declaration import Declared
from .._declare import SubscriptionSpec
from .._errors import Error, Refused, Unavailable
from .._http import Transport, log
from .._manage.schedules import name_prefix
from .._pages import list_all
from .threads import Threads

_PER_CLUSTER = ("rate", "rate_per_key", "max_in_flight", "max_in_flight_per_key", "breaker_after")
_RETRY_S = 15.0


def warn_of_limits(specs: Iterable[SubscriptionSpec]) -> None:
    for spec in specs:
        stated = set(spec.settings).union(*(limits.pace for limits in (spec.tasks or {}).values()))
        if spec.topic.also_on and (names := ", ".join(name for name in _PER_CLUSTER if name in stated)):
            log.warning("%s: each of its %d homes applies %s separately", spec, len(spec.topic.homes), names)


def look_for_stray_schedules(
    configs: Mapping[str, Config],
    declared: Mapping[str, Declared],
    specs: Iterable[SubscriptionSpec],
    threads: Threads,
    stop: threading.Event,
) -> None:
    """Asks each cluster, in the background, whether it runs a schedule of a queue that the code has only on others."""
    queues = [spec.topic for spec in specs if spec.tasks is not None]
    schedules = {
        cluster: {(schedule["topic"], name) for name, schedule in one.schedules.items()}
        for cluster, one in declared.items()
    }
    for config in configs.values():
        aliases = {cluster for cluster, other in configs.items() if config.is_same_cluster(other)}
        foreign = set().union(*schedules.values()).difference(*(schedules[cluster] for cluster in aliases))
        topics = {topic for topic, _ in foreign} | {queue.name for queue in queues if aliases.isdisjoint(queue.homes)}
        if topics:
            threads.start("schedules", partial(_look, config, sorted(topics), foreign, stop))


def _look(config: Config, topics: list[str], declared: set[tuple[str, str]], stop: threading.Event) -> None:
    # A worker needs neither the address of a cluster that it does not serve, nor any right there.
    with suppress(Error), closing(Transport(config)) as transport:
        while topics and not stop.is_set():
            try:
                with suppress(Refused):
                    _warn_of_running(transport, config.cluster, topics[-1], declared)
                topics.pop()
            except Unavailable:
                stop.wait(_RETRY_S)


def _warn_of_running(transport: Transport, cluster: str, topic: str, declared: set[tuple[str, str]]) -> None:
    listed = list_all(transport, "/v1/schedules", urlencode({"topic": topic}), retry=False)
    remedy = f"add {cluster} to also_on of the queue {topic}"
    prefix = name_prefix(topic)
    undeclared = []
    for name in (one["name"] for one in listed if not one["paused"]):
        if (topic, name) in declared:
            deletion = f"run `millpond schedule delete {name}` there"
            log.warning("the schedule %s also runs on the cluster %s; %s, or %s", name, cluster, remedy, deletion)
        elif name.startswith(prefix):
            undeclared.append(name.removeprefix(prefix))
    if undeclared:
        problem = f"the queue {topic} has run-time schedules on the cluster {cluster}, which is not its home"
        found = f"{len(undeclared)}, such as {undeclared[0]}"
        log.warning("%s (%s); %s, then remove each and set it again", problem, found, remedy)
