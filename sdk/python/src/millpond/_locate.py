"""Finds the cluster that has a job.

A job is unknown only if every home of its topic has denied having it. The other clusters are asked for an ID too,
because the topic may have moved, but they cannot make a lookup fail.
"""

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from functools import partial
from typing import TypeAlias, TypeVar

from ._background import submit, succeeded_at
from ._client import Client
from ._clock import now
from ._crew import NoThread, blocks_greenlets
from ._errors import Error, Unavailable
from ._messages import Fields
from ._steps import Steps, block

T = TypeVar("T")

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
            return block(search_id(homes, candidates, has_job, options))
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


def search_key(homes: Sequence[Client], has_job: HasJob, options: Fields) -> Steps[Client | None]:
    """Is `locate_key` as steps."""
    for home in homes:
        if len(homes) == 1 or (yield from call_on(home, partial(has_job, home, options), options["deadline"])):
            return home
    return None


def search_id(
    homes: Sequence[Client], candidates: Sequence[Client], has_job: HasJob, options: Fields
) -> Steps[Client | None]:
    """Is `locate_id` as steps."""
    stop = threading.Event()
    calls = dict[Client, Future[bool]]()
    deadline = options.get("deadline") or now() + homes[0].config.send_timeout_s

    def ask(clients: Sequence[Client], limits: Fields) -> None:
        for client in clients:
            calls[client] = submit(client, partial(has_job, client, options | limits | {"stop": stop}))

    try:
        ask(homes, {"deadline": deadline})
        head_start_end = now() + _HEAD_START_S
        if found := (yield from _first_hit(calls, homes, lambda _: head_start_end)):
            return found
        others = [one for one in candidates if one not in homes]
        others_end = now() + _OTHERS_TIMEOUT_S
        ask(others, {"deadline": None, "timeout_s": _OTHERS_TIMEOUT_S, "retry": False})
        for awaited, until in ((homes, deadline + _OVERRUN_S), (others, others_end)):
            if found := (yield from _first_hit(calls, awaited, partial(_extended, until))):
                return found
        for home in homes:
            if not calls[home].done():
                raise _silence(home)
            if calls[home].result():
                return home
        return None
    finally:
        stop.set()
        for call in calls.values():
            call.cancel()


def call_on(client: Client, call: Callable[[], T], deadline: float) -> Steps[T]:
    """Runs `call` on one of the cluster's threads."""
    future = submit(client, call)
    try:
        while not future.done():
            if now() >= (until := _extended(deadline + _OVERRUN_S, client)):
                raise _silence(client)
            yield future, until
        return future.result()
    finally:
        future.cancel()


def _first_hit(
    calls: dict[Client, Future[bool]], awaited: Sequence[Client], until: Callable[[Client], float]
) -> Steps[Client | None]:
    """Returns any cluster that has the job, or None once the `awaited` ones have responded or their time has passed."""
    while True:
        pending = {client: call for client, call in calls.items() if not call.done()}
        for client, call in calls.items():
            if client not in pending and not call.exception() and call.result():
                return client
        ends = [until(client) for client in awaited if client in pending]
        if not ends or now() >= max(ends):
            return None
        changed = Future[object]()
        for call in pending.values():
            call.add_done_callback(partial(_set_once, changed))
        yield changed, max(ends)


def _extended(until: float, client: Client) -> float:
    """Gives a call more time while its cluster responds to those before it."""
    return max(until, succeeded_at(client) + _OTHERS_TIMEOUT_S)


def _set_once(future: Future[object], result: object) -> None:
    with suppress(InvalidStateError):
        future.set_result(result)


def _silence(client: Client) -> Unavailable:
    return Unavailable(f"the cluster {client.cluster} has not said in time whether it has the job")
