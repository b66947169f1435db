"""Converts between the value of a step or a save and the JSON that the broker keeps.

A value comes back equal as far as it has a type. The rest comes back in its JSON form, as a task's result does, but
keeps its UUIDs, dates, times, decimals and the handles of sends.
"""

import json
import re
from collections.abc import Callable, Hashable, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any, TypedDict

from ._codec import Codec, Writer, has_masked_secret, typed_values
from ._http import log
from ._messages import Fields, Sent
from ._signatures import return_type

_CODECS_MAX = 256
_WARNINGS_MAX = 100
_SENT = "millpond-sent"
_SURROGATE = re.compile(r"[\ud800-\udfff]")
_WORDS_OF_MESSAGES = re.compile(r"^this message would not arrive as it was sent: data\.|; Any, or no type, .*")

_warned: set[str] = set()


class ValueForms:
    """The conversions of one run."""

    def __init__(self, restore_handle: Callable[[Fields, Sent], Sent]) -> None:
        self._restore_handle = restore_handle
        self._handles: dict[tuple[str | None, int, bool], Sent] = {}
        """Those that this run has saved, which may belong to any application."""

    def encode(self, name: str, value: object, codec: Codec[Fields]) -> Any:
        """Returns plain JSON, or raises `ValueError` with a reason that suits a step."""
        if _has_handle(value):
            value = self._without_handles(value)
            codec = _UNTYPED
        try:
            return _well_formed(_plain(value, codec))
        except (TypeError, ValueError) as error:
            problem = _WORDS_OF_MESSAGES.sub("", str(error))
            try:
                plain = _well_formed(_plain(_json_form(value), codec))
            except (TypeError, ValueError):
                raise ValueError(problem) from error
        _warn_of_form(name, problem)
        return plain

    def decode(self, text: bytes, codec: Codec[Fields]) -> Any:
        payload = typed_values.with_field("value", json.loads(text))
        if f'{{"{_SENT}":'.encode() in text:
            return self._with_handles(_UNTYPED.decode(payload)["value"])
        return codec.decode(payload)["value"]

    def _without_handles(self, value: object) -> object:
        if isinstance(value, Sent):
            self._handles[value._id, value.offset, value.duplicate] = value
            return {
                _SENT: {"id": value._id, "offset": value.offset, "duplicate": value.duplicate, "place": value._place}
            }
        if isinstance(value, dict):
            return {key: self._without_handles(item) for key, item in value.items()}
        return [self._without_handles(item) for item in value] if isinstance(value, list | tuple) else value

    def _with_handles(self, plain: Any) -> object:
        match plain:
            case {"millpond-sent": {"id": id, "offset": offset, "duplicate": duplicate, "place": place}}:
                sent = Sent(offset, duplicate)._with_id(id)
                return self._handles.get((id, offset, duplicate)) or self._restore_handle(place, sent)
            case dict():
                return {key: self._with_handles(item) for key, item in plain.items()}
            case list():
                return [self._with_handles(item) for item in plain]
        return plain


def example_entries(values: Mapping[str, object]) -> list[Fields]:
    """Returns `values` as a take brings them. One that needs its type has the form in which that type stores it."""
    entries = []
    for name, value in values.items():
        try:
            plain = _plain(value, _UNTYPED)
        except (TypeError, ValueError):
            plain = json.loads(Writer().write(value))
        entries.append({"name": name, "value": plain})
    return entries


def codec_of_result(function: Callable[..., Any]) -> Codec[Fields]:
    while isinstance(function, partial):
        function = function.func
    # A builtin may have no signature, and the type may exist only for the type checker, or have no JSON form.
    with suppress(NameError, TypeError, ValueError):
        return codec_of(return_type(function))
    return _UNTYPED


def codec_of(kind: object) -> Codec[Fields]:
    if kind is None or kind is Any:
        return _UNTYPED
    # Unions with the same members are equal in any order, but decode by their order.
    return _cached_codec(kind, repr(kind)) if isinstance(kind, Hashable) else _build_codec(kind)


@lru_cache(_CODECS_MAX)
def _cached_codec(kind: object, _text: str) -> Codec[Fields]:
    return _build_codec(kind)


def _build_codec(kind: object) -> Codec[Fields]:
    # The type checker cannot follow a type that is built at run time.
    record: Any = TypedDict
    return Codec(record("Saved", {"value": kind}), carries_types=True)


def _plain(value: object, codec: Codec[Fields]) -> Any:
    return typed_values.field_of(codec.encode({"value": value}), "value")


def _json_form(value: object) -> Any:
    """Refuses a secret, because its mask would pass for the value."""
    if has_masked_secret(value, written := Writer().write(value)):
        raise ValueError("it has a secret that would come back masked")
    return typed_values.put_back(value, json.loads(written))


def _has_handle(value: object) -> bool:
    pending = [value]
    seen = set[int]()
    while pending:
        if isinstance(one := pending.pop(), Sent):
            return True
        if isinstance(one, dict | list | tuple) and id(one) not in seen:
            seen.add(id(one))
            pending += one.values() if isinstance(one, dict) else one
    return False


def _warn_of_form(name: str, problem: str) -> None:
    if problem not in _warned and len(_warned) < _WARNINGS_MAX:
        _warned.add(problem)
        log.warning('"%s" is saved in its JSON form: its %s; state its type to keep it', name, problem)


def _well_formed(plain: Any) -> Any:
    """Replaces each lone surrogate, as the broker would."""
    text, count = _SURROGATE.subn("\ufffd", json.dumps(plain, ensure_ascii=False))
    return json.loads(text) if count else plain


_UNTYPED = _build_codec(Any)
