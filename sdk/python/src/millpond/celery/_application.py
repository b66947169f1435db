"""A Celery application in Millpond's worker: applies its options, and sends its signals in their order."""

import logging
import multiprocessing.util
import os
import sys
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

import billiard
import click
from celery import _state, platforms, signals
from celery.app import trace
from celery.beat import EmbeddedService
from celery.concurrency import get_implementation
from celery.utils.functional import noop
from celery.utils.nodenames import default_nodename, worker_direct
from click.core import ParameterSource

from .._app import App
from .._declare import CONCURRENCY_MAX
from .._errors import Error
from .._http import log
from .._worker import child
from .._worker.channel import Pipe
from .._worker.options import Options
from .._worker.process_group import spare_group
from .._worker.start_marks import StartMarks
from . import _control
from ._broker import Broker, Unsupported, urls_in
from ._envelope import LEASE_S_MAX, label_of
from ._node import Node, check_backend
from ._notices import notices
from ._queues import build
from ._routes import is_broadcast
from ._run import Run

_PROCESSES_MAX = 1_024

app: App
"""The application that the children load."""


class Application:
    options: Options
    """Is set by `load`."""

    def __init__(self, celery: Any, options: dict[str, Any]) -> None:
        if not urls_in(celery.conf.broker_read_url):
            raise Error("the broker's URL does not start with millpond://; for another broker, run `celery worker`")
        flags = _stated(options)
        options = {"loglevel": "WARNING", "logfile": None, "drain_timeout": LEASE_S_MAX, **options}
        options["hostname"] = default_nodename(options.get("hostname"))
        options["pool"] = get_implementation(options.get("pool_cls") or options.get("pool") or celery.conf.worker_pool)
        self.pool = options["pool"].__module__.removeprefix("celery.concurrency.")
        if self.pool not in ("prefork", "solo", "thread"):
            raise Unsupported(f"Millpond's worker has no pool {self.pool}; run `celery worker`, without use_worker")
        self._celery = celery
        self._flags = flags
        self._given = options
        self.node = Node(celery, Broker.of_worker(celery), options)
        self.name: str = celery.main or "the application"

    def load(self) -> None:
        global app
        self._initialize()
        consumed = [name for name, queue in self._celery.amqp.queues.consume_from.items() if not is_broadcast(queue)]
        app, served = build(self.node, consumed, Run)
        self.options = self._options_for(served)

    def begin(self) -> None:
        """Does what a worker does only once, however often the application is loaded."""
        for notice in notices(self.node, self._flags, has_threads=self.pool == "thread"):
            tell(f"warning: {notice}")
        for queue in self._celery.amqp.queues.consume_from if self._given.get("purge") else ():
            tell(f"purged {_control.purge(self._celery, self.node.broker, queue)} jobs from {queue}")

    def announce_ready(self, on_exit: Callable[[object], None]) -> threading.Thread:
        node = self.node
        if not self._given.get("quiet"):
            queues = ", ".join(self._celery.amqp.queues.consume_from)
            tell(f"{node.hostname} ready. Queues: {queues}. Concurrency: {node.concurrency} ({self.pool}).")
        return _send_on_thread(signals.worker_ready, on_exit, sender=node)

    def announce_stop(self, on_exit: Callable[[object], None]) -> threading.Thread:
        details = {"sig": "SIGTERM", "how": "Warm", "exitcode": 0}
        return _send_on_thread(signals.worker_shutting_down, on_exit, sender=self.node.hostname, **details)

    def set_up_logging(self) -> None:
        conf = self._celery.conf
        given = self._given
        redirection = conf.worker_redirect_stdouts, conf.worker_redirect_stdouts_level
        colorize = False if given.get("no_color") else None
        self._celery.log.setup(given["loglevel"], given["logfile"], *redirection, colorize, self.node.hostname)
        # By default Django's `LOGGING` disables the loggers that exist already.
        log.disabled = False

    def start_beat(self) -> Any:
        scheduler = self._given.get("scheduler") or self._celery.conf.beat_scheduler
        beat = EmbeddedService(
            self._celery, schedule_filename=self._given.get("schedule_filename"), scheduler_cls=scheduler
        )
        signals.beat_embedded_init.connect(_end_with_parent)
        beat.start()
        return beat

    def become_pool_process(self, index: int) -> None:
        billiard.current_process().index = index
        billiard.current_process().name = multiprocessing.current_process().name = f"ForkPoolWorker-{index + 1}"
        # Celery, kombu and the result backends drop their inherited connections in these hooks.
        multiprocessing.util._run_after_forkers()  # type: ignore[attr-defined]
        if "%i" in (self._given["logfile"] or "").lower():
            self._celery.log.already_setup = False
            self.set_up_logging()

    def serve(
        self,
        pipe: Pipe,
        marks: StartMarks,
        after_start: Callable[[], None] = noop,
        after_end: Callable[[], None] = noop,
    ) -> None:
        """Runs jobs in a child that is tied to the supervisor."""
        app.on_startup(partial(self._start_process, after_start))
        app.on_shutdown(partial(self._end_process, after_end))
        # This keeps the child from adding a handler to the application's.
        if not logging.root.handlers and logging.lastResort:
            logging.root.addHandler(logging.lastResort)
        child.run_tied(pipe, marks, __name__, self.options, "INFO")

    def _initialize(self) -> None:
        celery = self._celery
        node = self.node
        given = self._given
        celery.loader.init_worker()
        trace.setup_worker_optimizations(celery, node.hostname)
        signals.celeryd_init.send(sender=node.hostname, instance=node, conf=celery.conf, options=given)
        platforms.check_privileges(celery.conf.accept_content)
        check_backend(celery)
        self._select_queues()
        for module in given.get("include") or ():
            celery.loader.import_task_module(module)
        node.concurrency = self._concurrency()
        signals.worker_init.send(sender=node)
        self.set_up_logging()
        signals.celeryd_after_setup.send(sender=node.hostname, instance=node, conf=celery.conf)

    def _select_queues(self) -> None:
        queues = self._celery.amqp.queues
        try:
            queues.select(self._given.get("queues"))
            queues.deselect(self._given.get("exclude_queues"))
        except KeyError as error:
            raise Error(f"the queue {error} is not in task_queues, and task_create_missing_queues is off") from None
        if self._celery.conf.worker_direct:
            queues.select_add(worker_direct(self.node.hostname))

    def _concurrency(self) -> int:
        stated = max(self._given.get("autoscale") or [0]) or self._setting("concurrency")
        concurrency = int(stated) if stated and stated != "auto" else os.cpu_count() or 1
        if not 1 <= concurrency <= (maximum := CONCURRENCY_MAX if self.pool == "thread" else _PROCESSES_MAX):
            raise Error(f"the concurrency must be from 1 to {maximum}, not {concurrency}")
        return 1 if self.pool == "solo" else concurrency

    def _options_for(self, served: list[str]) -> Options:
        has_threads = self.pool == "thread"
        concurrency = self.node.concurrency
        return Options(
            drain_timeout_s=0 if os.environ.get("REMAP_SIGTERM") == "SIGQUIT" else self._given["drain_timeout"],
            concurrency=concurrency,
            only=served,
            outlives_leases=True,
            is_supervised=True,
            uses_loop=False,
            # Celery has run Django's.
            skips_checks=True,
            label_of=label_of,
            processes=1 if has_threads else concurrency,
            one_job_per_process=not has_threads,
            jobs_per_process_max=int(self._setting("max_tasks_per_child") or 0) or None,
            memory_bytes_max=1024 * int(self._setting("max_memory_per_child") or 0) or None,
        )

    def _setting(self, name: str) -> Any:
        return self._given.get(name) or self._celery.conf.get(f"worker_{name}")

    def _start_process(self, afterwards: Callable[[], None]) -> None:
        self._celery.loader.init_worker_process()
        signals.worker_process_init.send(sender=self.node.hostname)
        afterwards()
        _state._set_task_join_will_block(True)

    def _end_process(self, afterwards: Callable[[], None]) -> None:
        if not self.node.unfinished_runs:
            spare_group()
        signals.worker_process_shutdown.send(sender=self.node.hostname, pid=os.getpid(), exitcode=0)
        afterwards()
        # A child runs no `atexit` hook, and Sentry's own remedy is in Celery's pool.
        if sentry := sys.modules.get("sentry_sdk"):
            sentry.flush()


def tell(text: str) -> None:
    """Bypasses the application's logging, as Celery's banner does."""
    print(text, file=sys.__stderr__, flush=True)


def _send_on_thread(event: Any, on_exit: Callable[[object], None], **arguments: object) -> threading.Thread:
    """A receiver may block, as when it waits for a result, or may end the worker."""

    def send() -> None:
        try:
            event.send(**arguments)
        except SystemExit as error:
            on_exit(error.code)

    thread = threading.Thread(target=send, name=f"millpond {event.name}", daemon=True)
    thread.start()
    return thread


def _stated(options: dict[str, Any]) -> set[str]:
    """Returns the names of the options that are not defaults of the command line."""
    context = click.get_current_context(silent=True)
    return {name for name in options if not context or context.get_parameter_source(name) != ParameterSource.DEFAULT}


def _end_with_parent(**_: object) -> None:
    """Otherwise the beat of a killed worker would live on, and double every schedule."""
    platforms.set_pdeathsig("SIGKILL")
