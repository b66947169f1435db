"""Runs the tasks of a worker that is not registered, because the broker or a proxy refuses that or does not respond.

The broker applies only the subscription's policy. So the worker gives each nack its task's backoff, and rejects the
last attempt. The rules for a job are chosen when it is taken, and travel with its message as marks.
"""

import random

from ._declare import SubscriptionSpec, TaskLimits
from ._messages import Fields, job_label
from ._monitors import log_death
from ._outcomes import IS_UNREGISTERED, Outcome, reject

_USED_UP = "used_up_attempts_of_task"
_ENDS_HERE = "is_last_attempt_of_task"
_MISFIT_WAITS_MAX = 124  # About an hour.
MISFIT_WAIT_MS_MAX = 30_000
_RETRY_DELAY = "retry_delay_ms_of_task"
_DOUBLINGS_MAX = 32  # They take 1 ms beyond the longest backoff.
_NAMES_SHOWN_MAX = 10

# An application that seeds the module's generator would give all its workers the same jitter.
_jitter = random.SystemRandom()


def apply_limits(limits: TaskLimits, message: Fields) -> None:
    """Marks a taken message with what follows if this attempt fails."""
    message[IS_UNREGISTERED] = True
    # The broker itself charges the attempt of a job that kills its whole worker.
    if message["attempt"] > limits.max_attempts:
        message[_USED_UP] = limits.max_attempts
    if message["attempt"] >= limits.max_attempts and not message["last_attempt"]:
        message["last_attempt"] = message[_ENDS_HERE] = True
    if limits.backoff_ms:
        initial_ms, max_ms = limits.backoff_ms
        wait_ms = min(initial_ms << min(message["attempt"] - 1, _DOUBLINGS_MAX), max_ms)
        message[_RETRY_DELAY] = _jitter.randint(wait_ms // 2, wait_ms)


def misfit_wait_ms(message: Fields) -> int:
    """Returns how long a job that does not fit is to wait, or 0 once it has waited an hour for a deployment.

    Unless the broker says so, as it does for a task's job, each earlier delivery that was no failure counts as a wait.
    """
    if "misfit_wait_ms" in message:
        return int(message["misfit_wait_ms"])
    waits = max(int(message["deliveries"] - message["attempt"]), 0)
    return min(1_000 << waits, MISFIT_WAIT_MS_MAX) if waits < _MISFIT_WAITS_MAX else 0


def reject_if_used_up(spec: SubscriptionSpec, task: str, message: Fields) -> Outcome | None:
    """Returns the outcome of a job that must not run again."""
    if _USED_UP not in message:
        return None
    reason = f"the task {task} has used up its {message[_USED_UP]} attempts"
    log_death("%s: %s becomes a dead letter: %s", spec, job_label(message), reason)
    return reject(reason)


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


def unapplied_settings(spec: SubscriptionSpec) -> str:
    """Returns a list of the tasks' settings that only a broker can apply, which may be empty."""
    tasks = (spec.tasks or {}).items()
    found = [f"{setting} of {name}" for name, limits in tasks for setting in _needing_broker(limits)]
    more = len(found) - _NAMES_SHOWN_MAX
    return ", ".join(found[:_NAMES_SHOWN_MAX]) + (f" and {more} more" if more > 0 else "")


def _needing_broker(limits: TaskLimits) -> list[str]:
    outages = ["outage_for"] * limits.has_outages + ["outage_max"] * bool(limits.outage_max_ms)
    return outages + [name for name in ("rate", "max_in_flight") if name in limits.pace]
