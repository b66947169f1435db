"""Warns of a schedule that a process declares at run time, although it has no worker to create it.

Workers import the same modules as other processes, so a declaration at import is in order anywhere. A script that has
only just begun may yet start a worker, so its warning waits for its exit.
"""

import atexit
import inspect
import threading
import traceback

from ._clock import now
from ._http import log

_STARTUP_S = 5.0
_LOADERS = ("importlib._bootstrap", "_frozen_importlib", "django.apps.registry")


class UnappliedSchedules:
    def __init__(self) -> None:
        self.workers = 0
        self._names: dict[str, None] = {}
        """The application's limit of schedules bounds it."""
        self._created_at = now()

    def add(self, name: str, task_module: str, *, has_connected: bool) -> None:
        callers = {frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(inspect.currentframe())}
        if self.workers or not callers.isdisjoint(_LOADERS):
            return
        is_starting = threading.current_thread() is threading.main_thread() and now() < self._created_at + _STARTUP_S
        if has_connected or not is_starting:
            return _warn(name)
        # A script or a factory that defines the task is what the workers run too.
        if task_module in callers:
            return
        if not self._names:
            atexit.register(self._warn_of_all)
        self._names[name] = None

    def add_worker(self) -> None:
        self.workers += 1
        self._names.clear()
        atexit.unregister(self._warn_of_all)

    def _warn_of_all(self) -> None:
        for name in self._names:
            _warn(name)


def _warn(name: str) -> None:
    remedy = "use task.set_schedule, or declare it at import in a module that the workers load"
    log.warning("the schedule %s is not created, because this process runs no worker; %s", name, remedy)
