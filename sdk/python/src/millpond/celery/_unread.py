"""Declares the topics that are read directly, such as those of results. Each has a retention and an equal TTL."""

from typing import Any

from .._app import App
from .._handler import Handler
from .._topic import Topic

SUBSCRIPTION = "keep"
HEADER = "celery-never"


def keep_unread(app: App, topic: Topic[Any], *, must_finish: bool = False) -> None:
    """Has the worker create it. With `must_finish`, a subscription's filter finishes each message at once."""
    description = "Finishes each message at once. Celery reads them within the topic's retention."
    topic.handler(SUBSCRIPTION, filter=[HEADER], drop_expired=True, description=description)(lambda job: None)
    handler = app._handlers[-1]
    assert isinstance(handler, Handler), "it was added above"
    handler.spec = handler.spec._replace(needs_only_topic=not must_finish)
