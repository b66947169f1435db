"""The interface of a framework that has loaded the application itself, and supplies the supervisor's children."""

from typing import Protocol

from .channel import Pipe
from .start_marks import StartMarks


class SystemProcess(Protocol):
    """The part of `multiprocessing.Process` that the supervisor uses."""

    @property
    def pid(self) -> int | None: ...

    @property
    def exitcode(self) -> int | None: ...

    def join(self, timeout: float | None = None) -> None: ...

    def kill(self) -> None: ...


class Forker(Protocol):
    """Is called on the supervisor's main thread, which it must not block."""

    marks: StartMarks
    """All children inherit the same ones, which is safe because no two jobs have the same number."""

    def fork(self, pipe: Pipe) -> SystemProcess:
        """Starts a process that calls `child.run` with a copy of `pipe`."""

    def on_ready(self) -> None: ...

    def on_stop(self) -> None:
        """Is called for each request to stop."""
