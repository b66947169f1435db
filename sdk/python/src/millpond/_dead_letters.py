"""Lists dead letters."""

import heapq
from collections.abc import Iterator, Sequence
from datetime import datetime
from itertools import chain, islice
from typing import Generic, TypedDict, TypeVar
from urllib.parse import urlencode

from ._client import Client
from ._codec import Codec
from ._config import DEFAULT_CLUSTER
from ._homes import Homes
from ._listing_ends import present_dead_letters
from ._messages import Content, Fields

T = TypeVar("T")


class DeadLetterConditions(TypedDict, total=False):
    """The conditions that dead letters must meet."""

    reason: str
    code: int
    error: str
    error_contains: str
    filter: Sequence[str]
    search: str


class DeadLetter(Content, Generic[T]):
    """A message that failed permanently."""

    def __init__(self, fields: Fields, codec: Codec[T], cluster: str = DEFAULT_CLUSTER) -> None:
        super().__init__(fields)
        self._codec = codec
        self.id: str | None = fields.get("id")
        """The ID that its send returned."""
        self.cluster = cluster
        """The cluster that has it, and to which its offsets belong."""
        self.offset: int = fields["offset"]
        """The offset in the dead-letter topic, which `Topic.redrive` takes."""
        self.source_offset: int = fields["source_offset"]
        self.reason: str = fields["reason"]
        """Why it died, such as `max_attempts`, `rejected` or `undecodable`."""
        self.error: str = fields["error"]
        self.cause: str | None = fields["history"][-1].get("cause") if fields.get("history") else None
        """`worker_lost` if its last failure was the loss of its worker."""
        self.code: int = fields["error_code"]
        self.attempts: int = fields["attempts"]
        self.deliveries: int = fields["deliveries"]
        self.consumer: str = fields["consumer"]
        self.dead_at = datetime.fromisoformat(fields["dead_at"])

    def __repr__(self) -> str:
        return f"<DeadLetter {self.offset}, {self.reason}: {self.error!r}>"

    @property
    def data(self) -> T:
        """The decoded payload. Reading it raises the decoder's error if the payload is undecodable."""
        return self._codec.decode(self.payload, self._unset_header)


def list_dead_letters(
    homes: Homes, subscription_path: str, conditions: DeadLetterConditions, codec: Codec[T]
) -> Iterator[DeadLetter[T]]:
    """Yields nothing until every home has responded."""

    def begin(client: Client) -> Iterator[DeadLetter[T]]:
        listed = present_dead_letters(client.transport, subscription_path, urlencode(conditions, doseq=True))
        return (DeadLetter(fields, codec, client.cluster) for fields in chain(list(islice(listed, 1)), listed))

    yield from heapq.merge(*homes.gather(begin), key=lambda one: one.dead_at)
