"""Commands say so when they replay finished messages, leave messages unserved, or undo what code declares."""

from collections.abc import Callable
from pathlib import Path

import pytest

from harness import Broker, wait_until
from http_support import BILLING, ORDERS, Api


@pytest.fixture
def api(broker: Broker) -> Api:
    return Api(broker).with_billing()


def said(broker: Broker, *args: str) -> str:
    done = broker.run(*args)
    assert done.returncode == 0, done.stderr
    return done.stderr + done.stdout


def planned(broker: Broker, directory: Path, text: str, *flags: str) -> str:
    (directory / "topics.toml").write_text(text)
    return said(broker, "apply", "-f", str(directory / "topics.toml"), "--dry-run", *flags)


def ack(api: Api, count: int) -> None:
    for _ in range(count):
        api.settle(api.take()[0], "ack")


def diagnosis(broker: Broker) -> str:
    return broker.run("doctor").stdout


def test_a_topic_that_has_lost_its_subscription_is_reported_at_once(broker: Broker, api: Api) -> None:
    api.publish("done", "dead")
    ack(api, 1)
    api.settle(api.take()[0], "reject")
    broker.cli("subscription", "delete", "orders", "billing")
    assert "no subscription, so" not in diagnosis(broker)

    api.publish("a", "b")
    problem = "topic orders has no subscription, so nothing handles its messages (2 unclaimed)"
    assert problem in said(broker, "status")
    assert [problem in text for text in api.ok("GET", "/v1/status")["remarks"] if "unclaimed" in text] == [True]
    assert problem in diagnosis(broker) and broker.run("doctor").returncode == 1
    api.ok("PUT", BILLING)
    assert "unclaimed" not in said(broker, "status") + diagnosis(broker)


def test_a_new_topic_may_wait_ten_minutes_for_its_first_subscription(start_broker: Callable[..., Broker]) -> None:
    broker = start_broker(args=["--manual-clock"])
    api = Api(broker)
    api.ok("PUT", ORDERS)
    api.publish("a")
    api.ok("POST", "/v1/clock/advance", {"by": "9m"})
    assert "unclaimed" not in said(broker, "status")
    api.ok("POST", "/v1/clock/advance", {"by": "2m"})
    assert "(1 unclaimed)" in said(broker, "status")


def test_a_topic_with_a_retention_needs_no_subscription_unless_it_grows(start_broker: Callable[..., Broker]) -> None:
    broker = start_broker(args=["--manual-clock"])
    api = Api(broker)
    broker.cli("topic", "create", "orders", "--retention", "1h")
    broker.cli("topic", "create", "events", "--retention", "1h", "--ttl", "1h")
    api.publish("a")
    broker.cli("send", "events", "a")
    api.ok("POST", "/v1/clock/advance", {"by": "59m"})
    assert "unclaimed" not in said(broker, "status")
    api.ok("POST", "/v1/clock/advance", {"by": "12m"})
    assert "topic orders has no subscription" in said(broker, "status")
    assert "topic events" not in said(broker, "status")


def test_a_new_subscription_counts_the_finished_messages_of_its_backlog(
    broker: Broker, api: Api, tmp_path: Path
) -> None:
    broker.cli("topic", "update", "orders", "--retention", "1h")
    api.publish("a", "b", "c", "d", "e")
    ack(api, 2)
    deleted = said(broker, "subscription", "delete", "orders", "billing")
    assert "3 unfinished messages left in the topic" in deleted and "postponements" in deleted
    assert "dropped" not in deleted

    file = '[topics.orders]\nretention = "1h"\n[topics.orders.subscriptions.billing]\n'
    assert "up to 2 already finished messages" in planned(broker, tmp_path, file)
    assert "finished" not in planned(broker, tmp_path, file + 'from = "latest"')
    created = said(broker, "subscription", "create", "orders", "billing")
    assert "backlog of 5 includes 2 already finished messages" in created and "--from" in created
    assert "(2 already finished)" in api.ok("PUT", f"{ORDERS}/subscriptions/audit")["warnings"][0]


def test_without_a_retention_a_new_subscription_gets_no_such_warning(broker: Broker, api: Api) -> None:
    api.publish("a", "b")
    api.settle(api.take(count=2)[1], "ack")
    broker.cli("subscription", "delete", "orders", "billing")
    assert "finished" not in said(broker, "subscription", "create", "orders", "billing")


def test_a_seek_warns_of_what_only_the_history_has(broker: Broker, api: Api) -> None:
    broker.cli("topic", "update", "orders", "--history", "1d")
    api.publish("a", "b")
    ack(api, 2)
    wait_until(lambda: broker.cli("topic", "show", "orders")["first_offset"] == 2)
    for position in ("1h ago", "earliest"):
        text = said(broker, "subscription", "seek", "orders", "billing", position)
        assert "--retention" in text and "run-again" in text and "orders/billing to offset 2:" in text
    assert "warning" not in said(broker, "subscription", "seek", "orders", "billing", "latest")


def test_the_loss_of_a_history_is_predicted_only_if_it_happens(broker: Broker, api: Api, tmp_path: Path) -> None:
    broker.cli("topic", "update", "orders", "--retention", "1h")
    api.publish("a")
    ack(api, 1)
    update = ("topic", "update", "orders", "--retention", "0", "--dry-run")
    assert "history of finished" in planned(broker, tmp_path, "[topics.orders]")
    assert "history of finished" in said(broker, *update)
    broker.cli("topic", "update", "orders", "--history", "1d")
    assert "history of finished" not in planned(broker, tmp_path, "[topics.orders]")
    assert "history of finished" not in said(broker, *update)


def test_apply_warns_before_it_undoes_what_code_declares(broker: Broker, api: Api, tmp_path: Path) -> None:
    declaration = {
        "topics": [{"topic": "orders", "max_messages": 9}],
        "subscriptions": [{"topic": "orders", "subscription": "billing", "max_attempts": 50, "backoff_fixed": "3s"}],
        "schedules": [{"topic": "orders", "name": "nightly", "cron": "0 3 * * *"}],
    }
    api.ok("POST", "/v1/declare", declaration)
    broker.cli("schedule", "create", "by-hand", "orders", "--cron", "0 4 * * *", "x")
    assert "declared in code" not in planned(broker, tmp_path, said(broker, "export"), "--prune")

    bare = planned(broker, tmp_path, "[topics.orders.subscriptions.billing]", "--prune")
    assert "topic orders is declared in code, but the file overrides max_messages;" in bare
    assert "orders/billing is declared in code, but the file overrides max_attempts, backoff_" in bare
    assert "schedule nightly of orders is declared in code, but --prune deletes it" in bare
    assert "by-hand of orders is declared" not in bare
    assert "orders/billing is declared in code, but --prune" in planned(broker, tmp_path, "[topics.orders]", "--prune")


def test_a_replay_warns_of_messages_that_were_removed_before_the_retention_was_set(broker):
    broker.cli("topic", "create", "late", "--history", "1d")
    broker.cli("subscription", "create", "late", "run")
    broker.cli("send", "late", "first")
    broker.cli("receive", "late", "run", "--limit", "1")
    wait_until(lambda: broker.cli("topic", "show", "late")["first_offset"] == 1)
    broker.cli("topic", "update", "late", "--retention", "1d")
    warning = "can replay nothing before offset 1"
    assert warning in broker.run("subscription", "replay", "late", "run", "1h ago", "--yes").stderr
    assert warning not in broker.run("subscription", "replay", "late", "run", "now", "--yes").stderr
