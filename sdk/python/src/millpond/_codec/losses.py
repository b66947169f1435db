"""Finds the differences for which even a topic refuses a value: masked secrets and lost fields.

It looks through conversions, such as a tuple that arrives as a list, because they may hold a loss. A field that its
class leaves out on purpose is not lost.
"""

import dataclasses
import json
from collections import deque
from collections.abc import Iterator, Mapping, Set
from contextlib import suppress
from typing import Any

from .comparison import Difference, Path, difference
from .models import has_serializer, is_pydantic
from .writer import Writer, needs_type

_COLLECTIONS = (list, tuple, deque, Set)
_MASK = "**********"
_REMEDY = "reveal it in a field_serializer, or leave it out"
_MASKED = f"is a secret, and would arrive masked; {_REMEDY}"
_YIELDS_MASKED = f"yields a secret, which would arrive masked; {_REMEDY}"
_LOST = "would be lost"


def masked_iterator(sent: Any, received: Any, payload: bytes) -> Difference | None:
    """Finds a masked secret that no comparison shows, because writing an iterator has used it up."""
    if _MASK.encode() in payload:
        with suppress(Exception):
            return next((loss for loss in losses(sent, received) if loss.effect == _YIELDS_MASKED), None)
    return None


def losses(
    sent: Any, received: Any, path: Path = (), *, is_in_model: bool = False, is_custom: bool = False
) -> Iterator[Difference]:
    """With `is_custom`, an application's serializer has written the value, and so has chosen the keys of its dicts."""
    is_model = is_pydantic(type(sent))
    if _is_secret(received):
        if _revealed(sent) != _revealed(received):
            yield Difference(path, _MASKED)
    elif isinstance(sent, Iterator) or _is_lazy(received):
        if _yields_mask(received):
            yield Difference(path, _YIELDS_MASKED)
    elif not (is_in_model or is_model) and needs_type(sent) and not needs_type(received):
        # Without their type, bytes would arrive as base64. A model chooses the form of its own fields.
        yield Difference(path, f"would arrive as {type(received).__name__}, not {type(sent).__name__}")
    elif (fields := _written(sent)) is not None and (arrived := _read(received)) is not None:
        if isinstance(received, Mapping):
            arrived |= _stored_elsewhere(sent, received, is_in_model=is_in_model)
        for key, item in fields.items():
            place = (*path, str(key))
            if key in arrived and not (_has_missed_alias(received, key) and difference(item, arrived[key])):
                is_chosen = is_custom or has_serializer(type(sent), key)
                yield from losses(item, arrived[key], place, is_in_model=is_in_model or is_model, is_custom=is_chosen)
            elif isinstance(received, Mapping) and (is_custom or (is_model and _leaves_out(sent, key))):
                yield from _masked_within(item, received, place, beside=sent)
            else:
                yield Difference(place, _LOST)
    elif isinstance(sent, _COLLECTIONS) and isinstance(received, list | tuple | deque) and len(sent) == len(received):
        for index, (item, other) in enumerate(zip(sent, received, strict=True)):
            yield from losses(item, other, (*path, index), is_in_model=is_in_model, is_custom=is_custom)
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


def _stored_elsewhere(sent: Any, received: Mapping[Any, Any], *, is_in_model: bool) -> dict[Any, Any]:
    """Returns the fields that are in the payload, but have not arrived under their own keys."""
    kind: Any = type(sent)
    if is_pydantic(kind):
        aliases = {name: field.serialization_alias for name, field in kind.model_fields.items() if name not in received}
        return {name: received[alias] for name, alias in aliases.items() if alias in received}
    if not isinstance(sent, Mapping):
        return {}
    old = [key for key in sent if key not in received]
    new = [key for key in received if key not in sent]
    if new or is_in_model:
        # Keys that have changed, as from 7 to "7", keep their order.
        return {key: received[other] for key, other in zip(old, new, strict=False)}
    # A TypedDict ignores unknown keys, but another worker may read them.
    return {key: Writer().plain(sent[key]) for key in old if isinstance(key, str)}


def _leaves_out(model: Any, name: str) -> bool:
    """Returns true if a model omits a field even when it is written as its own class, and not as a base class."""
    with suppress(Exception):
        return name not in model.__pydantic_serializer__.to_python(model, mode="json", by_alias=False, warnings=False)
    return False


def _has_missed_alias(received: Any, name: Any) -> bool:
    """Returns true if a model has looked for a field under another name, and has fallen back on its default."""
    kind: Any = type(received)
    field = kind.model_fields.get(name) if is_pydantic(kind) else None
    has_alias = field and (field.validation_alias or field.serialization_alias)
    return bool(has_alias) and name not in received.model_fields_set


def has_masked_secret(sent: Any, payload: bytes) -> bool:
    """Returns whether the JSON form of a value has a mask in place of one of its secrets."""
    return _MASK.encode() in payload and any(_masked_within(sent, json.loads(payload), ()))


def _masked_within(sent: Any, received: Any, path: Path, beside: Any = None) -> Iterator[Difference]:
    """Looks for masked secrets in two values whose parts cannot be paired. Text that was sent as such is no mask."""
    if masks := {str(leaf) or _MASK for leaf in _leaves(sent) if _is_secret(leaf) and _revealed(leaf)}:
        texts = _texts(received) - _texts([sent, beside])
        if any(mask in text for mask in (_MASK, *masks) for text in texts):
            yield Difference(path, _MASKED)


def _yields_mask(received: Any) -> bool:
    if not _is_lazy(received):
        return _MASK in _texts(received)
    # An item may fail its validation.
    with suppress(Exception):
        secrets = (leaf for item in received for leaf in _leaves(item) if _is_secret(leaf))
        return any(_MASK in text for secret in secrets for text in _texts(secret))
    return False


def _is_lazy(value: Any) -> bool:
    """Recognizes what Pydantic makes of an `Iterable`."""
    return type(value).__name__ == "ValidatorIterator"


def _texts(value: Any) -> set[str]:
    texts = (leaf for leaf in map(_revealed, _leaves(value)) if isinstance(leaf, str | bytes))
    return {text if isinstance(text, str) else text.decode(errors="replace") for text in texts}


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
