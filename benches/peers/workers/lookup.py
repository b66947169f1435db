"""Measures a lookup of a job's state among few jobs and among many.

usage: python3 benches/peers/workers/lookup.py --millpond BINARY [--jobs 1000000 10000000] [--lookups 2000]

Each size gets a broker with default settings, and jobs as a library sends them. The older half is run, and one in ten
of those has a result. The brokers then get the same number of lookups of random jobs, in turns.
"""

import argparse
import json
import random
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median, quantiles

from broker import Broker, broker
from processes import MeasurementError

TOPIC = "/v1/topics/tasks"
RUN = f"{TOPIC}/subscriptions/run"
BATCH = 1_000
KINDS = ("id", "idempotency_key")


def key_of(offset: int) -> str:
    """Returns a key of the form that the libraries generate, as if a job were sent every millisecond."""
    ms = 1_700_000_000_000 + offset
    return f"{ms >> 16:08x}-{ms & 0xFFFF:04x}-7000-8000-{offset:012x}@resize"


def fill(server: Broker, jobs: int, lookups: int) -> list[tuple[int, str]]:
    """Returns the offsets and IDs of a random sample of the jobs, in random order."""
    server.call("PUT", TOPIC, {"history": "1d"})
    server.call("PUT", RUN)
    chosen, sample, headers = set(random.sample(range(jobs), lookups)), [], {"millpond-task": "resize"}
    for first in range(0, jobs, BATCH):
        offsets = range(first, min(first + BATCH, jobs))
        batch = [{"payload": f'{{"image":{at}}}', "headers": headers, "idempotency_key": key_of(at)} for at in offsets]
        stored = server.call("POST", f"{TOPIC}/messages/batch", batch)["messages"]
        sample += [(one["offset"], one["id"]) for one in stored if one["offset"] in chosen]
    left = jobs // 2
    while left:
        taken = server.call("POST", f"{RUN}/take", {"count": min(left, BATCH), "wait": "10s"})["messages"]
        acks = [
            {"receipt": one["receipt"], "outcome": "ack"} | ({} if one["offset"] % 10 else {"result": one["offset"]})
            for one in taken
        ]
        if not acks or server.call("POST", f"{RUN}/settle", acks)["failed"]:
            raise MeasurementError(f"{left} jobs could not be run")
        left -= len(acks)
    random.shuffle(sample)
    return sample


def time_lookup_us(server: Broker, kind: str, offset: int, id: str, jobs: int) -> float:
    query = f"id={id}" if kind == "id" else f"topic=tasks&idempotency_key={key_of(offset)}"
    started = time.perf_counter()
    summary = server.call("GET", f"/v1/messages/state?{query}")
    took_us = (time.perf_counter() - started) * 1e6
    if (summary["id"], summary["state"]) != (id, "succeeded" if offset < jobs // 2 else "ready"):
        raise MeasurementError(f"the job at offset {offset} of {jobs} has the wrong state: {summary}")
    return took_us


def measure(binary: Path, sizes: list[int], lookups: int, parent: Path | None) -> list[dict[str, object]]:
    with ExitStack() as stack:
        servers = []
        for jobs in sizes:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=parent)))
            server = stack.enter_context(broker(binary, directory))
            # Each job is looked up once, so that neither kind finds the other's pages in memory.
            servers.append((jobs, server, fill(server, jobs, len(KINDS) * lookups)))
        times: dict[tuple[str, int], list[float]] = {(kind, jobs): [] for kind in KINDS for jobs in sizes}
        for _, server, _ in servers:
            # The broker may have closed the connection while the others were filled.
            server.http.close()
        for _ in range(lookups):
            for kind in KINDS:
                for jobs, server, sample in servers:
                    times[kind, jobs].append(time_lookup_us(server, kind, *sample.pop(), jobs))
    return [
        {
            "by": kind,
            "jobs": jobs,
            "median_us": round(median(took)),
            "p99_us": round(quantiles(took, n=100)[-1]),
            "over_smallest": round(median(took) / median(times[kind, sizes[0]]), 2),
        }
        for (kind, jobs), took in times.items()
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description="Measures a lookup of a job's state among few jobs and among many.")
    parser.add_argument("--millpond", type=Path, required=True, help="the broker's binary, of a release build")
    parser.add_argument("--jobs", type=int, nargs="+", default=[1_000_000, 10_000_000], help="the sizes to compare")
    parser.add_argument("--lookups", type=int, default=2_000, help="the lookups of each kind at each size")
    parser.add_argument("--directory", type=Path, help="where the brokers keep their data")
    parser.add_argument("--output", choices=["table", "json"], default="table")
    options = parser.parse_args()
    sizes = sorted(set(options.jobs))
    if not 2 <= options.lookups <= sizes[0] // len(KINDS):
        parser.error("--lookups must be from 2 to half of the smallest size")
    rows = measure(options.millpond.resolve(), sizes, options.lookups, options.directory)
    if options.output == "json":
        print(json.dumps(rows))
        return
    print("| by | jobs | median, µs | p99, µs | over the smallest size |\n|---|---|---|---|---|")
    for row in rows:
        print("| {by} | {jobs:,} | {median_us:,} | {p99_us:,} | {over_smallest} |".format_map(row))


if __name__ == "__main__":
    main()
