"""Drives the libraries through their scenario programs in sdk/, and puts a faulty network in front of a broker."""

import base64
import json
import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import requests

from harness import CLIENTS, REPOSITORY, Broker, wait_until
from http_support import BILLING, Api

SCENARIOS = CLIENTS / "sdk"
RUST_PROGRAMS = Path(os.environ.get("RUST_PROGRAMS", REPOSITORY / "target/debug/examples"))
# `python` is the supervisor with sync handlers, and `asyncio` the async API in one process.
LIBRARIES = ["python", "asyncio", "typescript"]


def blocks(page: str, language: str) -> list[str]:
    """Returns the code blocks in one language of a page, whose path is relative to the repository."""
    return re.findall(rf"^```{language}\n(.*?)^```$", (REPOSITORY / page).read_text(), flags=re.MULTILINE | re.DOTALL)


def encode(data: bytes) -> str:
    return base64.b64encode(data).decode()


def publish(api: Api, *orders: dict[str, Any]) -> None:
    api.publish(*map(json.dumps, orders))


def publish_kind(api: Api, kind: int, *orders: dict[str, Any]) -> None:
    """Publishes for one of the handlers that the option `kinds` adds to a scenario."""
    api.ok("PUT", f"/v1/topics/kind-{kind}")
    api.ok("POST", f"/v1/topics/kind-{kind}/messages/batch", [{"payload": json.dumps(order)} for order in orders])


def holding(path: Path, name: object, count: int = 1) -> list[dict[str, Any]]:
    """Returns orders whose handlers run until `path` exists, and ignore their signals."""
    return [{"id": name, "do": "hold", "path": str(path)}] * count


def activity(api: Api) -> Any:
    return api.ok("GET", f"{BILLING}/activity")


def wait_until_finished(api: Api, seconds: float = 60) -> Any:
    """Waits until billing has no backlog, and returns its counters."""
    wait_until(lambda: activity(api)["backlog"] == 0, seconds)
    return activity(api)["counters"]


def stored(api: Api, topic: str) -> list[Any]:
    """Returns all messages of a topic."""
    page: Any = {"next": 0, "more": True}
    messages = []
    while page["more"]:
        page = api.ok("GET", f"/v1/topics/{topic}/messages?from={page['next']}&limit=1000")
        messages += page["messages"]
    return messages


def environment(*brokers: "Broker | Proxy") -> dict[str, str]:
    """Returns the variables with which a library reaches these brokers."""
    token = brokers[0].token
    return {"MILLPOND_API": ",".join(broker.url for broker in brokers)} | ({"MILLPOND_TOKEN": token} if token else {})


def rust_environment(*brokers: Broker) -> dict[str, str]:
    """Returns the variables with which the Rust client reaches these brokers."""
    return brokers[0].env() | {"MILLPOND_SERVER": ",".join(broker.listen for broker in brokers)}


class Program:
    """A process, in a group of its own, that reports events as JSON lines."""

    def __init__(self, command: Sequence[str | Path], env: dict[str, str], directory: Path, number: int) -> None:
        self._output, self._log = directory / f"program-{number}.out", directory / f"program-{number}.log"
        with self._output.open("ab") as output, self._log.open("ab") as log:
            self.process = subprocess.Popen(
                command,
                env=os.environ | env,
                cwd=directory,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=log,
                start_new_session=True,
            )

    @property
    def output(self) -> str:
        return self._output.read_text()

    @property
    def log(self) -> str:
        return self._log.read_text(errors="replace")

    def events(self, name: str, **fields: object) -> list[Any]:
        """Returns the events so far that have this name and these fields."""
        events = map(json.loads, self.output.split("\n")[:-1])
        return [event for event in events if (event | fields | {"event": name}) == event]

    def wait_for(self, name: str, count: int = 1, **fields: object) -> list[Any]:
        def probe() -> list[Any] | None:
            has_ended = self.process.poll() is not None
            events = self.events(name, **fields)
            assert len(events) >= count or not has_ended, f"the program has exited:\n{self.output}{self.log}"
            return events if len(events) >= count else None

        return wait_until(probe, 60)

    def wait(self) -> int:
        return self.process.wait(60)

    def stop(self) -> int:
        self.process.terminate()
        return self.wait()

    def tree(self) -> list[int]:
        """Returns the IDs of the process and its children."""
        files = Path(f"/proc/{self.process.pid}/task").glob("*/children")
        return [self.process.pid, *(int(pid) for file in files for pid in file.read_text().split())]

    def kill(self) -> None:
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()


class Programs:
    """Starts programs in a test's directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.started: list[Program] = []

    def start(self, command: Sequence[str | Path], env: dict[str, str]) -> Program:
        self.started.append(Program(command, env, self.directory, len(self.started)))
        return self.started[-1]


class Library:
    """Runs the scenario program of one library."""

    def __init__(self, name: str, programs: Programs) -> None:
        self.name = name
        self._programs = programs

    def start(self, command: str, env: dict[str, str], **options: Any) -> Program:
        program = ["node", "scenario.js"] if self.name == "typescript" else [sys.executable, "scenario.py"]
        options["asyncio"] = self.name == "asyncio"
        return self._programs.start([program[0], SCENARIOS / program[1], command, json.dumps(options)], env)

    def run(self, command: str, env: dict[str, str], **options: Any) -> Program:
        program = self.start(command, env, **options)
        assert program.wait() == 0, program.output + program.log
        return program

    def work(self, *brokers: "Broker | Proxy", **options: Any) -> Program:
        return self.start("work", environment(*brokers), **options)

    def start_sending(self, env: dict[str, str], messages: Sequence[Any], mode: str, **options: Any) -> Program:
        """A message is its payload, or a dict of options with `payload_base64`."""
        file = self._programs.directory / f"messages-{len(self._programs.started)}.json"
        file.write_text(json.dumps([{"payload_base64": encode(m)} if isinstance(m, bytes) else m for m in messages]))
        return self.start("send", env, messages_file=str(file), mode=mode, **options)

    def send(self, env: dict[str, str], messages: Sequence[Any], mode: str = "each", **options: Any) -> list[Any]:
        """Returns the event `sent` or `failed` of each message, in order."""
        program = self.start_sending(env, messages, mode, **options)
        assert program.wait() == 0, program.output + program.log
        return sorted(program.events("sent") + program.events("failed"), key=lambda event: event["index"])


Reply = tuple[int, bytes] | None
Fault = Callable[[Callable[[], tuple[int, bytes]]], Reply]
"""Gets a function that forwards the request. Returns the status and body to send, or None to break the connection."""


def lose_response(forward: Callable[[], tuple[int, bytes]]) -> Reply:
    forward()
    return None


def refuse(status: int, code: int) -> Fault:
    """Returns a fault that responds with an error, and does not forward the request."""
    body = json.dumps({"code": code, "class": "retriable", "message": "injected", "retry_after_ms": 10}).encode()
    return lambda forward: (status, body)


def proxy_page(status: int, body: bytes = b"<html>nginx</html>") -> Fault:
    """Returns a fault that responds like a proxy that cannot reach the broker."""
    return lambda forward: (status, body)


class Proxy:
    """Forwards requests to a broker over loopback, records their bodies, and injects faults.

    Requests are named by the last part of their path, such as `take` or `batch`.
    """

    def __init__(self, broker: Broker) -> None:
        self.token = broker.token
        self.faults: dict[str, list[Fault]] = {}
        """The faults for the next requests of each name."""
        self.hidden: set[str] = set()
        """The paths that the broker seems not to have."""
        self.blocked: set[str] = set()
        """The paths that the proxy itself forbids."""
        self.forbidden_text: bytes | None = None
        """The proxy forbids every body with this text, as a firewall might."""
        self.headers: dict[str, str] = {}
        """The headers that it adds to every response."""
        self._bodies: list[tuple[str, bytes]] = []
        proxy = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            disable_nagle_algorithm = True

            def do_GET(self) -> None:
                name = self.path.partition("?")[0].rpartition("/")[2]
                body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                proxy._bodies.append((name, body))

                def forward() -> tuple[int, bytes]:
                    if self.path in proxy.blocked or (proxy.forbidden_text and proxy.forbidden_text in body):
                        return 403, b"Forbidden"
                    headers = {key: value for key, value in self.headers.items() if key.lower() == "authorization"}
                    path = "/v1/hidden" if self.path in proxy.hidden else self.path
                    response = requests.request(self.command, broker.url + path, data=body, headers=headers)
                    return response.status_code, response.content

                self.close_connection = True
                with suppress(OSError):
                    faults = proxy.faults.get(name)
                    if reply := faults.pop(0)(forward) if faults else forward():
                        self.send_response(reply[0])
                        self.send_header("Content-Type", "application/json")
                        self.send_header("Content-Length", str(len(reply[1])))
                        for header in proxy.headers.items():
                            self.send_header(*header)
                        self.end_headers()
                        self.wfile.write(reply[1])
                        self.close_connection = False

            do_POST = do_PUT = do_GET

            def log_message(self, *_: object) -> None:
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self._server.server_port}"
        threading.Thread(target=self._server.serve_forever, args=(0.05,), daemon=True).start()

    @property
    def last_body(self) -> bytes:
        return self._bodies[-1][1]

    def bodies(self, name: str) -> list[Any]:
        return [json.loads(body) for seen, body in self._bodies if seen == name]

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()
