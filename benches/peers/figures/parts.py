"""The parts of a run. Each is one call of a bench, whose JSON output is kept."""

import json
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from processes import MeasurementError

SYNC_US, ROUND_TRIP_US = 2000, 1000
CONDITIONS = str(Path(__file__).resolve().parents[1] / "conditions/run")
FAR = (CONDITIONS, "network", str(ROUND_TRIP_US))
FAR_AND_SLOW = (*FAR, CONDITIONS, "disk", str(SYNC_US), "overlapping")
FAR_AND_SERIAL = (*FAR, CONDITIONS, "disk", str(SYNC_US), "serial")


@dataclass(frozen=True)
class Part:
    name: str
    # `peers` is millpond-peers, and any other name is a directory in benches/peers/.
    program: str
    # An estimate for two quiet cores.
    minutes: float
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
        """Returns the report. A peer's failed round does not fail the part, as the page shows it."""
        if status and not (status == 1 and output and self.peers):
            raise MeasurementError(f"the bench exited with {status}")
        report = json.loads(output)
        if self.peers:
            failures = [error for row in report["results"] if row["server"] == "millpond" for error in row["failures"]]
            if failures:
                raise MeasurementError(f"Millpond failed: {failures[0]}")
        return report


ASK = f"--questions --sync-us {SYNC_US}"
ASK_QUICKLY = "--rounds 1 --seconds 0.5"
RUST, RUST_QUICKLY = "--rounds 3 --seconds 2", "--rounds 1 --seconds 1"
SERVERS = ("redis", "nats", "nats-batch", "beanstalkd", "postgres", "rabbitmq", "iggy")

PARTS = [
    Part("questions", "workers", 7.5, ASK, "--rounds 3", ASK_QUICKLY, FAR),
    Part("serial", "workers", 1, f"{ASK} --disk serial --only rate", "--rounds 3", ASK_QUICKLY, FAR),
    Part("cluster", "workers", 3, f"{ASK} --only cluster", "--rounds 2", f"{ASK_QUICKLY} --peers", FAR),
    Part("backlog", "workers", 3, f"{ASK} --only backlog", "--rounds 1", f"{ASK_QUICKLY} --backlog 10000", FAR),
    Part("rust", "rust", 1, "--slots 32", RUST, RUST_QUICKLY, FAR_AND_SLOW),
    Part("rust-serial", "rust", 0.5, "--slots 32 --clients separate", RUST, RUST_QUICKLY, FAR_AND_SERIAL),
    Part(
        "workers",
        "workers",
        1.5,
        "--application --strict --no-idle",
        "--rounds 2 --jobs 4000",
        "--rounds 1 --jobs 1000",
        FAR_AND_SLOW,
    ),
    Part("celery", "workers", 1, "--celery", "--rounds 2 --jobs 6000", "--rounds 1 --jobs 1000", FAR_AND_SLOW),
    Part("fast", "workers", 0.5, "--questions --sync-us 0 --only rate --peers bullmq", "--rounds 3", ASK_QUICKLY),
    Part("rust-fast", "rust", 1, "--slots 32", RUST, RUST_QUICKLY),
    Part("servers", "peers", 4.5, "--quick", "--rounds 1", "--rounds 1", peers=SERVERS),
]
