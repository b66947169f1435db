"""Starts a new Millpond broker on loopback, and calls its HTTP API."""

import json
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from processes import MeasurementError, Process, free_port, running, wait_for_start


@dataclass(frozen=True)
class Broker:
    api_url: str
    quic_url: str
    data: Path
    http: HTTPConnection
    process: Process

    def call(self, method: str, path: str, body: object = None) -> Any:
        self.http.request(method, path, None if body is None else json.dumps(body))
        response = self.http.getresponse()
        text = response.read().decode()
        if response.status >= 300:
            raise MeasurementError(f"{method} {path} failed with {response.status}: {text}")
        return json.loads(text)


@contextmanager
def broker(binary: Path, directory: Path, *options: str) -> Iterator[Broker]:
    address, data = f"127.0.0.1:{free_port()}", directory / "data"
    # QUIC and HTTP can share a port number, because one uses UDP and the other TCP.
    command = [str(binary), "serve", "--data", str(data), "--listen", address, "--api", address, "--http", "off"]
    command += options
    with running(command, directory / "broker.log") as process, closing(HTTPConnection(address, timeout=60)) as http:
        wait_for_start(process, http.connect)
        yield Broker(f"http://{address}", f"millpond://{address}", data, http, process)
