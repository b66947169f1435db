"""Millpond's rates over its peers', and the goals for speed. A missed goal does not fail the run."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from statistics import median
from typing import Any, Literal

from tables import table

# By the name of the ratio: the start of the peer's name, and the parts with round trips, without, and on the fast disk.
RATIOS = {
    "Rust over apalis": ("apalis", ["rust", "rust-local", "rust-fast"]),
    "Rust over a bare Redis stream": ("Redis", ["rust", "rust-local", "rust-fast"]),
    "Node over BullMQ": ("BullMQ", ["rate", "local", "fast"]),
    "Node over a bare Redis stream": ("Redis", ["rate", "local", "fast"]),
}
CLIENTS = {"separate": "jobs_per_s", "shared": "shared_jobs_per_s"}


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


def ratios(reports: Mapping[str, Any]) -> str:
    """Returns a table of each ratio's median over the rounds, with their range."""

    def cell(part: str, peer: str, figure: str) -> str:
        if not (rounds := _round_ratios(reports[part], peer, figure) if part in reports else []):
            return "not measured"
        return f"{median(rounds):.2f}" + (f" ({min(rounds):.2f}-{max(rounds):.2f})" if len(rounds) > 1 else "")

    lines = [
        [name, clients, *(cell(part, peer, figure) for part in parts)]
        for name, (peer, parts) in RATIOS.items()
        for clients, figure in CLIENTS.items()
    ]
    return table(["Millpond's rate", "clients", "slow syncs and round trips", "slow syncs", "fast disk"], lines)


def _round_ratios(report: Any, peer: str, figure: str) -> list[float]:
    """Leaves out the rounds in which the peer has failed."""
    own, *peers = report["systems"]
    theirs = next(system for system in peers if system["name"].startswith(peer))
    pairs = zip(own["rounds"], theirs["rounds"], strict=True)
    return [one[figure] / other[figure] for one, other in pairs if figure in other]


def _over(name: str, part: str, clients: str, value: float) -> Goal:
    def read(report: Any) -> float | None:
        rounds = _round_ratios(report, RATIOS[name][0], CLIENTS[clients])
        return median(rounds) if rounds else None

    disk = "fast disk" if part.endswith("fast") else "slow syncs"
    return Goal(f"{disk}: {name}, {clients}", "at least", value, part, read)


def _count(figure: str) -> Callable[[Any], float]:
    return lambda report: float(median(one[figure] for one in report["systems"][0]["rounds"]))


def _over_server(peer: str, workload: str) -> Callable[[Any], float | None]:
    def read(report: Any) -> float | None:
        rows = (row for row in report["results"] if (row["durability"], row["workload"]) == ("strict", workload))
        rates = {row["server"]: rate["median"] for row in rows if (rate := row["summary"]["per_second"])}
        return rates["millpond"] / rates[peer] if peer in rates else None

    return read


GOALS = [
    *(_over("Rust over apalis", "rust-local", clients, 2) for clients in CLIENTS),
    *(_over("Rust over a bare Redis stream", "rust-local", clients, 1.1) for clients in CLIENTS),
    *(_over("Node over BullMQ", "local", clients, 2) for clients in CLIENTS),
    *(_over("Rust over apalis", "rust-fast", clients, 1.6) for clients in CLIENTS),
    _over("Node over BullMQ", "fast", "separate", 1.55),
    _over("Node over BullMQ", "fast", "shared", 2),
    Goal("fast disk: packets per job in Rust", "at most", 2.4, "rust-fast", _count("packets_per_job")),
    Goal("fast disk: syncs per job in Rust", "at most", 0.11, "rust-fast", _count("syncs_per_job")),
    Goal("fast disk: consuming 1 KiB, over NATS", "at least", 1.6, "servers", _over_server("nats", "consume_ack_1k")),
    Goal("fast disk: publishing 128 B, over Redis", "at least", 2, "servers", _over_server("redis", "publish_128")),
]
