"""Helpers for the tests of the HTTP API and its listener."""

import http.client
import json
import socket
from typing import Any

import requests

from harness import Broker

ORDERS = "/v1/topics/orders"
BILLING = f"{ORDERS}/subscriptions/billing"
NOTHING_TAKEN: dict[str, Any] = {"messages": [], "lease_ms": None, "processing_timeout_ms": None}


class Api:
    """A client of one broker's HTTP API."""

    def __init__(self, broker: Broker, token: str | None = None) -> None:
        self.url = broker.url
        self.session = requests.Session()
        if token := token or broker.token:
            self.session.headers["Authorization"] = f"Bearer {token}"

    def send(self, method: str, path: str, body: Any = None, **options: Any) -> requests.Response:
        """Sends bytes as they are, and any other body as JSON."""
        data = body if body is None or isinstance(body, bytes) else json.dumps(body)
        return self.session.request(method, self.url + path, data=data, timeout=60, **options)

    def ok(self, method: str, path: str, body: Any = None, **options: Any) -> Any:
        response = self.send(method, path, body, **options)
        assert response.ok, f"{response.status_code} {response.text}"
        return response.json()

    def refused(self, status: int, method: str, path: str, body: Any = None, **options: Any) -> str:
        """Expects an error with this status, and returns its message."""
        response = self.send(method, path, body, **options)
        assert response.status_code == status, f"{response.status_code} {response.text[:500]}"
        assert set(response.json()) == {"code", "class", "message", "retry_after_ms"}
        return str(response.json()["message"])

    def with_billing(self, **settings: Any) -> "Api":
        """Creates the topic `orders` and its subscription `billing`."""
        self.ok("PUT", ORDERS)
        self.ok("PUT", BILLING, settings)
        return self

    def publish(self, *payloads: str) -> None:
        self.ok("POST", f"{ORDERS}/messages/batch", [{"payload": payload} for payload in payloads])

    def take(self, **options: Any) -> Any:
        return self.ok("POST", f"{BILLING}/take", options)["messages"]

    def settle(self, message: Any, outcome: str, **fields: Any) -> Any:
        settlement = {"receipt": message["receipt"], "outcome": outcome, **fields}
        return self.ok("POST", f"{BILLING}/settle", [settlement])["results"][0]


class Declarer:
    """Sends one program's declarations. Every other one is a digest, so that each test covers both forms."""

    def __init__(self) -> None:
        self.last: tuple[str, str] | None = None

    def send(self, api: Api, body: dict[str, Any], is_repeat: bool) -> Any:
        last, self.last = self.last, None
        if last and last[0] == json.dumps(body):
            worker = {"worker": body["worker"] | {"subscriptions": None}} if "worker" in body else {}
            response = api.send("POST", "/v1/declare", {"digest": last[1], "repeat": is_repeat} | worker)
            if response.status_code != 409:
                assert response.ok, response.text
                return response.json()
        result = api.ok("POST", "/v1/declare", body | {"repeat": is_repeat})
        self.last = (json.dumps(body), result["digest"]) if "digest" in result else None
        return result


def connect(broker: Broker, data: bytes = b"") -> socket.socket:
    """Opens a connection to the listener and sends `data`."""
    host, port = broker.api.split(":")
    connection = socket.create_connection((host, int(port)), timeout=30)
    connection.sendall(data)
    return connection


def head(broker: Broker, line: str, *headers: str) -> bytes:
    """Returns the request line and the headers of a request with the broker's token."""
    token = [f"Authorization: Bearer {broker.token}"] if broker.token else []
    return "\r\n".join([f"{line} HTTP/1.1", "Host: localhost", *token, *headers, "", ""]).encode()


def start_take(broker: Broker, wait: str = "1m") -> socket.socket:
    """Starts a long poll on `billing`."""
    body = json.dumps({"wait": wait}).encode()
    return connect(broker, head(broker, f"POST {BILLING}/take", f"Content-Length: {len(body)}") + body)


def read_response(connection: socket.socket) -> tuple[int, Any]:
    """Returns the status and the JSON body of the next response."""
    response = http.client.HTTPResponse(connection)
    response.begin()
    return response.status, json.loads(response.read())


def metric(broker: Broker, series: str) -> float:
    """Returns the value of one series, such as `millpond_api_connections`, or 0 if it does not exist."""
    lines = requests.get(f"http://{broker.http}/metrics", timeout=30).text.splitlines()
    return next((float(line.split()[-1]) for line in lines if line.startswith(f"{series} ")), 0)
