"""Measures the published figures on one commit, and writes the performance page, its chart and the README's figures.

Each part's results are kept under target/figures. Repeat the command to resume a run.
The goals and their figures go to standard output.
"""

import argparse
import json
import shutil
import signal
import time
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import goals
import pages
import tools
from command import directory_on_disk, progress, run_main
from context import ROOT, Context, CpuTimes, check_source, real_sync_ms
from parts import PARTS, Part
from processes import MeasurementError

OPTIMIZED = ["release", "dist"]
BUSY_PERCENT = 15


def main() -> int:
    # Like SIGTERM, a closed terminal must end the servers.
    if signal.getsignal(signal.SIGHUP) == signal.SIG_DFL:
        signal.signal(signal.SIGHUP, signal.default_int_handler)
    options = parse_options()
    is_trial = options.trial or options.quick
    results = ROOT / "target/figures" / ("quick" if options.quick else "trial" if options.trial else "published")
    if not options.render:
        if not is_trial:
            check_source(ROOT, options.binary, pages.WRITTEN)
        # Fail now, and not after the whole run, if the README has no place for the figures.
        pages.update_readme((ROOT / pages.README).read_text(), "", "")
        begin(results, options)
        parts = [part for part in PARTS if part.name in (options.only or missing(results))]
        programs = tools.prepare(parts, options.profile, options.without, results, has_iggy=bool(options.iggy))
        if options.prepare:
            return 0
        if failed := measure_all(parts, programs, results, options):
            raise MeasurementError(f"these parts failed: {', '.join(failed)}; repeat the command to try them again")
    measured = {part.name: read(results, part.name) for part in PARTS if part.name not in missing(results)}
    print(goals.report({name: part["report"] for name, part in measured.items()}), flush=True)
    if names := missing(results):
        progress(f"nothing is written until these parts are measured: {', '.join(names)}")
        return int(options.render)
    context = Context(**read(results, "context"))
    for name, text in pages.render(context, measured, (ROOT / pages.README).read_text()).items():
        path = results / name.name if is_trial else ROOT / name
        path.write_text(text)
        progress(f"wrote {path}")
    return 0


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="benches/peers/figures/run", description=__doc__)
    add, names, peers = parser.add_argument, [part.name for part in PARTS], list(tools.PEERS)
    add("binary", type=Path, nargs="?", metavar="BINARY", help="millpond, built from the commit that is checked out")
    text = "the Cargo profile of BINARY (default: the name of its directory)"
    add("--profile", choices=[*OPTIMIZED, "dev"], help=text)
    text = f"measure this part alone, even if it has results; may be repeated ({', '.join(names)})"
    add("--only", action="append", choices=names, metavar="PART", help=text)
    text = f"leave this server out of the part servers; may be repeated ({', '.join(peers)})"
    add("--without", action="append", default=[], choices=peers, metavar="PEER", help=text)
    text = "also measure this server of Apache Iggy 0.8, which the run cannot install"
    add("--iggy-server", dest="iggy", type=Path, metavar="FILE", help=text)
    add("--directory", type=Path, default=Path("/var/tmp"), help="where servers store their data (default: /var/tmp)")
    add("--restart", action="store_true", help="discard the kept results first")
    step = parser.add_mutually_exclusive_group().add_argument
    step("--prepare", action="store_true", help="only install and build what the run needs")
    step("--render", action="store_true", help="only write the pages, from the kept results")
    add("--trial", action="store_true", help="accept any tree and binary, and write only under target/figures")
    add("--quick", action="store_true", help="a trial with the smallest sizes, and fewer peers")
    options = parser.parse_args()
    if options.render:
        return options
    if not options.binary or not options.binary.is_file():
        parser.error("BINARY must be a file, such as target/release/millpond")
    if options.iggy and not options.iggy.is_file():
        parser.error(f"there is no server at {options.iggy}")
    if options.quick:
        options.without, options.iggy = [*peers, "iggy"], None
    options.iggy = options.iggy and options.iggy.resolve()
    options.binary, options.directory = options.binary.resolve(), options.directory.resolve()
    built_in = options.binary.parent.name
    options.profile = options.profile or (built_in if built_in in OPTIMIZED else "dev")
    if options.profile not in OPTIMIZED and not (options.trial or options.quick):
        parser.error("BINARY must be a release or dist build; name its --profile, or make a --trial")
    return options


def begin(results: Path, options: argparse.Namespace) -> None:
    """Records the context of a new run, or checks that the kept results have this one."""
    context = Context.collect(options.binary, options.profile, options.directory)
    if options.restart and results.exists():
        shutil.rmtree(results)
    if (results / "context.json").exists():
        kept = Context(**read(results, "context"))
        if differences := replace(kept, date=context.date).differences(context):
            raise MeasurementError(f"the results in {results} differ in {differences}; --restart discards them")
    if len(missing(results)) == len(PARTS):
        write(results, "context", asdict(context))


def measure_all(parts: list[Part], programs: dict[str, Path], results: Path, options: argparse.Namespace) -> list[str]:
    """Returns the names of the parts that failed."""
    failed = []
    for index, part in enumerate(parts):
        left = "" if options.quick else f", about {sum(later.minutes for later in parts[index:]):.0f} minutes left"
        progress(f"\n=== {part.name} ({index + 1} of {len(parts)}{left})")
        try:
            write(results, part.name, measure(part, programs[part.program], options))
        except MeasurementError as error:
            progress(f"error: {part.name}: {error}")
            failed.append(part.name)
    return failed


def measure(part: Part, program: Path, options: argparse.Namespace) -> dict[str, Any]:
    before = CpuTimes.now()
    time.sleep(1)
    if (busy := CpuTimes.now().since(before).busy_percent()) > BUSY_PERCENT:
        progress(f"warning: other processes use {busy:.0f}% of the CPU time, which distorts the figures")
    began, before = time.monotonic(), CpuTimes.now()
    with directory_on_disk(options.directory) as directory:
        # PostgreSQL may run as another user.
        directory.chmod(0o711)
        sync_ms = real_sync_ms(directory)
        arguments = part.arguments(options.binary, directory, options.without, options.iggy, is_quick=options.quick)
        report = part.parse(*tools.run([*part.conditions, str(program), *arguments]))
    seconds, stolen = round(time.monotonic() - began), CpuTimes.now().since(before).stolen_percent()
    progress(f"{part.name} took {seconds} s")
    return {"arguments": arguments, "seconds": seconds, "stolen_percent": stolen, "sync_ms": sync_ms, "report": report}


def missing(results: Path) -> list[str]:
    return [part.name for part in PARTS if not (results / f"{part.name}.json").exists()]


def read(results: Path, name: str) -> Any:
    return json.loads((results / f"{name}.json").read_text())


def write(results: Path, name: str, value: object) -> None:
    """Writes a whole file or none, because a file's existence marks its part as done."""
    results.mkdir(parents=True, exist_ok=True)
    (partial := results / "partial").write_text(json.dumps(value, indent=1))
    partial.replace(results / f"{name}.json")


if __name__ == "__main__":
    run_main(main)
