"""Listing, changing and scheduling jobs from code. `sdk/typescript/manage.test.js` has the same for TypeScript."""

import asyncio
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import islice
from uuid import UUID, uuid4

import millpond
import pytest
import requests
from millpond import testing

from harness import CLIENTS
from http_support import Api
from sdk_support import blocks, environment

RUN = "/v1/topics/tasks/subscriptions/run"


@pytest.fixture
def app():
    return millpond.App()


@pytest.fixture(params=["broker", "recorder"])
def run(request, app):
    """A function that runs the ready jobs, on a broker and then on a recorder."""
    with ExitStack() as stack:
        if request.param == "broker":
            yield partial(stack.enter_context(testing.Broker()).drain, app)
        else:
            yield partial(stack.enter_context(testing.Recorder(raise_errors=False)).run, app)


def doubling(app, name, **settings):
    def double(n: int) -> int:
        if n < 0:
            raise ValueError(f"bad {n}")
        return 2 * n

    return app.task(double, name=name, **{"max_attempts": 1, **settings})


def numbers(jobs):
    return [job.data["n"] for job in jobs]


def output(*command, **env):
    done = subprocess.run(command, cwd=CLIENTS, env=os.environ | env, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, ""), done.stdout + done.stderr
    return done.stdout


@pytest.mark.timeout(300)
def test_the_node_tests_pass():
    assert "# fail 0" in output("node", "--test-reporter=tap", "sdk/typescript/manage.test.js")


@pytest.mark.parametrize("language", ["python", "js"])
def test_the_guides_examples_run_with_a_token_for_the_queue(secured, language):
    command = [sys.executable, "-c"] if language == "python" else ["node", "--input-type=module", "--eval"]
    admin_page = blocks("docs/use/manage-jobs.md", language)[-1]
    [eager] = blocks("sdk/REFERENCE.md", language)
    env = environment(secured) | {"MILLPOND_TOKEN": token(secured, "admin")}
    assert output(*command, admin_page, **env).endswith("} delayed\n")
    queue = millpond.App(secured.url, token=secured.token).queue("tasks")
    assert [(job.state, job.data) for job in queue.jobs()][-1] == ("ready", {"user": 7})
    assert [(one.name, one.data) for one in queue.schedules()] == [("export-7", {"user": 7})]
    assert output(*command, eager) == "5\n"


def token(broker, action):
    return broker.cli("token", "new", f"{action}-tasks", "--allow", f"{action}:tasks")["token"]


def test_each_call_works_with_the_token_that_the_guide_lists(secured):
    admin, reader = (millpond.App(secured.url, token=token(secured, action)) for action in ("admin", "read"))
    a, queue, seen = doubling(admin, "a"), admin.queue("tasks"), reader.queue("tasks")
    assert (list(seen.jobs()), seen.count_jobs(), seen.get_schedule("s"), seen.is_paused()) == ([], 0, None, False)
    with pytest.raises(millpond.Refused, match="permission denied"):
        reader.queue("other").get_schedule("s")
    jobs = [a.send(n) for n in range(5)]
    queue.pause()
    a.set_schedule("s", every=3600, arguments={"n": 1})
    admin.request("POST", f"{RUN}/messages/edit", {"action": "dead_letter", "offsets": [0, 1, 2, 3]})
    assert jobs[4].reschedule(delay=60) and jobs[4].run_now() and jobs[4].cancel()

    assert numbers(seen.jobs(state=["cancelled", "ready", "dead"])) == [4, 0, 1, 2, 3]
    assert (seen.count_jobs(), seen.counts_by_task()) == (5, {"a": millpond.TaskCounts(dead=4)})
    assert seen.handle(jobs[4].id).record() == next(seen.jobs())
    assert seen.is_paused() and list(seen.schedules()) == [seen.get_schedule("s")]
    changes = [seen.resume, partial(seen.remove_jobs, state="dead"), seen.handle(jobs[0].id).retry]
    for change in [*changes, partial(seen.remove_schedule, "s"), partial(seen.remove_jobs, state="cancelled")]:
        with pytest.raises(millpond.Refused, match="admin"):
            change()

    assert jobs[0].retry() and jobs[4].retry() and jobs[1].remove()
    assert a.pause_schedule("s") and a.resume_schedule("s") and a.remove_schedule("s")
    assert (a.redrive(limit=1), a.remove_jobs(state="dead")) == (1, 1)
    queue.resume()
    assert numbers(seen.jobs()) == [4, 2, 0]
    assert jobs[4].cancel() and a.remove_jobs(state="cancelled") == 1


def test_listings_counts_and_handles_agree_on_every_state(app, millpond_broker):
    a, b, queue = doubling(app, 'a, "é"'), doubling(app, "b", max_attempts=2), app.queue("tasks")
    done = a.options(key="k", idempotency_key="i", headers={"tenant": "x"}).send(1)
    a.options(delay=3600).send(2)
    assert (numbers(a.jobs(state="delayed")), a.count_jobs()) == ([2], 2)
    b.send(3).cancel()
    a.send(-4)
    b.send(-5)
    millpond_broker.drain(app)
    b.send(6).reschedule(delay=3600)
    a.send_many([a.message(7), a.message(8)])
    app.request("POST", f"{RUN}/take", {})
    for n in (9, 10):
        b.options(coalesce_key="c", debounce=60).send(n)

    everything = list(queue.jobs())
    expected = {"succeeded": [1], "delayed": [2, 6, 10], "cancelled": [3], "dead": [-4], "retrying": [-5]}
    for state, wanted in (expected | {"running": [7], "ready": [8], "removed": [9]}).items():
        jobs = list(queue.jobs(state=state, task=[a.name, "b"]))
        assert (numbers(jobs), queue.count_jobs(state=state)) == (wanted, len(wanted)), state
        assert all(job in everything for job in jobs)
        # The handle of a replaced job follows it to the newest.
        assert [queue.handle(job.id).record() for job in jobs] == (everything[:1] if state == "removed" else jobs)
    job = done.record()
    assert job.idempotency_key == "i"
    assert (job.id, job.task, job.result, job.key, job.headers) == (done.id, a.name, 2, "k", {"tenant": "x"})
    assert numbers(a.jobs(skip=1, limit=3)) == [7, -4, 2]
    assert numbers(queue.jobs(state=["dead", "delayed"], skip=2)) == [6, 10]
    assert (b.count_jobs(), b.count_jobs(limit=2), queue.count_jobs(task=[])) == (5, 2, 0)
    assert queue.counts_by_task()[a.name] == millpond.TaskCounts(ready=1, running=1, delayed=1, dead=1)

    counts = queue.counts_by_task()
    assert counts["b"] == millpond.TaskCounts(delayed=2, retrying=1)
    assert queue.remove_jobs(state=["succeeded", "cancelled", "removed"]) == 3
    assert (numbers(queue.jobs()), queue.counts_by_task()) == ([10, 8, 7, 6, -5, -4, 2], counts)
    assert (done.status().state, done.record()) == ("forgotten", None)
    assert a.options(key="k", idempotency_key="i", headers={"tenant": "x"}).send(1).id == done.id
    app.request("POST", f"{RUN}/seek", {"to": "earliest"})
    assert numbers(queue.jobs()) == [10, 8, 7, 6, -5, -4, 2]


def test_a_listing_goes_on_over_pages_large_results_and_unfit_arguments(app, millpond_broker):
    @app.task
    def a(n: UUID) -> str:
        return "x" * 60_000

    ids = [uuid4() for _ in range(230)]
    a.send_many(a.options(delay=0 if nth < 25 else 60).message(id) for nth, id in enumerate(ids))
    millpond_broker.drain(app)
    assert (numbers(a.jobs()), numbers(a.jobs(state="delayed"))) == (ids[::-1], ids[25:])
    doubling(millpond.App(), "a").send(1)
    assert [(job.data, job.payload) for job in a.jobs(limit=1)] == [(None, '{"n":1}')]


def test_a_record_tells_a_lost_result_from_none(app, millpond_broker):
    task = app.task(name="a")(lambda n: "x" * n or None)
    handles = [task.send(0), task.send(70_000)]
    millpond_broker.drain(app)
    records = [handle.record() for handle in handles]
    assert [(job.result, bool(job.result_error)) for job in records] == [(None, False), (None, True)]


def test_a_dead_job_outlasts_the_history_and_is_not_retried_into_a_full_queue(app, millpond_broker):
    app.queue("tasks", topic={"max_messages": 1, "history": 60})
    bad = (a := doubling(app, "a")).send(-1)
    millpond_broker.drain(app, advance=600)
    assert list(a.jobs()) == list(a.jobs(state="dead")) == [bad.record()]
    other = a.send(1)
    with pytest.raises(millpond.Unavailable, match="full"):
        bad.retry()
    assert other.cancel() and bad.retry()
    assert list(a.jobs(state="ready")) == [bad.record()]
    assert sorted(numbers(a.jobs())) == [-1, 1]


def test_a_handle_moves_retries_and_removes_its_job(app, run):
    a = doubling(app, "a")
    good, bad = a.send(1), a.send(-1)
    assert good.reschedule(at=datetime.now(UTC) + timedelta(hours=1))
    assert numbers(a.jobs(state="delayed")) == [1]
    assert [good.retry(), good.run_now(), good.run_now()] == [False, True, True]
    run()
    assert [good.retry(), good.run_now()] == [False] * 2
    assert [good.retry(succeeded=True), bad.retry(), bad.retry()] == [True, True, False]
    assert a.count_jobs(state="ready") == 2
    run()
    assert (bad.remove(), numbers(a.jobs())) == (True, [1])
    with pytest.raises(millpond.JobUnknown):
        a.handle("none").retry()


def test_a_handle_removes_only_its_own_job_however_that_has_finished(app, run):
    a = doubling(app, "a")
    first, succeeded, last = a.send_many(a.message(n) for n in (1, 2, 3))
    run()
    cancelled, waiting = (a.options(delay=60).send(n) for n in (4, 5))
    assert cancelled.cancel()
    assert [succeeded.remove(), cancelled.remove(), waiting.remove()] == [True, True, False]
    assert (succeeded.record(), numbers(a.jobs())) == (None, [5, 3, 1])
    assert (first.result(0), last.result(0)) == (2, 6)


def test_a_change_refuses_a_condition_that_narrows_nothing(app, run):
    a, queue, orders = doubling(app, "a"), app.queue("tasks"), app.topic("orders")
    a.send(-1)
    run()
    a.options(delay=60).send(1)
    remove, redrive = partial(queue.remove_jobs, state="dead"), partial(orders.redrive, "billing")
    for call, conditions in [
        (queue.cancel_jobs, {"task": None, "state": None}),
        (remove, {"task": None, "finished_before": None}),
        (a.redrive, {"reason": None, "error_contains": "", "search": "", "filter": []}),
        (redrive, {"offsets": None, "reason": None}),
    ]:
        for name, value in conditions.items():
            with pytest.raises(TypeError, match=f"{name} is .* leave it out"):
                call(**{name: value})
    assert queue.count_jobs(task=None, state=None) == 2
    assert (queue.cancel_jobs(limit=None), remove()) == (1, 1)


def test_only_the_selected_dead_jobs_are_removed(app, run):
    for task in (doubling(app, "a"), doubling(app, "b")):
        task.send_many([task.message(-1), task.message(-2)])
    run()
    remove, hour = partial(app.queue("tasks").remove_jobs, state="dead"), timedelta(hours=1)
    for name, wrong in {"task": "", "limit": -1, "finished_before": datetime.now(), "state": "ready"}.items():
        with pytest.raises((TypeError, ValueError), match=name):
            remove(**{name: wrong})
    assert remove(task=[]) == remove(limit=0) == remove(finished_before=datetime.now(UTC) - hour) == 0
    assert (remove(task="b", finished_before=datetime.now(UTC) + hour), remove(limit=1)) == (2, 1)
    assert [job.task for job in app.queue("tasks").jobs()] == ["a"]


def test_a_removed_dead_job_is_erased(app, millpond_broker):
    a, b = doubling(app, "a"), doubling(app, "b")
    jobs = [*(a.send(-n) for n in range(1, 6)), b.send(-6)]
    millpond_broker.drain(app)
    assert jobs[0].remove() and jobs[0].status().state == "forgotten"
    # These two keep their history, as after a removal that was interrupted.
    requests.post(f"{millpond_broker.url}{RUN}/dead/purge", json={"limit": 2}, timeout=60).raise_for_status()
    assert jobs[1].remove() and a.remove_jobs(state="dead", limit=2) == 2
    assert [job.status().state for job in jobs] == ["forgotten"] * 4 + ["dead"] * 2
    assert (a.remove_jobs(state="dead"), [job.status().state for job in jobs[4:]]) == (1, ["forgotten", "dead"])


REMOVALS = {
    "python": [
        sys.executable,
        "-c",
        "import millpond, sys; queue = millpond.App().queue('tasks');"
        "assert queue.handle(sys.argv[1]).remove() and queue.remove_jobs(state='dead') == 1",
    ],
    "typescript": [
        "node",
        "--input-type=module",
        "--eval",
        "import assert from 'node:assert'; import { Millpond } from 'millpond';"
        "const queue = new Millpond().queue('tasks');"
        "assert((await queue.handle(process.argv[1]).remove()) && (await queue.removeJobs({ state: 'dead' })) === 1);",
    ],
}


@pytest.mark.parametrize("language", REMOVALS)
def test_removed_dead_jobs_are_erased(broker, language):
    api = Api(broker)
    api.ok("PUT", "/v1/topics/tasks", {"history": "1d"})
    api.ok("PUT", RUN)
    ids = [sent["id"] for sent in api.ok("POST", "/v1/topics/tasks/messages/batch", [{"payload": {}}] * 2)["messages"]]
    for job in api.ok("POST", f"{RUN}/take", {"count": 2, "wait": "20s"})["messages"]:
        api.ok("POST", f"{RUN}/settle", [{"receipt": job["receipt"], "outcome": "reject"}])
    output(*REMOVALS[language], ids[0], **environment(broker))
    states = [api.ok("GET", "/v1/messages/state", params={"id": id})["state"] for id in ids]
    assert (api.ok("GET", RUN)["dead"], states) == (0, ["forgotten"] * 2)


def test_only_the_selected_jobs_leave_the_history(app, run):
    a, b, queue = doubling(app, "a"), doubling(app, "b"), app.queue("tasks")
    remove, hour = partial(queue.remove_jobs, state="succeeded"), timedelta(hours=1)
    assert remove() == 0
    a.send_many(a.message(n) for n in (1, 2, -3))
    b.send_many(b.message(n) for n in (4, 5))
    run()
    assert a.options(delay=60).send(6).cancel()
    a.send(7)
    assert remove(task=[]) == remove(state=[]) == remove(limit=0) == remove(task="c") == 0
    assert remove(finished_before=datetime.now(UTC) - hour) == 0
    assert remove(task=["b", "c"], limit=1, finished_before=datetime.now(UTC) + hour) == 1
    assert numbers(queue.jobs()) == [7, 6, 5, -3, 2, 1]
    assert a.remove_jobs(state=["succeeded", "cancelled", "dead"]) == 4
    assert numbers(queue.jobs()) == [7, 5]


def test_a_limit_removes_the_oldest_jobs_first_and_dead_ones_last(app, run):
    a = doubling(app, "a")
    a.send_many(a.message(n) for n in (-1, 2))
    run()
    assert a.options(delay=60).send(3).cancel()
    a.send(4)
    run()
    assert a.remove_jobs(state=["succeeded", "dead", "cancelled"], limit=2) == 2
    assert numbers(a.jobs()) == [4, -1]


def test_a_run_time_schedule_is_replaced_as_a_whole(app, run):
    a, b = doubling(app, "a"), doubling(app, "b")
    extras = {"time_zone": "Asia/Tokyo", "key": "k", "priority": 9, "overlap": "skip", "enabled": False}
    a.set_schedule("s", cron="0 3 * * *", arguments={"n": 1}, **extras)
    new = a.set_schedule("s", cron="0 4 * * *", arguments={"n": 2})
    assert (new.time_zone, new.data, new.overlap, new.enabled) == ("UTC", {"n": 2}, "allow", False)
    assert (list(app.queue("tasks").schedules()), list(b.schedules())) == ([new], [])
    with pytest.raises(millpond.Error, match="another task"):
        b.set_schedule("s", every=60, arguments={"n": 1})
    a.set_schedule("s", every=60, arguments={"n": 3}, enabled=True)
    assert a.get_schedule("s").every == timedelta(minutes=1)
    assert a.pause_schedule("s") and not b.resume_schedule("s") and not a.get_schedule("s").enabled
    assert a.resume_schedule("s") and a.get_schedule("s").enabled
    assert [b.remove_schedule("s"), a.remove_schedule("s"), a.remove_schedule("s")] == [False, True, False]


def test_a_late_declaration_warns_and_a_run_time_schedule_fires(app, millpond_broker, caplog):
    a = doubling(app, "a")
    a.schedule("early", every=60, arguments={"n": 0})
    a.set_schedule("s", every=60, arguments={"n": 1})
    app.request("PUT", "/v1/schedules/s", {"topic": "tasks", "every": "1d"})
    a.schedule("late", every=60, arguments={"n": 0})
    assert [text.partition(",")[0] for text in caplog.messages if "set_schedule" in text] == [
        "the schedule late is not created"
    ]
    millpond_broker.drain(app, advance=90)
    assert [a.handle(one.last_job_id).result(0) for one in app.queue("tasks").schedules()] == [2]


def test_a_send_chooses_a_queue_which_runs_while_the_other_is_paused(app, millpond_broker):
    a, queue = doubling(app, "a", other_queues=[app.queue("urgent")]), app.queue("tasks")
    queue.pause()
    assert a.handle(a.options(queue="urgent").send(0).id).cancel()
    slow, fast = a.send(1), a.options(queue="urgent").send(2)
    with pytest.raises(ValueError, match="other_queues"):
        a.options(queue="other")
    with pytest.raises(TypeError, match="in_queue"):
        a.options(queue="urgent").message(3)
    millpond_broker.drain(app)
    assert (slow.status().state, a.handle(fast.id).result(0)) == ("ready", 4)
    queue.resume()
    millpond_broker.drain(app)
    assert slow.result(0) == 2
    a.pause()
    a.in_queue("urgent").send(3)
    assert millpond_broker.drain(app) == []


def test_the_async_calls_pass_their_selections_on(app, millpond_broker):
    a, queue = doubling(app, "a"), app.queue("tasks")

    async def main():
        jobs = await a.asend_many(a.message(-n) for n in range(1, 7))
        await millpond_broker.adrain(app)
        with pytest.raises(TypeError, match="every job"):
            await a.aredrive(error_contains=None)
        assert await a.aredrive(error_contains="bad -6") == await queue.aremove_jobs(state="dead", limit=1) == 1
        assert await jobs[1].aremove() and await jobs[2].aretry() and await jobs[2].areschedule(delay=60)
        assert (await jobs[2].arecord()).due and await jobs[2].arun_now()
        assert numbers([job async for job in queue.ajobs(task="a", state="dead", skip=1)]) == [-5]
        assert await a.acount_jobs(state="ready") == (await queue.acounts_by_task())["a"].ready == 2
        new = await a.aset_schedule("s", every=60, arguments={"n": 1})
        assert [one async for one in a.aschedules()] == [await a.aget_schedule("s")] == [new]
        await queue.apause()
        assert await a.aremove_schedule("s") and await queue.ais_paused()
        await queue.aresume()
        assert not await queue.ais_paused()

    asyncio.run(main())


def test_the_calls_cover_every_home_and_a_schedule_stays_on_one(start_broker):
    old, new = start_broker(), start_broker()
    app, earlier = millpond.App(old.url, clusters={"new": {"api": new.url}}), millpond.App(old.url)
    queue = app.queue("tasks", cluster="new", also_on=["default"])
    before, after = doubling(earlier, "a"), doubling(app, "a")
    first = before.send(1)
    before.set_schedule("s", every=3600, arguments={"n": 0})
    after.send(2)
    assert after.set_schedule("s", every=7200, arguments={"n": 0}).cluster == "default"
    queue.pause()
    before.send(3)
    assert (numbers(queue.jobs()), numbers(queue.jobs(state="ready")), queue.count_jobs()) == ([3, 2, 1], [1, 2, 3], 3)
    assert earlier.queue("tasks").is_paused() and queue.handle(first.id).reschedule(delay=60)
    assert queue.remove_schedule("s") and not before.get_schedule("s")


def test_an_eager_send_runs_its_job_and_those_that_it_sends_but_no_delayed_one(app, caplog):
    a = doubling(app, "a")

    @app.task
    def parent():
        a.send_on_ack(2)
        parent.options(delay=60).send()
        return a.send(1).result(0)

    with testing.Recorder(eager=app):
        assert parent.send().result(0) == 2
        assert (numbers(a.jobs(state="succeeded")), parent.count_jobs(state="delayed")) == ([2, 1], 1)
        assert "has a delay" in caplog.text
        later = a.options(delay=60).send(3)
        assert later.run_now() and later.result(0) == 6
        with ThreadPoolExecutor(4) as pool:
            assert list(pool.map(lambda n: a.send(n).result(0), range(40))) == list(range(0, 80, 2))
        with pytest.raises(ValueError, match="bad -1"):
            a.send(-1)
    with testing.Recorder(eager=app, raise_errors=False):
        assert a.send(-1).status().state == "dead"


def test_an_eager_async_task_runs_on_the_loop_of_its_async_sender(app):
    @app.task
    async def loop_id() -> str:
        return str(id(asyncio.get_running_loop()))

    async def main():
        assert (await loop_id.asend()).result(0) == await loop_id() != loop_id.send().result(0)

    with testing.Recorder(eager=app):
        asyncio.run(main())


def test_an_endless_chain_of_eager_sends_ends(app, caplog):
    @app.task
    async def again():
        await again.asend()

    caplog.set_level("CRITICAL", "millpond")
    with testing.Recorder(eager=app), pytest.raises(millpond.Error, match="nested 50 deep"):
        again.send()


def test_many_jobs_are_cancelled_by_task_state_and_limit_before_any_worker_has_run(app, run):
    a, b, queue = doubling(app, "a"), doubling(app, "b"), app.queue("tasks")
    assert queue.cancel_jobs() == 0
    sent = [task.send(n) for n in range(3) for task in (a, b)]
    assert [queue.cancel_jobs(task=[]), a.cancel_jobs(state=[]), a.cancel_jobs(state="delayed")] == [0, 0, 0]
    with pytest.raises(ValueError, match="use remove_jobs"):
        a.cancel_jobs(state=["ready", "dead"])
    assert [a.cancel_jobs(limit=2), asyncio.run(queue.acancel_jobs(task="a", state="ready"))] == [2, 1]
    assert [one.task for one in run()] == ["b"] * 3
    assert sent[0].status().finished


def send_raw(app, count):
    for start in range(0, count, 1_000):
        batch = [{"payload": '{"n": 1}', "headers": {"millpond-task": "a"}}] * min(count - start, 1_000)
        app.request("POST", "/v1/topics/tasks/messages/batch", batch)


def test_a_cancel_covers_every_page_and_running_jobs_only_on_request(app):
    with testing.Broker() as broker:
        a = doubling(app, "a", max_attempts=2)
        a.send(-1), a.options(delay=60).send(1), broker.drain(app)
        send_raw(app, 1_002)
        app.request("POST", f"{RUN}/take", {})
        assert [a.cancel_jobs(), a.cancel_jobs(state="running"), app.queue("tasks").counts().unfinished] == [
            1_003,
            1,
            0,
        ]


@pytest.mark.parametrize("advance_ms", [0, 5])
def test_a_listing_leaves_out_the_jobs_that_arrive_or_die_during_it(app, advance_ms):
    def kill_all():
        taken = app.request("POST", f"{RUN}/take", {"count": 1_000})["messages"]
        app.request("POST", f"{RUN}/settle", [{"receipt": one["receipt"], "outcome": "reject"} for one in taken])

    def count_around(change, *listings):
        firsts = [list(islice(listing, 1)) for listing in listings]
        app.request("POST", "/v1/clock/advance", {"by_ms": advance_ms})
        change()
        return [len([*first, *rest]) for first, rest in zip(firsts, listings, strict=True)]

    with testing.Broker() as broker:
        a = doubling(app, "a")
        broker.drain(app)
        send_raw(app, 210)
        assert count_around(lambda: send_raw(app, 5), a.jobs(state="ready"), a.jobs()) == [210, 210]
        kill_all()
        send_raw(app, 5)
        assert count_around(kill_all, a.jobs(state="dead"), a.dead_letters()) == [215, 215]


def test_the_eager_mode_runs_the_hook_for_dead_jobs_on_request(app):
    a, seen = doubling(app, "a", max_attempts=5), []

    @app.queue("tasks").on_dead
    async def note(dead):
        seen.append(dead)
        assert dead.data != {"n": -4}, "the hook has failed"

    with testing.Recorder(eager=app, raise_errors=False):
        a.send(-1)
    with testing.Recorder(eager=app, raise_errors=False, on_dead=True) as recorder:
        a.send(1)
        job = a.send(-2)
        assert (job.status().state, len(recorder.sent)) == ("dead", 2)
    [dead] = seen
    assert (dead.id, dead.task, dead.reason, dead.attempts) == (job.id, "a", "max_attempts", 1)
    assert "bad -2" in dead.error
    with testing.Recorder(eager=app, on_dead=True):
        for n, problem in [(-3, "bad -3"), (-4, "the hook has failed")]:
            with pytest.raises(Exception, match=problem):
                a.send(n)
    assert numbers(seen) == [-2, -3, -4]
