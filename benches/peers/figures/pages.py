"""Fills the templates beside this file with a run's figures."""

import math
import re
from collections.abc import Mapping
from dataclasses import asdict, replace
from pathlib import Path
from string import Template
from typing import Any

import chart
import comparisons
from context import Context
from parts import PARTS
from processes import MeasurementError
from tables import Comparison, Spread, listed, number, peers_ahead, side_by_side, table

PAGE, CHART, README = Path("docs/reference/performance.md"), Path("docs/reference/comparison.svg"), Path("README.md")
WRITTEN = [PAGE, CHART, README]
# The README's two places for figures: one item of its limits, and the body of one section.
README_LIMIT = re.compile(r"^- .*performance\.md#the-cost-of-features.*\n(?:  .*\n)*", re.MULTILINE)
README_SECTION = re.compile(r"(?<=^## Performance\n\n).*?(?=\n^## )", re.MULTILINE | re.DOTALL)
FEATURES = {
    "cost_retries": ("a retry", "a delivery, its nack, the retry and its ack"),
    "cost_idempotency": ("idempotency keys", "publishing with a new key each time, and consuming"),
    "cost_fair": ("fair sharing", "publishing and consuming over 10,000 keys"),
    "cost_order": ("key order", "publishing and consuming over 10,000 keys"),
}
FAULTS = {"kill": "the leader is killed", "stop": "the leader freezes", "transfer": "a planned transfer"}


def render(context: Context, measured: Mapping[str, Any], readme: str) -> dict[Path, str]:
    """Returns the text of each of the `WRITTEN` files."""
    reports = {name: part["report"] for name, part in measured.items()}
    requests, rust = comparisons.requests(reports["requests"]), comparisons.rust(reports["rust"])
    workers, recovery = comparisons.workers(reports["workers"]), comparisons.recovery(reports["workers"])
    celery, groups = comparisons.celery(reports["celery"]), comparisons.groups(reports["groups"])
    retries = comparisons.servers("retries", reports["servers"], comparisons.RETRIES)
    batches = comparisons.servers("batches", reports["servers"], comparisons.RATES)
    latency = comparisons.servers("a steady load", reports["servers"], comparisons.LATENCY)
    clusters = comparisons.servers("clusters", reports["clusters"], comparisons.RATES)
    compared = [requests, rust, *workers, *recovery, *celery, groups, retries, batches, latency, clusters]
    headlines = [
        _headline("tasks in TypeScript, one job per request", requests, "BullMQ"),
        _headline("tasks in Rust, one job per request", rust, "apalis"),
        _headline("the same, against a bare stream without retries", rust, "Redis"),
        _headline("topics, publishing 1 KiB in batches", batches),
        _headline("topics, when every message fails once", retries),
    ]
    values = {
        "requests": side_by_side(requests),
        "rust": side_by_side(rust),
        "workers": side_by_side(*workers),
        "recovery": _beside_one_peer(recovery),
        "celery": _beside_one_peer(celery),
        "groups": side_by_side(groups),
        "group_parts": number(reports["groups"]["parts"]),
        "retries": side_by_side(retries),
        "batches": side_by_side(batches),
        "latency": side_by_side(latency),
        "clusters": side_by_side(clusters),
        "headlines": table(["jobs or messages a second", "Millpond", "peer"], headlines),
        **_ahead(compared),
        **_context(context, measured),
        **_application(reports["requests"], reports["workers"]),
        **_task_outage(reports["tasks"]["outage"]),
        **_rates(reports["rates"]),
        **_costs(reports["costs"], reports["tasks"]["batches"]),
        **_outage(reports["outage"]),
        **_faults(reports["clusters"]["cluster"]),
        **_outbox_and_push(reports["outbox"], reports["push"]),
    }

    def fill(name: str) -> str:
        return Template((Path(__file__).parent / name).read_text()).substitute(values)

    return {
        PAGE: fill("performance.md.in"),
        CHART: chart.draw([requests, rust, retries, batches]),
        README: update_readme(readme, fill("readme-limit.md.in"), fill("readme-section.md.in")),
    }


def update_readme(readme: str, limit: str, section: str) -> str:
    for name, pattern, text in [("limit about retries", README_LIMIT, limit), ("Performance", README_SECTION, section)]:
        if not (found := pattern.search(readme)):
            raise MeasurementError(f"the README has no {name} that matches {pattern.pattern}")
        readme = readme[: found.start()] + text + readme[found.end() :]
    return readme


def _headline(name: str, comparison: Comparison, prefix: str = "") -> list[str]:
    """Sets the first measure beside that of the strongest synced peer whose name has the prefix, without versions."""
    ranked = comparison.ranked(0, syncs=True)
    peers = [(re.sub(r" \d\S*| on Redis.*", "", peer), value) for peer, value in ranked if peer.startswith(prefix)]
    return [name, number(comparison.own_value(0).median), listed(peers[:1]) or "not measured"]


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
    peers = {part.name: part.peers for part in PARTS}
    gaps = comparisons.gaps(measured["servers"]["report"], peers["servers"], "a single server")
    remarks += gaps + comparisons.gaps(measured["clusters"]["report"], peers["clusters"], "a cluster")
    machine = "a virtual machine" if context.is_virtual else "a machine"
    values = {name: str(value) for name, value in asdict(context).items()}
    return values | {
        "machine": machine,
        "remarks": "".join(f"\n- {remark}" for remark in remarks),
        "gaps": "".join(f"\n{gap}" for gap in gaps),
    }


def _application(requests: Any, workers: Any) -> dict[str, str]:
    idle = workers["idle"]
    return {
        "syncs_to_delivery": str(requests["syncs_to_delivery"]),
        "kept_bytes": number(requests["kept_bytes_per_job"]["directory"]),
        "idle_workers": number(idle[0]["workers"]),
        "idle_connections": number(max(library["connections"] for library in idle)),
        "idle_core_percent": number(max(library["core_percent"] for library in idle)),
    }


def _task_outage(report: Any) -> dict[str, str]:
    return {f"task_outage_{name}": number(report[name]) for name in ("minutes", "jobs", "dead", "recovery_s")}


def _rates(report: Any) -> dict[str, str]:
    summaries = {line["name"]: line["summary"] for line in report["baselines"] + report["workloads"]}
    rates = {name: str(Spread(**summary["per_second"])) for name, summary in summaries.items()}
    return rates | {
        f"{name}_ms": number(summaries[name]["p50_us"]["median"] / 1000) for name in ("sync_4k", "ack_alone")
    }


def _costs(report: Any, tasks: Any) -> dict[str, str]:
    costs = report["headlines"]
    ratios = {name: costs[name]["ratio"]["median"] for name in FEATURES if name in costs}
    lines = [[*FEATURES[name], str(Spread(**costs[name]["value"])), number(ratio)] for name, ratio in ratios.items()]
    highest = max(ratios, key=lambda name: ratios[name])
    plain_us, task_us = costs["cost_retries"]["baseline"]["median"], Spread.of(tasks["us_per_job"])
    return {
        "costs": table(["feature", "work", "CPU, µs", "in plain messages"], lines),
        "plain_us": number(plain_us),
        "task_us": str(task_us),
        "part_us": str(Spread.of(tasks["us_per_part"])),
        "retry_cost": number(ratios["cost_retries"]),
        "costliest_feature": FEATURES[highest][0],
        "highest_cost": number(ratios[highest]),
    }


def _outage(report: Any) -> dict[str, str]:
    figures = report["workloads"][0]["summary"]["figures"]
    names = ["messages", "peak_mib", "tenth_peak_mib", "restart_ms"]
    return {f"outage_{name}": number(figures[name]["median"]) for name in names}


def _faults(cluster: Any) -> dict[str, str]:
    outages = {row["fault"]: Spread(**row["summary_ms"]) for row in cluster["failovers"]}
    memory = cluster["memory"]
    peaks = (broker[name] or 0 for broker in memory["brokers"] for name in ("under_load_mib", "during_catch_up_mib"))
    lines = [[FAULTS[fault], number(ms.median), number(ms.max)] for fault, ms in outages.items()]
    return {
        "failovers": table(["fault", "median, ms", "worst, ms"], lines),
        "failover_rounds": str(len(cluster["failovers"][0]["rounds_ms"])),
        "failover_s": number(outages["kill"].median / 1000),
        "missed_mib": number(memory["missed_mib"]),
        "catch_up_s": number(memory["catch_up_s"]),
        "member_peak_mib": number(max(peaks)),
    }


def _outbox_and_push(outbox: Any, push: Any) -> dict[str, str]:
    rates = ["wrk_per_s", "alone_per_s", "beside_hanging_per_s"]
    return {
        **{f"outbox_{name}": number(value) for name, value in outbox["backlogs"][0].items()},
        "outbox_postgres": outbox["postgres"],
        "outbox_one_key_per_s": number(outbox["one_key"]["one_key_per_s"]),
        **{f"push_{name}": str(Spread.of(one[name] for one in push["rounds"])) for name in rates},
        "push_hanging": str(push["hanging"]),
    }
