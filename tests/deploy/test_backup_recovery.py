"""Loses a volume or purges a topic, and recovers as the manual says."""

import json
import os
import pty
import shutil
import subprocess
import time
from datetime import datetime

import pytest
import requests

from harness import wait_until


@pytest.fixture
def url(tmp_path):
    return f"file://{tmp_path}/backups"


def start(broker, *topic_flags):
    broker.start()
    broker.cli("topic", "create", "orders", *topic_flags)
    broker.cli("subscription", "create", "orders", "billing")


def post(broker, path, body):
    response = requests.post(f"{broker.url}/v1/topics/orders/{path}", json=body)
    assert response.ok, response.text
    return response.json()


def send(broker, *payloads, **options):
    post(broker, "messages/batch", [{"payload": payload, **options} for payload in payloads])


def take(broker, count=1000):
    return post(broker, "subscriptions/billing/take", {"count": count, "lease": "1h"})["messages"]


def settle(broker, messages, outcome="ack", **fields):
    body = [{"receipt": message["receipt"], "outcome": outcome, **fields} for message in messages]
    assert post(broker, "subscriptions/billing/settle", body)["failed"] == 0


def payloads(messages):
    return [message["payload"] for message in messages]


def back_up(broker, url):
    """Writes a backup, and returns its time."""
    return broker.cli("backup", "create", "--to", url)["time"]


def purge(broker):
    broker.cli("topic", "purge", "orders")


def undo(broker, url, *args, code=0):
    """Returns the report, or the error if there is none."""
    done = broker.run("--output", "json", "backup", "undo-purge", "orders", "--from", url, *args)
    assert done.returncode == code, done.stdout + done.stderr
    return json.loads(done.stdout) if done.stdout else done.stderr


def backlog(broker):
    return broker.cli("subscription", "show", "orders", "billing")["backlog"]


def due(broker, offset):
    explained = broker.cli("message", "explain", "orders", "billing", str(offset))
    return datetime.fromisoformat(explained["due"]).timestamp()


def test_undoing_a_purge_returns_each_unfinished_job_once_with_its_options(broker, url):
    start(broker)
    send(broker, "finished before", "finished since", "dead", "retrying", "running")
    before, since, dead, retrying, _ = take(broker)
    settle(broker, [before])
    settle(broker, [dead], "reject")
    settle(broker, [retrying], "nack", delay="2h")
    send(broker, "delayed", delay="30d")
    moment = back_up(broker, url)
    settle(broker, [since])
    headers = {"millpond-task": "mail", "team": "shop"}
    send(broker, "options", key="k", headers=headers, priority=7, max_attempts=2, ttl="1h", idempotency_key="once")
    send(broker, "unique", idempotency_key="only", unique=True)
    send(broker, "replaced", idempotency_key="again", unique=True)
    times = [due(broker, 3), due(broker, 5)]
    broker.cli("subscription", "pause", "orders", "billing")
    send(broker, "expired", ttl="1s")
    purge(broker)
    send(broker, "newer", idempotency_key="again", unique=True)
    back_up(broker, url)
    time.sleep(1)

    preview = undo(broker, url, "--after", moment, "--dry-run", "--accept-repeats")
    assert (preview["returned"], preview["tasks"], preview["expired"]) == (6, {"mail": 1}, 1)
    assert backlog(broker) == 1
    # A later run with a wider choice adds only what the first left out.
    first = undo(broker, url, "--at", moment, "--accept-repeats")
    assert (first["returned"], first["sent_later"]) == (3, 4)
    second = undo(broker, url, "--after", moment)
    assert (second["returned"], second["merged"], second["already_returned"]) == (2, 1, 3)
    assert all(0 <= due(broker, offset) - old < 5 for offset, old in zip([11, 13], times, strict=True))

    broker.cli("subscription", "resume", "orders", "billing")
    back = take(broker)
    assert payloads(back) == ["newer", "running", "options", "unique"]
    assert (back[2]["key"], back[2]["headers"]) == ("k", headers | {"mp-priority": "7"})
    assert broker.cli("message", "explain", "orders", "billing", "14")["max_attempts"] == 2
    assert back[3]["headers"] == {"mp-unique-key": "only"}

    settle(broker, back)
    broker.kill()
    broker.start()
    assert undo(broker, url, "--after", moment)["returned"] == 0
    assert take(broker) == []


@pytest.mark.parametrize(("later", "expected"), [([], "200"), (["300"], "300")])
def test_an_undo_leaves_the_newest_payload_of_a_coalesce_key(broker, url, later, expected):
    start(broker)
    moment = back_up(broker, url)
    send(broker, "100", "200", coalesce_key="price")
    purge(broker)
    for payload in later:
        send(broker, payload, coalesce_key="price")
    back_up(broker, url)
    undo(broker, url, "--after", moment)
    assert payloads(take(broker)) == [expected]
    assert backlog(broker) == 1


def test_purges_are_undone_in_any_order_and_a_deletion_too(broker, url):
    start(broker)
    moments = []
    for payload in "first", "second":
        moments.append(back_up(broker, url))
        back_up(broker, url)
        send(broker, payload)
        purge(broker)
    late = back_up(broker, url)
    assert "no purge of topic orders" in undo(broker, url, "--after", late, code=1)
    assert "the oldest backup" in undo(broker, url, "--after", "1h ago", code=1)
    assert [undo(broker, url, "--after", moment)["returned"] for moment in reversed(moments)] == [1, 1]

    broker.cli("topic", "delete", "orders")
    broker.cli("topic", "create", "orders")
    broker.cli("subscription", "create", "orders", "billing")
    back_up(broker, url)
    assert undo(broker, url, "--after", late)["returned"] == 2
    assert payloads(take(broker)) == ["second", "first"]


def test_an_undo_is_not_called_complete_until_the_backups_reach_the_deletion(broker, url):
    start(broker)
    moment = back_up(broker, url)
    send(broker, "in no backup")
    broker.cli("topic", "delete", "orders")
    broker.cli("topic", "create", "orders")
    broker.cli("subscription", "create", "orders", "billing")
    assert undo(broker, url, "--at", moment)["returned"] == 0
    assert undo(broker, url, "--after", moment, code=5)["returned"] == 0
    back_up(broker, url)
    assert undo(broker, url, "--after", moment)["returned"] == 1
    assert payloads(take(broker)) == ["in no backup"]


def test_an_undo_that_is_interrupted_at_a_full_topic_continues(broker, url):
    start(broker)
    names = [str(number) for number in range(1000)]
    moment = back_up(broker, url)
    for _ in range(6):
        send(broker, *names, delay="1d")
    purge(broker)
    back_up(broker, url)
    broker.cli("topic", "update", "orders", "--max-messages", "4500")
    command = [broker.binary, "backup", "undo-purge", "orders", "--from", url, "--after", moment]
    with subprocess.Popen(command, env=broker.env(), stdin=subprocess.DEVNULL) as process:
        wait_until(lambda: backlog(broker))
        process.terminate()
    assert process.returncode == 143
    broker.cli("topic", "update", "orders", "--max-messages", "10000")
    report = undo(broker, url, "--after", moment)
    assert report["already_returned"] > 0 and report["returned"] + report["already_returned"] == 6000
    assert backlog(broker) == 6000


@pytest.mark.parametrize(("flags", "code"), [(["--dry-run"], 0), ([], 5)])
def test_an_undo_outlasts_a_dry_run_but_gives_way_to_a_real_one(broker, url, flags, code):
    start(broker)
    moment = back_up(broker, url)
    send(broker, "a", "b", "c")
    purge(broker)
    back_up(broker, url)
    command = [broker.binary, "backup", "undo-purge", "orders", "--from", url, "--after", moment]
    keyboard, terminal = pty.openpty()
    with subprocess.Popen(command, env=broker.env(), stdin=terminal, stderr=terminal) as process:
        os.close(terminal)
        try:
            # The first run has opened its producers by the time that it asks.
            shown = b""
            while b"[y/N]" not in shown:
                shown += os.read(keyboard, 4096)
            assert undo(broker, url, "--after", moment, *flags)["returned"] == 3
            os.write(keyboard, b"y\n")
            assert process.wait(60) == code
        finally:
            os.close(keyboard)
    assert payloads(take(broker)) == ["a", "b", "c"]


@pytest.mark.parametrize("has_history", [True, False])
def test_without_a_backup_of_the_purge_the_broker_tells_which_jobs_finished(broker, url, has_history):
    start(broker, *["--history", "1d"] * has_history)
    send(broker, "finished", "waiting")
    moment = back_up(broker, url)
    settle(broker, take(broker, 1))
    send(broker, "in no backup")
    purge(broker)
    if has_history:
        report = undo(broker, url, "--after", moment, code=5)
        assert (report["returned"], report["not_purged"], report["not_in_backups"]) == (1, 1, 1)
        assert payloads(take(broker)) == ["waiting"]
    else:
        assert "2 jobs may have finished" in undo(broker, url, "--after", moment, code=1)
        assert undo(broker, url, "--at", moment, "--accept-repeats", "--dry-run")["doubtful"] == 2
        assert take(broker) == []
    back_up(broker, url)
    undo(broker, url, "--after", moment)
    assert payloads(take(broker)) == ["waiting"] * (not has_history) + ["in no backup"]


def test_a_retry_that_is_due_after_its_max_age_does_not_stop_the_others(broker, url):
    start(broker)
    send(broker, "retrying", "ready")
    settle(broker, take(broker, 1), "nack", delay="2h")
    moment = back_up(broker, url)
    purge(broker)
    broker.cli("subscription", "update", "orders", "billing", "--max-age", "1h")
    report = undo(broker, url, "--after", moment)
    assert (report["expired"], payloads(take(broker))) == (1, ["ready"])


def test_jobs_that_were_running_at_the_purge_return_only_on_request(broker, url):
    start(broker)
    moment = back_up(broker, url)
    send(broker, "running", "waiting")
    [running] = take(broker, 1)
    purge(broker)
    back_up(broker, url)
    refusal = undo(broker, url, "--after", moment, code=1)
    assert "1 job had started" in refusal and running["id"] in refusal and backlog(broker) == 0
    report = undo(broker, url, "--after", moment, "--skip-running")
    assert (report["returned"], report["running_ids"]) == (1, [running["id"]])
    assert undo(broker, url, "--after", moment, "--accept-repeats")["already_returned"] == 1
    assert undo(broker, url, "--after", moment)["returned"] == 0
    assert payloads(take(broker)) == ["waiting", "running"]


def test_a_restore_names_the_flag_for_an_older_backup_if_the_newest_is_corrupt(broker, url, tmp_path):
    start(broker)
    back_up(broker, url)
    back_up(broker, url)
    (tmp_path / "backups/backups/000000000002").write_text("corrupt")
    restore = ["backup", "restore", "--from", url, "--data", str(tmp_path / "restored")]
    done = broker.run(*restore)
    assert done.returncode == 4 and "--backup NUMBER" in done.stderr
    assert broker.cli(*restore, "--backup", "1")["backup"] == 1


def test_a_job_does_not_return_unasked_to_a_subscription_that_finished_it(broker, url):
    start(broker)
    broker.cli("subscription", "create", "orders", "mail")
    send(broker, "billed")
    settle(broker, take(broker))
    moment = back_up(broker, url)
    purge(broker)
    back_up(broker, url)
    assert "would also reach a subscription" in undo(broker, url, "--after", moment, code=1)
    assert undo(broker, url, "--after", moment, "--accept-repeats")["finished_elsewhere"] == 1


def findings(broker):
    report = json.loads(broker.run("doctor", "--output", "json").stdout)
    return {finding["code"]: finding for finding in report["findings"]}


def test_a_lost_volume_is_reported_until_a_start_command_restores_it(broker, url, tmp_path):
    settings = broker.config.read_text() + 'backup.lag_ms = "200ms"\n'

    def restart(prefix, *args):
        broker.kill()
        broker.config.write_text(f'{settings}backup.to = "{prefix}"\n')
        broker.start(*args)

    def refused(prefix):
        with pytest.raises(RuntimeError):
            restart(prefix, "--restore-from", url)
        return broker.log.read_text().splitlines()[-1]

    broker.config.write_text(f'{settings}backup.to = "{url}"\n')
    start(broker)
    send(broker, "reminder")
    broker.stop()
    shutil.rmtree(broker.data)
    for _ in range(2):
        restart(url)
        remedy = wait_until(lambda: findings(broker).get("data_lost"))["remedy"]
        assert f"millpond backup restore --from {url}" in remedy and "new prefix" in remedy
        assert f"--restore-from {url}" in remedy
        assert broker.cli("topic", "list") == []
    assert remedy in broker.run("status").stdout
    assert remedy in requests.get(f"{broker.url}/v1/overview").text
    assert 'findings{code="data_lost"} 1' in requests.get(f"http://{broker.http}/metrics").text
    wait_until(lambda: remedy in broker.log.read_text())
    assert "messages are not affected" not in broker.log.read_text()

    restart(f"{url}-empty")
    wait_until(lambda: (tmp_path / "backups-empty/latest").exists())
    assert "data_lost" not in findings(broker)

    assert "is not empty" in refused(f"{url}-2")
    broker.data /= "restored"
    assert "needs a new prefix" in refused(url)
    abandoned = broker.data.parent
    assert (abandoned / "reserve").exists()
    restart(f"{url}-2", "--restore-from", url)
    assert [*abandoned.glob("reserve"), *abandoned.glob("log/spare-*")] == [] and any(abandoned.glob("log/seg-*"))
    send(broker, "newer")
    wait_until(lambda: (tmp_path / "backups-2/latest").exists())
    restart(f"{url}-2", "--restore-from", url)
    assert payloads(take(broker)) == ["reminder", "newer"]

    # The restored broker has lost nothing, even where it keeps the old prefix.
    restart(url)
    assert "data_lost" not in wait_until(lambda: "backup_failing" in (found := findings(broker)) and found)

    broker.kill()
    shutil.rmtree(broker.data)
    assert "needs a new prefix" in refused(f"{url}-2")


def test_a_changed_restore_time_gets_a_warning_with_the_restored_one(broker, url, tmp_path):
    start(broker)
    times = []
    for payload in "first", "second":
        send(broker, payload)
        times.append(broker.run("backup", "create", "--to", url).stdout.split("as of ")[1].split(": ")[0])
    broker.data = tmp_path / "restored"
    warning = f"--restore-at is ignored, because the data directory was already restored to {times[0]}"
    for moment in times[0], times[0], times[1]:
        broker.kill()
        broker.start("--restore-from", url, "--restore-at", moment)
        assert (warning in broker.log.read_text()) == (moment != times[0])
    assert payloads(take(broker)) == ["first"]


def test_a_volume_that_was_rolled_back_is_reported_too(broker, url, tmp_path):
    start(broker)
    broker.stop()
    shutil.copytree(broker.data, tmp_path / "copy")
    broker.config.write_text(f'{broker.config.read_text()}backup.to = "{url}"\n')
    broker.start()
    send(broker, "newer")
    broker.stop()
    broker.data = tmp_path / "copy"
    broker.start()
    wait_until(lambda: "data_lost" in findings(broker))


def test_a_topic_file_leaves_run_time_schedules_alone_unless_asked(broker, tmp_path):
    start(broker)
    broker.cli("topic", "create", "tasks")
    for name in "orders.nightly", "orders.run-time.ada", "tasks.run-time.bob":
        broker.cli("schedule", "create", name, name.split(".")[0], "--every", "1d", "job")

    def apply(text, *flags):
        (tmp_path / "topics.toml").write_text(text)
        broker.cli("apply", "-f", str(tmp_path / "topics.toml"), *flags)
        return [name for name in ("nightly", "ada", "bob") if name in broker.run("schedule", "list").stdout]

    plain, whole = broker.run("export"), broker.run("export", "--run-time-schedules")
    assert "nightly" in plain.stdout and "run-time" not in plain.stdout and "2 schedules" in plain.stderr
    assert apply("[topics.orders]", "--prune") == ["ada", "bob"]
    assert apply("[topics.orders]", "--prune", "--prune-run-time-schedules") == []
    assert apply(whole.stdout) == ["nightly", "ada", "bob"]
