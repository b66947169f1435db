"""Receivers of push delivery on loopback, and subscriptions that push to them."""

import itertools
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from harness import Broker, wait_until
from http_support import Api

# The codes of failures that have no HTTP status.
DNS, CONNECT, TLS, TIMEOUT = 1, 2, 3, 4

_NUMBERS = itertools.count()


@dataclass(frozen=True)
class Call:
    """A request that has reached a receiver."""

    method: str
    path: str
    headers: Message
    body: bytes
    monotonic_s: float

    @property
    def attempt(self) -> int:
        return int(self.headers["millpond-attempt"])


Response = Callable[[BaseHTTPRequestHandler], None]
"""Writes the response to a request."""


def respond(status: int, body: bytes = b"", headers: dict[str, str] | None = None) -> Response:
    def write(handler: BaseHTTPRequestHandler) -> None:
        fields = {"Content-Length": str(len(body)), **(headers or {})}
        lines = [f"HTTP/1.1 {status} Test", *(f"{name}: {value}" for name, value in fields.items()), "", ""]
        # One write, because the broker waits only a second for a body.
        handler.wfile.write("\r\n".join(lines).encode() + body)

    return write


def disconnect(handler: BaseHTTPRequestHandler) -> None:
    handler.close_connection = True


def hang(handler: BaseHTTPRequestHandler) -> None:
    """Sends nothing until the broker closes the connection."""
    handler.close_connection = True
    handler.rfile.read()


class Held:
    """A response that waits until the test releases it."""

    def __init__(self, response: Response | None = None) -> None:
        self._response = response or respond(200)
        self._released = threading.Event()

    def __call__(self, handler: BaseHTTPRequestHandler) -> None:
        self._released.wait(120)
        self._response(handler)

    def release(self) -> None:
        self._released.set()


class Endpoint:
    """One path of a receiver. It uses up the responses in `first`, and then always gives `response`."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.calls: list[Call] = []
        self.first: list[Response] = []
        self.response = respond(200)
        self._lock = threading.Lock()

    def record(self, call: Call) -> Response:
        with self._lock:
            response = self.first.pop(0) if self.first else self.response
            self.calls.append(call)
        return response

    def wait_for(self, count: int = 1) -> list[Call]:
        """Waits until there have been this many calls, and returns all of them."""
        wait_until(lambda: len(self.calls) >= count, 60)
        return list(self.calls)


class Receiver:
    """An HTTP server on a loopback port of its own. It refuses connections until it is started."""

    def __init__(self, certificate: Path | None = None) -> None:
        """With a certificate, which must be for `localhost`, it speaks only TLS."""
        self._endpoints: dict[str, Endpoint] = {}
        self._thread: threading.Thread | None = None
        endpoints = self._endpoints
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        if certificate:
            context.load_cert_chain(certificate, certificate.with_suffix(".key"))

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            disable_nagle_algorithm = True

            def do_POST(self) -> None:
                body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                call = Call(self.command, self.path, self.headers, body, time.monotonic())
                endpoints[self.path.partition("?")[0]].record(call)(self)

            # A client that followed a redirect could use GET.
            do_GET = do_POST

            def log_message(self, *_: object) -> None:
                pass

        class Server(ThreadingHTTPServer):
            request_queue_size = 2048

            def finish_request(self, request: Any, address: Any) -> None:
                # The broker breaks off handshakes and responses, as several tests intend.
                with suppress(OSError), context.wrap_socket(request, True) if certificate else request as connection:
                    Handler(connection, address, self)

        self._server = Server(("127.0.0.1", 0), Handler, bind_and_activate=False)
        self._server.server_bind()
        self.port = self._server.server_port
        self.origin = f"https://localhost:{self.port}" if certificate else f"http://127.0.0.1:{self.port}"

    def start(self) -> None:
        self._server.server_activate()
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.02,), daemon=True)
        self._thread.start()

    def endpoint(self, query: str = "", under: str = "/hooks") -> Endpoint:
        path = f"{under}/{next(_NUMBERS)}"
        self._endpoints[path] = Endpoint(self.origin + path + query)
        return self._endpoints[path]

    def close(self) -> None:
        if self._thread:
            self._server.shutdown()
        self._server.server_close()


class Hook:
    """A new topic that keeps its history, and its subscription `billing`, which pushes to an endpoint."""

    def __init__(self, broker: Broker, endpoint: Endpoint, **settings: Any) -> None:
        """A failed message waits for an hour, unless `settings` has another `backoff`."""
        self.broker, self.api, self.endpoint = broker, Api(broker), endpoint
        self.topic = f"orders-{next(_NUMBERS)}"
        self.path = f"/v1/topics/{self.topic}/subscriptions/billing"
        self.api.ok("PUT", f"/v1/topics/{self.topic}", {"retention": "1d"})
        self.api.ok("PUT", self.path, {"push_url": endpoint.url, "backoff": "1h", "jitter": "none"} | settings)

    def publish(self, *messages: str | dict[str, Any]) -> None:
        """Publishes one batch. A message is its payload, or an entry of a batch."""
        batch = [{"payload": message} if isinstance(message, str) else message for message in messages]
        self.api.ok("POST", f"/v1/topics/{self.topic}/messages/batch", batch)

    def show(self) -> Any:
        return self.api.ok("GET", self.path)

    def explain(self, offset: int = 0) -> Any:
        return self.api.ok("GET", f"{self.path}/messages/{offset}/explain")

    def secrets(self, *options: str) -> list[str]:
        """Runs `subscription push-secret`, and returns the secrets, newest first."""
        report = self.broker.cli("subscription", "push-secret", self.topic, "billing", *options)
        return [entry["secret"] for entry in report["secrets"]]

    def wait_for_acks(self, count: int = 1) -> None:
        wait_until(lambda: self.show()["ledger"]["acked"] == count, 60)

    def wait_for_failure(self, offset: int = 0) -> Any:
        """Waits until a message has failed, and returns its first failure."""
        return wait_until(lambda: self.explain(offset)["history"], 60)[0]

    def wait_for_deferral(self) -> None:
        """Waits until a message that was refused waits for its retry."""
        wait_until(lambda: self.show()["scheduled"], 60)

    def wait_until_saturated(self, calls_before: int = 0) -> int:
        """Waits until an endpoint holds exactly the leased messages, and returns their number."""
        self.endpoint.wait_for(calls_before + 1)

        def count() -> int | None:
            held = len(self.endpoint.calls) - calls_before
            return held if self.show()["in_flight"] == held else None

        return wait_until(count, 60)

    def wait_for_breaker(self) -> Any:
        """Waits until the breaker has opened, and returns the failure that opened it."""
        return wait_until(lambda: self.show()["breaker"]["opened_by"], 60)


def allowing(*origins: str) -> list[str]:
    """Returns the arguments with which a broker may push to these origins."""
    return ["--push-allow", ",".join(origins)]


@pytest.fixture(scope="session")
def only_loopback() -> None:
    """Fails unless the network namespace has no way out, so that a fault in the broker cannot reach another machine."""
    routes = Path("/proc/net/route").read_text().splitlines()[1:]
    assert not routes, f"run the tests with .ci/clients, in a network namespace; found {socket.if_nameindex()}"


@pytest.fixture(scope="session")
def receiver(only_loopback: None) -> Iterator[Receiver]:
    """A running receiver that tests share."""
    with closing(Receiver()) as shared:
        shared.start()
        yield shared


@pytest.fixture
def stopped_receiver(only_loopback: None) -> Iterator[Receiver]:
    """A new receiver that has not started."""
    with closing(Receiver()) as new:
        yield new


@pytest.fixture(scope="module")
def pusher(receiver: Receiver, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Broker]:
    """A broker that requires tokens and may push to `receiver`. The tests of a module share it."""
    shared = Broker(tmp_path_factory.mktemp("pusher"), tokens=True, args=allowing(receiver.origin))
    try:
        shared.start()
        yield shared
    finally:
        shared.kill()


@pytest.fixture
def hook(pusher: Broker, receiver: Receiver) -> Iterator[Callable[..., Hook]]:
    """A function that makes a `Hook` from `pusher` to a new endpoint of `receiver`. It takes the settings."""
    made: list[Hook] = []

    def make(**settings: Any) -> Hook:
        made.append(Hook(pusher, receiver.endpoint(), **settings))
        return made[-1]

    yield make
    for one in made:
        one.api.send("DELETE", one.path)
