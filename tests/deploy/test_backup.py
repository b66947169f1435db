"""Backs up and restores real brokers, with a directory and with SeaweedFS as the store.

MILLPOND_BACKUP_ROUNDS sets how often the broker and the store are killed in mid-upload.
"""

import os
import platform
import re
import shutil
import signal
import subprocess
import textwrap
import time
from base64 import b64encode
from datetime import UTC, datetime
from pathlib import Path

import pytest
import requests

from harness import REPOSITORY, Broker, Cluster, wait_until
from seaweed import ACCESS_KEY, BUCKET, SECRET_KEY, Seaweed

ROUNDS = int(os.environ.get("MILLPOND_BACKUP_ROUNDS", "1"))
BINARY = os.environ["MILLPOND_BINARY"]
MIB = 1 << 20


# It holds up uploads for its first 15 s, so it starts while the tests with a directory run.
@pytest.fixture(scope="module", autouse=True)
def server(tmp_path_factory):
    started = Seaweed(tmp_path_factory.mktemp("s3"))
    try:
        started.start()
        yield started
    finally:
        started.kill()


@pytest.fixture
def s3(server, monkeypatch):
    for name, value in server.env().items():
        monkeypatch.setenv(name, value)
    return server


@pytest.fixture
def brokers(tmp_path):
    """Makes brokers that are not started yet, and kills them when the test ends."""
    made = []

    def make(name, config=""):
        made.append(Broker(tmp_path / name, config=config))
        return made[-1]

    yield make
    for broker in made:
        broker.kill()


def start(broker):
    broker.start()
    create_orders(broker)
    return broker


def create_orders(broker):
    broker.cli("topic", "create", "orders")
    broker.cli("subscription", "create", "orders", "billing")


def post(broker, path, body):
    response = requests.post(f"{broker.url}/v1/topics/{path}", json=body)
    response.raise_for_status()
    return response.json()


def publish(broker, *payloads, topic="orders"):
    post(broker, f"{topic}/messages/batch", [{"payload": payload} for payload in payloads])


def fill(broker, mib, topic="orders"):
    """Publishes distinct messages of 256 KiB, which compress to about half."""
    for _ in range(mib):
        publish(broker, *[os.urandom(128 << 10).hex() for _ in range(4)], topic=topic)


def take(broker, count, topic="orders"):
    return post(broker, f"{topic}/subscriptions/billing/take", {"count": count, "lease": "1h"})["messages"]


def settle(broker, messages, outcome, topic="orders", **fields):
    body = [{"receipt": message["receipt"], "outcome": outcome, **fields} for message in messages]
    return post(broker, f"{topic}/subscriptions/billing/settle", body)


def rows(broker, *args):
    found = broker.cli(*args)
    return found if isinstance(found, list) else [found]


def stored(broker):
    """Returns the offset and the start of every message. Reading a message checks its checksum."""
    return [(row["offset"], row["payload"][:16]) for row in rows(broker, "peek", "orders", "--limit", "100000")]


def restore(target, url, *args):
    """Restores into a broker's directory, starts the broker, and returns it."""
    target.cli("backup", "restore", "--from", url, "--config", str(target.config), *args)
    target.start()
    return target


def fails(broker, code, *args):
    """Runs a command that must exit with `code`, and returns all that it printed."""
    done = broker.run(*args)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def metric(broker, name):
    text = requests.get(f"http://{broker.http}/metrics").text
    return float(re.search(rf"^millpond_{name} (.*)", text, re.MULTILINE)[1])


def wait_for_backup(broker):
    """Waits until the continuous backup has everything that was acknowledged before this call."""
    called = time.monotonic()
    wait_until(lambda: time.monotonic() - called > metric(broker, "backup_lag_seconds"), 120)


def size_of(directory):
    return sum(file.stat().st_size for file in directory.rglob("*") if file.is_file())


def now():
    return datetime.now(UTC).isoformat()


def test_a_restored_broker_has_the_state_and_another_identity(brokers, tmp_path):
    url = f"file://{tmp_path}/backups"
    original = start(brokers("original"))
    send = ["send", "orders", "a", "b", "c", "d", "e", "--producer-id", "shop", "--first-sequence", "1"]
    original.cli(*send)
    acked, retried, dead, leased = take(original, 4)
    settle(original, [acked], "ack")
    settle(original, [retried], "nack", delay="1h", reason="later")
    settle(original, [dead], "reject", reason="bad")
    fill(original, 10)
    first = original.cli("backup", "create", "--to", url)
    assert first["bytes"] > 10 * MIB > first["uploaded_bytes"] == size_of(tmp_path / "backups/data")
    publish(original, "f")
    second = original.cli("backup", "create", "--to", url)
    assert (second["number"], second["uploaded_bytes"] < MIB) == (2, True)

    def state(broker):
        retrying = rows(broker, "message", "list", "orders", "billing", "--state", "retrying")
        dead = rows(broker, "dead-letters", "list", "orders", "billing")
        return stored(broker), retrying, dead

    expected = state(original)
    publish(original, "after the backup")
    restored = restore(brokers("restored"), url)
    assert state(restored) == expected and all(expected)
    restored.cli(*send)
    assert stored(restored) == expected[0], "a resend is a duplicate"
    assert restored.cli("status")["store_id"] != original.cli("status")["store_id"] == second["store_id"]
    assert settle(restored, [leased], "ack")["failed"] == 1
    assert settle(original, [leased], "ack")["failed"] == 0
    assert "another broker writes" in fails(restored, 1, "backup", "create", "--to", url)
    assert "is not empty" in fails(original, 1, "backup", "restore", "--from", url)

    restored.stop()
    restored.cli("log", "verify", str(restored.data))
    restored.start()
    assert state(restored) == expected


def test_a_backup_of_single_jobs_costs_little_more_than_their_payloads(brokers, tmp_path):
    url, jobs = f"file://{tmp_path}/backups", 200
    original = start(brokers("original", f'backup.to = "{url}"\n'))
    original.cli("subscription", "create", "orders", "keeps-the-jobs")
    for _ in range(jobs):
        post(original, "orders/messages/batch", [{"payload_base64": b64encode(os.urandom(1024)).decode()}])
        assert settle(original, take(original, 1), "ack")["failed"] == 0
    expected = original.cli("peek", "orders", "--limit", "1000")
    original.stop()
    assert jobs * 1024 < size_of(tmp_path / "backups") < 1.5 * jobs * 1024
    found = restore(brokers("restored"), url).cli("peek", "orders", "--limit", "1000")
    assert [row["payload_base64"] for row in found] == [row["payload_base64"] for row in expected]
    assert len(found) == jobs


def test_private_keys_are_included_only_on_request(brokers, tmp_path):
    url = f"file://{tmp_path}/backups"
    original = start(brokers("original"))
    original.cli("backup", "create", "--to", url)
    original.cli("backup", "create", "--to", url, "--with-keys")
    assert [row["has_keys"] for row in original.cli("backup", "list", "--from", url)] == [False, True]
    assert (tmp_path / "backups").stat().st_mode & 0o777 == 0o700
    for number, is_same in [("1", False), ("2", True)]:
        restored = restore(brokers(number), url, "--backup", number)
        for name in ("tls/ca.key", "tls/ca.pem", "tls/sqs.key"):
            assert ((restored.data / name).read_bytes() == (original.data / name).read_bytes()) == is_same
        assert (restored.data / "tls/ca.key").stat().st_mode & 0o777 == 0o600


def test_the_setting_for_keys_also_applies_to_the_command(tmp_path):
    create = ["backup", "create", "--to", f"file://{tmp_path}/backups"]
    broker = Broker(tmp_path / "original", tokens=True, config="backup.with_keys = true\n")
    try:
        broker.start()
        assert not broker.cli(*create, "--without-keys")["has_keys"]
        assert broker.cli(*create)["has_keys"]
        # The keys would outlive this token.
        broker.token = broker.cli("token", "create", "brief", "--expires-in", "1h")["token"]
        done = broker.run(*create)
        assert "without private keys" in done.stdout and "unlike the one before" in done.stderr
    finally:
        broker.kill()


def test_no_backup_is_written_into_a_data_directory(brokers, tmp_path):
    original = start(brokers("original"))
    (tmp_path / "link").symlink_to(original.data)
    for path in (original.data / "backups", tmp_path / "link/backups", original.data.parent):
        assert "into the data directory" in fails(original, 1, "backup", "create", "--to", f"file://{path}")
    assert not (original.data / "backups").exists()
    new = brokers("new", f'backup.to = "file://{tmp_path}/new/data/backups"\n')
    assert "into the data directory" in fails(new, 1, "serve", "--config", str(new.config), "--check-config")


def back_up_with_a_damaged_segment(broker, url, damage):
    """Damages a segment that a snapshot covers, backs the log up, and returns the segment's path."""
    publish(broker, "the lost message")
    fill(broker, 14)
    broker.stop()
    segment = broker.data / "log/seg-0000000000000001-0000.log"
    damage(segment)
    broker.start()
    broker.cli("backup", "create", "--to", url)
    for command in ("verify", "restore"):
        target = ["--data", str(broker.data.parent / "restored")]
        assert segment.name in fails(broker, 4, "backup", command, "--from", url, *target)
        assert segment.name in fails(broker, 0, "backup", command, "--from", url, *target, "--accept-loss")
    return segment


def test_a_segment_that_the_broker_has_lost_is_a_loss_until_nothing_in_it_is_needed(brokers, tmp_path):
    broker, url = start(brokers("original")), f"file://{tmp_path}/backups"
    back_up_with_a_damaged_segment(broker, url, Path.unlink)
    # This dead letter stays, and has nothing to do with the segment.
    broker.cli("topic", "create", "other")
    broker.cli("subscription", "create", "other", "billing")
    publish(broker, "dead", topic="other")
    settle(broker, take(broker, 1, topic="other"), "reject", topic="other")

    def verifies():
        number = broker.cli("backup", "create", "--to", url)["number"]
        return broker.run("backup", "verify", "--from", url, "--backup", str(number)).returncode == 0

    # The broker looks for unneeded segments every second.
    time.sleep(1.5)
    assert not verifies()
    broker.cli("topic", "purge", "orders")
    wait_until(verifies, 60)


def test_verify_names_older_backups_that_restore_refuses(brokers, tmp_path):
    url = f"file://{tmp_path}/backups"
    original = start(brokers("original"))
    segment = back_up_with_a_damaged_segment(
        original, url, lambda path: path.write_bytes(path.read_bytes().replace(b"the lost", b"THE LOST"))
    )
    fill(original, 6)
    original.cli("backup", "create", "--to", url)
    original.cli("topic", "purge", "orders")
    original.cli("topic", "create", "other")

    def is_reclaimed():
        fill(original, 2, "other")
        return not segment.exists()

    wait_until(is_reclaimed, 120)
    original.cli("backup", "create", "--to", url)
    problems = original.run("--output", "json", "backup", "verify", "--from", url).stdout
    assert re.findall(r"\(in (backups? .*?)\)", problems) == ["backup 1", "backup 2"]
    assert original.cli("backup", "verify", "--from", url, "--backup", "3")["restored"] == 1
    restore(brokers("newest"), url)


def test_verify_needs_less_space_than_the_backup_and_leaves_nothing(brokers, tmp_path):
    url, scratch = f"file://{tmp_path}/backups", tmp_path / "scratch"
    original = start(brokers("original"))
    fill(original, 40)
    for payload in "ab":
        publish(original, payload)
        original.cli("backup", "create", "--to", url)
    verify = ["backup", "verify", "--from", url]
    assert "choose another with --scratch" in fails(original, 1, *verify, "--scratch", str(scratch))
    scratch.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=30m", "tmpfs", scratch], check=True)
    try:
        verified = original.cli(*verify, "--scratch", str(scratch))
        assert verified["restored"] > 0 and verified["bytes"] > 40 * MIB
        assert verified | {"restored": 0} == original.cli(*verify, "--objects-only")
        assert list(scratch.iterdir()) == []
    finally:
        subprocess.run(["umount", scratch], check=True)


def test_a_copy_of_the_directory_is_noticed_as_a_second_writer(brokers, tmp_path):
    url = f"file://{tmp_path}/backups"
    original, copy = start(brokers("original")), brokers("copy")
    original.stop()
    shutil.copytree(original.data, copy.data)
    original.start()
    copy.start()
    publish(original, "a")
    original.cli("backup", "create", "--to", url)
    assert "may be an old copy" in fails(copy, 1, "backup", "create", "--to", url)
    for payload in "bcdefg":
        publish(copy, payload)
    assert "changed in other ways" in fails(copy, 1, "backup", "create", "--to", url)
    assert original.cli("backup", "create", "--to", url)["number"] == 2


def test_a_moment_is_restored_although_its_messages_were_reclaimed_later(brokers, tmp_path):
    url = f"file://{tmp_path}/backups"
    original = start(brokers("original", f'backup.to = "{url}"\nbackup.lag_ms = "1h"\n'))
    fill(original, 10)
    original.cli("backup", "create", "--to", url)
    publish(original, "between two backups")
    expected, moment = stored(original), now()
    publish(original, "too late")
    original.cli("topic", "purge", "orders")
    original.cli("backup", "create", "--to", url)
    original.cli("topic", "create", "other")

    def is_reclaimed():
        fill(original, 2, "other")
        return not (original.data / "log/seg-0000000000000001-0000.log").exists()

    wait_until(is_reclaimed, 120)
    original.cli("backup", "create", "--to", url)
    assert stored(restore(brokers("restored"), url, "--at", moment)) == expected
    for time_, nearest in [("1d ago", "the oldest is backup 1"), ("2999-01-01T00:00:00Z", "the newest is")]:
        assert nearest in fails(brokers("unused"), 1, "backup", "restore", "--from", url, "--at", time_)


def test_a_moment_whose_log_is_gone_is_refused(brokers, tmp_path):
    url = f"file://{tmp_path}/backups"
    original = start(brokers("original"))
    original.cli("backup", "create", "--to", url)
    publish(original, "only in the reclaimed log")
    moment = now()

    def is_reclaimed():
        fill(original, 2)
        original.cli("topic", "purge", "orders")
        return not (original.data / "log/seg-0000000000000001-0000.log").exists()

    wait_until(is_reclaimed, 120)
    original.cli("backup", "create", "--to", url)
    target = brokers("restored")
    assert "reclaimed part of its log" in fails(target, 1, "backup", "restore", "--from", url, "--at", moment)
    assert original.cli("backup", "prune", "--from", url, "--keep", "1")["removed_bytes"] > 0
    assert stored(restore(target, url)) == []


def test_the_runbook_undoes_a_purge_although_the_system_clock_is_ahead(brokers, tmp_path, faults_library, monkeypatch):
    url = f"file://{tmp_path}/backups"
    broker = start(brokers("original", f'backup.to = "{url}"\nbackup.lag_ms = "200ms"\n'))
    if platform.machine() == "x86_64":
        # Within one boot, the broker's time does not follow the system clock.
        broker.stop()
        (tmp_path / "clock").touch()
        with monkeypatch.context() as patch:
            patch.setenv("LD_PRELOAD", str(faults_library))
            patch.setenv("FAULTS", str(tmp_path))
            broker.start()
    publish(broker, "finished", "retrying")
    finished, retrying = take(broker, 2)
    settle(broker, [finished], "ack")
    settle(broker, [retrying], "nack", delay="1h")
    wait_for_backup(broker)
    publish(broker, "ready")
    broker.cli("topic", "purge", "orders")
    publish(broker, "newer")
    wait_until(lambda: "topic.purge" in (broker.data / "audit/actions.jsonl").read_text())

    section = (REPOSITORY / "docs/operate/backups.md").read_text().split("### Undo a purge")[1].split("\n### ")[0]
    script = "".join(map(textwrap.dedent, re.findall(r"```sh\n(.*?) *```", section, re.DOTALL)))
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/millpond").symlink_to(BINARY)
    env = broker.env() | {"PATH": f"{tmp_path}/bin:{os.environ['PATH']}", "DATA": str(broker.data), "BACKUPS": url}
    subprocess.run(["bash", "-euxc", script], env=env, cwd=tmp_path, stdin=subprocess.DEVNULL, check=True)
    assert sorted(message["payload"] for message in take(broker, 10)) == ["newer", "ready"]
    assert broker.cli("subscription", "show", "orders", "billing")["backlog"] == 3, "the retry keeps its due time"


def test_a_damaged_object_is_named_and_never_restored(s3, brokers):
    url = f"s3://{BUCKET}/damage"
    original, target = start(brokers("original")), brokers("restored")
    fill(original, 5)
    for _ in range(2):
        original.cli("backup", "create", "--to", url)
    sizes = s3.objects("damage/data")
    piece, newest = max(sizes, key=sizes.get), "damage/backups/000000000002"
    for name in (piece, newest):
        content = s3.read(name)
        flipped = content[:-9] + bytes([content[-9] ^ 1]) + content[-8:]
        for damaged in (flipped, content[: len(content) // 2], None):
            s3.write(name, damaged) if damaged else s3.delete(name)
            # The checksum in a missing piece's name is unknown.
            named = name if damaged else name.split("-")[0]
            assert named in fails(target, 4, "backup", "verify", "--from", url)
            assert named in fails(target, 4, "backup", "restore", "--from", url)
        s3.write(name, content)
    assert "has not finished" in fails(target, 1, "serve", "--listen", target.listen, "--http", "off")

    s3.delete(piece)
    assert original.cli("backup", "create", "--to", url)["uploaded_bytes"] >= sizes[piece]
    assert original.cli("backup", "verify", "--from", url)["problems"] == []
    assert stored(restore(target, url)) == stored(original)


def test_tls_is_verified_and_credentials_are_never_shown(s3, brokers, monkeypatch):
    url = f"s3://{BUCKET}/with a space+plus"
    broker = start(brokers("original"))
    monkeypatch.setenv("AWS_ENDPOINT_URL", s3.tls_url)
    monkeypatch.setenv("AWS_CA_BUNDLE", str(s3.certificate))
    broker.cli("backup", "create", "--to", url)
    assert broker.cli("backup", "verify", "--from", url)["backups"] == 1

    monkeypatch.setenv("AWS_CA_BUNDLE", str(broker.data / "tls/ca.pem"))
    untrusting = brokers("untrusting", f'backup.to = "{url}"\n')
    monkeypatch.setenv("RUST_LOG", "info,object_store=trace")
    untrusting.start()
    wait_until(lambda: "invalid peer certificate" in untrusting.log.read_text())
    monkeypatch.setenv("AWS_ENDPOINT_URL", s3.url)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", f"wrong-{SECRET_KEY}")
    shown = fails(broker, 1, "backup", "create", "--to", url)
    assert "SignatureDoesNotMatch" in shown
    shown += fails(broker, 2, "backup", "list", "--from", f"s3://{ACCESS_KEY}:{SECRET_KEY}@{BUCKET}")
    shown += untrusting.log.read_text()
    assert ACCESS_KEY not in shown and SECRET_KEY not in shown


def test_pruning_pages_through_more_than_1000_objects(s3, brokers):
    url = f"s3://{BUCKET}/paged"
    broker = start(brokers("original"))
    for payload in "abc":
        publish(broker, payload)
        broker.cli("backup", "create", "--to", url)
    for number in range(1_100):
        s3.write(f"paged/data/{0:032x}/{number:012x}-{number + 1:012x}-{0:032x}", b"x")
    s3.write("paged/data/notes.txt", b"not ours")
    assert broker.cli("backup", "prune", "--from", url, "--keep", "1h", "--dry-run")["removed_backups"] == 0
    pruned = broker.cli("backup", "prune", "--from", url, "--keep", "2")
    assert (pruned["removed_backups"], pruned["removed_objects"]) == (1, 1_100)
    assert [row["number"] for row in broker.cli("backup", "list", "--from", url)] == [2, 3]
    assert s3.read("paged/data/notes.txt") == b"not ours"
    assert len(stored(restore(brokers("restored"), url, "--backup", "2"))) == 2


@pytest.mark.parametrize("round_", range(ROUNDS))
def test_an_upload_continues_after_the_command_the_broker_and_the_store_are_killed(s3, brokers, round_):
    prefix = f"killed-{round_}"
    url = f"s3://{BUCKET}/{prefix}"
    broker = start(brokers("original"))
    fill(broker, 80)

    def uploaded():
        return sum(s3.objects(f"{prefix}/data").values())

    def upload_some():
        """Starts a backup, and pauses it once it has stored more."""
        before = uploaded()
        command = [BINARY, "--output", "json", "backup", "create", "--to", url]
        process = subprocess.Popen(command, env=broker.env(), stdout=subprocess.PIPE)
        while uploaded() == before:
            assert process.poll() is None
        process.send_signal(signal.SIGSTOP)
        assert not s3.objects(f"{prefix}/backups"), "the backup ended before it could be interrupted"
        return process

    process = upload_some()
    process.kill()
    process.communicate()
    assert "holds no backup" in fails(brokers("unused"), 1, "backup", "restore", "--from", url)

    # The command outlives the restart of either, or asks to be run again.
    process = upload_some()
    broker.kill()
    s3.kill()
    process.send_signal(signal.SIGCONT)
    broker.start()
    s3.start()
    process.communicate()
    assert process.returncode in (0, 3)
    before = uploaded()
    created = broker.cli("backup", "create", "--to", url)
    assert before > 0 and created["uploaded_bytes"] <= uploaded() - before
    assert broker.cli("backup", "verify", "--from", url)["problems"] == []
    assert stored(restore(brokers("restored"), url)) == stored(broker)


@pytest.mark.parametrize("round_", range(ROUNDS))
def test_a_hung_store_costs_only_lag_and_bounded_disk(s3, brokers, round_):
    url = f"s3://{BUCKET}/continuous-{round_}"
    config = f'backup.to = "{url}"\nbackup.lag_ms = "200ms"\nbackup.pinned_bytes = "1MiB"\n'
    broker = start(brokers("original", config))
    broker.cli("topic", "create", "other")
    wait_for_backup(broker)
    # The backup that is caught in mid-upload holds files which the broker then reclaims.
    read = metric(broker, "backup_read_bytes_total")
    broker.kill()
    broker.config.write_text(broker.config.read_text().replace("backup.to", "#backup.to"))
    broker.start()
    fill(broker, 64, "other")
    broker.kill()
    broker.config.write_text(broker.config.read_text().replace("#backup.to", "backup.to"))
    broker.start()
    while metric(broker, "backup_read_bytes_total") <= read:
        pass
    with s3.paused():
        paused = time.monotonic()

        def is_released():
            broker.cli("topic", "purge", "other")
            fill(broker, 2, "other")
            return re.search("must start over.*is_disk_low=false", broker.log.read_text())

        wait_until(is_released, 100)
        wait_until(lambda: metric(broker, "backup_pinned_bytes") == 0)
        publish(broker, "while the store hangs")
        assert time.monotonic() - paused <= metric(broker, "backup_lag_seconds")
        broker.kill()
    broker.start()
    wait_for_backup(broker)
    assert broker.cli("backup", "verify", "--from", url)["problems"] == []
    assert stored(restore(brokers("restored"), url)) == [(0, "while the store ")]


def test_the_lag_counts_from_the_start_although_the_backup_thread_runs_late(brokers, tmp_path):
    # No backup can be written below a file.
    (tmp_path / "file").touch()
    broker = brokers("original", f'backup.to = "file://{tmp_path}/file/backups"\n')
    # On one busy core, the backup's thread of low priority is the last to run.
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(cores)})
    busy = subprocess.Popen(["sh", "-c", "while :; do :; done"])
    try:
        for _ in range(20):
            broker.start()
            ready = time.monotonic()
            assert time.monotonic() - ready < metric(broker, "backup_lag_seconds")
            time.sleep(0.05)
            assert time.monotonic() - ready < metric(broker, "backup_lag_seconds")
            broker.kill()
    finally:
        busy.kill()
        busy.wait()
        os.sched_setaffinity(0, cores)


def test_a_continuous_backup_prunes_itself(brokers, tmp_path):
    url = f"file://{tmp_path}/backups"
    broker = start(brokers("original", f'backup.to = "{url}"\nbackup.lag_ms = "100ms"\nbackup.keep_ms = "1s"\n'))

    def is_pruned():
        publish(broker, "a")
        wait_for_backup(broker)
        return not (tmp_path / "backups/backups/000000000001").exists()

    wait_until(is_pruned)
    expected = stored(broker)
    assert broker.stop() == 0
    assert stored(restore(brokers("restored"), url)) == expected


def test_a_cluster_is_backed_up_across_a_failover_and_founded_again(s3, cluster, tmp_path):
    url = f"s3://{BUCKET}/cluster"
    for member in cluster.members:
        member.config.write_text(member.config.read_text() + f'backup.to = "{url}"\nbackup.lag_ms = "200ms"\n')
    cluster.start()
    first = cluster.leader()
    create_orders(first)
    fill(first, 5)
    wait_for_backup(first)
    old_id = first.cli("cluster", "status")["id"]
    publish(first, "before the failover")
    expected, moment = stored(first), now()
    first.kill()
    second = cluster.leader()
    publish(second, "after the failover")
    cluster.followers()[0].cli("backup", "create", "--to", url)
    wait_for_backup(second)
    assert second.cli("backup", "verify", "--from", url)["problems"] == []
    assert not any("another broker writes" in member.log.read_text() for member in cluster.members)

    founded = Cluster(tmp_path / "founded")
    try:
        founded.members[0].cli("backup", "restore", "--from", url, "--at", moment)
        founded.start()
        assert founded.leader().cli("cluster", "status")["id"] != old_id
        founded.leader().kill()
        publish(founded.leader(), "in the new cluster")
        assert stored(founded.leader()) == [*expected, (len(expected), "in the new clust")]
    finally:
        for member in founded.members:
            member.kill()
