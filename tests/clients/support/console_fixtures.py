"""The fixtures of the console's tests, which load this module through `pytest_plugins`."""

import json
import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Browser

from console_support import Console, Site, chromium
from harness import Broker


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as started:
        yield started


@pytest.fixture
def tab(browser: Browser) -> Iterator[Callable[..., Console]]:
    """A function that opens a tab for a broker. A script error or a policy violation in it fails the test."""
    tabs: list[Console] = []

    def open_tab(broker: Broker | Site, **options: Any) -> Console:
        tabs.append(Console(browser, broker, **options))
        return tabs[-1]

    yield open_tab
    for console in tabs:
        console.page.context.close()
        assert console.faults == []


@pytest.fixture
def demo(tmp_path: Path) -> Iterator[dict[str, Any]]:
    """A running `millpond demo --topics`, as the JSON that it prints. `site` is added for `tab`."""
    command = [os.environ["MILLPOND_BINARY"], "demo", "--topics", "--output", "json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=os.environ | {"TMPDIR": str(tmp_path)}) as process:
        try:
            assert process.stdout is not None
            ready = json.loads(process.stdout.readline())
            yield ready | {"site": Site(ready["console"].removesuffix("/"))}
        finally:
            process.send_signal(signal.SIGINT)
