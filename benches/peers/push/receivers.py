"""Starts the receivers of the push bench on loopback: nginx, which responds at once, and endpoints that never do."""

import re
import selectors
import socket
import subprocess
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path

from processes import MeasurementError, free_port, running, wait_for_start

LIMIT_PER_S = 50
NGINX_SETTINGS = """
daemon off;
master_process off;
pid nginx.pid;
events { worker_connections 4096; }
http {
    access_log off;
    keepalive_requests 1000000000;
    client_max_body_size 0;
    client_body_temp_path temp;
    fastcgi_temp_path temp;
    proxy_temp_path temp;
    scgi_temp_path temp;
    uwsgi_temp_path temp;
    limit_req_zone $uri zone=pace:1m rate=LIMITr/s;
    limit_req_log_level info;
    server {
        listen 127.0.0.1:PORT backlog=4096;
        location / { return 204; }
        # `return` would run before the limit, so an accepted request is passed on to the location above.
        location = /strict { limit_req zone=pace; try_files /none /; }
        location = /burst { limit_req zone=pace burst=5 nodelay; limit_req_status 429; try_files /none /; }
        location = /status { stub_status; }
    }
}
"""


@dataclass(frozen=True)
class Nginx:
    directory: Path
    port: int

    @property
    def origin(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    def requests(self) -> int:
        """Returns the number of requests that the server has received."""
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=60)) as http:
            http.request("GET", "/status")
            return int(http.getresponse().read().splitlines()[2].split()[2])

    def wrk_per_s(self, body: str, connections: int, seconds: int) -> float:
        """Returns the rate at which one thread of wrk posts the body."""
        script = self.directory / "post.lua"
        script.write_text(f'wrk.method, wrk.body, wrk.headers["Content-Type"] = "POST", [[{body}]], "application/json"')
        options = ["--threads=1", f"--connections={connections}", f"--duration={seconds}s", f"--script={script}"]
        output = subprocess.check_output(["wrk", *options, self.origin], text=True)
        found = re.search(r"^Requests/sec: *([\d.]+)", output, re.MULTILINE)
        if not found or "Socket errors" in output or "Non-2xx" in output:
            raise MeasurementError(f"wrk printed errors or no rate:\n{output}")
        return float(found[1])


@contextmanager
def nginx(directory: Path) -> Iterator[Nginx]:
    """Runs one process that reads each request and responds with 204."""
    server = Nginx(directory, free_port())
    settings = NGINX_SETTINGS.replace("PORT", str(server.port)).replace("LIMIT", str(LIMIT_PER_S))
    (directory / "nginx.conf").write_text(settings)
    command = ["nginx", "-p", str(directory), "-c", "nginx.conf", "-e", "stderr"]
    with running(command, directory / "nginx.log") as process:
        wait_for_start(process, server.requests)
        yield server


class Hanging:
    """Endpoints, each with a port of its own, that accept connections and read requests but never respond."""

    def __init__(self, count: int) -> None:
        self._listeners = {socket.create_server(("127.0.0.1", 0)) for _ in range(count)}
        self.origins = [f"http://127.0.0.1:{listener.getsockname()[1]}" for listener in self._listeners]
        self._open: Counter[int] = Counter()
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def connections(self) -> list[int]:
        """Returns the number of open connections of each endpoint."""
        return [self._open[listener.getsockname()[1]] for listener in self._listeners]

    def close(self) -> None:
        self._closing.set()
        self._thread.join()

    def _serve(self) -> None:
        with ExitStack() as sockets, selectors.DefaultSelector() as selector:
            for listener in self._listeners:
                selector.register(sockets.enter_context(listener), selectors.EVENT_READ, listener)
            while not self._closing.is_set():
                for key, _ in selector.select(0.1):
                    ready, port = key.data, key.data.getsockname()[1]
                    if ready in self._listeners:
                        connection = sockets.enter_context(ready.accept()[0])
                        selector.register(connection, selectors.EVENT_READ, connection)
                        self._open[port] += 1
                    elif _has_ended(ready):
                        selector.unregister(ready)
                        ready.close()
                        self._open[port] -= 1


def _has_ended(connection: socket.socket) -> bool:
    try:
        return not connection.recv(65_536)
    except ConnectionError:
        return True
