"""Checks the options with which several sends lead to one run: a coalesce key, and a debounce."""

from collections.abc import Mapping
from typing import Any

from ._durations import milliseconds

COALESCE_OPTIONS = ("coalesce_key", "debounce", "debounce_max")
COALESCE_KEY_HEADER = "mp-coalesce-key"
DEBOUNCE_MAX_HEADER = "mp-debounce-max-ms"

_KEY_BYTES_MAX = 200
_DEBOUNCE_MS_MAX = 30 * 86_400_000
_DEFAULT_MAX_FACTOR = 10


def coalesce_fields(options: Mapping[str, Any]) -> dict[str, str]:
    """Returns these options of a message as fields of the HTTP API."""
    key, quiet, longest = map(options.get, COALESCE_OPTIONS)
    if quiet is None and longest is not None:
        raise ValueError("debounce_max needs debounce")
    if key is None:
        if quiet is not None:
            raise ValueError("debounce needs a coalesce_key")
        return {}
    if not isinstance(key, str) or not 1 <= len(key.encode()) <= _KEY_BYTES_MAX:
        raise ValueError(f"coalesce_key must be text of 1 to {_KEY_BYTES_MAX} bytes, not {key!r}")
    if options.get("unique"):
        raise ValueError("give either unique or coalesce_key, not both")
    if quiet is None:
        return {"coalesce_key": key}
    if options.get("delay") is not None or options.get("at") is not None:
        raise ValueError("debounce sets the due time, so it cannot be combined with delay or at")
    quiet_ms = milliseconds(quiet, "debounce")
    default_ms = min(_DEFAULT_MAX_FACTOR * quiet_ms, _DEBOUNCE_MS_MAX)
    longest_ms = default_ms if longest is None else milliseconds(longest, "debounce_max")
    if not 1 <= quiet_ms <= longest_ms <= _DEBOUNCE_MS_MAX:
        raise ValueError("debounce must be from 1 ms to 30 days, and debounce_max from debounce to 30 days")
    return {"coalesce_key": key, "debounce": f"{quiet_ms}ms", "debounce_max": f"{longest_ms}ms"}


def coalesce_headers(fields: Mapping[str, Any]) -> dict[str, str]:
    """Returns the headers into which the broker turns these fields. `debounce` becomes the message's delay."""
    headers = {COALESCE_KEY_HEADER: fields["coalesce_key"]} if "coalesce_key" in fields else {}
    if "debounce_max" in fields:
        headers[DEBOUNCE_MAX_HEADER] = fields["debounce_max"].removesuffix("ms")
    return headers
