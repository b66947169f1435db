"""Prints, for each way of sending, whether a SQLAlchemy session has flushed before the insert into the outbox."""

import asyncio
import json
import sys
from collections.abc import Callable
from typing import Any

import millpond
import sqlalchemy
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session, sessionmaker


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)


URL = sys.argv[1].replace("postgresql", "postgresql+psycopg", 1)
ENGINE = sqlalchemy.create_engine(URL)
ORDERS = millpond.App("http://127.0.0.1:1").topic("orders")
statements: list[str] = []


@sqlalchemy.event.listens_for(sqlalchemy.Engine, "before_cursor_execute")
def record(connection: Any, cursor: Any, statement: str, *rest: Any) -> None:
    statements.append(statement)


def was_flushed_first() -> bool:
    inserts = [statement for statement in statements if statement.startswith("INSERT")]
    statements.clear()
    assert sum("millpond_outbox" in statement for statement in inserts) == 1
    return "millpond_outbox" not in inserts[0]


def send_keyed(session: Any) -> None:
    ORDERS.send(1, key="order-1", outbox=session)


def flushes(session: Any, send: Callable[[Any], object] = send_keyed) -> bool:
    session.add(Order())
    send(session)
    session.commit()
    return was_flushed_first()


async def flushes_async(session: Any) -> bool:
    session.add(Order())
    await ORDERS.asend(1, key="order-1", outbox=session)
    await session.commit()
    return was_flushed_first()


def send_without_autoflush(session: Session) -> None:
    with session.no_autoflush:
        send_keyed(session)


def send_during_flush(session: Session) -> None:
    sqlalchemy.event.listen(session, "before_flush", lambda *_: send_keyed(session))


Base.metadata.create_all(ENGINE)
make_async = async_sessionmaker(create_async_engine(URL, poolclass=sqlalchemy.NullPool))
many = [millpond.Message(1), millpond.Message(2, key="order-2")]
found = {
    "session": flushes(Session(ENGINE)),
    "scoped session": flushes(scoped_session(sessionmaker(ENGINE))),
    "async session": asyncio.run(flushes_async(make_async())),
    "async scoped session": asyncio.run(flushes_async(async_scoped_session(make_async, asyncio.current_task))),
    "coalesce key": flushes(Session(ENGINE), lambda session: ORDERS.send(1, coalesce_key="1", outbox=session)),
    "one of many": flushes(Session(ENGINE), lambda session: ORDERS.send_many(many, outbox=session)),
    "no key": flushes(Session(ENGINE), lambda session: ORDERS.send(1, outbox=session)),
    "no_autoflush": flushes(Session(ENGINE), send_without_autoflush),
    "autoflush off": flushes(Session(ENGINE, autoflush=False)),
    "during a flush": flushes(Session(ENGINE), send_during_flush),
}
print(json.dumps({"version": sqlalchemy.__version__, **found}))
