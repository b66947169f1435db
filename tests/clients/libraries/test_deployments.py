"""A deployment leaves the old behavior or the new one. test_http_declare.py has the rules for single settings."""

import random
import sys

import pytest

from harness import wait_until
from http_support import BILLING, ORDERS, Api, Declarer
from sdk_support import SCENARIOS, Proxy, environment

SHIPPING = f"{ORDERS}/subscriptions/shipping"
RUN = "/v1/topics/tasks/subscriptions/run"


@pytest.fixture
def manual(start_broker):
    return start_broker(args=["--manual-clock"])


@pytest.fixture
def api(manual):
    return Api(manual).with_billing()


class Worker:
    """One run of an application with the queue orders/billing, whose task `sync` has the settings in `task`."""

    def __init__(self, api, queue, task=None, topic=None, names_itself=True):
        self.api, self.names_itself, self.is_repeat = api, names_itself, False
        self.declarer = Declarer()
        address = {"topic": "orders", "subscription": "billing"}
        self.body = {"topics": [{"topic": "orders", **(topic or {})}], "subscriptions": [address | queue]}
        tasks = {"tasks": [{"task": "sync", **(task or {})}]}
        self.registration = {"worker": f"w{random.random()}", "subscriptions": [address | tasks]}

    def declare(self):
        """Returns the kind of each notice by its setting."""
        worker = {"worker": self.registration} if self.names_itself else {}
        notices = self.declarer.send(self.api, self.body | worker, self.is_repeat)["notices"]
        self.is_repeat = True
        return {notice["setting"]: notice["kind"] for notice in notices}

    def register(self):
        declares = {"declares": True} if self.names_itself else {}
        assert self.api.ok("POST", "/v1/workers", self.registration | declares)["subscriptions"][0]["registered"]

    def start(self):
        kinds = self.declare()
        self.register()
        return kinds


def settings(api, path=BILLING):
    shown = api.ok("GET", path)
    return shown["config"] | shown["rules"]


def task_of(api):
    return next(iter(api.ok("GET", "/v1/tasks?task=sync")["tasks"]), {})


def limits(api, path=BILLING):
    """Returns the limits on running jobs: that of each key, and that of the task."""
    return settings(api, path)["max_in_flight_per_key"], task_of(api).get("max_in_flight")


def test_any_deployment_applies_as_a_whole_or_not_at_all(api):
    dice = random.Random(76)
    api.publish("a", "b", "c")
    api.ok("POST", "/v1/clock/advance", {"by": "1h"})
    options = {
        "topic": {"max_messages": [100, 2], "on_limit": ["drop"], "ttl_ms": [86_400_000, 86_400_001, 60_000]},
        "queue": {"max_in_flight_per_key": [1, 2], "order_by_key": [True], "lease_ms": [5_000], "max_age_ms": [60_000]},
        "task": {"max_in_flight": [1, 2, 3]},
    }
    outcomes = set()

    def state():
        has = {"topic": settings(api, ORDERS), "queue": settings(api), "task": task_of(api)}
        return {part: {name: has[part][name] for name in names} for part, names in options.items()}

    Worker(api, {}).start()
    defaults = state()
    for version in range(60):
        code = {
            part: {name: dice.choice(values) for name, values in names.items() if dice.random() < 0.3}
            for part, names in options.items()
        }
        old, new = state(), {part: defaults[part] | code[part] for part in options}
        queue = code["queue"] | {"description": str(version)}
        kinds = set(Worker(api, queue, code["task"], code["topic"]).start().values())
        assert (state(), kinds) in [(old, {"refused"}), (new, {"changed"})], (old, code)
        outcomes |= kinds
    assert outcomes == {"refused", "changed"}


@pytest.mark.parametrize("names_itself", [True, False])
@pytest.mark.parametrize("fault", [{"order": "key"}, {"max_age": "1m"}])
def test_a_refused_queue_keeps_the_limits_of_its_tasks_even_after_a_restart(api, manual, names_itself, fault):
    Worker(api, {}, {"max_in_flight": 1}, names_itself=names_itself).start()
    api.publish("a")
    api.ok("POST", "/v1/clock/advance", {"by": "1h"})
    new = Worker(api, fault | {"lease": "5s"}, names_itself=names_itself)
    assert new.start() == dict.fromkeys([*fault, "lease", *["tasks"] * names_itself], "refused")
    manual.kill()
    manual.start()
    new.register()
    assert (limits(api), settings(api)["lease_ms"]) == ((None, 1), 30_000)
    Worker(api, {"lease": "5s"}, names_itself=names_itself).start()
    assert (limits(api), settings(api)["lease_ms"]) == ((None, None), 5_000)


def test_a_limit_moves_between_a_queue_and_its_task_in_one_step_also_in_a_rollback(api):
    old = {"queue": {"max_in_flight_per_key": 1}}
    Worker(api, **old).start()
    Worker(api, {}, {"max_in_flight": 1}).declare()
    assert limits(api) == (None, 1)
    back = Worker(api, **old)
    for _ in range(3):
        assert back.start() == {"max_in_flight_per_key": "waiting", "tasks": "waiting"}
        assert limits(api) == (None, 1)
        api.ok("POST", "/v1/clock/advance", {"by": "15s"})
    back.declare()
    assert limits(api) == (1, None)


def test_a_new_retention_keeps_the_history_of_a_queue(api):
    Worker(api, {}, topic={"history": "1d"}).start()
    assert Worker(api, {}, topic={"retention": "10s"}).start() == {"retention": "changed"}
    assert settings(api, "/v1/topics/orders")["history_ms"] == 86_400_000


@pytest.mark.parametrize("setting", ["retention", "history"])
def test_an_old_worker_is_known_although_it_no_longer_states_the_default_history(api, setting):
    Worker(api, {}, topic={"history": "1d"}).start()
    Worker(api, {}, topic={setting: "2d"}).start()
    assert Worker(api, {}).start() == {setting: "waiting"}
    assert settings(api, "/v1/topics/orders")[f"{setting}_ms"] == 172_800_000


def test_invalid_tasks_or_settings_leave_everything_as_it_is(api):
    Worker(api, {"max_in_flight_per_key": 1}, {"max_in_flight": 2}).start()
    assert Worker(api, {}, {"rate": "often"}).declare() == {"max_in_flight_per_key": "refused"}
    assert Worker(api, {"lease": "1ms"}, topic={"max_messages": 5}).start() == {
        None: "invalid",
        "max_messages": "refused",
    }
    assert (limits(api), settings(api, ORDERS)["max_messages"]) == ((1, 2), None)


def test_a_refused_queue_blocks_no_other(api):
    for path in [SHIPPING, "/v1/topics/tasks", RUN]:
        api.ok("PUT", path)
    worker = Worker(api, {"order": "key"})
    worker.body["subscriptions"] += [
        {"topic": "orders", "subscription": "shipping", "lease": "5s"},
        {"topic": "tasks", "subscription": "run", "lease": "5s"},
    ]
    worker.body["topics"] += [{"topic": "tasks", "max_messages": 9}]
    assert worker.start() == {"order": "refused", "lease": "changed", "max_messages": "changed"}
    assert [settings(api, path)["lease_ms"] for path in (SHIPPING, RUN)] == [5_000, 5_000]


def test_a_sender_does_not_apply_the_half_of_a_refused_deployment_that_it_knows(api):
    topic = {"max_messages": 5, "on_limit": "drop"}
    Worker(api, {"order": "key"}, topic=topic).start()
    api.ok("POST", "/v1/declare", {"topics": [{"topic": "orders", **topic}]})
    assert settings(api, ORDERS)["max_messages"] is None


def test_an_override_holds_up_only_the_related_settings_and_they_follow_once_it_is_gone(api):
    Worker(api, {"rate": "1/s"}, {"max_in_flight": 1}).start()
    api.ok("PATCH", BILLING, {"max_retrying": 100})
    new = Worker(api, {"max_in_flight_per_key": 1, "lease": "5s"}, topic={"max_messages": 9})
    held = dict.fromkeys(["max_in_flight_per_key", "rate", "tasks"], "refused")
    assert new.start() == held | {"lease": "changed", "max_messages": "changed"}
    new.declare()
    assert (new.declare(), limits(api), settings(api)["rate_per_hour"]) == ({}, (None, 1), 3_600)
    api.ok("PATCH", BILLING, {"max_retrying": 0})
    new.declare()
    assert (limits(api), settings(api)["rate_per_hour"]) == ((1, None), None)


def test_an_overridden_limit_keeps_its_action_but_holds_up_nothing_else(api):
    Worker(api, {}, topic={"max_messages": 1_000}).start()
    api.ok("PATCH", ORDERS, {"max_messages": 10})
    new = Worker(api, {"lease": "5s"}, {"max_in_flight": 3}, {"max_messages": 10**6, "on_limit": "drop"})
    assert new.start() == {"max_messages": "overridden", "on_limit": "refused", "lease": "changed"}
    assert (limits(api), settings(api, ORDERS)["on_limit"]) == ((None, 3), "refuse_publish")


def test_a_topic_file_with_a_refused_queue_changes_nothing(api, manual, tmp_path):
    api.ok("PATCH", BILLING, {"max_in_flight_per_key": 1})
    file = tmp_path / "topics.toml"
    file.write_text('[topics.orders]\nmax_messages = 5\n[topics.orders.subscriptions.billing]\norder = "key"\n')
    assert manual.run("apply", "--file", str(file)).returncode != 0
    assert (settings(api)["max_in_flight_per_key"], settings(api, ORDERS)["max_messages"]) == (1, None)


@pytest.mark.parametrize("limit", ["rate", "rate_per_key"])
def test_daily_deployments_of_a_rate_per_day_deliver_exactly_that_rate(api, manual, limit):
    api.ok("POST", f"{ORDERS}/messages/batch", [{"payload": "x", "key": "tenant"}] * 100)
    for per_day in (47, 3, 5):
        assert Worker(api, {limit: f"{per_day}/day"}).start() == {limit: "changed"}
        assert f"{per_day}/d" in manual.run("subscription", "show", "orders", "billing").stdout
        count, remaining_ms = 0, 86_400_000 - 60_000
        while remaining_ms > 0:
            for message in api.take(count=10):
                api.settle(message, "ack")
                count += 1
            advance = {"by_ms": remaining_ms, "until_ready": ["orders/billing"]}
            remaining_ms = api.ok("POST", "/v1/clock/advance", advance)["remaining_ms"]
        assert count == per_day
        api.ok("POST", "/v1/clock/advance", {"by": "61s"})


def test_a_bulk_action_takes_a_rate_per_day(api, manual):
    api.publish("a", "b", "c")
    job = api.ok("POST", f"{BILLING}/messages/jobs", {"action": "dead_letter", "rate": "3/day"})
    assert (job["rate_per_day"], "3/d" in manual.run("bulk", "show", str(job["job"])).stdout) == (3, True)
    wait_until(lambda: api.ok("GET", BILLING)["dead"] == 1)
    assert manual.cli("dead-letters", "redrive", "orders", "billing", "--all", "--rate", "47/d")["rate_per_day"] == 47


@pytest.mark.parametrize("language", ["python", "typescript"])
def test_a_library_changes_a_queue_and_its_tasks_together(language, broker, programs):
    api, proxy = Api(broker), Proxy(broker)
    python = [sys.executable, "-m", "millpond", "work", "moved_limit"]
    command = python if language == "python" else ["node", SCENARIOS / "moved_limit.js"]
    seen = []

    def observe(forward):
        response = forward()
        seen.append(limits(api, RUN))
        return response

    def deploy(place):
        seen.clear()
        worker = programs.start(command, environment(proxy) | {"PYTHONPATH": str(SCENARIOS), "LIMIT": place})
        api.ok("POST", "/v1/topics/tasks/messages?header=millpond-task=sync", b"{}")
        worker.wait_for("sync")
        assert worker.stop() == 0
        return worker.log

    proxy.faults["declare"], proxy.faults["workers"] = [observe] * 1_000, [observe] * 1_000
    try:
        api.ok("PUT", "/v1/topics/tasks")
        deploy("key")
        deploy("task")
        assert set(seen) == {(None, 1)}
        assert "its tasks keep their earlier settings" in deploy("order")
        assert set(seen) == {(None, 1)}
    finally:
        proxy.close()
