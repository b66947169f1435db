"""The marker for a service that cannot be reached, with real clients and real failures, in both libraries."""

import asyncio
import json
import smtplib
import socket
import socketserver
import ssl
import struct
import subprocess
import sys
import threading
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import aiohttp
import asyncpg
import boto3
import botocore.config
import httpx
import millpond
import psycopg
import psycopg2
import pytest
import redis
import requests
import sqlalchemy
from millpond._outages import is_unreachable
from millpond.testing import Broker
from redis.backoff import NoBackoff
from redis.retry import Retry

from postgres_support import Database
from sdk_support import SCENARIOS

pytestmark = pytest.mark.usefixtures("only_loopback")
Call = Callable[[], object]


class Address(NamedTuple):
    host: str
    port: int
    timeout_s: float = 60

    def url(self, scheme: str = "http") -> str:
        return f"{scheme}://{self.host}:{self.port}"


def hang_up(connection: socket.socket) -> None:
    """Acts as a TCP proxy whose service is down. It reads on, because unread bytes would cause a reset."""
    connection.shutdown(socket.SHUT_WR)
    while connection.recv(4096):
        pass


def reset(connection: socket.socket) -> None:
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    connection.close()


def respond(connection: socket.socket) -> None:
    """Hangs up in the middle of /cut, never responds to /slow, and finds nothing else."""
    request = connection.recv(65_536)
    if b"/slow" in request:
        connection.recv(1)
    is_cut = b"/cut" in request
    connection.sendall(b"HTTP/1.1 %d X\r\nContent-Length: %d\r\n\r\n{}" % ((200, 9) if is_cut else (404, 2)))
    hang_up(connection)


def serve(stack: ExitStack, handle: Callable[[socket.socket], None]) -> Address:
    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with suppress(OSError):
                handle(self.request)

    class Server(socketserver.ThreadingTCPServer):
        daemon_threads, request_queue_size = True, 128

    server = stack.enter_context(Server(("127.0.0.1", 0), Handler))
    threading.Thread(target=server.serve_forever, args=(0.05,)).start()
    stack.callback(server.shutdown)
    return Address("127.0.0.1", server.server_address[1])


@pytest.fixture
def failures() -> Iterator[dict[str, Address]]:
    with ExitStack() as stack:
        closed = stack.enter_context(socket.socket())
        closed.bind(("127.0.0.1", 0))
        # Once its backlog is full, the kernel ignores further connections.
        full = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        stack.enter_context(socket.create_connection(full.getsockname()))
        yield {
            "refusal": Address("localhost", closed.getsockname()[1]),
            "reset": serve(stack, reset),
            "hang-up": serve(stack, hang_up),
            "DNS": Address("bank.invalid", 8000),
            "no route": Address("192.0.2.1", 8000),
            "timeout": Address("127.0.0.1", full.getsockname()[1], 2),
        }


@pytest.fixture
def web() -> Iterator[Address]:
    with ExitStack() as stack:
        yield serve(stack, respond)


TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
AWS, AWS_LOCK = boto3.Session(), threading.Lock()


def with_httpx(url: str, timeout_s: float) -> None:
    httpx.get(url, timeout=timeout_s, verify=TLS).raise_for_status()


async def with_async_httpx(url: str, timeout_s: float) -> None:
    async with httpx.AsyncClient(timeout=timeout_s, verify=TLS) as client:
        (await client.get(url)).raise_for_status()


async def with_aiohttp(url: str, timeout_s: float) -> None:
    async with aiohttp.request("GET", url, timeout=aiohttp.ClientTimeout(timeout_s), raise_for_status=True) as response:
        await response.read()


def with_boto3(url: str, timeout_s: float) -> None:
    config = botocore.config.Config(connect_timeout=timeout_s, read_timeout=timeout_s, retries={"max_attempts": 0})
    with AWS_LOCK:
        client = AWS.client("sqs", endpoint_url=url, config=config, verify=False)
    client.list_queues()


HTTP_CLIENTS: dict[str, Callable[[str, float], object]] = {
    "requests": lambda url, timeout_s: requests.get(url, timeout=timeout_s).raise_for_status(),
    "httpx": with_httpx,
    "async httpx": lambda *arguments: asyncio.run(with_async_httpx(*arguments)),
    "aiohttp": lambda *arguments: asyncio.run(with_aiohttp(*arguments)),
    "urllib": lambda url, timeout_s: urllib.request.urlopen(url, timeout=timeout_s, context=TLS).read(),
    "boto3": with_boto3,
}


def with_driver(driver: Any, database: Database, timeout_s: int, query: str) -> None:
    with closing(driver.connect(database.url, connect_timeout=timeout_s)) as connection:
        connection.cursor().execute(query)


async def with_asyncpg(database: Database, timeout_s: int, query: str) -> None:
    connection = await asyncpg.connect(database.url, timeout=timeout_s)
    try:
        await connection.execute(query)
    finally:
        connection.terminate()


def with_sqlalchemy(database: Database, timeout_s: int, query: str) -> None:
    url, arguments = database.url.replace("postgresql", "postgresql+psycopg", 1), {"connect_timeout": timeout_s}
    with sqlalchemy.create_engine(url, connect_args=arguments, poolclass=sqlalchemy.NullPool).connect() as connection:
        connection.exec_driver_sql(query)


SQL_CLIENTS: dict[str, Callable[[Database, int, str], object]] = {
    "psycopg": partial(with_driver, psycopg),
    "psycopg2": partial(with_driver, psycopg2),
    "asyncpg": lambda *arguments: asyncio.run(with_asyncpg(*arguments)),
    "SQLAlchemy": with_sqlalchemy,
}


def misjudged(calls: dict[str, Call], *, expected: bool) -> dict[str, str]:
    """Makes calls that must fail, and returns the errors for which `is_unreachable` is not as expected."""
    with ThreadPoolExecutor(len(calls)) as pool:
        errors = {name: future.exception() for name, future in [(name, pool.submit(calls[name])) for name in calls]}
    return {name: repr(error) for name, error in errors.items() if not error or is_unreachable(error) != expected}


def test_python_knows_each_failure_of_each_client(failures: dict[str, Address]) -> None:
    calls: dict[str, Call] = {}
    for failure, address in failures.items():
        host, port, timeout_s = address
        for name, get in HTTP_CLIENTS.items():
            for scheme in "http", "https":
                calls[f"{failure}: {name}, {scheme}"] = partial(get, address.url(scheme), timeout_s)
        for name, run in SQL_CLIENTS.items():
            calls[f"{failure}: {name}"] = partial(run, Database(port, "shop", host=host), int(timeout_s), "SELECT 1")
        cache = redis.Redis(host, port, socket_connect_timeout=timeout_s, retry=Retry(NoBackoff(), 1))
        calls[f"{failure}: redis"] = cache.ping
        calls[f"{failure}: smtplib"] = partial(smtplib.SMTP, host, port, "localhost", timeout_s)
    calls["no Unix socket: redis"] = redis.Redis(unix_socket_path="/missing", retry=Retry(NoBackoff(), 1)).ping
    assert misjudged(calls, expected=True) == {}


def test_python_knows_a_hang_up_during_a_response(web: Address, empty_database: Database) -> None:
    calls: dict[str, Call] = {name: partial(get, f"{web.url()}/cut", 60) for name, get in HTTP_CLIENTS.items()}
    end_session = "SELECT pg_terminate_backend(pg_backend_pid())"
    calls |= {name: partial(run, empty_database, 60, end_session) for name, run in SQL_CLIENTS.items()}
    assert misjudged(calls, expected=True) == {}


def test_python_takes_no_fault_of_the_request_for_an_outage_even_in_a_fallback(
    web: Address, pooled: Database, database: Database
) -> None:
    def as_fallback(call: Call) -> None:
        try:
            raise ConnectionRefusedError("the cache is down")
        except ConnectionError:
            call()

    calls: dict[str, Call] = {f"404: {name}": partial(get, web.url(), 60) for name, get in HTTP_CLIENTS.items()}
    for name, run in SQL_CLIENTS.items():
        violation = "CREATE TEMP TABLE t (n int NOT NULL); INSERT INTO t VALUES (NULL)"
        calls[f"constraint: {name}"] = partial(run, database, 60, violation)
        calls[f"syntax: {name}"] = partial(run, database, 60, "SELEC connection")
        calls[f"password: {name}"] = partial(run, replace(database, password="wrong"), 60, "")
        calls[f"pooler's password: {name}"] = partial(run, replace(pooled, password="wrong"), 60, "")
    assert misjudged({name: partial(as_fallback, call) for name, call in calls.items()}, expected=False) == {}
    slow = partial(requests.get, f"{web.url()}/slow", timeout=(60, 0.1))
    assert misjudged({"a slow response": slow, "a file": partial(open, "/missing")}, expected=False) == {}


DJANGO = """
import json, sys, django
from django.conf import settings
from millpond._outages import is_unreachable

settings.configure(DATABASES=json.loads(sys.argv[1]), INSTALLED_APPS=["django.contrib.contenttypes"])
django.setup()
from django.contrib.contenttypes.models import ContentType

for alias in settings.DATABASES:
    try:
        ContentType.objects.using(alias).count()
    except django.db.Error as error:
        print(alias, is_unreachable(error), flush=True)
"""


def test_python_knows_each_failure_of_djangos_orm_but_not_a_missing_table(
    failures: dict[str, Address], empty_database: Database
) -> None:
    common = {"ENGINE": "django.db.backends.postgresql", "NAME": empty_database.name, "USER": empty_database.user}
    databases = {
        failure: common | {"HOST": host, "PORT": port, "OPTIONS": {"connect_timeout": timeout_s}}
        for failure, (host, port, timeout_s) in failures.items()
    }
    databases["pool"] = databases["refusal"] | {"OPTIONS": {"pool": {"timeout": 0.2}}}
    working = common | {"HOST": "127.0.0.1", "PORT": empty_database.port, "PASSWORD": empty_database.password}
    command = [sys.executable, "-c", DJANGO, json.dumps(databases | {"default": working})]
    lines = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout.splitlines()
    assert lines == [*(f"{alias} True" for alias in databases), "default False"]


def test_a_task_with_the_marker_keeps_its_job_and_one_with_connection_error_does_not(
    millpond_broker: Broker, failures: dict[str, Address]
) -> None:
    app = millpond.App()

    def connect() -> None:
        psycopg.connect(Database(failures["refusal"].port, "shop").url)

    class Odd(Exception):
        @property
        def response(self) -> None:
            raise RuntimeError("there is none")

    def fail(is_down: bool) -> None:
        raise millpond.Unreachable("status 503") if is_down else Odd()

    marked = app.task(fail, max_attempts=1, outage_for=millpond.Unreachable)
    jobs = [
        app.task(connect, name="outage", max_attempts=1, outage_for=millpond.Unreachable).send(),
        app.task(connect, name="retry", retry_for=millpond.Unreachable).send(),
        marked.send(True),
        marked.send(False),
        app.task(connect, name="narrow", max_attempts=1, outage_for=ConnectionError).send(),
    ]
    millpond_broker.drain(app)
    assert [job.status().state for job in jobs] == ["retrying"] * 3 + ["dead"] * 2


def test_the_python_library_imports_no_client() -> None:
    code = "import sys, millpond; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.split()
    assert {"aiohttp", "botocore", "django", "httpx", "psycopg", "redis", "smtplib", "urllib3"}.isdisjoint(loaded)


def test_typescript_knows_each_failure_of_each_client_and_no_fault_of_a_request(
    failures: dict[str, Address], web: Address, pooled: Database, database: Database
) -> None:
    given = {"failures": failures, "database": database.url, "pooler": pooled.url, "web": web.url()}
    command = ["node", str(SCENARIOS / "unreachable.js"), json.dumps(given)]
    outcomes = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    assert len(outcomes) > 8 * len(failures)
    assert {name: error for name, is_outage, error in outcomes if is_outage == name.startswith("fault")} == {}
