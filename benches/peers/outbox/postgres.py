"""Starts a new PostgreSQL on loopback with its default settings, which sync every commit, and runs its clients."""

import os
import re
import secrets
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from processes import MeasurementError, Process, clean_environment, free_port, wait_for_start


@dataclass(frozen=True)
class Postgres:
    programs: Path
    url: str

    def query(self, statements: str) -> str:
        """Runs and commits each statement, and returns the rows as text."""
        return self._run("psql", statements, "--no-psqlrc", "--quiet", "-At", "--set", "ON_ERROR_STOP=1").strip()

    def commits_per_s(self, statement: str, writers: int, seconds: int) -> float:
        """Returns the rate at which pgbench's clients commit the statement."""
        threads = min(writers, len(os.sched_getaffinity(0)))
        options = [f"--client={writers}", f"--jobs={threads}", f"--time={seconds}", "--protocol=prepared"]
        output = self._run("pgbench", statement, "--no-vacuum", "--file=-", *options)
        if not (found := re.search(r"^tps = ([\d.]+)", output, re.MULTILINE)):
            raise MeasurementError(f"pgbench printed no rate:\n{output}")
        return float(found[1])

    def _run(self, program: str, stdin: str, *options: str) -> str:
        command = [str(self.programs / program), *options, self.url]
        done = subprocess.run(command, input=stdin, env=clean_environment(), capture_output=True, text=True)
        if done.returncode:
            raise MeasurementError(f"{program} exited with {done.returncode}: {done.stderr}")
        return done.stdout


@contextmanager
def postgres(directory: Path) -> Iterator[Postgres]:
    """Runs a server with its files in a new directory. Under root, it runs as the user `postgres`."""
    programs, port, password = _find_programs(), free_port(), secrets.token_hex()
    directory.mkdir()
    (directory / "password").write_text(password)
    user = "postgres" if os.geteuid() == 0 else None
    if user:
        for path in [directory, directory / "password"]:
            shutil.chown(path, user)
    directory.chmod(0o700)

    @contextmanager
    def running(program: str, *options: str) -> Iterator[Process]:
        command = [str(programs / program), "-D", "data", *options]
        process = Process(command, directory / f"{program}.log", {}, directory, user)
        try:
            yield process
        finally:
            # After SIGKILL, the server would leave its shared memory behind.
            process.kill(signal.SIGQUIT)

    account = ["--username=bench", "--pwfile=password", "--auth=scram-sha-256"]
    with running("initdb", *account, "--encoding=UTF8", "--no-locale", "--no-sync") as initdb:
        initdb.wait_for_success()

    def connect() -> None:
        if subprocess.run([programs / "pg_isready", "--quiet", "--host=127.0.0.1", f"--port={port}"]).returncode:
            raise ConnectionError

    with running("postgres", "-h", "127.0.0.1", "-p", str(port), "-c", "unix_socket_directories=") as server:
        wait_for_start(server, connect)
        yield Postgres(programs, f"postgresql://bench:{password}@127.0.0.1:{port}/postgres?sslmode=disable")


def _find_programs() -> Path:
    # Debian keeps the server's programs off the PATH.
    initdb = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    if initdb is None:
        raise MeasurementError("initdb is neither on the PATH nor under /usr/lib/postgresql; install PostgreSQL")
    return Path(initdb).resolve().parent
