"""The signal with which a worker tells a handler to stop."""

import threading
from typing import Literal, TypeAlias

from ._durations import Duration, seconds

SignalReason: TypeAlias = Literal["timeout", "lease_lost", "shutdown"]

# Few jobs are ever signalled, so they share one condition instead of each paying for an event.
_signalled = threading.Condition()


class Signal:
    """Tells a handler to stop, because its result will be discarded. An async handler is also cancelled."""

    __slots__ = ("_draining", "cancelled", "reason")

    def __init__(self) -> None:
        self.reason: SignalReason | None = None
        self.cancelled = False
        """Whether the lease was lost because the job was cancelled, given up or purged, so no worker takes it over."""
        self._draining: threading.Event | None = None

    def set(self, reason: SignalReason, *, cancelled: bool = False) -> None:
        with _signalled:
            if not self.reason:
                self.cancelled = cancelled
                self.reason = reason
            _signalled.notify_all()

    def is_set(self) -> bool:
        return self.reason is not None

    def wait(self, timeout: Duration | None = None) -> bool:
        """Blocks until the signal is set or `timeout` has passed, and returns whether it is set."""
        with _signalled:
            return _signalled.wait_for(self.is_set, None if timeout is None else seconds(timeout, "timeout"))
