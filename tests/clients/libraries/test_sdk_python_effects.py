"""Each call of the Python library takes effect or warns, also with the least token that the manual lists."""

import sys
from contextlib import contextmanager, suppress

import millpond
import pytest

from harness import wait_until
from sdk_support import environment

WORK = [sys.executable, "-u", "-m", "millpond", "work", "shop"]
SHOP = """
import millpond

app = millpond.App()
app.queue("abroad", lease=60).task(lambda: None, name="translate", remote=True)
poll = app.task(lambda: None, name="poll")
poll.schedule("at-import", every=86_400)
app.on_startup(lambda: poll.schedule("in-hook", every=86_400))

@app.task
def mistyped(id: "Missing"): ...

@app.task
def declare():
    poll.schedule("late", every=86_400)
    app.queue("new").task(lambda: None, name="late")
    app.queue("tasks", lease=60)
    app.on_startup(print)
    app.on_settled(print)
"""
SCRIPT = """
from shop import *
poll.schedule("before-send", every=60)
declare.send()
poll.schedule("after-send", every=60)
"""


def test_a_declaration_that_no_worker_will_apply_is_reported(programs, broker, tmp_path):
    (tmp_path / "shop.py").write_text(SHOP)
    script = programs.start([sys.executable, "-c", SCRIPT], environment(broker))
    assert script.wait() == 0
    assert sorted(line.split()[2] for line in script.log.splitlines()) == ["after-send", "before-send"]

    worker = programs.start(WORK, environment(broker))
    late = ["the schedule late", "the handler of new/run", "the setting lease", "startup hook", "the hook on_settled"]
    wait_until(lambda: all(f"ignores {one}" in worker.log for one in late), 60)
    assert worker.stop() == 0 and worker.log.count("ignores") == len(late) and "runs no worker" not in worker.log
    assert "abroad has only remote tasks, so state lease" in worker.log and "mistyped cannot run" in worker.log


def test_an_option_without_effect_is_reported(millpond_recorder, caplog):
    app = millpond.App()
    app.task(lambda: None, name="elsewhere", remote=True, max_attempts=3)
    plain = app.task(lambda: None, name="plain")
    ranked = app.queue("ranked", priorities=True).task(lambda: None, name="ranked")
    for task in (plain, plain, ranked):
        task.options(priority=9).send()
    millpond_recorder.run(app)
    remote, priority = (text for text in caplog.messages if "elsewhere" in text or "plain" in text)
    assert "ignores max_attempts" in remote and "priorities=True" in priority
    assert "ranked" not in caplog.text


def test_send_on_ack_raises_once_its_job_has_ended(millpond_recorder):
    app, jobs = millpond.App(), []
    orders = app.topic("orders")

    @app.around
    @contextmanager
    def announcing(job):
        yield
        job.send_on_ack(orders, "in time")

    app.task(lambda: jobs.append(millpond.current_job()), name="plain").send()
    millpond_recorder.run(app)
    with pytest.raises(millpond.Error, match="has ended, so send_on_ack cannot send to orders"):
        jobs[0].send_on_ack(orders, "late")
    assert [one.data for one in millpond_recorder.sent if one.topic == "orders"] == ["in time"]


def test_a_selection_of_dead_letters_is_never_ignored(millpond_broker):
    app = millpond.App()
    task, topic = app.task(lambda: millpond.Reject("bad"), name="fail"), app.topic("tasks")
    task.send()
    millpond_broker.drain(app)
    for selection in (
        {"limit": 0},
        {"reason": ""},
        {"reason": "typo"},
        {"offsets": []},
        {"offsets": [0], "reason": "expired"},
    ):
        with suppress(millpond.Refused, TypeError):
            assert topic.redrive("run", **selection) == 0, selection
    with suppress(millpond.Refused):
        assert task.redrive(limit=0) == 0
    with pytest.raises(millpond.Refused, match="eror"):
        list(task.dead_letters(eror="other"))
    assert len(list(task.dead_letters())) == 1 and millpond_broker.drain(app) == []


FEATURES = """
import millpond

app = millpond.App()
app.queue("tasks", lease=60).on_dead(lambda dead: print("dead", dead.task))
fail = app.task(lambda: millpond.Reject("bad"), name="fail", cron="0 0 29 2 *", rate="100/s")

@app.task
def add(a):
    millpond.current_job().progress(1)
    fail.send_on_ack()
    return a + 1
"""


def test_every_feature_works_with_the_tokens_of_the_manual(programs, secured, tmp_path):
    def token(name, *scopes):
        return secured.cli("token", "new", name, *(f"--allow={scope}" for scope in scopes))["token"]

    def tasks(*arguments):
        app = millpond.App(secured.url, token=token(*arguments))
        return app, app.task(lambda a: None, name="add"), app.task(lambda: None, name="fail")

    (tmp_path / "shop.py").write_text(FEATURES)
    (web, sender, _), (_, reader, failed) = tasks("web", "publish:tasks"), tasks("reader", "read:tasks")
    for name, *scopes in (["owner", "admin:tasks"], ["runner", "consume:tasks", "publish:tasks"]):
        own = token(name, *scopes, "consume:tasks.run.dead")
        worker = programs.start(WORK, environment(secured) | {"MILLPOND_TOKEN": own})
        wait_until(lambda worker=worker: "is working" in worker.log or worker.process.poll(), 60)
        assert reader.handle(sender.options(idempotency_key=name).send(1).id).result(60) == 2
        assert reader.handle(idempotency_key=name).status().state == "succeeded"
        wait_until(lambda worker=worker: "dead fail" in worker.output, 60)
        assert worker.stop() == 0
        # Only the owner may declare the schedule, and the other worker says so.
        assert ("permission denied" in worker.log) == ("tasks.fail: the declared" in worker.log) == (name == "runner")

    admin, add, fail = tasks("admin-tasks", "admin:tasks")
    assert admin.request("GET", "/v1/schedules/tasks.fail")["topic"] == "tasks"
    assert add.options(delay=60).send(1).cancel()
    add.pause(), add.limit(rate="1/s"), add.reset_limits(), add.resume()
    assert len(list(failed.dead_letters())) == fail.redrive() == 2
    assert web.queue("tasks").counts().ready == 2


def test_a_worker_without_the_scope_for_on_dead_names_it_and_runs_its_tasks(programs, secured, tmp_path):
    (tmp_path / "shop.py").write_text(FEATURES)
    token = secured.cli("token", "new", "worker", "--allow=admin:tasks")["token"]
    worker = programs.start(WORK, environment(secured) | {"MILLPOND_TOKEN": token})
    wait_until(lambda: "consume:tasks.run.dead" in worker.log, 60)
    assert millpond.App(secured.url, token=token).task(lambda a: None, name="add").send(1).result(60) == 2
