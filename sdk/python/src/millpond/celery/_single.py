"""The pools solo and threads of Millpond's worker. One child loads the application, sends its signals and runs jobs.

The child is spawned and repeats Celery's command line, so it has the threads that the import starts. The main process
has imported the application too. It replaces itself with a bare supervisor, which frees that copy's memory and ports.

A program that starts its worker from code cannot be repeated safely, so there the child is forked.
"""

import importlib
import json
import logging
import multiprocessing
import os
import signal
import sys
import threading
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

from celery import platforms, signals
from celery.utils.log import mlevel
from celery.utils.nodenames import node_format

from .._errors import Error
from .._worker.channel import Pipe
from .._worker.child import tie_to_supervisor
from .._worker.forker import SystemProcess
from .._worker.options import Options
from .._worker.start_marks import StartMarks
from ._application import Application, tell
from ._broker import Unsupported
from ._host import Host
from ._python import command_for
from ._template import Template, flush_output

_VARIABLE = "MILLPOND_CELERY_SUPERVISOR"
_READY_WAIT_S = 60.0


class _Setup(NamedTuple):
    """All that the supervisor knows of the application."""

    name: str
    interpreter_arguments: list[str]
    argv: list[str]
    pidfile: str | None
    logfile: str | None
    log_level: int
    beat_pid: int | None = None


def run(application: Application) -> object:
    """Returns the exit code."""
    if _Child.current:
        _Child.current.serve(application)
        return 0
    given = application.node.options
    logfile = given["logfile"] and node_format(given["logfile"], given["hostname"])
    pidfile = given.get("pidfile") and str(given["pidfile"])
    setup = _Setup(application.name, sys.orig_argv[1:], sys.argv, pidfile, logfile, mlevel(given["loglevel"]))
    if given.get("beat"):
        application.node.app.loader.init_worker()
        application.set_up_logging()
        setup = setup._replace(beat_pid=application.start_beat().pid)
    if not _is_command_line():
        return _Single(setup).run_forking(application)
    if sys.platform == "win32":
        return _Single(setup).run_spawning()
    flush_output()
    # The old arguments are only for `ps`.
    command = [*command_for(__name__), *setup.interpreter_arguments]
    os.execve(sys.executable, command, os.environ | {_VARIABLE: json.dumps(setup)})


def main() -> None:
    try:
        raise SystemExit(_Single(_Setup(*json.loads(os.environ.pop(_VARIABLE)))).run_spawning())
    except Error as error:
        sys.exit(f"error: {error}")


def _is_command_line() -> bool:
    spec = getattr(sys.modules["__main__"], "__spec__", None)
    is_module = spec and spec.name in ("celery.__main__", "millpond.celery.__main__")
    return bool(is_module) or Path(sys.argv[0]).name in ("celery", "celery.exe")


class _Single(Host):
    def __init__(self, setup: _Setup) -> None:
        super().__init__(setup.interpreter_arguments)
        self._setup = setup
        self._template: Template | None = None
        self._children = 0
        self._link, self._childs_link = multiprocessing.Pipe()

    def run_spawning(self) -> object:
        setup = self._setup
        logging.basicConfig(
            filename=setup.logfile, level=setup.log_level, format="[%(asctime)s: %(levelname)s/Supervisor] %(message)s"
        )
        return self._run()

    def run_forking(self, application: Application) -> object:
        def run_child(pipe: Pipe, parent_pid: int, index: int) -> None:
            tie_to_supervisor(pipe, parent_pid)
            application.become_pool_process(index)
            self._child(pipe).serve(application)

        remedy = "start it from the command line, or remove use_worker"
        if not hasattr(os, "fork"):
            raise Unsupported(f"on this system, Millpond's worker cannot be started from code; {remedy}")
        if others := [one.name for one in threading.enumerate()[1:] if not one.name.startswith("millpond")]:
            tell(f"warning: this worker forks, so its jobs lack the threads {', '.join(others)}; {remedy}")
        self._template = Template(run_child, self._count_child)
        try:
            application.set_up_logging()
            return self._run()
        finally:
            self._template.close()

    def fork(self, pipe: Pipe) -> SystemProcess:
        if self._template:
            return self._template.fork(pipe)
        self._count_child()
        context = multiprocessing.get_context("spawn")
        child = self._child(pipe)
        process = context.Process(target=child.repeat, args=(self._setup.argv, os.getpid()), name="MainProcess")
        process.start()
        return process

    def on_ready(self) -> None:
        threading.Thread(target=lambda: self._exit_with(self._link.recv()), name="millpond exit", daemon=True).start()

    def on_stop(self) -> None:
        if not self._stop_requests:
            self._link.send("stop")
        super().on_stop()

    def _count_child(self) -> None:
        self._children += 1

    def _child(self, pipe: Pipe) -> "_Child":
        return _Child(pipe, self.marks, self._childs_link, is_first=self._children == 1)

    def _run(self) -> object:
        with ExitStack() as stack:
            stack.callback(self._stop_beat)
            if self._setup.pidfile:
                stack.callback(platforms.create_pidlock(self._setup.pidfile).release)
            try:
                # The child's manifest has the real options.
                self._supervise(self._setup.name, Options())
            except Error:
                if not self._link.poll():
                    raise
                self.exitcode = self._link.recv()
        return self.exitcode

    def _stop_beat(self) -> None:
        if pid := self._setup.beat_pid:
            with suppress(OSError):
                os.kill(pid, signal.SIGTERM)


class _Child:
    current: ClassVar["_Child | None"] = None

    def __init__(self, pipe: Pipe, marks: StartMarks, link: Any, *, is_first: bool) -> None:
        """`link` becomes readable when the worker stops, and takes the exit code with which a receiver stops it."""
        self._pipe = pipe
        self._marks = marks
        self._link = link
        self._is_first = is_first

    def repeat(self, argv: list[str], supervisor_pid: int) -> None:
        """Runs the command line, which leads to `serve`."""
        tie_to_supervisor(self._pipe, supervisor_pid)
        # The application may choose its own.
        multiprocessing.set_start_method(None, force=True)
        _Child.current = self
        sys.argv = argv
        sys.exit(importlib.import_module("millpond.celery.__main__").main(is_repeat=True))

    def serve(self, application: Application) -> None:
        def announce_stop() -> None:
            self._link.poll(None)
            application.announce_stop(self._link.send).join()

        def start() -> None:
            stopping.start()
            # A receiver may load what jobs need, or may itself wait for a job.
            application.announce_ready(self._link.send).join(_READY_WAIT_S)

        def end() -> None:
            if self._link.poll():
                stopping.join()
                signals.worker_shutdown.send(sender=application.node)

        stopping = threading.Thread(target=announce_stop, name="millpond stop", daemon=True)
        try:
            application.load()
            if self._is_first:
                application.begin()
        except Error as error:
            return self._pipe.send([Error(str(error))])
        except SystemExit as error:
            self._link.send(error.code)
            return
        application.serve(self._pipe, self._marks, start, end)
