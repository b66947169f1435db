"""The command `python -m millpond`."""

import argparse
import gc
import math
import re
import sys
from collections.abc import Callable

from ._declare import CONCURRENCY_MAX
from ._errors import Error
from ._worker.child import configure_logging
from ._worker.options import DRAIN_TIMEOUT_S, Options, split_patterns
from ._worker.reload import Sources
from ._worker.supervisor import supervise

_PROCESSES_MAX = 1_024
_JOBS_PER_PROCESS_MAX = 1_000_000_000


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m millpond", description="Runs the handlers of an application.")
    command = parser.add_subparsers(dest="command", required=True).add_parser(
        "work",
        help="run handlers until SIGTERM or Ctrl-C",
        description="Run handlers in supervised processes. SIGTERM or Ctrl-C starts a drain, and a second one ends it.",
    )
    command.add_argument("app", metavar="MODULE[:ATTRIBUTE]", help="the millpond.App, such as shop:app")
    add_work_options(command)
    arguments = parser.parse_args()
    try:
        work(arguments.app, arguments)
    except Error as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    return 0


def add_work_options(parser: argparse.ArgumentParser) -> None:
    """Adds the options that `work` reads."""

    def add_count(flag: str, maximum: int, text: str) -> None:
        parser.add_argument(flag, type=_count(flag, maximum), metavar="N", help=text)

    def add_patterns(flag: str, text: str) -> None:
        parser.add_argument(flag, action="append", default=[], metavar="PATTERN", help=text)

    add_count(
        "--concurrency",
        CONCURRENCY_MAX,
        "how many jobs the whole worker runs at once (default: 32, plus the concurrency that handlers state)",
    )
    add_patterns("--only", "run only these handlers: TOPIC or TOPIC/SUBSCRIPTION, with * for any text; repeatable")
    add_patterns("--exclude", "do not run these handlers; repeatable")
    add_count("--processes", _PROCESSES_MAX, "how many processes run handlers (default: 1)")
    parser.add_argument(
        "--one-job-per-process",
        action="store_true",
        help="run one job at a time in each process; --processes then defaults to --concurrency",
    )
    add_count("--max-jobs-per-process", _JOBS_PER_PROCESS_MAX, "replace a process after this many jobs")
    parser.add_argument(
        "--max-memory-per-process",
        type=_memory_bytes,
        metavar="SIZE",
        help="replace a process that has more resident memory after a job, such as 512MiB",
    )
    parser.add_argument(
        "--drain-timeout",
        type=_drain_timeout_s,
        default=DRAIN_TIMEOUT_S,
        metavar="SECONDS",
        help="how long running jobs may continue after the signal (default: %(default)g)",
    )
    parser.add_argument(
        "--reload", action="store_true", help="restart when a Python file below the current directory changes"
    )
    parser.add_argument(
        "--log-level",
        type=str.upper,
        default="INFO",
        choices=["DEBUG", "INFO", "WARNING", "ERROR"],
        help="the lowest level that is logged (default: %(default)s)",
    )


def work(target: str, arguments: argparse.Namespace) -> None:
    """Runs the application `target` until a signal. Raises `Error` if the worker cannot go on."""
    processes = min(arguments.concurrency or 1, _PROCESSES_MAX) if arguments.one_job_per_process else 1
    options = Options(
        drain_timeout_s=arguments.drain_timeout,
        concurrency=arguments.concurrency,
        only=split_patterns(arguments.only),
        exclude=split_patterns(arguments.exclude),
        is_supervised=True,
        processes=arguments.processes or processes,
        one_job_per_process=arguments.one_job_per_process,
        jobs_per_process_max=arguments.max_jobs_per_process,
        memory_bytes_max=arguments.max_memory_per_process,
        skips_checks=getattr(arguments, "skip_checks", False),
    )
    configure_logging(arguments.log_level)
    supervise(target, options, arguments.log_level, Sources() if arguments.reload else None)


def _count(flag: str, maximum: int) -> Callable[[str], int]:
    def number(text: str) -> int:
        if not 1 <= (value := int(text)) <= maximum:
            raise argparse.ArgumentError(None, f"{flag} must be from 1 to {maximum}, not {text}")
        return value

    return number


def _drain_timeout_s(text: str) -> float:
    try:
        if 0 <= (seconds := float(text.removesuffix("s"))) < math.inf:
            return seconds
    except ValueError:
        pass
    raise argparse.ArgumentTypeError(f"must be a number of seconds, finite and not negative, not {text}")


def _memory_bytes(text: str) -> int:
    if sys.platform != "linux":
        raise argparse.ArgumentTypeError("needs Linux; use --max-jobs-per-process")
    # A bare number is refused, because other tools read it as bytes, kilobytes or megabytes.
    match = re.fullmatch(r"(\d{1,12}(?:\.\d+)?) *([kmg])(i?b?)", text.strip().lower())
    size = match and float(match[1]) * (1000 if match[3] == "b" else 1024) ** ("kmg".index(match[2]) + 1)
    if not size or size < 1_000_000:
        raise argparse.ArgumentTypeError(f"must be at least 1MB and have a unit, such as 512MiB or 2GB, not {text}")
    return int(size)


if __name__ == "__main__":
    # This spares the collector all modules, above all at exit. The supervisor has no objects of the application.
    gc.freeze()
    sys.exit(main())
