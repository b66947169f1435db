"""The parts of a run. Each calls one bench once or several times, and its JSON output is kept."""

import json
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from processes import MeasurementError

SYNC_US, ROUND_TRIP_US = 2000, 1000
CONDITIONS = str(Path(__file__).resolve().parents[1] / "conditions/run")
FAR = (CONDITIONS, "network", str(ROUND_TRIP_US))
SLOW = (CONDITIONS, "disk", str(SYNC_US), "overlapping")
SERIAL = (CONDITIONS, "disk", str(SYNC_US), "serial")


@dataclass(frozen=True)
class Part:
    name: str
    # `peers` is millpond-peers, and any other name is a directory in benches/peers/.
    program: str
    # How often the bench is called if there is time. Each further call adds a round to the report.
    calls: int
    # An estimate for one call on two quiet cores.
    seconds: int
    options: str
    # The sizes of a published run, and those of `--quick`.
    full: str
    quick: str
    # The command under which the bench runs. The questions slow each server's disk themselves.
    conditions: tuple[str, ...] = ()
    # The servers that millpond-peers measures beside Millpond.
    peers: tuple[str, ...] = ()

    def arguments(
        self, binary: Path, directory: Path, without: Collection[str], iggy: Path | None, *, is_quick: bool
    ) -> list[str]:
        # The options come first, because the first may select the script's program.
        arguments = f"{self.options} {self.quick if is_quick else self.full} --output json".split()
        arguments += ["--millpond", str(binary)]
        arguments += ["--dir" if self.program == "peers" else "--directory", str(directory)]
        peers = [peer for peer in self.peers if peer not in without and (iggy or peer != "iggy")]
        if self.peers:
            arguments += ["--only", ",".join(["millpond", *peers])]
        if "iggy" in peers:
            arguments += ["--iggy-server", str(iggy)]
        return arguments

    def parse(self, status: int, output: str) -> Any:
        """Returns the report. A peer's failed workload does not fail the part, because the pages show it."""
        if status and not (status == 1 and output and self.peers):
            raise MeasurementError(f"the bench exited with {status}")
        report = json.loads(output)
        for row in report["results"] if self.peers else []:
            if row["server"] == "millpond" and row["failures"]:
                raise MeasurementError(f"Millpond failed: {row['failures'][0]}")
        return _by_system(report["loads"]) if self.program == "rust" else report


def merge(earlier: Any, later: Any) -> Any:
    """Returns one report with the rounds of two calls of the questions, or of the bench in Rust."""
    pairs = zip(earlier["systems"], later["systems"], strict=True)
    return later | {"systems": [new | {"rounds": old["rounds"] + new["rounds"]} for old, new in pairs]}


def _by_system(loads: Any) -> Any:
    """Gives one round of the bench in Rust the form of the questions' report, and their prefix for a shared client."""
    figures: dict[str, dict[str, float]] = {load["name"]: {} for load in loads}
    for load in loads:
        [measured] = load["rounds"]
        prefix = "shared_" if load["clients"] == "shared" else ""
        figures[load["name"]] |= {prefix + name: value for name, value in (measured or {}).items() if value is not None}
    return {"systems": [{"name": name, "syncs": True, "rounds": [one]} for name, one in figures.items()]}


def _ask(name: str, calls: int, seconds: int, options: str, *, scale_s: int = 2, is_far: bool = True) -> Part:
    options = f"--questions --sync-us {SYNC_US} --rounds 1 {options}"
    quick = "--seconds 0.5 --backlog 10000"
    return Part(name, "workers", calls, seconds, options, f"--seconds {scale_s}", quick, FAR if is_far else ())


def _rust(name: str, calls: int, seconds: int, options: str, *conditions: str) -> Part:
    return Part(name, "rust", calls, seconds, f"--rounds 1 {options}", "--seconds 2", "--seconds 1", conditions)


def _drain(name: str, seconds: int, options: str, jobs: int) -> Part:
    sizes = f"--rounds 1 --jobs {jobs}", "--rounds 1 --jobs 2000"
    return Part(name, "workers", 1, seconds, options, *sizes, (*FAR, *SLOW))


CLUSTERS = ("nats", "nats-batch")
SERVERS = ("redis", "nats", "nats-batch", "beanstalkd", "postgres", "rabbitmq", "iggy")
REDIS_PEERS = "--only rate shared --peers bullmq stream"

# `local` means slow syncs without added round trips. The goals' parts come first, and get their further calls first.
PARTS = [
    _rust("rust-local", 3, 19, "--slots 32", *SLOW),
    _ask("local", 3, 27, REDIS_PEERS, is_far=False),
    _rust("rust-fast", 3, 19, "--slots 32"),
    _ask("fast", 3, 27, f"{REDIS_PEERS} --sync-us 0", is_far=False),
    _rust("rust", 3, 19, "--slots 32", *FAR, *SLOW),
    _ask("rate", 3, 36, "--only rate shared"),
    _ask("send", 3, 18, "--only send", scale_s=3),
    _ask("serial", 3, 19, "--only rate --disk serial"),
    _rust("rust-serial", 3, 10, "--slots 32 --clients separate", *FAR, *SERIAL),
    _rust("rust-slots", 3, 19, "--slots 1024", *FAR, *SLOW),
    _rust("rust-fast-slots", 3, 19, "--slots 1024"),
    _ask("slots", 3, 13, "--only slots"),
    _ask("import", 3, 16, "--only import"),
    _ask("storm", 3, 13, "--only storm", scale_s=3),
    _ask("peak", 3, 41, "--only peak"),
    _ask("cluster", 3, 90, "--only cluster"),
    _drain("workers", 65, "--application --strict --no-idle", 4000),
    _drain("celery", 35, "--celery", 6000),
    _ask("backlog", 1, 150, "--only backlog"),
    Part("cluster-batches", "peers", 1, 70, "--quick --clusters --rounds 1 --failovers 0", "", "", peers=CLUSTERS),
    Part("servers", "peers", 1, 230, "--quick --rounds 1", "", "", peers=SERVERS),
]
