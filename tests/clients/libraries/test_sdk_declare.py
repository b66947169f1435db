"""Both libraries declare their settings and schedules. test_http_declare.py has the broker's rules."""

import json
import shutil
import sys

import millpond
import pytest

from harness import wait_until
from http_support import BILLING, Api
from sdk_support import SCENARIOS, Proxy, environment

RUN = "/v1/topics/tasks/subscriptions/run"


class Application:
    def __init__(self, language, programs):
        self._is_python, self._programs = language == "python", programs

    def work(self, broker, version, **env):
        return self._start(["-m", "millpond", "work", "declare"], [], environment(broker) | env, version)

    def send(self, broker, version):
        sender = self._start([SCENARIOS / "declare.py"], ["send"], environment(broker), version)
        assert sender.wait() == 0, sender.log
        return sender

    def _start(self, python, node, env, version):
        command = [sys.executable, *python] if self._is_python else ["node", SCENARIOS / "declare.js", *node]
        return self._programs.start(command, env | {"PYTHONPATH": str(SCENARIOS), "VERSION": str(version)})


@pytest.fixture(params=["python", "typescript"])
def application(request, programs):
    return Application(request.param, programs)


def repeat_soon(forward):
    status, body = forward()
    return status, json.dumps(json.loads(body) | {"repeat_ms": 50}).encode()


def test_a_deployment_and_a_rollback_change_the_settings_and_the_schedules(application, start_broker):
    broker = start_broker(args=["--manual-clock"])
    api, proxy = Api(broker).with_billing(), Proxy(broker)
    proxy.faults["declare"] = [repeat_soon] * 100_000
    api.ok("PUT", "/v1/topics/tasks")
    api.ok("PUT", RUN)

    def state():
        crons = {one["name"]: one["cron"] for one in api.ok("GET", "/v1/schedules")}
        return api.ok("GET", BILLING)["config"]["max_attempts"], crons.get("tasks.clean"), "deep-clean" in crons

    def advance_until(condition):
        wait_until(lambda: api.ok("POST", "/v1/clock/advance", {"by": "2s"}) and condition(), 60)

    try:
        first = application.work(proxy, 1)
        wait_until(lambda: state() == (1, "0 1 * * *", True), 60)
        wait_until(lambda: api.ok("GET", RUN)["config"]["max_attempts"] == 65_535)
        for name, days, by in [("tasks.clean", 7, ""), ("deep-clean", 30, "clock")]:
            api.ok("POST", f"/v1/schedules/{name}/run-now")
            first.wait_for("clean", days=days, by=by)
        assert first.stop() == 0 and "as in the code" not in first.log and "keeping" not in first.log

        second = application.work(proxy, 2)
        wait_until(lambda: state() == (2, "0 2 * * *", True), 60)
        wait_until(lambda: api.ok("GET", "/v1/schedules/optional")["paused"])
        advance_until(lambda: "millpond schedule delete deep-clean" in second.log)
        seen = len(proxy.bodies("declare"))
        wait_until(lambda: len(proxy.bodies("declare")) > seen + 3)
        assert second.stop() == 0 and second.log.count("millpond schedule delete") == 1

        third = application.work(proxy, 1)
        wait_until(lambda: "max_attempts is 2, not 1 as in the code; this code may be outdated" in third.log, 60)
        advance_until(lambda: state() == (1, "0 1 * * *", True))
        advance_until(lambda: not api.ok("GET", "/v1/schedules/optional")["paused"])
    finally:
        proxy.close()


def test_a_running_worker_creates_what_a_restored_broker_lacks(application, broker, proxy, tmp_path):
    url = f"file://{tmp_path}/backups"
    broker.cli("backup", "create", "--to", url)
    api = Api(broker)
    proxy.faults["declare"] = [repeat_soon] * 100_000

    def schedules():
        return {one["name"] for one in api.ok("GET", "/v1/schedules")}

    def await_repeats():
        seen = len(proxy.bodies("declare"))
        wait_until(lambda: sum(body.get("repeat", False) for body in proxy.bodies("declare")[seen:]) > 3, 60)

    worker = application.work(proxy, 1)
    await_repeats()
    declared = schedules()
    broker.kill()
    broker.data = tmp_path / "restored"
    broker.cli("backup", "restore", "--from", url)
    broker.start()
    api = Api(broker)
    wait_until(lambda: schedules() == declared, 60)
    assert api.ok("GET", BILLING)["config"]["max_attempts"] == 1
    api.ok("POST", "/v1/schedules/deep-clean/run-now")
    worker.wait_for("clean", days=30)

    # On the same store, an operator's deletion lasts.
    await_repeats()
    api.ok("DELETE", "/v1/schedules/deep-clean")
    await_repeats()
    assert schedules() == declared - {"deep-clean"}


def test_a_running_worker_follows_its_ca_file_to_a_restored_broker(application, start_broker, tmp_path):
    broker = start_broker(config='api.tls = "always"')
    broker.url = f"https://{broker.api}"
    url, ca = f"file://{tmp_path}/backups", tmp_path / "ca.pem"
    shutil.copy(broker.data / "tls/ca.pem", ca)
    worker = application.work(broker, 1, MILLPOND_CA=str(ca))
    wait_until(lambda: broker.run("schedule", "show", "deep-clean").returncode == 0, 60)
    broker.cli("backup", "create", "--to", url)
    broker.kill()
    broker.data = tmp_path / "restored"
    broker.cli("backup", "restore", "--from", url)
    broker.start()
    shutil.copy(broker.data / "tls/ca.pem", ca)
    broker.cli("schedule", "run-now", "deep-clean")
    worker.wait_for("clean", days=30)


def test_a_program_that_only_sends_declares_its_topic(application, broker):
    api = Api(broker)
    for version in (1, 2):
        assert application.send(broker, version).log == ""
        assert api.ok("GET", "/v1/topics/audit")["config"]["max_messages"] == 100 * version
        # This comes from a second mention, through which nothing is sent.
        assert f"version {version}" in json.dumps(api.ok("GET", "/v1/topics/audit"))
    api.ok("PATCH", "/v1/topics/audit", {"max_messages": 7})
    assert "millpond topic update audit --max-messages=300" in application.send(broker, 3).log


def test_a_worker_does_not_start_with_an_invalid_cron_expression(application, broker):
    worker = application.work(broker, 25)
    assert worker.process.wait(30) != 0
    assert "schedule tasks.clean: " in worker.log and "hour" in worker.log


def test_a_worker_whose_token_may_change_nothing_warns_and_runs(application, secured):
    api = Api(secured).with_billing()
    api.ok("PUT", "/v1/topics/tasks")
    token = secured.cli("token", "create", "worker", "--allow", "consume:*")["token"]
    api.ok("POST", "/v1/topics/tasks/messages?header=millpond-task=clean", b"{}")
    worker = application.work(secured, 2, MILLPOND_TOKEN=token)
    worker.wait_for("clean")
    for text in ["max_attempts is 16, not 2 as", "max_messages is none, not 200", "schedule tasks.clean: "]:
        assert text in worker.log


def test_behind_a_proxy_that_blocks_declarations_the_worker_says_what_it_cannot_apply(application, broker, proxy):
    api = Api(broker).with_billing()
    proxy.blocked.add("/v1/declare")
    api.ok("PUT", "/v1/topics/audit")
    api.ok("PUT", "/v1/topics/tasks")
    api.ok("POST", "/v1/topics/tasks/messages?header=millpond-task=clean", b"{}")
    worker = application.work(proxy, 2)
    worker.wait_for("clean")
    for text in ["max_attempts is 16, not 2", "the schedule tasks.clean is not declared", "needs a proxy that lets"]:
        assert text in worker.log
    assert "max_messages is not set" in application.send(proxy, 2).log


def test_python_refuses_a_mistaken_schedule_where_it_is_declared():
    app = millpond.App()

    @app.task
    def report(day: int) -> None: ...

    report.schedule("daily", every=60, arguments={"day": 1})
    for name, settings, problem in [
        ("daily", {"every": 61, "arguments": {"day": 1}}, "already has a schedule"),
        ("a b", {"every": 60}, "a schedule's name"),
        ("x", {"every": 60}, "missing a required argument"),
        ("x", {"every": 60, "cron": "@daily"}, "either cron"),
        ("x", {"time_zone": "UTC"}, "either cron"),
        ("x", {"every": 60, "delay": 1}, "not a setting"),
        ("x", {"every": 60, "enabled": "false"}, "must be True or False"),
        ("x", {"every": 60, "headers": {"a": 1}}, "from str to str"),
    ]:
        with pytest.raises((TypeError, ValueError), match=problem):
            report.schedule(name, **settings)
