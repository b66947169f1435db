"""Checks JSON values against a type annotation, and converts them to that type."""

import base64
import dataclasses
import json
import re
import types
import typing
from collections.abc import Callable, Mapping, Sequence, Set
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import PurePath
from typing import Any, Literal, TypeAlias, get_args, get_origin
from uuid import UUID

from .annotations import Field, fields_of, hints_of, identity, is_typed_dict, members, resolve
from .dropped import SKIPPED, Skipped
from .model_fields import ModelFields
from .models import computed_keys, is_model, is_pydantic, is_url, model_parser
from .typed_values import KINDS
from .unions import confusable, union_reader
from .writer import TAG, Writer, to_json

_Read: TypeAlias = Callable[[Any, str], Any]
"""Checks a JSON value and converts it. The second argument is the value's path, for errors."""

_ISO_DURATION = re.compile(r"(-?)P(?=.*\d)(?:(\d+)D)?(?:T(?:(\d+)H)?(?:(\d+)M)?(?:(\d+)(\.\d+)?S)?)?")


class Reader:
    """The reader of one annotation. `sequence` builds the values of a `Sequence`."""

    def __init__(self, kind: Any, sequence: type[list[Any]] = list) -> None:
        self.tagged: set[type] = set()
        """The classes that a union could mistake for each other."""
        self.has_models = self.has_records = self.has_unions = self.has_any = False
        self._arrays = {list: list, tuple: tuple, set: set, frozenset: frozenset, Set: frozenset, Sequence: sequence}
        self._known: dict[Any, list[_Read]] = {}
        self.read = self.of(kind)

    def of(self, kind: Any) -> _Read:
        """Returns the reader of the annotation, or of a part of it."""
        kind = resolve(kind)
        key = identity(kind)
        if (known := self._known.get(key)) is None:
            known = self._known[key] = []
            known.append(self._build(kind))
        # A recursive type comes back here while its reader is being built.
        return known[0] if known else lambda value, path: known[0](value, path)

    def _build(self, kind: Any) -> _Read:
        origin = get_origin(kind) or kind
        arguments = get_args(kind)
        self.has_any |= kind is Any or kind is object
        if is_model(kind):
            return self._model_reader(kind)
        if read_scalar := _scalar_reader(kind):
            return read_scalar
        if isinstance(kind, typing.NewType):
            return self.of(kind.__supertype__)
        if origin is Literal:
            return _literal_reader(arguments)
        if origin in (typing.Union, types.UnionType):
            return self._union_reader(members(kind))
        if isinstance(origin, type) and (dataclasses.is_dataclass(origin) or is_typed_dict(origin)):
            return self._record_reader(origin, fields_of(kind))
        if isinstance(origin, type) and issubclass(origin, tuple) and hasattr(origin, "_fields"):
            hints = hints_of(kind)
            read = _tuple_reader([self.of(hints.get(name, Any)) for name in origin._fields])
            return lambda value, path: origin(*read(value, path))
        if origin is tuple and arguments and arguments[-1] is not ...:
            return _tuple_reader([self.of(one) for one in arguments])
        if origin in self._arrays:
            return _array_reader(self._arrays[origin], self.of(arguments[0] if arguments else Any))
        if origin in (dict, Mapping):
            return _dict_reader(*map(self.of, arguments or (Any, Any)))
        raise TypeError(f"{kind!r} cannot be read from JSON; use another type, or a class with model_validate_json")

    def _union_reader(self, kinds: list[Any]) -> _Read:
        self.tagged |= confusable(kinds)
        others = [kind for kind in kinds if kind is not types.NoneType]
        readers = [self.of(kind) for kind in others]
        self.has_unions |= len(readers) > 1
        read = readers[0] if len(readers) == 1 else union_reader(others, readers)
        if types.NoneType in kinds:
            return lambda value, path: None if value is None else read(value, path)
        return read

    def _model_reader(self, kind: Any) -> _Read:
        self.has_models = True
        self.has_records |= is_pydantic(kind)
        parse = model_parser(kind)
        fields = ModelFields(kind) if is_pydantic(kind) else None

        def read_model(value: Any, path: str) -> Any:
            if kind in self.tagged and isinstance(value, dict):
                self._check_tag(kind, value, path)
                value = {name: item for name, item in value.items() if name != TAG}
            try:
                model = parse(to_json(value))
            except ValueError as error:
                raise ValueError(f"{path}: {error}") from None
            if fields and (skipped := SKIPPED.get(None)) is not None:
                skipped += fields.skipped(value)
            return model

        return read_model

    def _record_reader(self, kind: Any, fields: dict[str, Field]) -> _Read:
        """Unknown fields are ignored, so that producers can add some before the consumers of a topic know them."""
        self.has_records = True
        readers = {name: self.of(field.kind) for name, field in fields.items()}
        required = [name for name, field in fields.items() if field.is_required]
        # The constructor of a Pydantic dataclass takes aliases.
        aliases = {name: field.alias for name, field in getattr(kind, "__pydantic_fields__", {}).items() if field.alias}
        known = {*fields, *getattr(kind, "__dataclass_fields__", ()), *computed_keys(kind)}

        def read_record(value: Any, path: str) -> Any:
            self._check_tag(kind, _expect(value, path, dict), path)
            for name in required:
                if name not in value:
                    raise ValueError(f"{path}.{name} is missing")
            if not known.issuperset(value):
                SKIPPED.get([]).extend(Skipped(kind.__name__, key, value[key]) for key in value if key not in known)
            given = (name for name in readers if name in value)
            return kind(**{aliases.get(name, name): readers[name](value[name], f"{path}.{name}") for name in given})

        def read_leniently(value: Any, path: str) -> Any:
            start = len(skipped := SKIPPED.get([]))
            record = read_record(value, path)
            del skipped[start:]
            return record

        is_lenient = (getattr(kind, "__pydantic_config__", None) or {}).get("extra") in ("allow", "ignore")
        return read_leniently if is_lenient else read_record

    def _check_tag(self, kind: type, value: dict[str, Any], path: str) -> None:
        tag = value.get(TAG) if kind in self.tagged else None
        if isinstance(tag, str) and tag != kind.__name__ and self._is_own(tag):
            raise ValueError(f"{path} must be {kind.__name__}, not {tag}")

    def _is_own(self, tag: str) -> bool:
        """Returns false for the "$type" of another serializer, such as "Shop.Charge, Shop" from .NET."""
        return tag.partition("[")[0].isidentifier() or any(kind.__name__ == tag for kind in self.tagged)


def _scalar_reader(kind: Any) -> _Read | None:
    def converting(parse: Callable[[Any], object], *forms: type) -> _Read:
        def read(value: Any, path: str) -> Any:
            # The payload may have carried the value's type itself.
            is_typed = isinstance(value, KINDS) and isinstance(value, kind)
            return _convert(parse, Writer().plain(value) if is_typed else _expect(value, path, *forms), path, kind)

        return read

    if kind is Any or kind is object:
        return lambda value, path: value
    if kind in (str, int, bool, types.NoneType):
        return lambda value, path: _expect(value, path, kind)
    if kind is float:
        return converting(float, float, int)
    if kind is Decimal:
        # The sum of no decimals is an int.
        return converting(Decimal, str, int)
    if kind is timedelta:
        return converting(_parse_duration, str, int, float)
    if kind in (datetime, date, time):
        return converting(kind.fromisoformat, str)
    if kind in (bytes, bytearray):
        return converting(lambda text: kind(base64.b64decode(text, validate=True)), str)
    if kind is UUID or is_url(kind) or (isinstance(kind, type) and issubclass(kind, PurePath)):
        return converting(kind, str)
    if isinstance(kind, type) and issubclass(kind, Enum):
        return lambda value, path: _convert(lambda plain: _parse_member(kind, plain), value, path, kind)
    return None


def _parse_duration(value: str | float) -> timedelta:
    if not isinstance(value, str):
        return timedelta(seconds=value)
    if not (match := _ISO_DURATION.fullmatch(value)):
        raise ValueError(value)
    sign, days, hours, minutes, seconds, fraction = match.groups("0")
    whole = timedelta(days=int(days), hours=int(hours), minutes=int(minutes), seconds=int(seconds))
    return (whole + timedelta(seconds=float(fraction))) * (-1 if sign else 1)


def _parse_member(kind: type[Enum], value: Any) -> Enum:
    try:
        return kind(value)
    except ValueError:
        # JSON may have changed the member's value, if that is a tuple or a decimal, for example.
        for member in kind:
            if Writer().plain(member) == value:
                return member
        raise


def _array_reader(build: Any, read: _Read) -> _Read:
    return lambda value, path: build(
        read(item, f"{path}[{index}]") for index, item in enumerate(_expect(value, path, list))
    )


def _dict_reader(read_key: _Read, read_item: _Read) -> _Read:
    def read_name(name: str, path: str) -> Any:
        try:
            return read_key(name, path)
        except ValueError as error:
            # JSON has only text keys, so any other key is stored as its JSON.
            try:
                return read_key(json.loads(name), path)
            except ValueError:
                raise error from None

    return lambda value, path: {
        read_name(name, f"a key of {path}"): read_item(item, f"{path}.{name}")
        for name, item in _expect(value, path, dict).items()
    }


def _tuple_reader(readers: list[_Read]) -> _Read:
    def read_tuple(value: Any, path: str) -> Any:
        if len(_expect(value, path, list)) != len(readers):
            raise ValueError(f"{path} must have {len(readers)} items, not {len(value)}")
        return tuple(read(value[index], f"{path}[{index}]") for index, read in enumerate(readers))

    return read_tuple


def _literal_reader(choices: tuple[Any, ...]) -> _Read:
    def read_literal(value: Any, path: str) -> Any:
        for choice in choices:
            plain = choice.value if isinstance(choice, Enum) else choice
            if type(value) is type(plain) and value == plain:
                return choice
        raise ValueError(f"{path} must be one of {list(choices)}")

    return read_literal


def _expect(value: Any, path: str, *kinds: type) -> Any:
    if type(value) not in kinds:
        raise ValueError(f"{path} must be {kinds[0].__name__}, not {type(value).__name__}")
    return value


def _convert(parse: Callable[[Any], object], value: Any, path: str, kind: type) -> object:
    try:
        return parse(value)
    except (ValueError, ArithmeticError):
        raise ValueError(f"{path} is not a valid {kind.__name__}") from None
