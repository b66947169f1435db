"""Connects sends and jobs to Sentry and OpenTelemetry, if the application has loaded them.

An error in either never fails a send or a job.
"""

import importlib
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import cache
from typing import Any

from ._http import log
from ._messages import TASK_HEADER, Content, Fields

_SENTRY_HEADERS = ("sentry-trace", "baggage")
_TRACE_HEADER_CHARS_MAX = 8_192  # The W3C's limit for baggage, which a web request may have brought.


def current_trace() -> dict[str, str]:
    """Returns the headers with which a job continues the caller's trace."""
    headers: dict[str, str] = {}
    if _has_opentelemetry():
        with _guarded():
            _propagator().inject(headers)
    if sentry := _sentry():
        with _guarded():
            headers.update(sentry.get_current_scope().iter_trace_propagation_headers())
    return {name: text for name, text in headers.items() if len(text) <= _TRACE_HEADER_CHARS_MAX and text.isprintable()}


def monitored(topic: str, message: Fields) -> AbstractContextManager[object]:
    """Returns a context in which a job has its own Sentry scope, and its sender's trace."""
    return _job_scope(topic, message) if _has_opentelemetry() or _sentry() else nullcontext()


def log_death(text: str, *arguments: object, error: BaseException | None = None) -> None:
    """Logs that a job is dead, and gives Sentry one event, whether or not it makes events of logs."""
    if not log_error(text, *arguments, error=error):
        capture(text % arguments if error is None else error)


def log_error(text: str, *arguments: object, error: BaseException | None = None) -> bool:
    """Returns whether Sentry has made an event of the record, as its version 2 does by default."""
    sentry = _sentry()
    before = sentry and sentry.last_event_id()
    log.error(text, *arguments, exc_info=error)
    return bool(sentry and sentry.last_event_id() != before)


def capture(problem: BaseException | str) -> None:
    if sentry := _sentry():
        with _guarded():
            sentry.capture_message(problem, "error") if isinstance(problem, str) else sentry.capture_exception(problem)


@contextmanager
def _job_scope(topic: str, message: Fields) -> Iterator[None]:
    headers = Content(message).headers
    with ExitStack() as stack:
        if "traceparent" in headers and _has_opentelemetry():
            with _guarded():
                context = sys.modules["opentelemetry.context"]
                stack.callback(context.detach, context.attach(_propagator().extract(headers, context.get_current())))
        if sentry := _sentry():
            with _guarded():
                scope = stack.enter_context(sentry.isolation_scope())
                scope.clear_breadcrumbs()
                scope.set_tag("millpond.topic", topic)
                if TASK_HEADER in headers:
                    scope.set_tag("millpond.task", headers[TASK_HEADER])
                scope.set_context("millpond", {name: message.get(name) for name in ("id", "offset", "attempt")})
                scope.set_new_propagation_context()
                sentry.continue_trace({name: headers[name] for name in _SENTRY_HEADERS if name in headers})
        yield


def _sentry() -> Any:
    """Returns the module, if it has the scopes of version 2 and somewhere to send events."""
    sentry: Any = sys.modules.get("sentry_sdk")
    return sentry if hasattr(sentry, "get_current_scope") and sentry.get_client().transport else None


def _has_opentelemetry() -> bool:
    return "opentelemetry.trace" in sys.modules


@cache
def _propagator() -> Any:
    return importlib.import_module("opentelemetry.trace.propagation.tracecontext").TraceContextTextMapPropagator()


@contextmanager
def _guarded() -> Iterator[None]:
    try:
        yield
    except Exception:
        log.warning("a call of Sentry or OpenTelemetry failed", exc_info=True)
