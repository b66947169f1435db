"""The steps and the saved values of one run of a job.

A value is always returned as decoded from its stored form, so a run that skips a step gets what the first run got.
A value that was not saved is noted here. That decides the run, whatever the handler catches.
A save that was stored returns normally, and none begins once the job has been signalled.
"""

import asyncio
import inspect
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Literal, NamedTuple, Protocol

from ._codec import Codec, to_json
from ._errors import Error
from ._hosts import is_in_transaction
from ._limits import VALUE_BYTES_MAX, VALUE_NAMES_MAX, VALUES_BYTES_MAX
from ._messages import SENDS_PREFIX, Fields
from ._outcomes import Reject
from ._pending_sends import OUTSIDE_STEPS, PendingSends, Scope, StepCall
from ._reports import checked
from ._signal import Signal
from ._uncommitted import recording_writes
from ._value_forms import ValueForms, codec_of, codec_of_result

_NAME_BYTES_MAX = 200
_FAILURES_MAX = 64
_CAUSES_MAX = 1_000
_UNCOMMITTED = (
    "the step has left its SQLAlchemy writes uncommitted, so a retry would skip them after a rollback; "
    "commit inside the step. A retry of this job runs the step again"
)

_running_step: ContextVar[tuple["SavedValues", StepCall] | None] = ContextVar("millpond_step", default=None)


class Refusal(NamedTuple):
    """Why a value was not saved."""

    effect: Literal["lease_lost", "fails_attempt", "fails_job"]
    reason: str = ""


class Store(Protocol):
    """Keeps the values of one job."""

    def save(self, entries: list[Fields]) -> Future[Refusal | None]:
        """Stores all entries or none. Saves that have several take effect in the order of their calls."""

    def note_step(self, name: str | None) -> None:
        """Learns which step is running, for the error of a timeout."""


class ImmediateStore:
    """A store for tests, whose function returns when it has saved."""

    def __init__(self, save: Callable[[list[Fields]], Refusal | None]) -> None:
        self._save = save

    def save(self, entries: list[Fields]) -> Future[Refusal | None]:
        future = Future[Refusal | None]()
        future.set_result(self._save(entries))
        return future

    def note_step(self, name: str | None) -> None:
        """Does nothing, because a test has no processing timeout."""


class Interrupted(asyncio.CancelledError):
    """Leaves a handler whose job is signalled. It is no `Exception`, so that a broad `except` lets it pass."""


class SavedValues:
    """Any of the job's threads and tasks may use it."""

    def __init__(
        self,
        entries: list[Fields],
        store: Store | None,
        signal: Signal,
        sends: PendingSends,
        forms: ValueForms,
        has_job_context: Callable[[], bool],
    ) -> None:
        self._texts = {
            one["name"]: to_json(one["value"]) for one in entries if not one["name"].startswith(SENDS_PREFIX)
        }
        self._sizes = {name: len(text) for name, text in self._texts.items()}
        """Includes the values that are being saved."""
        self._sends = sends
        self._forms = forms
        self._store = store
        self._signal = signal
        self._has_job_context = has_job_context
        self._lock = threading.Lock()
        self._steps: set[str] = set()
        """The steps that this run has finished, skipped or is in."""
        self._plain: set[str] = set()
        """The names that this run has given to `save`."""
        self._running: list[StepCall] = []
        self._calls: dict[Future[None], asyncio.Task[Any] | None] = {}
        """The end of each call of a step, including its save, and the task of an async one."""
        self._is_ending = False
        self._failures: deque[tuple[BaseException, str]] = deque(maxlen=_FAILURES_MAX)
        self.refusal: Exception | None = None
        """The error of the first value that was not saved. No further step or save starts after it."""

    def step(self, name: str, function: Callable[[], Any], kind: object) -> Any:
        with self._call(None), self._claim(name, function, kind) as (codec, step):
            if step:
                with self._inside(step):
                    value = function()
                if inspect.isawaitable(value):
                    if inspect.iscoroutine(value):
                        value.close()
                    raise TypeError(f'the function of step "{name}" is async; await job.astep(...) instead')
                self._store_sync(self._entry(name, value, codec, is_step=True), step)
            return self._decoded(name, codec)

    async def astep(self, name: str, function: Callable[[], Any], kind: object) -> Any:
        with self._call(asyncio.current_task()), self._claim(name, function, kind) as (codec, step):
            if step:
                with self._inside(step):
                    if inspect.isawaitable(value := function()):
                        value = await value
                await self._store_async(self._entry(name, value, codec, is_step=True), step)
            return self._decoded(name, codec)

    def save(self, name: str, value: object, kind: object) -> None:
        self._store_sync(self._plain_entry(name, value, kind))

    async def asave(self, name: str, value: object, kind: object) -> None:
        await self._store_async(self._plain_entry(name, value, kind))

    def saved(self, name: str, default: object, kind: object) -> Any:
        _check_name(name)
        codec = codec_of(kind)
        self._sends.note_read(name, self.scope())
        if name not in self._texts:
            return default
        return self._decoded(name, codec)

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

    def scope(self) -> Scope:
        """Returns the steps that the caller works for. A pool's thread lacks the context that would tell."""
        if step := self._enclosing_step():
            return Scope(step)
        return OUTSIDE_STEPS if self._has_job_context() else Scope(beside=tuple(self._running))

    def step_of(self, error: BaseException) -> str | None:
        """Returns the innermost step that `error` has left, or else one of its causes or members."""
        pending = deque([error])
        failures = list(self._failures)
        for _ in range(_CAUSES_MAX):
            if not pending:
                break
            one = pending.popleft()
            if name := next((name for failure, name in failures if failure is one), None):
                return name
            pending.extend(one.exceptions if isinstance(one, BaseExceptionGroup) else ())
            pending.extend([one.__cause__] if one.__cause__ is not None else ())
        return None

    def _enclosing_step(self) -> StepCall | None:
        step = _running_step.get()
        return step[1] if step and step[0] is self else None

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
            if self._is_ending and not self._enclosing_step():
                self._stop_if_signalled()
                raise Error("the job's handler has failed, so no further step starts in this run")
            self._calls[end] = task
        try:
            yield
        finally:
            del self._calls[end]
            end.set_result(None)

    @contextmanager
    def _claim(self, name: str, function: object, kind: object) -> Iterator[tuple[Codec[Fields], StepCall | None]]:
        """Makes every check that is possible before the step has any effect. A step that fails may be called again.

        It yields no call if the step is skipped.
        """
        _check_name(name)
        _check_no_transaction(name)
        if not callable(function):
            raise TypeError(f'step "{name}" takes a function, as in lambda: ocr(file), not {type(function).__name__}')
        codec = codec_of_result(function) if kind is None else codec_of(kind)
        self._checked_store()
        self._stop_if_signalled()
        self._stop_if_refused()
        self._sends.check_sendable()
        with self._lock:
            if name in self._steps or name in self._plain:
                raise _repeated(name)
            self._check_room(name, 0)
            self._steps.add(name)
        step = None if name in self._texts else StepCall(name, self.scope())
        if step:
            self._sends.begin_step(step)
        else:
            self._sends.skip_step(name, self.scope())
        try:
            yield codec, step
        except BaseException:
            if step:
                self._sends.fail_step(step)
            self._steps.discard(name)
            raise

    @contextmanager
    def _inside(self, step: StepCall) -> Iterator[None]:
        store = self._checked_store()
        outer = _running_step.get()
        with self._lock:
            self._running.append(step)
            store.note_step(step.name)
        _running_step.set((self, step))
        try:
            with recording_writes(is_test=isinstance(store, ImmediateStore)) as writes:
                yield
            if writes.are_uncommitted():
                # Code that obeys the signal returns early, and its job runs again.
                self._stop_if_signalled()
                raise self._unsaveable(step.name, _UNCOMMITTED)
        except BaseException as error:
            self._failures.append((error, step.name))
            raise
        finally:
            _running_step.set(outer)
            with self._lock:
                self._running.remove(step)
                store.note_step(self._running[-1].name if self._running else None)

    def _plain_entry(self, name: str, value: object, kind: object) -> Fields:
        _check_name(name)
        _check_no_transaction(name)
        self._stop_if_refused()
        with self._lock:
            if name in self._steps:
                raise _repeated(name)
            self._plain.add(name)
        entry = self._entry(name, value, codec_of(kind), is_step=False)
        self._sends.note_save(name, entry["value"])
        return entry

    def _entry(self, name: str, value: object, codec: Codec[Fields], *, is_step: bool) -> Fields:
        # Code that obeys the signal returns early, so what it has returned or reached may be unfinished.
        self._stop_if_signalled()
        try:
            plain = self._forms.encode(name, value, codec)
        except ValueError as error:
            remedy = "if its type has a JSON form, state that with type=" + (" or a return annotation" * is_step)
            raise self._unsaveable(name, f"{error}; {remedy}") from error
        try:
            checked(plain, VALUE_BYTES_MAX)
        except ValueError as error:
            raise self._unsaveable(name, f"{error}; store it elsewhere, and save its key") from error
        return {"name": name, "value": plain, "step": is_step}

    def _check_room(self, name: str, size: int) -> None:
        if name not in self._sizes and len(self._sizes) >= VALUE_NAMES_MAX:
            raise self._unsaveable(
                name, f"a job may have {VALUE_NAMES_MAX:,} names; in a long loop, save a cursor instead"
            )
        if (total := sum(self._sizes.values()) - self._sizes.get(name, 0) + size) > VALUES_BYTES_MAX:
            problem = f"the job's values would have {total} bytes, but the limit is {VALUES_BYTES_MAX}"
            raise self._unsaveable(name, problem)

    def _store_sync(self, entry: Fields, step: StepCall | None = None) -> None:
        entries, saving = self._begin_save(entry, step)
        self._conclude(entries, saving.result())

    async def _store_async(self, entry: Fields, step: StepCall | None = None) -> None:
        entries, saving = self._begin_save(entry, step)
        try:
            refusal = await asyncio.wrap_future(saving)
        except asyncio.CancelledError:
            if not self._signal.is_set():
                raise
            # The caller may be in a transaction, and must not roll back what a stored value says is done.
            if refusal := await asyncio.wrap_future(saving):
                raise
        self._conclude(entries, refusal)

    def _begin_save(self, entry: Fields, step: StepCall | None) -> tuple[list[Fields], Future[Refusal | None]]:
        """Stores the value together with the sends whose calls a run that resumes from it may skip."""
        store = self._checked_store()
        size = len(to_json(entry["value"]))
        with self._lock:
            self._check_room(entry["name"], size)
            self._sizes[entry["name"]] = size
            bytes_free = VALUES_BYTES_MAX - sum(self._sizes.values())
            entries = [entry, *self._sends.entries(entry["name"], step, self.scope(), bytes_free)]
            return entries, store.save(entries)

    def _conclude(self, entries: list[Fields], refusal: Refusal | None) -> None:
        """Returns normally if the value was stored, even if the job has been signalled meanwhile."""
        entry, *sends = entries
        if not refusal:
            self._sends.confirm(sends)
            self._texts[entry["name"]] = to_json(entry["value"])
            return
        if refusal.effect == "lease_lost":
            self._signal.set("lease_lost")
        self._stop_if_signalled()
        if refusal.effect == "fails_job":
            raise self._unsaveable(entry["name"], refusal.reason)
        raise self._noted(Error(f'the value of "{entry["name"]}" was not saved: {refusal.reason}'))

    def _decoded(self, name: str, codec: Codec[Fields]) -> Any:
        try:
            return self._forms.decode(self._texts[name], codec)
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


def _check_name(name: object) -> None:
    if not isinstance(name, str) or not 1 <= len(name.encode()) <= _NAME_BYTES_MAX:
        raise ValueError(
            f"the name of a step or a value must be text of 1 to {_NAME_BYTES_MAX} bytes, not {name!r:.300}"
        )


def _check_no_transaction(name: str) -> None:
    if is_in_transaction():
        raise Error(
            f'"{name}" cannot be saved inside a database transaction, because a retry would skip the work that a '
            "rollback has undone; put the transaction inside the step, or save after it"
        )


def _repeated(name: str) -> Error:
    remedy = 'give each step its own name, in a loop for example f"resize {photo}"'
    return Error(f'this run has already used the name "{name}", so a retry would skip work; {remedy}')
