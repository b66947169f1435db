"""`POST /v1/declare`: settings and schedules follow the code, in deployments, rollbacks and beside operators."""

import shlex
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import wait_until
from http_support import BILLING, ORDERS, Api, Declarer

NIGHTLY = "/v1/schedules/nightly"


class Program:
    """One version of an application's code. A worker has a subscription, and a sender has None."""

    def __init__(self, api, subscription="billing", topic=None, schedule=None, **settings):
        self.api, self.is_repeat, self.declarer = api, False, Declarer()
        self.body = {
            "topics": [{"topic": "orders", **(topic or {})}],
            "subscriptions": [{"topic": "orders", "subscription": subscription, **settings}] if subscription else [],
            "schedules": [{"topic": "orders", "name": "nightly", **schedule}] if schedule else [],
        }

    def start(self):
        self.is_repeat = False
        return self.declare()

    def declare(self):
        """Returns the kind of each notice by its setting."""
        response = self.declarer.send(self.api, self.body, self.is_repeat)
        self.is_repeat, self.notices = response["complete"], response["notices"]
        return {notice["setting"]: notice["kind"] for notice in self.notices}


def run(seconds, *programs):
    """Lets the programs repeat their declarations, and returns the last notices of the last one."""
    for _ in range(seconds // 15):
        programs[0].api.ok("POST", "/v1/clock/advance", {"by": "15s"})
        kinds = [program.declare() for program in programs]
    return kinds[-1]


def config(api, path=BILLING):
    shown = api.ok("GET", path)
    return shown["config"] | shown["rules"]


def obey(broker, notice):
    done = broker.run(*shlex.split(notice["command"])[1:])
    assert done.returncode == 0, f"{notice['command']}: {done.stderr}"


@pytest.fixture
def manual(start_broker):
    return start_broker(args=["--manual-clock"])


@pytest.fixture
def api(manual):
    return Api(manual).with_billing()


def test_a_setting_follows_the_code_whoever_created_the_subscription(api):
    assert Program(api, max_attempts=5, topic={"max_messages": 9}).start() == {
        "max_attempts": "changed",
        "max_messages": "changed",
    }
    assert (config(api)["max_attempts"], config(api, ORDERS)["max_messages"]) == (5, 9)
    Program(api, max_attempts=500, backoff_fixed="3s").start()
    now = config(api)
    assert (now["max_attempts"], now["max_deliveries"], now["backoff"]) == (500, 600, {"fixed": {"wait_ms": 3000}})
    Program(api).start()
    api.ok("PUT", f"{ORDERS}/subscriptions/fresh")
    assert config(api) == config(api, f"{ORDERS}/subscriptions/fresh")
    assert config(api, ORDERS)["max_messages"] is None


def test_an_old_worker_does_not_undo_a_deployment_but_a_rollback_does(api, manual):
    old, new = Program(api, max_attempts=5), Program(api, max_attempts=7, rate="5/s")
    old.start()
    new.start()
    assert old.start() == {"max_attempts": "waiting", "rate": "waiting"}
    run(150, new, old)
    assert config(api)["max_attempts"] == 7

    # Neither an outage nor a restart shows that the new workers are gone.
    api.ok("POST", "/v1/clock/advance", {"by": "10m"})
    assert old.declare()["max_attempts"] == "waiting"
    run(30, old)
    manual.kill()
    manual.start()
    assert run(30, old)["max_attempts"] == "waiting"

    assert run(30, old) == {"max_attempts": "changed", "rate": "changed"}
    assert (config(api)["max_attempts"], config(api)["rate_per_hour"]) == (5, None)
    assert set(new.start().values()) == {"waiting"}
    run(90, old, new)
    assert config(api)["max_attempts"] == 5
    run(45, new)
    assert (config(api)["max_attempts"], config(api)["rate_per_hour"]) == (7, 18_000)


def test_a_rollback_does_not_promise_to_replace_an_operators_value(api):
    old = Program(api, lease="20s")
    old.start()
    api.ok("PATCH", BILLING, {"lease": "40s"})
    Program(api, lease="25s").start()
    assert old.start() == run(60, old) == {"lease": "overridden"}
    assert config(api)["lease_ms"] == 40_000


@pytest.mark.parametrize(("declared", "given", "warns"), [(65_535, 10, True), (65_535, 65_535, False), (5, 10, False)])
def test_an_operator_is_warned_that_attempts_only_cap_a_queue_of_tasks(api, manual, declared, given, warns):
    Program(api, max_attempts=declared).start()
    done = manual.run("subscription", "update", "orders", "billing", "--max-attempts", str(given))
    assert done.returncode == 0
    assert ("only caps each task's attempts" in done.stderr) == warns
    assert ("only caps each task's attempts" in api.send("PATCH", BILLING, {"max_attempts": given}).text) == warns


@pytest.mark.parametrize("setting", ["max_attempts = 10", ""])
def test_a_topic_file_is_warned_that_attempts_only_cap_a_queue_of_tasks(api, manual, tmp_path, setting):
    Program(api, max_attempts=65_535).start()
    file = tmp_path / "topics.toml"
    file.write_text(f"[topics.orders.subscriptions.billing]\n{setting}\n")
    done = manual.run("apply", "--file", str(file))
    assert done.returncode == 0, done.stderr
    assert "only caps each task's attempts" in done.stderr


def test_an_old_worker_does_not_restore_a_removed_setting_during_a_long_canary(api):
    old, new = Program(api, rate="5/s"), Program(api)
    old.start()
    new.start()
    api.ok("POST", "/v1/clock/advance", {"by": "25h"})
    assert run(60, new, old) == {"rate": "waiting"}
    run(45, old)
    assert config(api)["rate_per_hour"] == 18_000


def test_a_token_that_may_change_nothing_has_no_say_in_a_rollback(start_broker):
    secured = start_broker(tokens=True, args=["--manual-clock"])
    api = Api(secured).with_billing()
    token = secured.cli("token", "create", "worker", "--allow", "consume:orders")["token"]
    old, new = Program(api, max_attempts=5), Program(api, max_attempts=7)
    old.start()
    new.start()
    assert run(60, old, Program(Api(secured, token), max_attempts=9)) == {"max_attempts": "refused"}
    assert config(api)["max_attempts"] == 5


def test_a_schedule_is_not_left_over_while_a_program_declares_another_timing(api):
    old, without = Program(api, schedule={"every": "1d"}), Program(api)
    old.start()
    Program(api, schedule={"every": "2d"}).start()
    run(30, without)
    assert run(15, old, without) == {} and run(15, without) == {}


def test_a_repeat_logs_nothing(api, manual):
    programs = [
        Program(api, max_attempts=5, topic={"ttl": "1d"}, schedule={"cron": "0 3 1 1 *"}),
        Program(api, None, topic={"ttl": "1d"}),
        Program(api, "shipping"),
    ]
    api.ok("PUT", f"{ORDERS}/subscriptions/shipping")
    for _ in range(5):
        for program in programs:
            program.start()
            program.declare()
    manual.stop()
    dump = manual.run("log", "dump", "--data", str(manual.data))
    # The topic has three declarations, and each of the other objects one.
    assert dump.stdout.count("DeclaredRecord") == 6, dump.stdout + dump.stderr


@pytest.mark.parametrize(
    ("code", "operator"),
    [
        ({"max_attempts": 5}, {"max_attempts": 16}),
        ({"description": "it's $HOME"}, {"description": "x"}),
        ({"backoff_list": ["1s", "90s"]}, {"backoff_max": "1h"}),
        ({"backoff_initial": "2s"}, {"backoff_fixed": "1h"}),
        ({"filter": ["region=eu,us", "!test"]}, {"filter": []}),
        ({"filter": []}, {"filter": ["a"]}),
        ({"fair": False}, {"fair": True}),
        ({"rate": "none"}, {"rate": "1/s"}),
        ({"breaker_code": [69, 75]}, {"breaker_code": [1]}),
        ({"dead_letter": "orders.billing.dead"}, {"dead_letter": "other"}),
    ],
)
def test_an_operators_change_stays_until_the_given_command_hands_it_back(api, manual, code, operator):
    program = Program(api, **code)
    program.start()
    wanted = config(api)
    api.ok("PATCH", BILLING, operator)
    overridden = config(api)
    assert list(program.start().values()) == ["overridden"] and config(api) == overridden
    assert [row["state"] for row in api.ok("GET", BILLING)["declared"]] == ["overridden"]
    assert "(overridden;" in manual.run("subscription", "show", "orders", "billing").stdout
    obey(manual, program.notices[0])
    assert program.declare() == {}
    assert config(api) | {"dead_letter": None} == wanted
    assert [row["state"] for row in manual.cli("subscription", "show", "orders", "billing")["declared"]] == ["in_force"]


def test_an_override_outlasts_changes_of_the_code_and_holds_up_no_other_setting(api):
    Program(api, max_attempts=5, lease="10s").start()
    api.ok("PATCH", BILLING, {"max_deliveries": 50, "lease": "20s"})
    assert Program(api, max_attempts=60, lease="40s").start() == {"max_attempts": "changed", "lease": "overridden"}
    assert Program(api, max_attempts=61).start() == {"max_attempts": "changed"}
    assert (config(api)["lease_ms"], config(api)["max_deliveries"]) == (20_000, 50)


def test_a_change_that_would_drop_messages_or_is_impossible_only_warns(api):
    api.publish("a", "b", "c")
    api.ok("POST", "/v1/clock/advance", {"by": "1h"})
    program = Program(api, max_age="1m", order="key", max_attempts=3, topic={"ttl": "1m", "description": "x"})
    assert program.start() == dict.fromkeys(["max_age", "order", "ttl", "max_attempts", "description"], "refused")
    assert {one["setting"] for one in program.notices if one["command"]} == {"max_age", "order", "ttl"}
    assert program.declare() == {}
    assert {row["name"] for row in api.ok("GET", BILLING)["declared"] if row["state"] == "refused"} == {
        "max_age",
        "max_attempts",
        "order",
    }
    messages = api.take(count=10)
    assert len(messages) == 3
    for message in messages:
        api.settle(message, "ack")
    del program.body["subscriptions"][0]["order"]
    assert program.start() == dict.fromkeys(["max_age", "ttl", "max_attempts", "description"], "changed")


def test_a_token_without_the_right_changes_nothing_and_is_told(secured):
    admin = Api(secured).with_billing()
    token = secured.cli("token", "create", "worker", "--allow", "consume:orders")["token"]
    program = Program(Api(secured, token), max_attempts=5, lease="30s", schedule={"every": "1h"})
    program.body["topics"] += [{"topic": "secret", "ttl": "1h"}, {"topic": "unused"}]
    program.start()
    assert [(one["object"], one["setting"]) for one in program.notices] == [
        ("topic secret", None),
        ("subscription orders/billing", "max_attempts"),
        ("schedule nightly", None),
    ]
    assert all("permission denied" in notice["message"] for notice in program.notices)
    assert (config(admin)["max_attempts"], admin.ok("GET", "/v1/schedules")) == (16, [])


def test_senders_and_other_applications_leave_the_settings_that_they_do_not_know(api):
    api.ok("PUT", f"{ORDERS}/subscriptions/shipping")
    Program(api, topic={"max_messages": 9, "ttl": "1d"}).start()
    other, sender = Program(api, "shipping"), Program(api, None, topic={"ttl": "1d", "description": "web"})
    assert (other.start(), sender.start()) == ({}, {"description": "changed"})
    run(120, other, sender)
    assert config(api, ORDERS)["max_messages"] == 9

    # The new deployment reaches a web process before the workers.
    assert Program(api, None, topic={"max_messages": 8, "ttl": "1d"}).start() == {"max_messages": "waiting"}
    assert Program(api, topic={"max_messages": 8, "ttl": "1d"}).start() == {"max_messages": "changed"}

    # A web process of the old deployment sends for the first time.
    worker = Program(api, topic={"max_messages": 8})
    assert worker.start() == {"ttl": "changed"}
    assert run(120, worker, Program(api, None, topic={"ttl": "1d"})) == {"ttl": "waiting"}
    assert (config(api, ORDERS)["ttl_ms"], config(api, ORDERS)["description"]) == (None, "web")


def test_the_history_of_a_topic_that_a_library_has_created_is_no_override(manual):
    api = Api(manual)
    api.ok("PUT", ORDERS, {"history": "1d"})
    api.ok("PUT", BILLING)
    assert Program(api, topic={"history": "7d"}).start() == {"history": "changed"}
    Program(api).start()
    assert config(api, ORDERS)["history_ms"] == 86_400_000


def test_a_schedule_follows_the_code_and_keeps_an_operators_pause(api, manual):
    assert Program(api, schedule={"cron": "0 3 * * *", "time_zone": "Asia/Tokyo", "key": "k"}).start() == {
        None: "changed"
    }
    api.ok("POST", f"{NIGHTLY}/pause")
    program = Program(api, schedule={"cron": "0 4 * * *", "payload": {"a": 1}, "overlap": "skip"})
    assert program.start() == dict.fromkeys(["timing", "message", "overlap"], "changed")
    shown = api.ok("GET", NIGHTLY)
    assert (shown["cron"], shown["time_zone"], shown["overlap"], shown["paused"]) == ("0 4 * * *", "UTC", "skip", True)
    assert program.declare() == {}

    api.ok("PATCH", NIGHTLY, {"every": "1h"})
    assert program.start() == {"timing": "overridden"}
    obey(manual, program.notices[0])
    assert Program(api, schedule={"every": "90m", "payload": {"a": 1}, "overlap": "skip"}).start() == {
        "timing": "changed"
    }
    assert Program(api, schedule={"cron": "61 * * * *"}).start() == {None: "invalid"}


@pytest.mark.parametrize(
    "schedule",
    [
        {"cron": "@daily", "time_zone": "utc", "priority": 4, "headers": {"b": "1", "a": "2"}, "key": "k"},
        {"every": "604800000ms", "payload": '{"days": 1}', "priority": 0, "missed": "skip"},
    ],
)
def test_a_new_schedule_equals_its_declaration(api, schedule):
    program = Program(api, schedule=schedule)
    assert (program.start(), program.start()) == ({None: "changed"}, {})


def on_and_off(api):
    return Program(api, schedule={"every": "10s"}), Program(api, schedule={"every": "10s", "paused": True})


def test_code_switches_a_schedule_off_and_an_old_worker_does_not_switch_it_on(api, manual):
    on, off = on_and_off(api)
    assert off.start() == {} and api.ok("GET", "/v1/schedules") == []
    on.start()
    assert off.start() == {"paused": "changed"}
    assert on.start() == run(120, off, on) == {"paused": "waiting"}
    assert api.ok("GET", NIGHTLY)["fired"] == 0

    api.ok("POST", f"{NIGHTLY}/resume")
    assert off.start() == {"paused": "overridden"}
    obey(manual, off.notices[0])
    assert off.declare() == {}
    run(60, on)
    assert not api.ok("GET", NIGHTLY)["paused"]


def test_an_operators_pause_outlasts_code_that_switches_the_schedule_off_and_on(api):
    on, off = on_and_off(api)
    on.start()
    api.ok("POST", f"{NIGHTLY}/pause")
    assert on.start() == off.start() == run(30, off) == run(75, on) == on.start() == {}
    assert api.ok("GET", NIGHTLY)["paused"]

    # Once the operator's pause ends, the code decides again.
    run(75, off)
    api.ok("POST", f"{NIGHTLY}/resume")
    assert off.declare() == {"paused": "changed"}


def test_only_its_own_application_is_told_of_a_schedule_that_no_code_has(api, manual):
    api.ok("PUT", f"{ORDERS}/subscriptions/shipping")
    api.ok("PUT", "/v1/schedules/by-hand", {"topic": "orders", "every": "1d"})
    old, new, other = Program(api, schedule={"every": "1d"}), Program(api), Program(api, "shipping")
    old.start()
    assert run(120, old, new) == {}
    assert run(120, other) == {}
    assert run(60, new) == {None: "leftover"}
    [notice] = new.notices
    assert "no running program declares it" in notice["message"]
    api.ok("GET", NIGHTLY)
    obey(manual, notice | {"command": notice["command"] + " --yes"})
    assert (new.declare(), old.declare()) == ({}, {None: "overridden"})
    assert [schedule["name"] for schedule in api.ok("GET", "/v1/schedules")] == ["by-hand"]


def task_worker(api, task, *, has_schedule):
    """Returns a worker that runs `task`. Its schedule is always one of the task `report`."""
    schedule = {"every": "1d", "headers": {"millpond-task": "report"}}
    program = Program(api, schedule=schedule if has_schedule else None)
    queue = {"topic": "orders", "subscription": "billing", "tasks": [{"task": task}]}
    program.body["worker"] = {"worker": f"{task}-{has_schedule}", "subscriptions": [queue]}
    program.start()
    return program


def test_a_schedule_is_paused_while_the_workers_of_its_task_lack_it(api):
    old, new = task_worker(api, "report", has_schedule=True), task_worker(api, "report", has_schedule=False)
    assert run(120, old, new) == {}
    assert run(120, task_worker(api, "other", has_schedule=False)) == {None: "leftover"}
    assert not api.ok("GET", NIGHTLY)["paused"]

    for _ in range(2):
        assert run(60, new) == {None: "leftover"}
        assert "it is paused" in new.notices[0]["message"]
        assert api.ok("GET", NIGHTLY)["paused"]
        assert old.declare() == {"paused": "changed"}
        assert not api.ok("GET", NIGHTLY)["paused"]


def test_a_schedule_that_has_moved_to_a_script_is_not_paused_again(api):
    old, new = task_worker(api, "report", has_schedule=True), task_worker(api, "report", has_schedule=False)
    run(60, new)
    script = Program(api, None)
    script.body["schedules"] = old.body["schedules"]
    assert script.start() == {"paused": "changed"}
    assert run(120, new) == {None: "leftover"}
    assert not api.ok("GET", NIGHTLY)["paused"]


def test_a_schedule_is_paused_by_a_worker_whose_repeats_leave_out_its_tasks(api):
    task_worker(api, "report", has_schedule=True)
    new = task_worker(api, "report", has_schedule=False)
    # The libraries state their tasks only until the broker knows them.
    del new.body["worker"]["subscriptions"][0]["tasks"]
    run(60, new)
    assert api.ok("GET", NIGHTLY)["paused"]


def test_an_operator_has_the_last_word_on_a_leftover_schedule(api):
    old, new = task_worker(api, "report", has_schedule=True), task_worker(api, "report", has_schedule=False)
    run(60, new)
    api.ok("POST", f"{NIGHTLY}/resume")
    run(60, new)
    assert not api.ok("GET", NIGHTLY)["paused"]

    old.declare()
    api.ok("POST", f"{NIGHTLY}/pause")
    run(60, new)
    old.start()
    assert api.ok("GET", NIGHTLY)["paused"]


def test_a_schedule_for_the_task_of_another_program_keeps_firing(api):
    task_worker(api, "other", has_schedule=True)
    assert run(120, task_worker(api, "report", has_schedule=False)) == {None: "leftover"}
    assert not api.ok("GET", NIGHTLY)["paused"]


def test_a_declaration_that_races_with_an_operator_never_overwrites_the_operator(manual):
    api = Api(manual)
    api.ok("PUT", ORDERS)
    with ThreadPoolExecutor(4) as pool:
        for number in range(25):
            name, path = f"s{number}", f"{ORDERS}/subscriptions/s{number}"
            api.ok("PUT", path)
            workers = [pool.submit(Program(Api(manual), name, max_attempts=5).start) for _ in range(3)]
            pool.submit(Api(manual).ok, "PATCH", path, {"max_attempts": 9}).result()
            assert all(worker.result().keys() <= {"max_attempts"} for worker in workers)
            assert config(api, path)["max_attempts"] == 9


def test_a_new_leader_remembers_the_declarations(cluster):
    api = Api(cluster.followers()[0]).with_billing()
    old, new = Program(api, max_attempts=5), Program(api, max_attempts=7)
    old.start()
    new.start()
    cluster.leader().kill()
    wait_until(lambda: api.send("GET", BILLING).ok)
    assert old.start() == {"max_attempts": "waiting"}
    assert Program(api, max_attempts=8).start() == {"max_attempts": "changed"}


def test_a_malformed_declaration_is_refused(api):
    assert "twice" in api.refused(400, "POST", "/v1/declare", {"topics": [{"topic": "a"}, {"topic": "a"}]})
    assert "subscription" in api.refused(400, "POST", "/v1/declare", {"subscriptions": [{"topic": "a"}]})
    assert "array" in api.refused(400, "POST", "/v1/declare", {"schedules": {}})
    program = Program(api, max_atempts=5)
    assert program.start() == {None: "invalid"} and "max_atempts" in program.notices[0]["message"]


def test_a_point_that_may_separate_thousands_is_read_as_a_decimal_point_with_a_warning(api):
    for path, settings in [(ORDERS, {"max_bytes": "1.500GB"}), (BILLING, {"lease": "1.500m"})]:
        (warning,) = api.ok("PATCH", path, settings)["warnings"]
        assert "is read as a decimal point" in warning
    program = Program(api, topic={"max_bytes": "1.500GB"}, lease="1.500m")
    assert program.start() == {"max_bytes": "ambiguous", "lease": "ambiguous"}
    assert config(api)["lease_ms"] == 90_000


def test_a_digest_stands_for_one_tokens_declaration_until_a_restart(secured):
    root = Api(secured).with_billing()

    def client(scope):
        return Api(secured, root.ok("PUT", "/v1/tokens/app", {"allow": [scope]})["token"])

    def kinds(api):
        return [notice["kind"] for notice in api.ok("POST", "/v1/declare", repeat)["notices"]]

    api, queue = client("admin:orders"), {"topic": "orders", "subscription": "billing"}
    worker = {"worker": "first", "consumer": "one", "subscriptions": [queue | {"tasks": [{"task": "charge"}]}]}
    body = {"subscriptions": [queue | {"max_attempts": 5}], "worker": worker}
    digest = api.ok("POST", "/v1/declare", body)["digest"]
    repeat = {"digest": digest, "repeat": True, "worker": {"worker": "second", "consumer": "two"}}
    assert kinds(api) == []
    heartbeat = {"worker": "second", "declares": True, "subscriptions": [queue]}
    assert api.ok("POST", "/v1/workers", heartbeat)["subscriptions"][0]["registered"]
    root.ok("PATCH", BILLING, {"max_attempts": 9})
    assert kinds(api) == ["overridden"]
    assert "either" in api.refused(400, "POST", "/v1/declare", body | repeat)
    root.refused(409, "POST", "/v1/declare", repeat)

    root.ok("DELETE", "/v1/tokens/app")
    api = client("admin:other")
    assert kinds(api) == ["refused"]
    secured.kill()
    secured.start()
    assert "whole declaration" in api.refused(409, "POST", "/v1/declare", repeat)
