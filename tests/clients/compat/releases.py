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
LATEST = RELEASES[-1]
# `.ci/released` builds the latest release's binary, and names it here.
RELEASED_BINARY = os.environ.get("RELEASED_BINARY")


def since(release: str) -> list[str]:
    """Returns a release and all later ones."""
    return RELEASES[RELEASES.index(release) :]
