"""Reads a list of the HTTP API page by page."""

import re
from collections.abc import Iterator

from ._http import Transport
from ._messages import Fields


def list_all(transport: Transport, path: str, query: str, *, retry: bool = True) -> Iterator[Fields]:
    while True:
        response = transport.request("GET", f"{path}?{query}", retry=retry)
        yield from response.json()
        if not (link := re.match(r"<\?([^>]*)>", response.headers.get("link", ""))):
            return
        query = link[1]
