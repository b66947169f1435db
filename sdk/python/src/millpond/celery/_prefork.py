"""The pool prefork of Millpond's worker. The main process loads the application, and the children inherit it."""

import sys
import threading
from contextlib import ExitStack

from celery import platforms, signals

from .._worker.channel import Pipe
from .._worker.child import tie_to_supervisor
from ._application import Application
from ._host import Host
from ._template import Forked, Template


class Prefork(Host):
    def __init__(self, application: Application) -> None:
        super().__init__(sys.orig_argv[1:])
        self._application = application
        self._shutting_down: threading.Thread | None = None

    def run(self) -> None:
        application = self._application
        node = self._application.node
        application.load()
        with ExitStack() as stack:
            if pidfile := node.options.get("pidfile"):
                stack.callback(platforms.create_pidlock(pidfile).release)
            if node.options.get("beat"):
                stack.callback(application.start_beat().terminate)
            self._template = Template(self._run_child, lambda: signals.worker_before_create_process.send(sender=node))
            stack.callback(signals.worker_shutdown.send, sender=node)
            stack.callback(self._template.close)
            application.begin()
            self._supervise(application.name, application.options)
            self._wait_for_receivers()

    def fork(self, pipe: Pipe) -> Forked:
        return self._template.fork(pipe)

    def on_ready(self) -> None:
        self._application.announce_ready(self._exit_with)

    def on_stop(self) -> None:
        super().on_stop()
        self._shutting_down = self._shutting_down or self._application.announce_stop(self._exit_with)

    def _wait_for_receivers(self) -> None:
        """After SIGQUIT, those of `worker_shutting_down` get only a second more."""
        while self._shutting_down and self._shutting_down.is_alive():
            self._shutting_down.join(1)
            if self._is_cold:
                return

    def _run_child(self, pipe: Pipe, parent_pid: int, index: int) -> None:
        tie_to_supervisor(pipe, parent_pid)
        self._application.become_pool_process(index)
        self._application.serve(pipe, self.marks)
