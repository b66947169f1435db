"""Records the start of each attempt that must not run twice, as a message with an idempotency key.

The broker counts a release and a lost lease alike, so it cannot say whether an earlier delivery has run. In doubt, a
record counts as such a run.
"""

import secrets
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple

from .._app import App
from .._errors import Error
from .._http import log, topic_path
from .._job import Job
from .._messages import read_bytes
from .._topic import Topic
from . import _bus
from ._broker import Broker

_TOPIC = "celery.started"
_WITHDRAWN = "withdrawn "
_BATCH_MAX = 500
_LIFE = timedelta(days=1)
_UNKNOWN_TIME = datetime.max.replace(tzinfo=UTC)


def declare(app: App, broker: Broker) -> Topic[Any]:
    return app.topic(broker.topic_name(_TOPIC), idempotency_window=_LIFE, ttl=_LIFE, retention=_LIFE)


class Start(NamedTuple):
    key: str
    other_at: datetime | None
    """The time at which another call has made the record, or None if this one has."""


def record(broker: Broker, job: Job[bytes], after: str = "") -> Start:
    """Makes the attempt's record, unless it has one that is not withdrawn.

    `after` is the time of the job's last outcome, if it has returned since. Each has its own records.
    """
    topic = broker.topic_name(_TOPIC)
    nonce = secrets.token_hex(8).encode()
    key = f"{job.id} {job.attempt} {after}".rstrip()
    while (sent := broker.queue(topic).send(nonce, idempotency_key=key)).duplicate and _is_withdrawn(broker, key):
        key = f"{job.id} follows {sent.offset}"
    if not sent.duplicate:
        return Start(key, None)
    # A request that is resent after a lost response finds its own record.
    found = broker.get(f"{topic_path(topic)}/messages", {"from": sent.offset, "limit": 1})["messages"]
    if not found or found[0]["offset"] != sent.offset or found[0].get("damaged"):
        return Start(key, _UNKNOWN_TIME)
    is_own = read_bytes(found[0], "payload") == nonce
    return Start(key, None if is_own else datetime.fromisoformat(found[0]["published_at"]))


def withdraw(broker: Broker, keys: Sequence[str]) -> None:
    """Takes back the records of jobs that their worker returns without having started them."""
    try:
        for start in range(0, len(keys), _BATCH_MAX):
            batch = keys[start : start + _BATCH_MAX]
            _bus.store(broker, _TOPIC, [{"payload": "", "idempotency_key": _WITHDRAWN + key} for key in batch])
    except Error as error:
        log.warning("cannot record that %d jobs have not started, so they may fail as lost: %s", len(keys), error)


def may_have_expired(job: Job[bytes]) -> bool:
    return job.published_at + _LIFE <= datetime.now(UTC)


def _is_withdrawn(broker: Broker, key: str) -> bool:
    sought = {"topic": broker.topic_name(_TOPIC), "idempotency_key": _WITHDRAWN + key}
    [result] = broker.post("/v1/messages/state", {"messages": [sought]})["results"]
    return "error" not in result and result["message"]["offset"] is not None
