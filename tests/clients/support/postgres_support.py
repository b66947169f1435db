"""Runs PostgreSQL, PgBouncer and `millpond outbox` on loopback. Each pytest worker has one server of each kind.

The servers use their own directories and ports, and have no Unix socket. A cluster of the system is never touched.
`POSTGRES_PROGRAMS` names the directory of another PostgreSQL than Debian's.
"""

import itertools
import json
import os
import shutil
import signal
import socket
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import psycopg
import pytest
from psycopg import sql

from harness import Broker, free_address, wait_until
from sdk_support import Program, Programs

# `app` owns each test's database, `guest` has no rights in it, and `admin` is the superuser.
ROLES = ["app", "guest", "admin"]
PASSWORD = "correct-horse-battery"

# The tests kill processes but never the machine, so nothing needs a sync.
POSTGRES_SETTINGS = """
listen_addresses = '127.0.0.1'
unix_socket_directories = ''
fsync = off
shared_buffers = 32MB
dynamic_shared_memory_type = mmap
jit = off
ssl = on
ssl_cert_file = '../server.crt'
ssl_key_file = '../server.key'
ssl_ca_file = '../authority.crt'
"""

POSTGRES_ACCESS = """
hostssl all certified 127.0.0.1/32 cert
host    all certified 127.0.0.1/32 reject
host    all all       127.0.0.1/32 scram-sha-256
"""

PGBOUNCER_SETTINGS = """
[databases]
* = host=127.0.0.1 port={server_port}
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
auth_type = scram-sha-256
auth_file = users.txt
pool_mode = transaction
server_login_retry = 0.2
; Consecutive transactions of a client get different connections, and session state never survives one.
server_round_robin = 1
server_reset_query_always = 1
"""


def make_certificate(directory: Path, name: str, host: str, issuer: str | None = None) -> Path:
    """Writes NAME.key and NAME.crt, and returns the certificate. Without an issuer, it is that of an authority."""
    command = ["openssl", "req", "-x509", "-nodes", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
    command += ["-subj", f"/CN={host}", "-keyout", f"{name}.key", "-out", f"{name}.crt"]
    if issuer:
        command += ["-CA", f"{issuer}.crt", "-CAkey", f"{issuer}.key"]
        command += ["-addext", f"subjectAltName=DNS:{host}", "-addext", "basicConstraints=CA:FALSE"]
    subprocess.run(command, cwd=directory, check=True, capture_output=True)
    return directory / f"{name}.crt"


class Server:
    """A server process with a directory and a port of its own. Under root, it runs as the user `postgres`."""

    def __init__(self) -> None:
        # Other users cannot enter pytest's temporary directories.
        self.directory = Path(tempfile.mkdtemp(prefix="millpond-postgres-"))
        self.port = int(free_address().partition(":")[2])
        self.process: subprocess.Popen[bytes] | None = None

    def spawn(self, *command: str | Path) -> "subprocess.Popen[bytes]":
        user: dict[str, Any] = {}
        if os.geteuid() == 0:
            user = {"user": "postgres", "group": "postgres", "extra_groups": []}
            for path in [self.directory, *self.directory.iterdir()]:
                shutil.chown(path, "postgres", "postgres")
        with (self.directory / "log").open("ab") as log:
            return subprocess.Popen(command, cwd=self.directory, stdout=log, stderr=log, **user)

    def wait_until_ready(self, probe: Callable[[], object]) -> None:
        """Waits until `probe` no longer fails to connect."""

        def is_ready() -> bool:
            assert self.process is not None and self.process.poll() is None, self.log
            try:
                probe()
            except (OSError, psycopg.OperationalError):
                return False
            return True

        wait_until(is_ready, 60)

    @property
    def log(self) -> str:
        return (self.directory / "log").read_text(errors="replace")

    def stop(self, how: signal.Signals) -> None:
        if self.process is not None:
            self.process.send_signal(how)
            self.process.wait()
            self.process = None

    def remove(self, how: signal.Signals) -> None:
        self.stop(how)
        shutil.rmtree(self.directory)


class Postgres(Server):
    """PostgreSQL, with optional TLS. Its certificate is for the name `localhost`, and is signed by `authority`."""

    def __init__(self) -> None:
        super().__init__()
        chosen = os.environ.get("POSTGRES_PROGRAMS")
        self.programs = Path(chosen) if chosen else max(Path("/usr/lib/postgresql").glob("*/bin/initdb")).parent
        self.data = self.directory / "data"
        self.authority = make_certificate(self.directory, "authority", "Millpond tests")
        make_certificate(self.directory, "server", "localhost", issuer="authority")
        self.admin = Database(self.port, "postgres", "admin")

    def initialize(self) -> None:
        """Creates the data directory and the roles, and starts the server."""
        (self.directory / "password").write_text(PASSWORD)
        options = ["--username=admin", "--pwfile=password", "--auth=scram-sha-256", "--encoding=UTF8", "--no-locale"]
        assert self.spawn(self.programs / "initdb", "--no-sync", *options, self.data).wait() == 0, self.log
        (self.data / "postgresql.conf").write_text(POSTGRES_SETTINGS)
        (self.data / "pg_hba.conf").write_text(POSTGRES_ACCESS)
        self.start()
        self.admin.execute(
            f"CREATE ROLE app LOGIN PASSWORD '{PASSWORD}'; CREATE ROLE guest LOGIN PASSWORD '{PASSWORD}'"
        )

    def start(self) -> None:
        self.process = self.spawn(self.programs / "postgres", "-D", self.data, "-p", str(self.port))
        self.wait_until_ready(lambda: self.admin.connect().close())

    @contextmanager
    def stopped(self, how: signal.Signals) -> Iterator[None]:
        """Stops the server for a `with` block. It takes SIGQUIT as a crash, and SIGINT as a clean shutdown."""
        self.stop(how)
        try:
            yield
        finally:
            self.start()


class PgBouncer(Server):
    """PgBouncer in transaction mode, without TLS, in front of every database of a server."""

    def start(self, server_port: int, more_settings: str = "") -> None:
        settings = PGBOUNCER_SETTINGS.format(port=self.port, server_port=server_port) + more_settings
        (self.directory / "pgbouncer.ini").write_text(settings)
        (self.directory / "users.txt").write_text("".join(f'"{role}" "{PASSWORD}"\n' for role in ROLES))
        self.process = self.spawn("/usr/sbin/pgbouncer", "pgbouncer.ini")
        self.wait_until_ready(lambda: socket.create_connection(("127.0.0.1", self.port)).close())


@dataclass(frozen=True)
class Database:
    """The address of one database, and the role that connects to it."""

    port: int
    name: str
    user: str = "app"
    password: str = PASSWORD
    host: str = "127.0.0.1"
    parameters: str = "sslmode=disable"

    @property
    def url(self) -> str:
        return f"postgresql://{self.user}:{self.password}@{self.host}:{self.port}/{self.name}?{self.parameters}"

    def connect(self, *, autocommit: bool = False) -> psycopg.Connection[Any]:
        """Opens a connection that prepares no statements, so that it also works through PgBouncer."""
        return psycopg.connect(self.url, autocommit=autocommit, prepare_threshold=None, gssencmode="disable")

    def execute(self, query: str | sql.Composed, parameters: Sequence[Any] | None = None) -> list[Any]:
        """Runs and commits a statement, and returns its rows as tuples."""
        with self.connect(autocommit=True) as connection:
            cursor = connection.execute(query, parameters)
            return cursor.fetchall() if cursor.description else []

    def count(self, condition: str = "true", table: str = "millpond_outbox") -> int:
        return int(self.execute(f"SELECT count(*) FROM {table} WHERE {condition}")[0][0])

    def wait_until_empty(self, table: str = "millpond_outbox", seconds: float = 60) -> None:
        with self.connect(autocommit=True) as connection:
            wait_until(lambda: not connection.execute(f"SELECT 1 FROM {table} LIMIT 1").fetchall(), seconds)


@cache
def schema(*args: str) -> str:
    """Returns the SQL that `millpond outbox schema` prints."""
    command = [os.environ["MILLPOND_BINARY"], "outbox", "schema", *args]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


class Commands:
    """Runs `millpond outbox` commands."""

    def __init__(self, programs: Programs) -> None:
        self._programs = programs

    def start(self, database: Database, broker: Broker | None, *args: str, **env: str) -> Program:
        """Starts a command. Without a broker, the server's address is a closed loopback port."""
        reach = broker.env() if broker else {"MILLPOND_SERVER": "millpond://127.0.0.1:1"}
        # The home directory could hold a root certificate or a password file.
        defaults = reach | {"MILLPOND_DATABASE_URL": database.url, "HOME": str(self._programs.directory)}
        return self._programs.start([os.environ["MILLPOND_BINARY"], "outbox", *args], defaults | env)

    def relay(self, database: Database, broker: Broker, *args: str, **env: str) -> Program:
        """Starts a relay, which runs until the test ends."""
        return self.start(database, broker, "relay", *args, **env)

    def json(self, database: Database, broker: Broker | None, *args: str, **env: str) -> Any:
        """Runs a command that must succeed, and returns its JSON."""
        program = self.start(database, broker, *args, "--output", "json", **env)
        assert program.wait() == 0, program.output + program.log
        return json.loads(program.output)

    def drain(self, database: Database, broker: Broker, *args: str, **env: str) -> Any:
        """Runs `relay --once`, which must succeed, and returns its JSON."""
        return self.json(database, broker, "relay", "--once", *args, **env)


@pytest.fixture(scope="session")
def postgres() -> Iterator[Postgres]:
    server = Postgres()
    try:
        server.initialize()
        yield server
    finally:
        server.remove(signal.SIGQUIT)


@pytest.fixture(scope="session")
def pgbouncer(postgres: Postgres) -> Iterator[PgBouncer]:
    server = PgBouncer()
    try:
        server.start(postgres.port)
        yield server
    finally:
        # PgBouncer has no handler for SIGQUIT, which the background jobs of a shell ignore.
        server.remove(signal.SIGKILL)


_DATABASE_NUMBERS = itertools.count()


@pytest.fixture
def empty_database(postgres: Postgres) -> Iterator[Database]:
    """A new database without tables."""
    name = f"test_{next(_DATABASE_NUMBERS)}"
    postgres.admin.execute(f"CREATE DATABASE {name} OWNER app")
    yield Database(postgres.port, name)
    postgres.admin.execute(f"DROP DATABASE {name} WITH (FORCE)")


@pytest.fixture
def database(empty_database: Database) -> Database:
    """A new database with the table `millpond_outbox`."""
    empty_database.execute(schema())
    return empty_database


@pytest.fixture
def pooled(database: Database, pgbouncer: PgBouncer) -> Database:
    """The same database as `database`, reached through PgBouncer."""
    return Database(pgbouncer.port, database.name)


@pytest.fixture
def outbox(programs: Programs) -> Commands:
    """Runs `millpond outbox` commands. Their logs are shown if the test fails."""
    return Commands(programs)
