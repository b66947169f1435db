"""Runs an example shop as in production: a website, workers and a relay, with nginx in front of the broker."""

import os
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from harness import REPOSITORY, Broker, free_address, wait_until
from postgres_support import Database
from sdk_support import Program, Programs

SHOPS = ["django-shop", "node-shop"]
KINDS = 47
"""The handlers that are added to a shop's own tasks."""
QUIET_TASK, CRM_TASK, FLOOD_TASK = "reset_password", "sync_crm", "import_row"
"""The tasks that are added to the queue of a shop's payments."""
CRASH_EXIT_CODE = 70
PROXY_ERRORS = [500, 502, 503, 504, 404, 403]

# Apart from the paths and the errors on demand, these are nginx's defaults.
NGINX = """
daemon off;
master_process off;
pid nginx.pid;
events {{}}
http {{
    access_log access.log;
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    scgi_temp_path scgi;
    uwsgi_temp_path uwsgi;
    server {{
        listen {address};
        {errors}
        location / {{ proxy_pass {broker}; }}
    }}
}}
"""


def shop_environment(directory: Path, database: Database, address: str) -> dict[str, str]:
    """Returns the variables with which a shop's `run` serves `address`, and writes only to `directory`."""
    (directory / "millpond").symlink_to(os.environ["MILLPOND_BINARY"])
    places = {"PATH": f"{directory}:{os.environ['PATH']}", "HOME": str(directory)}
    return places | {"DATABASE_URL": database.url, "PORT": address.partition(":")[2]}


def wait_for_listener(program: Program, address: str) -> None:
    def is_listening() -> bool:
        assert program.process.poll() is None, program.log
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", int(address.partition(":")[2]))) == 0

    wait_until(is_listening, 60)


class Nginx:
    def __init__(self, programs: Programs, broker: Broker) -> None:
        self.address = free_address()
        self._directory = programs.directory / "nginx"
        self._directory.mkdir()
        errors = "".join(f"if (-f {self._directory}/{status}) {{ return {status}; }}" for status in PROXY_ERRORS)
        (self._directory / "conf").write_text(NGINX.format(address=self.address, errors=errors, broker=broker.url))
        server = programs.start(["/usr/sbin/nginx", "-p", self._directory, "-c", "conf", "-e", "error.log"], {})
        wait_for_listener(server, self.address)

    @contextmanager
    def failing(self, status: int) -> Iterator[None]:
        """Responds to every request with nginx's own error page."""
        (self._directory / str(status)).touch()
        try:
            yield
        finally:
            (self._directory / str(status)).unlink()


class Deployment:
    def __init__(self, shop: str, programs: Programs, broker: Broker, database: Database) -> None:
        self.broker = broker
        self.nginx = Nginx(programs, broker)
        self.address = free_address()
        self.journal = programs.directory / "journal.jsonl"
        self.journal.touch()
        self.crm_outage = programs.directory / "crm-is-down"
        """The CRM refuses connections while this file exists."""
        self.workers: list[Program] = []
        self.exits: list[Program] = []
        """The workers that have ended without being told to."""
        self._lock = threading.Lock()
        self._programs = programs
        self._run = REPOSITORY / "examples" / shop / "run"
        self._env = broker.env() | shop_environment(programs.directory, database, self.address)
        self._env |= {
            "MILLPOND_API": f"http://{self.nginx.address}",
            "BAD_DAY_JOURNAL": str(self.journal),
            "BAD_DAY_CRM_OUTAGE": str(self.crm_outage),
            "BAD_DAY_KINDS": str(KINDS),
            "DJANGO_SETTINGS_MODULE": "bad_day.django_jobs.settings",
            "PYTHONPATH": str(Path(__file__).parents[1]),
            "NODE_OPTIONS": f"--import={Path(__file__).with_name('node-jobs.js').as_uri()}",
        }

    def start(self) -> None:
        migration, web = self._start("migrate"), self._start("web")
        self.workers = [self._start("worker"), self._start("worker")]
        assert migration.wait() == 0, migration.log
        self._relay = self._start("relay")
        wait_for_listener(web, self.address)

    def kill_and_restart_relay(self) -> None:
        assert self._relay.process.poll() is None, self._relay.log
        self._relay.kill()
        self._relay = self._start("relay")

    def replace(self, worker: Program) -> None:
        """Starts a worker's successor, and leaves it to the caller to end the worker."""
        with self._lock:
            if worker in self.workers:
                self.workers[self.workers.index(worker)] = self._start("worker")

    def restart_ended_workers(self) -> None:
        """Does the job of a service manager."""
        with self._lock:
            for index, worker in enumerate(self.workers):
                if worker.process.poll() is not None:
                    self.exits.append(worker)
                    self.workers[index] = self._start("worker")

    def _start(self, part: str) -> Program:
        return self._programs.start([self._run, part], self._env)
