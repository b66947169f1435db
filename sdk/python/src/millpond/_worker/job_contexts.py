"""Gives each job its own context variables, which start with the values that the application has set up.

A copy of a context shares its objects. So each job gets deep copies of the import's objects, as they are at its start.
One job's rollback or change then reaches no other, but a token that a thread renews reaches every later job. Nothing is
copied that may own a resource, such as a connection.
"""

import contextvars
import copy
import decimal
import gc
import inspect
import logging
import random
import sys
import types
from collections.abc import Callable, Iterable, Iterator
from contextvars import Context, ContextVar
from datetime import date, time, timedelta, tzinfo
from enum import Enum
from pathlib import PurePath
from typing import Any, NamedTuple
from uuid import UUID

from .._errors import Error
from .._http import log

_UNSHARED = ("asgiref.local", "flask.app_ctx", "flask.request_ctx")
# These tools give each job its own scope.
_SELF_ISOLATING = ("sentry_sdk", "opentelemetry")
# Copies of their generators and counters would give every job the same numbers.
_SEQUENCES = ("itertools", "numpy.random")
_SCALARS = (str, bytes, int, float, complex, types.NoneType, types.EllipsisType, decimal.Decimal, UUID)
_CODE = (type, types.ModuleType, types.FunctionType, types.BuiltinFunctionType, logging.Logger)
_CONSTANTS = (*_SCALARS, *_CODE, Enum, PurePath, date, time, timedelta, tzinfo, random.Random)
_COPY_BYTES_MAX = 1 << 20
"""Each job pays for the copy."""
_COPY_TRIES = 3
"""A copy fails if a thread resizes a container meanwhile."""
_TOO_LARGE = "is too large to copy for each job"
_REMEDY = "set it in each job, or in an async on_startup hook if jobs may share it"


class _TooLargeError(ValueError):
    """The value owns no resource, so jobs can share it."""


class _Snapshot(NamedTuple):
    value: Any
    constants: dict[int, Any]
    """The parts of the value that keep their identity, in the form of `deepcopy`'s memo."""


def context_for_threads() -> Context:
    """Returns the current variables, without Django's and Flask's, whose connections threads must not share."""
    return _context_of(one for one in contextvars.copy_context().items() if one[0].name not in _UNSHARED)


def warnings_of_sharing(runs_jobs_at_once: Callable[[], bool]) -> Iterator[str]:
    """Names the current values that jobs will share although they may be connections. It is for `App.work`."""
    for variable, value in context_for_threads().items():
        try:
            _take_snapshot(value, {})
        except ValueError as problem:
            yield _warning_of_sharing(variable, value, problem, runs_jobs_at_once)


class JobContexts:
    """Starts from the current context. Any thread may call `new`."""

    def __init__(self, imported: Context | None = None, runs_jobs_at_once: Callable[[], bool] = lambda: True) -> None:
        """Keeps jobs from sharing the values in `imported`. Others, such as a startup hook's pool, are for sharing."""
        self.warnings: list[str] = []
        self._snapshots: dict[ContextVar[Any], _Snapshot] = {}
        """The last copy of each value that has succeeded."""
        self._outdated: set[ContextVar[Any]] = set()
        common = dict(contextvars.copy_context())
        for variable, value in (imported or Context()).items():
            if common.get(variable) is not value or _is_constant(value) or type(value) is decimal.Context:
                continue
            try:
                self._snapshots[variable] = _take_snapshot(value, {})
            except ValueError as problem:
                if _has_empty_default(variable) and not isinstance(problem, _TooLargeError):
                    del common[variable]
                    warning = f"{_describe(variable, value, problem)}, so each job starts with its default; {_REMEDY}"
                else:
                    warning = _warning_of_sharing(variable, value, problem, runs_jobs_at_once)
                self.warnings.append(warning)
        self._common = _context_of(common.items())

    def new(self) -> Context:
        context = self._common.copy()
        # With one memo for all variables, an object that two of them contain stays one object.
        snapshot_memo: dict[int, Any] = {}
        job_memo: dict[int, Any] = {}
        for variable, value in self._common.items():
            if variable in self._snapshots:
                snapshot = self._renew(variable, snapshot_memo)
                job_memo.update(snapshot.constants)
                context.run(variable.set, copy.deepcopy(snapshot.value, job_memo))
            elif type(value) is decimal.Context:
                context.run(variable.set, value.copy())
        return context

    def _renew(self, variable: ContextVar[Any], memo: dict[int, Any]) -> _Snapshot:
        """Returns a snapshot of the present value, or the last one if the value cannot be copied now."""
        value = self._common[variable]
        finished = len(memo)
        for _ in range(_COPY_TRIES):
            try:
                snapshot = self._snapshots[variable] = _take_snapshot(value, memo, stops_at_limit=True)
                return snapshot
            except ValueError as problem:
                description = _describe(variable, value, problem)
                # The newer entries are the unfinished parts of that copy.
                while len(memo) > finished:
                    memo.popitem()
        if variable not in self._outdated:
            self._outdated.add(variable)
            log.warning("%s now, so jobs get its last copy meanwhile; %s", description, _REMEDY)
        return self._snapshots[variable]


def _take_snapshot(value: object, memo: dict[int, Any], *, stops_at_limit: bool = False) -> _Snapshot:
    """Makes a deep copy, or raises `ValueError`. Only the whole of a large value tells whether it owns a resource."""
    constants: dict[int, Any] = {}
    # A trial would be too late for an object with a finalizer, because that of its copy could close the original.
    pending = [value]
    seen = set[int]()
    size = 0
    while pending:
        if id(part := pending.pop()) in seen or type(part) in _SCALARS:
            continue
        seen.add(id(part))
        if _is_constant(part):
            constants[id(part)] = part
        elif hasattr(type(part), "__del__"):
            raise ValueError("cannot be copied")
        else:
            size += sys.getsizeof(part, 0)
            if stops_at_limit and size > _COPY_BYTES_MAX:
                raise ValueError(_TOO_LARGE)
            pending += gc.get_referents(part)
    memo.update(constants)
    try:
        copied = copy.deepcopy(value, memo)
    except Exception as error:
        raise ValueError("cannot be copied") from error
    if size > _COPY_BYTES_MAX:
        raise _TooLargeError(_TOO_LARGE)
    return _Snapshot(copied, constants)


def _warning_of_sharing(
    variable: ContextVar[Any], value: object, problem: Exception, runs_jobs_at_once: Callable[[], bool]
) -> str:
    """Raises `Error` instead if jobs could end each other's transactions."""
    members = {name for name in ("commit", "rollback", "session_factory") if inspect.getattr_static(value, name, None)}
    # With the third it is SQLAlchemy's `scoped_session`, which has a session for each thread or task.
    if members == {"commit", "rollback"} and runs_jobs_at_once():
        raise Error(
            f"{_describe(variable, value, problem)}, so one job's rollback would undo another's writes; open the "
            "connection in each job, or run one job at a time in each process"
        )
    return f"{_describe(variable, value, problem)}, so jobs that run at once share it; {_REMEDY}"


def _describe(variable: ContextVar[Any], value: object, problem: Exception) -> str:
    return f"the context variable {variable.name!r} holds a {type(value).__name__} that {problem}"


def _is_constant(value: object) -> bool:
    """A bare `object` is a sentinel, and a capsule holds settings such as NumPy's."""
    if type(value) is types.MappingProxyType:
        # A thread may resize the mapping behind it meanwhile.
        return all(type(one) is not types.MappingProxyType and _is_constant(one) for one in list(value.values()))
    kind = type(value)
    is_opaque = kind is object or kind.__name__ == "PyCapsule"
    module = str(kind.__module__)
    is_shareable = module.partition(".")[0] in _SELF_ISOLATING or module.startswith(_SEQUENCES)
    return is_opaque or is_shareable or issubclass(kind, _CONSTANTS)


def _has_empty_default(variable: ContextVar[Any]) -> bool:
    """Such a default means "not made yet". Any other is a real value, which must not replace the import's."""
    try:
        default = Context().run(variable.get)
    except LookupError:
        return False
    return type(default) is object or (type(default) in (*_SCALARS, bool, tuple, list, dict, set) and not default)


def _context_of(values: Iterable[tuple[ContextVar[Any], Any]]) -> Context:
    context = Context()
    for variable, value in values:
        context.run(variable.set, value)
    return context
