"""The Python library says what has become of each send, and its recorder refuses what a broker would."""

import asyncio
import json
import sys
from enum import Enum

import millpond
import pytest
from millpond.testing import Broker, Recorder

from sdk_support import environment, lose_response

DAY_S = 86_400
REFUSED = [
    {"delay": 367 * DAY_S},
    {"ttl": 31 * DAY_S},
    {"ttl": 60, "delay": 60},
    {"ttl": 1, "coalesce_key": "a", "debounce": 2},
    {"priority": 10},
    {"priority": -1},
    {"priority": 1.5},
    {"max_attempts": 0},
    {"backoff_initial": 0},
    {"backoff_initial": 31 * DAY_S},
    {"key": "k" * 1025},
    {"idempotency_key": ""},
    {"idempotency_key": "k" * 201},
    {"headers": {"MP-tenant": "a"}},
    {"headers": {"mp-priority": "high"}},
    {"headers": {"mp-idempotency-key": "a"}},
    {"headers": {"note": "x" * 1_114_100}},
    {"headers": {str(number): "" for number in range(256)}},
]
ACCEPTED = [
    {"delay": 366 * DAY_S},
    {"ttl": 30 * DAY_S, "delay": 60},
    {"priority": 9, "max_attempts": 65_535, "backoff_initial": 0.001},
    {"key": "k" * 1024, "idempotency_key": "k" * 200},
    {"priority": 2.0, "max_attempts": 3.0},
    {"priority": Enum("Priority", {"HIGH": 8})["HIGH"]},
    {"headers": {"mp-priority": "1"}},
    {"headers": {str(number): "" for number in range(255)}, "idempotency_key": "full"},
]
KITS = pytest.mark.parametrize("kit", [Broker, lambda: Recorder(raise_errors=False)], ids=["broker", "recorder"])


def run(kit, app):
    kit.run(app) if isinstance(kit, Recorder) else kit.drain(app)


@KITS
def test_a_recorder_refuses_the_sends_that_a_broker_refuses(kit):
    app = millpond.App()
    topic, task = app.topic("t"), app.task(lambda: None, name="work")
    with kit():
        with pytest.raises(millpond.SendManyError) as failure:
            topic.send_many(topic.message(1, **options) for options in REFUSED + ACCEPTED)
        is_sent = [isinstance(one, millpond.Sent) for one in failure.value.results]
        assert is_sent == [False] * len(REFUSED) + [True] * len(ACCEPTED)
        bad_part = task.options(after=[task.options(priority=10).message()])
        groups = [task.options(after=[], after_timeout=timeout).send for timeout in (0, 367 * DAY_S)]
        for send in (lambda: topic.send(1, priority=10), lambda: app.topic("{t}").send(1), bad_part.send, *groups):
            with pytest.raises(millpond.SendError, match="was not stored"):
                send()


@KITS
def test_a_recorder_fails_the_acks_that_a_broker_refuses(kit):
    app = millpond.App()

    @app.task(max_attempts=1)
    def fan_out(messages: int, topics: int, priority: int) -> None:
        for number in range(messages):
            millpond.current_job().send_on_ack(app.topic(f"t{number % topics}"), number, priority=priority)

    with kit() as started:
        jobs = [fan_out.send(*arguments) for arguments in [(1000, 16, 9), (1001, 1, 0), (17, 17, 0), (1, 1, 10)]]
        run(started, app)
        assert [job.status().state for job in jobs] == ["succeeded", "dead", "dead", "dead"]
        assert all("cannot publish with the ack" in job.status().error for job in jobs[1:])


@KITS
def test_send_many_sends_each_message_to_its_own_queue_and_their_handles_differ(kit):
    app = millpond.App()
    notify = app.task(lambda user: user, name="notify", other_queues=[app.queue("urgent")])
    with kit() as started:
        jobs = notify.send_many([notify.in_queue("urgent").message(1), notify.message(2)])
        assert [job.offset for job in jobs] == [0, 0] and len(set(jobs)) == 2
        run(started, app)
        assert [(job.record().queue, job.result(0)) for job in jobs] == [("urgent", 1), ("tasks", 2)]
        assert not isinstance(started, Recorder) or started.calls(notify) == [{"user": 1}, {"user": 2}]
        orders, refunds = app.topic("orders"), app.topic("refunds")
        sent = orders.send_many([1, refunds.message(2), orders.message(3)])
        assert [one.offset for one in sent] == [0, 0, 1] and sent[0] != sent[1]


@KITS
@pytest.mark.parametrize("is_async", [False, True], ids=["send_many", "asend_many"])
def test_send_many_uses_the_chosen_queue_unless_a_message_has_chosen_another(kit, is_async):
    app = millpond.App()
    notify = app.task(lambda user: user, name="notify", other_queues=[app.queue("urgent"), app.queue("bulk")])
    urgent, plain = notify.in_queue("urgent"), notify.message(0)
    follow_up = notify.options(after=[part := notify.message(3)]).message(1)
    messages = [plain, follow_up, notify.in_queue("bulk").message(2)]
    with kit() as started:
        jobs = asyncio.run(urgent.asend_many(messages)) if is_async else urgent.send_many(messages)
        # The messages themselves are unchanged.
        jobs += notify.send_many([plain, part])
        run(started, app)
        expected = [("urgent", 0), ("urgent", 1), ("bulk", 2), ("tasks", 0), ("tasks", 3)]
        assert [(job.record().queue, job.result(0)) for job in jobs] == expected
        assert (urgent.count_jobs(state="succeeded"), notify.count_jobs(state="succeeded")) == (2, 3)


def test_a_send_with_the_callers_key_has_one_id_in_all_its_repeats(proxy):
    topic = millpond.App(proxy.url).topic("t")
    topic.send(0)
    proxy.faults["batch"] = [lose_response]
    topic.send(1, idempotency_key="a")
    assert topic.send(1, idempotency_key="a", headers={"millpond-send-id": "forwarded"}).duplicate
    *_, keyless, lost, repeat, second = (body[0].get("header_list") for body in proxy.bodies("batch"))
    assert keyless is None and lost == repeat != second and "forwarded" not in json.dumps(second)


def test_a_ttl_of_zero_and_attempts_that_are_no_number_are_refused(millpond_recorder):
    task = millpond.App().task(lambda: None, name="code")
    for wrong in ({"ttl": 0}, {"max_attempts": float("nan")}):
        with pytest.raises(ValueError, match=r"ttl must be at least|max_attempts|JSON"):
            task.options(**wrong).send()
    task.options(ttl=0.001).send()
    task.options(ttl=None).send()
    assert task.count_jobs() == 2


def test_a_redrive_warns_of_the_jobs_that_it_leaves(millpond_broker, caplog):
    app = millpond.App()
    task = app.queue("tasks", topic={"max_messages": 2}).task(lambda: 1 / 0, name="sync", max_attempts=1)
    for _ in range(5):
        task.send()
        millpond_broker.drain(app)
    assert task.redrive(limit=1) == 1 and "has left" not in caplog.text
    assert task.redrive() == 1 and "has left 3 of 4 dead jobs" in caplog.text


def test_removing_dead_jobs_warns_if_their_hook_has_not_seen_them(millpond_broker, caplog):
    def application():
        app = millpond.App()
        return app, app.task(lambda: 1 / 0, name="export", max_attempts=1)

    (app, task), (without_hook, _) = application(), application()
    app.queue("tasks").on_dead(lambda dead: None)
    seen = task.send_many([task.message()] * 2)
    millpond_broker.drain(app)
    unseen = task.send_many([task.message()] * 3)
    millpond_broker.drain(without_hook)
    assert seen[0].remove() and "on_dead" not in caplog.text
    assert unseen[0].remove() and "on_dead has not seen 1 of" in caplog.text
    assert task.remove_jobs(state="dead") == 3 and "on_dead has not seen 2 of" in caplog.text


VIDEOS = """
import millpond

app = millpond.App()
videos = app.queue("videos")
videos.task(lambda: 1 / 0, name="transcode", max_attempts=1)
videos.on_dead(lambda dead: print('{"event": "hook"}', flush=True))
"""


@pytest.mark.parametrize("has_right", [True, False])
def test_only_a_queue_includes_its_hook_if_the_token_allows_it(secured, programs, tmp_path, has_right):
    (tmp_path / "shop.py").write_text(VIDEOS)
    secured.cli("topic", "create", "videos", "--history", "1d")
    secured.cli("subscription", "create", "videos", "run")
    token = secured.token if has_right else secured.cli("token", "create", "w", "--allow", "consume:videos")["token"]
    command = [sys.executable, "-m", "millpond", "work", "shop", "--only", "videos"]
    worker = programs.start(command, environment(secured) | {"MILLPOND_TOKEN": token})
    transcode = millpond.App(secured.url, token=secured.token).queue("videos").task(lambda: None, name="transcode")
    assert "ZeroDivisionError" in transcode.send().wait(60).error
    if has_right:
        worker.wait_for("hook")
    else:
        assert "ZeroDivisionError" in transcode.send().wait(60).error
        lines = [line for line in worker.log.splitlines() if "consume:videos.run.dead" in line]
        assert lines and all(" WARNING " in line for line in lines)
    assert worker.stop() == 0
