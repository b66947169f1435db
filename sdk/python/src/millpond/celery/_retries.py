"""Maps Celery's retries, which are new messages, onto Millpond's attempts.

A retry that follows an exception and changes nothing is a failed attempt of the same job, so it shows in the job's
history and in the task's figures. Any other is a new job with the same Celery ID, which is published with the ack.

    request.retries = the count in the message + the failed attempts that were no crash
"""

import json
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

from .._messages import Fields
from ._broker import Broker
from ._envelope import Envelope, Send

RETRY_CODE = 75
"""The code of a retry. It is EX_TEMPFAIL of sysexits.h."""
FAILURE_CODE = 70
"""The code of a final failure whose callbacks have run. It is EX_SOFTWARE."""

_ATTEMPTS_MAX = 100
_ATTEMPTS_IF_ENDLESS = 16
# These describe one send, and not the job.
_VOLATILE = {"retries", "eta", "argsrepr", "kwargsrepr", "origin", "lang", "root_id", "parent_id", "ignore_result"}
_TRACING = ("sentry-", "baggage", "traceparent", "tracestate", "x-datadog-")


@dataclass
class Running:
    """The job that a thread is running, as the transport sees it."""

    broker: Broker
    envelope: Envelope
    retries: list[Send] = field(default_factory=list)
    is_open: bool = True

    def holds_back(self, broker: Broker, send: Send) -> bool:
        """Keeps a send until the job ends, if it is the job's retry."""
        old = self.envelope.headers
        new = send.envelope.headers
        is_retry = (new["task"], new["id"], new.get("retries")) == (old["task"], old["id"], old["retries"] + 1)
        if not (is_retry and self.is_open and broker is self.broker):
            return False
        # Celery forgets these in a retry.
        if self.envelope.is_masked and not send.envelope.is_masked:
            send.envelope.is_masked = True
            new.update(argsrepr=old.get("argsrepr"), kwargsrepr=old.get("kwargsrepr"))
        if not send.own and (own := self.envelope.properties.get("millpond")):
            send.own = {name: value for name, value in own.items() if name != "idempotency_key"}
            send.envelope.properties["millpond"] = send.own
        self.retries.append(send)
        return True

    def is_unchanged(self, topic: str) -> bool:
        """Returns whether the job has sent exactly one retry, for which it can stand itself."""
        if len(self.retries) != 1 or self.retries[0].topic != topic:
            return False
        return _essence(self.retries[0].envelope) == _essence(self.envelope)


running: ContextVar[Running | None] = ContextVar("millpond_celery", default=None)


def attempts_of(task: Any) -> int:
    """Returns the attempts of one job, which also limit its crashes. Further retries continue in a new job."""
    retries = (getattr(task, "retry_kwargs", None) or {}).get("max_retries", task.max_retries)
    return _ATTEMPTS_IF_ENDLESS if retries is None else int(min(max(retries, 0) + 1, _ATTEMPTS_MAX))


def _essence(envelope: Envelope) -> object:
    body: object = envelope.body
    if envelope.content_type == "application/json" and not envelope.headers.get("compression"):
        args, kwargs, canvas = json.loads(envelope.body)
        # As text, because Python takes 1 for True.
        body = json.dumps([args, kwargs, {name: part for name, part in (canvas or {}).items() if part}])
    own = envelope.properties.get("millpond") or {}
    placement = envelope.properties.get("priority") or 0, own.get("key"), own.get("headers")
    return body, placement, _lasting(envelope.headers)


def _lasting(headers: Fields) -> Fields:
    # Sentry repeats the custom headers under the name "headers".
    nested = headers.get("headers")
    merged = {**nested, **headers, "headers": None} if isinstance(nested, dict) else headers
    defaults = {"timelimit": [None, None], "replaced_task_nesting": 0, "stamps": {}, "stamped_headers": []}
    return {
        name: value
        for name, value in merged.items()
        if value not in (None, defaults.get(name)) and name not in _VOLATILE and not name.startswith(_TRACING)
    }
