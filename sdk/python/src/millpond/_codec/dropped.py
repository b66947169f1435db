"""Finds a field inside a task's arguments that its class does not have. An error shows no value.

A null does not count, because it is how senders write an optional field that they have not set. The keys of a plain
dict are data, so they appear as `*`. Where the application's own code reads or writes the JSON, nothing is unknown.
"""

import dataclasses
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any, TypeAlias, get_args

from .conversions import shown_step
from .models import is_model, is_pydantic
from .shapes import EACH, Shape, shape_of
from .unions import VALUE
from .writer import TAG

_Path: TypeAlias = tuple[str, ...]

_TRANSFORMS = ("BeforeValidator", "PlainValidator", "WrapValidator", "PlainSerializer", "WrapSerializer")
_DEPTH_MAX = 32


class DroppedFields:
    """Checks the arguments of one task."""

    def __init__(self, parameters: Mapping[str, Any], further: Any) -> None:
        """`parameters` has the type of each named parameter, and `further` is that of the items of `**kwargs`."""
        self._shapes = {name: shape_of(kind) for name, kind in parameters.items()}
        self._further = shape_of(further)
        self.is_possible = bool(self._further) or any(self._shapes.values())

    def check(self, plain: dict[str, Any], decoded: dict[str, Any]) -> None:
        """Raises `ValueError` if `decoded`, which the codec has made of the JSON arguments `plain`, lacks a field."""
        for name, value in plain.items():
            shape, start, found = self._shapes.get(name, self._further), name if name in self._shapes else "*", None
            # This runs code of the application's classes, which must not keep the job from running.
            with suppress(Exception):
                found = next(_dropped(value, decoded[name], shape, (start,), False), None)
            if found:
                raise ValueError(f"the class has no field for {'.'.join(map(shown_step, found))}")


def _dropped(plain: Any, decoded: Any, shape: Shape | None, path: _Path, renames: bool) -> Iterator[_Path]:
    """With `renames`, a model around this value generates aliases, which also apply to its plain records."""
    if not shape or len(path) >= _DEPTH_MAX:
        return
    if type(plain) is dict and plain.keys() == {TAG, VALUE}:
        plain = plain[VALUE]
    if getattr(type(decoded), "__pydantic_root_model__", False):
        decoded = decoded.root
    each = shape.parts.get(EACH)
    if type(plain) is list and isinstance(decoded, list | tuple) and len(plain) == len(decoded):
        for index, item in enumerate(plain):
            yield from _dropped(item, decoded[index], shape.parts.get(index, each), (*path, "*"), renames)
    elif type(plain) is dict and isinstance(decoded, dict) and not shape.is_typed_dict:
        for item, arrived in _paired(plain, decoded) if each else ():
            yield from _dropped(item, arrived, each, (*path, "*"), renames)
    elif type(plain) is dict and (is_pydantic(type(decoded)) or not renames):
        if not (record := _record(plain, decoded, shape)):
            return
        (names, values), renames = record, bool(_config(type(decoded)).get("alias_generator"))
        for key, item in plain.items():
            if key not in names and key not in values:
                if item is not None and key != TAG:
                    yield (*path, key)
            elif part := shape.parts.get(name := names.get(key, key)):
                yield from _dropped(item, values.get(name), part, (*path, key), renames)


def _paired(plain: dict[str, Any], decoded: dict[Any, Any]) -> list[tuple[Any, Any]]:
    """Returns each value of a plain dict with what it has become, as far as they can be matched."""
    if decoded.keys() <= plain.keys():
        return [(plain[key], value) for key, value in decoded.items()]
    # Keys that were converted, as from "7" to 7, keep their order.
    return list(zip(plain.values(), decoded.values(), strict=True)) if len(plain) == len(decoded) else []


def _record(plain: dict[str, Any], decoded: Any, shape: Shape) -> tuple[Mapping[Any, Any], Mapping[Any, Any]] | None:
    """Returns a record's field for each key that it knows, and its values, or None if they cannot be matched."""
    if isinstance(decoded, dict):
        # A `TypedDict` inside a model may have aliases.
        return ({name: name for name in shape.parts}, decoded) if decoded.keys() <= plain.keys() else None
    kind: Any = type(decoded)
    if (names := _attributes(kind)) is None:
        return None
    # Reading an attribute of a model would compute a field, or warn of a deprecated one.
    values = getattr(decoded, "__dict__", {}) or {name: getattr(decoded, name, None) for name in names.values()}
    return names, {**values, **(getattr(decoded, "__pydantic_extra__", None) or {})}


@lru_cache(maxsize=1_024)
def _attributes(kind: Any) -> dict[str, str] | None:
    """Returns the attribute for each key that a class knows, or None if it may have any key.

    The attribute is empty if the key's value is not stored as it is.
    """
    if _config(kind).get("extra") in ("allow", "ignore"):
        return None
    if not (decorators := getattr(kind, "__pydantic_decorators__", None)):
        is_plain = dataclasses.is_dataclass(kind) and not is_model(kind)
        return {name: name for name in kind.__dataclass_fields__} if is_plain else None
    reads_any = any(one.info.mode != "after" for one in decorators.model_validators.values())
    if reads_any or decorators.model_serializers or getattr(kind, "__pydantic_custom_init__", False):
        return None
    transforms = [one for one in decorators.field_validators.values() if one.info.mode != "after"]
    transformed = {name for one in (*transforms, *decorators.field_serializers.values()) for name in one.info.fields}
    names = {name: name for name in decorators.computed_fields}
    names |= {one.info.alias: name for name, one in decorators.computed_fields.items() if one.info.alias}
    for name, field in (kind.model_fields if is_pydantic(kind) else kind.__pydantic_fields__).items():
        is_transformed = transformed & {name, "*"} or _has_transform(field.rebuild_annotation())
        names[name] = attribute = "" if is_transformed else name
        for alias in getattr(field.validation_alias, "choices", [field.validation_alias]):
            if hasattr(alias, "path"):
                # The field gets only a part of that key's value.
                names.setdefault(alias.path[0], "")
            elif alias:
                names[alias] = attribute
    return names


def _config(kind: Any) -> Mapping[str, Any]:
    """Returns the settings that a class states for Pydantic."""
    return getattr(kind, "model_config" if is_pydantic(kind) else "__pydantic_config__", None) or {}


def _has_transform(annotation: Any) -> bool:
    return type(annotation).__name__ in _TRANSFORMS or any(map(_has_transform, get_args(annotation)))
