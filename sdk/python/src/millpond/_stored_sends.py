"""The saved values in which a job keeps the messages for its ack. All libraries share their form.

    millpond:sends:0, :1, ...          arrays of messages as an ack has them, but with `at_ms` for the delay of `at`
    millpond:sends:index:0, :1, ...    arrays of the notes below, which refer to messages by ranges of their places
    millpond:sends:incomplete          {"count": 7, "digest": "..."}, if they did not fit; the arrays are then empty

    {"name": "page", "sends": [[0, 6]]}                      the step or the value that has stored these
    {"name": "page", "sends": [[6, 7]], "if_read": true}     these go out only if a run reads that value
    {"name": "page", "if_read": true}                        the same, but its messages did not fit
    {"unstored": "..."}                                      eight hex digits for each message that may never go out

A message that no note mentions always goes out. Workers of 0.6.0 ignore the index, and only append messages.
"""

from collections.abc import Iterable, Sequence
from typing import Any

from ._codec import to_json
from ._limits import VALUE_BYTES_MAX
from ._messages import SENDS_PREFIX, Fields

FINGERPRINT_DIGITS = 8

_INDEX_PREFIX = f"{SENDS_PREFIX}index:"
_OVERFLOW = f"{SENDS_PREFIX}incomplete"
_CHUNK_BYTES = 16 << 10
"""A save writes only the chunks that have changed, so this bounds its cost in a loop."""
_CHUNKS_MAX = 120
"""The broker allows a library 128 names beyond the job's own, and 1 KiB, which is enough for the overflow record."""


class StoredSends:
    """Holds what earlier runs have stored, and finds the values that a save must replace."""

    def __init__(self, saved: list[Fields]) -> None:
        own = {entry["name"]: entry["value"] for entry in saved if entry["name"].startswith(SENDS_PREFIX)}
        # A worker of 0.6.0 may have put the overflow record under the name of a chunk.
        self.overflow: Any = next((value for value in own.values() if value and not isinstance(value, list)), None)
        self.messages = [] if self.overflow else _joined(own, SENDS_PREFIX)
        self.notes = [] if self.overflow else _joined(own, _INDEX_PREFIX)
        self._texts = {name: to_json(value) for name, value in own.items()}
        """The values once every save so far has ended."""
        self.unconfirmed: dict[str, bytes] = {}

    def replace(self, messages: Sequence[bytes], notes: Sequence[Fields], bytes_free: int) -> bool:
        """Returns false, and changes nothing, if they do not fit."""
        if sum(map(len, messages)) > bytes_free:
            return False
        chunks = _chunks(SENDS_PREFIX, messages) | _chunks(_INDEX_PREFIX, map(to_json, notes))
        sizes = [len(text) for text in chunks.values()]
        has_names = len(chunks.keys() | self._texts.keys()) <= _CHUNKS_MAX
        if fits := has_names and sum(sizes) <= bytes_free and max(sizes, default=0) <= VALUE_BYTES_MAX:
            self._change(chunks)
        return fits

    def replace_with_overflow(self, overflow: Fields) -> None:
        self._change({_OVERFLOW: to_json(overflow)} if overflow["count"] else {})

    def confirm(self, entries: list[Fields]) -> None:
        """Notes that the broker has stored these."""
        for entry in entries:
            if self.unconfirmed.get(entry["name"]) == to_json(entry["value"]):
                del self.unconfirmed[entry["name"]]

    def _change(self, used: dict[str, bytes]) -> None:
        """No name can be deleted, so those that are no longer used get an empty value."""
        texts = {name: b"false" if name == _OVERFLOW else b"[]" for name in self._texts} | used
        self.unconfirmed |= {name: text for name, text in texts.items() if self._texts.get(name) != text}
        self._texts = texts


def ranges_of(places: Iterable[int]) -> list[list[int]]:
    ranges: list[list[int]] = []
    for place in sorted(places):
        if ranges and ranges[-1][1] == place:
            ranges[-1][1] += 1
        else:
            ranges.append([place, place + 1])
    return ranges


def _joined(values: dict[str, Any], prefix: str) -> list[Fields]:
    chunks: list[list[Fields]] = []
    while (chunk := values.get(f"{prefix}{len(chunks)}")) is not None:
        chunks.append(chunk or [])
    return [item for chunk in chunks for item in chunk]


def _chunks(prefix: str, items: Iterable[bytes]) -> dict[str, bytes]:
    chunks: list[list[bytes]] = []
    size = 0
    for item in items:
        if not chunks or size + len(item) >= _CHUNK_BYTES:
            chunks.append([])
            size = 0
        chunks[-1].append(item)
        size += len(item) + 1
    return {f"{prefix}{index}": b"[%b]" % b",".join(chunk) for index, chunk in enumerate(chunks)}
