"""The marker for a service that cannot be reached, with real clients and real failures, in both libraries."""

import asyncio
import json
import signal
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
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
import asyncpg
import boto3
import boto3.s3.transfer
import botocore.config
import httpx
import millpond
import psycopg
import psycopg2
import pytest
import redis
import redis.asyncio
import redis.crc
import requests
import sqlalchemy
import uvloop
from millpond._outages import is_unreachable
from millpond.testing import Broker
from redis.backoff import NoBackoff
from redis.retry import Retry

from harness import wait_until
from postgres_support import PASSWORD, Database, PgBouncer, Postgres
from redis_support import free_port, running_redis
from sdk_support import SCENARIOS

pytestmark = pytest.mark.usefixtures("only_loopback")
Call = Callable[[], object]
# The rest of each response that ends too soon, by its path.
CUTS = {
    "/cut": b"Content-Length: 9\r\n\r\n{}",
    "/closing": b"Connection: close\r\nContent-Length: 9\r\n\r\n{}",
    "/chunked": b"Transfer-Encoding: chunked\r\n\r\n9\r\n{}",
    "/last-chunks": b"Connection: close\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n",
}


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
    """Hangs up in the middle of each of the CUTS, never responds to /slow, and finds nothing else."""
    request = connection.recv(65_536)
    if b"/slow" in request:
        connection.recv(1)
    cut = next((rest for path, rest in CUTS.items() if path.encode() in request), None)
    if request.startswith(b"HEAD"):
        cut = b"Connection: close\r\nContent-Length: 9\r\n\r\n"
    connection.sendall(b"HTTP/1.1 200 X\r\n" + cut if cut else b"HTTP/1.1 404 X\r\nContent-Length: 2\r\n\r\n{}")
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


@pytest.fixture
def caches(tmp_path: Path) -> Iterator[dict[str, int]]:
    """The ports of Redis servers, by their state."""
    with ExitStack() as stack:
        closed = free_port()
        settings = {
            "working": "",
            "locked": "requirepass secret",
            "full": "maxclients 1",
            "cluster": f"cluster-enabled yes\ncluster-port {free_port()}",
            "replica": f"replicaof 127.0.0.1 {closed}\nreplica-serve-stale-data no",
        }
        ports = {name: stack.enter_context(running_redis(tmp_path, text)) for name, text in settings.items()}
        watch = f"sentinel monitor shop 127.0.0.1 {closed} 1\nsentinel down-after-milliseconds shop 1"
        ports["sentinel"] = stack.enter_context(running_redis(tmp_path, watch, "--sentinel"))

        def is_filled() -> bool:
            with suppress(redis.ConnectionError):
                return bool(stack.enter_context(redis.Redis(port=ports["full"], single_connection_client=True)).ping())
            return False

        wait_until(is_filled)
        # With one slot, the node belongs to a cluster that lacks all the others.
        with redis.Redis(port=ports["cluster"]) as node, redis.Redis(port=ports["sentinel"]) as sentinel:
            node.execute_command("CLUSTER", "ADDSLOTS", redis.crc.key_slot(b"visits"))
            wait_until(lambda: sentinel.sentinel_masters()["shop"]["is_sdown"])
        yield ports | {"closed": closed}


@pytest.fixture
def logins(postgres: Postgres, pooled: Database, database: Database) -> Iterator[dict[str, Database]]:
    """Logins that PostgreSQL, PgBouncer or the driver refuses. Those that are an outage have a name that says so."""
    private, closed = (f"{database.name}_{kind}" for kind in ["private", "closed"])
    for statement in [
        f"CREATE ROLE disabled PASSWORD '{PASSWORD}'",
        f"CREATE ROLE limited LOGIN CONNECTION LIMIT 0 PASSWORD '{PASSWORD}'",
        f"CREATE DATABASE {private}",
        f"REVOKE ALL ON DATABASE {private} FROM PUBLIC",
        f"CREATE DATABASE {closed} ALLOW_CONNECTIONS false",
    ]:
        postgres.admin.execute(statement)
    yield {
        "disabled role": replace(database, user="disabled"),
        "disabled role at two addresses": replace(database, user="disabled", host="localhost"),
        "no right": replace(database, name=private),
        "closed database": replace(database, name=closed),
        "missing database": replace(database, name="too_many"),
        "rejected host": replace(database, user="certified"),
        "bad setting": replace(database, parameters="sslmode=disable&options=-cwork_mem%3Dmuch"),
        "pooler's bad setting": replace(pooled, parameters="sslmode=disable&options=-cwork_mem%3D1MB"),
        "pooler's missing user": replace(pooled, user="nobody"),
        "no TLS": replace(pooled, parameters="sslmode=require"),
        "missing authority": replace(database, parameters="sslmode=verify-full&sslrootcert=/missing"),
        "outage: too many connections": replace(database, user="limited"),
    }
    postgres.admin.execute("DROP ROLE disabled, limited")


TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
ONCE: dict[str, Any] = {"retry": Retry(NoBackoff(), 0)}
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
    assert misjudged(calls, expected=True) == {}


def test_python_knows_a_stopped_server_on_a_unix_socket() -> None:
    async def with_connector() -> None:
        async with aiohttp.ClientSession(connector=aiohttp.UnixConnector("/missing")) as session:
            await session.get("http://shop")

    def with_socket() -> None:
        with socket.socket(socket.AF_UNIX) as plain:
            plain.connect("/missing")

    transport = httpx.AsyncHTTPTransport(uds="/missing")
    waits = {
        "aiohttp": with_connector,
        "asyncpg": partial(asyncpg.connect, host="/missing", user="app"),
        "httpx": partial(httpx.AsyncClient(transport=transport).get, "http://shop"),
        "redis": lambda: redis.asyncio.Redis(unix_socket_path="/missing", retry=None).execute_command("PING"),
        "streams": partial(asyncio.open_unix_connection, "/missing"),
    }
    calls: dict[str, Call] = {
        "httpx": partial(httpx.Client(transport=httpx.HTTPTransport(uds="/missing")).get, "http://shop"),
        "psycopg": partial(psycopg.connect, host="/missing"),
        "psycopg2": partial(psycopg2.connect, host="/missing"),
        "redis": redis.Redis(unix_socket_path="/missing", **ONCE).ping,
        "socket": with_socket,
    }
    assert misjudged(calls, expected=True) == {}
    for loop in asyncio, uvloop:
        calls = {name: lambda wait=wait, loop=loop: loop.run(wait()) for name, wait in waits.items()}
        assert misjudged(calls, expected=True) == {}, loop


def test_python_tells_a_redis_that_cannot_serve_from_one_that_refuses(caches: dict[str, int]) -> None:
    def sentinel(port: int) -> redis.Sentinel:
        return redis.Sentinel([("127.0.0.1", port)], sentinel_kwargs=ONCE)

    def count_in_cluster(port: int, **options: Any) -> None:
        redis.RedisCluster("127.0.0.1", port, **ONCE, **options).incr("visits")

    calls: dict[str, Call] = {
        name: partial(redis.Redis(port=caches[name], **ONCE).get, "visits") for name in ["full", "cluster", "replica"]
    }
    for name in "sentinel", "closed":
        calls[f"{name}: master"] = sentinel(caches[name]).master_for("shop", **ONCE).ping
        calls[f"{name}: replica"] = sentinel(caches[name]).slave_for("shop", **ONCE).ping
    calls["no node"] = partial(count_in_cluster, caches["closed"])
    calls["missing slots"] = partial(count_in_cluster, caches["cluster"])
    calls["cluster is down"] = partial(count_in_cluster, caches["cluster"], require_full_coverage=False)
    assert misjudged(calls, expected=True) == {}

    calls = {
        "no password": redis.Redis(port=caches["locked"], **ONCE).ping,
        "wrong password": redis.Redis(port=caches["locked"], password="wrong", **ONCE).ping,
        "cluster's password": partial(count_in_cluster, caches["locked"]),
        "sentinel's password": sentinel(caches["locked"]).master_for("shop", **ONCE).ping,
        "no cluster": partial(count_in_cluster, caches["working"]),
        "bad command": partial(redis.Redis(port=caches["working"]).execute_command, "CLUSTERDOWN"),
    }
    assert misjudged(calls, expected=False) == {}


def test_python_takes_no_refused_login_for_an_outage(logins: dict[str, Database]) -> None:
    for expected in True, False:
        calls: dict[str, Call] = {
            f"{login}: {name}": partial(run, database, 60, "SELECT 1")
            for login, database in logins.items()
            for name, run in SQL_CLIENTS.items()
            if login.startswith("outage") == expected
        }
        assert misjudged(calls, expected=expected) == {}


def test_both_libraries_know_a_pooler_whose_database_is_down() -> None:
    pooler = PgBouncer()
    try:
        pooler.start(free_port(), "query_wait_timeout = 1\nclient_login_timeout = 1")
        database = Database(pooler.port, "shop")
        # It responds in other words once it has seen the server fail.
        for _ in range(2):
            calls: dict[str, Call] = {name: partial(run, database, 60, "SELECT 1") for name, run in SQL_CLIENTS.items()}
            assert misjudged(calls, expected=True) == {}
        assert misjudged_by_typescript(logins={"outage": database.url}) == {}
    finally:
        pooler.remove(signal.SIGKILL)


def test_python_tells_the_pipe_of_a_subprocess_from_a_socket() -> None:
    def send_report() -> None:
        with subprocess.Popen(["true"], stdin=subprocess.PIPE) as child:
            child.wait()
            pipe = child.stdin
            pipe.write(bytes(100_000))

    async def write_async() -> None:
        child = await asyncio.create_subprocess_exec("true", stdin=subprocess.PIPE)
        while True:
            child.stdin.write(bytes(100_000))
            await child.stdin.drain()

    async def wait_async() -> None:
        child = await asyncio.create_subprocess_exec("sleep", "0.3")
        try:
            await asyncio.wait_for(child.wait(), 0.01)
        finally:
            await child.wait()

    def send(write: Callable[[socket.socket], object]) -> None:
        own, other = socket.socketpair()
        other.close()
        with own:
            write(own)

    calls: dict[str, Call] = {
        "pipe": send_report,
        "async pipe": lambda: asyncio.run(write_async()),
        "timeout": partial(subprocess.run, ["sleep", "60"], timeout=0.01),
        "async timeout": lambda: asyncio.run(wait_async()),
        "missing program": partial(subprocess.run, ["/missing"]),
    }
    assert misjudged(calls, expected=False) == {}
    calls = {
        "socket": partial(send, lambda own: own.sendall(b"x")),
        "socket as a file": partial(send, lambda own: own.makefile("wb", 0).write(b"x")),
    }
    assert misjudged(calls, expected=True) == {}


def test_python_knows_a_hang_up_during_a_response(web: Address, empty_database: Database, tmp_path: Path) -> None:
    bucket = AWS.client("s3", endpoint_url=web.url(), config=botocore.config.Config(s3={"addressing_style": "path"}))
    transfer = boto3.s3.transfer.TransferConfig(num_download_attempts=1)
    calls: dict[str, Call] = {}
    for path in CUTS:
        calls |= {f"{path}: {name}": partial(get, web.url() + path, 60) for name, get in HTTP_CLIENTS.items()}
        calls[f"{path}: download"] = partial(bucket.download_file, "shop", path[1:], tmp_path / "file", Config=transfer)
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


def misjudged_by_typescript(**given: object) -> dict[str, str]:
    """Makes the calls of unreachable.js for the given servers. Those whose names start with `fault` are no outage."""
    command = ["node", str(SCENARIOS / "unreachable.js"), json.dumps(given)]
    outcomes = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    assert len(outcomes) >= sum(len(one) for one in given.values() if isinstance(one, dict)) > 0
    return {name: error for name, is_outage, error in outcomes if is_outage == name.startswith("fault")}


def test_typescript_tells_a_server_that_cannot_serve_from_one_that_refuses(
    caches: dict[str, int], logins: dict[str, Database]
) -> None:
    assert misjudged_by_typescript(caches=caches, logins={name: one.url for name, one in logins.items()}) == {}


def test_typescript_knows_each_failure_of_each_client_and_no_fault_of_a_request(
    failures: dict[str, Address], web: Address, pooled: Database, database: Database
) -> None:
    working = {"database": database.url, "pooler": pooled.url, "web": web.url(), "cuts": list(CUTS)}
    assert misjudged_by_typescript(failures=failures, working=working) == {}
