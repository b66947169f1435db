"""One socket to a broker, which carries one request at a time.

The socket does not block. Every wait goes through `_wait`, where the request's owner can end it.
"""

import errno
import importlib
import os
import select
import socket
import ssl
import struct
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from ._clock import now
from ._config import Endpoint
from ._wire import Received, read_response

_CHECK_INTERVAL_S = 0.25
_BLOCK_BYTES = 64 << 10  # More than a TLS record, so a read leaves no bytes behind that `poll` would not see.
_KEEP_ALIVE = {"TCP_KEEPIDLE": 10, "TCP_KEEPINTVL": 2, "TCP_KEEPCNT": 3}
_GREEN_SELECT = {"gevent": "gevent.select", "eventlet": "eventlet.green.select"}


class Patience(NamedTuple):
    """How long a connection may move no byte."""

    timeout_s: float
    check: Callable[[float], None] | None = None
    """Is called regularly meanwhile, with the time of the last progress. It may raise `OSError`."""


def is_interruption(error: Exception) -> bool:
    """Returns whether a signal handler has raised a `TimeoutError`, as for an alarm. A socket's has an `errno`."""
    return isinstance(error, TimeoutError) and error.errno is None


class Connection:
    def __init__(self, family: int, patience: Patience) -> None:
        self._socket = socket.socket(family)
        self._socket.setblocking(False)
        self._patience = patience
        # A program may have patched `socket` but not `select`.
        green = _GREEN_SELECT.get(type(self._socket).__module__.partition(".")[0])
        self._select = importlib.import_module(green).select if green else select.select
        self._poll = select.poll() if hasattr(select, "poll") and not green else None

    @classmethod
    def open(cls, endpoint: Endpoint, tls: ssl.SSLContext | None, patience: Patience) -> "Connection":
        """Connects to the first of the host's addresses that accepts, or raises `OSError`."""
        problem = OSError(f"{endpoint.host} has no address")
        for family, *_, address in socket.getaddrinfo(endpoint.host, endpoint.port, type=socket.SOCK_STREAM):
            connection = None
            try:
                connection = cls(family, patience)
                connection._connect(address)
                if tls:
                    connection._shake_hands(tls, endpoint.host)
                return connection
            except BaseException as error:
                if connection:
                    connection.close()
                if not isinstance(error, OSError) or isinstance(error, ssl.SSLError) or is_interruption(error):
                    raise
                problem = error
        raise problem

    def exchange(self, method: str, request: bytes, patience: Patience) -> Received:
        """Raises `OSError` or `HTTPException`. After any exception, the connection must not be used again."""
        self._patience = patience
        try:
            self._send(request)
        except (BrokenPipeError, ConnectionResetError, ssl.SSLEOFError):
            # The broker may refuse a request and close the connection without reading the whole body.
            return read_response(method, self._receive)._replace(is_last=True)
        self._wait(writing=False)
        return read_response(method, self._receive)

    def is_open(self) -> bool:
        """An idle connection becomes readable when the other side closes it."""
        return not self._is_ready(0, writing=False)

    def close(self) -> None:
        self._socket.close()

    def reset(self) -> None:
        """Closes it and discards the unsent bytes, which could otherwise arrive long after the request's retry."""
        with suppress(OSError):
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.close()

    def _connect(self, address: tuple[object, ...]) -> None:
        with suppress(BlockingIOError, InterruptedError):
            self._socket.connect(address)
        self._wait(writing=True)
        if code := self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            raise OSError(code, os.strerror(code))
        with suppress(AttributeError, OSError):
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            # These make a long wait end soon after the broker's host has vanished.
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for name, value in _KEEP_ALIVE.items():
                self._socket.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)

    def _shake_hands(self, tls: ssl.SSLContext, host: str) -> None:
        # This blocks, because a context that checks certificates itself, as truststore's does, needs the handshake to
        # end within `wrap_socket`.
        self._socket.settimeout(self._patience.timeout_s)
        try:
            self._socket = tls.wrap_socket(self._socket, server_hostname=host)
        except TimeoutError as error:
            if "handshake" not in str(error):
                raise
            raise TimeoutError(errno.ETIMEDOUT, "the TLS handshake timed out") from None
        self._socket.setblocking(False)

    def _send(self, request: bytes) -> None:
        sent = 0
        while sent < len(request):
            try:
                sent += (count := self._socket.send(request[sent : sent + _BLOCK_BYTES]))
            except (BlockingIOError, ssl.SSLWantWriteError, ssl.SSLWantReadError) as error:
                self._wait(writing=not isinstance(error, ssl.SSLWantReadError))
                continue
            if not count:  # gevent's TLS socket says in this way that it would block.
                self._wait(writing=True)

    def _receive(self) -> bytes:
        while True:
            try:
                return self._socket.recv(_BLOCK_BYTES)
            except (BlockingIOError, ssl.SSLWantWriteError, ssl.SSLWantReadError) as error:
                self._wait(writing=isinstance(error, ssl.SSLWantWriteError))

    def _wait(self, *, writing: bool) -> None:
        timeout_s, check = self._patience
        since = now()
        left_s = timeout_s
        while not self._is_ready(min(left_s, _CHECK_INTERVAL_S) if check else left_s, writing=writing):
            if (left_s := since + timeout_s - now()) <= 0:
                raise TimeoutError(errno.ETIMEDOUT, "timed out")
            if check:
                check(since)

    def _is_ready(self, timeout_s: float, *, writing: bool) -> bool:
        if self._poll:
            self._poll.register(self._socket, select.POLLOUT if writing else select.POLLIN)
            return bool(self._poll.poll(timeout_s * 1000))
        # Windows reports a failed connect as an exceptional condition.
        own = [self._socket]
        return any(self._select([], own, own, timeout_s) if writing else self._select(own, [], [], timeout_s))
