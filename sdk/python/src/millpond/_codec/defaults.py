"""Tells a worker which fields of a job no one has set, so that it can run the job without knowing them.

They stay in the payload, because a worker in another language may require them. For a name at any depth, the header has
the values that mean "not set", or null if any value does, as for a computed field:

    {"gift": [false], "limit": [], "total": null}

For any other name, only null means that. `limit` is listed because it was set to None, and has another default. The
header has the values so that it cannot hide one that an operator edits into the payload.
"""

import dataclasses
import json
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from itertools import repeat
from typing import Any, get_origin

from .comparison import difference
from .models import computed_keys, is_pydantic
from .typed_values import without_types
from .writer import TAG, VALUE, Writer, to_json

_HEADER_BYTES_MAX = 4 << 10


def describe_defaults(data: Any, payload: bytes) -> str | None:
    """Returns the header, if the job needs one. A field that does not fit into it counts as set."""
    found = _Values()
    entries = b""
    # An application's `__eq__` may raise, or the value may be nested too deeply.
    with suppress(Exception):
        found.collect(data, json.loads(without_types(payload)))
        for key, values in found.unused.items():
            # The same name and value may be set elsewhere in the job.
            listed = [one for one in values if one not in found.used.get(key, ())]
            is_computed = key in found.computed and key not in found.used
            entry = to_json({key: None if is_computed else listed})[1:-1] if is_computed or listed != [None] else b""
            if entry and len(entries) + len(entry) + 2 <= _HEADER_BYTES_MAX:
                entries += b"," + entry
    return f"{{{entries[1:].decode()}}}" if entries else None


def is_unused(header: str | None, key: str, value: Any) -> bool:
    with suppress(ValueError, TypeError, LookupError, RecursionError):
        values = json.loads(header or "{}")[key]
        return values is None or Writer().plain(value) in values
    return value is None


class _Values:
    """The JSON values of a job, by their keys."""

    def __init__(self) -> None:
        self.used: dict[str, list[Any]] = defaultdict(list)
        self.unused: dict[str, list[Any]] = defaultdict(list)
        self.computed: set[str] = set()

    def collect(self, value: Any, plain: Any) -> None:
        """`plain` is the JSON of `value`."""
        kind: Any = type(value)
        if getattr(kind, "__pydantic_root_model__", False):
            self.collect(value.root, plain)
        elif type(plain) is list:
            for own, item in zip(_items(value, plain), plain, strict=False):
                self.collect(own, item)
        elif type(plain) is dict and plain.keys() == {TAG, VALUE}:
            self.collect(value, plain[VALUE])
        elif type(plain) is dict:
            fields = _fields(kind)
            computed = computed_keys(kind)
            for entry, (key, item) in zip(_items(value, plain), plain.items(), strict=False):
                name, field = fields.get(key, ("", None))
                if key in computed:
                    self.computed.add(key)
                    self.unused.setdefault(key, [])
                elif (item is None and not _has_value(field)) or (field and _is_unset(value, name, field)):
                    if item not in self.unused[key]:
                        self.unused[key].append(item)
                else:
                    self.used[key].append(item)
                    if item is None:
                        self.unused.setdefault(key, [])
                if type(item) in (dict, list):
                    self.collect(_attribute(value, name) if field else entry, item)


def _items(value: Any, plain: Collection[Any]) -> Iterable[Any]:
    items = value.values() if isinstance(value, Mapping) else value
    return items if isinstance(items, Collection) and len(items) == len(plain) else repeat(None)


@lru_cache(maxsize=1_024)
def _fields(kind: Any) -> dict[str, tuple[str, Any]]:
    """Returns a class's attribute and field for each key that it may write."""
    fields = getattr(kind, "__pydantic_fields__", None) or getattr(kind, "__dataclass_fields__", {})
    pairs = (kind.model_fields if is_pydantic(kind) else fields).items()
    aliases = {getattr(field, "serialization_alias", None) or name: (name, field) for name, field in pairs}
    return {name: (name, field) for name, field in pairs} | aliases


def _has_value(field: Any) -> bool:
    """Returns whether a field has a default other than None."""
    if isinstance(field, dataclasses.Field):
        is_required = field.default is field.default_factory is dataclasses.MISSING
    else:
        is_required = not field or field.is_required()
    return not is_required and field.default is not None


def _is_unset(record: Any, name: str, field: Any) -> bool:
    """Calls no factory of the application's, which may count, or give a setting such as a dry run."""
    if name in getattr(record, "__pydantic_fields_set__", ()):
        return False
    value = _attribute(record, name)
    if (get_origin(field.default_factory) or field.default_factory) is not (kind := type(value)):
        return value is field.default or (_has_value(field) and not difference(value, field.default))
    if fields := _fields(kind):
        return all(_is_unset(value, *one) for one in fields.values())
    return kind.__module__ in ("builtins", "collections") and not value


def _attribute(record: Any, name: str) -> Any:
    # Reading an attribute of a model would warn of a deprecated field.
    return vars(record).get(name) if hasattr(record, "__pydantic_fields_set__") else getattr(record, name, None)
