"""The parts of a run. Each is one call of a bench, whose JSON output is kept."""

import json
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from processes import MeasurementError


@dataclass(frozen=True)
class Part:
    name: str
    # `load` is the load bench, `peers` is millpond-peers, and any other name is a directory in benches/peers/.
    program: str
    # An estimate for two quiet cores.
    minutes: float
    options: str
    # The sizes of a published run, and those of `--quick`.
    full: str
    quick: str
    # The servers that millpond-peers measures beside Millpond.
    peers: tuple[str, ...] = ()

    def arguments(
        self, binary: Path, directory: Path, without: Collection[str], iggy: Path | None, *, is_quick: bool
    ) -> list[str]:
        # The options come first, because the first may select the script's program.
        arguments = f"{self.options} {self.quick if is_quick else self.full} --output json".split()
        arguments += ["--broker" if self.program == "load" else "--millpond", str(binary)]
        arguments += ["--dir" if self.program in ("load", "peers") else "--directory", str(directory)]
        peers = [peer for peer in self.peers if peer not in without and (iggy or peer != "iggy")]
        if self.peers:
            arguments += ["--only", ",".join(["millpond", *peers])]
        if "iggy" in peers:
            arguments += ["--iggy-server", str(iggy)]
        return arguments

    def parse(self, status: int, output: str) -> Any:
        """Returns the report. A peer's failed round or a missed goal does not fail the part, as the page shows it."""
        report = json.loads(output) if status == 0 or (status == 1 and output) else {}
        if status and not (report and (self.peers or report.get("all_met") is False)):
            raise MeasurementError(f"the bench exited with {status}")
        if self.peers:
            failures = [error for row in report["results"] if row["server"] == "millpond" for error in row["failures"]]
            # A failure outside the workloads starts with the name of its peer or of its measurement.
            failures += [
                error for error in report.get("cluster", {}).get("failures", []) if not error.startswith(self.peers)
            ]
            if failures:
                raise MeasurementError(f"Millpond failed: {failures[0]}")
        return report


RATES = "sync_4k,publish_1k_deep,consume_ack_1k,ack_alone,http_publish,http_take_ack,http_take_ack_single"
# What the shares of the baseline program need besides.
SHARES = "read_bulk,publish_128,quinn_128,stored_128"
COSTS = "cost_retries,cost_idempotency,cost_fair,cost_order"

# The README's figures come from the parts up to `costs`.
PARTS = [
    Part("requests", "workers", 4, "--per-request", "--rounds 3 --jobs 16000", "--rounds 1 --jobs 1000"),
    Part("rust", "rust", 3, "", "--rounds 3 --seconds 3", "--rounds 1 --seconds 1"),
    Part("celery", "workers", 2, "--celery", "--rounds 3 --jobs 16000", "--rounds 1 --jobs 1000"),
    Part("groups", "workers", 1, "--groups", "--rounds 3 --parts 10000", "--rounds 1 --parts 100"),
    Part(
        "servers",
        "peers",
        13,
        "--quick",
        "--rounds 3",
        "--rounds 1",
        ("redis", "nats", "nats-batch", "beanstalkd", "postgres", "rabbitmq", "iggy"),
    ),
    Part(
        "clusters",
        "peers",
        5,
        "--quick --clusters",
        "--rounds 3 --failovers 5",
        "--rounds 1 --failovers 1",
        ("nats", "nats-batch", "rabbitmq"),
    ),
    Part("rates", "load", 1.5, f"--quick --only {RATES},{SHARES}", "--rounds 3", "--rounds 1"),
    Part("costs", "load", 2.5, "--quick", f"--rounds 2 --only {COSTS}", "--rounds 1 --only cost_retries"),
    Part("tasks", "tasks", 1, "--only outage batches", "--rounds 3", "--rounds 1 --scale 0.01"),
    Part(
        "workers",
        "workers",
        3,
        "--application --strict",
        "--rounds 3 --jobs 10000",
        "--rounds 1 --jobs 1000 --idle-workers 2",
    ),
    Part(
        "outage", "load", 1, "--rounds 1 --only outage_retries", "--outage-messages 10000000", "--outage-messages 1000"
    ),
    Part("outbox", "outbox", 0.5, "", "--rows 100000", "--rows 1000 --seconds 1"),
    Part("push", "push", 0.5, "", "--rounds 3 --messages 50000", "--rounds 1 --messages 1000 --hanging 2 --seconds 1"),
]
