"""Inserts messages into a PostgreSQL outbox through the caller's connection, for the relay to publish.

It depends on no driver, and never commits or rolls back. Every message is checked before the one statement runs,
so a bad message neither aborts the transaction nor becomes a row that the relay cannot send.
"""

import base64
import inspect
import json
import re
import sys
from collections.abc import Awaitable, Iterable
from contextlib import suppress
from functools import cached_property
from typing import Any, NamedTuple, Protocol, TypeAlias

from ._coalesce import coalesce_headers
from ._limits import OUTBOX_HEADERS_BYTES_MAX, all_headers, check_header_sizes, check_options, refuse_reserved
from ._messages import PRIORITY_HEADER, Fields, new_idempotency_key, read_bytes

DEFAULT_TABLE = "millpond_outbox"

_NAME_BYTES_MAX = 63  # PostgreSQL cuts a longer name short.
_ROWS_BYTES_MAX = 256 << 20
# Django's vendors, SQLAlchemy's dialects and the packages of drivers. An unknown one may well speak to PostgreSQL.
_OTHER_DATABASE = re.compile(r"(?:_|py|aio|cx_)?(sqlite|mysql|mariadb|oracle|mssql|microsoft)(?:\d|db)?", re.IGNORECASE)

# One text parameter means the same to every driver, whatever JSON codec the application has given it. A delay counts
# from the statement, not from the transaction's start, and the table limits it to 30 days after `created_at`.
# A longer one goes into a header, which the relay adds to `deliver_at`.
_SELECT = """SELECT topic, decode(payload, 'base64'), key,
  CASE WHEN delay_ms > 2592000000
    THEN coalesce(headers, jsonb_build_object()) || jsonb_build_object('mp-delay', delay_ms || 'ms') ELSE headers END,
  priority, idempotency_key, statement_timestamp(),
  statement_timestamp() + CASE WHEN delay_ms > 2592000000 THEN 0 ELSE delay_ms END * interval '1 millisecond'
FROM ROWS FROM (json_to_recordset(CAST({rows} AS text)::json) AS (
  topic text, payload text, key text, headers jsonb, priority smallint, idempotency_key text, delay_ms bigint
)) WITH ORDINALITY
ORDER BY ordinality"""
_COLUMNS = ("topic", "payload", "key", "headers", "priority", "idempotency_key", "created_at", "deliver_at")
_INSERT = f"INSERT INTO {{table}} ({', '.join(_COLUMNS)})\n{_SELECT}"
_FIND = """SELECT headers->>'millpond-task', payload, created_at, error FROM {table}
WHERE topic = %s AND idempotency_key = %s LIMIT 1"""


class Connection(Protocol):
    """A connection of psycopg, psycopg2 or Django, or a session or connection of SQLAlchemy."""

    def commit(self) -> None: ...


class _CommittingAsyncConnection(Protocol):
    def commit(self) -> Awaitable[None]: ...


class _AsyncpgConnection(Protocol):
    def is_in_transaction(self) -> bool: ...


AsyncConnection: TypeAlias = _CommittingAsyncConnection | _AsyncpgConnection
"""A connection of asyncpg, psycopg's `AsyncConnection`, or an async session or connection of SQLAlchemy."""


class _Rows(NamedTuple):
    json: str
    is_ordered: bool
    """Whether one has a key or a coalesce key, so that its place among the rows of other transactions matters."""


class Outbox:
    def __init__(self, table: str) -> None:
        self._table = table
        quoted = _quoted(table)
        # These drivers look for their placeholders even within quotes.
        self._for_cursor = _INSERT.format(table=quoted.replace("%", "%%"), rows="%s")
        self._for_asyncpg = _INSERT.format(table=quoted, rows="$1")
        self._find = _FIND.format(table=quoted.replace("%", "%%"))

    def insert(self, connection: Any, topic: str, messages: Iterable[Fields]) -> None:
        rows, is_ordered = checked_rows(connection, topic, messages, is_async=False)
        if _is_sqlalchemy(connection):
            if is_ordered and (session := _session(connection)):
                _autoflush(session)
            connection.execute(self._for_sqlalchemy(rows))
        else:
            with connection.cursor() as cursor:
                cursor.execute(self._for_cursor, [rows])

    async def ainsert(self, connection: Any, topic: str, messages: Iterable[Fields]) -> None:
        rows, is_ordered = checked_rows(connection, topic, messages, is_async=True)
        if _is_asyncpg(connection):
            await connection.execute(self._for_asyncpg, rows)
        elif _is_sqlalchemy(connection):
            if is_ordered and (session := _session(connection)):
                await session.run_sync(_autoflush)
            await connection.execute(self._for_sqlalchemy(rows))
        else:
            async with connection.cursor() as cursor:
                await cursor.execute(self._for_cursor, [rows])

    def find(self, connection: Any, topic: str | None, idempotency_key: str) -> Any:
        """Returns the task, the payload, the time and the error of a row, or None. The connection must have cursors."""
        with connection.cursor() as cursor:
            cursor.execute(self._find, [topic, idempotency_key])
            return cursor.fetchone()

    def check(self, connection: Any, topic: str, messages: Iterable[Fields], *, is_async: bool) -> None:
        """Raises whatever an insert would raise before its statement."""
        checked_rows(connection, topic, messages, is_async=is_async)

    def _for_sqlalchemy(self, rows: str) -> Any:
        """Returns an `Insert`, because transaction managers and routing sessions take mere text for a read."""
        sql = sys.modules["sqlalchemy"]
        select = sql.text(_SELECT.format(rows=":rows")).bindparams(rows=rows).columns()
        # That manager counts only the ORM's statements. Any other session is spared a mapper that it does not know.
        target = self._mapped_class if "zope.sqlalchemy" in sys.modules else self._sqlalchemy_table
        insert = sql.insert(target).from_select(_COLUMNS, select)
        # Before version 2.1, a session does not flush for plain SQL, and callers may hold unfinished objects.
        return insert.execution_options(autoflush=False) if sql.__version__.startswith(("1.", "2.0.")) else insert

    @cached_property
    def _sqlalchemy_table(self) -> Any:
        """Has metadata of its own, so migrations do not see it."""
        sql = sys.modules["sqlalchemy"]
        *schema, name = (sql.sql.quoted_name(part, quote=True) for part in self._table.split("."))
        table = sql.Table(name, sql.MetaData(), *map(sql.Column, _COLUMNS), schema=schema[0] if schema else None)
        # A tenant's `schema_translate_map` must not move the row to a table that no relay reads.
        table._use_schema_map = False
        return table

    @cached_property
    def _mapped_class(self) -> type:
        row = type("OutboxRow", (), {})
        table = self._sqlalchemy_table
        sys.modules["sqlalchemy.orm"].registry().map_imperatively(row, table, primary_key=[table.c.idempotency_key])
        return row


def checked_rows(connection: Any, topic: str, messages: Iterable[Fields], *, is_async: bool) -> _Rows:
    """Returns the rows to insert. Raises if the connection does not suit the caller, or a message the table."""
    if other := _OTHER_DATABASE.fullmatch(_database(connection)):
        raise TypeError(
            f"the outbox needs PostgreSQL, but this connection is to {other[1]}; leave outbox out and send after "
            "the commit, in Django with transaction.on_commit"
        )
    if _is_async(connection) == is_async:
        return _rows(topic, messages)
    if is_async:
        raise TypeError("outbox is a sync connection; call send or send_many where its transaction runs")
    raise TypeError("outbox is an async connection; await asend or asend_many instead")


def _database(connection: Any) -> str:
    """Returns the name of the connection's database, or of its driver. It does no I/O."""
    if _is_sqlalchemy(connection):
        # A session that is bound table by table has no single database.
        with suppress(Exception):
            return str((connection if hasattr(connection, "dialect") else connection.get_bind()).dialect.name)
    if isinstance(vendor := getattr(connection, "vendor", None), str):
        return vendor
    return type(connection).__module__.partition(".")[0]


def _is_async(connection: Any) -> bool:
    if _is_asyncpg(connection):
        return True
    if not (_is_sqlalchemy(connection) or (hasattr(connection, "cursor") and hasattr(connection, "commit"))):
        # An engine or a pool could run the statement too, but would do so outside the transaction.
        raise TypeError(
            "outbox must be the connection of your transaction, from psycopg, psycopg2, asyncpg or Django, "
            f"or a session of SQLAlchemy, not {type(connection).__name__}"
        )
    return inspect.iscoroutinefunction(connection.commit)


def _is_asyncpg(connection: Any) -> bool:
    # Asking the class keeps a mock, which has every attribute, from passing for this driver.
    return hasattr(type(connection), "is_in_transaction") and hasattr(connection, "fetchval")


def _is_sqlalchemy(connection: Any) -> bool:
    # An application's wrapper of a driver's connection may have savepoints too.
    is_plain = hasattr(connection, "cursor") and not (hasattr(connection, "dialect") or hasattr(connection, "get_bind"))
    return hasattr(type(connection), "begin_nested") and not is_plain


def _session(connection: Any) -> Any:
    """Returns the session that an object of SQLAlchemy is or stands for, or None for a connection."""
    session = connection() if hasattr(connection, "session_factory") else connection
    return session if hasattr(session, "autoflush") else None


def _autoflush(session: Any) -> None:
    """Sends a session's pending updates. Their locks put the rows of concurrent transactions in the order of commit.

    Only this private method knows whether a flush is already running. It also obeys `no_autoflush`.
    """
    session._autoflush()


def _quoted(table: str) -> str:
    parts = table.split(".")
    has_control = re.search("[\0-\x1f\x7f-\x9f]", table)
    if len(parts) > 2 or has_control or not all(1 <= len(part.encode()) <= _NAME_BYTES_MAX for part in parts):
        raise ValueError(
            f"outbox_table is {table!r}, but must be TABLE or SCHEMA.TABLE, "
            f"each of 1 to {_NAME_BYTES_MAX} bytes without control characters"
        )
    return ".".join('"' + part.replace('"', '""') + '"' for part in parts)


def _rows(topic: str, messages: Iterable[Fields]) -> _Rows:
    rows = []
    size = 0
    is_ordered = False
    for fields in messages:
        rows.append(json.dumps({"topic": fields.get("topic", topic), **_row(fields)}))
        is_ordered = is_ordered or bool(read_bytes(fields, "key") or coalesce_headers(fields))
        if (size := size + len(rows[-1])) > _ROWS_BYTES_MAX:
            raise ValueError(f"the messages exceed {_ROWS_BYTES_MAX >> 20} MiB as JSON; send them in several calls")
    return _Rows(f"[{','.join(rows)}]", is_ordered)


def _row(fields: Fields) -> Fields:
    """Converts a message from its form in the HTTP API."""
    if "after" in fields:
        raise ValueError("the outbox cannot hold a group; insert a job whose task sends the group with send_on_ack")
    for name in ("ttl", "unique", "max_attempts", "backoff_initial"):
        if fields.get(name, False) is not False:
            raise ValueError(f"the outbox has no column for {name}; leave it out, or send the message directly")
    key = _text(read_bytes(fields, "key"), "key")
    idempotency_key = _text(fields.get("idempotency_key", new_idempotency_key()), "idempotency_key")
    check_options(fields)
    delay_ms = int((fields.get("delay") or fields.get("debounce", "0ms")).removesuffix("ms"))

    headers = {
        _text(header["name"], "a header's name"): _text(read_bytes(header, "value"), f"the header {header['name']!r}")
        for header in fields.get("header_list", ())
    }
    priority = _take_priority(headers, fields.get("priority"))
    for name in headers:
        refuse_reserved(name)
    headers |= {name: _text(value, "coalesce_key") for name, value in coalesce_headers(fields).items()}
    # The relay adds these, and they count towards the limits.
    added = all_headers({"idempotency_key": idempotency_key, "priority": priority})
    check_header_sizes({name: text.encode() for name, text in headers.items()} | added, OUTBOX_HEADERS_BYTES_MAX)
    return {
        "payload": base64.b64encode(read_bytes(fields, "payload")).decode(),
        "key": key or None,
        "headers": headers or None,
        "priority": priority,
        "idempotency_key": idempotency_key,
        "delay_ms": delay_ms or None,
    }


def _take_priority(headers: dict[str, str], option: object) -> int | None:
    """Returns the option, or else removes and returns the priority that a job's headers have brought along."""
    if option is None and PRIORITY_HEADER not in headers:
        return None
    priority = headers.pop(PRIORITY_HEADER) if option is None else repr(option)
    if not re.fullmatch("[0-9]", priority):
        raise ValueError(f"priority must be a whole number from 0 to 9, not {priority}")
    return int(priority)


def _text(value: object, name: str) -> str:
    if not isinstance(value, str | bytes):
        raise TypeError(f"{name} must be str, not {type(value).__name__}")
    try:
        text = (value.encode() if isinstance(value, str) else value).decode()
        if "\0" not in text:
            return text
    except UnicodeError:
        pass
    raise ValueError(f"{name} must be UTF-8 text without NUL, because the outbox stores it as text")
