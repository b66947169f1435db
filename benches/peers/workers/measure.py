"""Measures one worker as it drains a backlog on a new server.

The server's own count of unfinished jobs is the clock, so a job counts only once its ack has arrived there.
"""

import tempfile
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from processes import MeasurementError, Process, running
from systems import Server, System

POLL_INTERVAL_S = 0.02
STALL_TIMEOUT_S = 60


@dataclass(frozen=True)
class Sample:
    seconds: float
    finished: int
    memory_mib: float


def drain(
    system: System, jobs: int, kinds: int, concurrency: int, parent: Path, tenths: Iterable[int]
) -> Iterator[Sample]:
    """Publishes the jobs, starts a worker, and yields a sample from the end of each of these tenths of them."""
    with tempfile.TemporaryDirectory(dir=parent) as name, system.serve(directory := Path(name), kinds) as server:
        variables = {"SERVER_URL": server.url, "JOBS": str(jobs), "KINDS": str(kinds), "CONCURRENCY": str(concurrency)}
        with running(system.publish, directory / "publisher.log", **variables) as publisher:
            publisher.wait_for_success()
        if (stored := server.unfinished()) != jobs:
            raise MeasurementError(f"{system.name} has stored {stored} jobs instead of {jobs}")
        with running(system.work, directory / "worker.log", **variables) as worker:
            for tenth in tenths:
                left = _wait_for_backlog(server, worker, jobs - jobs * tenth // 10)
                yield Sample(time.monotonic(), jobs - left, worker.memory_mib())
            _wait_for_backlog(server, worker, 0)
            if server.has_failures(worker.log.read_text()):
                raise worker.error("has failed a job")


def rate(samples: list[Sample]) -> float:
    """Returns the jobs a second between the first sample and the last."""
    first, last = samples[0], samples[-1]
    if first.finished == last.finished:
        raise MeasurementError("the worker finished all jobs between two readings; raise --jobs")
    return (last.finished - first.finished) / (last.seconds - first.seconds)


def _wait_for_backlog(server: Server, worker: Process, target: int) -> int:
    """Waits until at most `target` jobs are unfinished, and returns their number."""
    before, progress_at = None, time.monotonic()
    while (left := server.unfinished()) > target:
        worker.check_running()
        if left != before:
            before, progress_at = left, time.monotonic()
        elif time.monotonic() - progress_at > STALL_TIMEOUT_S:
            raise worker.error(f"finished no job for {STALL_TIMEOUT_S} s")
        time.sleep(POLL_INTERVAL_S)
    return left
