"""The parts of a command line that the benches in Python share."""

import argparse
import signal
import subprocess
import sys
from collections.abc import Callable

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


def positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError(f"must be at least 1, not {text}")
    return int(text)


def progress(text: str) -> None:
    print(text, file=sys.stderr, flush=True)
