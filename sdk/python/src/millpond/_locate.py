"""Finds the cluster that has a job.

A job is unknown only if every home of its topic has denied having it. The other clusters are asked for an ID too,
because the topic may have moved, but they cannot make a lookup fail.
"""

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import suppress
from functools import partial
from typing import TypeAlias

from ._background import submit
from ._client import Client
from ._clock import now
from ._crew import NoThread, blocks_greenlets
from ._errors import Error, Unavailable
from ._messages import Fields

HasJob: TypeAlias = Callable[[Client, Fields], bool]
"""Asks one cluster, with these options for the request."""

# A healthy home responds within this time, and its jobs then cost the other clusters nothing.
_HEAD_START_S = 0.2
_OTHERS_TIMEOUT_S = 3.0
# A request that is in flight at its deadline may take this much longer.
_OVERRUN_S = 2.0


def locate_key(homes: Sequence[Client], has_job: HasJob, options: Fields) -> Client | None:
    """Returns the first home that has the key, since each may have a job with it."""
    return homes[0] if len(homes) == 1 else next((home for home in homes if has_job(home, options)), None)


def locate_id(homes: Sequence[Client], candidates: Sequence[Client], has_job: HasJob, options: Fields) -> Client | None:
    """Returns as soon as any cluster has the job."""
    if not blocks_greenlets():
        with suppress(NoThread):
            return _at_once(homes, candidates, has_job, options)
    return _in_turn(homes, candidates, has_job, options)


def _in_turn(homes: Sequence[Client], candidates: Sequence[Client], has_job: HasJob, options: Fields) -> Client | None:
    asked = list(dict.fromkeys([*homes, *candidates]))
    failures: dict[Client, Exception] = {}
    # The first round does not retry, so that a cluster that is down does not hide the jobs of the others.
    for limits in (options | {"retry": False, "timeout_s": _OTHERS_TIMEOUT_S}, options):
        failures.clear()
        for client in asked:
            try:
                if has_job(client, limits):
                    return client
            except (Error, ValueError) as error:
                failures[client] = error
        asked = [home for home in homes if home in failures]
    if asked:
        raise failures[asked[0]]
    return None


def _at_once(homes: Sequence[Client], candidates: Sequence[Client], has_job: HasJob, options: Fields) -> Client | None:
    stop, calls = threading.Event(), dict[Client, Future[bool]]()
    deadline = options.get("deadline") or now() + homes[0].config.send_timeout_s

    def ask(clients: Sequence[Client], limits: Fields) -> None:
        for client in clients:
            calls[client] = submit(client, partial(has_job, client, options | limits | {"stop": stop}))

    try:
        ask(homes, {"deadline": deadline})
        if found := _first_hit(calls, homes, now() + _HEAD_START_S):
            return found
        others, others_end = [one for one in candidates if one not in homes], now() + _OTHERS_TIMEOUT_S
        ask(others, {"deadline": others_end, "retry": False})
        if found := _first_hit(calls, homes, deadline + _OVERRUN_S) or _first_hit(calls, others, others_end):
            return found
        for home in homes:
            if not calls[home].done():
                raise Unavailable(f"the cluster {home.cluster} has not said in time whether it has the job")
            if calls[home].result():
                return home
        return None
    finally:
        stop.set()
        for call in calls.values():
            call.cancel()


def _first_hit(calls: dict[Client, Future[bool]], awaited: Sequence[Client], until: float) -> Client | None:
    """Returns any cluster that has the job, or None once the `awaited` ones have responded or the time has passed."""
    while True:
        pending = {client: call for client, call in calls.items() if not call.done()}
        for client, call in calls.items():
            if client not in pending and not call.exception() and call.result():
                return client
        if pending.keys().isdisjoint(awaited) or now() >= until:
            return None
        wait(pending.values(), max(until - now(), 0), FIRST_COMPLETED)
