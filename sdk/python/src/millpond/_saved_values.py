"""The steps and the saved values of one run of a job.

A value is always returned as decoded from its stored form, so a run that skips a step gets what the first run got.
A value that was not saved is noted here. That decides the run, whatever the handler catches.
"""

import asyncio
import inspect
import json
import re
import threading
from collections import deque
from collections.abc import Callable, Hashable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import lru_cache, partial
from typing import Any, Literal, NamedTuple, Protocol, TypedDict

from ._codec import Codec, Writer, to_json, typed_values
from ._errors import Error
from ._messages import Fields
from ._outcomes import Reject
from ._reports import checked
from ._signal import Signal
from ._signatures import return_type

_NAME_BYTES_MAX = 200
_VALUE_BYTES_MAX = 64 << 10
_NAMES_MAX, _TOTAL_BYTES_MAX = 1_000, 1 << 20
_FAILURES_MAX = 64
_CAUSES_MAX = 1_000
_CODECS_MAX = 256
_SURROGATE = re.compile(r"[\ud800-\udfff]")
_WORDS_OF_MESSAGES = re.compile(r"^this message would not arrive as it was sent: data\.|; Any, or no type, .*")

_running_step: ContextVar[tuple["SavedValues", str] | None] = ContextVar("millpond_step", default=None)


class Refusal(NamedTuple):
    """Why a value was not saved."""

    effect: Literal["lease_lost", "fails_attempt", "fails_job"]
    reason: str = ""


class Store(Protocol):
    """Keeps the values of one job."""

    def save(self, entry: Fields) -> Future[Refusal | None]:
        """Ends the future when the value is durable or refused, or when the job is signalled."""

    def note_step(self, name: str | None) -> None:
        """Learns which step is running, for the error of a timeout."""


class ImmediateStore:
    """A store for tests, whose function returns when it has saved."""

    def __init__(self, save: Callable[[Fields], Refusal | None]) -> None:
        self._save = save

    def save(self, entry: Fields) -> Future[Refusal | None]:
        future = Future[Refusal | None]()
        future.set_result(self._save(entry))
        return future

    def note_step(self, name: str | None) -> None:
        """Does nothing, because a test has no processing timeout."""


class Interrupted(asyncio.CancelledError):
    """Leaves a handler whose job is signalled. It is no `Exception`, so that a broad `except` lets it pass."""


class SavedValues:
    """Any of the job's threads and tasks may use it."""

    def __init__(self, entries: list[Fields], store: Store | None, signal: Signal) -> None:
        self._texts = {entry["name"]: to_json(entry["value"]) for entry in entries}
        self._store = store
        self._signal = signal
        self._lock = threading.Lock()
        self._steps: set[str] = set()
        """The steps that this run has finished, skipped or is in."""
        self._plain: set[str] = set()
        """The names that this run has given to `save`."""
        self._running: list[str] = []
        self._calls: dict[Future[None], asyncio.Task[Any] | None] = {}
        """The end of each call of a step, including its save, and the task of an async one."""
        self._is_ending = False
        self._failures: deque[tuple[BaseException, str]] = deque(maxlen=_FAILURES_MAX)
        self.refusal: Exception | None = None
        """The error of the first value that was not saved. No further step or save starts after it."""

    def step(self, name: str, function: Callable[[], Any], kind: object) -> Any:
        with self._call(None), self._claim(name, function, kind) as codec:
            if name not in self._texts:
                with self._inside(name):
                    value = function()
                if inspect.isawaitable(value):
                    if inspect.iscoroutine(value):
                        value.close()
                    raise TypeError(f'the function of step "{name}" is async; await job.astep(...) instead')
                entry = self._entry(name, value, codec, is_step=True)
                self._conclude(entry, self._checked_store().save(entry).result())
            return self._decoded(name, codec)

    async def astep(self, name: str, function: Callable[[], Any], kind: object) -> Any:
        with self._call(asyncio.current_task()), self._claim(name, function, kind) as codec:
            if name not in self._texts:
                with self._inside(name):
                    if inspect.isawaitable(value := function()):
                        value = await value
                entry = self._entry(name, value, codec, is_step=True)
                self._conclude(entry, await asyncio.wrap_future(self._checked_store().save(entry)))
            return self._decoded(name, codec)

    def save(self, name: str, value: object, kind: object) -> None:
        entry = self._plain_entry(name, value, kind)
        self._conclude(entry, self._checked_store().save(entry).result())

    async def asave(self, name: str, value: object, kind: object) -> None:
        entry = self._plain_entry(name, value, kind)
        self._conclude(entry, await asyncio.wrap_future(self._checked_store().save(entry)))

    def saved(self, name: str, default: object, kind: object) -> Any:
        _check_name(name)
        codec = _codec_of(kind)
        return self._decoded(name, codec) if name in self._texts else default

    async def finish_steps(self) -> None:
        """Waits for the steps that a failed handler has left running, so that they do not overlap the job's next run.

        No further step starts, except inside one of those. If the job is stopped, they are cancelled first.
        """
        with self._lock:
            self._is_ending = True
        if not self._signal.is_set() and not ((task := asyncio.current_task()) and task.cancelling()):
            try:
                await self._wait_for_calls()
            except asyncio.CancelledError:
                await self._cancel_calls()
                raise
        await self._cancel_calls()

    def close(self) -> None:
        """Refuses further saves, such as those of a thread that has outlived the handler."""
        self._store = None

    def enclosing_step(self) -> str | None:
        """Returns the step of this job that the caller is in."""
        step = _running_step.get()
        return step[1] if step and step[0] is self else None

    def step_of(self, error: BaseException) -> str | None:
        """Returns the innermost step that `error` has left, or else one of its causes or members."""
        pending, failures = deque([error]), list(self._failures)
        for _ in range(_CAUSES_MAX):
            if not pending:
                break
            one = pending.popleft()
            if name := next((name for failure, name in failures if failure is one), None):
                return name
            pending.extend(one.exceptions if isinstance(one, BaseExceptionGroup) else ())
            pending.extend([one.__cause__] if one.__cause__ is not None else ())
        return None

    async def _wait_for_calls(self) -> None:
        while ends := self._calls.copy():
            await asyncio.wait([asyncio.wrap_future(end) for end in ends])

    async def _cancel_calls(self) -> None:
        for task in set(self._calls.copy().values()):
            # A second cancellation would cut its cleanup short.
            if task and not task.cancelling():
                task.get_loop().call_soon_threadsafe(task.cancel)
        await self._wait_for_calls()

    @contextmanager
    def _call(self, task: asyncio.Task[Any] | None) -> Iterator[None]:
        end = Future[None]()
        with self._lock:
            if self._is_ending and not self.enclosing_step():
                self._stop_if_signalled()
                raise Error("the job's handler has failed, so no further step starts in this run")
            self._calls[end] = task
        try:
            yield
        finally:
            del self._calls[end]
            end.set_result(None)

    @contextmanager
    def _claim(self, name: str, function: object, kind: object) -> Iterator[Codec[Fields]]:
        """Makes every check that is possible before the step has any effect. A step that fails may be called again."""
        _check_name(name)
        if not callable(function):
            raise TypeError(f'step "{name}" takes a function, as in lambda: ocr(file), not {type(function).__name__}')
        codec = _codec_of_result(function) if kind is None else _codec_of(kind)
        self._checked_store()
        self._stop_if_signalled()
        self._stop_if_refused()
        with self._lock:
            if name in self._steps or name in self._plain:
                raise _repeated(name)
            self._check_room(name, 0)
            self._steps.add(name)
        try:
            yield codec
        except BaseException:
            self._steps.discard(name)
            raise

    @contextmanager
    def _inside(self, name: str) -> Iterator[None]:
        store, outer = self._checked_store(), _running_step.get()
        with self._lock:
            self._running.append(name)
            store.note_step(name)
        _running_step.set((self, name))
        try:
            yield
        except BaseException as error:
            self._failures.append((error, name))
            raise
        finally:
            _running_step.set(outer)
            with self._lock:
                self._running.remove(name)
                store.note_step(self._running[-1] if self._running else None)

    def _plain_entry(self, name: str, value: object, kind: object) -> Fields:
        _check_name(name)
        self._stop_if_refused()
        with self._lock:
            if name in self._steps:
                raise _repeated(name)
            self._plain.add(name)
        return self._entry(name, value, _codec_of(kind), is_step=False)

    def _entry(self, name: str, value: object, codec: Codec[Fields], *, is_step: bool) -> Fields:
        try:
            plain = _well_formed(typed_values.field_of(codec.encode({"value": value}), "value"))
        except (TypeError, ValueError) as error:
            remedy = "if its type has a JSON form, state that with type=" + (" or a return annotation" * is_step)
            raise self._unsaveable(name, f"{_WORDS_OF_MESSAGES.sub('', str(error))}; {remedy}") from error
        try:
            checked(plain, _VALUE_BYTES_MAX)
        except ValueError as error:
            raise self._unsaveable(name, f"{error}; store it elsewhere, and save its key") from error
        with self._lock:
            self._check_room(name, len(to_json(plain)))
        return {"name": name, "value": plain, "step": is_step}

    def _check_room(self, name: str, size: int) -> None:
        if name not in self._texts and len(self._texts) >= _NAMES_MAX:
            raise self._unsaveable(name, f"a job may have {_NAMES_MAX:,} names; in a long loop, save a cursor instead")
        if (total := sum(map(len, self._texts.values())) - len(self._texts.get(name, b"")) + size) > _TOTAL_BYTES_MAX:
            problem = f"the job's values would have {total} bytes, but the limit is {_TOTAL_BYTES_MAX}"
            raise self._unsaveable(name, problem)

    def _conclude(self, entry: Fields, refusal: Refusal | None) -> None:
        if refusal and refusal.effect == "lease_lost":
            self._signal.set("lease_lost")
        self._stop_if_signalled()
        if refusal and refusal.effect == "fails_job":
            raise self._unsaveable(entry["name"], refusal.reason)
        if refusal:
            raise self._noted(Error(f'the value of "{entry["name"]}" was not saved: {refusal.reason}'))
        with self._lock:
            self._texts[entry["name"]] = to_json(entry["value"])

    def _decoded(self, name: str, codec: Codec[Fields]) -> Any:
        try:
            return codec.decode(typed_values.with_field("value", json.loads(self._texts[name])))["value"]
        except (TypeError, ValueError) as error:
            remedy = "accept the old form too, or use a new name"
            raise Error(f'the saved value of "{name}" does not have its type: {error}; {remedy}') from error

    def _unsaveable(self, name: str, problem: str) -> Exception:
        return self._noted(Reject(f'the value of "{name}" cannot be saved: {problem}'))

    def _noted(self, refusal: Exception) -> Exception:
        self.refusal = self.refusal or refusal
        return refusal

    def _stop_if_refused(self) -> None:
        if self.refusal:
            raise self.refusal

    def _stop_if_signalled(self) -> None:
        if reason := self._signal.reason:
            raise Interrupted(reason)

    def _checked_store(self) -> Store:
        if self._store is None:
            raise Error("only a task or a handler of Millpond's own can save values, and only until it has ended")
        return self._store


def example_entries(values: Mapping[str, object]) -> list[Fields]:
    """Returns `values` as a take brings them. One that needs its type has the form in which that type stores it."""
    entries = []
    for name, value in values.items():
        try:
            plain = typed_values.field_of(_codec_of(None).encode({"value": value}), "value")
        except (TypeError, ValueError):
            plain = json.loads(Writer().write(value))
        entries.append({"name": name, "value": plain})
    return entries


def _codec_of_result(function: Callable[..., Any]) -> Codec[Fields]:
    while isinstance(function, partial):
        function = function.func
    # A builtin may have no signature, and the type may exist only for the type checker, or have no JSON form.
    with suppress(NameError, TypeError, ValueError):
        return _codec_of(return_type(function))
    return _codec_of(None)


def _codec_of(kind: object) -> Codec[Fields]:
    # Unions with the same members are equal in any order, but decode by their order.
    return _cached_codec(kind, repr(kind)) if isinstance(kind, Hashable) else _build_codec(kind)


@lru_cache(_CODECS_MAX)
def _cached_codec(kind: object, _text: str) -> Codec[Fields]:
    return _build_codec(kind)


def _build_codec(kind: object) -> Codec[Fields]:
    # The type checker cannot follow a type that is built at run time.
    record: Any = TypedDict
    return Codec(record("Saved", {"value": Any if kind is None else kind}), carries_types=True)


def _well_formed(plain: Any) -> Any:
    """Replaces each lone surrogate, as the broker would."""
    text, count = _SURROGATE.subn("\ufffd", json.dumps(plain, ensure_ascii=False))
    return json.loads(text) if count else plain


def _check_name(name: object) -> None:
    if not isinstance(name, str) or not 1 <= len(name.encode()) <= _NAME_BYTES_MAX:
        raise ValueError(
            f"the name of a step or a value must be text of 1 to {_NAME_BYTES_MAX} bytes, not {name!r:.300}"
        )


def _repeated(name: str) -> Error:
    remedy = 'give each step its own name, in a loop for example f"resize {photo}"'
    return Error(f'this run has already used the name "{name}", so a retry would skip work; {remedy}')
