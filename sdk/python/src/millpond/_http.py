"""Sends requests over pooled connections, and retries them on the next broker until a deadline.

A transport belongs to one process. Any number of its threads may use it at once.
"""

import json
import logging
import math
import random
import re
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any, NamedTuple
from urllib.parse import quote

from . import _clock
from ._config import Config
from ._connection import Patience
from ._errors import MALFORMED, UPGRADE, Error, Refused, Unavailable
from ._members import Member, Members, is_tls_refusal

log = logging.getLogger("millpond")

RESPONSE_TIMEOUT_S = 10.0
_UNKNOWN_TO_BROKER = re.compile(r'^there is no such route|" .*is not known(;| here)')
_CALLS_MAX = 32
_SILENCE_S_MIN = 2.5  # A shorter timeout does not show that a member has frozen.
_ROUTE_RETRY_S = 60.0
_PAUSE_S_MIN = 0.02
_PAUSE_S_MAX = 1.0
_RETRY_AFTER_S_MAX = 30.0
_FIRST_WARNING_S = 1.0
_WARNING_INTERVAL_S = 30.0
_PAGE_BYTES_MAX = 8_192
_EXCERPT_CHARS_MAX = 200
_MARKUP = re.compile(r"<head>.*?</head>|<[^<>]*>", re.IGNORECASE | re.DOTALL)
_NOT_DONE = (408, 429, 503)
_MAYBE_DONE = (502, 504)
_RECOVERING = 2
_DRAINING = 3


class Response(NamedTuple):
    status: int
    headers: Mapping[str, str]
    """The names are in lower case."""
    body: bytes
    parsed: Any
    """The body's JSON value, or None."""

    def json(self) -> Any:
        if self.parsed is None:
            raise Refused(f"the response is not from Millpond's HTTP API: {self.excerpt()}", self.status, None)
        return self.parsed

    def excerpt(self) -> str:
        """Returns a redirect's target, or the start of the body as one line. A proxy's error is usually HTML."""
        if 300 <= self.status < 400 and (location := self.headers.get("location")):
            remedy = "give the broker's own URL in api, or a gateway's credentials in headers"
            return f"it redirects to {_shown(location)}; {remedy}"
        page = self.body[:_PAGE_BYTES_MAX].decode(errors="replace")
        return _shown(" ".join(_MARKUP.sub(" ", page).split() or page.split()))


@lru_cache(maxsize=1_024)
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
        self._members = Members(config)
        self._calls = threading.Semaphore(_CALLS_MAX)
        self._token = config.read_token()
        if config.ignores_ca():
            _warn_of_unused_ca(config.cluster)

    def request(
        self,
        method: str,
        path: str,
        body: bytes | Callable[[], bytes] | None = None,
        *,
        deadline: float | None = None,
        repeatable: bool = True,
        timeout_s: float = RESPONSE_TIMEOUT_S,
        stop: threading.Event | None = None,
        retry: bool = True,
        retry_tls: bool = True,
        retry_proxy: bool = True,
        expect: str | None = None,
        reserved: bool = False,
    ) -> Response:
        """Returns a successful response, or raises `Refused` or `Unavailable`.

        Retries end at `deadline`, which is the send timeout from now by default, or when `stop` is set. A request that
        is not `repeatable` is retried only while it cannot have taken effect. `timeout_s` limits each attempt. Without
        `retry_tls`, a refused TLS handshake raises `Error` once every broker has been tried.

        A response that is not the broker's counts as an outage, unless `retry_proxy` is false. A success is the
        broker's if it is JSON, and has the field `expect`. A `body` that is a function is called for each attempt.

        An attempt waits while `_CALLS_MAX` others are in flight. A caller that limits its own requests passes
        `reserved`, and those neither wait nor count.
        """
        now = _clock.now()
        deadline = now + self.config.send_timeout_s if deadline is None else deadline
        backoff = Backoff(now)
        ambiguous = False
        attempts = 0
        while True:
            if not reserved:
                now = self._wait_for_turn(deadline if retry else min(deadline, now + timeout_s), ambiguous)
            try:
                member = self._members.current
                attempts += 1
                limit_s = min(timeout_s, max(deadline - now, 1.0))
                response = self._attempt(member, method, path, body() if callable(body) else body, limit_s, repeatable)
                _check(response, member.url, expect, retry_proxy=retry_proxy)
                self.succeeded_at = _clock.now()
                if "millpond-slow-member" in response.headers:
                    self._members.leave_slow(member)
                return response
            except Refused as error:
                error.ambiguous = ambiguous
                raise
            except Unavailable as error:
                if not retry_tls and is_tls_refusal(error) and attempts >= len(self._members.all):
                    raise Error(str(error)) from error.__cause__
                problem = error
            finally:
                if not reserved:
                    self._calls.release()
            self._note_failure(member, problem, limit_s)
            problem.ambiguous = ambiguous = ambiguous or problem.ambiguous
            now = _clock.now()
            if ambiguous:
                self.ambiguous_at = now
            if not retry or now >= deadline or (ambiguous and not repeatable):
                raise problem
            backoff.warn(method, path, problem)
            if (stop or threading.Event()).wait(min(backoff.pause_s(problem), deadline - now)):
                raise problem
            now = _clock.now()

    def change(self, method: str, path: str, body: bytes | None = None, *, expect: str | None = None) -> Response:
        """Makes a change that a later one may reverse, such as a pause.

        A frozen member applies its copy when it thaws, so the request is never repeated after a lost response. A read
        goes first, and finds a member that responds.
        """
        try:
            self.request("GET", "/v1/whoami", expect="allow")
        except (Refused, Unavailable) as error:
            error.ambiguous = False
            raise
        return self.request(method, path, body, repeatable=False, expect=expect)

    def close(self) -> None:
        """Closes the idle connections. The transport stays usable."""
        for member in self._members.all:
            member.close()

    def _note_failure(self, member: Member, problem: Unavailable, timeout_s: float) -> None:
        if problem.status != 429:
            self._members.leave(member)
        # Behind one address, only a new connection can reach another member. A broker that is merely busy keeps them.
        if problem.code in (_RECOVERING, _DRAINING) or (problem.ambiguous and problem.code is not None):
            member.reconnect()
        elif problem.ambiguous and isinstance(problem.__cause__, TimeoutError) and timeout_s >= _SILENCE_S_MIN:
            self._members.note_silence(member)

    def _wait_for_turn(self, deadline: float, ambiguous: bool) -> float:
        """Takes one of `_calls`, and returns the time."""
        if not self._calls.acquire(timeout=None if deadline == math.inf else max(deadline - _clock.now(), 1.0)):
            error = Unavailable(f"{_CALLS_MAX} other requests are still waiting for {self._members.current.url}")
            error.ambiguous = ambiguous
            raise error
        return _clock.now()

    def _attempt(
        self, member: Member, method: str, path: str, body: bytes | None, timeout_s: float, repeatable: bool
    ) -> Response:
        token = self._token
        is_long_poll = timeout_s > RESPONSE_TIMEOUT_S
        check = self._members.watch(member, token, is_long_poll=is_long_poll, may_abandon=repeatable)
        patience = Patience(timeout_s, check)
        received = member.exchange(method, path, body, token, patience)
        if received.status == 401 and (renewed := self._reread_token()) != token:
            received = member.exchange(method, path, body, renewed, patience)
        return Response(received.status, received.headers, received.body, _parse(received.body))

    def _reread_token(self) -> str | None:
        with suppress(Error):
            self._token = self.config.read_token()
        return self._token


class Backoff:
    """The pauses and the warnings between the attempts of one request."""

    __slots__ = ("_pause_s", "_warn_at")

    def __init__(self, started_at: float) -> None:
        self._pause_s = _PAUSE_S_MIN
        self._warn_at = started_at + _FIRST_WARNING_S

    def pause_s(self, problem: Unavailable) -> float:
        pause_s = self._pause_s
        self._pause_s = min(2 * self._pause_s, _PAUSE_S_MAX)
        return max(problem._retry_after_s, random.uniform(pause_s / 2, pause_s))

    def warn(self, method: str, path: str, problem: Unavailable) -> None:
        if _clock.now() >= self._warn_at:
            self._warn_at = _clock.now() + _WARNING_INTERVAL_S
            log.warning("retrying %s %s: %s", method, path.partition("?")[0], problem)


class SharedRoute:
    """A route that does the work of several requests, and that a proxy may refuse."""

    def __init__(self, transport: Transport, path: str, expect: str) -> None:
        self._transport = transport
        self._path = path
        self._expect = expect
        self._retry_at = -math.inf

    @property
    def is_usable(self) -> bool:
        return _clock.now() >= self._retry_at

    def post(self, body: bytes, deadline: float, timeout_s: float = RESPONSE_TIMEOUT_S) -> Any:
        """Makes one attempt, and returns the expected field. After `Refused`, send the parts one by one."""
        options: dict[str, Any] = {"retry": False, "reserved": True, "expect": self._expect}
        try:
            response = self._transport.request(
                "POST", self._path, body, deadline=deadline, timeout_s=timeout_s, **options
            )
        except (Refused, Unavailable) as error:
            if error.status in (404, 405, 413) or may_concern_body(error):
                self._retry_at = _clock.now() + _ROUTE_RETRY_S
            raise
        return response.parsed[self._expect]


def may_concern_body(error: Refused | Unavailable) -> bool:
    """Returns whether a proxy may have refused a request for its content."""
    return error.code is None and error.status not in (None, *_NOT_DONE, *_MAYBE_DONE)


def error_of_part(part: dict[str, Any]) -> Refused | Unavailable:
    """Returns the exception for the broker's `status` and `error`, of a request or of its part of a shared one."""
    status = part["status"]
    message = part["error"]["message"]
    code = part["error"]["code"]
    if status not in _NOT_DONE + _MAYBE_DONE:
        # A broker that is new enough knows every route and field that the library uses.
        is_too_old = code == MALFORMED and _UNKNOWN_TO_BROKER.search(message)
        return Refused(f"{message}; {UPGRADE}" if is_too_old else message, status, code)
    error = Unavailable(message, status, code)
    error.ambiguous = status in _MAYBE_DONE
    # After any other status, another member may be able to serve at once.
    if status == 429:
        error._retry_after_s = min((part["error"].get("retry_after_ms") or 0) / 1000, _RETRY_AFTER_S_MAX)
    return error


def _check(response: Response, url: str, expect: str | None, *, retry_proxy: bool) -> None:
    """Raises `Refused` or `Unavailable`, unless `response` is a success."""
    status = response.status
    fields = response.parsed if isinstance(response.parsed, dict) else {}
    if 200 <= status < 300 and (not retry_proxy or (expect in fields if expect else response.parsed is not None)):
        return
    match fields:
        case {"code": int(), "class": str(), "message": str()}:
            raise error_of_part({"status": status, "error": fields})
    message = f"the response of {url} is not from Millpond's HTTP API: status {status}: {response.excerpt()}"
    # The same body would be too large again.
    if status not in _NOT_DONE + _MAYBE_DONE and (not retry_proxy or status == 413):
        raise Refused(message, status, None)
    error = Unavailable(message, status, None)
    error.ambiguous = not 300 <= status < 500
    raise error


def _shown(text: str) -> str:
    return "".join(filter(str.isprintable, text[:_EXCERPT_CHARS_MAX]))


def _parse(body: bytes) -> Any:
    try:
        return json.loads(body.decode())
    except ValueError:
        return None


@lru_cache
def _warn_of_unused_ca(cluster: str) -> None:
    """Warns once in each process."""
    log.warning("ca has no effect, because no URL of the cluster %s starts with https", cluster)
