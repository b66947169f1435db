"""Keeps connections to each broker of a cluster, and chooses the one that gets the requests.

A frozen member closes no connection, and a shorter timeout would also end slow uploads and long polls. So a request
that makes no progress starts a probe, and its member is left only if it fails a probe that another one answers.
"""

import errno
import math
import ssl
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from http.client import HTTPException

from ._clock import now, wall_time
from ._config import Config, Endpoint, variable
from ._connection import Connection, Patience, is_interruption
from ._errors import Error, Unavailable
from ._patched import exchange_patched, is_patched
from ._wire import Received, host_header, write_request

_CONNECT_TIMEOUT_S = 3.0
_UPLOAD_BYTES_PER_S = 256 << 10
_IDLE_CONNECTIONS_MAX = 64
_IDLE_S_MAX = 50.0  # The broker closes a connection after 75 s, and many proxies after 60 s.
_LEAVE_INTERVAL_S = 60.0  # The other members may all be out of reach.
_PROBE_TIMEOUT_S = 1.0
_SECOND_PROBE_TIMEOUT_S = 0.5
_QUIET_S = 1.0
_LONG_POLL_QUIET_S = 2.0
_AVOID_S = 10.0
_TLS_BROKEN = (ssl.SSLEOFError, ssl.SSLZeroReturnError, ssl.SSLSyscallError)  # The connection ended in the handshake.


def is_tls_refusal(error: Unavailable) -> bool:
    """Returns whether the certificate is not trusted, or the other side does not speak TLS."""
    cause = error.__cause__
    return not error.ambiguous and isinstance(cause, ssl.SSLError) and not isinstance(cause, _TLS_BROKEN)


class Member:
    """The connections to one broker. It uses only atomic operations, so it needs no lock."""

    def __init__(self, endpoint: Endpoint, config: Config) -> None:
        self._idle: deque[tuple[Connection, float, float]] = deque()
        """Each has its last use by both clocks, because the monotonic one stops while a machine is suspended."""
        self._generation = 0
        self.url = endpoint.url
        self.responded_at = self.found_silent_at = -math.inf
        self._endpoint = endpoint
        self._host = host_header(endpoint)
        self._headers = config.request_headers()
        self._header_lines = "".join(f"{name}: {value}\r\n" for name, value in self._headers.items())
        self._ca_file = config.ca_file()
        self._ca_variable = variable(config.cluster, "CA")
        self._ca_text = config.ca_text() if endpoint.is_tls else None
        self._tls = self._load_tls() if endpoint.is_tls else None

    def __del__(self) -> None:
        self.close()

    def exchange(self, method: str, path: str, body: bytes | None, token: str | None, patience: Patience) -> Received:
        """Returns a response with any status, or raises `Unavailable`."""
        path = self._endpoint.prefix + path
        request = write_request(method, self._host, path, token, body, self._header_lines)
        if not is_patched(self._endpoint):
            return self._send(method, body, patience, request)
        try:
            send = partial(self._send, method, body, patience)
            return exchange_patched(
                self._endpoint, self._tls, method, path, token, self._headers, body, patience.timeout_s, send
            )
        except (OSError, HTTPException) as cause:
            if is_interruption(cause):
                raise
            raise self._lost(cause) from cause

    def close(self) -> None:
        with suppress(IndexError):
            while True:
                self._idle.pop()[0].close()

    def reconnect(self) -> None:
        """Closes the idle connections now, and the others after their responses."""
        self._generation += 1
        self.close()

    def _send(self, method: str, body: bytes | None, patience: Patience, request: bytes) -> Received:
        timeout_s, check = patience
        generation = self._generation
        connection = self._reuse() or self._connect(Patience(min(timeout_s, _CONNECT_TIMEOUT_S), check))
        try:
            # The buffers of the kernel and of proxies hide an upload's progress.
            timeout_s += len(body or b"") / _UPLOAD_BYTES_PER_S
            received = connection.exchange(method, request, Patience(timeout_s, check))
        except BaseException as cause:
            connection.reset()
            if not isinstance(cause, OSError | HTTPException) or is_interruption(cause):
                raise
            raise self._lost(cause) from cause
        if received.status < 500:
            self.responded_at = now()
        if received.is_last or generation != self._generation or len(self._idle) >= _IDLE_CONNECTIONS_MAX:
            connection.close()
        else:
            self._idle.append((connection, now(), wall_time()))
        return received

    def _lost(self, cause: Exception) -> Unavailable:
        # The other connections probably lead to the same dead process.
        self.reconnect()
        error = Unavailable(f"no response from {self.url}: {cause!r}")
        error.ambiguous = True
        return error

    def _reuse(self) -> Connection | None:
        while True:
            try:
                connection, since, wall_since = self._idle.pop()
            except IndexError:
                return None
            if max(now() - since, wall_time() - wall_since) < _IDLE_S_MAX and connection.is_open():
                return connection
            connection.close()

    def _connect(self, patience: Patience) -> Connection:
        try:
            return Connection.open(self._endpoint, self._tls, patience)
        except OSError as cause:
            if is_interruption(cause):
                raise
            problem = f"cannot connect to {self.url}: {cause}"
            if isinstance(cause, ssl.SSLCertVerificationError):
                problem += f"; set {self._ca_variable} to the certificate of the broker's CA"
                problem += f", or {self._ca_variable}_PEM to its text"
                # The file may have gained a new CA since it was read.
                with suppress(Error):
                    self._tls = self._load_tls()
            raise Unavailable(problem) from cause

    def _load_tls(self) -> ssl.SSLContext:
        try:
            return ssl.create_default_context(cafile=self._ca_file, cadata=self._ca_text)
        except OSError as error:
            source = f"{self._ca_variable}_PEM" if self._ca_text else f"the CA file {self._ca_file}"
            is_unparsed = isinstance(error, ssl.SSLError) and not self._ca_text
            remedy = "; it must hold certificates in PEM, saved as UTF-8 and not as UTF-16" if is_unparsed else ""
            raise Error(f"cannot read {source}: {error}{remedy}") from error


class Members:
    def __init__(self, config: Config) -> None:
        self.all = [Member(endpoint, config) for endpoint in config.endpoints()]
        self.current = self.all[0]
        self._may_leave_at = -math.inf
        self._probing = threading.Lock()
        self._probed_at = -math.inf

    def leave(self, member: Member) -> None:
        """Moves on from a member that has failed, unless another request has done so."""
        if member is self.current and (others := self._others(member)):
            self.current = others[0]

    def leave_slow(self, member: Member) -> None:
        """Moves on from a member that has given up the leadership because it is slow."""
        if member is self.current and now() >= self._may_leave_at:
            self._may_leave_at = now() + _LEAVE_INTERVAL_S
            self.leave(member)

    def note_silence(self, member: Member) -> None:
        """Notes a request that has timed out. With one URL there are no probes, so only this ends long polls early."""
        if len(self.all) == 1:
            member.found_silent_at = now()

    def watch(
        self, member: Member, token: str | None, *, is_long_poll: bool, may_abandon: bool
    ) -> Callable[[float], None] | None:
        """Returns the `check` of a request to `member`, which starts a probe after a silence."""
        if len(self.all) == 1:
            return partial(_end_if_silent, member) if is_long_poll and may_abandon else None
        quiet_s = _LONG_POLL_QUIET_S if is_long_poll else _QUIET_S

        def check(progressed_at: float) -> None:
            heard_at = max(progressed_at, member.responded_at)
            if member.found_silent_at > heard_at:
                if may_abandon:
                    raise OSError(errno.ETIMEDOUT, "it has failed a probe that another member answered")
            elif now() - heard_at >= quiet_s and now() - self._probed_at >= _PROBE_TIMEOUT_S:
                self._start_probe(member, token)

        return check

    def _start_probe(self, suspect: Member, token: str | None) -> None:
        def run() -> None:
            if self._probing.acquire(blocking=False):
                try:
                    self._probe(suspect, token)
                finally:
                    self._probing.release()

        if not self._probing.locked():
            self._probed_at = now()
            with suppress(RuntimeError):  # No thread can start while the interpreter exits.
                threading.Thread(target=run, name="millpond probe", daemon=True).start()

    def _probe(self, suspect: Member, token: str | None) -> None:
        started_at = now()

        def answers(member: Member, timeout_s: float) -> bool:
            with suppress(Unavailable):
                member.exchange("GET", "/v1/whoami", None, token, Patience(timeout_s))
            return member.responded_at >= started_at

        if answers(suspect, _PROBE_TIMEOUT_S):
            return
        for other in self._others(suspect):
            asked_at = now()
            if not answers(other, _PROBE_TIMEOUT_S):
                continue
            # The suspect may only have been waiting for an election that has just ended.
            if not answers(suspect, _SECOND_PROBE_TIMEOUT_S + now() - asked_at):
                if self.current is suspect:
                    self.current = other
                suspect.found_silent_at = now()
            return

    def _others(self, member: Member) -> list[Member]:
        """Returns the members that follow `member`, with those last that were recently silent."""
        index = self.all.index(member)
        recently = now() - _AVOID_S
        return sorted(self.all[index + 1 :] + self.all[:index], key=lambda other: other.found_silent_at > recently)


def _end_if_silent(member: Member, progressed_at: float) -> None:
    if member.found_silent_at > progressed_at:
        raise OSError(errno.ECONNABORTED, "another request to it has timed out")
