"""The outbox commands connect as libpq would, check the table before they publish, and never print a password."""

import os
import re
import socket
import subprocess
from dataclasses import replace
from urllib.parse import quote

import pytest

from harness import free_address, wait_until
from outbox_support import RELAY_SESSIONS, Relay, create_topics, insert, payloads
from postgres_support import PASSWORD, make_certificate


def test_a_relay_that_could_not_delete_or_mark_rows_publishes_none(database, broker, outbox):
    api, guest = create_topics(broker, "orders"), replace(database, user="guest")
    insert(database, "a")
    for rights, missing in [("SELECT, UPDATE", "delete"), ("SELECT, DELETE", "update"), ("UPDATE, DELETE", "select")]:
        database.execute(f"REVOKE ALL ON millpond_outbox FROM guest; GRANT {rights} ON millpond_outbox TO guest")
        relay = outbox.relay(guest, broker)
        assert relay.wait() == 1 and missing in relay.log.lower()
    database.execute("GRANT SELECT ON millpond_outbox TO guest")

    database.execute("ALTER TABLE millpond_outbox RENAME error TO remark")
    relay = outbox.relay(guest, broker)
    assert relay.wait() == 1 and "column" in relay.log
    database.execute("ALTER TABLE millpond_outbox RENAME remark TO error")

    relay = outbox.relay(guest, broker, "--table", "absent")
    assert relay.wait() == 1 and "absent" in relay.log and "outbox schema" in relay.log

    read_only = replace(guest, parameters="sslmode=disable&options=-c%20default_transaction_read_only%3Don")
    relay = outbox.relay(read_only, broker, "--once")
    assert relay.wait() == 3 and "read-only" in relay.log
    assert payloads(api) == []

    outbox.drain(guest, broker)
    assert payloads(api) == ["a"]


def test_a_delete_that_removes_nothing_is_an_error(database, broker, outbox):
    api = create_topics(broker, "orders")
    insert(database, "a")
    database.execute("""
        CREATE FUNCTION skip() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
        CREATE TRIGGER skip BEFORE DELETE ON millpond_outbox FOR EACH ROW EXECUTE FUNCTION skip()
    """)
    relay = outbox.relay(database, broker, "--once")
    assert relay.wait() == 1 and "0 of 1 rows" in relay.log
    assert len(payloads(api)) <= database.count() == 1


def test_row_security_is_refused_if_the_policies_show_no_row(database, broker, outbox):
    api, guest = create_topics(broker, "orders"), replace(database, user="guest")
    database.execute("GRANT ALL ON millpond_outbox TO guest; ALTER TABLE millpond_outbox ENABLE ROW LEVEL SECURITY")
    tenant = "USING (key = current_setting('app.tenant', true))"
    for policies, can_read, can_relay in [
        ([], False, False),
        ([tenant], False, False),
        (["USING (id = nullif(current_setting('app.tenant', true), '')::bigint)"], False, False),
        (["TO app USING (true)"], False, False),
        (["USING (current_user = 'app')"], False, False),
        (["USING (current_setting('app.relay', true) = 'on')"], False, False),
        (["USING (true)", f"AS RESTRICTIVE {tenant}"], False, False),
        (["FOR SELECT USING (true)", "FOR UPDATE USING (true)"], True, False),
        (["TO guest USING (true)", tenant, f"AS RESTRICTIVE TO app {tenant}"], True, True),
        (["USING (current_user = 'guest')"], True, True),
    ]:
        insert(database, "a")
        for number, policy in enumerate(policies):
            database.execute(f"CREATE POLICY p{number} ON millpond_outbox {policy}")
        status, relay = outbox.start(guest, None, "status"), outbox.relay(guest, broker, "--once")
        for program, works in [(status, can_read), (relay, can_relay)]:
            assert (program.wait(), "row-level security" in program.log) == (0 if works else 1, not works), policies
        for number in range(len(policies)):
            database.execute(f"DROP POLICY p{number} ON millpond_outbox")
    assert (len(payloads(api)), database.count()) == (10, 0)
    # No policy applies to the table's owner.
    outbox.drain(database, broker)


@pytest.mark.parametrize(
    "policies",
    [
        ["USING (key = 'mine')"],
        ["USING (true)", "AS RESTRICTIVE USING (key = 'mine')"],
        ["USING (key = current_setting('app.tenant', true) OR key = 'mine')"],
        ["USING (key = coalesce(current_setting('app.tenant', true), 'mine'))"],
    ],
)
def test_a_relay_for_one_tenant_publishes_its_rows_and_warns_of_the_others(database, broker, outbox, policies):
    api, guest = create_topics(broker, "orders"), replace(database, user="guest")
    database.execute("GRANT ALL ON millpond_outbox TO guest; ALTER TABLE millpond_outbox ENABLE ROW LEVEL SECURITY")
    for number, policy in enumerate(policies):
        database.execute(f"CREATE POLICY p{number} ON millpond_outbox {policy}")
    for key in ["other", "mine"]:
        insert(database, key, key=key)
    for program in [outbox.start(guest, None, "status"), outbox.relay(guest, broker, "--once")]:
        assert (program.wait(), program.log.count("row-level security may hide")) == (0, 1)
    assert (payloads(api), database.count()) == (["mine"], 1)


def test_a_running_relay_is_not_ready_while_row_security_hides_rows(database, broker, outbox):
    create_topics(broker, "orders")
    database.execute("GRANT ALL ON millpond_outbox TO guest")
    relay = Relay(outbox, replace(database, user="guest"), broker)
    relay.wait_until_ready()
    database.execute("ALTER TABLE millpond_outbox ENABLE ROW LEVEL SECURITY")
    insert(database, "a")
    remedy = wait_until(lambda: re.search("`(CREATE POLICY .*)`", relay.get("/ready").text), 60)
    database.execute(remedy[1])
    database.wait_until_empty()


def test_each_tls_mode_has_its_libpq_meaning(postgres, database, pooled, outbox, tmp_path):
    trusted, stranger = postgres.authority, make_certificate(tmp_path, "stranger", "Another authority")
    # The certificate names `localhost`, and PgBouncer offers no TLS. `hostaddr` keeps every connection on 127.0.0.1.
    cases = [
        (database, "127.0.0.1", "sslmode=require", True),
        (database, "127.0.0.1", f"sslmode=require&sslrootcert={trusted}", True),
        (database, "127.0.0.1", f"sslmode=require&sslrootcert={stranger}", False),
        (database, "127.0.0.1", f"sslmode=verify-ca&sslrootcert={trusted}", True),
        (database, "localhost", f"sslmode=verify-ca&sslrootcert={stranger}", False),
        (database, "localhost", "sslmode=verify-ca", False),
        (database, "localhost", f"sslmode=verify-full&sslrootcert={trusted}", True),
        (database, "127.0.0.1", f"sslmode=verify-full&sslrootcert={trusted}", False),
        (database, "localhost", f"sslmode=verify-full&sslrootcert={stranger}", False),
        (database, "localhost", f"sslmode=verify-full&sslrootcert={tmp_path}/absent", False),
        (database, "localhost", "sslmode=verify-full&sslrootcert=system", False),
        (database, "localhost", "sslmode=verify", False),
        (database, "localhost", f"sslmode=verify-full&ssl=true&sslrootcert={trusted}", True),
        (database, "127.0.0.1", f"sslmode=verify-full&ssl=true&sslrootcert={trusted}", False),
        (pooled, "127.0.0.1", "sslmode=allow", True),
        (pooled, "127.0.0.1", "sslmode=prefer", True),
        (pooled, "127.0.0.1", "sslmode=require", False),
        (pooled, "localhost", f"sslmode=verify-full&sslrootcert={trusted}", False),
    ]
    for server, host, parameters, connects in cases:
        status = outbox.start(replace(server, host=host, parameters=f"hostaddr=127.0.0.1&{parameters}"), None, "status")
        assert status.wait() in ([0] if connects else [1, 2]), f"{host} {parameters}: {status.log}"


def test_a_client_certificate_replaces_the_password(postgres, database, outbox):
    postgres.admin.execute("CREATE ROLE certified LOGIN IN ROLE app")
    certificate = make_certificate(postgres.directory, "client", "certified", issuer="authority")
    identity = f"sslcert={certificate}&sslkey={certificate.with_suffix('.key')}"
    # This role is rejected without TLS, so `allow` has to try again with it.
    for mode, files, code in [
        ("require", identity, 0),
        ("allow", identity, 0),
        ("disable", identity, 1),
        ("require", "", 1),
    ]:
        certified = replace(database, user="certified", password="", parameters=f"sslmode={mode}&{files}")
        assert outbox.start(certified, None, "status").wait() == code


def test_tls_is_used_unless_it_is_turned_off(database, broker, outbox):
    api = create_topics(broker, "orders")
    encrypted = f"SELECT DISTINCT ssl FROM pg_stat_ssl WHERE pid IN (SELECT pid FROM {RELAY_SESSIONS})"
    for parameters, expected in [("connect_timeout=60", True), ("sslmode=require", True), ("sslmode=disable", False)]:
        relay = outbox.relay(replace(database, parameters=parameters), broker)
        insert(database, parameters)
        database.wait_until_empty()
        assert database.execute(encrypted) == [(expected,)]
        relay.kill()
        wait_until(lambda: not database.execute(encrypted))
    assert len(payloads(api)) == 3


def test_the_address_comes_from_a_flag_a_file_or_the_environment(postgres, database, outbox, tmp_path):
    password = "p@ss/w:rd?&% é'"
    postgres.admin.execute(f"CREATE ROLE odd LOGIN IN ROLE app PASSWORD $${password}$$")
    odd, wrong = replace(database, user="odd", password=quote(password, safe="")), replace(database, name="absent")
    good_file, wrong_file = tmp_path / "good", tmp_path / "wrong"
    good_file.write_text(odd.url + "\n")
    wrong_file.write_text(wrong.url)
    pairs = f"host=127.0.0.1 port={database.port} dbname={database.name} user=odd"
    insert(database, "a")
    for args, env in [
        (["--database-url-file", str(good_file)], {}),
        (["--database-url", odd.url], {"MILLPOND_DATABASE_URL_FILE": str(wrong_file)}),
        (["--database-url", pairs + r" password='p@ss/w:rd?&% é\''"], {}),
        (["--database-url", pairs], {"PGPASSWORD": password}),
        (["--database-url", database.url.replace("@", f"@{free_address()},")], {}),
    ]:
        assert outbox.json(wrong, None, "status", *args, **env)["pending"] == 1
    assert outbox.start(wrong, None, "status").wait() == 1


def test_the_password_file_is_read_as_by_libpq_and_a_failure_says_why(database, outbox, programs):
    file, bare = programs.directory / ".pgpass", replace(database, password="")
    for text, mode, expected in [
        (f"*:1:*:*:wrong\r\n127.0.0.1:{database.port}:{database.name}:app:{PASSWORD}\r\n", 0o600, None),
        (f"*:*:*:*:{PASSWORD}", 0o644, "chmod 600"),
        (f"*:*:*:guest:{PASSWORD}", 0o600, f"no line of {file} matches"),
        (f"# shop\n*:*:*:*:{PASSWORD}-wrong", 0o600, f"line 2 of {file}"),
        (f"*:*:*:*:{PASSWORD} \n", 0o600, "spaces at the end"),
    ]:
        file.write_text(text)
        file.chmod(mode)
        status = outbox.start(bare, None, "status")
        assert status.wait() == (1 if expected else 0) and (expected or "") in status.log, status.log
        assert PASSWORD not in status.log
    outbox.json(database, None, "status")


@pytest.mark.parametrize(
    "source",
    [
        "url file",
        "password file",
        pytest.param("variable", marks=pytest.mark.skipif("OUTBOX_SOAK" not in os.environ, reason="takes 12 seconds")),
    ],
)
def test_a_relay_gets_a_rotated_password_or_exits_for_a_restart(source, postgres, database, broker, outbox, tmp_path):
    create_topics(broker, "orders")
    role, file = replace(database, user=f"{database.name}_relay", password="first"), tmp_path / "secret"
    postgres.admin.execute(f"CREATE ROLE {role.user} LOGIN IN ROLE app PASSWORD 'first'")
    file.touch(0o600)
    texts = {"url file": role.url, "password file": "*:*:*:*:first", "variable": replace(role, password="").url}
    file.write_text(texts[source])
    env = {
        "url file": {"MILLPOND_DATABASE_URL_FILE": str(file)},
        "password file": {"PGPASSFILE": str(file)},
        "variable": {"PGPASSWORD": "first", "MILLPOND_DATABASE_URL_FILE": str(file)},
    }
    relay = outbox.relay(replace(role, password=""), broker, **env[source])
    insert(database, "before")
    database.wait_until_empty()
    postgres.admin.execute(f"ALTER ROLE {role.user} PASSWORD 'second'")
    postgres.admin.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = %s", [role.user])
    wait_until(lambda: "password authentication failed" in relay.log, 60)
    file.write_text(file.read_text().replace(":first", ":second"))
    insert(database, "after")
    if source == "variable":
        assert relay.wait() == 3
    else:
        database.wait_until_empty()


def test_a_failed_connection_names_its_cause_among_all_attempts(database, outbox, tmp_path):
    wrong, closed = replace(database, password="wrong"), free_address()
    stranger = make_certificate(tmp_path, "stranger", "Another authority")
    # This role is rejected without TLS, so `allow` tries again with it.
    untrusted = replace(database, user="certified", parameters=f"sslmode=allow&sslrootcert={stranger}")
    for url, causes in [
        (wrong.url.replace("@", f"@{closed},"), ["password authentication failed", "refused"]),
        (wrong.url.replace(f":{wrong.port}/", f":{wrong.port},{closed}/"), ["password authentication failed"]),
        (untrusted.url, ["pg_hba.conf", "sslrootcert"]),
        (replace(database, password="").url, ["asks for a password", ".pgpass"]),
    ]:
        status = outbox.start(database, None, "status", "--database-url", url)
        assert status.wait() == 1 and all(cause in status.log for cause in causes), status.log


def test_a_host_that_accepts_a_connection_and_hangs_does_not_hide_the_next(database, outbox):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        hosts = f"127.0.0.1:{silent.getsockname()[1]},127.0.0.1"
        both = replace(database, host=hosts, parameters="sslmode=disable&connect_timeout=5")
        assert outbox.json(both, None, "status")["pending"] == 0


def test_a_silent_address_does_not_hide_the_next_one_of_its_name(database, tmp_path):
    (tmp_path / "hosts").write_text("127.0.0.1 db.test\n::1 db.test\n")
    url = replace(database, host="db.test", parameters="sslmode=disable&connect_timeout=2").url
    with_hosts = ["unshare", "--mount", "sh", "-ec", 'mount --bind hosts /etc/hosts; exec "$@"', "sh"]
    # The resolver puts ::1 first.
    with socket.create_server(("::1", database.port), family=socket.AF_INET6) as silent:
        status = [os.environ["MILLPOND_BINARY"], "outbox", "status", "--database-url", url]
        subprocess.run([*with_hosts, *status], cwd=tmp_path, check=True)
        silent.settimeout(0)
        silent.accept()[0].close()


def test_no_message_shows_the_password(database, broker, outbox):
    closed = replace(database, port=int(free_address().partition(":")[2]))
    address = f"127.0.0.1:{closed.port}"
    failures = {
        replace(database, password=PASSWORD + "-wrong").url: 1,
        replace(database, name="absent").url: 1,
        closed.url: 3,
        f"postgresql://app@{address}/shop?password={PASSWORD}": 3,
        f"host=127.0.0.1 port={closed.port} user=app password={PASSWORD}": 3,
        replace(closed, parameters="sslmode=sometimes").url: 2,
        replace(closed, parameters="colour=red").url: 2,
        f"postgresql://app:{PASSWORD}@127.0.0.1:port/shop": 2,
        f"mysql://app:{PASSWORD}@{address}/shop": 2,
        f"host=127.0.0.1 port={closed.port} password='{PASSWORD}": 2,
        f"host=127.0.0.1 port={closed.port} password=with {PASSWORD}": 2,
    }
    for url, code in failures.items():
        for args in [["status", "--output", "json"], ["relay", "--once"]]:
            program = outbox.start(database, broker, *args, "--database-url", url)
            assert program.wait() == code, f"{url}: {program.log}"
            assert program.log and PASSWORD not in program.output + program.log, url

    for args, codes in [(["relay", "--help"], [0]), (["status", "--database-url-file", closed.url], [1, 2])]:
        program = outbox.start(database, broker, *args)
        assert program.wait() in codes
        assert PASSWORD not in program.output + program.log, args

    for target, status in [(database, 200), (closed, 503)]:
        relay = Relay(outbox, target, broker)
        relay.wait_until_ready(status)
        if status == 503:
            wait_until(lambda relay=relay: relay.metric('errors_total{source="database"}'))
        pages = relay.get("/ready").text + relay.get("/metrics").text
        relay.stop()
        assert PASSWORD not in pages + relay.program.output + relay.program.log
