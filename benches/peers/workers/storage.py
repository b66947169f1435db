"""Counts what single jobs cost Millpond's disk: syncs before their delivery, space, and reads of a cold backlog."""

import json
import os
import signal
import time
from contextlib import closing, suppress
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from statistics import median_high

from broker import Broker, broker
from command import directory_on_disk
from processes import MeasurementError, running, wait_until
from single import KINDS
from systems import create_kinds

# Takes 200 bytes as JSON.
JOB = {"text": "x" * 188}
HISTORY = {"retention": "1d"}
SYNC_SAMPLES = 21
# The defaults would need gigabytes of jobs before the newest segments, which are never compacted, stop mattering.
SMALL_SEGMENTS = 'log.segment_bytes = "1MiB"\nlog.snapshot_every_bytes = "1MiB"\n'
FILLER, FILLERS = "x" * 900_000, 8
SETTLED_S = 4


@dataclass(frozen=True)
class Kept:
    """The bytes for each job. The whole data directory also has the history, in the snapshots."""

    log: int
    directory: int


@dataclass(frozen=True)
class ColdReads:
    """The figures for 1,000 messages."""

    reads: float
    kib: int


def measure_syncs(binary: Path, parent: Path) -> int:
    """Returns the median number of commits from a publish to the response of a worker's waiting take."""
    take = {"subscriptions": [{"topic": f"jobs-{kind}", "subscription": "run"} for kind in range(KINDS)]}
    counts = []
    with directory_on_disk(parent) as directory, broker(binary, directory) as server:
        create_kinds(server, KINDS, HISTORY)
        with closing(HTTPConnection(server.http.host, server.http.port, timeout=60)) as worker:
            for kind in range(SYNC_SAMPLES):
                worker.request("POST", "/v1/take", json.dumps({**take, "wait": "20s"}))
                time.sleep(0.1)
                before = server.metric("millpond_sync_seconds_count")
                server.call("POST", f"/v1/topics/jobs-{kind}/messages", JOB)
                if not (response := json.load(worker.getresponse())).get("subscriptions"):
                    raise MeasurementError(f"a waiting take got no message, but {response}")
                counts.append(round(server.metric("millpond_sync_seconds_count") - before))
    return median_high(counts)


def measure_kept(binary: Path, jobs: int, parent: Path) -> Kept:
    """Returns the growth for each job whose publish and ack have commits of their own, as at a low rate."""
    with directory_on_disk(parent) as directory:
        (config := directory / "millpond.toml").write_text(SMALL_SEGMENTS)
        with broker(binary, directory, "--config", str(config)) as server:
            create_kinds(server, KINDS, HISTORY)
            server.call("PUT", "/v1/topics/filler", {"retention": "0s"})
            server.call("PUT", "/v1/topics/filler/subscriptions/run")
            before = _compacted_bytes(server)
            for number in range(jobs):
                server.call("POST", f"/v1/topics/jobs-{number % KINDS}/messages", JOB)
                _finish(server, f"jobs-{number % KINDS}", 1)
            after = _compacted_bytes(server)
    return Kept(*(round((new - old) / jobs) for old, new in zip(before, after, strict=True)))


def measure_cold_reads(binary: Path, jobs: int, parent: Path) -> ColdReads | None:
    """Drains one of the interleaved topics after a restart. Returns `None` if the disk has no counters.

    They count the reads of all processes, so the machine must be otherwise idle.
    """
    device = parent.stat().st_dev
    if not (counters := Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")).exists():
        return None
    with directory_on_disk(parent) as directory:
        # A start replays the log after the last snapshot, which would leave a short backlog in the broker's cache.
        (config := directory / "millpond.toml").write_text('log.snapshot_every_bytes = "1MiB"\n')
        with broker(binary, directory, "--config", str(config)) as server:
            create_kinds(server, KINDS, HISTORY)
            variables = {"SERVER_URL": server.api_url, "KINDS": str(KINDS), "JOBS": str(jobs)}
            with running(
                ["node", "millpond_single.js", "topics"], directory / "publisher.log", **variables
            ) as publisher:
                publisher.wait_for_success()
            server.process.kill(signal.SIGTERM)
        with broker(binary, directory) as server:
            _settled_bytes(server)
            os.sync()
            for path in server.data.rglob("*"):
                with suppress(FileNotFoundError, IsADirectoryError), path.open("rb") as file:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            before, messages = counters.read_text().split(), jobs // KINDS
            _finish(server, "jobs-0", messages)
            after = counters.read_text().split()
    reads, sectors = (1000 * (int(after[field]) - int(before[field])) / messages for field in (0, 2))
    if not reads:
        raise MeasurementError("the backlog was not read from the disk, so it cannot have been cold")
    return ColdReads(round(reads, 1), round(sectors / 2))


def _finish(server: Broker, topic: str, count: int) -> None:
    path = f"/v1/topics/{topic}/subscriptions/run"
    while count > 0:
        if not (messages := server.call("POST", f"{path}/take", {"count": min(count, 32)})["messages"]):
            raise MeasurementError(f"{count} messages are missing from {topic}")
        server.call("POST", f"{path}/settle", [{"receipt": it["receipt"], "outcome": "ack"} for it in messages])
        count -= len(messages)


def _compacted_bytes(server: Broker) -> tuple[float, int]:
    """Fills the newest segments with messages that are not kept, so that they always hold the same, and measures."""
    for _ in range(FILLERS):
        server.call("POST", "/v1/topics/filler/messages", FILLER)
        _finish(server, "filler", 1)
        # Each segment gets its snapshot.
        time.sleep(0.3)
    return _settled_bytes(server)


def _settled_bytes(server: Broker) -> tuple[float, int]:
    """Returns the sizes of the log and of the data directory, once they have stopped changing."""
    sizes, changed_at = (0.0, 0), time.monotonic()

    def is_settled() -> bool:
        nonlocal sizes, changed_at
        with suppress(FileNotFoundError):
            blocks = sum(path.stat().st_blocks for path in server.data.rglob("*"))
            if (now := (server.metric("millpond_log_bytes"), 512 * blocks)) == sizes:
                return time.monotonic() - changed_at >= SETTLED_S
            sizes = now
        changed_at = time.monotonic()
        return False

    wait_until([server.process], is_settled, "finish compacting")
    # The broker closes idle connections.
    server.http.close()
    return sizes
