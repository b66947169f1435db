"""Tells the supervisor which jobs a child has yet to start, even if that child is blocked or has crashed.

The marks are in shared memory, because a report may never leave such a child. In doubt, a job counts as started.
"""

import ctypes
from contextlib import suppress
from multiprocessing.sharedctypes import RawArray

_SLOTS = 2_048
_NO_JOB = -1


class StartMarks:
    def __init__(self) -> None:
        self._pending: ctypes.Array[ctypes.c_int64] | None = None
        # Some sandboxes have no shared memory.
        with suppress(OSError):
            self._pending = RawArray(ctypes.c_int64, _SLOTS)

    def mark_sent(self, number: int) -> None:
        if self._pending:
            self._pending[number % _SLOTS] = number

    def mark_started(self, number: int) -> None:
        if self._pending:
            self._pending[number % _SLOTS] = _NO_JOB

    def has_started(self, number: int) -> bool:
        return not self._pending or self._pending[number % _SLOTS] != number
