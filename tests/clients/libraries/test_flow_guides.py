"""Runs the examples in the guides to groups and steps."""

import subprocess
import sys
from types import ModuleType

import pytest

from harness import CLIENTS, EXAMPLES, wait_until
from sdk_support import blocks, environment

GROUPS, STEPS = "docs/use/groups.md", "docs/use/steps.md"
ALBUM = "holiday has small/a.jpg and small/b.jpg\n"


@pytest.mark.parametrize(("page", "name"), [(GROUPS, "albums"), (STEPS, "invoices")])
def test_the_guide_shows_the_example_files(page, name):
    assert blocks(page, "python")[0] == (EXAMPLES / f"python/{name}.py").read_text()
    assert blocks(page, "ts") == [(EXAMPLES / f"{name}.ts").read_text()]


@pytest.mark.parametrize(
    ("name", "printed", "worked"),
    [("albums", ALBUM + "2 of 2\n", ""), ("invoices", "booked total: 42\n", "reading 7.pdf\n")],
    ids=["groups", "steps"],
)
def test_the_python_example_prints_what_the_guide_says(broker, programs, name, printed, worked):
    env = environment(broker) | {"PYTHONPATH": str(EXAMPLES / "python"), "PYTHONUNBUFFERED": "1"}
    worker = programs.start([sys.executable, "-m", "millpond", "work", f"{name}:app"], env)
    sender = programs.start([sys.executable, EXAMPLES / f"python/{name}.py"], env)
    assert (sender.wait(), sender.output, worker.output) == (0, printed, worked)


@pytest.mark.parametrize(
    ("name", "printed"), [("albums", ALBUM), ("invoices", "reading 7.pdf\nbooked total: 42\n")], ids=["groups", "steps"]
)
def test_the_typescript_example_does_the_same(broker, programs, tmp_path, name, printed):
    (tmp_path / "node_modules").symlink_to(CLIENTS / "node_modules")
    subprocess.run(["esbuild", EXAMPLES / f"{name}.ts", f"--outfile={tmp_path}/example.mjs"], check=True)
    program = programs.start(["node", "example.mjs"], environment(broker))
    wait_until(lambda: program.output.count("\n") >= printed.count("\n") or program.process.poll() is not None, 60)
    assert program.output == printed


def test_the_crawl_visits_each_page_once_and_then_reports(millpond_broker, capsys):
    guide = ModuleType("guide")
    exec("".join(blocks(GROUPS, "python")), vars(guide))
    guide.links_of = {"/": ["/a", "/b", "/"], "/a": ["/b", "/c"], "/b": ["/"], "/c": []}.pop
    guide.crawl("/")
    assert [run.outcome for run in millpond_broker.drain(guide.app)] == ["ack"] * 5
    assert capsys.readouterr().out == "/ has 4 pages\n"
