"""Refuses a job that has a field which its class lacks. The readers note what they skip. An error shows no value."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple

from .conversions import shown_step
from .defaults import is_unused
from .writer import TAG


class Skipped(NamedTuple):
    record: str
    key: str
    value: Any


SKIPPED: ContextVar[list[Skipped]] = ContextVar("millpond_skipped")
"""Is set only while a job is checked."""


@contextmanager
def needing_every_field(defaults: str | None = None) -> Iterator[None]:
    """Raises `ValueError` if the block's readers skip a field that is in use. `defaults` is the job's header."""
    skipped: list[Skipped] = []
    token = SKIPPED.set(skipped)
    try:
        yield
    finally:
        SKIPPED.reset(token)
    for record, key, value in skipped:
        if key != TAG and not is_unused(defaults, key, value):
            raise ValueError(f"the class has no field for {record}.{shown_step(key)}")
