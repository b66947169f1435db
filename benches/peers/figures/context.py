"""What all figures of a run have in common: the commit, the binary, the machine and the date."""

import hashlib
import os
import platform
import re
import subprocess
import time
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from pathlib import Path
from statistics import median
from tempfile import TemporaryFile
from typing import Self

from processes import MeasurementError

ROOT = Path(__file__).resolve().parents[3]
NOT_THE_PRODUCT = ["benches", "docs", "tests", ".ci", "*.md"]


@dataclass(frozen=True)
class Context:
    commit: str
    profile: str
    binary_sha256: str
    cores: int
    cpu: str
    is_virtual: bool
    memory_gib: int
    kernel: str
    file_system: str
    date: str

    @classmethod
    def collect(cls, binary: Path, profile: str, directory: Path) -> Self:
        if not directory.is_dir():
            raise MeasurementError(f"{directory} is not a directory")
        cpus = Path("/proc/cpuinfo").read_text()
        model = re.search(r"^model name\s*: (.+)$", cpus, re.MULTILINE)
        with binary.open("rb") as file:
            digest = hashlib.file_digest(file, "sha256").hexdigest()
        return cls(
            commit=commit_of(binary),
            profile=profile,
            binary_sha256=digest,
            cores=len(os.sched_getaffinity(0)),
            cpu=" ".join(re.sub(r"\((R|TM)\)| Processor", "", model[1]).split()) if model else platform.machine(),
            is_virtual=" hypervisor" in cpus,
            memory_gib=round(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30),
            kernel=".".join(platform.release().split(".")[:2]),
            file_system=_output("df", "--output=fstype", directory).split()[-1],
            date=datetime.now(UTC).date().isoformat(),
        )

    def differences(self, other: Self) -> str:
        return ", ".join(name for name, value in asdict(self).items() if value != getattr(other, name))


@dataclass(frozen=True)
class CpuTimes:
    """The whole machine's CPU time, in ticks."""

    total: int
    idle: int
    # The time that the host withheld from a virtual machine.
    stolen: int

    @classmethod
    def now(cls) -> Self:
        ticks = [int(word) for word in Path("/proc/stat").read_text().split()[1:9]]
        return cls(sum(ticks), ticks[3] + ticks[4], ticks[7])

    def since(self, earlier: Self) -> Self:
        return type(self)(self.total - earlier.total, self.idle - earlier.idle, self.stolen - earlier.stolen)

    def busy_percent(self) -> float:
        return 100 * (self.total - self.idle - self.stolen) / max(self.total, 1)

    def stolen_percent(self) -> float:
        return round(100 * self.stolen / max(self.total, 1), 1)


def real_sync_ms(directory: Path) -> float:
    """Returns the median time to overwrite and sync 4 KiB, without a simulated delay."""
    times_ms = []
    with TemporaryFile(dir=directory) as file:
        for _ in range(50):
            began = time.perf_counter()
            os.pwrite(file.fileno(), bytes(4096), 0)
            os.fdatasync(file.fileno())
            times_ms.append(1000 * (time.perf_counter() - began))
    return median(times_ms)


def check_source(root: Path, binary: Path, written: Iterable[Path]) -> None:
    """Checks that the tree is committed, apart from the files that a run writes, and has the binary's product code."""
    if changed := _output("git", "-C", root, "status", "--porcelain", "--", *(f":!{path}" for path in written)):
        raise MeasurementError(f"commit these changes first, or make a --trial:\n{changed.rstrip()}")
    built = commit_of(binary)
    product = (f":!{path}" for path in NOT_THE_PRODUCT)
    if changed := _output("git", "-C", root, "diff", "--name-only", built, "HEAD", "--", *product):
        advice = "build it again, or make a --trial"
        raise MeasurementError(f"these files differ from commit {built} of {binary}; {advice}:\n{changed.rstrip()}")


def commit_of(binary: Path) -> str:
    found = re.search(r"\((\w+)\)", _output(binary, "--version"))
    return found[1] if found else "unknown"


def _output(*command: str | Path) -> str:
    return subprocess.check_output(command, text=True)
