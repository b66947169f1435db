"""The command `python -m millpond.celery`. It is Celery's own, with Millpond's worker behind `worker`."""

import sys
from functools import partial
from typing import Any

import click
from celery.bin.celery import celery
from celery.bin.worker import worker

from .._errors import Error
from ._broker import Unsupported
from ._envelope import LEASE_S_MAX
from ._worker import Worker


def main(*, is_repeat: bool = False) -> int:
    """A child that repeats the command has inherited its directory and its user."""
    for option in [*celery.params, *worker.params] if is_repeat else ():
        if option.name in ("workdir", "uid", "gid"):
            option.type = click.STRING
            option.callback = lambda *_: None
    text = "Seconds for which running jobs may continue after SIGTERM. Default: until they end."
    seconds = click.FloatRange(0, LEASE_S_MAX)
    worker.params.append(click.Option(["--drain-timeout"], type=seconds, default=LEASE_S_MAX, help=text))
    worker.callback = partial(_work, worker.callback)
    celery.commands["multi"].callback = _refuse_daemon
    try:
        return int(celery(auto_envvar_prefix="CELERY", prog_name="python -m millpond.celery") or 0)
    except Error as error:
        print(f"error: {error}", file=sys.__stderr__)
        return 1


def _work(original: Any, /, **options: Any) -> None:
    if options.get("detach"):
        _refuse_daemon()
    app = click.get_current_context().obj.app
    app.Worker = partial(Worker, app)
    original(**options)


def _refuse_daemon(**_: object) -> None:
    raise Unsupported("Millpond's worker has no --detach and no multi; use a service manager, or `celery worker`")


if __name__ == "__main__":
    sys.exit(main())
