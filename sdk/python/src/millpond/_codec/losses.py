"""Finds the differences for which even a topic refuses a value: masked secrets and lost fields.

It looks through conversions, such as a tuple that arrives as a list, because they may hold a loss. A field that its
class leaves out on purpose is not lost.
"""

import dataclasses
from collections import deque
from collections.abc import Iterator, Mapping, Set
from typing import Any

from .comparison import Difference, Path, difference
from .models import is_pydantic
from .writer import needs_type

_COLLECTIONS = (list, tuple, deque, Set)
_MASKS = ("**********", b"**********")
_MASKED = "is a secret, and would arrive masked; reveal it in a field_serializer, or leave it out"
_LOST = "would be lost"


def losses(sent: Any, received: Any, path: Path = (), *, is_in_model: bool = False) -> Iterator[Difference]:
    is_model = is_pydantic(type(sent))
    if _is_secret(sent) or _is_secret(received):
        is_hidden = _is_secret(received) or received in (*_MASKS, str(sent))
        if is_hidden and _revealed(sent) != _revealed(received):
            yield Difference(path, _MASKED)
    elif not (is_in_model or is_model) and needs_type(sent) and not needs_type(received):
        # Without their type, bytes would arrive as base64. A model chooses the form of its own fields.
        yield Difference(path, f"would arrive as {type(received).__name__}, not {type(sent).__name__}")
    elif (fields := _written(sent)) is not None and (arrived := _read(received)) is not None:
        if isinstance(sent, Mapping) and isinstance(received, Mapping):
            # Keys that have changed, as from 7 to "7", keep their order.
            old, new = [key for key in sent if key not in received], [key for key in received if key not in sent]
            arrived |= {key: received[other] for key, other in zip(old, new, strict=False)}
        for key, item in fields.items():
            place = (*path, str(key))
            if key in arrived and not (_has_missed_alias(received, key) and difference(item, arrived[key])):
                yield from losses(item, arrived[key], place, is_in_model=is_in_model or is_model)
            elif is_model and isinstance(received, Mapping):
                # The model's serializer has chosen these keys.
                yield from _masked_within(item, received, place)
            else:
                yield Difference(place, _LOST)
    elif isinstance(sent, _COLLECTIONS) and isinstance(received, list | tuple | deque) and len(sent) == len(received):
        for index, (item, other) in enumerate(zip(sent, received, strict=True)):
            yield from losses(item, other, (*path, index), is_in_model=is_in_model)
    else:
        yield from _masked_within(sent, received, path)
        if isinstance(sent, _COLLECTIONS) and isinstance(received, _COLLECTIONS) and received:
            # The items cannot be paired, as in a set, so a field is lost if no item has it.
            names = {name for item in received for name in _read(item) or ()}
            records = (item for item in sent if names and not isinstance(item, Mapping))
            for name in (name for item in records for name in _written(item) or () if name not in names):
                yield Difference((*path, "*", name), _LOST)
    if isinstance(sent, Mapping) and isinstance(received, Mapping):
        yield from _masked_within(list(sent), list(received), path)


def _written(value: Any) -> dict[Any, Any] | None:
    """Returns the fields of a record or a mapping that are meant to be sent."""
    kind: Any = type(value)
    if is_pydantic(kind):
        names = (name for name, field in kind.model_fields.items() if not field.exclude)
        return {name: vars(value).get(name) for name in names} | (value.model_extra or {})
    if dataclasses.is_dataclass(kind):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(kind) if field.init}
    return dict(value) if isinstance(value, Mapping) else None


def _read(value: Any) -> dict[Any, Any] | None:
    """Returns the fields that have arrived. Those of a model are also listed under their aliases."""
    kind: Any = type(value)
    if not is_pydantic(kind):
        return _written(value)
    aliased = {field.alias: vars(value).get(name) for name, field in kind.model_fields.items() if field.alias}
    return {**aliased, **vars(value), **(value.model_extra or {})}


def _has_missed_alias(received: Any, name: Any) -> bool:
    """Returns true if a model has looked for a field under another name, and has fallen back on its default."""
    kind: Any = type(received)
    field = kind.model_fields.get(name) if is_pydantic(kind) else None
    has_alias = field and (field.validation_alias or field.serialization_alias)
    return bool(has_alias) and name not in received.model_fields_set


def _masked_within(sent: Any, received: Any, path: Path) -> Iterator[Difference]:
    """Looks for masked secrets in two values whose parts cannot be paired."""
    masks = [str(leaf) for leaf in _leaves(sent) if _is_secret(leaf) and _revealed(leaf)]
    if masks and any(_revealed(leaf) in (*_MASKS, *masks) for leaf in _leaves(received)):
        yield Difference(path, _MASKED)


def _leaves(value: Any) -> Iterator[Any]:
    if (fields := _written(value)) is not None:
        value = list(fields.values())
    if isinstance(value, _COLLECTIONS):
        for item in value:
            yield from _leaves(item)
    else:
        yield value


def _is_secret(value: Any) -> bool:
    return hasattr(type(value), "get_secret_value")


def _revealed(value: Any) -> Any:
    return value.get_secret_value() if _is_secret(value) else value
