"""Chooses the member of a union to which a JSON value belongs.

Records ignore unknown fields, so the first member that accepts a value is often the wrong one. Classes that could be
confused are written with a tag. Any other value goes to the member that its mark names, or else to the one that
represents it best.
"""

import dataclasses
import itertools
from collections.abc import Callable, Mapping, Sequence
from types import UnionType
from typing import Annotated, Any, Literal, get_args, get_origin

from .annotations import Field, fields_of, resolve
from .dropped import SKIPPED, Skipped
from .models import is_pydantic
from .writer import TAG, VALUE, Writer


def member_name(kind: Any) -> str:
    """Returns a name without modules, such as "date" or "list[date]"."""
    if get_origin(kind) is Annotated:
        return member_name(get_args(kind)[0])
    origin = get_origin(kind) or kind
    arguments = ",".join(map(member_name, get_args(kind)))
    name = "Union" if origin is UnionType else getattr(origin, "__name__", None) or repr(origin)
    return f"{name}[{arguments}]" if arguments else name


def confusable(members: Sequence[Any]) -> set[type]:
    """Returns the classes among `members` of which one might accept the fields of another."""
    records = [(get_origin(kind) or kind, fields) for kind in members if (fields := _class_fields(kind)) is not None]
    found: set[type] = set()
    for (reading, own), (written, other) in itertools.permutations(records, 2):
        if reading is not written and all(_may_accept(field, other.get(name)) for name, field in own.items()):
            found |= {reading, written}
    return found


def union_reader(members: Sequence[Any], readers: Sequence[Callable[[Any, str], Any]]) -> Callable[[Any, str], Any]:
    # These represent any object perfectly, but in `Order | dict` the dict is meant for values that are not orders.
    fallbacks = [(get_origin(kind) or kind) in (dict, Mapping, Any, object) for kind in members]
    names = [member_name(kind) for kind in members]

    def read_union(value: Any, path: str) -> Any:
        if type(value) is dict and value.keys() == {TAG, VALUE} and value[TAG] in names:
            return readers[names.index(value[TAG])](value[VALUE], path)
        fits: list[tuple[tuple[int, int], Any, list[Skipped]]] = []
        problems = []
        # Only the fields that the chosen member skips are lost.
        start = len(skipped := SKIPPED.get([]))
        for read, is_fallback in zip(readers, fallbacks, strict=True):
            if fits and is_fallback:
                continue
            del skipped[start:]
            try:
                result = read(value, path)
            except RecursionError:
                raise
            except Exception as error:
                problems.append(error)
                continue
            if (misfit := _misfit(value, result)) == (0, 0):
                return result
            fits.append((misfit, result, skipped[start:]))
        if not fits:
            raise ValueError(", or ".join(map(str, problems))) from ExceptionGroup("no member fits", problems)
        _, result, skipped[start:] = min(fits, key=lambda fit: fit[0])
        return result

    return read_union


def _class_fields(kind: Any) -> dict[str, Field] | None:
    if is_pydantic(kind):
        return {name: Field(field.annotation, field.is_required()) for name, field in kind.model_fields.items()}
    return fields_of(kind) if dataclasses.is_dataclass(get_origin(kind) or kind) else None


def _may_accept(field: Field, written: Field | None) -> bool:
    if written is None:
        return not field.is_required
    own = resolve(field.kind)
    other = resolve(written.kind)
    if get_origin(own) is Literal and get_origin(other) is Literal:
        return not set(get_args(own)).isdisjoint(get_args(other))
    return True


def _misfit(value: Any, result: Any) -> tuple[int, int]:
    """Returns the numbers of fields that reading `value` as `result` has ignored, and has filled in or converted."""
    try:
        return _distance(value, Writer().plain(result))
    except (TypeError, ValueError):
        return 0, 1  # A `__post_init__` has stored something that cannot be written.


def _distance(value: Any, rewritten: Any) -> tuple[int, int]:
    if isinstance(value, dict) and isinstance(rewritten, dict):
        parts = [_distance(item, rewritten[name]) for name, item in value.items() if name in rewritten]
        parts.append((len(value.keys() - rewritten.keys() - {TAG}), len(rewritten.keys() - value.keys())))
    elif isinstance(value, list) and isinstance(rewritten, list):
        parts = [*map(_distance, value, rewritten), (abs(len(value) - len(rewritten)), 0)]
    else:
        # Another spelling is no change, but an int that has become a float is, and so is a date with a new time.
        return 0, int(type(value) is not type(rewritten) or str(rewritten).startswith(f"{value}T"))
    return sum(ignored for ignored, _ in parts), sum(changed for _, changed in parts)
