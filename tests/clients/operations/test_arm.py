"""The packages for Linux on Arm, and their binary under QEMU. `.ci/arm` builds them and runs these tests."""

import json
import os
import shutil
import subprocess
import sys
import tarfile
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path

import millpond
import pytest

from harness import REPOSITORY, Broker, wait_until
from http_support import Api
from sdk_support import blocks, environment
from test_release import NODE_TEST, run

pytestmark = pytest.mark.skipif("ARM_PACKAGES" not in os.environ, reason="run .ci/arm")

STORES = sorted((REPOSITORY / "tests/damage/stores").glob("format-*"))


def package(pattern):
    [path] = Path(os.environ["ARM_PACKAGES"]).glob(pattern)
    return path


def check_binary(path):
    """QEMU refuses a binary for any other processor."""
    version = run("qemu-aarch64", "-L", "/usr/aarch64-linux-gnu", path, "--version")
    assert version == run(os.environ["MILLPOND_BINARY"], "--version")


def test_the_debian_package_is_for_arm(tmp_path):
    deb = package("*_arm64.deb")
    assert run("dpkg-deb", "--field", deb, "Architecture") == "arm64\n"
    needs = [one.split()[0] for one in run("dpkg-deb", "--field", deb, "Depends").split(",")]
    assert needs == ["libc6", "libgcc-s1", "passwd"]
    run("dpkg-deb", "--extract", deb, tmp_path)
    check_binary(tmp_path / "usr/bin/millpond")


def test_pip_chooses_the_wheel_only_for_arm(tmp_path):
    wheel = package("millpond_server-*_aarch64.whl")
    pip = [sys.executable, "-m", "pip", "install", "--no-index", "--find-links", wheel.parent, "--target", tmp_path]
    assert subprocess.run([*pip, "millpond[server]"], capture_output=True).returncode != 0
    run(*pip, "--only-binary", ":all:", "--platform", wheel.stem.rpartition("-")[2], "millpond[server]")
    check_binary(tmp_path / "bin/millpond")


def test_the_typescript_library_finds_the_npm_package_on_arm(tmp_path):
    server = package("millpond-server-linux-arm64-*.tgz")
    with tarfile.open(server) as archive:
        manifest = json.load(archive.extractfile("package/package.json"))
    assert [manifest[field] for field in ("os", "cpu", "libc")] == [["linux"], ["arm64"], ["glibc"]]
    (tmp_path / "package.json").write_text("{}")
    run("npm", "install", "--offline", "--no-audit", "--force", server, package("millpond-[0-9]*.tgz"), cwd=tmp_path)
    binary = tmp_path / "node_modules/millpond-server-linux-arm64/bin/millpond"
    check_binary(binary)

    # Node itself runs on x86-64, so it is told otherwise, and the binary gives way to the script that calls QEMU.
    shutil.copy(os.environ["MILLPOND_BINARY"], binary)
    (tmp_path / "arm.cjs").write_text('Object.defineProperty(process, "arch", { value: "arm64" });')
    (tmp_path / "test.mjs").write_text(NODE_TEST)
    assert run(shutil.which("node"), "--require", "./arm.cjs", "test.mjs", cwd=tmp_path, env={}) == "200\n"


def read_log(binary, data):
    return [run(binary, "log", verb, data, "--output", "json") for verb in ("verify", "dump")]


def served(binary, store, directory):
    """Returns the settings and the messages that a broker serves from a copy of the store. It is killed afterwards."""
    broker = Broker(directory, args=["--manual-clock"])
    broker.binary = binary
    shutil.copytree(store, broker.data / "log")
    started = datetime.now(UTC)
    broker.start()
    # Only the broker needs to be emulated.
    broker.binary = os.environ["NATIVE_BINARY"]
    try:
        topics = [topic["name"] for topic in broker.cli("status")["topics"]]
        pages = {topic: broker.run("peek", topic, "--limit", "1000", "--output", "json") for topic in topics}
        assert not any(page.returncode for page in pages.values())
        messages = [(topic, json.loads(line)) for topic, page in pages.items() for line in page.stdout.splitlines()]
        # Schedules and expiries add messages at the start, whose times differ between two brokers.
        stored = [(topic, one) for topic, one in messages if datetime.fromisoformat(one["published_at"]) < started]
        return broker.cli("export"), stored
    finally:
        broker.kill()


@pytest.mark.parametrize("store", STORES, ids=lambda store: store.name)
def test_each_format_reads_as_on_x86(store, tmp_path):
    arm, native = os.environ["MILLPOND_BINARY"], os.environ["NATIVE_BINARY"]
    shutil.copytree(store, tmp_path / "copy/log")
    report, records = read_log(arm, tmp_path / "copy")
    assert records and [report, records] == read_log(native, tmp_path / "copy")
    # A cluster's member serves nothing without the others.
    if not json.loads(report)["cluster_member"]:
        settings, messages = served(arm, store, tmp_path / "arm")
        assert settings["topics"] and (settings, messages) == served(native, store, tmp_path / "native")
        # What one processor has written, the other reads.
        assert read_log(arm, tmp_path / "arm/data") == read_log(native, tmp_path / "arm/data")


def test_every_acknowledged_job_of_the_readme_runs_after_three_kills(broker, programs, tmp_path):
    charge = millpond.App(broker.url, send_timeout=120).task(name="charge")(_charge)
    sent = []

    def send_all():
        for order in range(200):
            charge.send(order)
            sent.append(order)

    with ThreadPoolExecutor(1) as pool:
        sending = pool.submit(send_all)
        for count in (25, 75, 125):
            wait_until(lambda count=count: len(sent) >= count or sending.done(), 120)
            broker.kill()
            broker.start()
        sending.result()
    (tmp_path / "shop.py").write_text(blocks("README.md", "python")[0])
    # With one job at a time, the printed lines do not mix.
    command = [sys.executable, "-m", "millpond", "work", "shop:app", "--concurrency", "1"]
    worker = programs.start(command, environment(broker) | {"PYTHONUNBUFFERED": "1"})
    api = Api(broker)
    wait_until(lambda: [task["totals"]["acked"] for task in api.ok("GET", "/v1/tasks")["tasks"]] == [len(sent)], 240)
    assert sorted(int(line.split()[-1]) for line in worker.output.splitlines()) == sent


def _charge(order: int) -> None:
    """Stands for the README's task in the sender."""
