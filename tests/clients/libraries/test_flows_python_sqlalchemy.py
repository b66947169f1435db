"""A step must commit its own SQLAlchemy writes, because a retry would skip them after a rollback."""

import asyncio
from contextlib import suppress

import millpond
import pytest
from millpond import current_job
from millpond.testing import Recorder
from sqlalchemy import ForeignKey, NullPool, create_engine, event, select, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, relationship


class Base(DeclarativeBase):
    pass


class Payment(Base):
    __tablename__ = "payments"
    id: Mapped[int] = mapped_column(primary_key=True)
    cents: Mapped[int] = mapped_column(default=0)
    notes: Mapped[list["Note"]] = relationship()


class Note(Base):
    __tablename__ = "notes"
    id: Mapped[int] = mapped_column(primary_key=True)
    payment_id: Mapped[int | None] = mapped_column(ForeignKey("payments.id"))


INSERT = text("INSERT INTO payments VALUES (7, 0)")
# Each takes a session, and a payment that was loaded before the step.
WRITES = {
    "text": lambda session, _: session.execute(INSERT),
    "returning": lambda session, _: session.scalar(text("update payments set cents = 1 returning id")),
    "commented": lambda session, _: session.execute(text("/* fee */ UPDATE payments SET cents = 1")),
    "added": lambda session, _: session.add(Payment(id=7)),
    "flushed": lambda session, _: (session.add(Payment(id=7)), session.flush()),
    "bulk": lambda session, _: session.bulk_save_objects([Payment(id=7)]),
    "released": lambda session, _: (session.begin_nested(), session.execute(INSERT))[0].commit(),
    "changed": lambda _, payment: setattr(payment, "cents", 1),
    "deleted": lambda session, payment: session.delete(payment),
}


@pytest.fixture(params=["sqlite", "postgresql"])
def engine(request, tmp_path):
    url = f"sqlite:///{tmp_path}/shop.db"
    if request.param == "postgresql":
        url = request.getfixturevalue("empty_database").url.replace("postgresql", "postgresql+psycopg", 1)
    engine = create_engine(url, poolclass=NullPool)
    Base.metadata.create_all(engine)
    with Session(engine) as session, session.begin():
        session.add(Payment(id=1, notes=[Note(id=1)]))
    return engine


def is_refused(handler):
    app = millpond.App()
    task = app.task(handler, name="pay")
    with Recorder(raise_errors=False) as recorder:
        sent = task.send()
        recorder.run(app)
        status = sent.status()
    assert status.state == "succeeded" or "commit inside the step" in status.error, status.error
    return status.state == "dead"


def test_a_step_fails_unless_it_commits_its_writes(engine):
    for name, write in WRITES.items():

        def pay(write=write) -> None:
            with Session(engine) as session:
                # Without a write, SQLite would begin no transaction around a savepoint.
                session.execute(text("UPDATE payments SET cents = 0"))
                payment = session.get(Payment, 1)
                current_job().step("book", lambda: (write(session, payment), None)[1])

        assert is_refused(pay), name

    def commit() -> None:
        with Session(engine) as session:
            current_job().step("book", lambda: (session.execute(INSERT), session.commit())[1])

    assert not is_refused(commit)


def test_the_failure_is_permanent_even_if_it_is_caught_and_earlier_steps_stay(millpond_broker, tmp_path):
    app, runs = millpond.App(), []
    engine = create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=NullPool)
    Base.metadata.create_all(engine)

    @app.task
    def pay() -> None:
        runs.append(current_job().step("charge", lambda: "ch_1"))
        with engine.connect() as connection, suppress(Exception):
            current_job().step("book", lambda: connection.execute(INSERT).rowcount)

    sent = pay.send()
    millpond_broker.drain(app, advance=60)
    status = sent.status()
    assert (status.state, [one.name for one in status.saved], runs) == ("dead", ["charge"], ["ch_1"])
    assert "commit inside the step" in status.error


def test_a_step_that_only_reads_is_stored_even_if_it_flushes_earlier_changes(engine):
    def pay() -> None:
        with Session(engine) as session:
            session.execute(INSERT)
            session.add(Payment(id=8))
            current_job().step("idle", lambda: None)
            assert current_job().step("list", lambda: sorted(session.scalars(select(Payment.id)))) == [1, 7, 8]

    assert not is_refused(pay)


@pytest.mark.parametrize("has_listener", [False, True])
def test_what_a_flush_of_earlier_changes_adds_is_not_the_steps_own(engine, has_listener):
    def pay() -> None:
        with Session(engine) as session:
            if has_listener:
                event.listen(session, "before_flush", lambda *_: session.add(Note(id=2)))
            # The flush also clears the note's foreign key.
            session.delete(session.get(Payment, 1))
            assert current_job().step("list", lambda: list(session.scalars(select(Payment.id)))) == []

    assert not is_refused(pay)


@pytest.mark.parametrize("flushes", [False, True])
def test_a_step_answers_for_its_change_to_an_object_that_had_changed_before(engine, flushes):
    def pay() -> None:
        def charge() -> None:
            payment.cents = 2
            if flushes:
                session.flush()

        with Session(engine) as session:
            payment = session.get_one(Payment, 1)
            payment.cents = 1
            current_job().step("charge", charge)

    assert is_refused(pay)


def test_a_connection_that_commits_by_itself_leaves_nothing_uncommitted(engine):
    def pay() -> None:
        with engine.execution_options(isolation_level="AUTOCOMMIT").connect() as connection:
            current_job().step("book", lambda: connection.execute(INSERT).rowcount)

    assert not is_refused(pay)


def test_a_commit_counts_in_the_outer_transaction_of_a_test(engine):
    with engine.connect() as connection, connection.begin(), Session(connection) as session:
        assert not is_refused(
            lambda: current_job().step("book", lambda: (session.execute(INSERT), session.commit())[1])
        )


@pytest.mark.parametrize("commits", [True, False])
def test_async_steps_that_run_at_once_answer_only_for_their_own_writes(empty_database, commits):
    empty_database.execute("CREATE TABLE payments (id int, cents int)")
    url = empty_database.url.replace("postgresql", "postgresql+asyncpg", 1).replace("sslmode", "ssl")

    async def pay() -> None:
        job, written = current_job(), asyncio.Event()

        async def book():
            await session.execute(INSERT)
            session.add(Payment(id=8))
            written.set()
            await mail
            await (session.commit() if commits else session.flush())

        async with AsyncSession(create_async_engine(url, poolclass=NullPool)) as session:
            mail = asyncio.create_task(job.astep("mail", written.wait))
            await job.astep("book", book)

    assert is_refused(pay) != commits
