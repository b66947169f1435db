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
    configs: Mapping[str, Config], declared: Mapping[str, Declared], threads: Threads, stop: threading.Event
) -> None:
    """Asks each cluster, in the background, whether it runs a schedule that the code has only on others."""
    schedules = {
        cluster: {(schedule["topic"], name) for name, schedule in one.schedules.items()}
        for cluster, one in declared.items()
    }
    for config in configs.values():
        own = [schedules[cluster] for cluster, other in configs.items() if config.is_same_cluster(other)]
        if foreign := set().union(*schedules.values()).difference(*own):
            threads.start("schedules", partial(_look, config, foreign, stop))


def _look(config: Config, schedules: set[tuple[str, str]], stop: threading.Event) -> None:
    topics = sorted({topic for topic, _ in schedules})
    # A worker needs neither the address of a cluster that it does not serve, nor any right there.
    with suppress(Error), closing(Transport(config)) as transport:
        while topics and not stop.is_set():
            try:
                with suppress(Refused):
                    for one in list_all(transport, "/v1/schedules", urlencode({"topic": topics[-1]}), retry=False):
                        if (one["topic"], one["name"]) in schedules and not one["paused"]:
                            _warn_of_stray(one["name"], one["topic"], config.cluster)
                topics.pop()
            except Unavailable:
                stop.wait(_RETRY_S)


def _warn_of_stray(name: str, topic: str, cluster: str) -> None:
    remedy = f"add {cluster} to also_on of the queue {topic}, or run `millpond schedule delete {name}` there"
    log.warning("the schedule %s also runs on the cluster %s; %s", name, cluster, remedy)
