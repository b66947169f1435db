"""The interface of a framework that has loaded the application itself, and supplies the supervisor's children."""

from typing import Protocol

from .channel import Pipe


class SystemProcess(Protocol):
    """The part of `multiprocessing.Process` that the supervisor uses."""

    @property
    def pid(self) -> int | None: ...

    @property
    def exitcode(self) -> int | None: ...

    def join(self, timeout: float | None = None) -> None: ...

    def kill(self) -> None: ...


class Forker(Protocol):
    """Is called on the supervisor's main thread."""

    def fork(self, pipe: Pipe) -> SystemProcess:
        """Starts a process that calls `child.run` with a copy of `pipe`."""

    def on_ready(self) -> None: ...

    def on_stop(self) -> None: ...
