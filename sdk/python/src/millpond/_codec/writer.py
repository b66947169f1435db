"""Writes values as JSON. It goes by the value, and leaves it to the reader to check the result against a type."""

import base64
import dataclasses
import json
import sys
from collections.abc import Collection, Mapping, Sequence, Set
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import PurePath
from typing import Any
from uuid import UUID

from .models import Naming, dump_model, is_model, is_url

TAG = "$type"
"""The field that names a record's class where its other fields would not tell."""
VALUE = "$value"
"""A mark is an object of two fields: the tag, with the name of a union's member, and this one."""


def to_json(value: object) -> bytes:
    """Writes plain JSON, in which dataclasses, enums, dates, decimals, UUIDs and sets lose their types."""
    # Half a surrogate pair is not valid UTF-8. Its backslash escape is also its escape in JSON.
    return _ENCODER.encode(value).encode(errors="backslashreplace")


def needs_type(value: object) -> bool:
    """Returns true for a value that has a JSON form only where its type is declared."""
    kinds = (timedelta, PurePath, bytes, bytearray, memoryview)
    return isinstance(value, kinds) or is_url(type(value)) or is_model(type(value))


class Writer:
    """Writes every type that a topic can declare. Instances of the classes in `tagged` get a tag."""

    def __init__(self, tagged: Collection[type] = (), naming: Naming = Naming.USUAL) -> None:
        self._tagged = tagged
        self._naming = naming

    def write(self, value: Any) -> bytes:
        if is_model(type(value)) and type(value) not in self._tagged:
            return dump_model(value, self._naming).encode()
        with suppress(RecursionError):
            return to_json(self.plain(value))
        # Plain JSON takes less of the stack.
        with suppress(RecursionError, TypeError, ValueError):
            return to_json(value)
        raise ValueError("the value contains itself, or is nested too deeply")

    def plain(self, value: Any) -> Any:
        """Returns the value as dicts, lists and scalars."""
        kind = type(value)
        if value is None or kind in _SCALARS:
            return value
        if kind is dict:
            return {key if type(key) is str else self._key(key): self.plain(item) for key, item in value.items()}
        if is_model(kind):
            return self._tag(kind, json.loads(dump_model(value, self._naming)))
        if isinstance(value, Enum):
            return self.plain(value.value)
        if dataclasses.is_dataclass(kind):
            names = (field.name for field in dataclasses.fields(kind) if field.init)
            return self._tag(kind, {name: self.plain(getattr(value, name)) for name in names})
        if isinstance(value, _SCALARS):
            return value
        if isinstance(value, Mapping):
            return {self._key(key): self.plain(item) for key, item in value.items()}
        if isinstance(value, bytes | bytearray | memoryview):
            return base64.b64encode(bytes(value)).decode()
        if isinstance(value, _ARRAYS):
            return [self.plain(item) for item in value]
        if isinstance(value, timedelta):
            return _iso_duration(value)
        if isinstance(value, PurePath) or is_url(kind):
            return str(value)
        return _simplify(value)

    def _tag(self, kind: type, plain: Any) -> Any:
        return {TAG: kind.__name__, **plain} if kind in self._tagged and isinstance(plain, dict) else plain

    def _key(self, key: object) -> str:
        plain = self.plain(key)
        return plain if isinstance(plain, str) else _ENCODER.encode(plain)


def _iso_duration(value: timedelta) -> str:
    seconds, rest = divmod(abs(value), timedelta(seconds=1))
    fraction = f".{rest.microseconds:06}".rstrip(".0")
    return f"{'-' if value.days < 0 else ''}PT{seconds}{fraction}S"


def _is_lazy_text(value: object) -> bool:
    django = sys.modules.get("django.utils.functional")
    return django is not None and isinstance(value, django.Promise) and bool(value == str(value))


def _simplify(value: object) -> object:
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value) if field.init}
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, Decimal | UUID):
        return str(value)
    if isinstance(value, set | frozenset):
        return list(value)
    if _is_lazy_text(value):
        return str(value)
    raise TypeError(f"{type(value).__name__} has no JSON form{'; give app.topic a type' if needs_type(value) else ''}")


_SCALARS = (str, int, float, bool)
_ARRAYS = (Sequence, Set)
_ENCODER = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"), default=_simplify)
