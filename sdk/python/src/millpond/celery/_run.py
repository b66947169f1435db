"""Runs one job through Celery's tracer in Millpond's worker, with its time limits and the calls of its request."""

import logging
import os
import time
from functools import partial

from celery import signals, states
from celery.app import trace
from celery.exceptions import Retry
from celery.worker import state as worker_state
from celery.worker import strategy
from celery.worker.request import Request

from .._http import log
from .._job import Job
from .._outcomes import (
    RELEASE,
    Outcome,
)
from ._delivery import Delivery
from ._ending import Ending
from ._envelope import Envelope, label_of
from ._node import Node
from ._watch import HardTimeLimit, Terminated


class Run(Delivery):
    def __init__(self, node: Node, job: Job[bytes], envelope: Envelope) -> None:
        """Raises if the job cannot be deserialized."""
        super().__init__(node, job, envelope)
        request = self._request
        self._hard_s = request.time_limits[0] or node.limit_s(self._task, "time_limit")
        self._soft_s = request.time_limits[1] or node.limit_s(self._task, "soft_time_limit")

    def outcome(self) -> Outcome:
        if refusal := self._refusal():
            return refusal
        self._node.unfinished_runs.add(mark := object())
        try:
            outcome = self._trace()
            self._node.unfinished_runs.remove(mark)
        except HardTimeLimit as error:
            outcome = self._time_out(error)
            log.warning("%r %s timed out here:\n%s", self._job, label_of(self._job._fields), outcome.fields["stack"])
            return outcome._replace(retires_process=True)
        except Terminated:
            # Its own updates may have replaced that state. Unless it is cancelled, its next delivery does the rest.
            self._task.backend.mark_as_revoked(self._request.id, "terminated", store_result=self._request.store_errors)
            return RELEASE._replace(retires_process=True)
        finally:
            worker_state.task_ready(self._request)
        return outcome

    def _trace(self) -> Outcome:
        node = self._node
        request = self._request
        self._announce_start()
        call = partial(node.tracer(self._task.name), request.id, request.args, request.kwargs, request.request_dict)
        with Ending(node, self._job, self._envelope) as ending:
            returned, info, runtime, text = node.watch.run(call, self._envelope.headers, self._soft_s, self._hard_s)
        if info is None:
            if type(request) is not Request:
                request.on_success((False, text, runtime))
        elif info.state != states.RETRY or isinstance(info.retval, Retry):
            request.on_success((True, returned, runtime))
        return ending.outcome_of(returned, info)

    def _announce_start(self) -> None:
        request = self._request
        if strategy.logger.isEnabledFor(logging.INFO):
            data = {"id": request.id, "name": request.name, "args": request.argsrepr, "kwargs": request.kwargsrepr}
            strategy.logger.info(trace.LOG_RECEIVED, data | {"eta": request.eta}, extra={"data": data})
        signals.task_received.send(sender=self._node, request=request)
        request.on_accepted(os.getpid(), time.monotonic())
