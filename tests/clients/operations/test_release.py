"""Builds the release artifacts, and uses them as someone without a Rust compiler would."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from harness import REPOSITORY, SMALL_FILES, wait_until
from sdk_support import blocks

NODE_TEST = """
import { startBroker } from "millpond/testing";
const broker = await startBroker();
console.log((await fetch(`${broker.api}/ready`)).status);
await broker.stop();
"""


def run(*command, **options):
    done = subprocess.run(command, capture_output=True, text=True, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def check_wheels(packages, programs, directory, version):
    run(sys.executable, "-m", "venv", directory / "venv")
    env = {"PATH": f"{directory}/venv/bin:/usr/bin:/bin", "PYTHONUNBUFFERED": "1", "MILLPOND_BINARY": ""}
    run(directory / "venv/bin/pip", "install", "--no-index", "--find-links", packages, "millpond[server]")
    assert run("millpond", "--version", env=env) == version

    (directory / "small.toml").write_text(SMALL_FILES)
    (directory / "shop.py").write_text(blocks("README.md", "python")[0])
    serve = "millpond serve --config small.toml --listen 127.0.0.1:0 --http off --api 127.0.0.1:0 --output json"
    broker = programs.start(serve.split(), env)
    env["MILLPOND_API"] = json.loads(wait_until(lambda: broker.output.endswith("\n") and broker.output))["api_url"]
    commands = [line for line in (REPOSITORY / "README.md").read_text().splitlines() if line.startswith("    python ")]
    worker = programs.start(["sh", "-ec", "\n".join(commands)], env)
    wait_until(lambda: worker.output == "charging order 7\n", 60)


def check_npm_packages(packages, directory, version):
    (directory / "package.json").write_text("{}")
    run("npm", "install", "--offline", "--no-audit", *packages.glob("*.tgz"), cwd=directory)
    assert run(directory / "node_modules/.bin/millpond", "--version") == version
    # With an empty environment, the fixture can find the broker only in its package.
    (directory / "test.mjs").write_text(NODE_TEST)
    assert run(shutil.which("node"), "test.mjs", cwd=directory, env={}) == "200\n"


@pytest.mark.timeout(600)
def test_the_release_artifacts_install_and_run(programs, tmp_path):
    binary, packages = os.environ["MILLPOND_BINARY"], tmp_path / "packages"
    version = run(binary, "--version")
    # There is no network, so pip must use the installed hatchling. With this variable, 0 turns the isolation off.
    env = os.environ | {"DPKG_DEB_COMPRESSOR_TYPE": "none", "PIP_NO_BUILD_ISOLATION": "0"}
    paths = run(REPOSITORY / "deploy/release", packages, binary, env=env).splitlines()
    assert set(map(Path, paths)) == set(packages.iterdir())
    assert len(run("sha256sum", "--check", "SHA256SUMS", cwd=packages).splitlines()) == len(paths) - 1
    assert len(list(packages.glob("*.deb"))) == (1 if shutil.which("dpkg-shlibdeps") else 0)

    [tarball] = packages.glob("*.tar.gz")
    run("tar", "--extract", "--file", tarball, cwd=tmp_path)
    assert run(tmp_path / tarball.name.removesuffix(".tar.gz") / "millpond", "--version") == version
    check_wheels(packages, programs, tmp_path, version)
    check_npm_packages(packages, tmp_path, version)
