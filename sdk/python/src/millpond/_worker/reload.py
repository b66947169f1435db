"""Notices changes of the application's source, for `--reload`."""

import os
from contextlib import suppress

from .._clock import now

_INTERVAL_S = 0.5
_PAUSE_PER_SCAN = 20  # In a large tree, scans take at most a twentieth of the time.
_SKIPPED = ("__pycache__", "node_modules", "site-packages")


class Sources:
    """The Python files and `.env` files below the current directory, apart from installed packages."""

    def __init__(self) -> None:
        self._versions = _scan()
        self._scan_at = 0.0

    def changed_file(self) -> str | None:
        """Returns a file that was changed, added or removed since the last result. It may be called often."""
        if (started_at := now()) < self._scan_at:
            return None
        previous = self._versions
        self._versions = _scan()
        self._scan_at = now() + max(_INTERVAL_S, _PAUSE_PER_SCAN * (now() - started_at))
        return min((path for path, _, _ in previous ^ self._versions), default=None)


def _scan() -> set[tuple[str, int, int]]:
    versions = set()
    for directory, subdirectories, names in os.walk(os.curdir):
        subdirectories[:] = [name for name in subdirectories if not name.startswith(".") and name not in _SKIPPED]
        for name in names:
            if name.endswith((".py", ".env")):
                with suppress(OSError):
                    status = os.stat(path := os.path.join(directory, name))
                    versions.add((path, status.st_mtime_ns, status.st_size))
    return versions
