"""Marks the values that a union would read as another of its members, as `str | date` would read a date.

It is the second try for a payload that has failed its check, so a value that needs no mark keeps its plain form.
"""

import dataclasses
import itertools
import typing
from collections.abc import Collection, Iterable, Mapping
from types import NoneType
from typing import Any, get_args, get_origin

from .annotations import fields_of, hints_of, is_typed_dict, members
from .comparison import difference
from .reader import Reader
from .unions import member_name
from .writer import TAG, VALUE


def mark(reader: Reader, kind: Any, value: Any, plain: Any) -> Any:
    """Returns `plain`, which is the JSON of `value`, with the marks that it needs to be read as `kind`."""

    def arrives(kind: Any, plain: Any) -> bool:
        try:
            return difference(value, reader.of(kind)(plain, "data")) is None
        except Exception:
            return False

    kinds = [member for member in members(kind) if member is not NoneType]
    if len(kinds) == 1:
        return _mark_parts(reader, kinds[0], value, plain)
    if not arrives(kind, plain):
        for member in kinds:
            if arrives(member, marked := _mark_parts(reader, member, value, plain)):
                return marked if arrives(kind, marked) else {TAG: member_name(member), VALUE: marked}
    return plain


def _mark_parts(reader: Reader, kind: Any, value: Any, plain: Any) -> Any:
    """Leaves models alone, which read their own fields, and values that do not have the shape of `kind`."""
    origin = get_origin(kind) or kind
    arguments = get_args(kind)
    if isinstance(kind, typing.NewType):
        return mark(reader, kind.__supertype__, value, plain)
    if isinstance(plain, dict):
        parts: dict[str, tuple[Any, Any]] = {}
        if dataclasses.is_dataclass(origin) and type(value) is origin:
            parts = {name: (field.kind, getattr(value, name)) for name, field in fields_of(kind).items()}
        elif is_typed_dict(origin) and isinstance(value, Mapping):
            parts = {name: (field.kind, value[name]) for name, field in fields_of(kind).items() if name in value}
        elif origin in (dict, Mapping) and arguments and isinstance(value, Mapping) and len(value) == len(plain):
            parts = {name: (arguments[1], item) for name, item in zip(plain, value.values(), strict=True)}
        return {name: mark(reader, *parts[name], item) if name in parts else item for name, item in plain.items()}
    if isinstance(plain, list) and isinstance(value, Collection) and len(value) == len(plain):
        items = zip(_item_kinds(kind), value, plain, strict=False)
        marked = [mark(reader, *item) for item in items]
        return marked + plain[len(marked) :]
    return plain


def _item_kinds(kind: Any) -> Iterable[Any]:
    origin = get_origin(kind) or kind
    arguments = get_args(kind)
    if not isinstance(origin, type) or not issubclass(origin, Collection):
        return ()
    if issubclass(origin, tuple) and hasattr(origin, "_fields"):
        hints = hints_of(kind)
        return [hints.get(name, Any) for name in origin._fields]
    if not arguments or (origin is tuple and arguments[-1] is not ...):
        return arguments
    return itertools.repeat(arguments[0])
