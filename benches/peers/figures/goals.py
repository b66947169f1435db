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


def _rounds(report: Any, system: str, case: Mapping[str, object]) -> Any:
    # The bench of Rust has a short key in `system`, and the name apart.
    loads = (load for load in report["loads"] if case.items() <= load.items())
    return next(load["rounds"] for load in loads if load.get("name", load.get("system")).startswith(system))


def _over(peer: str, **case: object) -> Callable[[Any], float]:
    """Reads the median of the rounds' ratios, for one job per request."""

    def read(report: Any) -> float:
        pairs = zip(_rounds(report, "Millpond", case), _rounds(report, peer, case), strict=True)
        return float(median(own["jobs_per_s"] / other["jobs_per_s"] for own, other in pairs))

    return read


def _count(field: str) -> Callable[[Any], float]:
    case = {"clients": "separate", "slots": 32}
    return lambda report: float(median(one[field] for one in _rounds(report, "Millpond", case)))


def _over_server(peer: str, workload: str) -> Callable[[Any], float | None]:
    def read(report: Any) -> float | None:
        rows = (row for row in report["results"] if (row["durability"], row["workload"]) == ("strict", workload))
        rates = {row["server"]: rate["median"] for row in rows if (rate := row["summary"]["per_second"])}
        return rates["millpond"] / rates[peer] if peer in rates else None

    return read


def _share(workload: str) -> Callable[[Any], float]:
    return lambda report: float(report["headlines"][workload]["program_ratio"]["median"])


GOALS = [
    Goal("Rust over apalis, 32 jobs", "at least", 1.2, "rust", _over("apalis", clients="separate", slots=32)),
    Goal("Rust over apalis, 1,024 jobs", "at least", 1.1, "rust", _over("apalis", clients="separate", slots=1024)),
    Goal("Node over BullMQ, 64 clients", "at least", 1.5, "requests", _over("BullMQ", disk="real", clients="separate")),
    Goal("Node over BullMQ, one client", "at least", 2.5, "requests", _over("BullMQ", disk="real", clients="shared")),
    Goal("packets per job in Rust", "at most", 2.4, "rust", _count("packets_per_job")),
    Goal("syncs per job in Rust", "at most", 0.11, "rust", _count("syncs_per_job")),
    Goal("consuming 1 KiB, over NATS", "at least", 1.6, "servers", _over_server("nats", "consume_ack_1k")),
    Goal("publishing 128 B, over Redis", "at least", 2, "servers", _over_server("redis", "publish_128")),
    Goal("consuming 1 KiB, over the baseline program", "at least", 0.7, "rates", _share("consume_ack_1k")),
    Goal("publishing 128 B, over the baseline program", "at least", 0.7, "rates", _share("publish_128")),
]
