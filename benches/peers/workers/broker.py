"""Starts a Millpond broker or cluster on loopback, and calls its HTTP API."""

import json
import re
import ssl
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path
from typing import Any

from processes import MeasurementError, Process, clean_environment, free_port, running, wait_for_start, wait_until

HOST = "127.0.0.1"
TOKEN = re.compile(r"\bmp_[\w-]+")


@dataclass(frozen=True)
class Broker:
    api_url: str
    quic_url: str
    data: Path
    http: HTTPConnection
    process: Process
    metrics_port: int
    token: str

    def call(self, method: str, path: str, body: object = None) -> Any:
        headers = {"Authorization": f"Bearer {self.token}"} if self.token else {}
        self.http.request(method, path, None if body is None else json.dumps(body), headers)
        response = self.http.getresponse()
        text = response.read().decode()
        if response.status >= 300:
            raise MeasurementError(f"{method} {path} failed with {response.status}: {text}")
        return json.loads(text)

    def metric(self, name: str) -> float:
        """Returns the sum of a metric's series."""
        with closing(HTTPConnection(HOST, self.metrics_port, timeout=60)) as http:
            http.request("GET", "/metrics")
            values = re.findall(rf"^{name}(?:{{.*}})? (\S+)$", http.getresponse().read().decode(), re.MULTILINE)
        if not values:
            raise MeasurementError(f"the broker has no metric {name}")
        return sum(map(float, values))


@contextmanager
def broker(
    binary: Path,
    directory: Path,
    *options: str,
    is_secure: bool = False,
    variables: Mapping[str, str] = {},
    port: int = 0,
) -> Iterator[Broker]:
    """Runs a broker on the data in `directory`. A secure one has TLS and requires a token, and its data must be new."""
    address, metrics_port, data = f"{HOST}:{port or free_port()}", free_port(), directory / "data"
    # QUIC and HTTP can share a port number, because one uses UDP and the other TCP.
    command = [str(binary), "serve", "--data", str(data), "--listen", address, "--api", address]
    command += ["--http", f"{HOST}:{metrics_port}", *options]
    if is_secure:
        (config := directory / "secure.toml").write_text("require_tokens = true\n")
        command += ["--config", str(config), "--api-tls", "always", "--first-token", "bench"]
    with running(command, directory / "broker.log", **variables) as process:
        wait_for_start(process, lambda: _check_ready(metrics_port))
        scheme, http, token = "http", HTTPConnection(address, timeout=60), ""
        if is_secure:
            wait_until([process], lambda: bool(TOKEN.search(process.log.read_text())), "print its first token")
            context = ssl.create_default_context(cafile=data / "tls/ca.pem")
            scheme, http = "https", HTTPSConnection(address, timeout=60, context=context)
            token = TOKEN.findall(process.log.read_text())[0]
        with closing(http):
            wait_for_start(process, http.connect)
            yield Broker(f"{scheme}://{address}", f"millpond://{address}", data, http, process, metrics_port, token)


@contextmanager
def cluster(binary: Path, directory: Path, size: int) -> Iterator[list[Broker]]:
    """Runs a cluster, whose founder and first leader comes first. With a `size` of 1, it is a single broker."""
    port, peer = free_port(), f"{HOST}:{free_port()}"

    def command(*arguments: str) -> Any:
        common = ["--data", str(directory / "0/data"), "--server", f"millpond://{HOST}:{port}", "--output", "json"]
        return json.loads(subprocess.check_output([binary, "cluster", *arguments, *common], env=clean_environment()))

    def has_all_voters() -> bool:
        return len([row for row in command("status")["members"] if row["role"] != "learner"]) == size

    for number in range(size):
        (directory / str(number)).mkdir(parents=True)
    with ExitStack() as stack:
        if size == 1:
            yield [stack.enter_context(broker(binary, directory / "0"))]
            return
        command("init", "--advertise", f"{HOST}:{port}", "--peer-advertise", peer)
        members = [stack.enter_context(broker(binary, directory / "0", "--peer-listen", peer, port=port))]
        for number in range(1, size):
            options = ["--peer-listen", f"{HOST}:{free_port()}", "--join", command("invite")["token"]]
            members.append(stack.enter_context(broker(binary, directory / str(number), *options)))
        wait_until([member.process for member in members], has_all_voters, "form a cluster")
        yield members


def _check_ready(port: int) -> None:
    with closing(HTTPConnection(HOST, port, timeout=60)) as http:
        http.request("GET", "/ready")
        if http.getresponse().status != 200:
            raise ConnectionError("the broker is not ready")
