"""Starts the processes of a measurement, reads their memory, and ends them."""

import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

APPS = Path(__file__).parent / "apps"
START_TIMEOUT_S = 60
TASK_TIMEOUT_S = 120


class MeasurementError(Exception):
    """A server or a worker has failed, so there is no valid result."""


class Process:
    """A process that leads a group of its own, and writes its output to a log."""

    def __init__(
        self, command: Sequence[str], log: Path, variables: Mapping[str, str], cwd: Path = APPS, user: str | None = None
    ) -> None:
        self.name, self.log = log.stem, log
        with log.open("wb") as output:
            self._child = subprocess.Popen(
                command,
                env={**clean_environment(), **variables},
                cwd=cwd,
                user=user,
                group=user,
                extra_groups=[] if user else None,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                process_group=0,
            )

    @property
    def pid(self) -> int:
        return self._child.pid

    def error(self, problem: str) -> MeasurementError:
        return MeasurementError(f"the {self.name} {problem}; its output ends with:\n{self.log.read_text()[-2_000:]}")

    def check_running(self) -> None:
        if (code := self._child.poll()) is not None:
            raise self.error(f"exited with {code}")

    def wait_for_success(self) -> None:
        if code := self._child.wait():
            raise self.error(f"exited with {code}")

    def has_succeeded(self, timeout_s: float) -> bool:
        """Waits at most this long for a successful exit."""
        try:
            self._child.wait(timeout_s)
        except subprocess.TimeoutExpired:
            return False
        self.wait_for_success()
        return True

    def memory_mib(self) -> float:
        """Returns the proportional set size of the process and its descendants, in which shared pages count once."""
        total_kib, pending = 0, [self._child.pid]
        while pending:
            directory = Path("/proc", str(pending.pop()))
            with suppress(FileNotFoundError, ProcessLookupError):
                lines = (directory / "smaps_rollup").read_text().splitlines()
                total_kib += sum(int(line.split()[1]) for line in lines if line.startswith("Pss:"))
                pending += [int(pid) for file in directory.glob("task/*/children") for pid in file.read_text().split()]
        return total_kib / 1024

    def peak_memory_mib(self) -> float:
        """Returns the highest resident set size that the process has had."""
        return self._status_mib("VmHWM")

    def anonymous_memory_mib(self) -> float:
        """Returns the resident memory without mapped files, which is what a broker's budget limits."""
        return self._status_mib("RssAnon")

    def cpu_s(self) -> float:
        """Returns the CPU time of all threads so far."""
        user, system = Path(f"/proc/{self._child.pid}/stat").read_text().rpartition(")")[2].split()[11:13]
        return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")

    def written_bytes(self) -> int:
        """Returns the bytes that it has sent to a disk so far."""
        lines = Path(f"/proc/{self._child.pid}/io").read_text().splitlines()
        return next(int(line.split()[1]) for line in lines if line.startswith("write_bytes:"))

    def kill(self, how: signal.Signals = signal.SIGKILL) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self._child.pid, how)
        self._child.wait()

    def _status_mib(self, field: str) -> float:
        self.check_running()
        lines = Path(f"/proc/{self._child.pid}/status").read_text().splitlines()
        return next(int(line.split()[1]) for line in lines if line.startswith(f"{field}:")) / 1024


@contextmanager
def running(command: Sequence[str], log: Path, **variables: str) -> Iterator[Process]:
    """Runs a command with these additional environment variables until the end of the block."""
    process = Process(command, log, variables)
    try:
        yield process
    finally:
        process.kill()


def clean_environment() -> dict[str, str]:
    """Returns the environment without the variables that would configure a server or its clients."""
    return {name: value for name, value in os.environ.items() if not name.startswith(("MILLPOND_", "CELERY_", "PG"))}


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


def wait_until(processes: Sequence[Process], is_done: Callable[[], bool], task: str) -> None:
    deadline = time.monotonic() + TASK_TIMEOUT_S
    while not is_done():
        for process in processes:
            process.check_running()
        if time.monotonic() > deadline:
            raise processes[0].error(f"did not {task} within {TASK_TIMEOUT_S} s")
        time.sleep(0.2)


def wait_for_start(server: Process, connect: Callable[[], object], refusal: type[Exception] = ConnectionError) -> None:
    """Waits until `connect` no longer raises `refusal`."""
    deadline = time.monotonic() + START_TIMEOUT_S
    while time.monotonic() < deadline:
        server.check_running()
        try:
            connect()
            return
        except refusal:
            time.sleep(0.02)
    raise server.error(f"did not start within {START_TIMEOUT_S} s")
