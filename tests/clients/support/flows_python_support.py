"""Starts the workers of the Python tests of groups and steps."""

import os
import sys
from pathlib import Path

import pytest

from flows_python_tasks import Tasks
from harness import Broker
from sdk_support import Program, Programs, Proxy, environment

SUPERVISOR = [sys.executable, "-m", "millpond", "work", "flows_python_tasks"]
ONE_PROCESS = [sys.executable, "-m", "flows_python_tasks"]


def with_short_leases(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> Tasks:
    """Returns the tasks for a test that kills workers. A busy machine may also cost such a lease."""
    monkeypatch.setenv("FLOWS_LEASE", "3")
    return Tasks(broker.url)


def start_worker(programs: Programs, broker: Broker | Proxy, command: list[str] = ONE_PROCESS, **env: str) -> Program:
    path = os.pathsep.join(filter(None, [str(Path(__file__).parent), os.environ.get("PYTHONPATH")]))
    return programs.start(command, environment(broker) | {"PYTHONPATH": path} | env)


def seen(worker: Program, event: str, field: str) -> list[object]:
    return [one[field] for one in worker.events(event)]
