"""Turns Celery's broker URL and transport options into a client. All connections with the same ones share it."""

import re
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import Any, ClassVar
from urllib.parse import unquote, urlencode, urlsplit

from celery import _state

from .._app import App
from .._codec import to_json
from .._errors import Error
from .._http import log
from .._messages import Fields
from .._tasks.router import Router
from .._topic import Topic

SCHEMES = {"millpond": "http", "millponds": "https"}
_CLIENT_OPTIONS = ("token_file", "ca", "send_timeout", "fail_fast")
OPTIONS = (*_CLIENT_OPTIONS, "priorities", "queues", "rerun_lost_jobs")
"""The keys of `broker_transport_options`."""

# Celery fails a job that cannot store its result or send its successor, so a worker waits longer than a web server.
_PATIENCE = {"send_timeout": 600, "fail_fast": False}
_PORT = 7480
_BROKERS_MAX = 32
_TOPICS_MAX = 1_000
_URL_FORM = "millpond://[:TOKEN@]HOST[:PORT][/PREFIX], or millponds:// for TLS"


class Unsupported(Error):
    """The application has used a feature of Celery that Millpond lacks. The text names the replacement."""


class Broker:
    overrides: ClassVar[Fields] = {}
    """The options that hold in this process, whatever the application says."""

    def __init__(self, urls: Sequence[str], options: Mapping[str, Any]) -> None:
        self.urls = list(urls)
        self.options = dict(options)
        members = [_parse(url) for url in urls]
        _, token, prefix = members[0]
        self.prefix = f"{_as_name(prefix)}." if prefix else ""
        self.arguments = {"api": [api for api, _, _ in members if api] or None, "token": token, **options}
        self.app = App(**self.arguments)
        self.queue = lru_cache(_TOPICS_MAX)(self._queue)
        self._names_of_topic: Callable[[str], set[str]] = lru_cache(_TOPICS_MAX)(lambda _: set())

    @classmethod
    def at(cls, urls: Sequence[str], options: Mapping[str, Any]) -> "Broker":
        given = {**options, **cls.overrides}
        return _shared(tuple(urls), tuple((name, given[name]) for name in _CLIENT_OPTIONS if name in given))

    @classmethod
    def of_worker(cls, app: Any) -> "Broker":
        """Returns the broker from which `app` reads, and gives this process a worker's timeouts."""
        cls.overrides = _PATIENCE
        return cls.at(urls_in(app.conf.broker_read_url), app.conf.broker_transport_options)

    def topic_name(self, queue: str) -> str:
        return self.prefix + _as_name(queue)

    def topic_of_queue(self, queue: str) -> str:
        """Is `topic_name`, with a warning the first time that this process uses one topic for two queues."""
        names = self._names_of_topic(topic := self.topic_name(queue))
        if len(names) < 2 and queue not in names:
            names.add(queue)
            if len(names) == 2:
                log.warning(
                    "the queues %r and %r are one topic, %s, so they share jobs and workers", *sorted(names), topic
                )
        return topic

    def settings_of(self, app: Any, topic: str) -> Fields:
        """Returns a topic's part of the transport option `queues`."""
        stated = app.conf.broker_transport_options.get("queues", {})
        return next((one for name, one in stated.items() if self.topic_name(name) == topic), {})

    def declare_queue(self, app: App, queue: str, settings: Fields) -> Router:
        """Adds a queue to `app`. A new one starts jobs in the order of their sends, as on Celery's other brokers."""
        router = app.queue(self.topic_name(queue), **{"priorities": settings.get("order") != "key", **settings})._router
        router.initial_task_order = "sent"
        return router

    def get(self, path: str, query: Fields | None = None, **limits: Any) -> Any:
        target = f"{path}?{urlencode(query)}" if query else path
        return self.app._client.transport.request("GET", target, **limits).json()

    def post(self, path: str, body: object, **limits: Any) -> Any:
        """Makes a request that is safe to repeat."""
        return self.app._client.transport.request("POST", path, to_json(body), **limits).json()

    def _queue(self, topic: str) -> Topic[bytes]:
        return self.app.topic(topic, bytes)


def urls_in(setting: str | Sequence[str] | None) -> list[str]:
    """Returns the URLs of a setting of Celery, or none if it names another kind of broker."""
    urls = [url.strip() for url in (setting.split(";") if isinstance(setting, str) else setting or ()) if url.strip()]
    return urls if urls and urls[0].partition("://")[0] in SCHEMES else []


def application_of(urls: Sequence[str]) -> Any:
    """Returns the Celery application that sends to these URLs. Kombu does not tell a transport."""
    current = _state.get_current_app()
    configured = (app for app in (current, *_state._get_active_apps()) if app.configured)
    return next((app for app in configured if urls[0] in urls_in(app.conf.broker_write_url)), current)


def without_tokens(app: Any, body: bytes) -> bytes:
    """Hides the tokens in the application's URLs. It keeps their lengths, which a binary format needs."""
    for setting in ("broker_url", "broker_read_url", "broker_write_url", "result_backend"):
        given = getattr(app.conf, setting)
        for url in urls_in(given) if isinstance(given, str | list | tuple) else ():
            if token := urlsplit(url).password:
                for form in (token.encode(), unquote(token).encode()):
                    body = body.replace(form, b"*" * len(form))
    return body


@lru_cache(_BROKERS_MAX)
def _shared(urls: tuple[str, ...], options: tuple[tuple[str, Any], ...]) -> Broker:
    return Broker(urls, dict(options))


def _parse(url: str) -> tuple[str | None, str | None, str]:
    """Returns the address of the API, the token and the prefix. Its errors do not quote the URL, which is a secret."""
    try:
        parts = urlsplit(url)
        scheme = SCHEMES[parts.scheme]
        host = parts.hostname
        port = parts.port
    except (KeyError, ValueError):
        raise Error(f"the broker's URL must have the form {_URL_FORM}") from None
    if parts.query or parts.fragment or parts.username or (not host and (port or scheme == "https")):
        raise Error(f"the broker's URL must have the form {_URL_FORM}; options go into broker_transport_options")
    api = host and f"{scheme}://{f'[{host}]' if ':' in host else host}:{port or _PORT}"
    return api, unquote(parts.password or "") or None, unquote(parts.path).strip("/")


def _as_name(text: str) -> str:
    return re.sub(r"[^A-Za-z0-9_.-]", "_", text)
