"""The one form in which every listing and a handle describe a job."""

import json
from contextlib import suppress
from dataclasses import dataclass, fields
from datetime import datetime
from typing import Any

from ._codec import Codec, typed_values
from ._messages import TASK_HEADER, Content, Fields
from ._status import JobStatus


@dataclass(frozen=True, slots=True)
class JobRecord(JobStatus):
    """A job's status, together with what was sent."""

    id: str
    queue: str
    cluster: str
    task: str | None
    data: Any
    """The arguments by name, or None if they cannot be decoded. Without their task, they are plain JSON."""
    payload: str
    """The stored text of `data`."""
    key: str | None
    idempotency_key: str | None
    """The key that the sender gave, or else a random one."""
    headers: dict[str, str]
    sent_at: datetime | None
    """None only if the stored job is corrupt."""
    result: Any
    """What its task returned, as JSON."""
    result_error: str | None = None
    """Why `result` is None, if the task returned a value that was not kept."""


def record_of(row: Fields, summary: Fields, queue: str, cluster: str, codec: Codec[Any] | None) -> JobRecord:
    """Combines an item of any of the broker's listings with the job's lookup."""
    status = JobStatus._of(summary)
    return JobRecord(
        **{field.name: getattr(status, field.name) for field in fields(status)},
        **content_of(row, codec),
        queue=queue,
        cluster=cluster,
        idempotency_key=Content(row).idempotency_key,
        sent_at=datetime.fromisoformat(row["published_at"]) if row["published_at"] else None,
        result=summary.get("result"),
        result_error=summary.get("result_error"),
    )


def content_of(message: Fields, codec: Codec[Any] | None) -> Fields:
    content = Content(message)
    data = None
    # One job of an older deployment must not break a listing.
    with suppress(Exception):
        payload = content.payload or (b"{}" if content.task else b"")
        data = (
            codec.decode(payload, content._unset_header) if codec else json.loads(typed_values.without_types(payload))
        )
    return {
        "task": content.task,
        "data": data,
        "payload": content.payload.decode(errors="replace"),
        "key": content.key,
        "headers": {name: text for name, text in content.headers.items() if name != TASK_HEADER},
    }
