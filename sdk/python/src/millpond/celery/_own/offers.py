"""Decides, without waiting for Celery's main process, whether it has got a job in time.

That process may be blocked, as by a call that does not yield under gevent, or by a soft shutdown. So the keeper offers
each job with a deadline, and gives it back after that. A mark in shared memory keeps the two from both having it:

    main process:  marks the job, and then starts it only if the deadline has not passed
    keeper:        sees that the deadline has passed, and then gives the job back only if it is not marked

Jobs are read in the order of their keys, so one mark covers all earlier ones.
"""

import mmap
import os
import sys
import tempfile
from typing import TypeAlias

from ..._clock import now

Key: TypeAlias = tuple[int, int]
"""The number of a job's plan, and its number in that."""

_BYTES = 8
_JOBS_OF_PLAN_MAX = 1 << 40


def new_memory() -> int:
    """Returns the handle for a `Mark`. It is a file descriptor, or on Windows part of a name."""
    if sys.platform == "win32":
        return int.from_bytes(os.urandom(8))
    if hasattr(os, "memfd_create"):
        handle = os.memfd_create("millpond")
    else:
        handle, path = tempfile.mkstemp()
        os.unlink(path)
    os.ftruncate(handle, _BYTES)
    return handle


class Mark:
    def __init__(self, handle: int) -> None:
        """Closes the handle."""
        if sys.platform == "win32":
            memory = mmap.mmap(-1, _BYTES, f"millpond-{handle}")
        else:
            memory = mmap.mmap(handle, _BYTES)
            os.close(handle)
        self._cell = memoryview(memory).cast("q")

    def claim(self, key: Key, deadline: float) -> bool:
        """Returns whether the job may start. Otherwise the caller must give it back."""
        self._cell[0] = _rank(key)
        return now() < deadline

    def covers(self, key: Key) -> bool:
        return _rank(key) <= self._cell[0]


def _rank(key: Key) -> int:
    return key[0] * _JOBS_OF_PLAN_MAX + key[1] + 1
