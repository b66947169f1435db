"""Finds where a job is when it times out: in its threads, in its coroutines, or in the tasks that those await.

It reads the frames from another thread, because the job's own may be blocked.
"""

import asyncio
import gc
import itertools
import os
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from traceback import FrameSummary, StackSummary
from types import AsyncGeneratorType, CoroutineType, FrameType, GeneratorType
from typing import Any, NamedTuple, TypeAlias

from .._outcomes import Outcome, cut
from .._reports import shortened
from .job_threads import JobThreads, current_frames

_STACKS_MAX = 8
_AWAITABLES_MAX = 1_000
_PACKAGE = os.path.dirname(os.path.dirname(__file__)) + os.sep
_STANDARD = (os.path.dirname(asyncio.__path__[0]) + os.sep, "<")  # Frozen and generated code has names like "<string>".
_INSTALLED = re.compile(r".*[/\\](?:site|dist)-packages[/\\][^/\\]+")
_PREFIXES = {CoroutineType: "cr", GeneratorType: "gi", AsyncGeneratorType: "ag"}


class Frame(NamedTuple):
    file: str
    line: int
    function: str


Stack: TypeAlias = tuple[Frame, ...]
"""The most recent call is last."""


class Hang(NamedTuple):
    """The place of a job that has timed out."""

    calls: str
    """The lines for its error, from the application's most recent call outwards."""
    stack: str

    @staticmethod
    def of(stacks: Sequence[Stack], note: str = "") -> "Hang":
        """Reads the source files. `note` is a line that precedes the calls."""
        calls = [note] if note else []
        texts = [f"{note}\n"] if note else []
        calls += [f"  at {one.function} ({one.file}:{one.line})" for one in _calls(stacks)]
        for stack in stacks:
            shown = StackSummary.from_list([FrameSummary(*one) for one in itertools.dropwhile(_is_ours, stack)])
            texts += ["Stack (most recent call last):\n", *shown.format()]
        return Hang(_cut_lines("\n".join(calls)), shortened("".join(texts)))

    def added_to(self, failure: Outcome) -> Outcome:
        reason = _cut_lines(f"{failure.fields['reason']}\n{self.calls}")
        return Outcome(failure.fields | {"reason": reason, "stack": self.stack})


def _calls(stacks: Sequence[Stack]) -> list[Frame]:
    """An error is short, so it leaves out the inside of a library that the application has called."""
    inside_out = [[one for one in reversed(stack) if not _is_ours(one)] for stack in stacks]
    frames = list(itertools.chain(*inside_out))
    candidates = [one for one in frames if not one.file.startswith(_STANDARD)]
    own = {one for one in candidates if not _package(one)}
    # If the application is installed like a library, it is the package of the outermost call.
    own = own or {one for one in candidates if _package(one) == _package(candidates[-1])}
    return [one for stack in inside_out for one in itertools.dropwhile(lambda one: one not in own, stack)] or frames


def _package(frame: Frame) -> str | None:
    """Returns the path of the installed package that has this frame's file."""
    return found[0] if (found := _INSTALLED.match(frame.file)) else None


def _cut_lines(text: str) -> str:
    """Fits an error. It cuts between lines, unless that would leave no call."""
    kept = cut(text)
    whole = text[: len(kept) + 1].rpartition("\n")[0]
    return whole if len(kept) < len(text) and "  at " in whole else kept


def stacks_of(threads: JobThreads, task: asyncio.Task[Any] | None) -> list[Stack]:
    """Returns the different stacks of a job. It reads no file, and does not block."""
    found = [_called_from(frame, lambda one: one.f_code is JobThreads.run.__code__) for frame in threads.frames()]
    stacks = [tuple(map(_frame, frames)) for frames in itertools.chain(found, _awaiting(task))]
    return [stack for stack in dict.fromkeys(stacks) if not all(map(_is_ours, stack))][:_STACKS_MAX]


def _awaiting(task: asyncio.Task[Any] | None) -> Iterator[list[FrameType]]:
    """Yields the frames from `task` down to each place at which it waits or runs, until it has seen too many."""
    pending: list[tuple[object, list[FrameType]]] = [(task, [])] if task else []
    seen = {id(task)}
    for _ in range(_AWAITABLES_MAX):
        if not pending:
            return
        awaitable, frames = pending.pop()
        prefix = _PREFIXES.get(type(awaitable))
        if prefix and (frame := getattr(awaitable, f"{prefix}_frame")):
            if running := _running_from(frame):
                yield frames + running
                continue
            frames = [*frames, frame]
            inner = _tasks_in(frame) or [getattr(awaitable, "gi_yieldfrom" if prefix == "gi" else f"{prefix}_await")]
        else:
            inner = _awaited_by(awaitable)
        # Tasks that wait for each other have no last frame.
        inner = [one for one in inner if one is None or id(one) not in seen]
        seen.update(map(id, inner))
        pending += [(one, frames) for one in inner]
        if not inner:
            yield frames


def _awaited_by(awaitable: object) -> list[object]:
    if isinstance(awaitable, asyncio.Task):
        return [awaitable.get_coro()]
    if isinstance(awaitable, asyncio.Future):
        # This is the future of `gather`.
        return _unfinished(getattr(awaitable, "_children", ()))
    # The wrappers of futures, coroutines and async generators show those only to the garbage collector.
    return [one for one in gc.get_referents(awaitable) if type(one) in _PREFIXES or isinstance(one, asyncio.Future)]


def _tasks_in(frame: FrameType) -> list[object]:
    """Returns the tasks for which `wait`, `wait_for` or a `TaskGroup` waits through a plain future."""
    if frame.f_globals.get("__name__") not in ("asyncio.tasks", "asyncio.taskgroups"):
        return []
    variables = frame.f_locals
    several = variables.get("fs") or getattr(variables.get("self"), "_tasks", ())
    return _unfinished([variables.get("fut"), *several])


def _unfinished(candidates: Iterable[object]) -> list[object]:
    return [one for one in candidates if isinstance(one, asyncio.Task) and not one.done()]


def _running_from(start: FrameType) -> list[FrameType]:
    """Returns the frames of a coroutine that has the event loop, or nothing if it is suspended."""
    for frame in current_frames().values() if start.f_back else ():
        if frames := _called_from(frame, lambda one: one is start):
            return frames
    return []


def _called_from(innermost: FrameType, is_outermost: Callable[[FrameType], bool]) -> list[FrameType]:
    frames = [innermost]
    while not is_outermost(frames[-1]):
        if not (caller := frames[-1].f_back):
            return []
        frames.append(caller)
    return frames[::-1]


def _frame(frame: FrameType) -> Frame:
    return Frame(frame.f_code.co_filename, frame.f_lineno or 0, frame.f_code.co_name)


def _is_ours(frame: Frame) -> bool:
    return frame.file.startswith(_PACKAGE)
