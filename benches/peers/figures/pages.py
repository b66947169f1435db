"""Fills the templates beside this file with a run's figures."""

import math
import re
from collections.abc import Mapping
from dataclasses import asdict, replace
from itertools import chain
from pathlib import Path
from statistics import median
from string import Template
from typing import Any

import chart
import comparisons
import goals
from context import Context
from parts import CLUSTERS, PARTS, ROUND_TRIP_US, SERVERS, SYNC_US
from processes import MeasurementError
from tables import Comparison, beside_best_peers, listed, number, peers_ahead, short_name, side_by_side, table

PAGE, CHART, README = Path("docs/reference/performance.md"), Path("docs/reference/comparison.svg"), Path("README.md")
DETAILS = Path("benches/peers/RESULTS.md")
WRITTEN = [PAGE, CHART, DETAILS, README]
README_SECTION = re.compile(r"(?<=^## Performance\n\n).*?(?=\n^## )", re.MULTILINE | re.DOTALL)
NO_RESULTS = "This run has no results for it."


def render(context: Context, measured: Mapping[str, Any], readme: str) -> dict[Path, str]:
    """Returns the text of each of the `WRITTEN` files. They name the parts that `measured` lacks."""
    reports = {name: part["report"] for name, part in measured.items()}
    asked = {
        name: comparisons.questions(title, reports, columns) for name, (title, columns) in comparisons.QUESTIONS.items()
    }
    workers = comparisons.workers(reports["workers"]) if "workers" in reports else []
    recovery = comparisons.recovery(reports["workers"]) if "workers" in reports else []
    celery = comparisons.celery(reports["celery"]) if "celery" in reports else []
    # By the words in which the README says that a peer is ahead.
    slow = {
        "a job's latency": [asked["send"]],
        "single jobs": [asked[name] for name in ("rate", "rust", "local", "rust_local")],
        "busy slots": [asked["slots"]],
        "workers": workers,
        "a killed worker": recovery,
        "Celery": celery,
        "imports": [asked["beside_import"]],
        "clusters": [asked["cluster"]],
        "a large backlog": [asked["backlog"]],
        "retries' lateness": [asked["storm"]],
        "the server's costs": [asked["costs"]],
    }
    fast = _fast(reports)
    values = {
        **{name: side_by_side(comparison) for name, comparison in asked.items()},
        "ratios": goals.ratios(reports),
        "workers": side_by_side(*workers) if workers else NO_RESULTS,
        "recovery": _beside_one_peer(recovery),
        "celery": _beside_one_peer(celery),
        "fast": beside_best_peers(fast),
        "headlines": _headlines(asked),
        **_sizes(reports),
        "versions": _versions([*chain(*slow.values()), *fast]),
        **_ahead(slow, fast),
        **_context(context, measured),
    }
    values["earlier_iggy"] = "" if _has_iggy(reports) else _fill("earlier-iggy.md.in", {})
    values["without_iggy"] = "" if _has_iggy(reports) else " Iggy, which was ahead in batches, is not counted."
    return {
        PAGE: _fill("performance.md.in", values),
        CHART: chart.draw([asked["rate"], asked["rust"], asked["slots"], asked["cluster"]]),
        DETAILS: _fill("results.md.in", values),
        README: update_readme(readme, _fill("readme-section.md.in", values)),
    }


def update_readme(readme: str, section: str) -> str:
    if not (found := README_SECTION.search(readme)):
        raise MeasurementError("the README has no section Performance that another one follows")
    return readme[: found.start()] + section + readme[found.end() :]


def _fill(template: str, values: Mapping[str, str]) -> str:
    return Template((Path(__file__).parent / template).read_text()).substitute(values)


def _fast(reports: Mapping[str, Any]) -> list[Comparison]:
    topics = [
        ("retries", "servers", comparisons.RETRIES),
        ("batches", "servers", comparisons.RATES),
        ("a steady load", "servers", comparisons.LATENCY),
        ("a cluster's batches", "cluster-batches", comparisons.RATES),
    ]
    return [
        comparisons.questions("single jobs in Node", reports, comparisons.FAST),
        comparisons.questions("single jobs in Rust", reports, comparisons.FAST_RUST),
        *(comparisons.servers(title, reports[part], columns) for title, part, columns in topics if part in reports),
    ]


def _has_iggy(reports: Mapping[str, Any]) -> bool:
    return "servers" in reports and any(row["server"] == "iggy" for row in reports["servers"]["results"])


def _headlines(asked: Mapping[str, Comparison]) -> str:
    lines = [
        _headline("a send, median ms", asked["send"], 0),
        _headline("from a send to its handler, p99 ms", asked["send"], 3),
        _headline("single jobs a second, TypeScript", _only(asked["rate"], "BullMQ"), 0),
        _headline("single jobs a second, Rust", _only(asked["rust"], "apalis"), 0),
        _headline("the same, against a bare stream without retries", _only(asked["rust"], "Redis"), 0),
        _headline("a cluster's failover, ms", asked["cluster"], 3),
    ]
    return table(["measure", "Millpond", "peer"], lines)


def _headline(name: str, comparison: Comparison, column: int) -> list[str]:
    """Sets a measure beside that of the best synced peer."""
    best = comparison.ranked(column, syncs=True)[:1]
    return [name, comparison.own_median(column), listed(best) or "not measured"]


def _only(comparison: Comparison, prefix: str) -> Comparison:
    return replace(comparison, peers=[peer for peer in comparison.peers if peer.name.startswith(prefix)])


def _beside_one_peer(compared: list[Comparison]) -> str:
    """Returns one table for comparisons that share their peer, which is listed once."""
    return side_by_side(*(replace(one, peers=[]) for one in compared[:-1]), compared[-1]) if compared else NO_RESULTS


def _sizes(reports: Mapping[str, Any]) -> dict[str, str]:
    """The factors are those of the loads in workers/questions.py and apps/questions.js."""
    sizes = {
        "backlog_jobs": ("backlog", "backlog", 1),
        "drain_max_s": ("backlog", "seconds", 3),
        "storm_jobs": ("storm", "seconds", 1000),
        "downtime_s": ("cluster", "seconds", 2),
    }
    return {
        name: number(factor * reports[part][field]) if part in reports else "some"
        for name, (part, field, factor) in sizes.items()
    }


def _versions(compared: list[Comparison]) -> str:
    names = " ".join(peer.name for comparison in compared for peer in comparison.peers)
    return ", ".join(dict.fromkeys(re.findall(r"\w+ \d\S*", names)))


def _leaders(compared: list[Comparison]) -> str:
    """Returns the names of the peers that lead in some measure. One that also leads with syncs is named once."""
    leaders: dict[str, str] = {}
    for syncs in (True, False):
        for one in compared:
            for column in range(len(one.measures)):
                for name, _ in one.ahead(column, syncs=syncs):
                    leaders.setdefault(name, short_name(name) + ("" if syncs else " (not synced)"))
    return ", ".join(leaders.values())


def _ahead(slow: Mapping[str, list[Comparison]], fast: list[Comparison]) -> dict[str, str]:
    compared = [*chain(*slow.values()), *(replace(one, title=f"fast disk, {one.title}") for one in fast)]
    lines = peers_ahead(compared)
    lost = [subject for subject, group in slow.items() if any(synced for _, _, synced, _ in peers_ahead(group))]
    subjects = {**slow, **{f"fast disk, {one.title}": [one] for one in fast}}
    leaders = [[subject, names] for subject, group in subjects.items() if (names := _leaders(group))]
    return {
        "leaders": table(["subject", "ahead in some measure"], leaders),
        "ahead": table(["measure", "Millpond", "ahead, and synced", "ahead, but not synced"], lines),
        "measures": str(sum(one.compares(column) for one in compared for column in range(len(one.measures)))),
        "measures_behind": str(len(lines)),
        "lost": f"\nWith slow syncs, a synced peer leads in some measure of: {', '.join(lost)}." if lost else "",
    }


def _context(context: Context, measured: Mapping[str, Any]) -> dict[str, str]:
    calls = [call for part in measured.values() for call in part["calls"]]
    remarks = []
    if stolen := math.ceil(max(call["stolen_percent"] for call in calls)):
        remarks.append(f"The host withheld up to {stolen}% of the CPU time during a part of the run.")
    if missing := [f"`{part.name}`" for part in PARTS if part.name not in measured]:
        remarks.append(f"These parts of the run have no results, so their losses are not listed: {', '.join(missing)}.")
    asked = (part["report"] for part in measured.values() if "systems" in part["report"])
    failing = sorted({name for report in asked for name in comparisons.failed_rounds(report)})
    remarks += [f"{name} failed in some rounds. Its figures come from the others." for name in failing]
    for name, peers, subject in [("servers", SERVERS, "a single server"), ("cluster-batches", CLUSTERS, "a cluster")]:
        remarks += comparisons.gaps(measured[name]["report"], peers, subject) if name in measured else []
    return {name: str(value) for name, value in asdict(context).items()} | {
        "machine": "a virtual machine" if context.is_virtual else "a machine",
        "remarks": "".join(f"\n- {remark}" for remark in remarks),
        "incomplete": " The run is incomplete." if missing else "",
        "real_sync_ms": number(median(call["sync_ms"] for call in calls)),
        "sync_ms": number(SYNC_US / 1000),
        "round_trip_ms": number(ROUND_TRIP_US / 1000),
    }
