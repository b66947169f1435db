"""Measures the rate of push delivery beside that of wrk, and again while many other endpoints hang.

With --pace, measures it against flaky, limited and slow receivers instead, and exits with 1 if a goal is missed.
"""

import argparse
import json
import statistics
import time
from contextlib import closing
from dataclasses import asdict, dataclass, fields
from pathlib import Path

import pace
from broker import Broker, broker
from command import directory_on_disk, positive, progress, run_main
from processes import MeasurementError
from receivers import Hanging, Nginx, nginx

PAYLOAD = "1024 bytes".ljust(1_024, ".")
BATCH = 1_000
HEALTHY = "/v1/topics/orders/subscriptions/billing"
POLL_INTERVAL_S, SETTLE_INTERVAL_S, PROGRESS_INTERVAL_S, STALL_TIMEOUT_S = 0.02, 0.5, 5, 60


@dataclass
class Drain:
    per_s: float
    peak_memory_mib: float
    hanging_connections: int


@dataclass
class Round:
    wrk_per_s: float
    alone_per_s: float
    beside_hanging_per_s: float
    # The rate alone divided by that of wrk.
    ratio_to_wrk: float
    # The rate beside the hanging endpoints divided by the rate alone.
    ratio_to_alone: float
    alone_peak_memory_mib: float
    beside_hanging_peak_memory_mib: float
    hanging_connections: float


def main() -> int:
    options = parse_options()
    with directory_on_disk(options.directory) as directory, nginx(directory) as receiver:
        if options.pace:
            return pace.report(receiver, options)
        rounds = [measure(receiver, options) for _ in range(options.rounds)]
    median = Round(*(statistics.median(getattr(one, field.name) for one in rounds) for field in fields(Round)))
    settings = {name: getattr(options, name) for name in ["messages", "connections", "hanging"]}
    report = settings | {"payload_bytes": len(PAYLOAD), "median": asdict(median), "rounds": list(map(asdict, rounds))}
    print(json.dumps(report) if options.output == "json" else table(median, options))
    return 0


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="benches/peers/push/run", description=__doc__)
    add, directory = parser.add_argument, Path("/var/tmp")
    add("--millpond", type=Path, required=True, metavar="BINARY", help="the broker, built with optimization")
    add("--messages", type=positive, default=100_000, metavar="N", help="the backlog to push (default: 100000)")
    add("--connections", type=positive, default=64, metavar="N", help="of wrk and of the subscription (default: 64)")
    add("--hanging", type=positive, default=100, metavar="N", help="the endpoints that hang (default: 100)")
    add("--pace", action="store_true", help="measure the share of a receiver's capacity that is used")
    add("--quick", action="store_true", help="with --pace, one round of 12 s for each receiver")
    add("--seconds", type=positive, metavar="N", help="the time of wrk (default: 3), or of each receiver (default: 30)")
    add("--rounds", type=positive, default=3, metavar="N", help="the results are medians of N rounds (default: 3)")
    add("--directory", type=Path, default=directory, help=f"where the broker stores its data (default: {directory})")
    add("--output", choices=["text", "json"], default="text", help="the format of the results (default: text)")
    options = parser.parse_args()
    if options.quick:
        options.rounds, options.seconds = 1, options.seconds or 12
    options.seconds = options.seconds or (30 if options.pace else 3)
    options.millpond, options.directory = options.millpond.resolve(), options.directory.resolve()
    return options


def measure(receiver: Nginx, options: argparse.Namespace) -> Round:
    wrk = receiver.wrk_per_s(PAYLOAD, options.connections, options.seconds)
    alone, beside = drain(receiver, 0, options), drain(receiver, options.hanging, options)
    progress(f"wrk: {wrk:,.0f}/s; push: {alone.per_s:,.0f}/s alone, {beside.per_s:,.0f}/s beside hanging endpoints")
    rates = wrk, alone.per_s, beside.per_s
    ratios = round(alone.per_s / wrk, 3), round(beside.per_s / alone.per_s, 3)
    return Round(*rates, *ratios, alone.peak_memory_mib, beside.peak_memory_mib, beside.hanging_connections)


def drain(receiver: Nginx, hanging_endpoints: int, options: argparse.Namespace) -> Drain:
    """Has a new broker push a backlog to nginx, once the other endpoints have taken all the connections they can."""
    with (
        directory_on_disk(options.directory) as directory,
        closing(Hanging(hanging_endpoints)) as hanging,
        broker(options.millpond, directory, "--push-allow", ",".join([receiver.origin, *hanging.origins])) as server,
    ):
        publish(server, "orders", options.messages)
        start_hanging(server, hanging)
        before, started = receiver.requests(), time.monotonic()
        server.call("PUT", HEALTHY, {"push_url": receiver.origin, "push_concurrency": options.connections})
        peak_mib = wait_until_finished(server, options.messages)
        per_s = options.messages / (time.monotonic() - started)
        # The second query is a request too.
        check_acknowledged_once(server, options.messages, receiver.requests() - before - 1)
        if not all(connections := hanging.connections()):
            raise MeasurementError("an endpoint that should hang had no connection at the end")
        return Drain(round(per_s, 1), round(peak_mib, 1), sum(connections))


def publish(server: Broker, topic: str, count: int) -> None:
    server.call("PUT", f"/v1/topics/{topic}")
    for start in range(0, count, BATCH):
        server.call("POST", f"/v1/topics/{topic}/messages/batch", [{"payload": PAYLOAD}] * min(BATCH, count - start))


def start_hanging(server: Broker, hanging: Hanging) -> None:
    """Subscribes each endpoint to a backlog, and waits until all have a connection and none gains another."""
    publish(server, "stuck", BATCH)
    for number, origin in enumerate(hanging.origins):
        server.call("PUT", f"/v1/topics/stuck/subscriptions/s{number}", {"push_url": origin, "push_timeout": "15m"})
    before: list[int] = []
    deadline = time.monotonic() + STALL_TIMEOUT_S
    while (connections := hanging.connections()) != before or not all(connections):
        if time.monotonic() > deadline:
            raise server.process.error(f"did not connect to every endpoint within {STALL_TIMEOUT_S} s")
        before = connections
        time.sleep(SETTLE_INTERVAL_S)


def wait_until_finished(server: Broker, messages: int) -> float:
    """Returns the most memory that the broker had meanwhile, in MiB."""
    before, peak_mib = messages, server.process.anonymous_memory_mib()
    changed_at = reported_at = time.monotonic()
    while backlog := server.call("GET", HEALTHY)["backlog"]:
        now, peak_mib = time.monotonic(), max(peak_mib, server.process.anonymous_memory_mib())
        if backlog != before:
            before, changed_at = backlog, now
        elif now - changed_at > STALL_TIMEOUT_S:
            raise server.process.error(f"finished no message for {STALL_TIMEOUT_S} s")
        if now - reported_at > PROGRESS_INTERVAL_S:
            progress(f"push: {messages - backlog:,} of {messages:,} messages")
            reported_at = now
        time.sleep(POLL_INTERVAL_S)
    return peak_mib


def check_acknowledged_once(server: Broker, messages: int, requests: int) -> None:
    activity = server.call("GET", f"{HEALTHY}/activity")
    acked, failed = activity["ledger"]["acked"], activity["counters"]["failed"]
    if (acked, failed, requests) != (messages, 0, messages):
        raise MeasurementError(f"{messages} messages had {acked} acks and {failed} failures in {requests} requests")


def table(median: Round, options: argparse.Namespace) -> str:
    alone = f"{median.alone_per_s:,.0f} | {median.ratio_to_wrk:.2f} of wrk | {median.alone_peak_memory_mib:.0f}"
    beside = f"{median.beside_hanging_per_s:,.0f} | {median.ratio_to_alone:.2f} of the rate alone"
    hanging = f"{options.hanging} hanging endpoints, which hold {median.hanging_connections:,.0f} connections"
    lines = [
        f"| sender, with {options.connections} connections | requests a second | ratio | broker's peak memory, MiB |",
        "|---|---|---|---|",
        f"| wrk | {median.wrk_per_s:,.0f} | | |",
        f"| push, alone | {alone} |",
        f"| push, beside {hanging} | {beside} | {median.beside_hanging_peak_memory_mib:.0f} |",
    ]
    return "\n".join(lines)


if __name__ == "__main__":
    run_main(main)
