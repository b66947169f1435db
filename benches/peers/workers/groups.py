"""Times a group of parts and their follow-up, against BullMQ's flow on a Redis that syncs before it responds.

The time runs from the send until the follow-up has read every result. Each system has one worker process with 32 slots,
and keeps its finished jobs.
"""

import argparse
import json
import re
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from broker import broker
from command import directory_on_disk, positive, progress, run_main
from processes import Process, running, wait_until
from systems import bullmq_name, redis_server

SLOTS = 32
# A Node program's first jobs cost much more than later ones.
WARM_UP_PARTS = 4_000


@dataclass(frozen=True)
class System:
    name: str
    program: str
    # Starts a server in a directory, and yields its URL.
    serve: Callable[[Path], AbstractContextManager[str]]


def main() -> int:
    options = parse_options()
    compared = systems(options.millpond.resolve())
    rounds: dict[str, list[float]] = {system.name: [] for system in compared}
    for _ in range(options.rounds):
        for system in compared:
            rounds[system.name].append(measure(system, options.parts, options.directory.resolve()))
            progress(f"{system.name}: {rounds[system.name][-1]} s")
    own_s, peer_s = map(median, rounds.values())
    speedup = peer_s / own_s
    if options.output == "json":
        print(json.dumps({"parts": options.parts, "seconds": rounds, "speedup": round(speedup, 2)}))
    else:
        print(f"| system | {options.parts:,} parts and their follow-up |\n|---|---|")
        for name, seconds in rounds.items():
            print(f"| {name} | {median(seconds):.3f} s |")
        print(f"\nMillpond is {speedup:.2f} times as fast.")
    return 0


def systems(binary: Path) -> list[System]:
    @contextmanager
    def millpond(directory: Path) -> Iterator[str]:
        with broker(binary, directory) as server:
            yield server.api_url

    @contextmanager
    def bullmq(directory: Path) -> Iterator[str]:
        with redis_server(directory, "always") as (url, _, _):
            yield url

    return [
        System("Millpond, TypeScript", "millpond_group.js", millpond),
        System(bullmq_name(), "bullmq_group.js", bullmq),
    ]


def measure(system: System, parts: int, parent: Path) -> float:
    """Returns the seconds that a group takes on a new server, after one that warms it up."""
    with directory_on_disk(parent) as directory, system.serve(directory) as url:
        command, variables = ["node", system.program], {"SERVER_URL": url, "CONCURRENCY": str(SLOTS)}
        with running([*command, "work"], directory / "worker.log", **variables) as worker:

            def run_group(size: int) -> float:
                earlier = len(_events(worker, "ended"))
                with running(command, directory / "sender.log", JOBS=str(size), **variables) as sender:
                    sender.wait_for_success()
                wait_until([worker], lambda: len(_events(worker, "ended")) > earlier, "run the follow-up")
                [(began_s, _)], [(ended_s, total)] = _events(sender, "began"), _events(worker, "ended")[earlier:]
                if int(total) != sum(range(size)):
                    raise worker.error(f"has read results whose sum is {total}, not {sum(range(size))}")
                return round(float(ended_s) - float(began_s), 3)

            run_group(min(WARM_UP_PARTS, parts))
            return run_group(parts)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="benches/peers/workers/run --groups", description=__doc__)
    add = parser.add_argument
    add("--millpond", type=Path, required=True, metavar="BINARY", help="the broker, built with optimization")
    add("--parts", type=positive, default=10_000, metavar="N", help="the size of the group (default: 10000)")
    add("--rounds", type=positive, default=3, metavar="N", help="the result is their median (default: 3)")
    add("--directory", type=Path, default=Path(), help="where the servers store their data (default: target/peers)")
    add("--output", choices=["text", "json"], default="text", help="the format of the results (default: text)")
    return parser.parse_args()


def _events(process: Process, event: str) -> list[tuple[str, str]]:
    return re.findall(rf"^{event} (\S+) (\d+)\n", process.log.read_text(), re.MULTILINE)


if __name__ == "__main__":
    run_main(main)
