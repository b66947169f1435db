"""Names everything in an application's configuration that has no effect on Millpond, for the worker's start."""

from collections.abc import Iterator
from fnmatch import fnmatchcase
from typing import Any

import celery
from celery import signals
from celery.app.defaults import DEFAULTS

from ._backend import Backend
from ._broker import OPTIONS
from ._envelope import LEASE_S_MAX
from ._internals import changes
from ._node import Node
from ._routes import is_broadcast

OLDEST = (5, 3)
NEWEST = (5, 7)

_NO_EVENTS = "only Celery's own worker sends events"
_NO_PREFETCH = "a worker takes jobs only for its free slots"
_NO_INTERNALS = "Millpond's worker replaces that part of Celery's"
_RESENDS = "a send is retried for the transport option send_timeout"
_DEAD_LETTERS = "a job that fails or times out becomes a dead letter"
_DURABLE = "every queue and job is durable"
_REVOCATIONS = "the broker keeps the revocations"

# The first pattern that matches decides, and None means that the setting works. So a setting of the broker or the
# worker that a later Celery adds is named too.
_COMMON_SETTINGS: list[tuple[str, str | None]] = [
    ("broker_use_ssl", "use a millponds:// URL, and the transport option ca"),
    ("worker_*prefetch* worker_eta_task_limit", _NO_PREFETCH),
    ("task_publish_retry_policy", _RESENDS),
    ("task_acks_on_*", _DEAD_LETTERS),
    ("task_default_delivery_mode task_*_queue_type", _DURABLE),
    ("*_queue_ttl *_queue_expires *_queue_durable", "commands and events are kept for 5 minutes"),
]
_SETTINGS: list[tuple[str, str | None]] = [
    *_COMMON_SETTINGS,
    ("broker_*url broker_transport_options broker_pool_* broker_connection_timeout", None),
    ("worker_concurrency worker_pool worker_direct worker_disable_rate_limits worker_max_*_per_child", None),
    ("worker_*log* worker_redirect_* worker_deduplicate_successful_tasks", None),
    ("broker_connection_* broker_channel_error_retry", "a worker always reconnects"),
    ("broker_*", "the URL and the transport options describe the connection"),
    ("worker_send_task_events event_*", _NO_EVENTS),
    ("worker_*soft_shutdown*", "use --drain-timeout"),
    ("worker_state_db", _REVOCATIONS),
    ("worker_* control_*", _NO_INTERNALS),
]
_RESULT_SETTINGS = "result_failure_expires result_persistent result_exchange* redis_*"
_FLAGS = {
    **dict.fromkeys(["prefetch_multiplier", "disable_prefetch", "optimization"], _NO_PREFETCH),
    **dict.fromkeys(["task_events", "heartbeat_interval"], _NO_EVENTS),
    **dict.fromkeys(["without_gossip", "without_mingle", "without_heartbeat"], "workers never talk to each other"),
    **dict.fromkeys(["umask", "executable", "pool_start_method"], _NO_INTERNALS),
    "statedb": _REVOCATIONS,
    "autoscale": "the worker always has the maximum number of processes",
}
_SIGNALS = {
    "heartbeat_sent": "check a worker's health with `inspect ping`",
    "task_unknown": "a job waits until a worker has its task",
    "task_rejected": "a malformed job becomes a dead letter",
}


def notices(node: Node, flags: set[str], *, has_threads: bool) -> Iterator[str]:
    """Yields a sentence for each. `flags` are the names of the options on the command line."""
    yield from _version()
    if changed := changes():
        yield f"{changed}; jobs may become dead letters, so run `celery worker` without use_worker"
    unused = [(f"--{flag.replace('_', '-')}", _FLAGS[flag]) for flag in sorted(flags & _FLAGS.keys())]
    unused += [*_in_settings(node.app, _SETTINGS), *_in_queues(node.app), *_in_tasks(node, has_threads)]
    unused += [(f"the signal {name}", why) for name, why in _SIGNALS.items() if getattr(signals, name).receivers]
    unused += [(f"the bootstep {step.name}", _NO_INTERNALS) for steps in node.app.steps.values() for step in steps]
    yield from (f"{what} has no effect: {why}" for what, why in unused)


def common_notices(node: Node) -> Iterator[str]:
    """Yields those that also hold for Celery's own worker."""
    yield from _version()
    unused = [*_in_settings(node.app, _COMMON_SETTINGS), *_in_queues(node.app)]
    if signals.task_unknown.receivers:
        unused.append(("the signal task_unknown", _SIGNALS["task_unknown"]))
    yield from (f"{what} has no effect: {why}" for what, why in unused)


def _version() -> Iterator[str]:
    if not OLDEST <= tuple(celery.VERSION[:2]) <= NEWEST:
        tested = " to ".join(".".join(map(str, version)) for version in (OLDEST, NEWEST))
        yield f"Celery {celery.__version__} is untested with Millpond, which uses its internals; use {tested}"


def _in_settings(app: Any, rules: list[tuple[str, str | None]]) -> Iterator[tuple[str, str]]:
    conf = app.conf
    if isinstance(app.backend, Backend):
        rules = [*rules, (_RESULT_SETTINGS, why := "the result backend is millpond://")]
        for name in sorted(conf.result_backend_transport_options.keys() - {"global_keyprefix"}):
            yield f"the result backend's option {name}", why
    for name, default in DEFAULTS.items():
        matches = (why for patterns, why in rules if any(fnmatchcase(name, one) for one in patterns.split()))
        if (reason := next(matches, None)) and conf.get(name) != default:
            yield f"the setting {name}", reason
    for name in sorted(conf.broker_transport_options.keys() - OPTIONS):
        yield f"the transport option {name}", f"Millpond's are {', '.join(OPTIONS)}"


def _in_queues(app: Any) -> Iterator[tuple[str, str]]:
    for name, queue in app.amqp.queues.items():
        if is_broadcast(queue):
            yield f"the broadcast queue {queue.alias or name}", "use App.topic, with a subscription for each recipient"
        arguments = {*(queue.queue_arguments or ()), *(queue.consumer_arguments or ())} - {"x-max-priority"}
        arguments |= {
            one for one in ("expires", "message_ttl", "max_length", "max_length_bytes") if getattr(queue, one)
        }
        for argument in sorted(arguments):
            yield f"{argument} of the queue {name}", "state Millpond's settings in the transport option queues"


def _in_tasks(node: Node, has_threads: bool) -> Iterator[tuple[str, str]]:
    for name, task in sorted(node.app.tasks.items()):
        if task.Strategy != celery.Task.Strategy:
            yield f"the Strategy of {name}", _NO_INTERNALS
        for setting in ("acks_on_failure_or_timeout", "acks_on_failure", "acks_on_timeout"):
            if vars(type(task)).get(setting) is False and node.app.conf.get(f"task_{setting}") is not False:
                yield f"{setting} of {name}", _DEAD_LETTERS
                break
        for limit in ("time_limit", "soft_time_limit"):
            if (node.limit_s(task, limit) or 0) > LEASE_S_MAX:
                yield f"the {limit} of {name}", "no job may run for more than 12 hours"
        if has_threads and node.limit_s(task, "soft_time_limit"):
            yield f"the soft_time_limit of {name}", "it needs the pool prefork"
