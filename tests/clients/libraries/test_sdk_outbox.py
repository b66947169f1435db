"""The rules of sending through the caller's PostgreSQL connection, for every driver of both libraries."""

import asyncio
import inspect
import json
import os
import subprocess
import sys
import textwrap
from contextlib import asynccontextmanager, closing
from datetime import UTC, datetime, timedelta

import asyncpg
import django.conf
import django.db.utils
import millpond
import psycopg
import psycopg2
import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from harness import CLIENTS, EXAMPLES, REPOSITORY
from http_support import ORDERS, Api
from postgres_support import schema
from sdk_support import SCENARIOS, encode, stored

LIBRARIES = ["psycopg", "pg"]
# Each opens a transaction's object on an engine for the driver at the end of its name.
SQLALCHEMY = {
    "session+psycopg": Session,
    "scoped+psycopg2": lambda engine: scoped_session(sessionmaker(engine)),
    "connection+psycopg2": sqlalchemy.Engine.connect,
    "async_session+asyncpg": AsyncSession,
    "async_scoped+psycopg": lambda engine: async_scoped_session(async_sessionmaker(engine), asyncio.current_task),
    "async_connection+asyncpg": lambda engine: engine.connect(),
}
DRIVERS = [*LIBRARIES, "psycopg_async", "psycopg2", "django", "asyncpg", *SQLALCHEMY]
NO_BROKER = "http://127.0.0.1:1"
TRACE = {"traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01", "tracestate": "shop=1"}
AWKWARD = '\'; --\\x41 %s $1 {} "é😀"\n'
MONTH_S = 30 * 86_400

# A message has `data` and the options of the Python library. A list goes through send_many.
SENDS = [
    {"data": bytes(range(256)), "key": AWKWARD, "headers": {AWKWARD: AWKWARD, "bytes": "é".encode(), "empty": ""}},
    {"data": b"", "key": b"", "priority": 0, "delay": -1, "unique": False, "idempotency_key": "order-2"},
    {"data": AWKWARD.encode(), "priority": 9, "delay": MONTH_S, "idempotency_key": f"order-{AWKWARD}"},
    {"data": b"forwarded", "headers": {"mp-priority": "7", "traceparent": TRACE["traceparent"].replace("0a", "1b")}},
    [
        {"data": b"%d" % number, "headers": {"mp-schedule": "s", "mp-priority": "1"}, "priority": 2}
        for number in range(12)
    ],
    [{"data": b"a", "key": "k" * 1024}, {"data": b"b", "headers": {f"h{number}": "" for number in range(253)}}],
    [],
]

BAD_OPTIONS = [
    ({"ttl": 60}, "no column for ttl"),
    ({"unique": True, "idempotency_key": "k"}, "no column for unique"),
    ({"max_attempts": 0}, "no column for max"),
    ({"backoff_initial": 1}, "no column for backoff"),
    ({"dealy": 1}, "not an option"),
    ({"key": b"\xff"}, "UTF-8 text without NUL"),
    ({"key": "a\0"}, "UTF-8 text without NUL"),
    ({"key": "é" * 513}, "1026 bytes, but the limit is 1024"),
    ({"headers": {"name": b"\xff"}}, "UTF-8 text without NUL"),
    ({"headers": {"name\0": ""}}, "UTF-8 text without NUL"),
    ({"headers": {"MP-Source": ""}}, "is reserved"),
    ({"headers": {f"h{number}": "" for number in range(254)}}, "257 headers"),
    ({"headers": {"name": "x" * 65_500}}, "65536 bytes"),
    ({"priority": 10}, "from 0 to 9"),
    ({"priority": "1"}, "from 0 to 9"),
    ({"delay": 366 * 86_400 + 1}, "the limit is"),
    ({"coalesce_key": ""}, "1 to 200 bytes"),
    ({"coalesce_key": "a\0"}, "UTF-8 text without NUL"),
    ({"debounce": 1}, "debounce needs a coalesce"),
    ({"coalesce_key": "k", "debounce_max": 1}, "needs debounce"),
    ({"coalesce_key": "k", "debounce": 1, "delay": 1}, "cannot be combined with delay"),
    ({"coalesce_key": "k", "debounce": 0}, "from 1 ms to 30 days"),
    ({"coalesce_key": "k", "debounce": MONTH_S + 1}, "from 1 ms to 30 days"),
    ({"coalesce_key": "k", "debounce": 2, "debounce_max": 1}, "from debounce to 30 days"),
    ({"idempotency_key": ""}, "1 to 200 bytes"),
    ({"idempotency_key": "k" * 201}, "1 to 200 bytes"),
]


def topic(api=NO_BROKER, table="millpond_outbox"):
    return millpond.App(api, outbox_table=table, trace_context=lambda: TRACE).topic("orders", bytes)


def message(fields):
    return millpond.Message(**fields)


def django_settings(database):
    address = {"HOST": database.host, "PORT": database.port, "NAME": database.name}
    account = {"USER": database.user, "PASSWORD": database.password, "OPTIONS": {"sslmode": "disable"}}
    return {"default": {"ENGINE": "django.db.backends.postgresql", **address, **account}}


def engine(driver, database):
    url = database.url.replace("postgresql", f"postgresql+{driver.partition('+')[2]}", 1)
    url = url.replace("sslmode", "ssl") if "asyncpg" in driver else url
    return (create_async_engine if "async" in driver else sqlalchemy.create_engine)(url, poolclass=sqlalchemy.NullPool)


def connect(driver, database):
    if driver in SQLALCHEMY:
        return SQLALCHEMY[driver](engine(driver, database))
    if driver != "django":
        return {"psycopg": psycopg, "psycopg2": psycopg2}[driver].connect(database.url)
    if not django.conf.settings.configured:
        django.conf.settings.configure()
        django.setup()
    connection = django.db.utils.ConnectionHandler(django_settings(database))["default"]
    connection.set_autocommit(False)
    return connection


def run(*command, stdin=None, **env):
    done = subprocess.run(command, input=stdin, env=os.environ | env, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def run_node(**fields):
    stdin = json.dumps({"trace": TRACE, **fields}, default=lambda data: {"base64": encode(data)})
    return json.loads(run("node", SCENARIOS / "outbox-sender.js", stdin=stdin))


def transact(driver, database, sends, *, commit=True, table="millpond_outbox"):
    """Makes the sends in one transaction, with no broker in reach, and returns the error of each or None."""
    if driver == "pg":
        return run_node(api=NO_BROKER, url=database.url, table=table, commit=commit, sends=sends)
    orders, errors = topic(table=table), []
    if "async" in driver:
        return asyncio.run(transact_async(driver, orders, database, sends, commit))
    with closing(connect(driver, database)) as connection:
        for send in sends:
            try:
                if isinstance(send, list):
                    errors.append(orders.send_many(map(message, send), outbox=connection))
                else:
                    errors.append(orders.send(**send, outbox=connection))
            except (TypeError, ValueError) as error:
                errors.append(str(error))
        connection.commit() if commit else connection.rollback()
    return errors


@asynccontextmanager
async def connect_async(driver, database):
    """Yields a connection, and the object that commits its transaction."""
    if driver == "asyncpg":
        async with asyncpg.create_pool(database.url, min_size=1) as pool, pool.acquire() as connection:
            await connection.set_type_codec("json", encoder=json.dumps, decoder=json.loads, schema="pg_catalog")
            transaction = connection.transaction()
            await transaction.start()
            yield connection, transaction
        return
    opening = connect(driver, database) if driver in SQLALCHEMY else psycopg.AsyncConnection.connect(database.url)
    connection = await opening if inspect.isawaitable(opening) else opening
    yield connection, connection
    await connection.close()


async def transact_async(driver, orders, database, sends, commit):
    async with connect_async(driver, database) as (connection, transaction):
        results = [
            await orders.asend_many(map(message, send), outbox=connection)
            if isinstance(send, list)
            else await orders.asend(**send, outbox=connection)
            for send in sends
        ]
        await (transaction.commit() if commit else transaction.rollback())
    return results


def content(api):
    """Returns the stored messages and the number of delayed ones, without what differs between any two sends."""
    messages = []
    for fields in stored(api, "orders"):
        headers = {name: value for name, value in fields["headers"].items() if name != "millpond-send-id"}
        if not headers["mp-idempotency-key"].startswith("order-"):
            headers["mp-idempotency-key"] = "random"
        kept = {name: value for name, value in fields.items() if name.startswith(("payload", "key"))}
        messages.append(json.dumps([kept, headers], sort_keys=True))
    return sorted(messages), api.ok("GET", ORDERS)["delayed"]


@pytest.mark.parametrize("driver", LIBRARIES)
def test_the_relay_stores_the_same_messages_as_direct_sends(driver, database, outbox, broker):
    api = Api(broker).with_billing()
    if driver == "pg":
        run_node(api=broker.url, sends=SENDS)
    else:
        topic(broker.url).send_many(message(one) for send in SENDS for one in (send if type(send) is list else [send]))
    direct = content(api)
    assert (len(direct[0]), direct[1]) == (18, 1)

    broker.cli("topic", "delete", "orders", "--yes")
    api.with_billing()
    assert transact(driver, database, SENDS) == [None] * len(SENDS)
    outbox.drain(database, broker)
    assert content(api) == direct


def test_a_delay_of_a_year_passes_the_tables_limit_with_every_driver(database, outbox, broker):
    api, year = Api(broker).with_billing(), {"data": b"", "delay": 366 * 86_400}
    for driver in DRIVERS:
        assert transact(driver, database, [year]) == [None]
    outbox.drain(database, broker)
    messages = api.ok("GET", f"{ORDERS}/subscriptions/billing/messages")["messages"]
    waits = [datetime.fromisoformat(one["due"]) - datetime.now(UTC) for one in messages]
    assert [wait.days for wait in waits] == [365] * len(DRIVERS)
    assert messages[0]["headers"].keys() == {"mp-idempotency-key", *TRACE}


@pytest.mark.parametrize("driver", LIBRARIES)
def test_rows_coalesce_and_are_debounced(driver, database, outbox, broker):
    api = Api(broker).with_billing()
    rebuilds = [{"data": b"rebuild %d" % nth, "coalesce_key": "index"} for nth in range(2)]
    drafts = [{"data": b"draft %d" % nth, "coalesce_key": "doc", "debounce": 3_600} for nth in range(3)]
    for sends in [[*rebuilds, *drafts[:2]], [rebuilds[1], drafts[2]]]:
        assert transact(driver, database, sends) == [None] * len(sends)
        outbox.drain(database, broker)
    assert database.count() == 0
    rebuild, draft = api.ok("GET", f"{ORDERS}/subscriptions/billing/messages")["messages"]
    assert (rebuild["payload"], draft["payload"], draft["state"]) == ("rebuild 1", "draft 2", "delayed")
    assert draft["headers"]["mp-debounce-max-ms"] == "36000000"


def test_every_driver_inserts_the_same_rows_in_order_and_only_with_its_commit(database):
    columns = "topic, payload, key, headers, priority, deliver_at - created_at, idempotency_key LIKE 'order-%'"
    rows = {}
    for driver in DRIVERS:
        assert transact(driver, database, SENDS, commit=False) == [None] * len(SENDS)
        assert database.count() == 0, driver
        transact(driver, database, SENDS)
        rows[driver] = database.execute(f"SELECT {columns} FROM millpond_outbox ORDER BY id")
        assert database.execute("SELECT count(DISTINCT idempotency_key) FROM millpond_outbox") == [(18,)]
        database.execute("DELETE FROM millpond_outbox")
    assert rows == dict.fromkeys(DRIVERS, rows["psycopg"])
    assert [row[1] for row in rows["pg"][4:16]] == [b"%d" % number for number in range(12)]
    assert [row[5] for row in rows["pg"][:3]] == [None, None, timedelta(days=30)]


@pytest.mark.parametrize("driver", LIBRARIES)
def test_a_bad_message_is_refused_and_leaves_the_transaction_usable(driver, database):
    bad = [{"data": b"bad", **options} for options, _ in BAD_OPTIONS]
    *errors, in_list, last = transact(driver, database, [*bad, [{"data": b"beside"}, bad[0]], {"data": b"good"}])
    for error, (options, expected) in zip(errors, BAD_OPTIONS, strict=True):
        assert expected in (error or ""), options
    assert (in_list, last) == (errors[0], None)
    assert database.execute("SELECT payload FROM millpond_outbox") == [(b"good",)]


def test_the_name_of_the_table_means_the_same_as_to_the_relay(empty_database):
    table = "My App.out\"box; :x %s $1 {0} --'"
    empty_database.execute('CREATE SCHEMA "My App"')
    empty_database.execute(schema("--table", table))
    for driver in DRIVERS:
        assert transact(driver, empty_database, [{"data": b"x"}], table=table) == [None]
    assert empty_database.count(table='"My App"."out""box; :x %s $1 {0} --\'"') == len(DRIVERS)
    for name in ["", "a.b.c", "a.", "é" * 32, "a\0"]:
        with pytest.raises(ValueError, match=r"TABLE or SCHEMA\.TABLE"):
            topic(table=name)


def test_a_delay_counts_from_the_send_and_not_from_the_start_of_the_transaction(database):
    with database.connect() as connection:
        connection.execute("SELECT pg_sleep(0.01)")
        topic().send(b"x", delay=timedelta(days=30), outbox=connection)
        [(delay,)] = connection.execute("SELECT deliver_at - now() FROM millpond_outbox")
    assert delay >= timedelta(days=30, milliseconds=10)


@pytest.mark.parametrize("has_zope", [False, True])
def test_sqlalchemy_sees_the_insert_as_a_write_and_keeps_its_schema(database, monkeypatch, has_zope):
    if has_zope:
        monkeypatch.setitem(sys.modules, "zope.sqlalchemy", type(sys)("zope.sqlalchemy"))
    seen, bind = [], engine("connection+psycopg2", database).execution_options(schema_translate_map={None: "tenant"})
    with Session(bind) as session, session.begin():
        # zope.sqlalchemy rolls back a session in which it has seen no write of the ORM.
        sqlalchemy.event.listen(session, "do_orm_execute", seen.append)
        millpond.App().topic("orders").send(1, outbox=session)
    assert [(state.is_insert, state.is_orm_statement) for state in seen] == [(True, has_zope)]


@pytest.mark.parametrize("version", ["2.0", "2.1"])
def test_a_keyed_send_follows_the_pending_updates_of_a_sqlalchemy_session(database, version):
    older = {"PYTHONPATH": str(REPOSITORY / "target/clients/python-orms")} if version == "2.0" else {}
    found = json.loads(run(sys.executable, CLIENTS / "orms/flushes.py", database.url, **older))
    assert found.pop("version").startswith(version)
    flushing = ["session", "scoped session", "async session", "async scoped session", "coalesce key", "one of many"]
    quiet = ["no_autoflush", "autoflush off", "during a flush"]
    assert found == dict.fromkeys(flushing, True) | dict.fromkeys(quiet, False) | {"no key": version == "2.1"}


def test_typescript_takes_the_transaction_of_an_orm_and_refuses_its_pool(database):
    refused = json.loads(run("node", CLIENTS / "orms/transactions.js", database.url, MILLPOND_API=NO_BROKER))
    assert refused == ["DataSource", "its manager", "its repository", "pg-promise's database", "its pool"]
    rows = database.execute("SELECT payload FROM millpond_outbox ORDER BY id")
    assert [json.loads(payload) for (payload,) in rows] == ["manager", "repository", "query runner", "pg-promise"]


def test_python_refuses_anything_but_a_connection_of_the_right_kind(database):
    async def mix_up(connection):
        with pytest.raises(TypeError, match="is a sync connection"):
            await topic().asend(b"x", outbox=connection)
        async with await psycopg.AsyncConnection.connect(database.url) as other:
            with pytest.raises(TypeError, match="is an async connection"):
                topic().send(b"x", outbox=other)
        with pytest.raises(TypeError, match="is an async connection"):
            topic().send(b"x", outbox=AsyncSession())
        async with asyncpg.create_pool(database.url, min_size=0) as pool:
            with pytest.raises(TypeError, match="not Pool"):
                await topic().asend(b"x", outbox=pool)

    with database.connect() as connection:
        asyncio.run(mix_up(connection))
        for wrong in [None, database.url, connection.cursor(), engine("session+psycopg", database), sessionmaker()]:
            with pytest.raises(TypeError, match="must be the connection of your transaction"):
                topic().send(b"x", outbox=wrong)
    assert database.count() == 0


@pytest.mark.parametrize("traits", [{"__module__": "price_oracle.db"}, {"begin_nested": lambda self: None}])
def test_a_wrapper_of_a_connection_is_not_taken_for_another_driver(database, traits):
    with psycopg.connect(database.url) as connection:
        wrapper = type("Wrapper", (), {"cursor": connection.cursor, "commit": connection.commit, **traits})
        topic().send(b"x", outbox=wrapper())
    assert database.count() == 1


def test_an_asynchronous_schema_inserts_in_order_and_nothing_that_is_refused_or_rolled_back(database):
    run("node", SCENARIOS / "outbox-async-schema.js", DATABASE_URL=database.url, MILLPOND_API=NO_BROKER)
    rows = database.execute("SELECT payload FROM millpond_outbox ORDER BY id")
    assert [int(payload) for (payload,) in rows] == [50, 2, 40, 5]


def test_send_many_inserts_its_jobs_for_the_chosen_queue(database):
    app = millpond.App(NO_BROKER)
    notify = app.task(lambda user: None, name="notify", other_queues=[app.queue("urgent")])
    with psycopg.connect(database.url) as connection:
        notify.in_queue("urgent").send_many([notify.message(1)], outbox=connection)
    assert database.execute("SELECT topic FROM millpond_outbox") == [("urgent",)]


def test_the_guides_examples_place_their_orders(database):
    env = {"DATABASE_URL": database.url, "MILLPOND_API": NO_BROKER, "PYTHONPATH": str(EXAMPLES / "python")}
    database.execute("CREATE TABLE orders (id int, cents int)")
    run(sys.executable, "-m", "place_order", **env)
    script = run("esbuild", EXAMPLES / "typescript_outbox.ts")
    run("env", "--chdir", CLIENTS, "node", "--input-type=module", stdin=script, **env)
    source = f"""
import django.conf, django_orders, shop
django.conf.settings.configure(DATABASES={django_settings(database)})
django_orders.place(shop.Order(7, 100))
"""
    run(sys.executable, "-c", source, **env)
    assert database.count(table="orders") == 2
    rows = database.execute("SELECT payload, key FROM millpond_outbox ORDER BY id")
    assert rows == [(b'{"id":6,"cents":250}', "customer-7")] * 2 + [(b'{"id":7,"cents":100}', None)]


def test_the_guides_transactions_store_an_order_with_its_job(database):
    section = (REPOSITORY / "docs/use/outbox.md").read_text().split("## From the libraries")[1].split("\n#")[0]
    python, typescript = (textwrap.dedent(part) for part in section.split("\n\n") if part.startswith("    "))
    database.execute("CREATE TABLE orders (id int, cents int)")

    @millpond.App(NO_BROKER).task
    def charge(order: int) -> None: ...

    with psycopg.connect(database.url) as connection:
        exec(python, {"connection": connection, "charge": charge})
    script = f"""
import {{ Millpond }} from "millpond";
import pg from "pg";
const charge = new Millpond().task("charge");
const client = new pg.Client(process.env.DATABASE_URL);
await client.connect();
{typescript}
await client.end();
"""
    env = {"DATABASE_URL": database.url, "MILLPOND_API": NO_BROKER}
    run("env", "--chdir", CLIENTS, "node", "--input-type=module", stdin=script, **env)
    assert database.count(table="orders") == 2
    assert database.execute("SELECT topic, payload FROM millpond_outbox") == [("tasks", b'{"order":6}')] * 2
