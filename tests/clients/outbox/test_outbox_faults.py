"""The outbox relay stores each committed row once and in order, whatever happens to a relay, database or broker."""

import os
import signal
from dataclasses import replace

import pytest

from harness import wait_until
from http_support import Api
from outbox_support import (
    Relay,
    Writers,
    create_topics,
    held_before_delete,
    insert,
    insert_many,
    is_blocked,
    payloads,
    wait_for_polls,
)
from postgres_support import schema

DATABASE_ERRORS = 'errors_total{source="database"}'
ROUND_LOCK = "SELECT pg_advisory_xact_lock(1835821936, 'millpond_outbox'::regclass::oid::int4)"


@pytest.fixture(params=["database", "pooled"])
def route(request):
    """The test's database, reached directly and then through PgBouncer."""
    return request.getfixturevalue(request.param)


def test_a_row_that_commits_after_a_higher_id_is_published_and_a_rolled_back_row_is_not(database, broker, outbox):
    api = create_topics(broker, "orders")
    outbox.relay(database, broker)
    with database.connect() as slow, database.connect() as undone:
        insert(slow, "lowest ID")
        insert(undone, "rolled back")
        insert(database, "highest ID")
        database.wait_until_empty()
        assert payloads(api) == ["highest ID"]
        undone.rollback()
    database.wait_until_empty()
    assert payloads(api) == ["highest ID", "lowest ID"]


def test_a_row_that_commits_between_the_ids_of_a_round_is_not_deleted_with_them(database, broker, outbox):
    api = create_topics(broker, "orders")
    with database.connect() as slow, database.connect() as blocker:
        insert(database, "first", key="k")
        insert(slow, "between", key="k")
        last = insert(database, "last", key="k")
        # The round waits for this lock after it has chosen its rows.
        blocker.execute("SELECT FROM millpond_outbox WHERE id = %s FOR UPDATE", [last])
        outbox.relay(database, broker)
        wait_until(lambda: is_blocked(database))
        slow.commit()
    database.wait_until_empty()
    assert sorted(payloads(api)) == ["between", "first", "last"]


def test_a_locked_row_is_not_overtaken(database, broker, outbox):
    api = create_topics(broker, "orders")
    numbers = insert_many(database, 3, key="'k'")
    with database.connect() as blocker:
        blocker.execute("SELECT FROM millpond_outbox ORDER BY id LIMIT 1 FOR UPDATE")
        outbox.relay(database, broker)
        wait_until(lambda: is_blocked(database))
        assert payloads(api) == []
    database.wait_until_empty()
    assert payloads(api) == numbers


def test_ids_that_are_used_again_are_new_messages(database, broker, outbox):
    api = create_topics(broker, "orders")
    database.execute(schema("--table", "second"))
    outbox.relay(database, broker)
    for payload in ["before", "after"]:
        assert insert(database, payload) == 1
        database.wait_until_empty()
        database.execute("TRUNCATE millpond_outbox RESTART IDENTITY")
    assert insert(database, "second table", "second") == 1
    outbox.drain(database, broker, "--table", "second")
    assert payloads(api) == ["before", "after", "second table"]


def test_a_relay_stands_by_while_another_session_has_the_lock_of_its_table(database, broker, outbox):
    api = create_topics(broker, "orders")
    database.execute(schema("--table", "second"))
    insert(database, "waits")
    insert(database, "second table", "second")
    with database.connect() as other:
        other.execute(ROUND_LOCK)
        relay = Relay(outbox, database, broker)
        relay.wait_until_ready()
        wait_for_polls(database)
        outbox.drain(database, broker, "--table", "second")
        assert (payloads(api), relay.metric("active")) == (["second table"], 0)
    database.wait_until_empty()
    assert payloads(api) == ["second table", "waits"]
    relay.wait_for("active", 1)


def test_two_relays_share_a_table_and_keep_the_order_of_each_key(route, broker, outbox):
    api = create_topics(broker, "orders")
    relays = [Relay(outbox, route, broker, "--poll-interval", "10ms") for _ in range(2)]
    with Writers(route) as writers:
        wait_until(lambda: all(relay.metric("published_total") for relay in relays), 60)
        writers.wait_for_progress(200)
    writers.check(api)
    assert [relay.metric(DATABASE_ERRORS) for relay in relays] == [0, 0]
    assert sum(relay.stop()["published"] for relay in relays) == len(payloads(api))


def test_relays_that_are_killed_stopped_and_frozen_under_load_lose_nothing(route, broker, outbox):
    api = create_topics(broker, "orders")
    relays = [outbox.relay(route, broker) for _ in range(2)]
    with Writers(route) as writers:
        for ending in [signal.SIGKILL, signal.SIGTERM, signal.SIGKILL, signal.SIGKILL]:
            writers.wait_for_progress(20)
            relays.pop(0).process.send_signal(ending)
            relays[0].process.send_signal(signal.SIGSTOP)
            relays.append(outbox.relay(route, broker))
            # The frozen relay may or may not have the lock while the new one starts.
            wait_until(lambda: relays[1].log)
            relays[0].process.send_signal(signal.SIGCONT)
        writers.wait_for_progress(20)
    writers.check(api)


def test_a_relay_that_is_killed_before_its_delete_stores_nothing_twice(route, database, broker, outbox):
    api = create_topics(broker, "orders")
    with held_before_delete(database):
        numbers = insert_many(database, 20, key="'k'")
        relay = outbox.relay(route, broker)
        wait_until(lambda: is_blocked(database))
        relay.kill()
        published = len(payloads(api))
    report = outbox.drain(route, broker)
    assert report["published"] == 20 and report["duplicates"] >= published > 0
    assert (payloads(api), database.count()) == (numbers, 0)


def test_a_row_is_recognized_after_any_outage_and_a_new_one_may_reuse_its_key(database, start_broker, outbox):
    broker = start_broker(args=["--manual-clock"])
    api = create_topics(broker, "orders")
    with held_before_delete(database):
        insert(database, "old", idempotency_key="k")
        relay = outbox.relay(database, broker)
        wait_until(lambda: is_blocked(database))
        relay.kill()
    api.ok("POST", "/v1/clock/advance", {"by": "90d"})
    assert outbox.drain(database, broker)["duplicates"] == 1
    database.execute("TRUNCATE millpond_outbox RESTART IDENTITY")
    insert(database, "new", idempotency_key="k")
    outbox.drain(database, broker)
    assert payloads(api) == ["old", "new"]


def test_a_relay_finishes_its_round_on_sigterm(database, broker, outbox):
    api = create_topics(broker, "orders")
    with held_before_delete(database):
        insert(database, "a")
        relay = Relay(outbox, database, broker)
        wait_until(lambda: is_blocked(database))
        relay.program.process.terminate()
    assert relay.program.wait() == 0
    assert (payloads(api), database.count()) == (["a"], 0)


@pytest.mark.skipif("OUTBOX_SOAK" not in os.environ, reason="takes over 30 seconds; .ci/soak runs it")
def test_a_standby_takes_over_from_a_relay_that_is_frozen_in_a_round(route, database, broker, outbox):
    api = create_topics(broker, "orders")
    with Writers(database) as writers:
        with held_before_delete(database):
            frozen = Relay(outbox, route, broker)
            wait_until(lambda: is_blocked(database))
            frozen.program.process.send_signal(signal.SIGSTOP)
        standby = Relay(outbox, route, broker)
        writers.wait_for_progress()
        assert standby.stop()["duplicates"] > 0
        frozen.program.process.send_signal(signal.SIGCONT)
        writers.wait_for_progress()
    writers.check(api)


def test_rows_stay_when_the_commit_of_their_delete_fails(route, broker, outbox):
    api = create_topics(broker, "orders")
    # A sequence keeps counting when its transaction fails.
    route.execute("""
        CREATE SEQUENCE commits;
        CREATE FUNCTION fail_twice() RETURNS trigger LANGUAGE plpgsql
            AS $$ BEGIN IF nextval('commits') <= 2 THEN RAISE 'injected'; END IF; RETURN NULL; END $$;
        CREATE CONSTRAINT TRIGGER fail AFTER DELETE ON millpond_outbox INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION fail_twice()
    """)
    numbers = insert_many(route, 5, key="'k'")
    relay = Relay(outbox, route, broker)
    route.wait_until_empty()
    assert payloads(api) == numbers
    assert relay.metric(DATABASE_ERRORS) >= 2 and "injected" in relay.program.log
    assert relay.stop()["published"] == 5


def test_relays_outlast_a_crash_and_a_restart_of_the_database(postgres, database, pooled, broker, outbox):
    api = create_topics(broker, "orders")
    direct, through_pool = Relay(outbox, database, broker), Relay(outbox, pooled, broker)
    with Writers(database) as writers:
        for how in [signal.SIGQUIT, signal.SIGINT]:
            direct.wait_until_ready()
            through_pool.wait_until_ready()
            writers.wait_for_progress()
            with postgres.stopped(how):
                direct.wait_until_ready(503)
                assert direct.get("/healthz").ok
        # Each relay works again on its own.
        direct.wait_until_ready()
        before = direct.metric("published_total")
        wait_until(lambda: direct.metric("published_total") > before, 60)
        direct.stop()
        writers.wait_for_progress()
    writers.check(api)


def test_a_relay_waits_for_a_standby_database_to_be_promoted(postgres, database, broker, outbox):
    api = create_topics(broker, "orders")
    insert(database, "a")
    with postgres.stopped(signal.SIGINT):
        (postgres.data / "standby.signal").touch()
    try:
        once = outbox.start(database, broker, "relay", "--once")
        relay = Relay(outbox, database, broker)
        assert once.wait() == 3 and "read-only" in once.log
        wait_until(lambda: "read-only" in relay.get("/ready").text)
        assert payloads(api) == []
    finally:
        postgres.admin.execute("SELECT pg_promote()")
    database.wait_until_empty()
    assert payloads(api) == ["a"]


def test_a_relay_that_loses_the_right_to_delete_stops_publishing(database, broker, outbox):
    api = create_topics(broker, "orders")
    database.execute("GRANT SELECT, UPDATE, DELETE ON millpond_outbox TO guest")
    relay = Relay(outbox, replace(database, user="guest"), broker)
    relay.wait_until_ready()
    database.execute("REVOKE DELETE ON millpond_outbox FROM guest")
    insert(database, "first")
    wait_until(lambda: relay.metric(DATABASE_ERRORS))
    insert(database, "second")
    errors = relay.metric(DATABASE_ERRORS)
    wait_until(lambda: relay.metric(DATABASE_ERRORS) > errors)
    assert "second" not in payloads(api) and relay.get("/ready").status_code == 503

    database.execute("GRANT DELETE ON millpond_outbox TO guest")
    database.wait_until_empty()
    assert sorted(payloads(api)) == ["first", "second"]


def test_rows_stay_and_no_transaction_is_held_while_the_broker_does_not_respond(database, broker, outbox):
    api, relay = create_topics(broker, "orders"), Relay(outbox, database, broker)
    insert(database, "0", key="k")
    database.wait_until_empty()
    broker.process.send_signal(signal.SIGSTOP)
    # The first row reaches the broker's socket, so it may be stored although the relay gets no ack.
    numbers = insert_many(database, 5, key="'k'")
    relay.wait_until_ready(503)
    with database.connect() as connection:
        connection.execute(ROUND_LOCK)
        rows = connection.execute("SELECT error FROM millpond_outbox FOR UPDATE NOWAIT").fetchall()
        assert rows == [(None,)] * 5
    broker.process.send_signal(signal.SIGCONT)
    database.wait_until_empty()
    assert payloads(api) == ["0", *numbers]


def test_a_relay_that_starts_before_its_broker_locks_no_row_until_it_is_there(database, broker, outbox):
    create_topics(broker, "orders")
    broker.stop()
    insert(database, "a")
    once = outbox.start(database, broker, "relay", "--once", "--connect-timeout", "200ms")
    relay = Relay(outbox, database, broker, "--connect-timeout", "1s")
    assert once.wait() == 3
    wait_until(lambda: relay.metric('errors_total{source="broker"}'))
    relay.wait_for("pending_rows", 1)
    assert relay.get("/ready").status_code == 503
    # FOR UPDATE leaves its transaction's ID in xmax, even after a rollback.
    assert database.execute("SELECT xmax::text FROM millpond_outbox") == [("0",)]
    broker.start()
    database.wait_until_empty()
    assert payloads(Api(broker)) == ["a"]


def test_a_failover_of_the_broker_neither_loses_nor_repeats_a_row(pooled, cluster, outbox):
    leader, follower = cluster.leader(), cluster.followers()[0]
    api = create_topics(follower, "orders")
    servers = ",".join(f"millpond://{member.listen}" for member in cluster.members)
    for _ in range(2):
        outbox.relay(pooled, leader, "--server", servers)
    with Writers(pooled) as writers:
        writers.wait_for_progress()
        leader.kill()
        writers.wait_for_progress(200)
    writers.check(api)
