"""Collects what the broker, a recorder or the outbox knows of one job, for Django's `get_result`."""

import re
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any, NamedTuple
from urllib.parse import urlencode

from .._handle import Handle, Scope
from .._http import Transport, subscription_path
from .._messages import Content, Fields

# The broker's IDs are UUIDs of version 8, and the keys that `enqueue` generates have version 7.
_MESSAGE_ID = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-8[0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}")
_FAILED_PATH = "millpond.JobFailed"


class Run(NamedTuple):
    """One attempt. Only a failed one has a traceback."""

    worker: str
    started_at: datetime | None
    traceback: str | None = None
    exception_path: str = _FAILED_PATH


@dataclass
class StoredJob:
    task: str | None
    payload: bytes
    enqueued_at: datetime
    summary: Fields
    runs: list[Run] = field(default_factory=list)


def find_job(scope: Scope, id: str) -> StoredJob | None:
    handle: Handle[Any] = Handle(scope.unlocated(), {"id" if _MESSAGE_ID.fullmatch(id) else "idempotency_key": id})
    summary = handle._look_up()
    if summary["state"] in ("unknown", "forgotten"):
        return None
    if scope.client.recording:
        message = summary["message"]
        runs = _runs(summary, _recorded_explanation(summary))
    elif message := _message(transport := handle._scope.client.transport, summary):
        runs = _runs(summary, _explanation(transport, summary))
    else:
        return None
    content = Content(message)
    return StoredJob(content.task, content.payload, datetime.fromisoformat(message["published_at"]), summary, runs)


def find_row(scope: Scope, connection: Any, id: str) -> StoredJob | None:
    """Returns a job that the relay has not published."""
    if not (row := scope.client.outbox.find(connection, scope.topic, id)):
        return None
    task, payload, created_at, error = row
    summary = {"state": "dead", "error": error} if error else {"state": "ready"}
    return StoredJob(task, bytes(payload), created_at, summary)


def _message(transport: Transport, summary: Fields) -> Fields | None:
    query = urlencode({"topic": summary["topic"], "id": summary["id"]})
    return next(iter(transport.request("GET", f"/v1/messages?{query}", expect="messages").json()["messages"]), None)


def _explanation(transport: Transport, summary: Fields) -> Fields:
    if not summary["subscription"]:
        return {"history": []}
    path = f"{subscription_path(summary['topic'], summary['subscription'])}/messages/{summary['offset']}/explain"
    return dict(transport.request("GET", path, expect="history").json())


def _recorded_explanation(summary: Fields) -> Fields:
    if summary["state"] != "dead":
        return {"history": []}
    at = summary["finished_at"]
    failure = {"at": at, "duration_ms": 0, "consumer": "recorder", "outcome": "nack", "error": summary["error"] or ""}
    return {"history": [failure], "stacks": [{"text": summary["stack"], "failed_at": [at]}]}


def _runs(summary: Fields, explanation: Fields) -> list[Run]:
    stacks = {at: stack["text"] for stack in explanation.get("stacks", ()) for at in stack["failed_at"]}
    # The broker lists only the last failures.
    runs = [Run("unknown", None)] * (summary.get("failures", 0) - len(explanation["history"]))
    for failure in explanation["history"]:
        text = stacks.get(failure["at"]) or failure["error"] or failure["outcome"]
        started_at = _before(failure["at"], failure["duration_ms"])
        runs.append(Run(failure["consumer"], started_at, text, _exception_path(failure["error"], text)))
    if summary["state"] in ("running", "succeeded"):
        worker = explanation.get("consumer") or explanation.get("finished_by") or "unknown"
        ended_at = summary.get("finished_at") or datetime.now().astimezone().isoformat()
        runs.append(Run(worker, _before(ended_at, explanation.get("duration_ms") or 0)))
    return runs


def _before(time: str, ms: int) -> datetime:
    return datetime.fromisoformat(time) - timedelta(milliseconds=ms)


def _exception_path(error: str, traceback: str) -> str:
    """Finds the class that `error` names in the traceback, which gives its module unless it is a builtin."""
    name = re.match(r"(\w+)(?::|$)", error, re.MULTILINE)
    if not name or traceback == error:
        return _FAILED_PATH
    paths = re.findall(rf"^(?:  \| )?((?:[\w.]+\.)?{name[1]})(?::|$)", traceback, re.MULTILINE)
    return _FAILED_PATH if not paths else paths[-1] if "." in paths[-1] else f"builtins.{paths[-1]}"
