"""The state of one job and the counts of many, and the errors of a job that has no result."""

from dataclasses import dataclass, field, fields
from datetime import datetime
from typing import Any, Literal, Self, TypeAlias

from ._errors import Error
from ._messages import SENDS_PREFIX, Fields

JobState: TypeAlias = Literal[
    "unknown", "delayed", "ready", "running", "retrying", "succeeded", "dead", "cancelled", "removed", "forgotten"
]


@dataclass(frozen=True, slots=True)
class OutageFailures:
    """The outage errors that have cost a job no attempt."""

    count: int
    first_at: datetime
    last_at: datetime
    error: str
    """The start of the last one's text."""

    @classmethod
    def _of(cls, given: Fields) -> Self:
        first_at, last_at = map(datetime.fromisoformat, (given["first_at"], given["last_at"]))
        return cls(given["count"], first_at, last_at, given["error"])


@dataclass(frozen=True, slots=True)
class PartCounts:
    """The parts of a follow-up, by state. As text, they read "197 of 200, 1 dead"."""

    total: int
    succeeded: int
    failed: int
    """The sum of `dead` and `removed`."""
    dead: int
    removed: int
    """Those that have ended in any other way, for example by a cancellation."""
    unfinished: int
    deadline: datetime
    partial: bool

    def __str__(self) -> str:
        failures = (f", {count} {name}" for count, name in ((self.dead, "dead"), (self.removed, "removed")) if count)
        return f"{self.succeeded} of {self.total}{''.join(failures)}"

    @classmethod
    def _of(cls, given: Fields | None) -> Self | None:
        if not given:
            return None
        parsed: Fields = given | {"deadline": datetime.fromisoformat(given["deadline"])}
        return cls(**{one.name: parsed[one.name] for one in fields(cls)})


@dataclass(frozen=True, slots=True)
class PartOf:
    """The follow-up that waits for a part."""

    id: str
    topic: str
    subscription: str

    @classmethod
    def _of(cls, given: Fields | None) -> Self | None:
        return cls(given["id"], given["topic"], given["subscription"]) if given else None


@dataclass(frozen=True, slots=True)
class SavedValue:
    """A finished step of a job, or another value that it has saved."""

    name: str
    step: bool
    bytes: int
    at: datetime
    value: Any
    """Its JSON form, or None if that has more than 1 KiB."""

    @classmethod
    def _of(cls, given: Fields) -> Self:
        return cls(
            given["name"], given["step"], given["bytes"], datetime.fromisoformat(given["at"]), given.get("value")
        )


@dataclass(frozen=True, slots=True)
class JobStatus:
    """Where a job stood when it was looked up."""

    state: JobState
    """`removed` means expired, purged, filtered or skipped. A `forgotten` job is finished, but its history is gone."""
    finished: bool
    id: str | None
    """None if no job has the ID or the key. If it was replaced, that of the replacement."""
    failures: int
    """The failures that have cost it an attempt."""
    error: str | None
    """The start of the last failure's text, whether or not that cost an attempt."""
    due: datetime | None
    """When its delay or backoff ends."""
    finished_at: datetime | None
    progress: Any
    """The JSON value that its handler last reported, or None."""
    reason: str | None
    """For people: why it waits, or why it is forgotten or unknown."""
    outage_failures: OutageFailures | None = field(default=None, kw_only=True)
    parts: PartCounts | None = field(default=None, kw_only=True)
    """None unless it was sent with `after`. While it waits for them, its state is "delayed"."""
    part_of: PartOf | None = field(default=None, kw_only=True)
    saved: tuple[SavedValue, ...] = field(default=(), kw_only=True)
    """Oldest first. Only an unfinished or dead job has any."""

    @classmethod
    def _of(cls, summary: Fields) -> Self:
        due = summary.get("due")
        finished_at = summary.get("finished_at")
        return cls(
            state=summary["state"],
            finished=summary["finished"],
            id=summary.get("id"),
            failures=summary.get("failures", 0),
            error=summary.get("error"),
            due=datetime.fromisoformat(due) if due else None,
            finished_at=datetime.fromisoformat(finished_at) if finished_at else None,
            progress=summary.get("progress"),
            reason=summary.get("reason"),
            outage_failures=OutageFailures._of(free) if (free := summary.get("outage_failures")) else None,
            parts=PartCounts._of(summary.get("parts")),
            part_of=PartOf._of(summary.get("part_of")),
            saved=tuple(
                SavedValue._of(one) for one in summary.get("saved") or () if not one["name"].startswith(SENDS_PREFIX)
            ),
        )


@dataclass(frozen=True, slots=True)
class Counts:
    """The jobs of a queue, or the messages of a subscription, by state."""

    ready: int = 0
    running: int = 0
    delayed: int = 0
    retrying: int = 0
    """Includes those that were released with a delay, or rescheduled."""
    dead: int = 0
    """The dead letters that exist now."""
    succeeded: int = 0
    """Since the subscription was created."""
    cancelled: int = 0
    """Since the subscription was created."""

    @property
    def unfinished(self) -> int:
        return self.ready + self.running + self.delayed + self.retrying

    @classmethod
    def _of(cls, homes: list[Fields]) -> Self:
        return cls(**{one.name: sum(counts[one.name] for counts in homes) for one in fields(cls)})


class JobError(Error):
    """A job has no result. `status` is its last known status."""

    def __init__(self, message: str, status: JobStatus) -> None:
        super().__init__(message)
        self.status = status


class JobFailed(JobError):
    """The job is dead."""


class JobCancelled(JobError):
    """The job was cancelled or removed."""


class JobUnknown(JobError):
    """The broker has no such job, or has forgotten how it ended."""


class ResultLost(JobError):
    """The job succeeded, but its result could not be kept or does not have the task's type."""


class JobTimeout(JobError, TimeoutError):
    """The job is not finished yet. It goes on, and may be waited for again."""
