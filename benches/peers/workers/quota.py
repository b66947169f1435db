"""Holds a process to a share of one core, in a control group of its own. It needs the right to create one."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from processes import MeasurementError

ROOT = Path("/sys/fs/cgroup")
# The kernel's smallest quota. With the shortest period, a throttled process resembles one on a slow core.
QUOTA_US = 1_000


@contextmanager
def cpu_quota(pid: int, percent: int) -> Iterator[None]:
    is_version_1 = (ROOT / "cpu/cpu.cfs_quota_us").exists()
    parent = ROOT / "cpu" if is_version_1 else ROOT
    group, period_us = parent / f"millpond-bench-{os.getpid()}-{pid}", QUOTA_US * 100 // percent
    version_1 = {"cpu.cfs_period_us": period_us, "cpu.cfs_quota_us": QUOTA_US}
    settings = version_1 if is_version_1 else {"cpu.max": f"{QUOTA_US} {period_us}"}
    try:
        try:
            group.mkdir()
            for name, value in {**settings, "cgroup.procs": pid}.items():
                (group / name).write_text(str(value))
        except OSError as error:
            remedy = "run as root on a machine with the cpu controller of cgroups"
            raise MeasurementError(f"cannot set a CPU quota: {error}; {remedy}") from error
        yield
    finally:
        # Only an empty group can be removed, and the process may have ended.
        with suppress(OSError):
            (parent / "cgroup.procs").write_text(str(pid))
        with suppress(FileNotFoundError):
            group.rmdir()
