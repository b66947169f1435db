"""An S3 store in memory, on loopback, whose responses a test can replace. It checks no signatures."""

import re
from collections.abc import Callable
from dataclasses import dataclass
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl, urlsplit


@dataclass
class Request:
    method: str
    # The whole URL, if the client takes this server for a proxy.
    target: str
    key: str
    headers: Message
    body: bytes
    client_port: int


@dataclass
class Response:
    status: int
    body: str = ""
    headers: tuple[tuple[str, str], ...] = ()


# Keeps the connection open, and never responds.
HANG = Response(0)


def error(status: int, code: str, *headers: tuple[str, str]) -> Response:
    return Response(status, f"<Error><Code>{code}</Code></Error>", headers)


class FakeStore(ThreadingHTTPServer):
    """Has one bucket, named `bucket`. If `intercept` returns a response, the request is not carried out."""

    # Single deletions open 20 connections at once.
    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.objects: dict[str, bytes] = {}
        self.requests: list[Request] = []
        self.intercept: Callable[[Request], Response | None] = lambda _: None

    def carry_out(self, request: Request) -> tuple[int, bytes]:
        query = dict(parse_qsl(urlsplit(request.target).query))
        if request.method == "PUT":
            if "If-None-Match" in request.headers and request.key in self.objects:
                return 412, b""
            self.objects[request.key] = request.body
            return 200, b""
        if request.method in ("POST", "DELETE"):
            keys = re.findall("<Key>(.*?)</Key>", request.body.decode()) or [request.key]
            for key in keys:
                self.objects.pop(key, None)
            rows = "".join(f"<Deleted><Key>{key}</Key></Deleted>" for key in keys)
            return 200, f"<DeleteResult>{rows}</DeleteResult>".encode()
        if "list-type" in query:
            row = "<Contents><Key>{}</Key><Size>{}</Size><LastModified>2030-01-01T00:00:00Z</LastModified></Contents>"
            rows = "".join(
                row.format(key, len(content))
                for key, content in sorted(self.objects.copy().items())
                if key.startswith(query["prefix"]) and key > query.get("start-after", "")
            )
            return 200, f"<ListBucketResult>{rows}</ListBucketResult>".encode()
        return (200, self.objects[request.key]) if request.key in self.objects else (404, b"")


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: FakeStore

    def respond(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        key = urlsplit(self.path).path.removeprefix("/bucket/")
        request = Request(self.command, self.path, key, self.headers, body, self.client_address[1])
        self.server.requests.append(request)
        response = self.server.intercept(request)
        if response is HANG:
            self.rfile.read()
            return
        status, content = (response.status, response.body.encode()) if response else self.server.carry_out(request)
        self.send_response(status)
        stored = (("ETag", '"1"'), ("Last-Modified", "Tue, 01 Jan 2030 00:00:00 GMT"))
        for name, value in response.headers if response else stored:
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else content)

    def log_message(self, format: str, *args: Any) -> None:
        pass

    # The base class chooses these names.
    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = respond
