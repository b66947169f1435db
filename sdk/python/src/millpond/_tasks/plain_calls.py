"""Spares the usual call, whose arguments are plain scalars, from the codec's checks and conversions.

If every parameter has no type or exactly that of its scalar, their outcome depends only on the names and the types.
"""

from collections.abc import Mapping
from types import NoneType
from typing import Any

from .._codec import to_json

_SCALARS = (str, int, float, bool, NoneType)
_SHAPES_MAX = 64


class PlainCalls:
    def __init__(self) -> None:
        self._shapes: set[tuple[object, ...]] = set()

    def knows(self, values: dict[str, Any]) -> bool:
        """Returns whether a noted call had the same names and types."""
        return _shape(values) in self._shapes

    def encode(self, values: dict[str, Any]) -> bytes | None:
        if not self.knows(values):
            return None
        # Two halves of a surrogate pair would arrive as one character.
        return None if b"\\ud" in (payload := to_json(values)) else payload

    def note(self, values: dict[str, Any], hints: Mapping[str, Any]) -> None:
        """Notes a call that has passed the full check. `hints` must have each parameter that has a type."""
        for name, value in values.items():
            if type(value) not in _SCALARS or hints.get(name, Any) not in (Any, type(value)):
                return
        if len(self._shapes) < _SHAPES_MAX:
            self._shapes.add(_shape(values))


def _shape(values: dict[str, Any]) -> tuple[object, ...]:
    return (*values, *map(type, values.values()))
