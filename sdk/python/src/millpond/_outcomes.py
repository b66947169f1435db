"""The ways in which a job ends, and the exceptions with which a handler chooses one."""

import logging
import traceback
from collections.abc import Iterator
from typing import NamedTuple

from ._declare import SubscriptionSpec, TopicSpec
from ._durations import Duration, delay_milliseconds
from ._messages import Fields
from ._reports import stack_of

_REASON_BYTES_MAX = 1024
_DELAY_MS_MAX = 30 * 24 * 3600 * 1000
_CODE_MAX = 2**32 - 1
_KEEP_CODE = int.from_bytes(b"KEEP", "big")

OUTAGE_CODE = 69
"""The code of a failure that `outage_for` matches. It is EX_UNAVAILABLE of sysexits.h."""
MAY_BE_EXCUSED = "may_be_excused"
"""Marks the message of a task's last attempt. In an outage its failure is free, so only the broker knows if it dies."""
TIMEOUT_IS_OUTAGE = "timeout_is_outage"
"""Marks a message whose processing timeout is an outage error, so that this holds even if its process is killed."""
IS_UNREGISTERED = "is_unregistered"
"""Marks a message whose attempts the worker counts. It reports no outage, or the broker might excuse a logged death."""


class Outcome(NamedTuple):
    """A settlement without its receipt, and the encoded messages to publish with an ack.

    It holds only plain values, because the supervisor that receives it has not imported the application.
    """

    fields: Fields
    outputs: tuple[tuple[TopicSpec, bytes], ...] = ()
    retires_process: bool = False
    """Whether the job was interrupted, and so may have left a lock held or a program running."""
    declarations: tuple[TopicSpec | SubscriptionSpec, ...] = ()
    """The topics and queues that the groups in `outputs` need."""


ACK = Outcome({"outcome": "ack"})
RELEASE = Outcome({"outcome": "release"})
GIVE_BACK = Outcome({"outcome": "give_back"})
STOPPED = Outcome({"outcome": "stopped"})
"""The outcome of a signalled job. The dispatcher replaces it with the settlement that fits the signal."""


def nack(reason: str, **fields: object) -> Outcome:
    return Outcome({"outcome": "nack", "reason": cut(reason), **fields})


def reject(reason: str, **fields: object) -> Outcome:
    return Outcome({"outcome": "reject", "reason": cut(reason), **fields})


def keep_dead_letter() -> Outcome:
    """Returns the success that leaves a dead letter in place."""
    return reject("the hook on_dead has run", code=_KEEP_CODE)


def wait_for_handler(task: str, reason: str, delay_ms: int) -> Outcome:
    """Returns a release that tells the broker why this worker cannot run a task's job."""
    return Outcome({"outcome": "release", "delay_ms": delay_ms, "task": cut(task), "reason": cut(reason)})


def missing_task(name: str) -> str:
    return f"this worker has no task {name[:200]!r}; if its code has one, import the task's module"


def with_stack(outcome: Outcome, error: BaseException) -> Outcome:
    """Adds the traceback of `error` to a nack or a reject."""
    if outcome.fields["outcome"] not in ("nack", "reject"):
        return outcome
    return Outcome(outcome.fields | {"stack": stack_of(error)})


class Verdict(Exception):
    """An exception that settles a job in a chosen way."""

    outcome: Outcome


class Reject(Verdict):
    """Makes the message a dead letter at once. `code` is the application's own."""

    def __init__(self, reason: str = "", *, code: int = 0) -> None:
        super().__init__(reason)
        self.outcome = reject(str(reason), code=_checked_code(code))


class Retry(Verdict):
    """Fails the attempt. The message is retried after `after`, or by default after the subscription's backoff."""

    def __init__(self, reason: str = "", *, after: Duration | None = None, code: int = 0) -> None:
        super().__init__(reason)
        self.outcome = nack(str(reason), code=_checked_code(code), delay_ms=_checked_delay_ms(after))


class Release(Verdict):
    """Returns the message without using up an attempt. It is delivered again after `after`, or by default at once."""

    def __init__(self, *, after: Duration | None = None) -> None:
        super().__init__()
        self.outcome = Outcome({"outcome": "release", "delay_ms": _checked_delay_ms(after)})


class Stopped(Exception):
    """Tells the hooks of `App.around` that a job was signalled, so the handler's result does not count.

    `reason` is that of `job.signal`. The cause is the handler's own exception, if it raised one.
    """

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


def failure_level(message: Fields) -> int:
    """Returns the log level for a failed attempt: an error if it is the last one of `message`."""
    return logging.ERROR if message["last_attempt"] else logging.WARNING


def name_for_hooks(message: Fields, outcome: str, result: Fields) -> str:
    """Returns the name of a recorded outcome. A task's last attempt is a "reject" if its job has died."""
    return "reject" if outcome == "nack" and MAY_BE_EXCUSED in message and result.get("state") == "dead" else outcome


def verdict_of(error: BaseException) -> Verdict | None:
    """Returns the verdict that `error` is, or the first in a group that holds nothing but verdicts of one type."""
    first, *others = _members(error)
    return first if isinstance(first, Verdict) and all(type(other) is type(first) for other in others) else None


def summarize(error: BaseException) -> str:
    """Returns the type and the text of `error`."""
    try:
        text = str(error)
    except Exception:
        text = ""
    return f"{type(error).__name__}: {text}" if text else type(error).__name__


def in_step(text: str, step: str | None) -> str:
    """Names the step at the end of an error's text, and shortens the text so that both fit a settlement."""
    if step is None:
        return text
    suffix = f' (in step "{step}")'
    return cut(text, _REASON_BYTES_MAX - len(suffix.encode())) + suffix


def describe(error: BaseException, step: str | None = None) -> str:
    """Returns the summary of `error`, its causes and its frames, in the order of their worth when the text is cut."""
    lines = [in_step(summarize(error), step)]
    lines += [f"caused by {summarize(member)}" for member in _members(error) if member is not error]
    if error.__cause__:
        lines.append(f"caused by {summarize(error.__cause__)}")
    for frame, line in reversed(list(traceback.walk_tb(error.__traceback__))):
        if not str(frame.f_globals.get("__name__")).startswith("millpond."):
            lines.append(f"  at {frame.f_code.co_name} ({frame.f_code.co_filename}:{line})")
    return "\n".join(lines)


def _members(error: BaseException) -> Iterator[BaseException]:
    """Yields the exceptions in a group at any depth, such as that of an `asyncio.TaskGroup`, or else `error` itself."""
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions:
            yield from _members(member)
    else:
        yield error


def cut(reason: str, bytes_max: int = _REASON_BYTES_MAX) -> str:
    return reason.encode(errors="replace")[:bytes_max].decode(errors="ignore")


def _checked_code(code: int) -> int:
    if not isinstance(code, int) or not 0 <= code <= _CODE_MAX:
        raise ValueError(f"code must be a whole number from 0 to {_CODE_MAX}, not {code!r}")
    return int(code)


def _checked_delay_ms(after: Duration | None) -> int | None:
    if after is None:
        return None
    if (delay_ms := delay_milliseconds(after, "after")) > _DELAY_MS_MAX:
        raise ValueError(f"after may be at most 30 days, not {after!r}")
    return delay_ms
