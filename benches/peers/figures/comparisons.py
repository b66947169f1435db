"""Reads the comparisons with the peers from the benches' reports."""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from tables import Comparison, Measure, Row, Spread

SERVERS = {
    "redis": "Redis {} streams",
    "nats": "NATS {} JetStream",
    "nats-batch": "NATS {} JetStream in batches",
    "beanstalkd": "beanstalkd {}",
    "postgres": "PostgreSQL {}",
    "rabbitmq": "RabbitMQ {}",
    "iggy": "Iggy {}",
}
WAITS = ["median_wait_ms", "longest_wait_ms"]
# A measure, with the workload and the field of millpond-peers that hold it.
Column = tuple[Measure, str, str]
RETRIES: list[Column] = [
    (Measure("jobs a second", "higher"), "fail_once", "per_second"),
    (Measure("median lateness, ms", "lower"), "redelivery", "p50_us"),
    (Measure("p99 lateness, ms", "lower"), "redelivery", "p99_us"),
]
RATES: list[Column] = [
    (Measure("1 KiB published a second", "higher"), "publish_1k", "per_second"),
    (Measure("128 B published a second", "higher"), "publish_128", "per_second"),
    (Measure("1 KiB consumed a second", "higher"), "consume_ack_1k", "per_second"),
]
LATENCY: list[Column] = [
    (Measure("median latency, ms", "lower"), "end_to_end", "p50_us"),
    (Measure("p99 latency, ms", "lower"), "end_to_end", "p99_us"),
    (Measure("memory, MiB", "lower"), "end_to_end", "server_anon_mib"),
]


def requests(report: Any) -> Comparison:
    rounds = {(load["system"], (load["disk"], load["clients"])): load["rounds"] for load in report["loads"]}
    columns = [
        (Measure("jobs a second", "higher"), ("real", "separate"), "jobs_per_s"),
        (Measure("server CPU per job, µs", "lower"), ("real", "separate"), "cpu_us_per_job"),
        (Measure("jobs a second with 3 ms syncs", "higher"), ("3 ms syncs", "separate"), "jobs_per_s"),
        (Measure("jobs a second from one shared client", "higher"), ("real", "shared"), "jobs_per_s"),
    ]
    return _single_jobs("one job per request", rounds, columns)


def rust(report: Any) -> Comparison:
    rounds = {(load["name"], (load["clients"], load["slots"])): load["rounds"] for load in report["loads"]}
    columns = [
        (Measure("jobs a second", "higher"), ("separate", 32), "jobs_per_s"),
        (Measure("server CPU per job, µs", "lower"), ("separate", 32), "cpu_us_per_job"),
        (Measure("jobs a second from one shared client", "higher"), ("shared", 32), "jobs_per_s"),
        (Measure("jobs a second with 1,024 slots", "higher"), ("separate", 1024), "jobs_per_s"),
        (Measure("jobs a second with 1,024 slots and a shared client", "higher"), ("shared", 1024), "jobs_per_s"),
    ]
    return _single_jobs("one job per request in Rust", rounds, columns)


def groups(report: Any) -> Comparison:
    own, peer = (
        Row(system, True, [Spread.of(report["parts"] / seconds for seconds in rounds)])
        for system, rounds in report["seconds"].items()
    )
    return Comparison("a group", [Measure("parts a second", "higher")], own, [peer])


def workers(report: Any) -> list[Comparison]:
    """Returns a comparison for each library."""
    return [_worker_pair(f"{pair['millpond']['system'].split()[-1]} worker", pair) for pair in report["comparisons"]]


def celery(report: Any) -> list[Comparison]:
    """Compares Celery's worker on Millpond, and then Millpond's worker, with Celery's on Redis."""
    titles = ["Celery's worker", "Celery in Millpond's worker"]
    return [_worker_pair(*named) for named in zip(titles, report["comparisons"], strict=True)]


def recovery(report: Any) -> list[Comparison]:
    """Compares each library with BullMQ, which comes last."""
    measures = [Measure("median wait, ms", "lower"), Measure("longest wait, ms", "lower")]
    *libraries, bullmq = (
        Row(it["system"], True, [Spread.of([it[name]]) for name in WAITS]) for it in report["recovery"]
    )
    return [Comparison(f"killed {own.name.split()[-1]} worker", measures, own, [bullmq]) for own in libraries]


def servers(title: str, report: Any, columns: list[Column]) -> Comparison:
    """Leaves out the servers that do not support a column's workload."""
    results = {(row["server"], row["durability"], row["workload"]): row for row in report["results"]}
    rows = []
    for server, durability in dict.fromkeys(key[:2] for key in results):
        cells = [(results[server, durability, workload], field) for _, workload, field in columns]
        if not any(result["unable"] for result, _ in cells):
            values = [_spread(result["summary"], field) for result, field in cells]
            rows.append(Row(_name(report, server), durability == "strict", values))
    own = next(row for row in rows if row.name == "Millpond")
    return Comparison(title, [measure for measure, _, _ in columns], own, [row for row in rows if row is not own])


def gaps(report: Any, peers: Iterable[str], subject: str) -> list[str]:
    """Returns a sentence for each peer that was left out, or that failed in some rounds."""
    sentences = []
    for peer in peers:
        name, rows = SERVERS[peer].replace(" {}", ""), [row for row in report["results"] if row["server"] == peer]
        if not rows:
            sentences.append(f"{name} was not measured as {subject}.")
        elif failed := sum(len(row["failures"]) for row in rows):
            sentences.append(
                f"As {subject}, {name} failed in {failed} of its measurements. Its figures come from the others."
            )
    return sentences


def _single_jobs(
    title: str, rounds: Mapping[tuple[str, Any], Any], columns: Sequence[tuple[Measure, Any, str]]
) -> Comparison:
    """`rounds` is keyed by system and case, with Millpond first. A column names its case and its field."""
    own, *peers = (
        Row(system, True, [Spread.of(one[field] for one in rounds[system, case]) for _, case, field in columns])
        for system in dict.fromkeys(system for system, _ in rounds)
    )
    return Comparison(title, [measure for measure, _, _ in columns], own, peers)


def _worker_pair(title: str, pair: Any) -> Comparison:
    def row(result: Any) -> Row:
        return Row(result["system"], True, [Spread.of(result["jobs_per_s"]), Spread.of(result["memory_mib"])])

    measures = [Measure("jobs a second", "higher"), Measure("worker's memory, MiB", "lower")]
    return Comparison(title, measures, row(pair["millpond"]), [row(pair["peer"])])


def _name(report: Any, server: str) -> str:
    if server == "millpond":
        return "Millpond"
    return SERVERS[server].format(re.findall(r"\d+(?:\.\d+)+", report["versions"][server])[0])


def _spread(summary: Any, field: str) -> Spread | None:
    return Spread(**summary[field]).per(1000 if field.endswith("_us") else 1) if summary[field] else None
