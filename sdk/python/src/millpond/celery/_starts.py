"""Records the start of each attempt that must not run twice, as an idempotency key.

The broker counts a release and a lost lease alike, so it cannot say whether an earlier delivery has run.
"""

from datetime import UTC, datetime, timedelta
from typing import Any

from .._app import App
from .._job import Job
from .._topic import Topic
from ._broker import Broker

_TOPIC = "celery.started"
_LIFE = timedelta(days=1)


def declare(app: App, broker: Broker) -> Topic[Any]:
    return app.topic(broker.topic_name(_TOPIC), idempotency_window=_LIFE)


def record(broker: Broker, job: Job[bytes]) -> bool:
    """Returns whether there was a record already. That is also so after a redrive, or if the request was repeated."""
    return broker.queue(broker.topic_name(_TOPIC)).send(b"", idempotency_key=f"{job.id} {job.attempt}").duplicate


def may_have_expired(job: Job[bytes]) -> bool:
    return job.published_at + _LIFE <= datetime.now(UTC)
