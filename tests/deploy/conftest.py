"""Fixtures that start programs and separate root directories, and remove them when the test ends."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from containers import Image, overlay
from harness import Broker, Cluster
from programs import Programs, run

# The tests mount file systems and use fixed ports.
if not os.environ.get("MILLPOND_ISOLATED"):
    raise pytest.UsageError("run these tests with .ci/deploy, which gives them namespaces of their own")

for name in list(os.environ):
    is_ours = name.startswith(("MILLPOND_", "AWS_", "WEED_", "OTEL_", "ROTEL_", "TRACE", "KUBE", "DOCKER_", "COMPOSE_"))
    is_setting = name.startswith(("MILLPOND_BINARY", "MILLPOND_BACKUP_", "MILLPOND_ACCIDENTS"))
    if not is_setting and (is_ours or name.lower().endswith("_proxy")):
        del os.environ[name]


@pytest.fixture
def programs(tmp_path: Path) -> Iterator[Programs]:
    started = Programs(tmp_path)
    yield started
    started.close()


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[Broker]:
    """A broker that is not started yet, so that a test can configure it."""
    created = Broker(tmp_path / "broker")
    yield created
    created.kill()


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """A cluster of three that is not started yet."""
    created = Cluster(tmp_path)
    yield created
    for member in created.members:
        member.kill()


@pytest.fixture
def root(tmp_path: Path) -> Iterator[Path]:
    """A writable copy of this machine's root directory, whose changes are kept in memory."""
    yield overlay(tmp_path / "memory")
    subprocess.run(["umount", "--lazy", tmp_path / "memory"], check=True)


@pytest.fixture
def image(root: Path, programs: Programs) -> Image:
    return Image(root, programs)


@pytest.fixture(scope="session")
def faults_library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    library = tmp_path_factory.mktemp("faults") / "faults.so"
    run("cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("faults.c"))
    return library
