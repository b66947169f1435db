"""Measures how much of a flaky, limited or slow receiver's capacity push delivery uses, on the default settings."""

import argparse
import asyncio
import itertools
import json
import statistics
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import asdict, dataclass

from broker import broker
from command import directory_on_disk, progress
from processes import MeasurementError
from receivers import LIMIT_PER_S, Nginx

SUBSCRIPTION = "/v1/topics/orders/subscriptions/billing"
BATCH = 1_000
FLAKY_GOAL, CAPACITY_GOAL = 0.9, 0.8
# The latency of the healthy and the flaky receiver, and the rate that 16 requests at once can reach with it.
LATENCY_S, HEALTHY_PER_S_MAX = 0.02, 800
# The slow worker needs a sixth of the timeout for each request.
SERVICE_S, TIMEOUT = 0.1, "600ms"

Handler = Callable[[], Awaitable[int]]
"""Handles one request, and returns its status."""


@dataclass
class Result:
    receiver: str
    per_s: float
    baseline_per_s: float
    ratio: float
    goal: float
    dead_letters: int
    is_met: bool


def report(limiter: Nginx, options: argparse.Namespace) -> int:
    """Prints the median of each ratio, and returns 1 if a goal is missed."""
    rounds = [measure(limiter, options) for _ in range(options.rounds)]
    results = [summarize(list(same)) for same in zip(*rounds, strict=True)]
    if options.output == "json":
        print(json.dumps({"seconds": options.seconds, "results": list(map(asdict, results))}))
    else:
        print("| receiver | acks a second | baseline | ratio | goal | dead letters |\n|---|---|---|---|---|---|")
        for one in results:
            rates = f"{one.per_s:,.1f} | {one.baseline_per_s:,.1f} | {one.ratio:.2f}"
            print(f"| {one.receiver} | {rates} | {one.goal}{'' if one.is_met else ', missed'} | {one.dead_letters} |")
    return 0 if all(one.is_met for one in results) else 1


def summarize(rounds: list[Result]) -> Result:
    ratio = statistics.median_low(one.ratio for one in rounds)
    median = next(one for one in rounds if one.ratio == ratio)
    median.dead_letters = sum(one.dead_letters for one in rounds)
    median.is_met = median.is_met and median.dead_letters == 0
    return median


def measure(limiter: Nginx, options: argparse.Namespace) -> list[Result]:
    def result(receiver: str, url: str, baseline_per_s: float, goal: float, **settings: str) -> Result:
        per_s, dead = push(url, baseline_per_s, options, settings)
        ratio = round(per_s / baseline_per_s, 3)
        progress(f"{receiver}: {per_s:,.1f}/s, {ratio:.2f} of {baseline_per_s:,.1f}/s")
        return Result(receiver, round(per_s, 1), round(baseline_per_s, 1), ratio, goal, dead, ratio >= goal)

    with serving(failing_every(None)) as healthy, serving(failing_every(50)) as flaky, serving(one_worker()) as slow:
        healthy_per_s, _ = push(healthy, HEALTHY_PER_S_MAX, options, {})
        limited = f"nginx, {LIMIT_PER_S} a second"
        return [
            result("2% of responses are 502", flaky, healthy_per_s, FLAKY_GOAL),
            result(f"{limited}, no burst, 503", f"{limiter.origin}/strict", LIMIT_PER_S, CAPACITY_GOAL),
            result(f"{limited}, burst 5, 429", f"{limiter.origin}/burst", LIMIT_PER_S, CAPACITY_GOAL),
            result("one slow worker", slow, 1 / SERVICE_S, CAPACITY_GOAL, push_timeout=TIMEOUT),
        ]


def push(url: str, expected_per_s: float, options: argparse.Namespace, settings: dict[str, str]) -> tuple[float, int]:
    """Has a new broker push from a backlog. Returns the rate of acks from the start, and the dead letters."""
    origin = "/".join(url.split("/")[:3])
    with (
        directory_on_disk(options.directory) as directory,
        broker(options.millpond, directory, "--push-allow", origin) as server,
    ):
        server.call("PUT", "/v1/topics/orders")
        for _ in range(int(2 * expected_per_s * options.seconds) // BATCH + 1):
            server.call("POST", "/v1/topics/orders/messages/batch", [{"payload": "{}"}] * BATCH)
        started = time.monotonic()
        server.call("PUT", SUBSCRIPTION, {"push_url": url} | settings)
        time.sleep(options.seconds)
        state = server.call("GET", SUBSCRIPTION)
        if not state["ready"] or not state["ledger"]["acked"]:
            raise MeasurementError(f"the backlog has run out, or no message was accepted: {state}")
        return state["ledger"]["acked"] / (time.monotonic() - started), state["dead"]


def failing_every(nth: int | None) -> Handler:
    count = itertools.count(1)

    async def handle() -> int:
        await asyncio.sleep(LATENCY_S)
        return 502 if nth and next(count) % nth == 0 else 200

    return handle


def one_worker() -> Handler:
    """Serves requests in turn, including those that the broker has abandoned."""
    free_at = 0.0

    async def handle() -> int:
        nonlocal free_at
        free_at = max(free_at, time.monotonic()) + SERVICE_S
        await asyncio.sleep(free_at - time.monotonic())
        return 200

    return handle


@contextmanager
def serving(handle: Handler) -> Iterator[str]:
    """Runs a receiver for the payload `{}` on a thread of its own, and yields its URL."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(asyncio.IncompleteReadError, asyncio.CancelledError, ConnectionError):
            while await reader.readuntil(b"\r\n\r\n{}"):
                writer.write(b"HTTP/1.1 %d \r\nContent-Length: 0\r\n\r\n" % await handle())

    with asyncio.Runner() as runner:
        server, loop = runner.run(asyncio.start_server(serve, "127.0.0.1", 0)), runner.get_loop()
        thread = threading.Thread(target=loop.run_forever)
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            server.close()
