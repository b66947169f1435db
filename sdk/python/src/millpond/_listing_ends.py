"""Ends a listing that goes from old to new with what existed at its start.

A loop that sends or retries each listed job would otherwise meet its own results for ever. The end is looked up before
the first item is yielded. A token or a proxy may allow only the listing itself, which then has no such end.
"""

import math
from collections.abc import Iterable, Iterator
from contextlib import suppress

from ._errors import Error
from ._http import Transport, topic_path
from ._messages import Fields
from ._pages import list_all


def present_messages(transport: Transport, topic: str, rows: Iterable[Fields]) -> Iterator[Fields]:
    end = None
    for row in rows:
        end = end or _ask(transport, topic_path(topic), "next_offset").get("next_offset", math.inf)
        if row["offset"] >= end:
            return
        yield row


def present_dead_letters(transport: Transport, subscription_path: str, query: str) -> Iterator[Fields]:
    """Goes by time, because the token need not cover the dead-letter topic. The broker's timestamps sort as text."""
    start = None
    ties = 0
    for row in list_all(transport, f"{subscription_path}/dead", query):
        if start is None:
            start = _ask(transport, f"{subscription_path}/activity", "now")
        if start and row["dead_at"] >= start["now"]:
            # A test's clock may stand still, and then only their number tells the old letters from the new.
            ties += 1
            if row["dead_at"] > start["now"] or ties > start["dead"]:
                return
        yield row


def _ask(transport: Transport, path: str, expect: str) -> Fields:
    with suppress(Error):
        return dict(transport.request("GET", path, retry=False, expect=expect).json())
    return {}
