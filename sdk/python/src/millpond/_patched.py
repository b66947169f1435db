"""Passes requests through `http.client` while a tool such as VCR.py or a tracer has patched that module.

Its connection object gets a stand-in for a socket. So whatever the tool lets through still travels on the library's own
connections, with their limits and probes, and a response from the tool needs no connection at all.
"""

import http.client
import io
import socket
import ssl
from collections.abc import Callable
from contextlib import closing
from types import FunctionType
from typing import Any

from ._config import Endpoint
from ._wire import Received, headers_of

_STANDARD_GLOBALS = vars(http.client)


def is_patched(endpoint: Endpoint) -> bool:
    """Tests where the methods are defined, since a patch may precede this import and copy every name."""
    kind = http.client.HTTPSConnection if endpoint.is_tls else http.client.HTTPConnection
    for name in ("request", "putrequest", "getresponse"):
        method = getattr(kind, name, None)  # A function may have replaced the class.
        if type(method) is not FunctionType or method.__globals__ is not _STANDARD_GLOBALS:
            return True
    return _has_mock_sockets()


def _has_mock_sockets() -> bool:
    """These imitate only as much of a socket as `http.client` uses, so that must connect by itself."""
    return socket.socket.__module__.startswith(("httpretty", "mocket"))


def exchange_patched(
    endpoint: Endpoint,
    tls: ssl.SSLContext | None,
    method: str,
    path: str,
    token: str | None,
    common_headers: dict[str, str],
    body: bytes | None,
    timeout_s: float,
    send: Callable[[bytes], Received],
) -> Received:
    """`send` takes the bytes of a request to the broker."""
    host = endpoint.host
    port = endpoint.port
    connection = (
        http.client.HTTPSConnection(host, port, timeout=timeout_s, context=tls)
        if tls
        else http.client.HTTPConnection(host, port, timeout=timeout_s)
    )
    headers = {"Content-Type": "application/json"} | ({"Authorization": f"Bearer {token}"} if token else {})
    with closing(connection):
        if not _has_mock_sockets():
            connection.sock = _Socket(send)
        connection.request(method, path, body, common_headers | headers)
        response = connection.getresponse()
        return Received(response.status, headers_of(response), response.read(), False)


class _Socket:
    def __init__(self, send: Callable[[bytes], Received]) -> None:
        self._send = send
        self._written: list[bytes] = []

    def sendall(self, data: bytes) -> None:
        self._written.append(data)

    def makefile(self, mode: str) -> io.BufferedReader:
        return io.BufferedReader(_Response(lambda: self._send(b"".join(self._written))))

    def close(self) -> None:
        """Does nothing, because the real connection is kept."""


class _Response(io.RawIOBase):
    """Sends the request at the first read, where `http.client` expects a failure."""

    def __init__(self, receive: Callable[[], Received]) -> None:
        self._receive = receive
        self._bytes: io.BytesIO | None = None

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if self._bytes is None:
            status, headers, body, _ = self._receive()
            fields = {**headers, "content-length": len(body)}
            fields.pop("transfer-encoding", None)
            head = f"HTTP/1.1 {status} {http.client.responses.get(status, '')}\r\n"
            head += "".join(f"{name}: {value}\r\n" for name, value in fields.items())
            self._bytes = io.BytesIO(f"{head}\r\n".encode("latin-1") + body)
        return self._bytes.readinto(buffer)
