"""Runs a worker in this process and its handlers in child processes, and starts the children that it needs.

Without a `Forker`, this process runs none of the application's code. Only the main thread starts and reaps children.
"""

import itertools
import math
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from queue import Empty, SimpleQueue

from .._clock import now
from .._errors import Error
from .._http import log
from .child import Manifest
from .child_process import ChildProcess
from .forker import Forker
from .options import Options
from .reload import Sources
from .runner import Report
from .signals import on_signals
from .worker import TICK_S, Worker

_RESTART_PAUSE_S = 1.0


def supervise(
    target: str, options: Options, log_level: str, sources: Sources | None, forker: Forker | None = None
) -> None:
    """Returns after a signal and the drain. Raises `Error` if the worker cannot go on.

    With `sources`, each change starts a new worker, and a worker that fails waits for the next change.
    """
    signalled: list[bool] = []
    supervisor = _Supervisor(target, options, log_level, sources, forker)

    def on_signal() -> None:
        signalled.append(True)
        supervisor.events.put(supervisor.on_signal)

    with on_signals(on_signal):
        if not sources:
            return supervisor.run()
        while not signalled:
            try:
                supervisor.run()
            except Error as error:
                log.error("%s; waiting for a file to change", error)
                while not (signalled or supervisor.is_outdated or sources.changed_file()):
                    threading.Event().wait(TICK_S)
            supervisor = _Supervisor(target, options, log_level, sources, forker)


class _Supervisor:
    def __init__(
        self, target: str, options: Options, log_level: str, sources: Sources | None, forker: Forker | None
    ) -> None:
        self.events: SimpleQueue[Callable[[], None]] = SimpleQueue()
        """Calls for the main thread. A signal handler may add to it."""
        self.is_outdated = False
        self._target = target
        self._options = options
        self._log_level = log_level
        self._sources = sources
        self._forker = forker
        self._children: set[ChildProcess] = set()
        self._ended: list[ChildProcess] = []
        self._starts_paused_until = 0.0
        self._handler_names: list[str] = []
        self._worker: Worker | None = None
        self._is_cancelled = False
        self._error: Error | None = None

    def run(self) -> None:
        try:
            while self._worker.tick() if self._worker else not self._is_cancelled:
                self._tend_children()
                with suppress(Empty):
                    self.events.get(timeout=TICK_S)()
                if self._sources and (file := self._sources.changed_file()):
                    log.info("reloading, because %s has changed", file)
                    self.is_outdated = True
                    self._stop()
        finally:
            for child in self._children:
                child.dismiss()
            for child in self._children:
                child.reap()
            if self._worker:
                self._worker.close()
        if self._error:
            raise self._error

    def on_signal(self) -> None:
        if self._worker:
            self._worker.stop_or_hurry()
        self._stop()

    def _stop(self) -> None:
        self._is_cancelled = True
        if self._worker:
            self._worker.stop()
        if self._forker:
            self._forker.on_stop()

    def _fail(self, error: Error) -> None:
        self._error = self._error or error
        self._stop()

    def _tend_children(self) -> None:
        self._ended = [child for child in self._ended if child.reap_group()]
        for child in self._children:
            if child.kill_at <= now():
                child.kill()
        if now() < self._starts_paused_until:
            return
        wanted = self._worker.dispatcher.processes_wanted() if self._worker else self._options.processes
        for _ in range(wanted - sum(not child.manifest for child in self._children)):
            started = ChildProcess(self._target, self._options, self._log_level, self._forker)
            self._children.add(started)
            threading.Thread(target=self._read, args=(started,), name="millpond child", daemon=True).start()

    def _read(self, source: ChildProcess) -> None:
        """Runs on a thread of its own. Reports go straight to the dispatcher, and all else to the main thread."""
        batches = source.channel.receive()
        is_accepted = threading.Event()
        match next(batches, None):
            case [Manifest() as manifest, *first]:
                self.events.put(partial(self._on_ready, source, manifest))
                self.events.put(is_accepted.set)
                # The child may report new tasks at any time, and the dispatcher must know it by then.
                is_accepted.wait()
                batches = itertools.chain([first], batches)
            case [Error() as error]:
                self.events.put(partial(self._on_error, error))
        reports: list[Report]
        for reports in batches:
            assert self._worker, "the first manifest makes the worker"
            self._worker.dispatcher.report(source, reports)
        if self._worker:
            self._worker.dispatcher.close_runner(source)
        self.events.put(partial(self._on_end, source))

    def _on_ready(self, ready: ChildProcess, manifest: Manifest) -> None:
        names = [str(spec) for spec in manifest.specs]
        ready.manifest = manifest
        if not self._worker:
            options = replace(manifest.options, concurrency=manifest.options.concurrency or manifest.concurrency)
            self._handler_names = names
            for warning in manifest.warnings:
                log.warning("%s", warning)
            self._worker = Worker(manifest.configs, manifest.specs, manifest.declared, options)
            if self._forker:
                self.events.put(self._forker.on_ready)
        if names != self._handler_names:
            self._fail(Error(f"the handlers of {self._target} have changed; restart the worker"))
        self._worker.dispatcher.add_runner(ready, ready)

    def _on_error(self, error: Error) -> None:
        if self._worker:
            # The cause may pass, as when a startup hook finds the database restarting.
            log.error("a new worker process cannot start: %s", error)
        else:
            self._fail(error)

    def _on_end(self, ended: ChildProcess) -> None:
        self._children.remove(ended)
        self._ended.append(ended)
        cause = ended.reap()
        was_meant = ended.kill_at < math.inf
        if not self._worker:
            return self._fail(Error(f"the worker process {cause} while it imported {self._target}"))
        if not was_meant:
            log.error("the worker process %d %s", ended.pid, cause)
            if not ended.has_worked:
                self._starts_paused_until = now() + _RESTART_PAUSE_S
        if ended.manifest:
            self._worker.dispatcher.remove_runner(ended, cause)
        elif self._forker:
            # A framework's application expects to be loaded once, and may open a port then.
            self._worker.dispatcher.make_room()
