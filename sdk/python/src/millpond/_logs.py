"""Adds the running job to the records of the application's own loggers."""

import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from ._http import log
from ._job import running_job
from ._messages import job_name


def add_job_to_logs(*, prefix: bool = True) -> None:
    """Starts each message that is logged during a job with the job's task and ID, whatever the logger and the format.

    Every record also gets the attributes `millpond_task` and `millpond_job_id`, which are None outside a job. With
    `prefix=False` it gets only those, as for logs in JSON. A further call only changes `prefix`.
    """
    _Factory.has_prefix = prefix
    if not isinstance(inner := logging.getLogRecordFactory(), _Factory):
        logging.setLogRecordFactory(_Factory(inner))


class _Factory:
    has_prefix = True

    def __init__(self, inner: Callable[..., logging.LogRecord]) -> None:
        self._inner = inner

    def __call__(self, *args: Any, **kwargs: Any) -> logging.LogRecord:
        record = self._inner(*args, **kwargs)
        job = running_job.get()
        # Another library's factory may lie between two of these.
        if hasattr(record, "millpond_job_id"):
            return record
        # The names have a prefix, because `logging` raises if a call's `extra` has one of them.
        vars(record).update(millpond_task=job and job.task, millpond_job_id=job and job.id)
        # The worker's own messages name their jobs.
        if job and self.has_prefix and record.name != log.name:
            label = job_name(job._fields)
            prefix = f"[{label.replace('%', '%%') if record.args else label}] "
            if type(record.msg) is dict:
                record.msg = _PrefixedDict(record.msg)
                record.msg.prefix = prefix
            # A copy of a subclass would lose its behavior, and a string would break a formatter that expects a dict.
            elif not isinstance(record.msg, dict):
                # If `str` fails, the handler reports that, and the caller must not get the exception.
                with suppress(Exception):
                    record.msg = prefix + str(record.msg)
        return record


class _PrefixedDict(dict[Any, Any]):
    """Has the prefix as text, and only its own items for a formatter that expects a dict."""

    prefix = ""

    def __str__(self) -> str:
        return self.prefix + repr(self)
