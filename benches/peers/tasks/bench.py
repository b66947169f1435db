"""Measures a queue of many tasks: an outage, a flood, and the broker's CPU time, memory and storage.

Exits with 1 if a goal is missed.
"""

import argparse
import json
import subprocess
from dataclasses import asdict
from pathlib import Path

import goals
from command import positive, progress, run_main
from stack import Version

ROOT = Path(__file__).resolve().parents[3]
LIBRARY = "sdk/python/src"
PARTS = {"outage": goals.outage, "flood": goals.flood, "cpu": goals.cpu, "memory": goals.memory}
PARTS |= {"batches": goals.batches, "storage": goals.storage, "lookups": goals.lookups}


def main() -> int:
    options, results = parse_options(), {}
    for name in options.only:
        progress(f"measuring: {name}")
        results[name] = PARTS[name](options)
        for row in results[name].rows:
            progress(f"{row.figure}: {row.value:g}")
    rows = [row for result in results.values() for row in result.rows]
    missed = [row for row in rows if row.value > row.at_most]
    if options.output == "json":
        report = {"scale": options.scale, "goals": list(map(asdict, rows)), "all_met": not missed}
        print(json.dumps(report | {name: result.details for name, result in results.items()}))
    else:
        print("| figure | measured | goal |\n|---|---|---|")
        for row in rows:
            print(f"| {row.figure} | {row.value:g} | at most {row.at_most:g}{', missed' * (row in missed)} |")
    return 1 if missed else 0


def fraction(text: str) -> float:
    if not 0 < float(text) <= 1:
        raise argparse.ArgumentTypeError(f"must be above 0 and at most 1, not {text}")
    return float(text)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="benches/peers/tasks/run", description=__doc__)
    add = parser.add_argument
    add("--millpond", type=Path, required=True, metavar="BINARY", help="the broker, built with optimization")
    add(
        "--release",
        type=Path,
        metavar="BINARY",
        help="a release's broker, built in the same way, for the parts cpu and lookups",
    )
    add("--release-source", type=Path, metavar="DIR", help="its source, for its library (default: the newest release)")
    add("--only", nargs="+", choices=PARTS, default=list(PARTS), help="the parts to measure (default: all)")
    add("--scale", type=fraction, default=1, metavar="FRACTION", help="shrinks all counts and durations (default: 1)")
    add("--rounds", type=positive, default=3, metavar="N", help="rounds of cpu, batches and lookups (default: 3)")
    add("--job-ms", type=positive, default=20, metavar="N", help="how long a job of the flood runs (default: 20)")
    add("--directory", type=Path, default=Path(), help="where the brokers store their data (default: target/peers)")
    add("--output", choices=["text", "json"], default="text", help="the format of the results (default: text)")
    options = parser.parse_args()
    options.directory = options.directory.resolve()
    options.current = Version(options.millpond.resolve(), ROOT / LIBRARY)
    if {"cpu", "lookups"} & set(options.only):
        if not options.release:
            parser.error("the parts cpu and lookups need --release; or leave them out with --only")
        source = options.release_source or subprocess.check_output([ROOT / ".ci/lib/release-source"], text=True).strip()
        options.released = Version(options.release.resolve(), Path(source, LIBRARY).resolve())
        if not (options.released.library / "millpond").is_dir():
            parser.error(f"{source} has no {LIBRARY}/millpond; give the root of a release's source")
    return options


if __name__ == "__main__":
    run_main(main)
