"""Installs the peers under target/peers, builds the benches, and runs them."""

import json
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Callable, Collection
from pathlib import Path

from command import progress
from context import ROOT
from parts import Part
from processes import MeasurementError

TOOLS = ROOT / "target/peers"
RABBITMQ = "4.2.5"
# The first release that can sync before it acks.
NATS_MIN = (2, 10)
# Cargo's arguments, and the name of the target that they build.
BUILDS = {
    "load": (["build", "--bench", "load"], "load"),
    "peers": (["build", "--package", "millpond-peers"], "millpond-peers"),
}


def prepare(parts: list[Part], profile: str, without: Collection[str], results: Path) -> dict[str, Path]:
    """Provides all that the parts need, before any of them measures. Returns the path of each program."""
    directories = [TOOLS / "redis/bin", TOOLS / "beanstalkd/usr/bin", TOOLS / "rabbitmq/bin"]
    os.environ["PATH"] = os.pathsep.join([os.environ["PATH"], *map(str, directories)])
    needed = {peer for part in parts for peer in part.peers if peer not in without}
    names = sorted({part.program for part in parts})
    if "outbox" in names:
        needed.add("postgres")
    if "workers" in names:
        _require(["node", "npm", "cc", "openssl"], "install Debian's gcc and openssl, and Node 20 or later")
    for peer, provide in PEERS.items():
        if peer in needed:
            provide()
    return {name: _build(name, profile, results) if name in BUILDS else _script(name) for name in names}


def run(command: list[str]) -> tuple[int, str]:
    """Returns a program's exit status and its output. Its progress goes to standard error."""
    # In a group of its own, it gets only one signal at Ctrl-C. A second would interrupt it while it ends its servers.
    with subprocess.Popen(
        command, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, process_group=0
    ) as child:
        try:
            output = child.communicate()[0]
        except KeyboardInterrupt:
            os.killpg(child.pid, signal.SIGTERM)
            child.communicate()
            raise
    return child.returncode, output.decode()


def _build(name: str, profile: str, results: Path) -> Path:
    """Builds a bench once for a run. The copy keeps a later build from changing it between two parts."""
    if not (copy := results / name).exists():
        arguments, target = BUILDS[name]
        progress(f"building {target} with the profile {profile}")
        output = _succeed(
            "cargo", *arguments, "--locked", "--profile", profile, "--message-format=json-render-diagnostics"
        )
        built = [message for message in map(json.loads, output.splitlines()) if message.get("executable")]
        executable = next(message["executable"] for message in built if message["target"]["name"] == target)
        Path(shutil.copy(executable, results / "partial-bench")).replace(copy)
    return copy


def _script(name: str) -> Path:
    """Calls a bench's script, which installs its packages before it reads its options."""
    script = ROOT / "peers" / name / "run"
    progress(f"preparing peers/{name}")
    _succeed(str(script), "--help")
    return script


def _check_nats() -> None:
    version = _succeed("nats-server", "--version") if shutil.which("nats-server") else ""
    if tuple(map(int, re.findall(r"\d+", version))) < NATS_MIN:
        raise MeasurementError(
            "the PATH has no nats-server 2.10 or later, which neither Debian 12 nor conda-forge provides; "
            "install it, or give --without nats"
        )


def _check_postgres() -> None:
    if not shutil.which("initdb") and not any(Path("/usr/lib/postgresql").glob("*/bin/initdb")):
        raise MeasurementError("PostgreSQL is missing; install Debian's or conda-forge's postgresql")


def _install_redis() -> None:
    if not shutil.which("redis-server"):
        _require(["micromamba"], "install it, or Debian's redis-server")
        _script("workers")


def _install_beanstalkd() -> None:
    """Unpacks Debian's package, because installing it would start a service."""
    if not shutil.which("beanstalkd"):
        _require(["apt-get"], "install beanstalkd yourself, or give --without beanstalkd")
        progress("unpacking beanstalkd")
        (directory := TOOLS / "beanstalkd").mkdir(parents=True, exist_ok=True)
        script = "apt-get update -qq && apt-get download -qq -o APT::Sandbox::User=root beanstalkd"
        subprocess.run(["sh", "-c", f"{script} && dpkg-deb --extract beanstalkd_*.deb ."], cwd=directory, check=True)


def _install_rabbitmq() -> None:
    if not shutil.which("rabbitmq-server"):
        _require(["micromamba"], "install it, or Debian's rabbitmq-server, or give --without rabbitmq")
        progress("installing RabbitMQ")
        options = ["--quiet", "--yes", "--override-channels", "--channel", "conda-forge"]
        _succeed("micromamba", "create", *options, "--prefix", str(TOOLS / "rabbitmq"), f"rabbitmq-server={RABBITMQ}")


def _require(programs: list[str], advice: str) -> None:
    if absent := [program for program in programs if not shutil.which(program)]:
        raise MeasurementError(f"the PATH has no {' and no '.join(absent)}; {advice}")


def _succeed(*command: str) -> str:
    status, output = run(list(command))
    if status:
        raise MeasurementError(f"`{' '.join(command)}` exited with {status}")
    return output


# Those that can only be checked come first, so that a run fails before it installs anything.
PEERS: dict[str, Callable[[], None]] = {
    "nats": _check_nats,
    "postgres": _check_postgres,
    "redis": _install_redis,
    "beanstalkd": _install_beanstalkd,
    "rabbitmq": _install_rabbitmq,
}
