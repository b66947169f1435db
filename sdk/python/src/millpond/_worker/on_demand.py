"""Finds the tasks that a worker should state after all, because their queue has jobs of them.

It applies only if the broker has no room for all of them. A heartbeat names only the tasks that no worker has. Without
this, the first worker to hear of one would run it alone.
"""

import threading
from collections.abc import Iterator
from urllib.parse import urlencode

from .._errors import Error
from .._http import Transport, log
from .registration import Registration

_INTERVAL_S = 15.0
_TIMEOUT_S = 5.0


def state_used_tasks(transport: Transport, queues: list[Registration]) -> None:
    try:
        for queue in queues:
            if queue.is_applied and queue.has_unstated:
                queue.demand(list(_used_tasks(transport, queue)))
    except Error as error:
        log.debug("cannot list the tasks: %s", error)


def follow_used_tasks(transport: Transport, queues: list[Registration], stop: threading.Event) -> None:
    while queues and not stop.wait(_INTERVAL_S):
        state_used_tasks(transport, queues)


def _used_tasks(transport: Transport, queue: Registration) -> Iterator[str]:
    """Yields the tasks that have unfinished jobs, or have run one in the last day."""
    skip = 0
    while True:
        path = f"/v1/tasks?{urlencode(queue.spec.address | {'span': 'day', 'skip': skip})}"
        page = transport.request("GET", path, timeout_s=_TIMEOUT_S, retry=False, expect="tasks").json()
        for row in page["tasks"]:
            if row["recent"]["acked"] or any(row[state] for state in ("ready", "running", "delayed", "retrying")):
                yield row["task"]
        skip += len(page["tasks"])
        if not page["tasks"] or skip >= page["total"]:
            return
