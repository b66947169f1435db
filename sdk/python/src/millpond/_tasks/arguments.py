"""Converts between the calls of a function and payloads, which are JSON objects with a field for each argument.

Only the arguments that a call gives are sent, so the worker's defaults apply. The items of `*args` form a list under
that parameter's name, and those of `**kwargs` are further fields.
"""

import inspect
import json
import typing
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, lru_cache
from inspect import Parameter
from types import SimpleNamespace
from typing import Any, TypeAlias

from .._codec import Codec, Reader
from .plain_calls import PlainCalls

Values: TypeAlias = dict[str, Any]
"""The arguments of one call, by name."""

_CODECS_MAX = 64


class Arguments(Codec[Values]):
    """The codec of a function's arguments. Each arrives equal, or encoding it raises."""

    def __init__(self, function: Callable[..., Any], task: str | None = None) -> None:
        self._function, self._task = function, task or getattr(function, "__name__", "")
        self._signature = inspect.signature(function)
        parameters = self._signature.parameters.values()
        self._named = {one.name: one for one in parameters if one.kind is not one.VAR_KEYWORD}
        self._names_by_count: dict[int, tuple[str, ...]] = {}
        """The names that earlier calls without keywords have bound, because `Signature.bind` is slow."""
        self._plain_calls = PlainCalls()
        self._rest = next((one.name for one in parameters if one.kind is one.VAR_KEYWORD), None)
        self._codec_with = lru_cache(_CODECS_MAX)(self._build_codec)
        # A type that is defined further down in the module is looked up at the first use instead.
        with suppress(NameError):
            self._codec_with(frozenset([self._rest] if self._rest else []))

    def bind(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Values:
        """Names the arguments of a call. Raises `TypeError` if the function would not accept them."""
        if not kwargs and (names := self._names_by_count.get(len(args))):
            return dict(zip(names, args, strict=True))
        values = dict(self._signature.bind(*args, **kwargs).arguments)
        if not kwargs and all(self._named[name].kind is not Parameter.VAR_POSITIONAL for name in values):
            self._names_by_count[len(args)] = tuple(values)
        further = values.pop(self._rest, {}) if self._rest else {}
        if clashes := further.keys() & self._named.keys():
            raise TypeError(f"the keyword argument {min(clashes)!r} has the name of a positional parameter")
        return values | further

    def unbind(self, values: Values) -> inspect.BoundArguments:
        """Returns the call that `values` stands for."""
        bound = self._signature.bind_partial()
        bound.arguments.update((name, values[name]) for name in self._named if name in values)
        if self._rest:
            bound.arguments[self._rest] = {name: value for name, value in values.items() if name not in self._named}
        if any(self._named[name].kind in _BY_POSITION for name in values if name in self._named):
            # An earlier argument may have been left out.
            bound.apply_defaults()
        return bound

    def encode(self, data: Values) -> bytes:
        codec = self._codec_for(data)
        try:
            if not (payload := self._plain_calls.encode(data)):
                payload = codec.encode(data)
                if not self._rest:
                    self._plain_calls.note(data, self._hints)
            return payload
        except (TypeError, ValueError) as error:
            kind = TypeError if isinstance(error, TypeError) else ValueError
            raise kind(f"the task {self._task} cannot be sent: {error}") from error

    def decode(self, payload: bytes, unset: Callable[[], str | None] = lambda: None) -> Values:
        # A schedule needs no payload.
        payload = payload or b"{}"
        if not isinstance(fields := json.loads(payload), dict):
            raise ValueError(f"the payload must be a JSON object of arguments, not {type(fields).__name__}")
        return self._codec_for(fields).decode(payload, unset)

    def unset_header(self, data: Values, payload: bytes) -> str | None:
        return self._codec_for(data).unset_header(data, payload)

    @cached_property
    def _hints(self) -> dict[str, Any]:
        """The types of the parameters. The return type is not looked up, so it need not exist at run time."""
        parameters = self._signature.parameters.values()
        given = {one.name: one.annotation for one in parameters if one.annotation is not one.empty}
        names = getattr(inspect.unwrap(self._function), "__globals__", {})
        try:
            return typing.get_type_hints(SimpleNamespace(__annotations__=given), names)
        except NameError as error:
            need = f"the task {self._task} needs its parameters' types at run time"
            raise NameError(f"{error}; {need}, so import them outside `if TYPE_CHECKING`") from None

    @cached_property
    def _unsendable(self) -> dict[str, str]:
        """The problem of each parameter whose type no payload can hold. Raises for one that has no default."""
        problems = {}
        for name, hint in self._hints.items():
            try:
                Reader(hint)
            except TypeError as error:
                problems[name] = f"the parameter {name!r} of the task {self._task} cannot be sent: {error}"
                if self._signature.parameters[name].default is Parameter.empty:
                    raise TypeError(problems[name]) from None
        return problems

    def _codec_for(self, values: Values) -> Codec[Values]:
        further = frozenset(values.keys() - self._named.keys())
        if further and not self._rest:
            # Running without it could be harmful, as with `dry_run=True`.
            raise ValueError(f"the function has no parameter {min(further)!r}")
        if passed := values.keys() & self._unsendable.keys():
            raise ValueError(f"{self._unsendable[min(passed)]}, or leave the argument out")
        return self._codec_with(further)

    def _build_codec(self, further: frozenset[str]) -> Codec[Values]:
        # The type checker cannot follow a type that is built at run time.
        forms: Any = SimpleNamespace(tuple=tuple, optional=typing.NotRequired, record=typing.TypedDict)
        unsendable = self._unsendable
        fields = dict.fromkeys(further, self._hints.get(self._rest or "", Any))
        for name, parameter in self._named.items():
            if name in unsendable:
                continue
            hint = self._hints.get(name, Any)
            if parameter.kind is Parameter.VAR_POSITIONAL:
                fields[name] = forms.optional[forms.tuple[hint, ...]]
            else:
                fields[name] = hint if parameter.default is Parameter.empty else forms.optional[hint]
        return Codec(forms.record("Arguments", fields))


class UntypedArguments(Arguments):
    """Ignores the annotations, and carries plain JSON."""

    @cached_property
    def _hints(self) -> dict[str, Any]:
        return {}


_BY_POSITION = (Parameter.POSITIONAL_ONLY, Parameter.VAR_POSITIONAL)
