"""Measures how fast the outbox relay drains a backlog, beside the writers' rate, and with one key beside many."""

import argparse
import json
import statistics
import subprocess
import tempfile
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from broker import Broker, broker
from command import directory_on_disk, positive, progress, run_main
from postgres import Postgres, postgres
from processes import MeasurementError, Process, clean_environment, running

WRITERS = 8
PAYLOAD_BYTES = 256
TOPIC = "/v1/topics/orders"
MANY_KEYS, ONE_KEY_GOAL = 1_000, 0.5
QUICK_ROWS = 20_000
POLL_INTERVAL_S, PROGRESS_INTERVAL_S, STALL_TIMEOUT_S = 0.02, 5, 60


@dataclass
class Backlog:
    rows: int
    commits_per_s: float
    relayed_per_s: float
    # The relay's rate divided by that of the writers.
    ratio: float
    peak_memory_mib: float


@dataclass
class OneKey:
    """Each figure is the median of the rounds."""

    rows: int
    rounds: int
    many_keys_per_s: float
    one_key_per_s: float
    ratio: float
    goal: float = ONE_KEY_GOAL


def main() -> int:
    options = parse_options()
    with directory_on_disk(options.directory) as directory:
        # PostgreSQL may run as another user.
        directory.chmod(0o711)
        with postgres(directory / "postgres") as database:
            schema = [options.millpond, "outbox", "schema"]
            database.query(subprocess.check_output(schema, env=clean_environment(), text=True))
            version = database.query("SHOW server_version").split()[0]
            backlogs = [measure(database, rows, directory, options) for rows in options.rows]
            one_key = compare_keys(database, directory, options)
    settings = {"postgres": version, "writers": WRITERS, "payload_bytes": PAYLOAD_BYTES, "keys": options.keys}
    report = settings | {"backlogs": [asdict(one) for one in backlogs], "one_key": asdict(one_key)}
    parts = [*([table(backlogs)] if backlogs else []), goal_table(one_key), f"PostgreSQL {version}"]
    print(json.dumps(report) if options.output == "json" else "\n\n".join(parts))
    return 0


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="benches/peers/outbox/run", description=__doc__)
    add, rows, directory = parser.add_argument, [100_000, 1_000_000], Path("/var/tmp")
    add("--millpond", type=Path, required=True, metavar="BINARY", help="the broker and relay, built with optimization")
    add("--rows", type=positive, nargs="+", default=rows, metavar="N", help=f"the backlogs to drain (default: {rows})")
    add("--keys", type=positive, metavar="N", help="spread the rows over this many keys (default: no keys)")
    add("--seconds", type=positive, default=5, metavar="N", help="the writers' time before each backlog (default: 5)")
    add("--quick", action="store_true", help=f"only compare one key with many, once and with {QUICK_ROWS:,} rows")
    add("--directory", type=Path, default=directory, help=f"where the servers store their data (default: {directory})")
    add("--output", choices=["text", "json"], default="text", help="the format of the results (default: text)")
    options = parser.parse_args()
    options.millpond, options.directory = options.millpond.resolve(), options.directory.resolve()
    options.key_rows, options.key_rounds = (QUICK_ROWS, 1) if options.quick else (min(options.rows), 3)
    options.rows = [] if options.quick else options.rows
    return options


def measure(database: Postgres, rows: int, parent: Path, options: argparse.Namespace) -> Backlog:
    """Measures the writers and then the relay, each with the machine to itself."""
    database.query("TRUNCATE millpond_outbox; CHECKPOINT")
    statement = f"\\set n random(1, {rows})\n{insert('CAST(:n AS bigint)', options.keys)}"
    commits_per_s = database.commits_per_s(statement, WRITERS, options.seconds)
    progress(f"{WRITERS} writers: {commits_per_s:,.0f} commits/s")
    relayed_per_s, peak_mib = drain(database, rows, options.keys, parent, options)
    ratio = round(relayed_per_s / commits_per_s, 2)
    return Backlog(rows, round(commits_per_s, 1), round(relayed_per_s, 1), ratio, round(peak_mib, 1))


def compare_keys(database: Postgres, parent: Path, options: argparse.Namespace) -> OneKey:
    """Drains backlogs of many keys and of one key in turn."""
    rows, rounds = options.key_rows, options.key_rounds
    rates = [[drain(database, rows, keys, parent, options)[0] for keys in (MANY_KEYS, 1)] for _ in range(rounds)]
    many_per_s, one_per_s = (round(statistics.median(column), 1) for column in zip(*rates, strict=True))
    return OneKey(rows, rounds, many_per_s, one_per_s, round(statistics.median(one / many for many, one in rates), 2))


def drain(
    database: Postgres, rows: int, keys: int | None, parent: Path, options: argparse.Namespace
) -> tuple[float, float]:
    """Fills the table and runs a relay. Returns its rows a second, and its peak memory in MiB."""
    progress(f"inserting {rows:,} rows; keys: {keys or 'none'}")
    fill = f"{insert('n', keys)} FROM generate_series(0, {rows - 1}) n"
    database.query(f"TRUNCATE millpond_outbox; {fill}; ANALYZE millpond_outbox; CHECKPOINT")

    with tempfile.TemporaryDirectory(dir=parent) as name, broker(options.millpond, directory := Path(name)) as server:
        server.call("PUT", TOPIC)
        # A subscription without a consumer keeps every message for the check.
        server.call("PUT", f"{TOPIC}/subscriptions/billing")
        command = [str(options.millpond), "outbox", "relay", "--server", server.quic_url]
        variables = {"MILLPOND_DATABASE_URL": database.url, "MILLPOND_DATA": str(server.data)}
        started = time.monotonic()
        with running(command, directory / "relay.log", **variables) as relay:
            wait_until_stored(server, relay, rows)
            relayed_per_s = rows / (time.monotonic() - started)
            wait_until_deleted(database, relay)
            peak_mib = relay.peak_memory_mib()
        progress(f"relay: {relayed_per_s:,.0f} rows/s, {peak_mib:.0f} MiB; checking the stored messages")
        check_stored(server, rows, keys)
    return relayed_per_s, peak_mib


def insert(number: str, keys: int | None) -> str:
    """Returns the statement that inserts a row whose payload is the SQL expression `number`, padded with spaces."""
    payload = f"convert_to(rpad(CAST({number} AS text), {PAYLOAD_BYTES}), 'UTF8')"
    key = f"'customer-' || {number} % {keys}" if keys else "NULL"
    return f"INSERT INTO millpond_outbox (topic, payload, key) SELECT 'orders', {payload}, {key}"


def wait_until_stored(server: Broker, relay: Process, rows: int) -> None:
    before = 0
    changed_at = reported_at = time.monotonic()
    while (stored := server.call("GET", TOPIC)["next_offset"]) < rows:
        relay.check_running()
        now = time.monotonic()
        if stored != before:
            before, changed_at = stored, now
        elif now - changed_at > STALL_TIMEOUT_S:
            raise relay.error(f"published no row for {STALL_TIMEOUT_S} s")
        if now - reported_at > PROGRESS_INTERVAL_S:
            progress(f"relay: {stored:,} of {rows:,} rows")
            reported_at = now
        time.sleep(POLL_INTERVAL_S)


def wait_until_deleted(database: Postgres, relay: Process) -> None:
    deadline = time.monotonic() + STALL_TIMEOUT_S
    while (left := database.query("SELECT count(*) FROM millpond_outbox")) != "0":
        if time.monotonic() > deadline:
            raise relay.error(f"left {left} rows in the table")
        time.sleep(POLL_INTERVAL_S)


def check_stored(server: Broker, rows: int, keys: int | None) -> None:
    """Checks that the broker has each row once, in the order of its key."""
    numbers: list[int] = []
    page: Any = {"next": 0, "more": True}
    while page["more"]:
        page = server.call("GET", f"{TOPIC}/messages?from={page['next']}&limit=1000")
        numbers += (int(message["payload"]) for message in page["messages"])
    if sorted(numbers) != list(range(rows)):
        raise MeasurementError(f"the broker has {len(numbers)} messages, {len(set(numbers))} distinct, for {rows} rows")
    if keys and sorted(numbers, key=lambda number: number % keys) != sorted(range(rows), key=lambda row: row % keys):
        raise MeasurementError("the messages of a key are out of order")


def table(backlogs: list[Backlog]) -> str:
    head = f"| waiting rows | commits a second, {WRITERS} writers | rows relayed a second | ratio | peak memory, MiB |"
    lines = [head, "|---|---|---|---|---|"]
    for one in backlogs:
        rates = f"{one.commits_per_s:,.0f} | {one.relayed_per_s:,.0f} | {one.ratio:.1f}"
        lines.append(f"| {one.rows:,} | {rates} | {one.peak_memory_mib:.0f} |")
    return "\n".join(lines)


def goal_table(one: OneKey) -> str:
    head = f"| waiting rows | rows relayed a second, {MANY_KEYS:,} keys | one key | ratio | goal |"
    verdict = f"{one.goal}, {'met' if one.ratio >= one.goal else 'missed'}"
    figures = f"| {one.rows:,} | {one.many_keys_per_s:,.0f} | {one.one_key_per_s:,.0f} | {one.ratio:.2f} | {verdict} |"
    return "\n".join([head, "|---|---|---|---|---|", figures])


if __name__ == "__main__":
    run_main(main)
