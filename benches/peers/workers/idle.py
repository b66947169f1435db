"""Measures what idle workers with many handlers cost a broker that has its default settings."""

import time
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from broker import broker
from command import directory_on_disk
from processes import running, wait_until
from systems import System, create_kinds

# Workers share processes to save memory, but each has its own client and connections.
WORKERS_PER_PROCESS = 50
# A whole wait of a take, so that every worker repeats its take once.
IDLE_S = 50
TCP_ESTABLISHED = "01"


@dataclass(frozen=True)
class Idle:
    system: str
    workers: int
    handlers: int
    connections: int
    core_percent: float


def measure_idle(system: System, binary: Path, workers: int, kinds: int, parent: Path) -> Idle:
    with directory_on_disk(parent) as directory, broker(binary, directory) as server, ExitStack() as stack:
        create_kinds(server, kinds)
        processes = []
        for first in range(0, workers, WORKERS_PER_PROCESS):
            count = min(WORKERS_PER_PROCESS, workers - first)
            variables = {"SERVER_URL": server.api_url, "KINDS": str(kinds), "WORKERS": str(count)}
            log = directory / f"workers-{first}.log"
            processes.append(stack.enter_context(running([*system.publish, "idle"], log, **variables)))

        def all_have(field: str, value: int) -> bool:
            return all(row[field] == value for row in server.call("GET", "/v1/status")["subscriptions"])

        wait_until(processes, lambda: all_have("consumers", workers), "take from every subscription")
        server.http.close()
        started_at, cpu_s, connections = time.monotonic(), server.process.cpu_s(), 0
        while time.monotonic() - started_at < IDLE_S:
            time.sleep(1)
            connections = max(connections, _connections(server.http.port))
        core_percent = 100 * (server.process.cpu_s() - cpu_s) / (time.monotonic() - started_at)

        for kind in range(kinds):
            server.call("POST", f"/v1/topics/jobs-{kind}/messages", {"number": 0})
        wait_until(processes, lambda: all_have("backlog", 0) and all_have("consumers", workers), "stay at work")
    return Idle(system.name, workers, kinds, connections, round(core_percent, 2))


def _connections(port: int) -> int:
    rows = map(str.split, Path("/proc/net/tcp").read_text().splitlines())
    return sum(local.endswith(f":{port:04X}") and state == TCP_ESTABLISHED for _, local, _, state, *_ in rows)
