"""Converts between a topic's type and its payloads. Decoding never runs code that a payload names.

On a topic with a type, a value arrives equal, or encoding it raises. Validators and `__post_init__` can do anything to
a value, so the only way to be sure is to decode each new payload and compare the result.
"""

import dataclasses
import json
import logging
import re
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Generic, TypeVar, cast

from .annotations import resolve
from .comparison import AnySequence, difference
from .marks import mark
from .models import Naming, is_model, model_parser
from .reader import Reader
from .unset import describe_unset, restore_unset
from .writer import Writer, to_json

__all__ = ["Codec", "Reader", "Writer", "to_json"]

T = TypeVar("T")

_LOST_TYPE = re.compile(r"would (arrive as (str|int|float|list|dict), |lose its )")


class Codec(Generic[T]):
    """The encoding of one type: `bytes`, `str`, a class with `model_validate_json`, or else JSON."""

    def __init__(self, kind: Any) -> None:
        kind = resolve(kind)
        self._decode: Callable[[bytes], Any]
        self._encode: Callable[[Any], bytes]
        self._has_models = False
        if kind is bytes:
            self._decode = self._encode = lambda payload: payload
        elif kind is str:
            self._decode, self._encode = bytes.decode, str.encode
        else:
            form = _Untyped() if kind is Any else _Typed(kind)
            self._decode, self._encode = form.decode, form.encode
            self._has_models = isinstance(form, _Typed) and form.has_models
        is_class = isinstance(kind, type) and (kind in (bytes, str) or is_model(kind) or dataclasses.is_dataclass(kind))
        self._class: type = kind if is_class else object

    def decode(self, payload: bytes, unset: Callable[[], str | None] = lambda: None) -> T:
        """`unset` returns what `unset_header` gave the sender."""
        data = self._decode(payload)
        if self._has_models and (header := unset()):
            restore_unset(data, payload, header)
        return cast(T, data)

    def unset_header(self, data: T, payload: bytes) -> str | None:
        return describe_unset(data, payload) if self._has_models else None

    def encode(self, data: T) -> bytes:
        if not isinstance(data, self._class):
            raise TypeError(f"this topic takes {self._class.__name__}, not {type(data).__name__}")
        return self._encode(data)


class _Typed:
    def __init__(self, kind: Any) -> None:
        reader = Reader(kind)
        self.has_models = reader.has_models
        self._parse = _parser(kind, reader)
        self._kind, self._checker = kind, Reader(kind, AnySequence)
        self._parse_to_check = _parser(kind, self._checker)
        self._writers = [Writer(reader.tagged, naming) for naming in (Naming if reader.has_models else [Naming.USUAL])]

    def decode(self, payload: bytes) -> Any:
        if payload:
            return self._parse(payload)
        # A schedule needs no payload, just as a function whose parameters all have defaults needs no arguments.
        for nothing in (b"", b"null", b"{}"):
            with suppress(Exception):
                return self._parse(nothing)
        raise ValueError("the payload is empty, but the topic's type needs a value")

    def encode(self, data: Any) -> bytes:
        for has_marks in (False, True) if self._checker.has_unions else (False,):
            errors = []
            for writer in self._writers:
                try:
                    payload = writer.write(data)
                    return self._checked(data, self._marked(data, payload) if has_marks else payload)
                except ValueError as error:
                    errors.append(error)
        raise errors[0]

    def _marked(self, data: Any, payload: bytes) -> bytes:
        try:
            return to_json(mark(self._checker, self._kind, data, json.loads(payload)))
        except RecursionError:
            return payload

    def _checked(self, data: Any, payload: bytes) -> bytes:
        try:
            received = self._parse_to_check(payload)
        except Exception as error:
            raise ValueError(f"a worker could not decode this message: {error}") from error
        if problem := difference(data, received):
            if self._checker.has_any and _LOST_TYPE.search(problem):
                problem += "; Any, or no type, keeps only plain JSON, so declare the type, as in `str | date`"
            raise ValueError(f"this message would not arrive as it was sent: data{problem}")
        return payload


class _Untyped:
    """Carries a value's JSON form. Programs rely on that to send a date or a UUID as text, so it is only logged."""

    def __init__(self) -> None:
        self._has_warned = False

    def decode(self, payload: bytes) -> Any:
        return json.loads(payload) if payload else None

    def encode(self, data: Any) -> bytes:
        payload = to_json(data)
        if json.loads(payload) != data:
            received = json.loads(payload, object_pairs_hook=_with_distinct_keys)
            if not self._has_warned and (problem := difference(data, received)):
                self._has_warned = True
                advice = "a topic without a type carries plain JSON, so data%s; give app.topic a type to keep the value"
                logging.getLogger("millpond").warning(advice, problem, stack_info=True)
        return payload


def _parser(kind: Any, reader: Reader) -> Callable[[bytes], Any]:
    return model_parser(kind) if is_model(kind) else lambda payload: reader.read(json.loads(payload), "data")


def _with_distinct_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(fields := dict(pairs)) < len(pairs):
        raise ValueError('two keys of a dict are the same in JSON, as 1 and "1" are, so one value would be lost')
    return fields
