"""Carries UUIDs, dates, times and decimals to the places of a task's arguments that declare no type.

    ["millpond-typed", {"id": 7, "days": ["2030-01-02"]}, {"days": {"0": "date"}}]

The types stand beside the data, so no dictionary of the user's can be taken for one.
"""

import dataclasses
import json
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from datetime import date, datetime, time
from decimal import Decimal
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

from .writer import to_json

_LABEL = "millpond-typed"
# A datetime is also a date, so it comes first.
_TYPES: dict[str, tuple[type, Callable[[str], Any]]] = {
    "uuid": (UUID, UUID),
    "datetime": (datetime, datetime.fromisoformat),
    "date": (date, date.fromisoformat),
    "time": (time, time.fromisoformat),
    "decimal": (Decimal, Decimal),
}
KINDS = tuple(kind for kind, _ in _TYPES.values())


def put_back(value: Any, plain: Any) -> Any:
    """Returns `plain`, which is the JSON of `value`, with the typed values in place of their text."""
    if isinstance(value, KINDS):
        return value
    if isinstance(plain, dict) and dataclasses.is_dataclass(value):
        return {name: put_back(getattr(value, name, None), item) for name, item in plain.items()}
    if isinstance(plain, dict) and isinstance(value, Mapping) and len(value) == len(plain):
        return dict(zip(plain, map(put_back, value.values(), plain.values()), strict=True))
    if isinstance(plain, list) and isinstance(value, Collection) and len(value) == len(plain):
        return list(map(put_back, value, plain))
    return plain


def dump(data: Any) -> bytes:
    """Writes plain JSON, unless `data` holds a typed value."""
    types = _types_in(data)
    return to_json([_LABEL, data, types] if types else data)


def load(payload: bytes) -> Any:
    """Reads what `dump` has written. Raises `ValueError` for types that do not fit the data."""
    match json.loads(payload):
        case [label, data, types] if label == _LABEL:
            try:
                return _restore(data, types)
            except (LookupError, TypeError, ValueError, ArithmeticError, AttributeError):
                raise ValueError("the payload lists a type that is unknown, or that does not fit its value") from None
        case data:
            return data


def field_of(payload: bytes, name: str) -> Any:
    """Returns the JSON of a record's only field, with that field's types beside it if it has any."""
    match json.loads(payload):
        case [label, record, types]:
            return [label, record[name], types[name]]
        case record:
            return [_LABEL, record[name], {}] if _looks_typed(record[name]) else record[name]


def with_field(name: str, plain: Any) -> bytes:
    """Returns the payload from which `field_of` has taken `plain`."""
    return to_json([_LABEL, {name: plain[1]}, {name: plain[2]}] if _looks_typed(plain) else {name: plain})


def without_types(payload: bytes) -> bytes:
    """Returns the plain JSON in a payload that has types, and any other payload as it is."""
    if payload.startswith(f'["{_LABEL}",'.encode()):
        with suppress(ValueError, RecursionError):
            return to_json(load(payload))
    return payload


def _looks_typed(plain: Any) -> bool:
    return isinstance(plain, list) and len(plain) == 3 and plain[0] == _LABEL


def _types_in(data: Any) -> str | dict[str, Any]:
    if isinstance(data, datetime) and isinstance(data.tzinfo, ZoneInfo) and data.tzinfo.key:
        return f"datetime:{data.tzinfo.key}"
    if isinstance(data, KINDS):
        return next(name for name, (kind, _) in _TYPES.items() if isinstance(data, kind))
    items = data.items() if isinstance(data, dict) else enumerate(data) if isinstance(data, list) else ()
    return {str(step): types for step, item in items if (types := _types_in(item))}


def _restore(data: Any, types: Any) -> Any:
    if isinstance(types, str):
        kind, _, zone = types.partition(":")
        value = _TYPES[kind][1](data)
        return value.astimezone(ZoneInfo(zone)) if zone else value
    for name, inner in types.items():
        step = int(name) if isinstance(data, list) else name
        data[step] = _restore(data[step], inner)
    return data
