"""Lists, retries, cancels, removes and sends the jobs of one task from the command line, by state and time."""

import json
import os
import pty
import subprocess
from collections.abc import Callable
from datetime import datetime, timedelta, timezone
from typing import Any

import pytest

from console_deployment import Deployment
from console_tasks import RUN, Shop
from harness import Broker


@pytest.fixture
def broker(start_broker: Callable[..., Broker]) -> Broker:
    return start_broker(tokens=True, args=["--manual-clock"])


@pytest.fixture
def day(broker: Broker) -> Deployment:
    return Deployment(broker)


def listed(broker: Broker, *args: str, task: str = "charge") -> list[str]:
    done = broker.run("-o", "json", "task", "jobs", task, *args)
    assert done.returncode == 0, done.stderr
    return [job["id"] for job in json.loads(done.stdout)]


def test_jobs_are_listed_by_state_and_by_when_they_ended_or_were_sent(broker: Broker, day: Deployment) -> None:
    for state in day.before:
        before, after = day.before[state], day.after[state]
        assert listed(broker, "--state", state, "--since", day.time) == [after], state
        assert listed(broker, "--state", state, "--until", day.time) == [before], state
    assert sorted(listed(broker)) == sorted([*day.before.values(), *day.after.values()])
    assert listed(broker, "--state", "succeeded,dead", "-n", "3") == [
        day.before["dead"],
        day.after["dead"],
        day.after["succeeded"],
    ]
    assert listed(broker, "--error-contains", "VAT") == [day.after["dead"]]
    assert "--code cannot select succeeded" in broker.run("task", "jobs", "charge", "--code", "5").stderr


def test_jobs_in_different_states_share_their_columns(broker: Broker, day: Deployment) -> None:
    header, *rows = broker.run("task", "jobs", "charge").stdout.splitlines()
    assert len(rows) == len(day.before) + len(day.after)
    assert {row.index("{") for row in rows} == {header.index("ARGUMENTS")}


def test_a_time_without_a_zone_is_local_and_the_command_says_so(
    broker: Broker, day: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TZ", "Asia/Kolkata")
    local = f"{datetime.fromisoformat(day.time).astimezone(timezone(timedelta(hours=5.5))):%F %T}"
    done = broker.run("task", "jobs", "charge", "--state", "dead", "--since", local)
    assert done.stderr.startswith(f"since {local} Asia/Kolkata (")
    assert [line.split()[0] for line in done.stdout.splitlines()] == ["ID", day.after["dead"]]
    backwards = broker.run("task", "cancel", "charge", "--since", "1h", "--until", "2h")
    assert backwards.returncode == 2 and "--until must be later" in backwards.stderr


def test_a_retry_covers_what_its_preview_has_counted(broker: Broker, day: Deployment) -> None:
    retry = ["task", "retry", "charge", "--since", day.time, "--state", "dead,cancelled,retrying"]
    preview = broker.cli(*retry, "--dry-run")
    assert [preview["dead_letters"]["matched"], preview["waiting"]["matched"], preview["finished"]["changed"]] == [
        1
    ] * 3
    assert day.shop.status("charge")["ready"] == 2
    done = broker.cli(*retry)
    assert [done[part]["changed"] for part in ("dead_letters", "waiting", "finished")] == [1] * 3
    assert datetime.fromisoformat(done["dead_letters"]["since"]) == datetime.fromisoformat(day.time)
    retried = [day.after[state] for state in ("dead", "cancelled", "retrying", "ready")]
    assert sorted(listed(broker, "--state", "ready")) == sorted([day.before["ready"], *retried])
    assert day.shop.status("mail")["dead"] == 1


def test_a_cancel_spares_running_jobs_unless_it_names_them(broker: Broker, day: Deployment) -> None:
    cancel = ["task", "cancel", "charge", "--since", day.time]
    expected = "3 jobs of charge (1 delayed, 1 retrying, 1 ready)\n"
    assert broker.run(*cancel, "--dry-run").stdout == f"would cancel {expected}"
    assert broker.run(*cancel).stdout == f"cancelled {expected}"
    assert len(listed(broker, "--state", "running")) == 2
    assert broker.cli(*cancel, "--state", "running")["by_state"] == {"running": 1}
    unfinished = ["delayed", "retrying", "ready", "running"]
    assert listed(broker, "--state", ",".join(unfinished)) == [day.before[state] for state in unfinished]
    assert broker.cli("task", "cancel", "charge", "-n", "2")["by_state"] == {"delayed": 1, "retrying": 1, "ready": 0}


def test_finished_jobs_are_removed_by_state_and_time(broker: Broker, day: Deployment) -> None:
    remove = ["task", "remove-jobs", "charge", "--state"]
    assert broker.cli(*remove, "dead,succeeded,cancelled", "--dry-run")["changed"] == 6
    assert broker.cli(*remove, "dead,succeeded", "--since", day.time)["by_state"] == {"dead": 1, "succeeded": 1}
    assert broker.cli(*remove, "cancelled", "--until", day.time)["changed"] == 1
    left = [day.before["dead"], day.before["succeeded"], day.after["cancelled"]]
    assert listed(broker, "--state", "dead,succeeded,cancelled") == left
    assert len(listed(broker, task="mail")) == 2


def test_a_terminal_is_asked_and_no_more_than_the_count_is_changed(broker: Broker) -> None:
    shop = Shop(broker, ["charge"])
    shop.send("charge", 2)
    for reply, left in (b"n\n", 3), (b"y\n", 1):
        ours, theirs = pty.openpty()
        command = [broker.binary, "task", "cancel", "charge"]
        with subprocess.Popen(command, env=broker.env(), stdin=theirs, stderr=theirs, stdout=subprocess.DEVNULL):
            os.close(theirs)
            asked = b""
            while b"[y/N]" not in asked:
                asked += os.read(ours, 4096)
            ready = shop.status("charge")["ready"]
            shop.send("charge")
            os.write(ours, reply)
        os.close(ours)
        assert f"This will cancel {ready} jobs of charge".encode() in asked
        assert shop.status("charge")["ready"] == left


def test_the_question_of_a_retry_counts_every_state(broker: Broker, day: Deployment) -> None:
    ours, theirs = pty.openpty()
    command = [broker.binary, "task", "retry", "charge", "--state", "dead,succeeded"]
    with subprocess.Popen(command, env=broker.env(), stdin=theirs, stderr=theirs, stdout=subprocess.DEVNULL):
        os.close(theirs)
        asked = b""
        while b"[y/N]" not in asked:
            asked += os.read(ours, 4096)
        os.write(ours, b"n\n")
    os.close(ours)
    assert b"This will redrive 2 dead letters, and queue 2 jobs of charge to run again" in asked
    assert day.shop.status("charge")["dead"] == 2


def test_many_jobs_take_several_pages(broker: Broker) -> None:
    shop = Shop(broker, ["charge"])
    for count in (1_000, 200):
        shop.send("charge", count)
    assert len(set(listed(broker))) == broker.cli("task", "cancel", "charge")["changed"] == 1_200
    assert len(set(listed(broker, "--search", "{}", "-n", "1100"))) == 1_100
    assert broker.cli("task", "retry", "charge", "--state", "cancelled", "-n", "1100")["finished"]["changed"] == 1_100
    assert len(listed(broker, "--state", "cancelled")) == 100


def test_the_http_api_and_the_older_commands_select_by_time(broker: Broker, day: Deployment) -> None:
    api = day.shop.api

    def get(path: str, **params: Any) -> Any:
        return api.ok("GET", f"{RUN}/{path}", params={"since": day.time} | params)

    first = api.send("GET", f"{RUN}/dead", params={"since": day.time, "limit": 1})
    assert [one["id"] for one in first.json()] == [day.after["dead"]] and "since=" in first.links["next"]["url"]
    assert sum(group["count"] for group in get("dead/groups")["groups"]) == 2
    assert [one["id"] for one in get("messages", state="ready")["messages"]] == [day.after["ready"]]
    assert [one["id"] for one in get("finished", task="charge", outcome="acked")["messages"]] == [
        day.after["succeeded"]
    ]
    assert "only for one task" in api.refused(400, "GET", f"{RUN}/finished", params={"since": day.time})
    assert api.ok("POST", f"{RUN}/dead/purge", {"until": day.time})["purged"] == 1
    # Without a filter, only the time makes these read the log.
    assert (
        broker.cli("message", "cancel", "tasks", "run", "--all", "--state", "ready", "--until", day.time)["changed"]
        == 1
    )
    assert listed(broker, "--state", "ready") == [day.after["ready"]]


def test_a_bulk_action_keeps_its_period_through_a_restart(broker: Broker) -> None:
    shop = Shop(broker, ["charge"])
    shop.run("charge", "reject", 2)
    time = shop.api.ok("POST", "/v1/clock/advance", {"by": "1s"})["now"]
    shop.register()
    shop.run("charge", "reject", 2)
    started = broker.cli("task", "retry", "charge", "--until", time, "--rate", "1/min", "--no-wait")["dead_letters"]
    broker.kill()
    broker.start()
    for _ in range(5):
        shop.advance("1m")
    assert broker.cli("bulk", "wait", str(started["job"])).items() >= {"changed": 2, "until": time}.items()
    assert shop.status("charge")["dead"] == 2


def test_a_sent_job_has_its_options_and_the_keys_of_the_libraries(broker: Broker) -> None:
    shop = Shop(broker, ["charge", "mail"])
    send = ["task", "send", "charge", '{"order": 12345678901234567890}', "--idempotency-key", "7"]
    sent = broker.cli(*send, "-k", "acme", "-H", "by=ann", "--max-attempts", "1", "--priority", "9")
    assert broker.cli(*send) == sent | {"duplicate": True}
    assert not broker.cli("task", "send", "mail", "--idempotency-key", "7", "--delay", "1h")["duplicate"]
    [job] = shop.take(5)
    assert (job["id"], job["key"], job["payload"]) == (sent["id"], "acme", send[3])
    assert job["headers"] == {
        "by": "ann",
        "millpond-task": "charge",
        "mp-idempotency-key": "7@charge",
        "mp-priority": "9",
    }
    shop.settle([job], "nack")
    assert listed(broker, "--state", "dead") == [sent["id"]]
    assert listed(broker, "--search", '"order": 12345678901234567890}') == [sent["id"]]


def test_a_send_refuses_slips_and_needs_only_the_right_to_publish(broker: Broker) -> None:
    shop = Shop(broker, ["charge"])
    for args, code, advice in [
        (["chrage"], 1, 'did you mean "charge"'),
        (["charge", "{order: 7}"], 2, "not JSON"),
        (["charge", "-H", "millpond-task=mail"], 2, "names the task"),
        (["charge", "-"], 2, "not JSON"),
        (["charge", "--idempotency-key", "k" * 194], 2, "must have 1 to 193"),
        (["charge", "--ttl", "1m", "--delay", "1h"], 2, "would expire"),
    ]:
        done = broker.run("task", "send", *args)
        assert done.returncode == code and advice in done.stderr, done
    assert shop.status("charge")["ready"] == 0
    token = broker.cli("token", "new", "sender", "--allow=publish:tasks")["token"]
    sent = broker.cli("--server", broker.url, "--token", token, "task", "send", "charge", "--queue", "tasks")
    assert listed(broker) == [sent["id"]]
    assert broker.cli("task", "send", "refund", "--queue", "tasks", "--new")["task"] == "refund"
