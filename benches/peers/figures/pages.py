"""Fills the templates beside this file with a run's figures."""

import math
import re
from collections.abc import Mapping
from dataclasses import asdict, replace
from pathlib import Path
from statistics import median
from string import Template
from typing import Any

import chart
import comparisons
from context import Context
from parts import ROUND_TRIP_US, SERVERS, SYNC_US
from processes import MeasurementError
from tables import Comparison, beside_best_peers, listed, number, peers_ahead, side_by_side, table

PAGE, CHART, README = Path("docs/reference/performance.md"), Path("docs/reference/comparison.svg"), Path("README.md")
WRITTEN = [PAGE, CHART, README]
# The README's two places for figures: one item of its limits, and the body of one section.
README_LIMIT = re.compile(r"^- .*performance\.md#.*\n(?:  .*\n)*", re.MULTILINE)
README_SECTION = re.compile(r"(?<=^## Performance\n\n).*?(?=\n^## )", re.MULTILINE | re.DOTALL)


def render(context: Context, measured: Mapping[str, Any], readme: str) -> dict[Path, str]:
    """Returns the text of each of the `WRITTEN` files."""
    reports = {name: part["report"] for name, part in measured.items()}
    asked = {
        name: comparisons.questions(title, reports, columns) for name, (title, columns) in comparisons.QUESTIONS.items()
    }
    rust = comparisons.rust("one job per request in Rust", reports["rust"], reports["rust-serial"])
    workers, recovery = comparisons.workers(reports["workers"]), comparisons.recovery(reports["workers"])
    celery = comparisons.celery(reports["celery"])
    fast_rust = comparisons.rust("tasks in Rust", reports["rust-fast"])
    fast = [
        comparisons.questions("tasks in TypeScript", reports, comparisons.FAST),
        _only(fast_rust, "apalis"),
        replace(_only(fast_rust, "Redis"), title="the same, against no retries"),
        comparisons.servers("retries", reports["servers"], comparisons.RETRIES),
        comparisons.servers("batches", reports["servers"], comparisons.RATES),
        comparisons.servers("a steady load", reports["servers"], comparisons.LATENCY),
    ]
    slow = [*asked.values(), rust, *workers, *recovery, *celery]
    headlines = [
        _headline("a send, median ms", asked["send"], 0),
        _headline("from a send to its handler, p99 ms", asked["send"], 3),
        _headline("jobs a second in TypeScript, one per request", asked["rate"], 0),
        _headline("the same in Rust", _only(rust, "apalis"), 0),
        _headline("the same, against a bare stream without retries", _only(rust, "Redis"), 0),
        _headline("a cluster's failover, ms", asked["cluster"], 3),
    ]
    values = {
        **{name: side_by_side(comparison) for name, comparison in asked.items()},
        "rust": side_by_side(rust),
        "workers": side_by_side(*workers),
        "recovery": _beside_one_peer(recovery),
        "celery": _beside_one_peer(celery),
        "fast": beside_best_peers(fast),
        "headlines": table(["measure", "Millpond", "peer"], headlines),
        "backlog_jobs": number(reports["backlog"]["backlog"]),
        "drain_max_s": number(4 * reports["backlog"]["seconds"]),
        "storm_jobs": number(1000 * reports["questions"]["seconds"]),
        "downtime_s": number(3 * reports["cluster"]["seconds"]),
        "send_ms": number(asked["send"].own_value(0).median),
        **_ahead([*slow, *(replace(one, title=f"fast disk, {one.title}") for one in fast)]),
        **_context(context, measured),
    }

    def fill(name: str) -> str:
        return Template((Path(__file__).parent / name).read_text()).substitute(values)

    return {
        PAGE: fill("performance.md.in"),
        CHART: chart.draw([asked["rate"], rust, asked["slots"], asked["cluster"]]),
        README: update_readme(readme, fill("readme-limit.md.in"), fill("readme-section.md.in")),
    }


def update_readme(readme: str, limit: str, section: str) -> str:
    for name, pattern, text in [
        ("limit that links to the performance page", README_LIMIT, limit),
        ("Performance", README_SECTION, section),
    ]:
        if not (found := pattern.search(readme)):
            raise MeasurementError(f"the README has no {name} that matches {pattern.pattern}")
        readme = readme[: found.start()] + text + readme[found.end() :]
    return readme


def _headline(name: str, comparison: Comparison, column: int) -> list[str]:
    """Sets a measure beside that of the best synced peer, without versions."""
    ranked = comparison.ranked(column, syncs=True)
    peers = [(re.sub(r" \d\S*| on Redis.*", "", peer), value) for peer, value in ranked]
    return [name, number(comparison.own_value(column).median), listed(peers[:1]) or "not measured"]


def _only(comparison: Comparison, prefix: str) -> Comparison:
    return replace(comparison, peers=[peer for peer in comparison.peers if peer.name.startswith(prefix)])


def _beside_one_peer(compared: list[Comparison]) -> str:
    """Returns one table for comparisons that share their peer, which is listed once."""
    return side_by_side(*(replace(one, peers=[]) for one in compared[:-1]), compared[-1])


def _ahead(compared: list[Comparison]) -> dict[str, str]:
    lines = peers_ahead(compared)
    return {
        "ahead": table(["measure", "Millpond", "ahead, and synced", "ahead, but not synced"], lines),
        "measures": str(sum(len(comparison.measures) for comparison in compared)),
        "measures_behind": str(len(lines)),
        "measures_behind_synced": str(sum(bool(synced) for _, _, synced, _ in lines)),
    }


def _context(context: Context, measured: Mapping[str, Any]) -> dict[str, str]:
    remarks = []
    if stolen := math.ceil(max(part["stolen_percent"] for part in measured.values())):
        remarks.append(f"The host withheld up to {stolen}% of the CPU time during a part of the run.")
    asked = (part["report"] for part in measured.values() if "systems" in part["report"])
    failing = sorted({name for report in asked for name in comparisons.failed_rounds(report)})
    remarks += [f"{name} failed in some rounds. Its figures come from the others." for name in failing]
    remarks += comparisons.gaps(measured["servers"]["report"], SERVERS)
    return {name: str(value) for name, value in asdict(context).items()} | {
        "machine": "a virtual machine" if context.is_virtual else "a machine",
        "remarks": "".join(f"\n- {remark}" for remark in remarks),
        "real_sync_ms": number(median(part["sync_ms"] for part in measured.values())),
        "sync_ms": number(SYNC_US / 1000),
        "round_trip_ms": number(ROUND_TRIP_US / 1000),
    }
