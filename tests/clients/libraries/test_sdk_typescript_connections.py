"""Runs the tests of the TypeScript library's HTTP client and of its connections."""

import re
import subprocess

import pytest

from harness import CLIENTS


@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", ["connections", "wire"])
def test_the_node_tests_pass(name: str) -> None:
    command = ["node", "--test-reporter=tap", f"sdk/typescript/{name}.test.js"]
    done = subprocess.run(command, cwd=CLIENTS, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(r"^# pass [1-9]", done.stdout, re.M)
