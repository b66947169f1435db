"""Runs the workload "one job per request", and presents its results."""

from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median
from typing import Any

from command import progress
from single import Load, measure_load, systems
from storage import measure_cold_reads, measure_kept, measure_syncs

# The least time that a sync takes, in microseconds.
DISKS = {"real": 0, "3 ms syncs": 3_000}
# The disk, and whether the publishers share one client, as the requests of a web server do.
CASES = [("real", "separate"), ("3 ms syncs", "separate"), ("real", "shared")]


@dataclass(frozen=True)
class Result:
    disk: str
    clients: str
    system: str
    rounds: list[Load]


def measure_per_request(binary: Path, jobs: int, rounds: int, parent: Path) -> tuple[dict[str, Any], str]:
    """Returns the results as JSON and as text."""
    all_systems = systems(binary)
    results = {case: [Result(*case, system.name, []) for system in all_systems] for case in CASES}
    for number in range(1, rounds + 1):
        for disk, clients in CASES:
            for system, result in zip(all_systems, results[disk, clients], strict=True):
                result.rounds.append(load := measure_load(system, jobs, DISKS[disk], clients, parent))
                progress(f"round {number}: {system.name}, {disk}, {clients}: {load.jobs_per_s:,.0f} jobs/s")
    progress("counting syncs, kept bytes and cold reads")
    syncs, kept = measure_syncs(binary, parent), measure_kept(binary, jobs // 5, parent)
    cold = measure_cold_reads(binary, jobs, parent)
    shards = [load.shard for of_case in results.values() for load in of_case[0].rounds if load.shard]
    longest_round_ms = max(shard.longest_round_cpu_ms for shard in shards)
    report = {
        "loads": [asdict(result) for of_case in results.values() for result in of_case],
        "syncs_to_delivery": syncs,
        "kept_bytes_per_job": asdict(kept),
        "per_1000_cold_messages": cold and asdict(cold),
        "longest_round_cpu_ms": longest_round_ms,
    }
    lines = [
        "| disk | clients | system | jobs a second | server CPU per job, µs | Millpond's rate over it |",
        "|---|---|---|---|---|---|",
        *(_row(result, of_case[0]) for of_case in results.values() for result in of_case),
        "",
        "| Millpond | |",
        "|---|---|",
        f"| syncs from publish to delivery | {syncs} |",
        f"| disk kept per job, once compacted | {kept.directory:,} bytes, of which {kept.log:,} in the log |",
        f"| disk reads per 1,000 cold messages | {f'{cold.reads:,.0f}, of {cold.kib:,} KiB' if cold else 'unknown'} |",
        f"| the longest round, in CPU time | {longest_round_ms} ms |",
    ]
    return report, "\n".join(lines)


def _row(result: Result, millpond: Result) -> str:
    rates, cpu_us = [load.jobs_per_s for load in result.rounds], median(load.cpu_us_per_job for load in result.rounds)
    pairs = zip(millpond.rounds, result.rounds, strict=True)
    ratio = median(own.jobs_per_s / other.jobs_per_s for own, other in pairs)
    spread = f"{median(rates):,.0f} ({min(rates):,.0f}-{max(rates):,.0f})"
    return f"| {result.disk} | {result.clients} | {result.system} | {spread} | {cpu_us:,.0f} | {ratio:.2f} |"
