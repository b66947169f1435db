"""The texts that travel with a settlement: a result, progress or a stack trace.

None of them is worth a job. One that does not fit, or that a broker or a proxy refuses, is left out.
"""

import json
import traceback
from typing import Any

from ._messages import Fields

RESULT_BYTES_MAX = 64 * 1024
PROGRESS_BYTES_MAX = 1024
NAMES = frozenset(["result", "result_error", "progress", "stack"])
"""Their fields in a settlement."""
REFUSALS = (43, 48)
"""The error codes with which the broker may refuse a request for one of them: too large, and malformed."""

_STACK_BYTES_MAX = 16 * 1024
_OMISSION = "\n[...]\n"
# A deeper value could exhaust the stack of whoever copies or reads it.
_DEPTH_MAX = 64


def checked(value: Any, bytes_max: int) -> Any:
    """Returns `value`, which is plain JSON, or raises `ValueError` if it would not arrive."""
    text = json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":"))
    if (size := len(text.encode())) > bytes_max:
        raise ValueError(f"it has {size} bytes as JSON, but the limit is {bytes_max}")
    if text.count("[") + text.count("{") > _DEPTH_MAX and _depth(value) > _DEPTH_MAX:
        raise ValueError(f"it is nested more than {_DEPTH_MAX} levels deep")
    return value


def stack_of(error: BaseException) -> str:
    """Returns the traceback of `error` and its causes."""
    return shortened("".join(traceback.format_exception(error)))


def shortened(stack: str) -> str:
    """Returns a stack trace that fits a settlement. A long one loses its middle."""
    text = stack.encode(errors="replace")
    if len(text) <= _STACK_BYTES_MAX:
        return text.decode()
    half = (_STACK_BYTES_MAX - len(_OMISSION)) // 2
    return text[:half].decode(errors="ignore") + _OMISSION + text[-half:].decode(errors="ignore")


def without_reports(fields: Fields) -> Fields:
    return {name: value for name, value in fields.items() if name not in NAMES}


def _depth(value: Any) -> int:
    depth = 0
    level = [value]
    while containers := [one for one in level if isinstance(one, list | dict)]:
        depth += 1
        level = [item for one in containers for item in (one.values() if isinstance(one, dict) else one)]
    return depth
