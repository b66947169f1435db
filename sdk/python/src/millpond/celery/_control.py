"""Carries out Celery's remote control commands.

Every command goes to Celery's own workers. Millpond's workers hear none, so the caller's process replies to a ping in
their name. It also stores a revocation in the broker, where it holds for both kinds.
"""

import time
from collections.abc import Iterator
from typing import Any

from celery import platforms, states
from celery.backends.base import DisabledBackend
from celery.utils.functional import maybe_list
from kombu.matcher import match

from .._app import App
from .._clock import now
from .._errors import UNKNOWN_SUBSCRIPTION, UNKNOWN_TOPIC, Error, Refused
from .._http import subscription_path
from .._messages import TASK_HEADER, Content, Fields
from .._tasks.router import SUBSCRIPTION
from . import _commands, _revocations
from ._broker import Broker, Unsupported
from ._bus import Reader
from ._envelope import ID_HEADER, PREFIX_HEADER, REVOKED_TASK

SIGNAL_HEADER = "celery-signal"
"""Says of a revoked job that it was running, and gives the signal that was asked for."""

OWN_WORKER = " in Celery's worker"
"""Ends the name of the library in the registration of such a worker."""

_POLL_S = 0.05
_PING_S = 5.0
_REPLACEMENTS = {
    "active": "`millpond task running` or GET /v1/running",
    "reserved": "`millpond message list QUEUE run --state ready`",
    "scheduled": "`millpond message list QUEUE run --state delayed`",
    "registered": "`millpond task list` or GET /v1/tasks",
    "query_task": "`millpond message find --key ID`",
    "revoked": "`millpond peek celery.revoked`",
    "rate_limit": "`millpond task limit NAME --rate RATE`",
    "time_limit": "the task's time_limit in the code",
    "cancel_consumer": "`millpond subscription pause QUEUE run`",
    "add_consumer": "`millpond subscription resume QUEUE run`, or a worker with -Q",
    **dict.fromkeys(["stats", "active_queues"], "`millpond task workers` or GET /v1/workers"),
    **dict.fromkeys(["shutdown", "pool_restart"], "SIGTERM and your service manager"),
    **dict.fromkeys(["pool_grow", "pool_shrink", "autoscale"], "--concurrency, or more workers"),
}


def execute(app: Any, broker: Broker, command: Fields, message: Fields) -> tuple[list[Fields], Reader | None]:
    """Returns the replies that are known at once, and a reader for the others. `message` is the encoded command."""
    method = command.get("method", "")
    reply = _apply(app, broker, command)
    # Celery sends the last two by itself, when a monitor starts, or a worker that drains another broker.
    may_go_unheard = bool(reply) or method in ("heartbeat", "hello")
    needs_workers = (reply and command.get("ticket")) or not may_go_unheard
    workers = {
        name: is_own for name, is_own in (_workers(broker) if needs_workers else ()) if _is_addressed(name, command)
    }
    if not may_go_unheard and workers and not any(workers.values()):
        replacement = _REPLACEMENTS.get(method, "Millpond's console or `millpond task list`")
        raise Unsupported(f"only Celery's own worker has the command {method!r}; with Millpond's, use {replacement}")
    try:
        reader = _commands.send(broker, command, message)
        silent = [name for name in workers if not workers[name]]
    except Refused as error:
        if error.status != 403 or not may_go_unheard:
            raise
        reader = None
        silent = list(workers)
    return [{name: {"ok": reply}} for name in sorted(silent) if reply], reader


def _apply(app: Any, broker: Broker, command: Fields) -> str | None:
    """Returns the reply to a command that needs no worker."""
    arguments: Fields = command.get("arguments") or {}
    signum = int(platforms.signals.signum(arguments.get("signal") or "TERM")) if arguments.get("terminate") else None
    match method := command.get("method"):
        case "ping":
            return "pong"
        case "revoke" | "terminate":
            if method == "terminate":
                signum = int(platforms.signals.signum(arguments["signal"]))
            ids = [str(id) for id in maybe_list(arguments["task_id"]) or ()]
            _revoke(app, broker, ids, signum)
            return f"tasks {ids} flagged as revoked"
        case "revoke_by_stamped_headers":
            stamps = arguments["headers"]
            stamps = stamps if isinstance(stamps, dict) else dict(stamp.split("=", 1) for stamp in stamps)
            _revocations.add(broker, _revocations.marks_of((), stamps), signum)
            return f"headers {stamps} flagged as revoked" + ("" if signum else ", but not terminated")
    return None


def count_ready(broker: Broker, queue: str) -> int:
    try:
        return broker.queue(broker.topic_name(queue)).counts(SUBSCRIPTION).ready
    except Refused as error:
        if error.code != UNKNOWN_TOPIC:
            raise
        return 0


def count_workers(broker: Broker, queue: str) -> int:
    """Returns 0 for a token that may not list them."""
    if broker.app._client.recording:
        return 0
    try:
        return int(broker.get("/v1/workers", {"topic": broker.topic_name(queue), "limit": 1})["total"])
    except Refused:
        return 0


def purge(app: Any, broker: Broker, queue: str) -> int:
    """Cancels the jobs that are not running, and returns their number."""
    topic = broker.topic_name(queue)
    selection = {"action": "cancel", "filter": [f"{TASK_HEADER}!={broker.prefix}{REVOKED_TASK}"]}
    try:
        action = broker.post(f"{subscription_path(topic, SUBSCRIPTION)}/messages/jobs", selection)
    except Refused as error:
        if error.code == UNKNOWN_SUBSCRIPTION:
            _subscribe(app, broker, topic)
            return purge(app, broker, queue)
        if error.code != UNKNOWN_TOPIC:
            raise
        return 0
    while action["state"] == "running":
        time.sleep(_POLL_S)
        action = broker.get(f"/v1/jobs/{action['job']}")
    if action["state"] != "finished":
        raise Error(f"the purge of {queue} was {action['state']} after {action['changed']} jobs, so others may be left")
    return int(action["changed"])


def _revoke(app: Any, broker: Broker, ids: list[str], signum: int | None) -> None:
    _revocations.add(broker, _revocations.marks_of(ids, {}), signum)
    for id in ids:
        results = [_cancel(app, broker, job, signum) for job in list(_jobs_of(broker, id))]
        if "leased" in results or isinstance(app.backend, DisabledBackend):
            continue
        if app.backend.get_state(id) in (states.PENDING, states.RETRY):
            app.backend.mark_as_revoked(id, "revoked")


def _jobs_of(broker: Broker, id: str) -> Iterator[Fields]:
    """Yields the unfinished jobs, and the cancelled ones, which an earlier call may have failed to announce."""
    query: Fields = {"key": id}
    while True:
        page = broker.get("/v1/messages", query)
        for job in page["messages"]:
            headers = Content(job).headers
            is_ours = (headers.get(ID_HEADER), headers.get(PREFIX_HEADER, "")) == (id, broker.prefix)
            queues = [one for one in job["subscriptions"] if one["subscription"] == SUBSCRIPTION]
            is_finished = any(one["outcome"] not in (None, "cancelled") for one in queues)
            if is_ours and not is_finished and not job["topic"].endswith(f".{SUBSCRIPTION}.dead"):
                yield job
        if page["next"] is None:
            return
        query["from"] = page["next"]


def _cancel(app: Any, broker: Broker, job: Fields, signum: int | None) -> str:
    """Returns the edit's result. A worker announces the revocation, because the job's chord and receivers need that."""
    if not job["subscriptions"]:
        _subscribe(app, broker, job["topic"])
    path = f"{subscription_path(job['topic'], SUBSCRIPTION)}/messages/edit"
    edit = {"action": "cancel", "offsets": [job["offset"]]}
    headers = {TASK_HEADER: broker.prefix + REVOKED_TASK}
    result: str = broker.post(path, edit)["results"][0]["result"]
    # SIGUSR1 only raises SoftTimeLimitExceeded in the job.
    if result == "leased" and signum not in (None, _revocations.SOFT_SIGNAL) and not _is_in_own_worker(broker, job):
        result = broker.post(path, edit | {"running": True})["results"][0]["result"]
        headers[SIGNAL_HEADER] = str(signum)
    place = {"id": job["id"], "subscription": SUBSCRIPTION}
    if result == "changed" or broker.get("/v1/messages/state", place)["state"] == "cancelled":
        broker.queue(job["topic"]).send(Content(job).payload, headers=headers, priority=9, idempotency_key=job["id"])
    return result


def _is_in_own_worker(broker: Broker, job: Fields) -> bool:
    """Such a worker gets the command, and then terminates, announces and cancels the job itself."""
    holder = broker.get(f"{subscription_path(job['topic'], SUBSCRIPTION)}/messages/{job['offset']}/explain")["consumer"]
    return (holder, True) in _workers(broker)


def _subscribe(app: Any, broker: Broker, topic: str) -> None:
    """Creates a queue that no worker has served yet, with the settings that a worker would give it."""
    router = broker.declare_queue(App(), topic.removeprefix(broker.prefix), broker.settings_of(app, topic))
    transport = broker.app._client.transport
    router.spec.with_task_order(transport).declare(transport)


def _workers(broker: Broker) -> Iterator[tuple[str, bool]]:
    """Yields the name of each live worker, and whether it is Celery's own."""
    skip = 0
    deadline = now() + _PING_S
    while workers := broker.get("/v1/workers", {"task": broker.prefix + REVOKED_TASK, "skip": skip}, deadline=deadline)[
        "workers"
    ]:
        yield from ((worker["name"], (worker["library"] or "").endswith(OWN_WORKER)) for worker in workers)
        skip += len(workers)


def _is_addressed(name: str, command: Fields) -> bool:
    if command.get("destination"):
        return name in command["destination"]
    return not command.get("pattern") or bool(match(name, command["pattern"], command.get("matcher")))
