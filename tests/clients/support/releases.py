"""The releases that the compatibility tests cover. `.ci/lib/release-source` has the list."""

import os
import subprocess
from functools import cache
from pathlib import Path

from harness import REPOSITORY


@cache
def _ask(argument: str) -> str:
    return subprocess.check_output([REPOSITORY / ".ci/lib/release-source", argument], text=True).strip()


def source_of(release: str) -> Path:
    """Returns the directory with the source of a release."""
    return Path(_ask(release))


def version_of(binary: str) -> str:
    return subprocess.check_output([binary, "--version"], text=True).split()[1]


# Oldest first.
RELEASES = _ask("--list").split()
# `.ci/released` names the binary of one release at a time, and then only that release is tested.
RELEASED_BINARY = os.environ.get("RELEASED_BINARY")
TESTED = [version_of(RELEASED_BINARY)] if RELEASED_BINARY else RELEASES


def has_tasks(release: str) -> bool:
    """Returns whether a release has tasks, results, declarations and takes from several subscriptions."""
    return release != "0.2.0"


def knows_tasks(release: str) -> bool:
    """Returns whether a release's broker has each task's policy, breaker and limits, and its library serves Celery."""
    return release not in ("0.2.0", "0.3.0")


def has_groups(release: str) -> bool:
    """Returns whether a release has groups, saved values and erasure, and judges an outage by each job's own clock."""
    return release not in ("0.2.0", "0.3.0", "0.4.0")
