"""Converts between the calls of a function and payloads, which are JSON objects with a field for each argument.

Only the arguments that a call gives are sent, so the worker's defaults apply. The items of `*args` form a list under
that parameter's name, and those of `**kwargs` are further fields. A header names the arguments that were given by
keyword, because a decorator can tell the difference.
"""

import dataclasses
import inspect
import json
import typing
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, lru_cache
from inspect import Parameter
from types import SimpleNamespace
from typing import Any, NamedTuple, TypeAlias

from .._codec import Codec, Reader, describe_defaults, typed_values
from .._messages import DEFAULTS_HEADER, KEYWORDS_HEADER, OPTIONAL_HEADER, Content, KeywordCall
from .._signatures import annotated_signature, unevaluated_signature
from .plain_calls import PlainCalls

Values: TypeAlias = dict[str, Any]
"""The arguments of one call, by name."""

_CODECS_MAX = 64
_ANY_ARGUMENTS = [Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD]


class Call(NamedTuple):
    args: tuple[Any, ...]
    kwargs: Values


class Arguments(Codec[Values]):
    """The codec of a function's arguments. Each arrives equal, or encoding it raises."""

    def __init__(self, function: Callable[..., Any], task: str | None = None, *, is_remote: bool = False) -> None:
        self._function = function
        self._task = task or getattr(function, "__name__", "")
        self._signature = unevaluated_signature(function)
        # A worker in another language may not know the payload that carries types.
        self._carries_types = not is_remote
        parameters = self._signature.parameters.values()
        self._named = {one.name: one for one in parameters if one.kind is not one.VAR_KEYWORD}
        self._names_by_count: dict[int, tuple[str, ...]] = {}
        """The names that earlier calls without keywords have bound, because `Signature.bind` is slow."""
        self._plain_sends = PlainCalls()
        self._plain_jobs = PlainCalls()
        self._rest = next((one.name for one in parameters if one.kind is one.VAR_KEYWORD), None)
        self._codec_with = lru_cache(_CODECS_MAX)(self._build_codec)
        self._positional = [one for one in parameters if one.kind <= one.POSITIONAL_OR_KEYWORD]
        self._variadic = next((one.name for one in parameters if one.kind is one.VAR_POSITIONAL), "")
        self._check_plain_classes()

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
        if not (keywords := [one.name for one in self._positional if one.name in kwargs]):
            return values | further
        call = KeywordCall(values | further)
        call.keywords = ",".join(keywords)
        return call

    def unbind(self, values: Values, message: Content | None = None) -> Call:
        """Returns the call that `values` stands for, in the shape that the sender of `message` gave it."""
        headers = message._all_headers() if message else {}
        keywords = headers.get(KEYWORDS_HEADER, "").split(",")
        if "mp-schedule" in headers and KEYWORDS_HEADER not in headers:
            # A schedule has no shape, so it gets the usual one.
            keywords = [one.name for one in self._positional if one.default is not one.empty]
        call = self._shaped(values, keywords)
        if call.kwargs and self._wrapper_signature:
            try:
                self._wrapper_signature.bind(*call.args, **call.kwargs)
            except TypeError:
                # A wrapper that takes only `*args` has always got them by position.
                return self._shaped(values, ())
        return call

    def check_types(self) -> None:
        """Evaluates the annotations, and raises whatever every send and job would raise because of them."""
        self._codec_with(frozenset())

    def encode(self, data: Values) -> bytes:
        codec = self._codec_for(data)
        try:
            if not (payload := self._plain_sends.encode(data)):
                payload = codec.encode(data)
                if not self._rest:
                    self._plain_sends.note(data, self._hints)
            return payload
        except (TypeError, ValueError) as error:
            kind = TypeError if isinstance(error, TypeError) else ValueError
            raise kind(f"the task {self._task} cannot be sent: {error}") from error

    def decode(self, payload: bytes, unset: Callable[[], str | None] = lambda: None) -> Values:
        # A schedule needs no payload.
        payload = payload or b"{}"
        if not isinstance(fields := typed_values.load(payload), dict):
            raise ValueError(f"the payload must be a JSON object of arguments, not {type(fields).__name__}")
        if self._plain_jobs.knows(fields):
            return fields
        data = self._codec_for(fields).decode(payload, unset)
        if not self._rest and list(data) == list(fields):
            self._plain_jobs.note(fields, self._hints)
        return data

    @cached_property
    def has_records(self) -> bool:
        """Whether any parameter's type has a dataclass, a `TypedDict` or a Pydantic model."""
        return any(Reader(hint).has_records for name, hint in self._hints.items() if name not in self._unsendable)

    def without_unused(self, message: Content) -> bytes | None:
        """Returns the payload without the unknown arguments that a Rust sender has left `None`, if it has any."""
        names = set(message._all_headers().get(OPTIONAL_HEADER, "").split(",")) - {"", *self._named}
        if not names or not isinstance(fields := json.loads(message.payload), dict):
            return None
        used = {name: value for name, value in fields.items() if value is not None or name not in names}
        return json.dumps(used).encode() if len(used) < len(fields) else None

    def headers(self, data: Values, payload: bytes) -> dict[str, str]:
        defaults = describe_defaults(data, payload) if self.has_records else None
        return self._codec_for(data).headers(data, payload) | ({DEFAULTS_HEADER: defaults} if defaults else {})

    def _shaped(self, values: Values, keywords: Collection[str]) -> Call:
        kwargs = dict(values)
        args = []
        further = kwargs.pop(self._variadic, ()) if self._variadic else ()
        for one in self._positional:
            is_by_keyword = one.name in keywords and one.kind is not one.POSITIONAL_ONLY
            if (is_by_keyword or one.name not in kwargs) and not further and not self._needs_position(kwargs):
                break
            args.append(kwargs.pop(one.name, one.default))
        return Call((*args, *further), kwargs)

    def _needs_position(self, names: Collection[str]) -> bool:
        return any(one.kind is one.POSITIONAL_ONLY and one.name in names for one in self._positional)

    @cached_property
    def _wrapper_signature(self) -> inspect.Signature | None:
        """That of the outermost decorator that does not take just any arguments."""
        layer: Any = self._function
        while hasattr(layer, "__wrapped__"):
            # A wrapper that is written in C may have no signature.
            with suppress(ValueError):
                signature = unevaluated_signature(layer, follow_wrapped=False)
                if [one.kind for one in signature.parameters.values()] != _ANY_ARGUMENTS:
                    return signature
            layer = layer.__wrapped__
        return None

    def _check_plain_classes(self) -> None:
        """Raises early for a class that cannot be sent. Other types may name what an import has yet to define."""
        for name, one in self._signature.parameters.items():
            kind = one.annotation
            is_class = isinstance(kind, type) and kind is not one.empty
            if is_class and not dataclasses.is_dataclass(kind) and not issubclass(kind, dict | tuple):
                self._problem_of(name, kind)

    @cached_property
    def _hints(self) -> dict[str, Any]:
        """The types of the parameters. The return type is not looked up, so it need not exist at run time."""
        parameters = annotated_signature(self._function).parameters.values()
        given = {one.name: one.annotation for one in parameters if one.annotation is not one.empty}
        names = getattr(inspect.unwrap(self._function), "__globals__", {})
        try:
            return typing.get_type_hints(SimpleNamespace(__annotations__=given), names)
        except NameError as error:
            need = f"the task {self._task} needs its parameters' types at run time"
            raise NameError(f"{error}; {need}, so import them outside `if TYPE_CHECKING`") from None

    @cached_property
    def _unsendable(self) -> dict[str, str]:
        return {name: problem for name, hint in self._hints.items() if (problem := self._problem_of(name, hint))}

    def _problem_of(self, name: str, hint: Any) -> str | None:
        """Returns why no payload can hold a parameter's type. Raises instead for one that has no default."""
        try:
            Reader(hint)
        except TypeError as error:
            problem = f"the parameter {name!r} of the task {self._task} cannot be sent: {error}"
            if self._signature.parameters[name].default is Parameter.empty:
                raise TypeError(problem) from None
            return problem
        return None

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
        return Codec(forms.record("Arguments", fields), carries_types=self._carries_types, is_job=self.has_records)


class UntypedArguments(Arguments):
    """Ignores the annotations, and carries plain JSON."""

    @cached_property
    def _hints(self) -> dict[str, Any]:
        return {}

    def _check_plain_classes(self) -> None:
        pass
