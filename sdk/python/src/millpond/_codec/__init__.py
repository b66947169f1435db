"""Converts between a topic's type and its payloads. Decoding never runs code that a payload names.

A task's value arrives equal, or encoding it raises. A topic also takes a value that arrives in another form, and warns.
Validators and `__post_init__` can do anything to a value, so the only way to be sure is to decode each new payload and
compare the result.
"""

import dataclasses
import json
import re
from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import Any, Generic, TypeVar, cast

from .._messages import UNSET_HEADER
from . import typed_values
from .annotations import resolve
from .comparison import AnySequence, Difference, difference
from .conversions import warn
from .defaults import describe_defaults
from .dropped import needing_every_field
from .losses import has_masked_secret, losses, masked_iterator
from .marks import mark
from .models import Naming, is_model, model_parser
from .reader import Reader
from .unset import describe_unset, restore_unset
from .writer import Writer, to_json

__all__ = ["Codec", "Reader", "Writer", "describe_defaults", "has_masked_secret", "needing_every_field", "to_json"]

T = TypeVar("T")

_LOST_TYPE = re.compile(r"would (arrive as (str|int|float|list|dict), |lose its )")


class Codec(Generic[T]):
    """The encoding of one type: `bytes`, `str`, a class with `model_validate_json`, or else JSON.

    With a `topic`, a value that arrives in another form causes a warning in that name, instead of an error.
    With `carries_types`, a UUID, a date or a decimal also arrives where its type is not declared.
    With `is_job`, a payload has no field that a worker of the same type would wait for.
    """

    def __init__(
        self, kind: Any, topic: str | None = None, *, carries_types: bool = False, is_job: bool = False
    ) -> None:
        kind = resolve(kind)
        self._decode: Callable[[bytes], Any]
        self._encode: Callable[[Any], bytes]
        self._has_models = False
        if kind is bytes:
            self._decode = self._encode = lambda payload: payload
        elif kind is str:
            self._decode = bytes.decode
            self._encode = str.encode
        else:
            form = _Untyped(topic) if kind is Any else _Typed(kind, topic, carries_types=carries_types, is_job=is_job)
            self._decode = form.decode
            self._encode = form.encode
            self._has_models = isinstance(form, _Typed) and form.has_models
        is_class = isinstance(kind, type) and (kind in (bytes, str) or is_model(kind) or dataclasses.is_dataclass(kind))
        self._class: type = kind if is_class else object

    def decode(self, payload: bytes, unset: Callable[[], str | None] = lambda: None) -> T:
        """`unset` returns the header of that name, which `headers` gave the sender."""
        data = self._decode(payload)
        if self._has_models and (header := unset()):
            restore_unset(data, payload, header)
        return cast(T, data)

    def headers(self, data: T, payload: bytes) -> dict[str, str]:
        """Returns the headers that describe the payload."""
        return {UNSET_HEADER: unset} if self._has_models and (unset := describe_unset(data, payload)) else {}

    def encode(self, data: T) -> bytes:
        if not isinstance(data, self._class):
            raise TypeError(f"this topic takes {self._class.__name__}, not {type(data).__name__}")
        return self._encode(data)


class _Typed:
    def __init__(self, kind: Any, topic: str | None, *, carries_types: bool, is_job: bool) -> None:
        reader = Reader(kind)
        self._topic = topic
        self._checking = needing_every_field if is_job else nullcontext
        self.has_models = reader.has_models
        load = typed_values.load if carries_types else json.loads
        self._parse = _parser(kind, reader, load)
        self._kind = kind
        self._checker = Reader(kind, AnySequence)
        self._parse_to_check = _parser(kind, self._checker, load)
        self._rewrites: list[Callable[[Any, bytes], bytes]] = [lambda _, payload: payload]
        if reader.has_unions:
            self._rewrites.append(self._marked)
        if reader.has_any and carries_types:
            self._rewrites.append(self._with_types)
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
        """Returns the first form that arrives equal, or else on a topic the first that loses nothing."""
        inexact: list[tuple[bytes, Any, Difference]] = []
        # Writing a value again would find its iterators used up.
        written: dict[Writer, bytes] = {}
        for rewrite in self._rewrites:
            errors = []
            forms = []
            for writer in self._writers:
                try:
                    payload = written[writer] = written.get(writer) or writer.write(data)
                    payload = rewrite(data, payload)
                    received = self._received(payload)
                except ValueError as error:
                    errors.append(error)
                    continue
                if self.has_models and (masked := masked_iterator(data, received, payload)):
                    raise self._refusal(masked)
                if not (found := _compare(data, received)):
                    return payload
                forms.append((payload, received, found))
                errors.append(self._refusal(found))
            # Marked forms go first, so that a union's type does not depend on a conversion in another field.
            inexact = forms + inexact
        if self._topic is None or not inexact:
            raise errors[0]
        return self._without_loss(data, inexact)

    def _without_loss(self, data: Any, forms: list[tuple[bytes, Any, Difference]]) -> bytes:
        lost = []
        for payload, received, found in forms:
            try:
                loss = next(losses(data, received), None)
            except RecursionError:
                loss = None
            if not loss:
                warn(self._topic, found, "send it as it should arrive, or declare a type that keeps it")
                return payload
            lost.append(loss)
        raise self._refusal(lost[0])

    def _marked(self, data: Any, payload: bytes) -> bytes:
        try:
            return to_json(mark(self._checker, self._kind, data, json.loads(payload)))
        except RecursionError:
            return payload

    def _with_types(self, data: Any, payload: bytes) -> bytes:
        try:
            plain = typed_values.put_back(data, json.loads(payload))
            return typed_values.dump(mark(self._checker, self._kind, data, plain))
        except RecursionError:
            return payload

    def _received(self, payload: bytes) -> Any:
        try:
            with self._checking():
                return self._parse_to_check(payload)
        except Exception as error:
            raise ValueError(f"a worker could not decode this message: {error}") from error

    def _refusal(self, found: Difference) -> ValueError:
        problem = f"this message would not arrive as it was sent: {found}"
        if self._checker.has_any and _LOST_TYPE.search(found.effect):
            problem += "; Any, or no type, keeps only plain JSON, so declare the type, as in `str | date`"
        return ValueError(problem)


class _Untyped:
    """Carries a value's JSON form. Programs rely on that to send a date or a UUID as text, so it is only logged."""

    def __init__(self, topic: str | None) -> None:
        self._topic = topic

    def decode(self, payload: bytes) -> Any:
        return json.loads(payload) if payload else None

    def encode(self, data: Any) -> bytes:
        payload = to_json(data)
        # An application's `__eq__` may expect its own class.
        with suppress(Exception):
            if json.loads(payload) == data:
                return payload
        if found := _compare(data, json.loads(payload, object_pairs_hook=_with_distinct_keys)):
            warn(self._topic, found, "a topic without a type carries plain JSON, so give app.topic a type to keep it")
        return payload


def _compare(sent: Any, received: Any) -> Difference | None:
    try:
        return difference(sent, received)
    except Exception as error:
        return Difference((), f"may arrive changed, because comparing it raises {type(error).__name__}")


def _parser(kind: Any, reader: Reader, load: Callable[[bytes], Any]) -> Callable[[bytes], Any]:
    return model_parser(kind) if is_model(kind) else lambda payload: reader.read(load(payload), "data")


def _with_distinct_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(fields := dict(pairs)) < len(pairs):
        raise ValueError('two keys of a dict are the same in JSON, as 1 and "1" are, so one value would be lost')
    return fields
