"""Checks the HTTP headers that an application adds to its requests."""

import re
from collections.abc import Mapping
from typing import TypeAlias

HeaderFields: TypeAlias = tuple[tuple[str, str], ...]

# Half of the broker's limits on a request's head.
_COUNT_MAX = 50
_BYTES_MAX = 8_192
# These describe the connection or the body, which the library manages.
_RESERVED = "host|connection|keep-alive|upgrade|expect|te|(accept|transfer)-encoding|content-.*"


def checked_headers(headers: Mapping[str, str] | None) -> HeaderFields:
    """Returns them with their names in title case. Errors never quote a value."""
    if not isinstance(headers, Mapping | None):
        raise TypeError("headers must be a dict from names to text")
    fields = tuple(_checked_field(name, value) for name, value in (headers or {}).items())
    if len(fields) > _COUNT_MAX or sum(len(name + value) for name, value in fields) > _BYTES_MAX:
        raise ValueError(f"headers may have at most {_COUNT_MAX} headers and {_BYTES_MAX} bytes")
    return fields


def _checked_field(name: object, value: object) -> tuple[str, str]:
    if not isinstance(name, str) or not re.fullmatch(r"[!#$%&'*+.^`|~\w-]+", name, re.ASCII):
        raise ValueError("a name in headers is invalid; use letters, digits and hyphens")
    if re.fullmatch(_RESERVED, name.lower()):
        raise ValueError(f"headers cannot have {name}, because the library manages that")
    if not isinstance(value, str) or not re.fullmatch("[ -~]*", value.strip()):
        raise ValueError(f"{name} in headers must be one line of printable ASCII text")
    return name.title(), value.strip()
