"""Writes rows to an outbox table, holds a relay in the middle of a round, and checks what the broker stored."""

import itertools
import json
import threading
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import psycopg
import requests
from psycopg.types.json import Jsonb

from harness import Broker, free_address, wait_until
from http_support import Api
from postgres_support import Commands, Database
from sdk_support import stored

RELAY_SESSIONS = "pg_stat_activity WHERE datname = current_database() AND application_name = 'millpond-outbox'"


def create_topics(broker: Broker, *names: str, **settings: Any) -> Api:
    """Creates topics that keep their messages without a subscription."""
    api = Api(broker)
    for name in names:
        api.ok("PUT", f"/v1/topics/{name}", {"retention": "1d"} | settings)
    return api


def payloads(api: Api, topic: str = "orders") -> list[str]:
    return [message["payload"] for message in stored(api, topic)]


def insert(
    target: Database | psycopg.Connection[Any], payload: str | bytes, table: str = "millpond_outbox", **columns: Any
) -> int:
    """Inserts a row, by default for the topic `orders`, and returns its ID. A connection is left to commit it."""
    row = {"topic": "orders", "payload": payload.encode() if isinstance(payload, str) else payload} | columns
    values = [Jsonb(value) if name == "headers" else value for name, value in row.items()]
    query = f"INSERT INTO {table} ({', '.join(row)}) VALUES ({', '.join(['%s'] * len(row))}) RETURNING id"
    return int(next(iter(target.execute(query, values)))[0])


def insert_many(database: Database, count: int, topic: str = "orders", key: str = "NULL") -> list[str]:
    """Inserts rows whose payloads count from 1, and returns the payloads. `key` is SQL, in which `n` is that number."""
    rows = f"SELECT '{topic}', convert_to(n::text, 'UTF8'), {key} FROM generate_series(1, {count}) n ORDER BY n"
    database.execute(f"INSERT INTO millpond_outbox (topic, payload, key) {rows}")
    return [str(number) for number in range(1, count + 1)]


def is_blocked(database: Database) -> bool:
    """Returns whether a relay waits for a lock."""
    return bool(database.execute(f"SELECT pid FROM {RELAY_SESSIONS} AND wait_event_type = 'Lock'"))


def wait_for_polls(database: Database) -> None:
    """Waits until a relay has used the database at several different times."""
    times: set[Any] = set()

    def probe() -> bool:
        times.update(database.execute(f"SELECT query_start FROM {RELAY_SESSIONS}"))
        return len(times) >= 5

    wait_until(probe, 60)


@contextmanager
def held_before_delete(database: Database) -> Iterator[None]:
    """Makes relays wait once they have published rows and begin to delete them. `is_blocked` shows that one does."""
    database.execute("""
        CREATE FUNCTION hold() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN OLD; END';
        CREATE TRIGGER hold BEFORE DELETE ON millpond_outbox FOR EACH ROW EXECUTE FUNCTION hold()
    """)
    with database.connect(autocommit=True) as holder:
        holder.execute("SELECT pg_advisory_lock(1)")
        yield


class Relay:
    """A running relay that serves readiness and metrics."""

    def __init__(self, outbox: Commands, database: Database, broker: Broker, *args: str) -> None:
        self.http = free_address()
        self.program = outbox.relay(database, broker, "--http", self.http, "--output", "json", *args)
        wait_until(lambda: self.program.output or self.program.process.poll() is not None, 60)

    def get(self, path: str) -> requests.Response:
        assert self.program.process.poll() is None, f"the relay has exited:\n{self.program.log}"
        return requests.get(f"http://{self.http}{path}", timeout=30)

    def metric(self, name: str) -> float | None:
        """Returns the value of `millpond_outbox_NAME`, if the series exists."""
        lines = self.get("/metrics").text.splitlines()
        return next((float(line.split()[-1]) for line in lines if line.startswith(f"millpond_outbox_{name} ")), None)

    def wait_for(self, name: str, value: float) -> None:
        wait_until(lambda: self.metric(name) == value, 60)

    def wait_until_ready(self, status: int = 200) -> None:
        wait_until(lambda: self.get("/ready").status_code == status, 60)

    def stop(self) -> Any:
        """Shuts the relay down gracefully and returns its report."""
        assert self.program.stop() == 0, self.program.log
        return json.loads(self.program.output.splitlines()[-1])


class Writers:
    """Threads that commit and roll back orders, each with its outbox row, until the `with` block ends.

    The threads share their keys. A transaction numbers its order by updating the key's row in `accounts` first, so that
    table says which messages must exist and in which order, even if a writer never learns whether its commit succeeded.
    """

    KEYS = 23
    THREADS = 4

    def __init__(self, database: Database) -> None:
        self._database = database
        self._done = threading.Event()
        self._pool = ThreadPoolExecutor(self.THREADS)
        self._turns = itertools.count()

    def __enter__(self) -> "Writers":
        self._database.execute(f"CREATE TABLE accounts AS SELECT generate_series(0, {self.KEYS - 1}) id, 0 orders")
        self._threads = [self._pool.submit(self._write) for _ in range(self.THREADS)]
        return self

    def __exit__(self, *_: object) -> None:
        self._done.set()
        self._pool.shutdown()
        for thread in self._threads:
            thread.result()

    def wait_for_progress(self, count: int = 50) -> None:
        """Waits until relays have deleted this many further rows."""
        query = "SELECT sum(orders) - (SELECT count(*) FROM millpond_outbox) FROM accounts"
        with self._database.connect(autocommit=True) as connection:
            ((before,),) = connection.execute(query)
            wait_until(lambda: connection.execute(query).fetchall()[0][0] >= before + count, 90)

    def check(self, api: Api) -> None:
        """Checks that the broker has each committed order once, in its key's order, and nothing else."""
        self._database.wait_until_empty()
        found = defaultdict(list)
        for message in stored(api, "orders"):
            found[message["key"]].append(message["payload"])
        accounts = self._database.execute("SELECT id::text, orders FROM accounts WHERE orders > 0")
        assert accounts
        assert found == {key: [str(number + 1) for number in range(orders)] for key, orders in accounts}

    def _write(self) -> None:
        while not self._done.wait(0.05):
            try:
                with self._database.connect() as connection:
                    while not self._done.wait(0.01):
                        self._order(connection, next(self._turns))
            except psycopg.OperationalError:
                continue

    def _order(self, connection: psycopg.Connection[Any], turn: int) -> None:
        key, commits = turn // 2 % self.KEYS, turn % 7 != 0
        update = "UPDATE accounts SET orders = orders + 1 WHERE id = %s RETURNING orders"
        ((number,),) = connection.execute(update, [key])
        insert(connection, str(number) if commits else "rolled back", key=str(key))
        # Transactions of different lengths commit their IDs out of order.
        self._done.wait(turn % 5 * 0.005)
        if commits:
            connection.commit()
        else:
            connection.rollback()
