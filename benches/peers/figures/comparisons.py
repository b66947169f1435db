"""Reads the comparisons with the peers from the benches' reports."""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from tables import Cell, Comparison, Measure, Row, Spread, higher, lower

SERVERS = {
    "redis": "Redis {} streams",
    "nats": "NATS {} JetStream",
    "nats-batch": "NATS {} JetStream in batches",
    "beanstalkd": "beanstalkd {}",
    "postgres": "PostgreSQL {}",
    "rabbitmq": "RabbitMQ {}",
    "iggy": "Iggy {}",
}
# The figures that show a limit of the bench and not of the peer: the peer's first word, the part and the figure.
WITHHELD = {
    # One `Worker` is saturated at 200 jobs a second.
    *(("BullMQ", "send", figure) for figure in ["handler_p50_ms", "handler_p99_ms"]),
    ("BullMQ", "peak", "peak_per_s"),
    # One stream syncs each publish in turn.
    *(("NATS", "rate", figure) for figure in ["jobs_per_s", "shared_jobs_per_s"]),
    *(("NATS", "rate", f"{cost}_per_million") for cost in ["cpu_s", "syncs", "written_mib"]),
    ("NATS", "serial", "jobs_per_s"),
    ("NATS", "peak", "peak_per_s"),
}
WAITS = ["median_wait_ms", "longest_wait_ms"]
# A measure, with the part and the figure that hold it, or with the workload and the field of millpond-peers.
Column = tuple[Measure, str, str]


def _rates(part: str) -> list[Column]:
    return [
        (higher("jobs a second"), part, "jobs_per_s"),
        (higher("from one shared client"), part, "shared_jobs_per_s"),
    ]


def _rust_rates(part: str, slots_part: str) -> list[Column]:
    return [
        *_rates(part),
        (higher("with 1,024 slots"), slots_part, "jobs_per_s"),
        (higher("with 1,024 slots and a shared client"), slots_part, "shared_jobs_per_s"),
    ]


# By the name that the template has for the table: its title and its columns.
QUESTIONS: dict[str, tuple[str, list[Column]]] = {
    "send": (
        "the time of one job",
        [
            (lower("send, median ms"), "send", "send_p50_ms"),
            (lower("send, p99 ms"), "send", "send_p99_ms"),
            (lower("to its handler, median ms"), "send", "handler_p50_ms"),
            (lower("to its handler, p99 ms"), "send", "handler_p99_ms"),
        ],
    ),
    "rate": (
        "single jobs in Node",
        [
            *_rates("rate"),
            (higher("with one sync at a time"), "serial", "jobs_per_s"),
            (higher("with a p99 under 50 ms"), "peak", "peak_per_s"),
        ],
    ),
    "rust": (
        "single jobs in Rust",
        [
            *_rust_rates("rust", "rust-slots"),
            (higher("with one sync at a time"), "rust-serial", "jobs_per_s"),
            (lower("server CPU per job, µs"), "rust", "cpu_us_per_job"),
        ],
    ),
    "local": ("single jobs in Node, without round trips", _rates("local")),
    "rust_local": ("single jobs in Rust, without round trips", _rates("rust-local")),
    "slots": ("a worker's slots", [(higher("busy, %"), "slots", "busy_percent")]),
    "beside_import": (
        "beside an import",
        [
            (lower("send, median ms"), "import", "beside_import_p50_ms"),
            (lower("send, p99 ms"), "import", "beside_import_p99_ms"),
            (higher("jobs imported a second"), "import", "imported_per_s"),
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
            (lower("median lateness, ms"), "storm", "lateness_p50_ms"),
            (lower("p99 lateness, ms"), "storm", "lateness_p99_ms"),
        ],
    ),
    "costs": (
        "a million jobs",
        [
            (lower("server CPU, s"), "rate", "cpu_s_per_million"),
            (lower("syncs"), "rate", "syncs_per_million"),
            (lower("written, MiB"), "rate", "written_mib_per_million"),
        ],
    ),
}
FAST: list[Column] = [*_rates("fast"), (lower("server CPU per job, µs"), "fast", "cpu_s_per_million")]
FAST_RUST: list[Column] = [
    *_rust_rates("rust-fast", "rust-fast-slots"),
    (lower("server CPU per job, µs"), "rust-fast", "cpu_us_per_job"),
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
    """A column names its part and its figure. Each part lists Millpond first, and may lack some of the peers."""
    rounds = {
        (part, system["name"], system["syncs"]): system["rounds"]
        for _, part, _ in columns
        if part in reports
        for system in reports[part]["systems"]
    }

    def cell(part: str, name: str, syncs: bool, figure: str) -> Cell:
        if (part, name, syncs) not in rounds:
            return "not measured"
        if (name.split()[0], part, figure) in WITHHELD:
            return "withheld"
        values = [one[figure] for one in rounds[part, name, syncs] if figure in one]
        return Spread.of(values) if values else "failed"

    own, *peers = (
        Row(name, syncs, [cell(part, name, syncs, figure) for _, part, figure in columns])
        for name, syncs in dict.fromkeys(key[1:] for key in rounds) or [("Millpond", True)]
    )
    return Comparison(title, [measure for measure, _, _ in columns], own, peers)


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


def gaps(report: Any, peers: Iterable[str], subject: str) -> list[str]:
    """Returns a sentence for each peer that was left out, or that failed in some workloads."""
    sentences = []
    for peer in peers:
        name, rows = SERVERS[peer].replace(" {}", ""), [row for row in report["results"] if row["server"] == peer]
        if not rows:
            sentences.append(f"This run did not measure {name} as {subject} on the fast disk.")
        elif failed := sum(len(row["failures"]) for row in rows):
            sentences.append(f"As {subject} on the fast disk, {name} failed in {failed} of its measurements.")
    return sentences


def failed_rounds(report: Any) -> list[str]:
    """Returns the names of the peers that lack one of Millpond's figures in some round."""
    own, *peers = report["systems"]
    # Only Millpond counts its syncs in the bench in Rust.
    expected = {figure for figure in own["rounds"][0] if not figure.endswith("syncs_per_job")}
    return [peer["name"] for peer in peers if any(expected - one.keys() for one in peer["rounds"])]


def _worker_pair(title: str, pair: Any) -> Comparison:
    def row(result: Any, rate: Cell) -> Row:
        return Row(result["system"], True, [rate, Spread.of(result["memory_mib"])])

    own, peer = pair["millpond"], pair["peer"]
    # One Celery worker waits for several of Redis's syncs in turn for each job, so its rate is withheld too.
    peer_rate: Cell = "withheld" if peer["system"].startswith("Celery") else Spread.of(peer["jobs_per_s"])
    measures = [higher("jobs a second"), lower("worker's memory, MiB")]
    return Comparison(title, measures, row(own, Spread.of(own["jobs_per_s"])), [row(peer, peer_rate)])


def _name(report: Any, server: str) -> str:
    if server == "millpond":
        return "Millpond"
    return SERVERS[server].format(re.findall(r"\d+(?:\.\d+)+", report["versions"][server])[0])


def _spread(summary: Any, field: str) -> Cell:
    return Spread(**summary[field]).per(1000 if field.endswith("_us") else 1) if summary[field] else "failed"
