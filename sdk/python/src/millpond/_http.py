"""Sends requests over pooled connections, and retries them on the next broker until a deadline.

A transport belongs to one process. Any number of its threads may use it at once.
"""

import http.client
import json
import logging
import math
import random
import re
import selectors
import socket
import ssl
import threading
from collections import deque
from contextlib import suppress
from typing import Any, NamedTuple
from urllib.parse import quote

from . import _clock
from ._config import Config, Endpoint, variable
from ._errors import Error, Refused, Unavailable

log = logging.getLogger("millpond")

RESPONSE_TIMEOUT_S = 10.0
_CONNECT_TIMEOUT_S = 3.0
_UPLOAD_BYTES_PER_S = 256 << 10
_IDLE_CONNECTIONS_MAX = 64
_IDLE_S_MAX = 50.0  # The broker closes a connection after 75 s, and many proxies after 60 s.
_PAUSE_S_MIN, _PAUSE_S_MAX, _RETRY_AFTER_S_MAX = 0.02, 1.0, 30.0
_FIRST_WARNING_S, _WARNING_INTERVAL_S = 1.0, 30.0
_LEAVE_INTERVAL_S = 60.0  # The other members may all be out of reach.
_KEEP_ALIVE = {"TCP_KEEPIDLE": 10, "TCP_KEEPINTVL": 2, "TCP_KEEPCNT": 3}
_PAGE_BYTES_MAX, _EXCERPT_CHARS_MAX = 8_192, 200
_MARKUP = re.compile(r"<head>.*?</head>|<[^<>]*>", re.IGNORECASE | re.DOTALL)
_NOT_DONE = (408, 429, 503)
_MAYBE_DONE = (502, 504)
_TLS_BROKEN = (ssl.SSLEOFError, ssl.SSLZeroReturnError, ssl.SSLSyscallError)  # The connection ended in the handshake.

# Unlike epoll, these need no file descriptor of their own.
_Selector = getattr(selectors, "PollSelector", selectors.SelectSelector)


class Response(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    body: bytes
    parsed: Any
    """The body's JSON value, or None."""

    def json(self) -> Any:
        if self.parsed is None:
            raise Refused(f"the response is not from Millpond's HTTP API: {self.excerpt()}", self.status, None)
        return self.parsed

    def excerpt(self) -> str:
        """Returns the start of the body as one line of text, since a proxy's error is usually a page of HTML."""
        page = self.body[:_PAGE_BYTES_MAX].decode(errors="replace")
        line = " ".join(_MARKUP.sub(" ", page).split() or page.split())
        return "".join(filter(str.isprintable, line[:_EXCERPT_CHARS_MAX]))


def topic_path(topic: str) -> str:
    return f"/v1/topics/{quote(topic, safe='')}"


def subscription_path(topic: str, subscription: str) -> str:
    return f"{topic_path(topic)}/subscriptions/{quote(subscription, safe='')}"


class Transport:
    def __init__(self, config: Config) -> None:
        self.config = config
        self.ambiguous_at = -math.inf
        """When a request last failed that may have taken effect."""
        self.succeeded_at = -math.inf
        """When a request last succeeded."""
        self._pools = [_Pool(endpoint, config) for endpoint in config.endpoints()]
        self._current = 0
        self._may_leave_at = -math.inf
        self._token = config.read_token()

    def request(
        self,
        method: str,
        path: str,
        body: bytes | None = None,
        *,
        deadline: float | None = None,
        repeatable: bool = True,
        timeout_s: float = RESPONSE_TIMEOUT_S,
        stop: threading.Event | None = None,
        retry: bool = True,
        retry_tls: bool = True,
        retry_proxy: bool = True,
        expect: str | None = None,
    ) -> Response:
        """Returns a successful response, or raises `Refused` or `Unavailable`.

        Retries end at `deadline`, which is the send timeout from now by default, or when `stop` is set. A request that
        is not `repeatable` is retried only while it cannot have taken effect. `timeout_s` limits each attempt. Without
        `retry_tls`, a refused TLS handshake raises `Error` once every broker has been tried.

        A response that is not the broker's counts as an outage, unless `retry_proxy` is false. A success is the
        broker's if it is JSON, and has the field `expect`.
        """
        now = _clock.now()
        deadline = now + self.config.send_timeout_s if deadline is None else deadline
        warn_at, pause_s, ambiguous = now + _FIRST_WARNING_S, _PAUSE_S_MIN, False
        attempts = 0
        while True:
            index, attempts = self._current, attempts + 1
            try:
                response = self._attempt(index, method, path, body, min(timeout_s, max(deadline - now, 1.0)))
                _check(response, self._pools[index].url, expect, retry_proxy=retry_proxy)
                self.succeeded_at = _clock.now()
                if len(self._pools) > 1 and "millpond-slow-member" in response.headers:
                    self._leave(index)
                return response
            except Refused as error:
                error.ambiguous = ambiguous
                raise
            except _Retriable as failure:
                if isinstance(failure, _TlsRefused) and not retry_tls and attempts >= len(self._pools):
                    raise Error(str(failure.error)) from failure.__cause__
                problem, retry_after_s = failure.error, failure.retry_after_s
            problem.ambiguous = ambiguous = ambiguous or problem.ambiguous
            if problem.status != 429:
                self._current = (index + 1) % len(self._pools)
                # Another member may be able to serve at once.
                retry_after_s = 0.0
            now = _clock.now()
            if ambiguous:
                self.ambiguous_at = now
            if not retry or now >= deadline or (ambiguous and not repeatable):
                raise problem
            if now >= warn_at:
                log.warning("retrying %s %s: %s", method, path.partition("?")[0], problem)
                warn_at = now + _WARNING_INTERVAL_S
            wait_s = min(max(retry_after_s, random.uniform(pause_s / 2, pause_s)), deadline - now)
            if (stop or threading.Event()).wait(wait_s):
                raise problem
            now, pause_s = _clock.now(), min(2 * pause_s, _PAUSE_S_MAX)

    def close(self) -> None:
        """Closes the idle connections. The transport stays usable."""
        for pool in self._pools:
            pool.close()

    def _leave(self, index: int) -> None:
        """Moves on from a member that has given up the leadership because it is slow."""
        if index == self._current and self.succeeded_at >= self._may_leave_at:
            self._current, self._may_leave_at = (index + 1) % len(self._pools), self.succeeded_at + _LEAVE_INTERVAL_S

    def _attempt(self, index: int, method: str, path: str, body: bytes | None, timeout_s: float) -> Response:
        pool, token = self._pools[index], self._token
        response = pool.exchange(method, path, body, token, timeout_s)
        if response.status == 401 and (renewed := self._reread_token()) != token:
            response = pool.exchange(method, path, body, renewed, timeout_s)
        return response

    def _reread_token(self) -> str | None:
        with suppress(Error):
            self._token = self.config.read_token()
        return self._token


def _check(response: Response, url: str, expect: str | None, *, retry_proxy: bool) -> None:
    """Raises `Refused` or `_Retriable`, unless `response` is a success."""
    status, fields = response.status, response.parsed if isinstance(response.parsed, dict) else {}
    if 200 <= status < 300 and (not retry_proxy or (expect in fields if expect else response.parsed is not None)):
        return
    is_temporary, may_be_done = status in _NOT_DONE + _MAYBE_DONE, status in _MAYBE_DONE
    match fields:
        case {"code": int(), "class": str(), "message": str(message)}:
            code, retry_after_ms = fields["code"], fields.get("retry_after_ms") or 0
        case _:
            message = f"the response of {url} is not from Millpond's HTTP API: status {status}: {response.excerpt()}"
            code, retry_after_ms = None, 0
            # The same body would be too large again.
            is_temporary = is_temporary or (retry_proxy and status != 413)
            may_be_done = not 300 <= status < 500
    if not is_temporary:
        if '"delay"' in message and message.endswith("the limit is 30d"):
            message += "; for up to 366 days, upgrade the broker to Millpond 0.3.0 or later"
        if '"coalesce_key"' in message and "not known" in message:
            message += "; for coalesce_key and debounce, upgrade the broker to Millpond 0.3.0 or later"
        raise Refused(message, status, code)
    error = Unavailable(message, status, code)
    error.ambiguous = may_be_done
    raise _Retriable(error, min(retry_after_ms / 1000, _RETRY_AFTER_S_MAX))


def _parse(body: bytes) -> Any:
    try:
        return json.loads(body)
    except ValueError:
        return None


def _keep_alive(connection: socket.socket) -> None:
    """Makes a long wait end soon after the broker's host has vanished."""
    with suppress(AttributeError, OSError):
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in _KEEP_ALIVE.items():
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


class _Retriable(Exception):
    def __init__(self, error: Unavailable, retry_after_s: float = 0.0) -> None:
        self.error = error
        self.retry_after_s = retry_after_s


class _TlsRefused(_Retriable):
    """The certificate is not trusted, or the other side does not speak TLS."""


class _Pool:
    """The connections to one broker. It uses only atomic operations, so it needs no lock."""

    def __init__(self, endpoint: Endpoint, config: Config) -> None:
        self.url = endpoint.url
        self._endpoint = endpoint
        self._ca_file, self._ca_variable = config.ca_file(), variable(config.cluster, "CA")
        self._idle: deque[tuple[http.client.HTTPConnection, float]] = deque()
        self._tls = self._load_tls() if endpoint.is_tls else None

    def __del__(self) -> None:
        self.close()

    def exchange(self, method: str, path: str, body: bytes | None, token: str | None, timeout_s: float) -> Response:
        headers = {"Content-Type": "application/json"}
        if token:
            headers["Authorization"] = f"Bearer {token}"
        connection = self._reuse() or self._connect(min(timeout_s, _CONNECT_TIMEOUT_S))
        is_reusable = False
        try:
            connection.sock.settimeout(timeout_s + len(body or b"") / _UPLOAD_BYTES_PER_S)
            # The broker may refuse a request and close the connection without reading the whole body.
            with suppress(BrokenPipeError, ConnectionResetError, ssl.SSLEOFError):
                connection.request(method, self._endpoint.prefix + path, body, headers)
            received = connection.getresponse()
            content = received.read()
            response = Response(received.status, received.headers, content, _parse(content))
            is_reusable = not received.will_close
            return response
        except http.client.InvalidURL:
            raise
        except (OSError, http.client.HTTPException) as cause:
            error = Unavailable(f"no response from {self.url}: {cause!r}")
            error.ambiguous = True
            # The idle connections probably lead to the same dead process.
            self.close()
            raise _Retriable(error) from cause
        finally:
            if is_reusable and len(self._idle) < _IDLE_CONNECTIONS_MAX:
                self._idle.append((connection, _clock.now()))
            else:
                connection.close()

    def close(self) -> None:
        with suppress(IndexError):
            while True:
                self._idle.pop()[0].close()

    def _reuse(self) -> http.client.HTTPConnection | None:
        while True:
            try:
                connection, since = self._idle.pop()
            except IndexError:
                return None
            # An idle connection becomes readable when the other side closes it.
            with _Selector() as selector:
                selector.register(connection.sock, selectors.EVENT_READ)
                if _clock.now() - since < _IDLE_S_MAX and not selector.select(0):
                    return connection
            connection.close()

    def _connect(self, timeout_s: float) -> http.client.HTTPConnection:
        host, port = self._endpoint.host, self._endpoint.port
        if self._tls is None:
            connection = http.client.HTTPConnection(host, port, timeout=timeout_s)
        else:
            connection = http.client.HTTPSConnection(host, port, timeout=timeout_s, context=self._tls)
        try:
            connection.connect()
        except OSError as cause:
            connection.close()
            problem = f"cannot connect to {self.url}: {cause}"
            if isinstance(cause, ssl.SSLCertVerificationError):
                problem += f"; set {self._ca_variable} to the certificate of the broker's CA"
                # The file may have gained a new CA since it was read.
                with suppress(Error):
                    self._tls = self._load_tls()
            is_refused = isinstance(cause, ssl.SSLError) and not isinstance(cause, _TLS_BROKEN)
            raise (_TlsRefused if is_refused else _Retriable)(Unavailable(problem)) from cause
        _keep_alive(connection.sock)
        return connection

    def _load_tls(self) -> ssl.SSLContext:
        try:
            return ssl.create_default_context(cafile=self._ca_file)
        except OSError as error:
            raise Error(f"cannot read the CA file {self._ca_file}: {error}") from error
