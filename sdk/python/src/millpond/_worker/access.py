"""Decides whether a cluster's refusal of the whole worker ends it, or is waited out like an outage."""

import math

from .._clock import now
from .._errors import Error, Refused
from .._http import Transport, log

RETRY_PAUSE_S = 1.0
_COMPLAINT_INTERVAL_S = 30.0


class Access:
    """Whether one cluster accepts the worker. Any thread may use it."""

    def __init__(self, transport: Transport) -> None:
        self.others: list[Access] = []
        """Those of the worker's other clusters."""
        self._transport = transport
        self._refused_at = self._complain_at = -math.inf

    @property
    def is_refused(self) -> bool:
        return self._refused_at > self._transport.succeeded_at

    def survives(self, refusal: Error) -> bool:
        """Notes a refusal. Returns false if it shows a mistake in the code, or if no cluster is left to work for."""
        self._refused_at = time = now()
        if (isinstance(refusal, Refused) and refusal.status == 400) or all(one.is_refused for one in self.others):
            return False
        if time >= self._complain_at:
            self._complain_at = time + _COMPLAINT_INTERVAL_S
            cluster = self._transport.config.cluster
            log.error("this worker gets no jobs from the cluster %s until that accepts it: %s", cluster, refusal)
        return True
