"""Compares a value with the result of decoding it.

Records are compared field by field, because their `==` may look at an ID alone, or at their identity. A difference is
described without the values, which may be secrets.
"""

import dataclasses
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from decimal import Decimal
from enum import Enum
from types import NoneType
from typing import Any, NamedTuple, TypeAlias

from .models import is_model, is_pydantic

Path: TypeAlias = tuple[str | int, ...]
"""The names and indexes that lead to a part of a value."""

_SCALARS = frozenset([str, int, float, bool, NoneType])


class Difference(NamedTuple):
    path: Path
    effect: str

    def __str__(self) -> str:
        steps = (f"[{step}]" if isinstance(step, int) else f".{step}" for step in self.path)
        return f"data{''.join(steps)} {self.effect}"


def difference(sent: Any, received: Any) -> Difference | None:
    """Returns the first difference, such as "data.id would arrive as str, not int"."""
    kind = type(sent)
    if kind in _SCALARS and sent == received:
        return None
    if kind is dict is type(received) and _SCALARS.issuperset(map(type, sent.values())) and sent == received:
        return None
    if (fields := _fields(sent)) is not None:
        if kind is type(received) or _generic_origin(kind) is _generic_origin(type(received)):
            return difference(fields, _fields(received))
    elif isinstance(sent, Mapping) and isinstance(received, Mapping):
        for key in sent:
            if key not in received:
                if isinstance(key, str):
                    return Difference((key,), "would be lost")
                return Difference((), f"would lose its {type(key).__name__} keys")
        if len(sent) == len(received):
            return _first((str(key), item, received[key]) for key, item in sent.items())
    elif _are_alike_sequences(sent, received):
        return _first(zip(range(len(sent)), sent, received, strict=True))
    elif _are_equal(sent, received):
        return None
    if kind is type(received):
        return Difference((), "would arrive with another value")
    return Difference((), f"would arrive as {type(received).__name__}, not {kind.__name__}")


class AnySequence(list[Any]):
    """Stands for a `Sequence` during a check. That annotation promises the items, and not the class that holds them."""


def _are_alike_sequences(sent: Any, received: Any) -> bool:
    kind = Sequence if isinstance(received, AnySequence) else tuple if isinstance(received, tuple) else list
    return isinstance(sent, kind) and isinstance(received, kind) and len(sent) == len(received)


def _first(pairs: Iterable[tuple[str | int, Any, Any]]) -> Difference | None:
    for step, sent, received in pairs:
        if found := difference(sent, received):
            return Difference((step, *found.path), found.effect)
    return None


def _fields(value: Any) -> dict[str, Any] | None:
    kind = type(value)
    if kind in (dict, list):
        return None
    if is_pydantic(kind):
        return {name: vars(value).get(name) for name in kind.model_fields} | (value.model_extra or {})
    if dataclasses.is_dataclass(kind):
        compared = (field.name for field in dataclasses.fields(kind) if field.init or field.compare)
        return {name: getattr(value, name, None) for name in compared}
    if is_model(kind) and _has_no_equality(kind):
        return {"model_dump_json()": value.model_dump_json()}
    return None


def _generic_origin(kind: type) -> Any:
    """Returns `Page` for Pydantic's `Page[int]`, which is a class of its own."""
    return getattr(kind, "__pydantic_generic_metadata__", {}).get("origin") or kind


def _are_equal(sent: Any, received: Any) -> bool:
    if isinstance(sent, datetime) and isinstance(received, datetime) and sent.tzinfo and received.tzinfo:
        # In the hour that a change of the clocks repeats, `==` is false between any two zones.
        return not sent - received
    if isinstance(sent, float | Decimal) and type(sent) is type(received) and str(sent) == str(received):
        return True  # This includes NaN.
    if type(sent) is type(received) and _has_no_equality(type(sent)):
        # The record's own code has built this object, such as a lock, and it offers no way to compare it.
        return True
    equal = sent == received
    # An array compares item by item.
    return bool(equal.all() if hasattr(equal, "all") else equal)


def _has_no_equality(kind: Any) -> bool:
    return kind.__eq__ is object.__eq__ and not issubclass(kind, Enum)
