"""Measures one job per request: many publishers beside a worker, with a token, history and synced writes.

Millpond also has TLS. Redis goes without, because over TLS it syncs separately for each write of a connection.
"""

import os
import re
import secrets
import signal
import struct
import subprocess
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from broker import broker
from command import directory_on_disk
from processes import APPS, MeasurementError, Process, running, wait_until
from redis_options import redis_name
from systems import bullmq_name, redis_server

KINDS, SLOTS = 50, 32
# A Node program's first 3,000 sends cost twice as much as later ones.
WARM_UP_JOBS = 4_000
# As often as the console asks for the overview.
OBSERVE_INTERVAL_S = 2
# The layout of the figures in `apps/syncs.c`.
FIGURES = struct.Struct("3q")


@dataclass(frozen=True)
class Server:
    process: Process
    # The environment of its clients.
    variables: dict[str, str]
    # Returns the number of jobs whose ack it has stored.
    finished: Callable[[], int]
    # Makes the requests of an operator's monitoring.
    observe: Callable[[], object] = lambda: None


@dataclass(frozen=True)
class System:
    name: str
    program: str
    # Starts a server in a directory, with additional environment variables.
    serve: Callable[[Path, Mapping[str, str]], AbstractContextManager[Server]]


@dataclass(frozen=True)
class Shard:
    """The time of Millpond's commits and of its shard thread. Under this load, a round is the work between two."""

    longest_round_cpu_ms: float
    in_syncs_percent: float
    cpu_between_syncs_percent: float


@dataclass(frozen=True)
class Load:
    jobs_per_s: float
    cpu_us_per_job: float
    shard: Shard | None


def systems(binary: Path) -> list[System]:
    """Returns Millpond, Redis streams and BullMQ."""

    @contextmanager
    def millpond(directory: Path, variables: Mapping[str, str]) -> Iterator[Server]:
        with broker(binary, directory, is_secure=True, variables=variables) as server:
            server.call("PUT", "/v1/topics/tasks", {"history": "1d"})
            server.call("PUT", "/v1/topics/tasks/subscriptions/run")
            yield Server(
                server.process,
                {"SERVER_URL": server.api_url, "CA_FILE": str(server.data / "tls/ca.pem"), "TOKEN": server.token},
                finished=lambda: round(server.metric("millpond_subscription_acked_total")),
                observe=lambda: (server.call("GET", "/v1/overview"), server.metric("millpond_ready")),
            )

    @contextmanager
    def streams(directory: Path, variables: Mapping[str, str]) -> Iterator[Server]:
        with _synced_redis(directory, variables) as (process, client, environment):
            client.xgroup_create("jobs", "run", mkstream=True)

            def finished() -> int:
                [group] = client.xinfo_groups("jobs")
                return int((group["entries-read"] or 0) - group["pending"])

            yield Server(process, environment, finished)

    @contextmanager
    def bullmq(directory: Path, variables: Mapping[str, str]) -> Iterator[Server]:
        with _synced_redis(directory, variables) as (process, client, environment):
            yield Server(process, environment, lambda: int(client.zcard("bull:jobs:completed")))

    return [
        System("Millpond, TypeScript", "millpond_single.js", millpond),
        System(f"{redis_name()} streams", "streams_single.js", streams),
        System(bullmq_name(), "bullmq_single.js", bullmq),
    ]


def measure_load(system: System, jobs: int, sync_us: int, clients: str, parent: Path) -> Load:
    """Times the jobs from the first send to the last handler, on a disk whose syncs take at least `sync_us`.

    With the `clients` "shared", all publishers use one. With "separate", each has its own.
    """
    with directory_on_disk(parent) as directory:
        library, figures = directory / "syncs.so", directory / "sync-figures"
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", library, APPS / "syncs.c"], check=True)
        figures.write_bytes(bytes(FIGURES.size))
        preload = {"LD_PRELOAD": str(library), "SYNC_US": str(sync_us), "SYNC_FIGURES": str(figures)}
        with system.serve(directory, preload) as server:
            variables = {**server.variables, "KINDS": str(KINDS), "CONCURRENCY": str(SLOTS)}
            command, warm_up = ["node", system.program], min(WARM_UP_JOBS, jobs)
            sends, total = {"JOBS": str(jobs), "WARM_UP_JOBS": str(warm_up), "CLIENTS": clients}, warm_up + jobs
            with (
                running([*command, "work"], directory / "worker.log", JOBS=str(total), **variables) as worker,
                running(command, directory / "publisher.log", **sends, **variables) as publisher,
            ):
                wait_until([publisher, worker, server.process], lambda: server.finished() >= warm_up, "warm up")
                # Truncating the file would crash the server that has mapped it.
                with figures.open("r+b") as file:
                    file.write(bytes(FIGURES.size))
                cpu_s = server.process.cpu_s()
                os.kill(publisher.pid, signal.SIGUSR2)
                while not publisher.has_succeeded(OBSERVE_INTERVAL_S):
                    server.observe()
                wait_until([worker, server.process], lambda: server.finished() >= total, "finish the jobs")
                cpu_s, seconds = (
                    server.process.cpu_s() - cpu_s,
                    _time_of(worker, "ended") - _time_of(publisher, "began"),
                )
                if (finished := server.finished()) != total:
                    raise MeasurementError(f"{system.name} has finished {finished} jobs instead of {total}")
        in_syncs_s, between_s, longest_s = (ns / 1e9 for ns in FIGURES.unpack(figures.read_bytes()))
    shares = (round(100 * part / seconds, 1) for part in (in_syncs_s, between_s))
    shard = Shard(round(1e3 * longest_s, 1), *shares) if in_syncs_s else None
    return Load(round(jobs / seconds, 1), round(1e6 * cpu_s / jobs, 1), shard)


def _time_of(process: Process, event: str) -> float:
    if not (found := re.search(rf"^{event} (\S+)$", process.log.read_text(), re.MULTILINE)):
        raise process.error(f"has not said when it {event}")
    return float(found[1])


@contextmanager
def _synced_redis(directory: Path, variables: Mapping[str, str]) -> Iterator[tuple[Process, Any, dict[str, str]]]:
    """Starts a Redis that syncs before it responds. Yields it, a client, and the environment for clients."""
    password = secrets.token_hex()
    with redis_server(directory, "always", password=password, variables=variables) as (url, client, process):
        yield process, client, {"SERVER_URL": url, "TOKEN": password}
