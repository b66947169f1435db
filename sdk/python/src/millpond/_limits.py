"""Applies a task's own attempts, backoff and timeout to its jobs. The broker knows only the subscription's."""

import random

from ._declare import SubscriptionSpec
from ._messages import Content, Fields
from ._outcomes import Outcome

_ENDS_HERE = "is_last_attempt_of_task"
_RETRY_DELAY = "retry_delay_ms_of_task"
_DOUBLINGS_MAX = 32  # They take 1 ms beyond the longest backoff.

# An application that seeds the module's generator would give all its workers the same jitter.
_jitter = random.SystemRandom()


def apply_limits(spec: SubscriptionSpec, message: Fields) -> float | None:
    """Marks a taken message with what follows if this attempt fails, and returns the task's own timeout in seconds."""
    if not spec.tasks or not (limits := spec.tasks.get(Content(message).task or "")):
        return None
    if message["attempt"] >= limits.max_attempts and not message["last_attempt"]:
        message["last_attempt"] = message[_ENDS_HERE] = True
    if limits.backoff_ms:
        initial_ms, max_ms = limits.backoff_ms
        wait_ms = min(initial_ms << min(message["attempt"] - 1, _DOUBLINGS_MAX), max_ms)
        message[_RETRY_DELAY] = _jitter.randint(wait_ms // 2, wait_ms)
    return limits.timeout_s


def within_limits(message: Fields, outcome: Outcome) -> Outcome:
    """Gives a nack its task's backoff. That of the last attempt becomes a reject, or the broker would retry it."""
    fields = outcome.fields
    if fields["outcome"] != "nack":
        return outcome
    if _ENDS_HERE in message:
        return Outcome({name: value for name, value in fields.items() if name != "delay_ms"} | {"outcome": "reject"})
    if _RETRY_DELAY in message and fields.get("delay_ms") is None:
        return Outcome(fields | {"delay_ms": message[_RETRY_DELAY]})
    return outcome
