"""The goals for speed, and their figures in a run. A missed goal does not fail the run."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from statistics import median
from typing import Any, Literal

from tables import table


@dataclass(frozen=True)
class Goal:
    name: str
    bound: Literal["at least", "at most"]
    value: float
    part: str
    # Reads the figure from that part's report. It is `None` if a peer was left out or has failed.
    read: Callable[[Any], float | None]


def report(reports: Mapping[str, Any]) -> str:
    lines = []
    for goal in GOALS:
        figure = goal.read(reports[goal.part]) if goal.part in reports else None
        if figure is None:
            shown, verdict = "", "not measured"
        else:
            is_met = figure >= goal.value if goal.bound == "at least" else figure <= goal.value
            shown, verdict = f"{figure:.3g}", "met" if is_met else "missed"
        lines.append([goal.name, shown, f"{goal.bound} {goal.value}", verdict])
    return table(["figure", "measured", "goal", "result"], lines)


def _rust_rounds(report: Any, system: str, clients: str) -> Any:
    return next(load["rounds"] for load in report["loads"] if load["system"] == system and load["clients"] == clients)


def _median_ratio(own: Any, peer: Any) -> float | None:
    """Leaves out the rounds in which the peer has failed."""
    pairs = zip(own, peer, strict=True)
    ratios = [one["jobs_per_s"] / other["jobs_per_s"] for one, other in pairs if "jobs_per_s" in other]
    return float(median(ratios)) if ratios else None


def _rust_over(peer: str, clients: str) -> Callable[[Any], float | None]:
    return lambda report: _median_ratio(_rust_rounds(report, "millpond", clients), _rust_rounds(report, peer, clients))


def _over_bullmq(report: Any) -> float | None:
    own, *peers = report["systems"]
    return _median_ratio(own["rounds"], next(peer["rounds"] for peer in peers if peer["name"].startswith("BullMQ")))


def _count(field: str) -> Callable[[Any], float]:
    return lambda report: float(median(one[field] for one in _rust_rounds(report, "millpond", "separate")))


def _over_server(peer: str, workload: str) -> Callable[[Any], float | None]:
    def read(report: Any) -> float | None:
        rows = (row for row in report["results"] if (row["durability"], row["workload"]) == ("strict", workload))
        rates = {row["server"]: rate["median"] for row in rows if (rate := row["summary"]["per_second"])}
        return rates["millpond"] / rates[peer] if peer in rates else None

    return read


GOALS = [
    Goal("Rust over apalis", "at least", 2, "rust", _rust_over("apalis", "separate")),
    Goal("Rust over apalis, one client", "at least", 2, "rust", _rust_over("apalis", "shared")),
    Goal("Rust over a bare Redis stream", "at least", 1.1, "rust", _rust_over("stream", "separate")),
    Goal("Node over BullMQ", "at least", 2, "questions", _over_bullmq),
    Goal("fast disk: Rust over apalis", "at least", 1.6, "rust-fast", _rust_over("apalis", "separate")),
    Goal("fast disk: Node over BullMQ", "at least", 1.5, "fast", _over_bullmq),
    Goal("fast disk: packets per job in Rust", "at most", 2.4, "rust-fast", _count("packets_per_job")),
    Goal("fast disk: syncs per job in Rust", "at most", 0.11, "rust-fast", _count("syncs_per_job")),
    Goal("fast disk: consuming 1 KiB, over NATS", "at least", 1.6, "servers", _over_server("nats", "consume_ack_1k")),
    Goal("fast disk: publishing 128 B, over Redis", "at least", 2, "servers", _over_server("redis", "publish_128")),
]
