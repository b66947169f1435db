"""Lets a test see when and where the jobs of either system have run."""

import json
import os
import time
from pathlib import Path
from typing import Any, NamedTuple

DIRECTORY = Path(os.environ["NOTES"])


class Note(NamedTuple):
    value: Any
    at: float
    pid: int


def note(key: str, value: object = None) -> int:
    """Returns the number of notes with this key so far."""
    with (DIRECTORY / key).open("a") as file:
        file.write(json.dumps([value, time.time(), os.getpid()]) + "\n")
    return len(read(key))


def read(key: str) -> list[Note]:
    path = DIRECTORY / key
    return [Note(*json.loads(line)) for line in path.read_text().splitlines()] if path.exists() else []


def hold(key: str) -> None:
    """Notes a start, and waits until the test has ended."""
    note(key)
    while not read(f"{key}-end"):
        time.sleep(0.1)
