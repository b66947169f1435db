"""Measures how long short jobs wait after a worker was killed in the middle of unrelated long ones."""

from dataclasses import dataclass
from pathlib import Path
from statistics import median

from command import directory_on_disk
from processes import Process, running, wait_until
from systems import System

VIDEOS, MAILS = 4, 100
# Both systems default to 30 s, which would only delay the return of the videos.
LEASE_MS = 2000


@dataclass(frozen=True)
class Recovery:
    system: str
    median_wait_ms: float
    longest_wait_ms: float


def measure_recovery(system: System, parent: Path) -> Recovery:
    """Replaces a killed worker at once, and times the mails of the next ten seconds from send to handler."""
    with directory_on_disk(parent) as directory, system.serve(directory, 0) as server:
        variables = {"SERVER_URL": server.url, "LEASE_MS": str(LEASE_MS)}

        def send(kind: str, jobs: int) -> None:
            with running(
                [*system.recovery_send, kind], directory / "sender.log", JOBS=str(jobs), **variables
            ) as sender:
                sender.wait_for_success()

        with running(system.recovery_work, directory / "worker.log", **variables) as worker:
            send("video", VIDEOS)
            wait_until([worker], lambda: len(_events(worker, "video")) == VIDEOS, "start the videos")
        with running(system.recovery_work, directory / "successor.log", **variables) as successor:
            send("mail", MAILS)
            if not _events(successor, "video"):
                raise successor.error("got no job of the killed worker while the mails were sent")
            wait_until([successor], lambda: len(_events(successor, "mail")) >= MAILS, "run the mails")
            waits_ms = [1000 * float(seconds) for seconds in _events(successor, "mail")]
    return Recovery(system.name, round(median(waits_ms), 2), round(max(waits_ms), 2))


def _events(worker: Process, kind: str) -> list[str]:
    return [line.split()[1] for line in worker.log.read_text().splitlines() if line.startswith(f"{kind} ")]
