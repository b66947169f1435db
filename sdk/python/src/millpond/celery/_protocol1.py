"""Converts a task in Celery's message protocol 1 when it is sent, so that all jobs have one envelope."""

from celery.utils.saferepr import saferepr
from kombu import compression, serialization

from .._messages import Fields
from ._broker import Unsupported

_CANVAS = ("callbacks", "errbacks", "chord", "chain")
_REPR_CHARS_MAX = 1_024


def to_protocol2(message: Fields) -> Fields:
    body = message["body"]
    headers = dict(message["headers"])
    kind = message["content-type"]
    if method := headers.pop("compression", None):
        body = compression.decompress(body, method)
    # This process has just serialized it.
    fields = serialization.loads(body, kind, message["content-encoding"], accept=[kind])
    if not isinstance(fields, dict) or not fields.keys() >= {"task", "id"}:
        raise Unsupported(
            "Millpond carries only Celery's tasks, commands and events; for other messages, use App.topic"
        )
    args = fields.pop("args", None) or []
    kwargs = fields.pop("kwargs", None) or {}
    canvas = {name: fields.pop(name, None) for name in _CANVAS}
    fields.setdefault("group", fields.pop("taskset", None))
    fields.pop("utc", None)
    fields |= {"argsrepr": saferepr(args, _REPR_CHARS_MAX), "kwargsrepr": saferepr(kwargs, _REPR_CHARS_MAX)}
    body = serialization.dumps((args, kwargs, canvas), serialization.registry.type_to_name[kind])[2]
    if method:
        body, headers["compression"] = compression.compress(body, method)
    return message | {"body": body, "headers": fields | headers}
