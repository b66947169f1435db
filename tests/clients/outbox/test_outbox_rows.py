"""The outbox relay turns rows into messages, and sets aside the rows and topics that the broker refuses."""

import base64
import json
import os
import pty
import subprocess
import time
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import psycopg
import pytest

from harness import wait_until
from http_support import BILLING, ORDERS
from outbox_support import Relay, create_topics, insert, insert_many, payloads
from postgres_support import Database, schema
from sdk_support import stored


def test_every_column_reaches_the_message(pooled, broker, outbox):
    api = create_topics(broker, "orders")
    headers = {"trace": "é \"'\\\n", "empty": ""}
    insert(pooled, bytes(range(256)), key="kunde-é", headers=headers, priority=9, idempotency_key="order 7")
    outbox.drain(pooled, broker)
    insert(pooled, b"", priority=0)
    ((generated,),) = pooled.execute("SELECT idempotency_key FROM millpond_outbox")
    report = outbox.drain(pooled, broker)

    assert report == {"table": "millpond_outbox", "published": 1, "duplicates": 0, "failed": 0, "waiting_topics": []}
    full, bare = stored(api, "orders")
    assert (base64.b64decode(full["payload_base64"]), full["key"]) == (bytes(range(256)), "kunde-é")
    assert full["headers"] == headers | {"mp-priority": "9", "mp-idempotency-key": "order 7"}
    assert (bare["payload"], bare["key"]) == ("", None)
    assert bare["headers"] == {"mp-priority": "0", "mp-idempotency-key": generated}
    assert pooled.count() == 0


def test_deliver_at_is_a_time_and_not_a_delay_from_the_insert(database, broker, outbox):
    api, now = create_topics(broker, "orders"), datetime.now(UTC)
    due = {"soon": now + timedelta(hours=1), "latest": now + timedelta(days=30)}
    insert(database, "soon", deliver_at=due["soon"], created_at=now - timedelta(days=1))
    insert(database, "latest", deliver_at=due["latest"])
    insert(database, "past", deliver_at=now - timedelta(days=400))
    insert(database, "always", deliver_at="-infinity")
    outbox.drain(database, broker)

    delayed = {m["payload"]: datetime.fromisoformat(m["due"]) for m in api.ok("GET", f"{ORDERS}/delayed")["messages"]}
    assert delayed.keys() == due.keys()
    # A delay starts when the broker stores the message, so it ends late by at most the time that the relay took.
    took = datetime.now(UTC) - now
    assert all(-timedelta(seconds=1) < delayed[name] - due[name] < took + timedelta(seconds=1) for name in due)
    assert sorted(payloads(api)) == ["always", "latest", "past", "soon"]


def test_rows_with_the_same_idempotency_key_are_stored_once(database, broker, outbox):
    api = create_topics(broker, "orders", "refunds")
    for topic, payload in [("orders", "first"), ("orders", "repeat"), ("refunds", "other topic")]:
        insert(database, payload, topic=topic, key="k", idempotency_key="same")
    report = outbox.drain(database, broker)
    assert (report["published"], report["duplicates"], database.count()) == (3, 1, 0)
    assert (payloads(api), payloads(api, "refunds")) == (["first"], ["other topic"])


def test_a_backlog_of_several_rounds_keeps_the_order_of_each_key(database, broker, outbox):
    api = create_topics(broker, "orders")
    numbers = insert_many(database, 2_500, key="mod(n, 100)")
    # An update moves a row in the heap, so only ORDER BY keeps the order.
    database.execute("UPDATE millpond_outbox SET priority = 4 WHERE id <= 500")
    assert outbox.drain(database, broker)["published"] == 2_500
    by_key = sorted(stored(api, "orders"), key=lambda message: int(message["key"]))
    assert [message["payload"] for message in by_key] == sorted(numbers, key=lambda number: int(number) % 100)


def test_the_largest_rows_pass_although_they_exceed_one_round(database, broker, outbox):
    api = create_topics(broker, "orders")
    rows = "SELECT 'orders', convert_to(repeat(n::text, 16777216), 'UTF8'), 'k' FROM generate_series(1, 3) n"
    database.execute(f"INSERT INTO millpond_outbox (topic, payload, key) {rows}")
    insert(database, "small", key="k")
    outbox.relay(database, broker)
    database.wait_until_empty()
    assert [(set(payload), len(payload)) for payload in payloads(api)] == [
        *(({digit}, 16 << 20) for digit in "123"),
        (set("small"), 5),
    ]


def test_one_round_can_span_hundreds_of_topics(database, broker, outbox):
    names = [f"topic-{number}" for number in range(300)]
    api = create_topics(broker, *names)
    with database.connect() as connection:
        for payload in ["a", "b"]:
            for name in names:
                insert(connection, payload, topic=name, key="k")
    outbox.relay(database, broker)
    database.wait_until_empty()
    assert [payloads(api, name) for name in names] == [["a", "b"]] * 300


def test_the_table_refuses_bad_rows_in_the_transaction_that_inserts_them(database):
    bad = [
        *({"topic": topic} for topic in ["", "two words", "orders\n", "é", "t" * 201]),
        {"payload": bytes((16 << 20) + 1)},
        {"key": "é" * 513},
        {"error": ""},
        *({"headers": headers} for headers in [[], "text", None]),
        *({"priority": priority} for priority in [-1, 10]),
        *({"deliver_at": at} for at in [datetime.now(UTC) + timedelta(days=31), "infinity"]),
        *({"idempotency_key": key} for key in ["", "é" * 101]),
    ]
    with database.connect(autocommit=True) as connection:
        for columns in bad:
            with pytest.raises(psycopg.errors.CheckViolation):
                insert(connection, **{"payload": "a"} | columns)
        insert(connection, "a", topic="t" * 200, key="é" * 512, idempotency_key="é" * 100)


def test_a_row_that_can_never_be_sent_stays_with_its_error_and_blocks_no_other_key(pooled, broker, outbox):
    api, far = create_topics(broker, "orders", max_bytes=200_000, ttl="1h"), datetime.now(UTC) + timedelta(days=400)
    bad = [
        {"headers": {"mp-reserved": "9"}},
        {"headers": {"long": "x" * 600_000}},
        {"headers": {f"h{number}": "" for number in range(300)}},
        {"payload": "x" * 300_000},
        {"deliver_at": datetime.now(UTC) + timedelta(hours=2)},
        {"headers": {"mp-unique-key": "job"}},
        {"created_at": far, "deliver_at": far},
        {"created_at": "infinity", "deliver_at": "infinity"},
    ]
    failed = []
    for number, columns in enumerate(bad):
        failed.append(insert(pooled, **{"payload": "bad", "key": f"k{number}" if number % 2 else None} | columns))
        insert(pooled, str(number), key=None if number % 3 else "k")
    relay = outbox.start(pooled, broker, "relay", "--once", "--output", "json")

    assert relay.wait() == 5
    assert payloads(api) == [str(number) for number in range(len(bad))]
    assert json.loads(relay.output)["failed"] == len(bad)
    rows = pooled.execute("SELECT id, error FROM millpond_outbox ORDER BY id")
    assert [row for row, error in rows if error] == failed and len(rows) == len(bad)
    assert "mp-" in rows[0][1] and "200000" in rows[3][1]
    status = outbox.json(pooled, None, "status")
    assert (status["pending"], status["failed"]) == (0, len(bad))
    assert sorted((row["id"], row["error"]) for row in status["failed_rows"]) == rows
    # A failed row is not tried again.
    assert outbox.drain(pooled, broker)["failed"] == 0


def test_a_failed_row_blocks_its_key_until_it_is_retried_or_discarded(pooled, broker, outbox):
    api = create_topics(broker, "orders", "refunds", max_bytes=200_000)
    insert(pooled, "a1", key="a")
    refused = insert(pooled, "a2" + " " * 300_000, key="a")
    invalid = insert(pooled, "b1", key="b", headers={"mp-reserved": ""})
    for payload in ["a3", "b2", "c1"]:
        insert(pooled, payload, key=payload[0])
    # More rows are blocked than a round takes.
    numbers = insert_many(pooled, 1_100, key="'a'")
    insert(pooled, "c2", key="c")
    insert(pooled, "other topic", key="a", topic="refunds")
    # The second relay has not seen the rows fail.
    for _ in range(2):
        relay = outbox.start(pooled, broker, "relay", "--once")
        assert relay.wait() == 5
        assert (payloads(api), payloads(api, "refunds")) == (["a1", "c1", "c2"], ["other topic"])
    assert "block 1102 more" in relay.log
    status = outbox.json(pooled, None, "status")
    assert (status["pending"], status["blocked"], status["failed"]) == (1_102, 1_102, 2)

    outbox.relay(pooled, broker)
    outbox.json(pooled, None, "discard", "--id", str(invalid), "--yes")
    wait_until(lambda: payloads(api)[3:] == ["b2"], 60)
    pooled.execute("UPDATE millpond_outbox SET payload = 'a2' WHERE id = %s", [refused])
    outbox.json(pooled, None, "retry", "--id", str(refused), "--yes")
    pooled.wait_until_empty()
    assert payloads(api)[4:] == ["a2", "a3", *numbers]


def test_a_failed_row_blocks_no_earlier_row_and_none_if_an_older_relay_failed_it(database, broker, outbox):
    insert(database, "overtaken", key="k", error='the value of the header "user" must be a JSON string')
    insert(database, "earlier", key="k")
    insert(database, "fails", key="k", headers={"mp-reserved": ""})
    insert(database, "later", key="k")
    # The row fails while the earlier one waits for its topic.
    assert outbox.start(database, broker, "relay", "--once").wait() == 5
    api = create_topics(broker, "orders")
    assert outbox.start(database, broker, "relay", "--once").wait() == 5
    assert payloads(api) == ["earlier"]


def test_headers_may_have_any_json_value(database, broker, outbox):
    api = create_topics(broker, "orders")
    headers = """{"none": null, "id": 123456789012345678901234, "price": 19.90, "new": true, "tags": ["a"]}"""
    database.execute(f"INSERT INTO millpond_outbox (topic, payload, headers) VALUES ('orders', '', '{headers}')")
    outbox.drain(database, broker)
    (message,) = stored(api, "orders")
    del message["headers"]["mp-idempotency-key"]
    assert message["headers"] == {"id": "123456789012345678901234", "price": "19.90", "new": "true", "tags": '["a"]'}


def test_a_backlog_of_one_key_shares_its_syncs_and_lets_other_keys_and_topics_pass(database, broker, outbox):
    api = create_topics(broker, "orders", "refunds")
    database.execute("""
        CREATE TABLE deleted (position serial, payload bytea);
        CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN INSERT INTO deleted (payload) VALUES (OLD.payload); RETURN OLD; END';
        CREATE TRIGGER note BEFORE DELETE ON millpond_outbox FOR EACH ROW EXECUTE FUNCTION note()
    """)
    numbers = insert_many(database, 3_000, key="'hot'")
    insert(database, "other key", key="cold")
    insert(database, "other topic", key="hot", topic="refunds")
    outbox.relay(database, broker)
    database.wait_until_empty()

    messages = [message for message in stored(api, "orders") if message["key"] == "hot"]
    assert [message["payload"] for message in messages] == numbers
    # The messages of one batch have one timestamp.
    assert len({message["published_at"] for message in messages}) < 300
    assert database.count("payload LIKE 'other%' AND position <= 1002", "deleted") == 2


def test_rows_that_are_deleted_while_their_topic_is_full_are_not_published(database, broker, outbox):
    api = create_topics(broker, "orders", max_messages=1, retention="0s")
    api.ok("PUT", BILLING)
    api.publish("filler")
    insert_many(database, 20)
    relay = Relay(outbox, database, broker)
    relay.wait_for("waiting_topics", 1)
    database.execute("DELETE FROM millpond_outbox")
    api.ok("PATCH", ORDERS, {"max_messages": None})
    insert(database, "later")
    database.wait_until_empty()
    assert payloads(api) == ["filler", "later"]


def test_retry_and_discard_change_only_failed_rows(pooled, broker, outbox):
    api = create_topics(broker, "orders", max_bytes=1_000)
    first, second, third, fourth = (insert(pooled, letter * 2_000) for letter in "abcd")
    assert outbox.start(pooled, broker, "relay", "--once").wait() == 5
    pending = insert(pooled, "pending")

    for command, field in [("retry", "retried"), ("discard", "discarded")]:
        assert outbox.json(pooled, None, command, "--all", "--dry-run")[field] == 4
        assert outbox.start(pooled, None, command, "--id", str(pending), "--yes").wait() == 1
        assert outbox.start(pooled, None, command, "--yes").wait() == 2
    assert (pooled.count(), pooled.count("error IS NULL")) == (5, 1)

    partly = outbox.start(pooled, None, "discard", "--id", f"{first},{pending}", "--yes", "--output", "json")
    assert (partly.wait(), json.loads(partly.output)["skipped"]) == (5, [pending])
    assert outbox.json(pooled, None, "retry", "--id", str(second), "--yes")["retried"] == 1
    assert outbox.json(pooled, None, "retry", "--all", "--limit", "1", "--yes")["retried"] == 1
    assert pooled.execute("SELECT id FROM millpond_outbox WHERE error IS NOT NULL") == [(fourth,)]
    assert outbox.json(pooled, None, "discard", "--all", "--yes")["discarded"] == 1
    assert pooled.execute("SELECT id FROM millpond_outbox ORDER BY id") == [(second,), (third,), (pending,)]

    api.ok("PATCH", ORDERS, {"max_bytes": None})
    outbox.drain(pooled, broker)
    assert sorted(payloads(api)) == ["b" * 2_000, "c" * 2_000, "pending"]


def test_a_confirmed_discard_spares_an_older_row_that_fails_meanwhile(database, broker):
    older = insert(database, "older")
    insert(database, "counted", error="refused")
    ours, theirs = pty.openpty()
    command = [broker.binary, "outbox", "discard", "--all", "--database-url", database.url]
    with subprocess.Popen(command, env=broker.env(), stdin=theirs, stderr=theirs, stdout=subprocess.DEVNULL):
        os.close(theirs)
        asked = b""
        while b"[y/N]" not in asked:
            asked += os.read(ours, 4096)
        database.execute(f"UPDATE millpond_outbox SET error = 'refused' WHERE id = {older} RETURNING id")
        os.write(ours, b"y\n")
    os.close(ours)
    assert database.execute("SELECT id FROM millpond_outbox") == [(older,)]


def test_status_and_metrics_show_the_backlog(database, broker, outbox):
    create_topics(broker, "orders")
    empty = outbox.json(database, None, "status")
    assert (empty["pending"], empty["failed"], empty["oldest_pending_age_ms"], empty["topics"]) == (0, 0, None, [])
    insert(database, "a", topic="missing", created_at=datetime.now(UTC) - timedelta(hours=1))
    insert(database, "b", topic="missing")
    insert(database, "c", created_at="-infinity", key="\x1b[2J", error="set aside \x1b[2J")

    status = outbox.json(database, None, "status")
    assert 3_600_000 <= status["oldest_pending_age_ms"] < 4_000_000
    assert sorted((row["topic"], row["pending"], row["failed"]) for row in status["topics"]) == [
        ("missing", 2, 0),
        ("orders", 0, 1),
    ]
    assert len(outbox.json(database, None, "status", "--limit", "1")["topics"]) == 1
    human = outbox.start(database, None, "status")
    assert human.wait() == 0 and "set aside" in human.output and "\x1b" not in human.output

    relay = Relay(outbox, database, broker)
    for name, value in [("pending_rows", 2), ("failed_rows", 1), ("waiting_topics", 1), ("ready", 1)]:
        relay.wait_for(name, value)
    assert 3_600 <= relay.metric("oldest_pending_age_seconds") < 4_000
    insert(database, "d")
    insert(database, "e", headers={"mp-reserved": ""})
    relay.wait_for("published_total", 1)
    relay.wait_for("failed_total", 1)
    assert relay.metric("log_lines_dropped_total") == 0
    assert relay.get("/healthz").ok


def test_missing_forbidden_and_full_topics_wait_while_others_continue(database, secured, outbox):
    api = create_topics(secured, "orders", "private")
    create_topics(secured, "full", max_messages=1, retention="0s")
    api.ok("PUT", "/v1/topics/full/subscriptions/billing")
    api.ok("POST", "/v1/topics/full/messages", b"filler")
    token = api.ok("PUT", "/v1/tokens/relay", {"allow": [f"publish:{t}" for t in ["orders", "missing", "full"]]})
    # The missing topic alone has more rows than a round takes.
    waiting = {topic: insert_many(database, 3, topic, key="'k'") for topic in ["private", "full"]}
    waiting["missing"] = insert_many(database, 1_500, "missing")
    insert(database, "passes")
    relay = outbox.start(database, secured, "relay", "--once", "--output", "json", MILLPOND_TOKEN=token["token"])

    assert relay.wait() == 5
    assert {row["topic"] for row in json.loads(relay.output)["waiting_topics"] if row["error"]} == waiting.keys()
    assert [payloads(api, topic) for topic in ["orders", "private", "full"]] == [["passes"], [], ["filler"]]
    assert database.count("error IS NULL") == 1_506

    create_topics(secured, "missing")
    api.ok("PATCH", "/v1/topics/full", {"max_messages": None})
    outbox.drain(database, secured)
    assert (payloads(api, "private"), payloads(api, "full")) == (waiting["private"], ["filler", *waiting["full"]])
    assert sorted(payloads(api, "missing"), key=int) == waiting["missing"]


def test_full_topics_with_large_rows_leave_the_relay_memory_for_others(database, broker, outbox):
    api = create_topics(broker, "orders")
    for topic in [f"full-{number}" for number in range(4)]:
        create_topics(broker, topic, max_messages=1, retention="0s")
        api.ok("PUT", f"/v1/topics/{topic}/subscriptions/billing")
        api.ok("POST", f"/v1/topics/{topic}/messages", b"filler")
        rows = f"SELECT '{topic}', convert_to(repeat('x', 1 << 20), 'UTF8') FROM generate_series(1, 32)"
        database.execute(f"INSERT INTO millpond_outbox (topic, payload) {rows}")
    insert(database, "passes")
    outbox.relay(database, broker)
    assert wait_until(lambda: payloads(api), 60) == ["passes"]


def test_a_small_row_does_not_overtake_one_for_which_its_topic_has_no_room(database, broker, outbox):
    api = create_topics(broker, "orders", max_bytes=1_000, retention="0s")
    api.ok("PUT", BILLING)
    api.publish("f" * 600)
    insert(database, "a" * 600, key="k")
    insert(database, "b", key="k")
    relay = Relay(outbox, database, broker)
    relay.wait_for("waiting_topics", 1)
    assert payloads(api) == ["f" * 600]

    api.settle(api.take()[0], "ack")
    database.wait_until_empty()
    assert payloads(api)[-2:] == ["a" * 600, "b"]
    relay.wait_for("waiting_topics", 0)


def test_a_running_relay_follows_a_topic_that_is_deleted_and_created_again(database, broker, outbox):
    api, relay = create_topics(broker, "orders"), Relay(outbox, database, broker)
    insert(database, "old")
    database.wait_until_empty()
    broker.cli("topic", "delete", "orders", "--yes")
    insert(database, "new")
    relay.wait_for("waiting_topics", 1)
    create_topics(broker, "orders")
    database.wait_until_empty()
    assert payloads(api) == ["new"]


def test_a_topic_name_that_the_broker_cannot_have_blocks_nothing(database, broker, outbox):
    api = create_topics(broker, "orders")
    for topic in [".", "..", "-", "t" * 200, "orders"]:
        insert(database, "a", topic=topic, key="k")
    assert outbox.start(database, broker, "relay", "--once").wait() == 5
    assert (payloads(api), database.count()) == (["a"], 4)


def test_table_names_are_taken_literally(empty_database, broker, outbox):
    api, database = create_topics(broker, "orders"), empty_database
    tables = {
        "select": '"select"',
        "Outbox": '"Outbox"',
        "outbox": "outbox",
        "My Schema.é $1 \\ --": '"My Schema"."é $1 \\ --"',
        "a\"b'c; DROP TABLE outbox": '"a""b\'c; DROP TABLE outbox"',
        "t" * 63: "t" * 63,
    }
    database.execute('CREATE SCHEMA "My Schema"')
    for name, quoted in tables.items():
        database.execute(schema("--table", name))
        insert(database, name, quoted)
        insert(database, "bad", quoted, key="k", headers={"mp-reserved": ""})
    for name, quoted in tables.items():
        assert outbox.start(database, broker, "relay", "--once", "--table", name).wait() == 5
        assert outbox.json(database, None, "status", MILLPOND_OUTBOX_TABLE=name)["failed"] == 1
        assert outbox.json(database, None, "discard", "--all", "--yes", "--table", name)["discarded"] == 1
        assert database.count(table=quoted) == 0
    assert payloads(api) == list(tables)
    for name in ["", "a.b.c", ".a", "t" * 64, "a\nb"]:
        assert outbox.start(database, None, "schema", "--table", name).wait() == 2


def test_the_encoding_and_settings_of_a_database_change_nothing(postgres, broker, outbox):
    api, database = create_topics(broker, "orders"), Database(postgres.port, "latin1")
    postgres.admin.execute("CREATE DATABASE latin1 OWNER app ENCODING 'LATIN1' TEMPLATE template0")
    database.execute(schema())
    due = datetime.now(UTC) + timedelta(hours=1)
    utf8 = replace(database, parameters="sslmode=disable&client_encoding=UTF8")
    insert(utf8, "é\\", key="é", headers={"é": "é"}, idempotency_key="é", deliver_at=due)
    for setting in [
        "default_transaction_isolation = serializable",
        "timezone = 'Pacific/Chatham'",
        "datestyle = 'German'",
        "bytea_output = escape",
        "standard_conforming_strings = off",
    ]:
        database.execute(f"ALTER DATABASE latin1 SET {setting}")
    outbox.drain(database, broker)

    (message,) = api.ok("GET", f"{ORDERS}/delayed")["messages"]
    assert (message["payload"], message["key"]) == ("é\\", "é")
    assert message["headers"] == {"é": "é", "mp-idempotency-key": "é"}
    assert abs(datetime.fromisoformat(message["due"]) - due) < timedelta(minutes=5)


def test_text_that_is_not_utf8_fails_only_its_own_row(postgres, broker, outbox):
    api, database = create_topics(broker, "orders"), Database(postgres.port, "ascii")
    postgres.admin.execute("CREATE DATABASE ascii OWNER app ENCODING 'SQL_ASCII' TEMPLATE template0")
    database = replace(database, parameters="sslmode=disable&client_encoding=UTF8")
    database.execute(schema())
    latin1 = r"convert_from('\xe9', 'SQL_ASCII')"
    columns = {"key": latin1, "headers": f"jsonb_build_object('a', {latin1})", "idempotency_key": latin1}
    for column, value in columns.items():
        database.execute(f"INSERT INTO millpond_outbox (topic, payload, {column}) VALUES ('orders', 'bad', {value})")
    insert(database, "good", key="é", idempotency_key="é")
    assert outbox.relay(database, broker, "--once").wait() == 5
    assert [(one["payload"], one["key"]) for one in stored(api, "orders")] == [("good", "é")]
    failed = outbox.json(database, None, "status")["failed_rows"]
    for row, column in zip(failed, columns, strict=True):
        assert f"the column {column} is not valid UTF-8" in row["error"]

    database.execute("UPDATE millpond_outbox SET key = 'é', headers = NULL, idempotency_key = id, error = NULL")
    outbox.drain(database, broker)
    assert payloads(api) == ["good", "bad", "bad", "bad"]


@pytest.mark.skipif("OUTBOX_SOAK" not in os.environ, reason="takes half a minute; .ci/soak runs it")
@pytest.mark.timeout(900)
def test_a_million_rows_of_a_waiting_topic_cost_no_memory_and_delay_no_other_topic(database, broker, outbox):
    api, relay = create_topics(broker, "orders"), Relay(outbox, database, broker)
    peaks_mib = []
    for count in [100_000, 900_000]:
        insert_many(database, count, "missing")
        started = time.monotonic()
        for _ in range(10):
            insert(database, "passes")
            wait_until(lambda: database.count("id = (SELECT max(id) FROM millpond_outbox) AND topic = 'missing'"))
        status = Path(f"/proc/{relay.program.process.pid}/status").read_text()
        peaks_mib.append(int(status.partition("VmHWM:")[2].split()[0]) >> 10)
        print(f"{count} more waiting rows: {(time.monotonic() - started) / 10:.2f} s a row, {peaks_mib[-1]} MiB")
    assert payloads(api) == ["passes"] * 20
    assert peaks_mib[1] <= peaks_mib[0] + 8
    assert outbox.json(database, None, "status")["pending"] == 1_000_000
    assert relay.metric('errors_total{source="database"}') == 0
