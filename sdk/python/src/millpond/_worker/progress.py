"""Passes on the progress of a process's jobs. A handler may set it in a tight loop, so only the latest is kept."""

import threading
from collections.abc import Callable
from typing import Any

from .runner import Progress, Report

_PAUSE_S = 0.2


class ProgressRelay:
    """Its thread runs only while there is something to pass on."""

    def __init__(self, report: Callable[[Report], None]) -> None:
        self._report = report
        self._lock = threading.Lock()
        self._latest: dict[int, Any] = {}
        self._is_running = False

    def set(self, number: int, value: Any) -> None:
        with self._lock:
            self._latest[number] = value
            if not self._is_running:
                threading.Thread(target=self._run, name="millpond progress", daemon=True).start()
                self._is_running = True

    def _run(self) -> None:
        while latest := self._take():
            for number, value in latest.items():
                self._report((number, Progress(value)))
            # Tests often replace `time.sleep`.
            threading.Event().wait(_PAUSE_S)

    def _take(self) -> dict[int, Any]:
        with self._lock:
            latest = self._latest
            self._latest = {}
            self._is_running = bool(latest)
            return latest
