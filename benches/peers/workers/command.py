"""The parts of a command line that the benches in Python share."""

import argparse
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from processes import MeasurementError


def run_main(main: Callable[[], int]) -> None:
    # Servers and workers are in groups of their own, so only unwinding ends them.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        sys.exit(main())
    except (MeasurementError, OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit(130)


@contextmanager
def directory_on_disk(parent: Path) -> Iterator[Path]:
    """Makes a temporary directory in the one that `--directory` names, unless syncs there would do nothing."""
    if subprocess.check_output(["stat", "--file-system", "--format=%T", parent], text=True).strip() == "tmpfs":
        raise MeasurementError(f"{parent} is in memory, so no commit is durable; give --directory")
    with tempfile.TemporaryDirectory(prefix="millpond-bench-", dir=parent) as name:
        yield Path(name)


def positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError(f"must be at least 1, not {text}")
    return int(text)


def progress(text: str) -> None:
    print(text, file=sys.stderr, flush=True)
