"""A child of the supervisor: imports the application, and runs the jobs that it is sent."""

import asyncio
import contextvars
import ctypes
import logging
import multiprocessing.context
import os
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from typing import NamedTuple

from .._app import App
from .._config import Config
from .._declaration import Declared
from .._declare import SubscriptionSpec
from .._errors import Error
from .._handler import Hook
from .._hosts import finish_loading, import_module
from .._http import log
from .._lifecycle import RunSync
from .channel import Channel, Pipe
from .dumps import offer_dumps
from .executor import Executor
from .green_threads import require_real_threads
from .job_contexts import JobContexts, context_for_threads
from .main_thread import MainThread, SyncMainThread
from .options import Options
from .process_group import lead_new_group
from .review import Review
from .runtime import choose_loop, flask_hooks
from .start_marks import StartMarks

_PR_SET_PDEATHSIG = 1
_FAILED_EXIT_WAIT_S = 3.0
_NEW_TASKS_POLL_S = 0.25


class Manifest(NamedTuple):
    """A child's first message. It spares the supervisor from importing the application."""

    configs: dict[str, Config]
    specs: list[SubscriptionSpec]
    declared: dict[str, Declared]
    concurrency: int | None
    has_shutdown_hooks: bool
    has_settled_hooks: bool
    warnings: list[str]
    options: Options
    """A framework's child has completed them from the application's settings."""
    dump_descriptor: int | None


def configure_logging(level: str) -> None:
    """Logs to standard error, unless the application has set up logging. A chosen level holds even then."""
    logging.basicConfig(level=level, format="%(asctime)s %(levelname)s %(process)d %(name)s: %(message)s")
    if level != "INFO":
        log.setLevel(level)


def run(pipe: Pipe, marks: StartMarks, target: str, options: Options, log_level: str, supervisor_pid: int) -> None:
    tie_to_supervisor(pipe, supervisor_pid)
    _reopen_start_method()
    run_tied(pipe, marks, target, options, log_level, flask_hooks)


def run_tied(
    pipe: Pipe, marks: StartMarks, target: str, options: Options, log_level: str, hooks: Callable[[], list[Hook]] = list
) -> None:
    """Calls `hooks` after the import, and puts its hooks around the application's."""
    # The loop exists before the import, so that objects which look it up at import time get the one that will run.
    asyncio.set_event_loop(offered := asyncio.new_event_loop())
    with ExitStack() as cleanup:
        try:
            app = _load(target)
            app._hooks[:0] = hooks()
            if not options.skips_checks:
                finish_loading()
            require_real_threads()
            configure_logging(log_level)
            # By default `dictConfig` disables the loggers that exist already, and here this one always does.
            log.disabled = False
            loop = choose_loop(offered, has_async=any(handler.has_async for handler in app._handlers))
            cleanup.enter_context(asyncio.Runner(loop_factory=lambda: loop))
            main = (MainThread if options.uses_loop else SyncMainThread)(loop)
            with app._review() as review:
                serving = _serve(app, review, pipe, marks, options, main if options.one_job_per_process else None)
                context = contextvars.copy_context() if options.one_job_per_process else context_for_threads()
                main.complete(loop.create_task(serving, context=context))
        except Error as error:
            if error.__cause__:
                log.error("cannot start", exc_info=error.__cause__)
            pipe.send([Error(str(error))])
            _limit_exit()
        except BaseException:
            _limit_exit()
            raise


def _reopen_start_method() -> None:
    """Lets the application call `set_start_method`. Unless it does, it keeps `spawn`, which is safe beside threads."""
    multiprocessing.set_start_method(None, force=True)
    vars(multiprocessing.context)["_default_context"]._default_context = multiprocessing.get_context("spawn")


def _limit_exit() -> None:
    """Keeps the application's threads and tasks from holding up the end of a failed process, and so its replacement."""
    timer = threading.Timer(_FAILED_EXIT_WAIT_S, os._exit, [1])
    timer.daemon = True
    timer.start()


def tie_to_supervisor(pipe: Pipe, supervisor_pid: int) -> None:
    # A service manager may signal every process, but the supervisor leads the drain. Unlike SIG_IGN, a handler is not
    # inherited by the programs that jobs start.
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: None)
    if sys.platform != "win32":
        lead_new_group(pipe)
        # The supervisor learns of this process's death when the pipe closes, so no descendant may keep it open.
        os.set_inheritable(pipe.fileno(), False)
        os.register_at_fork(after_in_child=lambda: _detach(pipe))
    if sys.platform == "linux":
        # The end of the pipe ends this process too, but not while a handler holds the GIL.
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
        if os.getppid() != supervisor_pid:
            os._exit(1)


def _detach(pipe: Pipe) -> None:
    """Makes a process that a handler has forked an ordinary one."""
    pipe.close()
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)


def _load(target: str) -> App:
    module_name, _, attribute = target.partition(":")
    try:
        module = import_module(module_name)
    except ModuleNotFoundError as error:
        if not f"{module_name}.".startswith(f"{error.name}."):
            raise
        raise Error(f"there is no module {module_name!r} in {os.getcwd()} or on the import path") from None
    app = getattr(module, attribute or "app", None)
    if not isinstance(app, App):
        raise Error(f"{module_name}.{attribute or 'app'} is not a millpond.App; name one as MODULE:ATTRIBUTE")
    return app


async def _serve(
    app: App, review: Review, pipe: Pipe, marks: StartMarks, options: Options, main: MainThread | None
) -> None:
    run_sync: RunSync = main.run if main else asyncio.to_thread
    imported = None if options.one_job_per_process else contextvars.copy_context()
    await app._lifecycle.start(run_sync)
    limited = replace(options, concurrency=options.concurrency or app._concurrency)
    contexts = JobContexts(imported, lambda: review.jobs_per_process(limited) > 1)
    channel = Channel(pipe)
    loop = asyncio.get_running_loop()
    ended = asyncio.Event()
    # Handlers are addressed by their index, which must not depend on the order of their registration.
    handlers = sorted(app._handlers, key=lambda handler: str(handler.spec))
    executor = Executor(
        handlers, app._lifecycle, loop, contexts, channel.send, marks.mark_started, main, marks.mark_thread
    )

    def obey() -> None:
        try:
            for commands in channel.receive():
                for name, *arguments in commands:
                    if name == "exit":
                        loop.call_soon_threadsafe(ended.set)
                    else:
                        getattr(executor, name)(*arguments)
        except Exception:
            log.exception("cannot start a job")
        # Without the supervisor no lease is renewed, so the jobs will soon run elsewhere.
        os._exit(1)

    def watch_tasks() -> None:
        while not threading.Event().wait(_NEW_TASKS_POLL_S):
            executor.report_new_tasks()

    specs = [handler.spec for handler in handlers]
    configs = {name: config.resolved() for name, config in app._clusters.configs().items()}
    hooks = bool(app._lifecycle.shutdown), executor.wants_confirmations
    declared = app._clusters.declared()
    warnings = [*review.begin(limited), *contexts.warnings]
    channel.send(Manifest(configs, specs, declared, app._concurrency, *hooks, warnings, options, offer_dumps()))
    threading.Thread(target=obey, name="millpond commands", daemon=True).start()
    threading.Thread(target=watch_tasks, name="millpond tasks", daemon=True).start()
    await ended.wait()
    await executor.settled_calls.finish()
    await app._lifecycle.stop(run_sync)
