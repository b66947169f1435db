"""Reads the comparisons with the peers from the benches' reports."""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from tables import Comparison, Measure, Row, Spread, higher, lower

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
# A measure, with the part and the figure that hold it, or with the workload and the field of millpond-peers.
Column = tuple[Measure, str, str]
# By the name that the template has for the table: its title and its columns.
QUESTIONS: dict[str, tuple[str, list[Column]]] = {
    "send": (
        "the time of one job",
        [
            (lower("send, median ms"), "questions", "send_p50_ms"),
            (lower("send, p99 ms"), "questions", "send_p99_ms"),
            (lower("to its handler, median ms"), "questions", "handler_p50_ms"),
            (lower("to its handler, p99 ms"), "questions", "handler_p99_ms"),
        ],
    ),
    "rate": (
        "one job per request",
        [
            (higher("jobs a second"), "questions", "jobs_per_s"),
            (higher("jobs a second with one sync at a time"), "serial", "jobs_per_s"),
            (higher("jobs a second with a p99 under 50 ms"), "questions", "peak_per_s"),
        ],
    ),
    "slots": ("a worker's slots", [(higher("busy, %"), "questions", "busy_percent")]),
    "beside_import": (
        "beside an import",
        [
            (lower("send, median ms"), "questions", "beside_import_p50_ms"),
            (lower("send, p99 ms"), "questions", "beside_import_p99_ms"),
            (higher("jobs imported a second"), "questions", "imported_per_s"),
        ],
    ),
    "cluster": (
        "a cluster",
        [
            (higher("jobs a second"), "cluster", "jobs_per_s"),
            (lower("send, median ms"), "cluster", "send_p50_ms"),
            (lower("send, p99 ms"), "cluster", "send_p99_ms"),
            (lower("failover, ms"), "cluster", "failover_ms"),
            (lower("catch-up, s"), "cluster", "catch_up_s"),
        ],
    ),
    "backlog": (
        "a large backlog",
        [
            (lower("restart, s"), "backlog", "restart_s"),
            (lower("drain, s"), "backlog", "drain_s"),
            (lower("memory, MiB"), "backlog", "backlog_memory_mib"),
            (lower("disk space, MiB"), "backlog", "backlog_disk_mib"),
        ],
    ),
    "storm": (
        "retries in a storm",
        [
            (lower("median lateness, ms"), "questions", "lateness_p50_ms"),
            (lower("p99 lateness, ms"), "questions", "lateness_p99_ms"),
        ],
    ),
    "costs": (
        "a million jobs",
        [
            (lower("server CPU, s"), "questions", "cpu_s_per_million"),
            (lower("syncs"), "questions", "syncs_per_million"),
            (lower("written, MiB"), "questions", "written_mib_per_million"),
        ],
    ),
}
FAST: list[Column] = [
    (higher("jobs a second"), "fast", "jobs_per_s"),
    (lower("server CPU for a million jobs, s"), "fast", "cpu_s_per_million"),
]
RETRIES: list[Column] = [
    (higher("jobs a second"), "fail_once", "per_second"),
    (lower("median lateness, ms"), "redelivery", "p50_us"),
    (lower("p99 lateness, ms"), "redelivery", "p99_us"),
]
RATES: list[Column] = [
    (higher("1 KiB published a second"), "publish_1k", "per_second"),
    (higher("128 B published a second"), "publish_128", "per_second"),
    (higher("1 KiB consumed a second"), "consume_ack_1k", "per_second"),
]
LATENCY: list[Column] = [
    (lower("median latency, ms"), "end_to_end", "p50_us"),
    (lower("p99 latency, ms"), "end_to_end", "p99_us"),
    (lower("memory, MiB"), "end_to_end", "server_anon_mib"),
]


def questions(title: str, reports: Mapping[str, Any], columns: Sequence[Column]) -> Comparison:
    """A column names its part and its figure. The first column's part lists the systems, with Millpond first."""

    def spread(system: Any, part: str, figure: str) -> Spread | None:
        same = next(
            other
            for other in reports[part]["systems"]
            if other["name"] == system["name"] and other["syncs"] == system["syncs"]
        )
        values = [one[figure] for one in same["rounds"] if figure in one]
        return Spread.of(values) if values else None

    own, *peers = (
        Row(system["name"], system["syncs"], [spread(system, part, figure) for _, part, figure in columns])
        for system in reports[columns[0][1]]["systems"]
    )
    return Comparison(title, [measure for measure, _, _ in columns], own, peers)


def rust(title: str, report: Any, serial: Any = None) -> Comparison:
    """Has a column for the disk that syncs one at a time, if that part's report is given."""
    columns = [
        (higher("jobs a second"), report, "separate", "jobs_per_s"),
        (higher("jobs a second from one shared client"), report, "shared", "jobs_per_s"),
        *([(higher("jobs a second with one sync at a time"), serial, "separate", "jobs_per_s")] if serial else []),
        (lower("server CPU per job, µs"), report, "separate", "cpu_us_per_job"),
    ]

    def spread(name: str, source: Any, clients: str, field: str) -> Spread:
        load = next(load for load in source["loads"] if load["name"] == name and load["clients"] == clients)
        return Spread.of(one[field] for one in load["rounds"])

    own, *peers = (
        Row(name, True, [spread(name, source, clients, field) for _, source, clients, field in columns])
        for name in dict.fromkeys(load["name"] for load in report["loads"])
    )
    return Comparison(title, [measure for measure, *_ in columns], own, peers)


def workers(report: Any) -> list[Comparison]:
    """Returns a comparison for each library."""
    return [_worker_pair(f"{pair['millpond']['system'].split()[-1]} worker", pair) for pair in report["comparisons"]]


def celery(report: Any) -> list[Comparison]:
    """Compares Celery's worker on Millpond, and then Millpond's worker, with Celery's on Redis."""
    titles = ["Celery's worker", "Celery in Millpond's worker"]
    return [_worker_pair(*named) for named in zip(titles, report["comparisons"], strict=True)]


def recovery(report: Any) -> list[Comparison]:
    """Compares each library with BullMQ, which comes last."""
    measures = [lower("median wait, ms"), lower("longest wait, ms")]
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


def gaps(report: Any, peers: Iterable[str]) -> list[str]:
    """Returns a sentence for each peer that was left out, or that failed in some rounds."""
    sentences = []
    for peer in peers:
        name, rows = SERVERS[peer].replace(" {}", ""), [row for row in report["results"] if row["server"] == peer]
        if not rows:
            sentences.append(f"{name} was not measured on the fast disk.")
        elif failed := sum(len(row["failures"]) for row in rows):
            sentences.append(f"On the fast disk, {name} failed in {failed} of its measurements.")
    return sentences


def failed_rounds(report: Any) -> list[str]:
    """Returns the names of the peers that lack one of Millpond's figures in some round of the questions."""
    own, *peers = report["systems"]
    return [peer["name"] for peer in peers if any(own["rounds"][0].keys() - one.keys() for one in peer["rounds"])]


def _worker_pair(title: str, pair: Any) -> Comparison:
    def row(result: Any) -> Row:
        return Row(result["system"], True, [Spread.of(result["jobs_per_s"]), Spread.of(result["memory_mib"])])

    measures = [higher("jobs a second"), lower("worker's memory, MiB")]
    return Comparison(title, measures, row(pair["millpond"]), [row(pair["peer"])])


def _name(report: Any, server: str) -> str:
    if server == "millpond":
        return "Millpond"
    return SERVERS[server].format(re.findall(r"\d+(?:\.\d+)+", report["versions"][server])[0])


def _spread(summary: Any, field: str) -> Spread | None:
    return Spread(**summary[field]).per(1000 if field.endswith("_us") else 1) if summary[field] else None
