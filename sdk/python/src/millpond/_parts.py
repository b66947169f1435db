"""Lists the parts of a group, a page at a time, with their outcomes and results."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from typing import Any, Literal, Protocol, TypeAlias, get_args
from urllib.parse import urlencode

from ._groups import Target
from ._http import Transport
from ._messages import Fields
from ._status import JobCancelled, JobFailed, JobStatus, JobTimeout, ResultLost

PartState: TypeAlias = Literal["unfinished", "succeeded", "dead", "removed"]
PartFilter: TypeAlias = PartState | Literal["failed"]
Decoder: TypeAlias = Callable[[Any], Any]

_FILTERS = (*get_args(PartState), "failed")
_PAGE_MAX = 1_000


class Part:
    """One part of a group, as it stood when it was listed."""

    __slots__ = ("_decode", "_fields", "error", "id", "index", "state", "subscription", "task", "topic")

    def __init__(self, fields: Fields, decode: Decoder | None) -> None:
        self.index: int = fields["index"]
        """Its place in the order of adding, which for the first parts is that of `after`."""
        self.id: str = fields["id"]
        self.topic: str = fields["topic"]
        self.subscription: str = fields["subscription"]
        self.task: str | None = fields.get("task")
        self.state: PartState = fields["state"]
        """`removed` is every other end than a success or a death, such as a cancellation."""
        self.error: str | None = fields.get("error")
        self._fields = fields
        self._decode = decode

    def __repr__(self) -> str:
        return f"<Part {self.index}, task {self.task}, ID {self.id}, {self.state}>"

    def result(self) -> Any:
        """Returns its task's return value, or raises a `JobError` if there is none. It does no I/O.

        The value has the task's return type if the application declares the task, and otherwise is plain JSON.
        """
        label = f"the part {self.id}"
        result = self._fields.get("result")
        if self.state == "dead":
            raise JobFailed(f"{label} is dead: {self.error or 'it has no error'}", self._status())
        if self.state == "removed":
            raise JobCancelled(f"{label} was removed", self._status())
        if self.state == "unfinished":
            raise JobTimeout(f"{label} is unfinished", self._status())
        if problem := self._fields.get("result_error"):
            raise ResultLost(f"{label} succeeded, but its result was not kept: {problem}", self._status())
        try:
            return self._decode(result) if self._decode else result
        except Exception as error:
            problem = "is missing" if result is None else "does not have the task's type"
            raise ResultLost(f"{label} succeeded, but its result {problem}: {error}", self._status()) from error

    def _status(self) -> JobStatus:
        """The listing does not say in which way a part is unfinished."""
        finished = self.state != "unfinished"
        state = self.state if finished else "unknown"
        return JobStatus._of({"id": self.id, "state": state, "finished": finished, "error": self.error})


class RecordedParts(Protocol):
    def _parts(self, id: str) -> list[Fields]: ...


class Home(Protocol):
    """The part of a `Client` that a job or a listing needs."""

    @property
    def transport(self) -> Transport: ...

    @property
    def recording(self) -> RecordedParts | None: ...

    @property
    def decoders(self) -> Mapping[tuple[str, str | None], Decoder]: ...

    @property
    def destinations(self) -> Mapping[tuple[str, str | None], Target]: ...


class Listing:
    """Does no I/O until it is iterated. `locate` returns the cluster and the ID of the follow-up."""

    def __init__(self, locate: Callable[[], tuple[Home, str]], state: PartFilter | None) -> None:
        if state is not None and state not in _FILTERS:
            raise ValueError(f"state must be one of {', '.join(_FILTERS)}, not {state!r}")
        self._locate = locate
        self._state = state

    def __iter__(self) -> Iterator[Part]:
        for page in self._pages():
            yield from page

    async def __aiter__(self) -> AsyncIterator[Part]:
        pages = self._pages()
        while (page := await asyncio.to_thread(next, pages, None)) is not None:
            for part in page:
                yield part

    def _pages(self) -> Iterator[list[Part]]:
        home, id = self._locate()
        for rows in self._rows(home, id):
            yield [Part(row, home.decoders.get((row["topic"], row.get("task")))) for row in rows]

    def _rows(self, home: Home, id: str) -> Iterator[list[Fields]]:
        if recording := home.recording:
            states = ("dead", "removed") if self._state == "failed" else (self._state,)
            yield [row for row in recording._parts(id) if self._state is None or row["state"] in states]
            return
        query = {"id": id, "limit": _PAGE_MAX, "results": "true"} | ({"state": self._state} if self._state else {})
        start = 0
        while start is not None:
            path = f"/v1/messages/parts?{urlencode(query)}&from={start}"
            page = home.transport.request("GET", path, expect="parts").json()
            yield page["parts"]
            start = page["next"]
