"""Runs the first examples of the installed libraries on Node and on every Python in runtimes.txt."""

import os
import subprocess

import millpond
import pytest

from harness import CLIENTS, EXAMPLES, REPOSITORY, wait_until
from sdk_support import blocks, environment

RUNTIMES = REPOSITORY / "target/clients/runtimes"


def versions(name):
    lines = (CLIENTS / "runtimes.txt").read_text().splitlines()
    found = [line.removeprefix(f"{name}=") for line in lines if line.startswith(f"{name}=")]
    assert found, f"runtimes.txt has no version of {name}"
    return found


def test_the_examples_of_the_package_and_the_guide_run_on_node(broker, programs, tmp_path):
    (tmp_path / "node_modules").symlink_to((CLIENTS / "node_modules").resolve())
    (tmp_path / "package.json").write_text('{"type": "module"}')
    (tmp_path / "readme.js").write_text(blocks("tests/clients/node_modules/millpond/README.md", "js")[0])
    readme = programs.start(["node", "readme.js"], environment(broker))
    assert (readme.wait(), readme.output, readme.log) == (0, "5\n", "")

    sources = [EXAMPLES / "typescript_tasks.ts", EXAMPLES / "typescript_signup.ts"]
    subprocess.run(["esbuild", *sources, f"--outdir={tmp_path}", "--log-level=warning"], check=True)
    guide = programs.start(["node", "typescript_signup.js"], environment(broker))
    wait_until(lambda: guide.output or guide.process.poll() is not None, 60)
    assert (guide.stop(), guide.output) == (0, "welcoming ada@example.com in de\n")


@pytest.mark.parametrize("version", versions("python"))
def test_the_readmes_task_runs_on_python(broker, programs, tmp_path, version):
    python = RUNTIMES / f"python-{version}/bin/python"
    assert subprocess.check_output([python, "--version"], text=True).startswith(f"Python {version}.")
    # The library has no dependencies, so no other package of the tests is within reach.
    (tmp_path / "millpond").symlink_to(os.path.dirname(millpond.__file__))
    (tmp_path / "shop.py").write_text(blocks("README.md", "python")[0])
    worker = programs.start([python, "-m", "millpond", "work", "shop:app", "--processes=1"], environment(broker))
    sender = programs.start([python, "-c", "import shop; shop.charge.send(7).result(50)"], environment(broker))
    assert (sender.wait(), sender.log) == (0, "")
    assert (worker.stop(), worker.output) == (0, "charging order 7\n")
    assert "Warning" not in worker.log
