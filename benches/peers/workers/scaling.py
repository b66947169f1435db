"""Measures one worker on one cluster and on three, with every broker held to the same CPU quota.

By default, a single broker stands in for each cluster. The brokers' own counts are read only twice,
because that uses their quota.
"""

import argparse
import sys
import time
from contextlib import ExitStack
from dataclasses import asdict, dataclass, field
from itertools import chain
from pathlib import Path
from statistics import median
from typing import Any

from broker import Broker, cluster
from command import directory_on_disk, progress
from processes import MeasurementError, running, wait_until
from quota import cpu_quota

WORKERS = {
    "Python": [sys.executable, "-m", "millpond", "work", "--log-level", "WARNING", "millpond_clusters:app"],
    "TypeScript": ["node", "millpond_clusters.js"],
}
SLOTS = 32
# Clusters and slots. The second case shows how much of the gain comes from the larger takes that more slots allow.
CASES = [(1, SLOTS), (1, 3 * SLOTS), (3, 3 * SLOTS)]
BATCH = 1_000
WARM_UP_S = 1


@dataclass
class Scaling:
    """The results of one case, with one value for each round."""

    worker: str
    clusters: int
    slots: int
    jobs_per_s: list[float] = field(default_factory=list)
    # The least that any broker or first leader used of its quota. Well below 100, the brokers were not the bottleneck.
    quota_used_percent: list[int] = field(default_factory=list)
    # The median over the rounds of the rate divided by that of each case with one cluster, by its slots.
    ratios: dict[int, float] = field(default_factory=dict)


def measure_scaling(binary: Path, options: argparse.Namespace) -> tuple[dict[str, Any], str]:
    """Returns the results as JSON and as text."""
    results = []
    for worker in WORKERS:
        *singles, several = cases = [Scaling(worker, *case) for case in CASES]
        for number in range(1, options.rounds + 1):
            for case in cases:
                _measure(case, binary, options)
                progress(
                    f"round {number}: {worker}, {case.clusters} x, {case.slots} slots: {case.jobs_per_s[-1]:,.0f}/s"
                )
        for single in singles:
            pairs = zip(several.jobs_per_s, single.jobs_per_s, strict=True)
            several.ratios[single.slots] = round(median(three / one for three, one in pairs), 2)
        results += cases
    report = {"quota_percent": options.quota, "members": options.members, "scaling": [asdict(one) for one in results]}
    return report, _table(results, options.quota, options.members)


def _measure(case: Scaling, binary: Path, options: argparse.Namespace) -> None:
    with directory_on_disk(options.directory) as directory, ExitStack() as stack:
        clusters = []
        for number in range(case.clusters):
            clusters.append(stack.enter_context(cluster(binary, directory / str(number), options.members)))
            _fill(clusters[-1][0], number, options.jobs)
        for member in chain(*clusters):
            stack.enter_context(cpu_quota(member.process.pid, options.quota))
        servers = [members[0] for members in clusters]
        urls = " ".join(",".join(member.api_url for member in members) for members in clusters)
        variables = {"SERVER_URLS": urls, "CONCURRENCY": str(case.slots)}
        worker = stack.enter_context(running(WORKERS[case.worker], directory / "worker.log", **variables))
        wait_until([worker], lambda: all(_read(one)[1] < options.jobs for one in servers), "start on every cluster")
        time.sleep(WARM_UP_S)
        before = [_read(server) for server in servers]
        time.sleep(options.seconds)
        after = [_read(server) for server in servers]
        worker.check_running()
    if any(left == 0 for _, left, _ in after):
        raise MeasurementError("a broker ran out of jobs; raise --jobs, or lower --quota or --seconds")
    spans = [
        (end[0] - start[0], start[1] - end[1], end[2] - start[2]) for start, end in zip(before, after, strict=True)
    ]
    case.jobs_per_s.append(round(sum(jobs / seconds for seconds, jobs, _ in spans), 1))
    case.quota_used_percent.append(round(min(1e4 * cpu_s / seconds / options.quota for seconds, _, cpu_s in spans)))


def _fill(server: Broker, kind: int, jobs: int) -> None:
    server.call("PUT", f"/v1/topics/jobs-{kind}")
    server.call("PUT", f"/v1/topics/jobs-{kind}/subscriptions/run")
    for first in range(0, jobs, BATCH):
        batch = [{"payload": f'{{"number":{number}}}'} for number in range(first, min(first + BATCH, jobs))]
        server.call("POST", f"/v1/topics/jobs-{kind}/messages/batch", batch)


def _read(server: Broker) -> tuple[float, int, float]:
    """Returns the time, the number of unfinished jobs, and the broker's CPU time."""
    # The broker closes an idle connection.
    server.http.close()
    backlog = int(server.call("GET", "/v1/overview?limit=1")["totals"]["backlog"])
    return time.monotonic(), backlog, server.process.cpu_s()


def _table(results: list[Scaling], quota: int, members: int) -> str:
    lines = ["| worker | clusters | slots | jobs a second | quota used, % | ratio |", "|---|---|---|---|---|---|"]
    for it in results:
        spread = f"{median(it.jobs_per_s):,.0f} ({min(it.jobs_per_s):,.0f}-{max(it.jobs_per_s):,.0f})"
        ratios = ", ".join(f"{ratio:.2f} to one with {slots} slots" for slots, ratio in it.ratios.items())
        lines.append(
            f"| {it.worker} | {it.clusters} | {it.slots} | {spread} | {min(it.quota_used_percent)} | {ratios} |"
        )
    return "\n".join([*lines, "", f"Brokers per cluster: {members}. Each has {quota} % of a core."])
