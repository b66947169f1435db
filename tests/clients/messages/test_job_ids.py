"""Every command on one job takes its ID alone."""

import re
from collections.abc import Callable
from typing import Any

import pytest

from console_tasks import Shop
from harness import Broker

UNKNOWN = "00000000-0000-8000-8000-000000000000"


@pytest.fixture
def broker(start_broker: Callable[..., Broker]) -> Broker:
    return start_broker(tokens=True, args=["--manual-clock"])


@pytest.fixture
def shop(broker: Broker) -> Shop:
    shop = Shop(broker, ["charge"])
    # From here on, the offset of a job differs from that of its dead letter.
    shop.run("charge", "ack", 3)
    return shop


def ended(shop: Shop, outcome: str, **fields: Any) -> str:
    return str(shop.run("charge", outcome, **fields)[0]["id"])


def state(broker: Broker, job: str) -> str:
    return str(broker.cli("job", "show", job)["state"])


def refusal(broker: Broker, *args: str, code: int = 1) -> str:
    done = broker.run(*args)
    assert done.returncode == code, done
    return done.stderr


def test_what_task_show_prints_leads_to_the_job_and_retries_it(broker: Broker, shop: Shop) -> None:
    sent = broker.cli("task", "send", "charge", '{"order": 4711}')["id"]
    shop.settle(shop.take(), "reject", reason="no such card")
    [job] = re.findall(r"last failed job +(\S+)", broker.run("task", "show", "charge").stdout)
    assert job == sent == broker.cli("task", "show", "charge")["last_failed_job"]
    shown = broker.run("job", "show", job).stdout
    assert re.search(r'task +charge\n.*state +dead\narguments +{"order": 4711}\n.*no such card', shown, re.DOTALL)
    expected = {"id": job, "task": "charge", "topic": "tasks", "offset": 3, "payload": '{"order": 4711}'}
    assert broker.cli("job", "show", job.upper()).items() >= expected.items()
    assert broker.cli("job", "retry", job, "--dry-run")["done"] is False
    assert state(broker, job) == "dead"
    assert broker.run("job", "retry", job).stdout == f"queued job {job} of charge to run again\n"
    [again] = shop.take()
    shop.settle([again], "ack", result={"paid": True})
    assert again["id"] == job
    assert broker.cli("job", "wait", job).items() >= {"result": {"paid": True}, "payload": '{"order": 4711}'}.items()


def test_a_job_is_changed_as_its_state_allows(broker: Broker, shop: Shop) -> None:
    job = ended(shop, "nack")
    for command, after in [
        ("cancel --dry-run", "retrying"),
        ("retry", "ready"),
        ("reschedule --in 1h", "retrying"),
        ("run-now", "ready"),
        ("cancel", "cancelled"),
        ("retry", "ready"),
        ("give-up", "dead"),
        ("redrive", "ready"),
    ]:
        broker.cli("job", *command.split(), job)
        assert state(broker, job) == after, command
    assert "is ready, so there is nothing to retry" in refusal(broker, "job", "retry", job)
    assert "only a finished job" in refusal(broker, "job", "remove", job)
    shop.take()
    assert "is running; to stop it anyway, add --running" in refusal(broker, "job", "cancel", job)
    broker.cli("job", "give-up", job, "--running")
    assert "is dead" in refusal(broker, "job", "wait", job)
    broker.cli("job", "remove", job)
    assert shop.status("charge")["dead"] == 0
    assert "its history has ended" in refusal(broker, "job", "retry", job)
    refusal(broker, "job", "retry", job, "--succeeded")
    assert state(broker, job) == "forgotten"


def test_a_job_that_has_succeeded_is_repeated_only_on_request(broker: Broker, shop: Shop) -> None:
    job = ended(shop, "ack")
    assert "has succeeded; to run it again anyway" in refusal(broker, "job", "retry", job)
    assert "has succeeded, so it was not changed" in refusal(broker, "job", "cancel", job)
    broker.cli("job", "retry", job, "--succeeded")
    assert [one["id"] for one in shop.take(5)] == [job]


def test_the_commands_of_messages_and_dead_letters_take_an_id(broker: Broker, shop: Shop) -> None:
    other, job = ended(shop, "reject"), ended(shop, "reject")
    assert broker.cli("message", "explain", job) == broker.cli("message", "explain", "tasks", "run", "4")
    assert broker.cli("dead-letters", "show", job) == broker.cli("dead-letters", "show", "tasks", "run", "1")
    for command, after in [
        ("dead-letters redrive --dry-run", "dead"),
        ("dead-letters redrive --wait", "ready"),
        ("message reschedule --in 1h", "delayed"),
        ("message run-now", "ready"),
        ("message cancel", "cancelled"),
        ("message run-again", "ready"),
        ("message dead-letter", "dead"),
    ]:
        broker.cli(*command.split(), job)
        assert state(broker, job) == after, command
    broker.cli("dead-letters", "resend", job, "--payload", '{"order": 2}')
    assert [one["payload"] for one in shop.take(5)] == ['{"order": 2}']
    assert state(broker, other) == "dead"
    broker.cli("dead-letters", "purge", other)
    assert shop.status("charge")["dead"] == 0
    assert "has succeeded, so it has no dead letter" in refusal(broker, "dead-letters", "redrive", ended(shop, "ack"))


def test_an_id_finds_a_job_beyond_its_history_and_after_a_redrive_to_the_topic(broker: Broker, shop: Shop) -> None:
    job = ended(shop, "reject")
    shop.advance("3d")
    assert broker.cli("job", "show", job).items() >= {"state": "dead", "task": "charge", "payload": "{}"}.items()
    broker.cli("dead-letters", "redrive", job, "--to-topic", "--wait")
    assert broker.cli("job", "show", job).items() >= {"state": "ready", "offset": 4}.items()
    broker.cli("job", "cancel", job)
    assert shop.take() == []


def test_a_number_or_a_topic_is_not_taken_for_an_id(broker: Broker, shop: Shop) -> None:
    job = ended(shop, "reject")
    number = str(broker.cli("task", "retry", "charge")["dead_letters"]["job"])
    for command in ("show", "wait", "cancel"):
        assert "`millpond bulk`" in refusal(broker, "job", command, number, code=2)
    # A topic may be named like an ID.
    broker.cli("topic", "create", job)
    broker.cli("send", job, "later", "--delay", "1h")
    assert broker.cli("message", "cancel", job, "--offset", "0")["changed"] == 1
    assert state(broker, job) == "ready"


def test_an_id_that_leads_nowhere_gets_advice(broker: Broker, shop: Shop) -> None:
    assert "no job has the ID" in refusal(broker, "job", "show", UNKNOWN)
    assert "no job has the ID" in refusal(broker, "message", "cancel", ended(shop, "ack")[:-2] + "ff")
    assert "`millpond task jobs TASK`" in refusal(broker, "job", "show", "charge", code=2)
    assert "give its ID to `millpond job`" in refusal(broker, "task", "retry", UNKNOWN)
    shop.api.with_billing().ok("PUT", "/v1/topics/orders/subscriptions/audit")
    [sent] = shop.api.ok("POST", "/v1/topics/orders/messages/batch", [{"payload": "1"}])["messages"]
    assert "several subscriptions: audit, billing" in refusal(broker, "job", "cancel", sent["id"])


def test_an_id_gives_a_token_no_further_rights_also_over_http(broker: Broker, shop: Shop) -> None:
    job = ended(shop, "reject")

    def scoped(scope: str) -> list[str]:
        token = broker.cli("token", "new", scope.replace(":", "-"), f"--allow={scope}")["token"]
        return ["--server", broker.url, "--token", token]

    foreign = refusal(broker, *scoped("admin:orders"), "job", "show", job)
    assert "no scope for the topic of this message" in foreign and "tasks" not in foreign
    assert "read:tasks" in refusal(broker, *scoped("publish:tasks"), "job", "show", job)
    assert broker.cli(*scoped("consume:tasks"), "job", "show", job)["payload"] is None
    reader = scoped("read:tasks")
    assert broker.cli(*reader, "job", "show", job)["payload"] == "{}"
    assert "admin:tasks" in refusal(broker, *reader, "job", "retry", job)
    broker.cli(*scoped("admin:tasks"), "job", "retry", job)
    assert state(broker, job) == "ready"
